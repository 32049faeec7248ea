use std::sync::Arc;

use firn_store::access::{Grant, Right, User};
use firn_store::dedup::Slots;

use super::*;
use crate::state::Redis;
use crate::testing::{ADMIN, call, redis, request_of};

async fn replies(redis: &Arc<Redis>, request: CommandRequest) -> String {
    match call(redis, ADMIN, Arc::new(request)).await {
        Ok(answer) => String::from_utf8(answer.reply).unwrap(),
        Err(error) => format!("{error:?}"),
    }
}

#[tokio::test]
async fn commands_run_alone_and_as_a_transaction() {
    let redis = redis();
    let incr = || request_of(&[&["incr", "n"]]);
    assert_eq!(replies(&redis, incr()).await, ":1\r\n");
    let both = request_of(&[&["incr", "n"], &["append", "n", "x"], &["incr", "n"]]);
    let reply = replies(&redis, both).await;
    assert!(
        reply.starts_with(":2\r\n:2\r\n-ERR value is not"),
        "{reply}"
    );
    let reply = replies(&redis, incr()).await;
    assert!(reply.contains("not an integer"), "{reply}");
    let mut old = request_of(&[&["set", "n", "9"]]);
    old.form = Form::Transaction;
    old.watched.push(Watched {
        ns: redis.store.default_namespace(ADMIN),
        key: b"n".to_vec(),
        version: None,
        absent_at: None,
        read_at: None,
        stream: None,
        touched: false,
    });
    let answer = call(&redis, ADMIN, Arc::new(old)).await.unwrap();
    assert!(answer.is_aborted);
    assert!(CommandList::default().add(&["incr"]).is_err());
    assert!(CommandList::default().add(&["nothing", "n"]).is_err());
}

#[tokio::test]
async fn a_request_round_trips() {
    let redis = redis();
    let grants = vec![Grant::parse("write:default/a%20b").unwrap()];
    let caller = Caller::of(
        "ada",
        Arc::new(User {
            commands: vec!["-get".into()],
            ..User::default()
        }),
        grants,
    );
    let mut sent = request_of(&[&["object", "encoding", "k"], &["set", "a b", "v"]]);
    // A placeholder for a command that the front end runs.
    let mut commands = sent.commands().clone();
    commands.push(u16::MAX, ArgBuffer::default().args());
    sent.payload = Payload::Commands(commands);
    sent.watched.push(Watched {
        ns: redis.store.default_namespace(&caller),
        key: b"w".to_vec(),
        version: Some(SeqNo(7)),
        absent_at: None,
        read_at: None,
        stream: None,
        touched: false,
    });
    sent.db = 3;
    sent.notify_flags = 77;
    sent.at_least = Some(12);
    sent.proto = Proto::V3;
    sent.is_stale = true;
    let id = Some(Slots::default().take().request_id(|| 7));
    let delivery = Delivery { id, is_retry: true };
    sent.form = Form::Pipeline;
    sent.namespace = Some("app".into());
    sent.blocking = Some(Blocking {
        since_ms: Some(0),
        limit: Duration::MAX,
    });
    let bytes = encode_request(&caller, &sent, delivery);
    let (decoded_caller, got, delivered) = decode_request(&redis.store, &bytes).unwrap();
    assert_eq!(format!("{:?}", got.unwrap()), format!("{sent:?}"));
    assert_eq!(
        (
            decoded_caller.name(),
            &decoded_caller.user().unwrap().commands[..],
            delivered
        ),
        ("ada", &["-get".to_owned()][..], delivery)
    );
    assert!(matches!(decode_header(&bytes), Header::MayWait(_)));
    let waiting = Slots::default().take().request_id(|| 7);
    assert!(matches!(
        decode_header(&encode_unblock(waiting)),
        Header::Unblock(_)
    ));
    assert!(matches!(
        decode_header(&encode_cancel(waiting)),
        Header::Cancel(_)
    ));
    // Release 0.1.5 reads no further than the ID.
    assert!(encode_cancel(waiting).starts_with(&encode_unblock(waiting)));
    assert!(
        decoded_caller
            .scope("default")
            .need(Right::Write, b"a b")
            .is_ok()
    );
    assert!(
        decoded_caller
            .scope("default")
            .need(Right::Write, b"b")
            .is_err()
    );
    for cut in 0..bytes.len() {
        assert!(
            decode_request(&redis.store, &bytes[..cut]).is_none(),
            "{cut}"
        );
    }
    // The watched key's namespace no longer exists.
    sent.watched[0].ns = redis.namespace_or_create(ADMIN, "db4").unwrap();
    let bytes = encode_request(&caller, &sent, Delivery::default());
    redis.store.engine().drop_namespace("db4").unwrap();
    assert!(decode_request(&redis.store, &bytes).unwrap().1.is_none());
}

#[test]
fn an_answer_round_trips() {
    let done = CommandResponse {
        blocked: Some(Blocked {
            since_ms: 5,
            timeout: Duration::from_millis(1_500),
        }),
        reply: b":1\r\n:2\r\n".to_vec(),
        ends: vec![4, 8],
        events: vec![Event {
            db: 2,
            class: 8,
            name: Cow::Borrowed("incrby"),
            key: b"k".to_vec(),
        }],
        db: 2,
        index: Some(300),
        ..CommandResponse::default()
    };
    let failed = Error {
        retry_after_ms: Some(0),
        index: Some(3),
        ..Error::new(Code::Overloaded, "much to do")
    };
    for sent in [
        Ok(Some(done)),
        Ok(None),
        Ok(Some(CommandResponse::aborted())),
        Err(CommandError::Error("ERR no".into())),
        Err(failed.into()),
    ] {
        let bytes = encode_answer(&sent, 0);
        let stored_earlier = [&[OLDEST_ANSWER_VERSION], &bytes[1..]].concat();
        for bytes in [&bytes, &stored_earlier] {
            let got = decode_answer(bytes).unwrap();
            assert_eq!(format!("{got:?}"), format!("{sent:?}"));
        }
        for cut in 0..bytes.len() {
            assert!(decode_answer(&bytes[..cut]).is_none(), "{cut}");
        }
    }
}

#[test]
fn requests_have_golden_bytes() {
    let id = Some(Slots::default().take().request_id(|| 7));
    let delivery = Delivery {
        id,
        is_retry: false,
    };
    let request = request_of(&[&["incr", "n"]]);
    let id = b"\x07\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0";
    let body = b"\x02\0\0\0\0\0\0\0\x01\x02\x04incr\x01n";
    assert_eq!(
        encode_request(&Caller::UNRESTRICTED, &request, delivery),
        [&b"\x02\x20"[..], id, b"\0\0", body].concat()
    );
}
