//! Fuzz targets for what the services of two nodes send each other, and for watch tokens.

use std::sync::{Arc, LazyLock};

use firn_common::wire::{Reader, Wire};
use firn_engine::SeqNo;
use firn_kv::chunk::EntryChunk;
use firn_redis::pubsub::message::Message;
use firn_redis::request::Delivery;
use firn_redis::{CommandList, CommandRequest, CommandResponse, Watched, wire};
use firn_service::Core;
use firn_shard::watch::token::{PartialToken, Token};
use firn_store::access::{Caller, Grant};
use firn_store::dedup::Slots;
use firn_store::error::Error;
use firn_store::{Store, testing};

use crate::seeds::Seed;

static STORE: LazyLock<Arc<Store>> = LazyLock::new(|| testing::store().expect("a new store"));

static CORE: LazyLock<Core> = LazyLock::new(|| {
    let (db, parts) = testing::database().expect("a new database");
    Core::new(db, parts)
});

/// Decodes the input as every call between shards, as every reply, and as the entries of a scan. Whatever decodes must
/// survive a round trip.
pub fn shard_calls(data: &[u8]) {
    CORE.shards().rpc.check_decoders(data);
    if let Some(chunk) = EntryChunk::get(&mut Reader::new(data)) {
        let mut offset = 0;
        while let Ok(Some(_)) = chunk.read(&mut offset) {}
    }
}

/// In this encoding, ones stand for present options and collections of one element, and zeros for the opposite.
pub(crate) fn shard_call_seeds() -> Vec<Seed> {
    let seeds = vec![("zeros", vec![0; 64]), ("ones", vec![1; 128])];
    let rpc = &CORE.shards().rpc;
    for (name, bytes) in &seeds {
        assert!(
            rpc.check_decoders(bytes) > rpc.served_kinds().len(),
            "most decoders must accept {name}"
        );
    }
    seeds
}

/// Decodes the input as a forwarded request, as its answer, and as a published message. Whatever decodes must decode
/// again after it was encoded.
pub fn forwarded(data: &[u8]) {
    wire::decode_header(data);
    if let Some((caller, Some(request), delivery)) = wire::decode_request(&STORE, data) {
        let encoded = wire::encode_request(&caller, &request, delivery);
        assert!(wire::decode_request(&STORE, &encoded).is_some());
    }
    if let Some(answer) = wire::decode_answer(data) {
        assert!(wire::decode_answer(&wire::encode_answer(&answer, 0)).is_some());
    }
    if let Some(message) = wire::decode_published(data) {
        assert_eq!(
            wire::decode_published(&wire::encode_published(message)),
            Some(message)
        );
    }
}

pub(crate) fn forwarded_seeds() -> Vec<Seed> {
    let grant = Grant::parse("write:default/k").expect("a grant");
    let caller = Caller::of("app", Arc::default(), vec![grant]);
    let mut commands = CommandList::default();
    commands
        .add(&["hset", "k", "field", "value"])
        .expect("a command");
    let mut request = CommandRequest::of(commands);
    let namespace = STORE.default_namespace(&caller);
    request
        .watched
        .push(Watched::new(namespace, b"k".to_vec(), Some(SeqNo(7))));
    let id = Slots::default().take().request_id(|| 1);
    let delivery = Delivery {
        id: Some(id),
        ..Delivery::default()
    };
    let response = CommandResponse {
        reply: b":1\r\n".to_vec(),
        ends: vec![4],
        ..CommandResponse::default()
    };
    let message = Message {
        channel: b"news",
        text: b"text",
        is_sharded: false,
    };
    vec![
        ("request", wire::encode_request(&caller, &request, delivery)),
        ("unblock", wire::encode_unblock(id)),
        ("reply", wire::encode_answer(&Ok(Some(response)), 0)),
        (
            "error",
            wire::encode_answer(&Err(Error::key_locked().into()), 0),
        ),
        ("published", wire::encode_published(message)),
    ]
}

/// Decodes the input as a call of the pub/sub relay, and as its answer.
pub fn relay(data: &[u8]) {
    firn_resp::relay::fuzz::check(data);
}

/// Decodes the input as the text of a watch token, and as the body of one with a valid checksum.
pub fn watch_token(data: &[u8]) {
    let _ = Token::decode(&String::from_utf8_lossy(data));
    let _ = PartialToken::decode(&String::from_utf8_lossy(data));
    if let Some(token) = Token::from_bytes(data)
        && let Ok(decoded) = Token::decode(&token.encode())
    {
        assert_eq!(decoded, token);
    }
}

pub(crate) fn watch_token_seeds() -> Vec<Seed> {
    let token = Token::of_version(7, 300);
    vec![
        ("text", token.encode().into_bytes()),
        ("body", token.to_bytes()),
    ]
}
