use std::sync::mpsc;

use firn_api::code::Code;
use serde_json::json;

use super::*;
use crate::bulk::batch::{MAX_BATCH_WRITES, MAX_DELAY};
use crate::mock::{Mock, Request, TIMEOUT};

async fn start() -> (Mock, BulkWriter) {
    let mock = Mock::start().await;
    let client = Client::builder(&mock.address).retries(0).deadline(TIMEOUT);
    (mock, client.build().unwrap().bulk_writer())
}

/// Puts keys that begin with `prefix`.
async fn put_many(writer: &mut BulkWriter, prefix: &str, count: usize) {
    for number in 0..count {
        writer.put(format!("{prefix}{number}"), "x").await.unwrap();
    }
}

/// Polls a call often enough to pass its yields, and returns whether it is then still waiting.
async fn waits(call: impl Future) -> bool {
    tokio::select! {
        biased;
        _ = call => false,
        () = async { for _ in 0..100 { tokio::task::yield_now().await } } => true,
    }
}

async fn accept(batch: Request) {
    batch.respond(200, "", "{}").await;
}

fn describe(failures: &[BulkFailure]) -> Vec<String> {
    failures.iter().map(ToString::to_string).collect()
}

#[tokio::test]
async fn a_producer_waits_once_four_batches_are_in_flight() {
    let (mut mock, mut writer) = start().await;
    let mut batches = Vec::new();
    for prefix in ["a", "b", "c", "d"] {
        put_many(&mut writer, prefix, MAX_BATCH_WRITES).await;
        batches.push(mock.next().await);
    }
    assert!(batches.iter().all(|batch| batch.ops().len() == 1_000));
    put_many(&mut writer, "e", MAX_BATCH_WRITES - 1).await;
    writer.delete("last").await.unwrap();
    assert!(waits(writer.delete("cancelled")).await);
    for batch in batches {
        accept(batch).await;
    }
    let server = async {
        let batch = mock.next().await;
        assert_eq!(batch.ops()[999..], [json!({"op": "delete", "key": "last"})]);
        accept(batch).await;
    };
    tokio::join!(writer.close(), server).0.unwrap();
}

#[tokio::test]
async fn a_batch_waits_for_an_earlier_one_with_the_same_key() {
    let (mut mock, mut writer) = start().await;
    put_many(&mut writer, "a", MAX_BATCH_WRITES).await;
    let first = mock.next().await;
    writer.delete("a7").await.unwrap();
    assert!(waits(writer.flush()).await);
    assert_eq!(writer.in_flight.available_permits(), MAX_IN_FLIGHT - 1);
    accept(first).await;
    let server = async { mock.next().await.acknowledge().await };
    tokio::join!(writer.close(), server).0.unwrap();
}

#[tokio::test]
async fn batches_end_at_512_kib_and_large_values_go_as_plain_bytes() {
    let (mut mock, mut writer) = start().await;
    for number in 0..16 {
        writer
            .put(number.to_string(), vec![b'x'; 32 << 10])
            .await
            .unwrap();
    }
    let batch = mock.next().await;
    assert_eq!(batch.ops().len(), 16);
    let large = vec![0xff; MIN_LONE_VALUE_BYTES];
    writer
        .put_with_ttl("large", large.clone(), Duration::from_secs(60))
        .await
        .unwrap();
    let put = mock.next().await;
    assert_eq!(put.line, "PUT /v1/keys/large?ttl=1m");
    assert_eq!(put.body, large);
}

#[tokio::test]
async fn a_batch_that_is_not_full_is_sent_without_a_call_of_the_writer() {
    let (mut mock, mut writer) = start().await;
    for prefix in ["a", "b"] {
        put_many(&mut writer, prefix, 2).await;
        tokio::task::yield_now().await;
        tokio::time::pause();
        tokio::time::advance(MAX_DELAY).await;
        tokio::time::resume();
        let batch = mock.next().await;
        assert_eq!(batch.keys(), [format!("{prefix}0"), format!("{prefix}1")]);
        accept(batch).await;
    }
    writer.close().await.unwrap();
}

#[tokio::test]
async fn a_failure_has_what_is_needed_to_repeat_its_write() {
    let (mut mock, mut writer) = start().await;
    writer.put_with_ttl("a", "x", TIMEOUT).await.unwrap();
    let server = async { mock.next().await.refuse(Code::PermissionDenied).await };
    let error = tokio::join!(writer.close(), server).0.unwrap_err();
    assert_eq!(error.failures[0].value.as_deref(), Some(&b"x"[..]));
    assert_eq!(error.failures[0].ttl, Some(TIMEOUT));
}

#[tokio::test]
async fn one_bad_write_fails_only_itself() {
    let (mut mock, mut writer) = start().await;
    writer.put("a", "bad").await.unwrap();
    writer.put("b", "good").await.unwrap();
    writer.put("a", "good").await.unwrap();
    let server = async {
        mock.next().await.refuse(Code::ValueTooLarge).await;
        let mut values_of_a = Vec::new();
        for _ in 0..3 {
            let put = mock.next().await;
            if put.line == "PUT /v1/keys/a" {
                values_of_a.push(String::from_utf8(put.body.clone()).unwrap());
            }
            if put.body == b"bad" {
                put.refuse(Code::ValueTooLarge).await;
            } else {
                put.acknowledge().await;
            }
        }
        assert_eq!(values_of_a, ["bad", "good"]);
    };
    let error = tokio::join!(writer.flush(), server).0.unwrap_err();
    assert_eq!(
        describe(&error.failures),
        ["put a: refused (value_too_large)"]
    );
    assert_eq!(Error::from(error).code(), Some(Code::ValueTooLarge));
    writer.close().await.unwrap();
}

#[tokio::test]
async fn an_outage_is_waited_for_once_for_each_key() {
    let (mut mock, mut writer) = start().await;
    for _ in 0..10 {
        writer.delete("a").await.unwrap();
    }
    let server = async {
        mock.next().await.refuse(Code::NoLeader).await;
        mock.next().await.refuse(Code::NoLeader).await;
    };
    let error = tokio::join!(writer.close(), server).0.unwrap_err();
    assert_eq!(
        describe(&error.failures),
        ["delete a: refused (no_leader)"; 10]
    );
}

#[tokio::test]
async fn each_write_of_a_lost_batch_goes_to_the_callback() {
    let (mut mock, writer) = start().await;
    let (sender, failures) = mpsc::channel();
    let mut writer = writer.on_failure(move |failure| sender.send(failure).unwrap());
    let producer = tokio::spawn(async move {
        put_many(&mut writer, "a", 3).await;
        writer.close().await
    });
    drop(mock.next().await);
    producer.await.unwrap().unwrap();
    let failures = Vec::from_iter(failures);
    assert_eq!(
        Vec::from_iter(failures.iter().map(|it| &it.key)),
        ["a0", "a1", "a2"]
    );
    assert!(
        failures
            .iter()
            .all(|it| matches!(it.error.kind, ErrorKind::Unknown))
    );
}

#[tokio::test]
async fn a_later_put_reports_a_failure_and_is_added_all_the_same() {
    let (mut mock, mut writer) = start().await;
    put_many(&mut writer, "a", MAX_BATCH_WRITES).await;
    drop(mock.next().await);
    while !writer.batches[0].task.is_finished() {
        tokio::task::yield_now().await;
    }
    let error = writer.put("later", "x").await.unwrap_err();
    assert_eq!(error.failures.len(), 1_000);
    assert!(waits(writer.flush()).await);
    assert_eq!(mock.next().await.line, "PUT /v1/keys/later");
}

#[tokio::test]
async fn a_dropped_writer_finishes_in_the_background() {
    let (mut mock, writer) = start().await;
    let (sender, mut failures) = tokio::sync::mpsc::unbounded_channel();
    let mut writer = writer.on_failure(move |failure| sender.send(failure).unwrap());
    writer.delete("a").await.unwrap();
    drop(writer);
    mock.next().await.refuse(Code::PermissionDenied).await;
    let failure = failures.recv().await.unwrap();
    assert_eq!(failure.to_string(), "delete a: refused (permission_denied)");
}

#[test]
fn a_writer_that_ends_with_its_runtime_reports_its_writes() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let (sender, failures) = mpsc::channel();
    runtime.block_on(async {
        let (_mock, writer) = start().await;
        let mut writer = writer.on_failure(move |failure| sender.send(failure).unwrap());
        put_many(&mut writer, "a", 2).await;
    });
    drop(runtime);
    assert_eq!(failures.iter().count(), 2);
}

#[tokio::test]
async fn a_client_with_its_own_idempotency_key_writes_nothing() {
    let (_mock, writer) = start().await;
    let mut writer = writer.client.idempotency_key("own").bulk_writer();
    put_many(&mut writer, "a", 2).await;
    let error = writer.close().await.unwrap_err();
    assert_eq!(error.failures.len(), 2);
    assert!(matches!(error.failures[0].error.kind, ErrorKind::Usage));
}
