use firn_api::code::Code;
use firn_engine::SeqNo;
use firn_store::error::{Error, Result};

use super::message::{
    Call, Header, Serve, call, decode_response, encode_request, encode_response, split_request,
};
use super::*;

call! {
    struct AddCall {
        amount: u64,
        note: String,
    }
    kind: 200,
    reply: u64,
    is_repeatable: |call| call.amount == 0,
    needs_leader: true,
}

impl Serve for AddCall {
    type Server = u64;

    async fn serve(self, base: &Arc<u64>) -> Result<u64> {
        Ok(**base + self.amount)
    }
}

fn add(amount: u64) -> AddCall {
    AddCall {
        amount,
        note: "n".to_owned(),
    }
}

fn rpc() -> Arc<Rpc> {
    let store = firn_store::testing::store().unwrap();
    Rpc::new(&store, &Arc::default(), &Members::new(&store))
}

#[test]
fn a_call_has_the_declared_fields_and_flags() {
    let request = encode_request(3, &add(7));
    assert_eq!(request, [1, 200, 7, 1, b'n', 3, 0]);
    assert_eq!(split_request(&request), Some((200, 3, &request[2..5])));
    assert!(add(0).is_repeatable());
    assert!(!add(7).is_repeatable());
    assert!(add(7).needs_leader());
    assert!(!add(7).is_change());
}

#[test]
fn a_response_keeps_its_error_and_is_refused_if_truncated() {
    let header = Header {
        leader: Some(2),
        leader_address: None,
        version: SeqNo(9),
    };
    let bytes = encode_response::<u64>(header, &Err(Error::key_locked()));
    let (header, result) = decode_response::<u64>(&bytes).unwrap();
    assert_eq!(header.version, SeqNo(9));
    assert_eq!(result, Err(Error::key_locked()));
    for len in 0..bytes.len() {
        assert!(decode_response::<u64>(&bytes[..len]).is_none(), "{len}");
    }
}

#[tokio::test]
async fn a_call_reaches_its_component_while_that_exists() {
    let rpc = rpc();
    assert!(rpc.handlers.get(AddCall::KIND).is_none());
    let base = Arc::new(40);
    rpc.register::<AddCall>(&base);
    let serve = &rpc.handlers.get(AddCall::KIND).unwrap().serve;
    let reply = serve(Box::new(add(2))).await.unwrap();
    assert_eq!(erased::downcast::<u64>(reply), Ok(42));
    drop(base);
    let gone = serve(Box::new(add(2))).await;
    assert_eq!(gone.unwrap_err().code, Code::ShuttingDown);
}

#[test]
#[should_panic(expected = "two calls have the kind 200")]
fn a_kind_has_one_component() {
    let rpc = rpc();
    rpc.register::<AddCall>(&Arc::new(1));
    rpc.register::<AddCall>(&Arc::new(2));
}
