//! The format of the messages that the service sends between nodes.
//!
//! Integers are little-endian. *bytes* is a varint length and that many bytes.
//!
//! ```text
//! request  := 2 u8 | flags u8 | [id] | caller | namespace bytes | [wait] | body | [digests] | [batch, slot]
//! flags    := 1 transaction, 2 stale reads, 4 retry, 8 pipeline, 16 has a wait, 32 has an id,
//!             64 each watched key ends with a version at which it was absent, 128 has digests
//! id       := process u64 | slot u32 | number u64
//! caller   := 0 u8 (unrestricted) | 1 u8, name bytes, grants, command rules, channels
//!             (each list: n varint, n * bytes)
//!           | 2 u8, name bytes, grants, command rules, 1 varint, stamp bytes        (a stored user, with a wait)
//! wait     := since varint (Unix ms, plus 1; 0: new) | limit varint (ms)
//! body     := proto u8 | db u8 | event classes u32 | minimum index varint | n varint, n * watched
//!           | n varint, n * command
//! watched  := namespace bytes | namespace ID varint | key bytes | version varint (plus 1; 0: absent)
//! digests  := for each watched key: digest varint (of a stream without its groups, or 0) | version of the store varint
//! command  := n varint, n * argument bytes                                  (n = 0: the front end runs it)
//! answer   := 2 u8 | 0 u8, result | 1 u8: a watched key changed | 2 u8, error reply bytes | 3 u8, error
//!           | 4 u8 (no data yet), since varint, timeout varint, result | 5 u8: not run, send again
//!           | 6 u8 (refused by a shard), namespace bytes, start bytes, optional end bytes, cause u8
//! result   := index varint | db u8 | n varint, n * end of a reply varint | replies bytes | n varint, n * event
//!             [versions, [waited varint (ms)]]
//! event    := db u8 | class u32 | name bytes | key bytes
//! error    := code bytes | detail bytes | 6 * varint (plus 1; 0: none)
//! unblock  := 0xfe u8 | id | [1 u8]   (ends the wait or the retries of a request; with 1, cancels it)
//! message  := 0xff u8 | channel bytes | text bytes | sharded u8             (one published message)
//! ```
//!
//! * *plus 1* marks an optional number. It is stored incremented by 1, and 0 means that it is absent.
//! * `stamp` is the first 8 bytes of the entry `changed` of the sender's users, as a little-endian number in decimal. A
//!   receiver that finds data, but has other users, answers with an error and changes nothing. Release 0.1.5 takes the
//!   stamp for a channel, and does not check it.
//! * `since` is when the client began to block. The client with the earliest time is served first.
//! * `limit` is the longest time that this request may block on the leader.
//! * An `event` is a keyspace notification, or by its class a script's message (2^31), command (2^30) or read (2^29),
//!   or a time (2^28; a varint of Unix microseconds). The `key` of a read is a version varint and the key; if it is
//!   empty, there were too many reads to report. A leader ignores classes that it does not know.
//! * `cause` says why a shard did not run the commands: 1, it owns none of their keys; 2, an intent or a move holds a
//!   key; 3, they need keys of another shard too. The range names the keys.
//! * A `command` with `n = 0` is a placeholder for a command that the follower's RESP front end runs itself.
//!
//! From format version 9, a pipeline can hold transactions, each between the commands `multi` and `exec`. Those two
//! have empty replies. If the transaction fails as a whole, its error is the reply of `exec`.
//!
//! A request can end with an optional batch of the key/value API (`firn_kv::batch`), in place of commands, and the
//! optional slot for its result (`firn_store::idempotency`). The result of a batch ends with its versions, and for a
//! put that may wait, with the time for which it has waited.
//!
//! In the replies of a pipeline, the error reply of a server fault ends with a space and `[firn:CODE]`. The receiver
//! counts that code and removes the suffix.

pub(crate) mod stored_reply;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::wire::Wire;
use firn_engine::SeqNo;
use firn_io::codec::{Reader, put_bytes, put_u8, put_u32, put_varint_u64};
use firn_kv::batch::Found;
use firn_store::Store;
use firn_store::access::Caller;
use firn_store::dedup::RequestId;
use firn_store::error::Error;

use crate::context::{Watched, WatchedStream};
use crate::error::{CommandError, text_of};
use crate::pubsub::event::Event;
use crate::pubsub::message::Message;
use crate::reply::Proto;
use crate::request::multi::{CommandList, is_marker, marker_row};
use crate::request::{
    AttemptResult, Blocked, Blocking, CommandRequest, CommandResponse, Delivery, Form, Payload,
};
use crate::syntax::args::ArgBuffer;
use crate::table::COMMANDS;

/// The first byte of a message: a version of requests, or another kind of message.
pub const VERSION: u8 = 2;
const UNBLOCK: u8 = 0xfe;
const PUBLISHED: u8 = 0xff;
/// The last byte of an `unblock` that cancels its request.
const CANCELS: u8 = 1;

const IS_TRANSACTION: u8 = 1;
const IS_STALE: u8 = 2;
const IS_RETRY: u8 = 4;
const IS_PIPELINE: u8 = 8;
const IS_BLOCKING: u8 = 16;
const HAS_ID: u8 = 32;
/// Each watched key is followed by [`Watched::absent_at`]. From format version 6.
const HAS_ABSENT_AT: u8 = 64;
/// The commands are followed by [`Watched::stream`] of each watched key.
const HAS_STREAM_DIGESTS: u8 = 128;

/// The oldest version of answers. Only the stored replies of earlier releases have it.
const OLDEST_ANSWER_VERSION: u8 = 1;
/// The second byte of an answer.
const ANSWER_REPLY: u8 = 0;
const ANSWER_ABORTED: u8 = 1;
const ANSWER_ERROR_REPLY: u8 = 2;
const ANSWER_FAILED: u8 = 3;
const ANSWER_BLOCKED: u8 = 4;
const ANSWER_NOT_RUN: u8 = 5;
const ANSWER_FENCED: u8 = 6;

/// The kind of a message, as far as blocking commands are concerned. The first bytes of the message determine it.
#[derive(Clone, Copy, Debug)]
pub enum Header {
    /// A request that may wait for data.
    MayWait(RequestId),
    /// Ends the wait of a request.
    Unblock(RequestId),
    /// Like `Unblock`, for a request whose client has given up. Release 0.1.5 takes it for `Unblock`.
    Cancel(RequestId),
    /// Any other message.
    Other,
}

/// Reads the start of a message, without decoding a whole request.
pub fn decode_header(message: &[u8]) -> Header {
    let id = |bytes| RequestId::decode(&mut Reader::new(bytes));
    let header = match message {
        [UNBLOCK, rest @ ..] => decode_unblock(rest),
        [VERSION, flags, rest @ ..] if !flags & (IS_BLOCKING | HAS_ID) == 0 => {
            id(rest).map(Header::MayWait)
        }
        _ => None,
    };
    header.unwrap_or(Header::Other)
}

fn decode_unblock(bytes: &[u8]) -> Option<Header> {
    let mut reader = Reader::new(bytes);
    let id = RequestId::decode(&mut reader)?;
    if reader.rest() == [CANCELS] {
        return Some(Header::Cancel(id));
    }
    Some(Header::Unblock(id))
}

/// Encodes the message that cancels a forwarded request.
pub fn encode_cancel(id: RequestId) -> Vec<u8> {
    let mut out = encode_unblock(id);
    out.push(CANCELS);
    out
}

/// Encodes the message that ends the wait of a forwarded request.
pub fn encode_unblock(id: RequestId) -> Vec<u8> {
    let mut out = vec![UNBLOCK];
    id.encode(&mut out);
    out
}

/// Encodes one message as a call of its own.
pub fn encode_published(message: Message<'_>) -> Vec<u8> {
    let mut out = vec![PUBLISHED];
    put_bytes(&mut out, message.channel);
    put_bytes(&mut out, message.text);
    put_u8(&mut out, u8::from(message.is_sharded));
    out
}

/// Decodes a published message. `None` for any other message.
pub fn decode_published(message: &[u8]) -> Option<Message<'_>> {
    let mut r = Reader::new(message.strip_prefix(&[PUBLISHED])?);
    Some(Message {
        channel: r.bytes()?,
        text: r.bytes()?,
        is_sharded: r.u8()? == 1,
    })
}

/// Writes a duration in milliseconds, rounded up.
fn put_duration(out: &mut Vec<u8>, duration: Duration) {
    put_varint_u64(
        out,
        u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX),
    );
}

fn duration(r: &mut Reader<'_>) -> Option<Duration> {
    r.varint_u64().map(|ms| {
        if ms == u64::MAX {
            Duration::MAX
        } else {
            Duration::from_millis(ms)
        }
    })
}

/// Encodes a request for another node, with its caller.
pub fn encode_request(caller: &Caller, request: &CommandRequest, delivery: Delivery) -> Vec<u8> {
    let has_absent_at = request
        .watched
        .iter()
        .any(|watched| watched.absent_at.is_some());
    let has_digests = request.watched.iter().any(|it| it.stream.is_some());
    let flags = [
        (has_absent_at, HAS_ABSENT_AT),
        (has_digests, HAS_STREAM_DIGESTS),
        (request.form == Form::Transaction, IS_TRANSACTION),
        (request.is_stale, IS_STALE),
        (delivery.is_retry, IS_RETRY),
        (request.form == Form::Pipeline, IS_PIPELINE),
        (request.blocking.is_some(), IS_BLOCKING),
        (delivery.id.is_some(), HAS_ID),
    ];
    let flags = flags
        .iter()
        .filter(|(is_set, _)| *is_set)
        .fold(0, |all, (_, flag)| all | flag);
    let mut out = Vec::with_capacity(128 + request.size());
    out.extend([VERSION, flags]);
    if let Some(id) = delivery.id {
        id.encode(&mut out);
    }
    if request.blocking.is_some() {
        caller.encode_with_stamp(&mut out);
    } else {
        caller.encode_with_rules(&mut out);
    }
    put_bytes(
        &mut out,
        request.namespace.as_deref().unwrap_or_default().as_bytes(),
    );
    if let Some(blocking) = request.blocking {
        put_varint_u64(
            &mut out,
            blocking.since_ms.map_or(0, |since| since.saturating_add(1)),
        );
        put_duration(&mut out, blocking.limit);
    }
    put_u8(&mut out, if request.proto == Proto::V3 { 3 } else { 2 });
    put_u8(&mut out, request.db as u8);
    put_u32(&mut out, request.notify_flags);
    put_varint_u64(&mut out, request.at_least.unwrap_or(0));
    put_varint_u64(&mut out, request.watched.len() as u64);
    for watched in &request.watched {
        put_bytes(&mut out, watched.ns.name().as_bytes());
        put_varint_u64(&mut out, u64::from(watched.ns.id()));
        put_bytes(&mut out, &watched.key);
        put_varint_u64(&mut out, watched.version.map_or(0, |version| version.0 + 1));
        if has_absent_at {
            put_varint_u64(
                &mut out,
                watched.absent_at.map_or(0, |version| version.0 + 1),
            );
        }
    }
    put_varint_u64(&mut out, request.commands().len() as u64);
    for (row, args) in request.commands().rows() {
        let is_sent = usize::from(row) < COMMANDS.rows.len() || is_marker(row);
        let args = args.to(if is_sent { usize::MAX } else { 0 });
        put_varint_u64(&mut out, args.len() as u64);
        args.iter().for_each(|arg| put_bytes(&mut out, arg));
    }
    for watched in request.watched.iter().filter(|_| has_digests) {
        put_varint_u64(&mut out, watched.stream.map_or(0, |stream| stream.digest));
        put_varint_u64(&mut out, watched.stream.map_or(0, |stream| stream.since.0));
    }
    if request.batch().is_some() || request.result_slot.is_some() {
        put_optional(&mut out, request.batch());
        put_optional(&mut out, request.result_slot.as_deref());
    }
    out
}

fn put_optional(out: &mut Vec<u8>, value: Option<&impl Wire>) {
    value.is_some().put(out);
    if let Some(value) = value {
        value.put(out);
    }
}

/// Returns `None` for malformed input. The request is `None` if the namespace of a watched key was dropped or
/// recreated, which counts as a change of the key.
pub fn decode_request(
    store: &Store,
    bytes: &[u8],
) -> Option<(Caller, Option<CommandRequest>, Delivery)> {
    let mut r = Reader::new(bytes);
    let mut request = CommandRequest::of(CommandList::default());
    let mut delivery = Delivery::default();
    if r.u8()? != VERSION {
        return None;
    }
    let flags = r.u8()?;
    if flags & HAS_ID != 0 {
        delivery.id = Some(RequestId::decode(&mut r)?);
    }
    let caller = Caller::decode(&mut r)?;
    let namespace = std::str::from_utf8(r.bytes()?).ok()?;
    request.namespace = (!namespace.is_empty()).then(|| namespace.to_owned());
    if flags & IS_BLOCKING != 0 {
        let since_ms = r.varint_u64()?.checked_sub(1);
        let limit = duration(&mut r)?;
        request.blocking = Some(Blocking { since_ms, limit });
    }
    request.form = match flags & (IS_TRANSACTION | IS_PIPELINE) {
        0 => Form::Single,
        IS_TRANSACTION => Form::Transaction,
        IS_PIPELINE => Form::Pipeline,
        _ => return None,
    };
    request.is_stale = flags & IS_STALE != 0;
    delivery.is_retry = flags & IS_RETRY != 0;
    request.proto = if r.u8()? == 3 { Proto::V3 } else { Proto::V2 };
    request.db = usize::from(r.u8()?);
    request.notify_flags = r.u32()?;
    request.at_least = Some(r.varint_u64()?).filter(|&index| index > 0);
    let mut is_same = true;
    let watched_count = r.varint_u64()?;
    for _ in 0..watched_count {
        let name = std::str::from_utf8(r.bytes()?).ok()?;
        let id = r.varint_u64()?;
        let key = r.bytes()?.to_vec();
        let version = r.varint_u64()?;
        let absent_at = if flags & HAS_ABSENT_AT != 0 {
            r.varint_u64()?
        } else {
            0
        };
        match store.scoped_namespace(&caller, name) {
            Ok(ns) if u64::from(ns.id()) == id => request.watched.push(Watched {
                ns,
                key,
                version: version.checked_sub(1).map(SeqNo),
                absent_at: absent_at.checked_sub(1).map(SeqNo),
                read_at: None,
                stream: None,
                touched: false,
            }),
            _ => is_same = false,
        }
    }
    let mut commands = CommandList::default();
    for _ in 0..r.varint_u64()? {
        let mut arg_buffer = ArgBuffer::default();
        for _ in 0..r.varint_u64()? {
            arg_buffer.push(r.bytes()?);
        }
        let args = arg_buffer.args();
        let row = if args.is_empty() {
            u16::MAX
        } else {
            COMMANDS.row_of(args).or_else(|| marker_row(args.get(0)))?
        };
        commands.push(row, args);
    }
    request.payload = Payload::Commands(commands);
    if flags & HAS_STREAM_DIGESTS != 0 {
        for at in 0..usize::try_from(watched_count).ok()? {
            let digest = r.varint_u64()?;
            let since = SeqNo(r.varint_u64()?);
            if let Some(watched) = request.watched.get_mut(at) {
                watched.stream = (digest != 0).then_some(WatchedStream { digest, since });
            }
        }
    }
    if !r.is_empty() {
        if let Some(batch) = Option::get(&mut r)? {
            request.payload = Payload::Batch(Arc::new(batch));
        }
        request.result_slot = Option::get(&mut r)?.map(Arc::new);
    }
    r.is_empty()
        .then_some((caller, is_same.then_some(request), delivery))
}

/// Encodes an answer, without the events of `omitted_class`.
pub fn encode_answer(answer: &AttemptResult, omitted_class: u32) -> Vec<u8> {
    const USUAL_BYTES: usize = 64;
    let mut out = Vec::with_capacity(USUAL_BYTES);
    put_u8(&mut out, VERSION);
    match answer {
        Ok(None) => put_u8(&mut out, ANSWER_NOT_RUN),
        Ok(Some(response)) if response.is_aborted => put_u8(&mut out, ANSWER_ABORTED),
        Ok(Some(response)) => {
            out.reserve(32 + response.reply.len() + 2 * response.ends.len());
            if let Some(blocked) = response.blocked {
                put_u8(&mut out, ANSWER_BLOCKED);
                put_varint_u64(&mut out, blocked.since_ms);
                put_duration(&mut out, blocked.timeout);
            } else {
                put_u8(&mut out, ANSWER_REPLY);
            }
            put_varint_u64(&mut out, response.index.unwrap_or(0));
            put_u8(&mut out, response.db as u8);
            put_varint_u64(&mut out, response.ends.len() as u64);
            for &end in &response.ends {
                put_varint_u64(&mut out, end as u64);
            }
            put_reply(&mut out, response);
            let events = response
                .events
                .iter()
                .filter(|event| event.class != omitted_class);
            put_varint_u64(&mut out, events.clone().count() as u64);
            for event in events {
                put_u8(&mut out, event.db as u8);
                put_u32(&mut out, event.class);
                put_bytes(&mut out, event.name.as_bytes());
                put_bytes(&mut out, &event.key);
            }
            if !response.versions.is_empty() {
                response.versions.put(&mut out);
                if let Some(waited_ms) = response.waited_ms {
                    put_varint_u64(&mut out, waited_ms);
                }
            }
        }
        Err(CommandError::Error(text)) => {
            put_u8(&mut out, ANSWER_ERROR_REPLY);
            put_bytes(&mut out, text.as_bytes());
        }
        Err(CommandError::Data(error)) => {
            put_u8(&mut out, ANSWER_ERROR_REPLY);
            put_bytes(&mut out, text_of(error).as_bytes());
        }
        Err(CommandError::Failed(error)) => encode_error(&mut out, error),
        Err(CommandError::Fenced(fenced)) => {
            put_u8(&mut out, ANSWER_FENCED);
            fenced.put(&mut out);
        }
        Err(CommandError::NeedsTransaction | CommandError::Wait(_)) => {
            let detail = "the commands did not complete";
            encode_error(&mut out, &Error::new(Code::Internal, detail));
        }
    }
    out
}

/// Writes the replies of commands, or what a batch has found. Both use the same field of an answer.
fn put_reply(out: &mut Vec<u8>, response: &CommandResponse) {
    if response.found.is_empty() {
        put_bytes(out, &response.reply);
        return;
    }
    let bytes: usize = response.found.iter().map(Found::encoded_len).sum();
    put_varint_u64(out, bytes as u64);
    out.reserve(bytes);
    for found in &response.found {
        found.put(out);
    }
}

fn numbers(error: &Error) -> [Option<u64>; 6] {
    [
        error.limit,
        error.actual,
        error.version,
        error.index.map(u64::from),
        error.oldest_version,
        error.retry_after_ms,
    ]
}

fn encode_error(out: &mut Vec<u8>, error: &Error) {
    put_u8(out, ANSWER_FAILED);
    put_bytes(out, error.code.name().as_bytes());
    put_bytes(out, error.detail.as_bytes());
    for number in numbers(error) {
        put_varint_u64(out, number.map_or(0, |number| number.saturating_add(1)));
    }
}

/// Like [`decode_answer`], but also decodes the results of a key/value batch. It needs `request`, because the answer
/// itself does not say whether it belongs to a batch.
pub fn decode_answer_to(request: &CommandRequest, bytes: &[u8]) -> Option<AttemptResult> {
    let mut answer = decode_answer(bytes)?;
    if request.batch().is_some()
        && let Ok(Some(response)) = &mut answer
    {
        let encoded = std::mem::take(&mut response.reply);
        let mut reader = Reader::new(&encoded);
        while !reader.is_empty() {
            response.found.push(Found::get(&mut reader)?);
        }
    }
    Some(answer)
}

/// Returns `None` for malformed input.
pub fn decode_answer(bytes: &[u8]) -> Option<AttemptResult> {
    let mut r = Reader::new(bytes);
    if !(OLDEST_ANSWER_VERSION..=VERSION).contains(&r.u8()?) {
        return None;
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let answer = match r.u8()? {
        kind @ (ANSWER_REPLY | ANSWER_BLOCKED) => {
            let mut response = CommandResponse::default();
            if kind == ANSWER_BLOCKED {
                let since_ms = r.varint_u64()?;
                let timeout = duration(&mut r)?;
                response.blocked = Some(Blocked { since_ms, timeout });
            }
            response.index = Some(r.varint_u64()?).filter(|&index| index > 0);
            response.db = usize::from(r.u8()?);
            for _ in 0..r.varint_u64()? {
                response.ends.push(usize::try_from(r.varint_u64()?).ok()?);
            }
            response.reply = r.bytes()?.to_vec();
            for _ in 0..r.varint_u64()? {
                let db = usize::from(r.u8()?);
                let class = r.u32()?;
                let name = Cow::Owned(text(r.bytes()?));
                let key = r.bytes()?.to_vec();
                response.events.push(Event {
                    db,
                    class,
                    name,
                    key,
                });
            }
            if !r.is_empty() {
                response.versions = Wire::get(&mut r)?;
                if response.versions.is_empty() {
                    return None;
                }
            }
            if !r.is_empty() {
                response.waited_ms = Some(r.varint_u64()?);
            }
            Ok(Some(response))
        }
        ANSWER_ABORTED => Ok(Some(CommandResponse::aborted())),
        ANSWER_ERROR_REPLY => Err(CommandError::Error(Cow::Owned(text(r.bytes()?)))),
        ANSWER_FAILED => {
            let code = Code::from_name(&text(r.bytes()?)).unwrap_or(Code::Internal);
            let detail = text(r.bytes()?);
            let mut next = || r.varint_u64().map(|number| number.checked_sub(1));
            let limit = next()?;
            let actual = next()?;
            let version = next()?;
            let index = next()?;
            let oldest_version = next()?;
            let retry_after_ms = next()?;
            Err(CommandError::from(Error {
                limit,
                actual,
                version,
                index: index.and_then(|index| u32::try_from(index).ok()),
                oldest_version,
                retry_after_ms,
                ..Error::new(code, detail)
            }))
        }
        ANSWER_NOT_RUN => Ok(None),
        ANSWER_FENCED => Err(CommandError::Fenced(Box::new(Wire::get(&mut r)?))),
        _ => return None,
    };
    r.is_empty().then_some(answer)
}

#[cfg(test)]
pub(super) mod tests;
