//! Grouped calls against a mock. On a runtime with one thread, calls begin in the order in which they are spawned.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::*;
use crate::client::{Builder, Client, Condition, Consistency, Entry, PutOptions, Written};
use crate::error::Result;
use crate::mock::{Mock, Request, TIMEOUT, problem};
use crate::scan::ScanOptions;
use crate::transport::dispatcher::{Kind, Permit, QueueId};

/// Takes the one request that a queue may always send.
async fn occupy(client: &Client, kind: Kind) -> Permit {
    let queue = QueueId { kind, node: None };
    client.transport.shared.dispatcher.admit(&queue).await
}

/// A client whose calls all travel in groups, and which knows that their IDs are welcome.
fn busy(builder: Builder) -> Client {
    let client = builder.deadline(TIMEOUT).build().unwrap();
    let dispatcher = &client.transport.shared.dispatcher;
    std::iter::from_fn(|| dispatcher.admit_if_quiet()).for_each(std::mem::forget);
    welcome_ids(&client);
    client
}

fn welcome_ids(client: &Client) {
    let groups = &client.transport.shared.groups;
    groups.are_ids_welcome.store(true, Ordering::Relaxed);
}

async fn start() -> (Mock, Client) {
    let mock = Mock::start().await;
    let client = busy(Client::builder(&mock.address));
    (mock, client)
}

fn get(client: &Client, key: &str) -> JoinHandle<Result<Option<Entry>>> {
    let client = client.clone();
    let key = key.to_owned();
    tokio::spawn(async move { client.get(key).await })
}

fn put_with(client: &Client, key: &str, options: PutOptions) -> JoinHandle<Result<Written>> {
    let client = client.clone();
    let key = key.to_owned();
    tokio::spawn(async move { client.put_with(key, "x", &options).await })
}

fn put(client: &Client, key: &str) -> JoinHandle<Result<Written>> {
    put_with(client, key, PutOptions::default())
}

async fn value_of(get: JoinHandle<Result<Option<Entry>>>) -> bytes::Bytes {
    get.await.unwrap().unwrap().unwrap().value
}

async fn error_of<T: std::fmt::Debug>(call: JoinHandle<Result<T>>) -> Error {
    call.await.unwrap().unwrap_err()
}

fn error_line(code: Code) -> Value {
    json!({"error": problem(code)})
}

fn idempotency_key(request: &Request, index: usize) -> String {
    request.ops()[index]["idempotency_key"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn group_id(request: &Request) -> Option<&str> {
    Some(request.line.split_once("group_id=")?.1)
}

/// What the retries of a write in this group must carry.
fn first_attempt(request: &Request, index: usize) -> String {
    format!("{}-{index}", group_id(request).unwrap())
}

fn plain_put(key: &str) -> Value {
    json!({"op": "put", "key": key, "value": "x"})
}

fn put_with_member(key: &str, name: &str, text: &str) -> Value {
    let mut op = plain_put(key);
    op[name] = text.into();
    op
}

/// Refuses a write with `first_attempt` as version 0.1.5 does: first its group, and then its own request.
async fn refuse_first_attempt(mock: &mut Mock, place: &str) {
    let group = mock.next().await;
    assert_eq!(group.ops(), [put_with_member("a", "first_attempt", place)]);
    group.refuse(Code::InvalidArgument).await;
    let alone = mock.next().await;
    assert_eq!(alone.line, format!("PUT /v1/keys/a?first_attempt={place}"));
    alone.refuse(Code::UnknownParameter).await;
}

/// Answers the next requests, and describes each by its line and the keys of its operations.
async fn answer_requests(mock: &mut Mock, count: usize) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    for _ in 0..count {
        let request = mock.next().await;
        if request.line.starts_with("POST") {
            let line = match group_id(&request) {
                Some(id) => request.line.replace(id, "ID"),
                None => request.line.clone(),
            };
            seen.insert(format!("{line} {}", request.keys().concat()));
            request.answer_all().await;
        } else {
            seen.insert(request.line.split('?').next().unwrap().to_owned());
            request.acknowledge().await;
        }
    }
    seen
}

#[tokio::test]
async fn four_calls_go_alone_and_the_rest_in_groups_of_256() {
    let mut mock = Mock::start().await;
    let client = Client::connect(&mock.address).unwrap().deadline(TIMEOUT);
    let calls = Vec::from_iter((0..600).map(|number| get(&client, &number.to_string())));
    let mut sizes = Vec::new();
    for _ in 0..7 {
        let request = mock.next().await;
        if let Some(key) = request
            .line
            .strip_prefix("GET /v1/keys/")
            .map(str::to_owned)
        {
            sizes.push(1);
            request.return_value(&key).await;
        } else {
            sizes.push(request.ops().len());
            request.answer_all().await;
        }
    }
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 1, 1, 1, 84, 256, 256]);
    for (number, call) in calls.into_iter().enumerate() {
        assert_eq!(value_of(call).await, number.to_string());
    }
}

#[tokio::test]
async fn a_group_is_full_at_64_kib() {
    let (mut mock, client) = start().await;
    for _ in 0..20 {
        let client = client.clone();
        tokio::spawn(async move { client.put("a", vec![b'x'; 4_000]).await });
    }
    let sizes = [mock.next().await, mock.next().await].map(|request| request.ops().len());
    assert_eq!(BTreeSet::from(sizes), BTreeSet::from([3, 17]));
}

#[tokio::test]
async fn calls_share_a_group_only_if_their_requests_are_alike() {
    let (mut mock, client) = start().await;
    get(&client, "a");
    get(&client.namespace("shop").deadline(TIMEOUT / 2), "b");
    put(&client, "c");
    put(&client.idempotency_key("own"), "d");
    put_with(
        &client,
        "e",
        PutOptions::default().with_durability(Durability::Buffered),
    );
    get(&client.following_up(), "f");
    tokio::spawn(async move { client.put("large", vec![0; 4 << 10]).await });
    let expected = [
        "POST /v1/group ab",
        "POST /v1/group f",
        "POST /v1/group?durability=buffered&group_id=ID e",
        "POST /v1/group?group_id=ID cd",
        "PUT /v1/keys/large",
    ];
    assert_eq!(
        Vec::from_iter(answer_requests(&mut mock, 5).await),
        expected
    );
}

#[tokio::test]
async fn a_group_of_gets_has_one_level_of_consistency() {
    let (mut mock, client) = start().await;
    let stale = client.consistency(Consistency::Stale);
    get(&stale, "a");
    get(&client.consistency(Consistency::Lease), "b");
    get(&client, "c");
    get(&stale, "d");
    put(&stale, "e");
    put(&client, "f");
    let expected = [
        "POST /v1/group c",
        "POST /v1/group?consistency=lease b",
        "POST /v1/group?consistency=stale ad",
        "POST /v1/group?group_id=ID ef",
    ];
    assert_eq!(
        Vec::from_iter(answer_requests(&mut mock, 4).await),
        expected
    );
}

/// Returns the method and the target of the first request that a stale client makes for `call`.
async fn first_stale_request<T>(call: impl AsyncFnOnce(Client) -> Result<T>) -> String {
    let mut mock = Mock::start().await;
    let client = Client::connect(&mock.address).unwrap().deadline(TIMEOUT);
    tokio::select! {
        request = mock.next() => request.line,
        _ = call(client.consistency(Consistency::Stale)) => panic!("the call has made no request"),
    }
}

#[tokio::test]
async fn only_plain_reads_have_the_consistency_of_their_client() {
    let all = ScanOptions::default;
    let reads = [
        first_stale_request(async |client| client.get("a").await).await,
        first_stale_request(async |client| client.multi_get(&["a"]).await).await,
        first_stale_request(async |client| client.read_range(all()).await).await,
        first_stale_request(async |client| client.count(all()).await).await,
    ];
    for line in reads {
        assert!(line.contains("consistency=stale"), "{line}");
    }
    let read = |transaction: crate::Transaction| async move { transaction.get("a").await };
    let others = [
        first_stale_request(async |client| client.put("a", "1").await).await,
        first_stale_request(async |client| client.mirror(all()).await).await,
        first_stale_request(async |client| client.transact(read).await).await,
    ];
    for line in others {
        assert!(!line.contains("consistency"), "{line}");
    }
}

#[tokio::test]
async fn each_call_gets_its_own_outcome_when_its_line_arrives() {
    let (mut mock, client) = start().await;
    let if_absent = PutOptions::default().with_condition(Condition::Absent);
    let slow = put(&client, "a");
    let refused = put_with(&client, "b", if_absent);
    let quick = put(&client, "c");
    let mut group = mock.next().await;
    group.begin_lines().await;
    group.send_line(json!({"index": 2, "version": 7})).await;
    assert_eq!(quick.await.unwrap().unwrap().version, 7);

    let mut failure = problem(Code::ConditionFailed);
    failure["detail"] = "operation 0: the key has version 3".into();
    failure["index"] = 0.into();
    failure["version"] = 3.into();
    group.send_line(json!({"index": 1, "error": failure})).await;
    let error = error_of(refused).await;
    assert_eq!(
        error.to_string(),
        "the key has version 3 (condition_failed)"
    );
    assert_eq!(error.problem().unwrap().index, None);
    assert_eq!(error.problem().unwrap().version, Some(3));

    assert!(!slow.is_finished());
    group.send_line(json!({"index": 0, "version": 8})).await;
    assert_eq!(slow.await.unwrap().unwrap().version, 8);
}

#[tokio::test]
async fn only_the_calls_without_a_line_are_repeated_and_name_their_first_attempt() {
    let (mut mock, client) = start().await;
    let calls = ["a", "b", "c"].map(|key| put(&client, key));
    let mut first = mock.next().await;
    assert_eq!(first.ops(), ["a", "b", "c"].map(plain_put));
    let expected = [("a", 0), ("c", 2)]
        .map(|(key, index)| put_with_member(key, "first_attempt", &first_attempt(&first, index)));
    first.begin_lines().await;
    first.send_line(json!({"index": 1, "version": 7})).await;
    let [a, b, c] = calls;
    assert_eq!(b.await.unwrap().unwrap().version, 7);
    drop(first);

    let mut repeated = Vec::new();
    while repeated.len() < 2 {
        let retry = mock.next().await;
        assert_eq!(group_id(&retry), None);
        repeated.extend(retry.ops());
        retry.answer_all().await;
    }
    assert_eq!(repeated.len(), expected.len());
    assert!(
        expected.iter().all(|op| repeated.contains(op)),
        "{repeated:?}"
    );
    a.await.unwrap().unwrap();
    c.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_write_knows_its_index_behind_a_call_that_was_not_sent() {
    let mut mock = Mock::start().await;
    let client = Client::builder(&mock.address)
        .connections(1)
        .build()
        .unwrap();
    welcome_ids(&client);
    let permit = occupy(&client, Kind::Write).await;
    let cancelled = put(&client, "cancelled");
    let kept = put(&client, "kept");
    tokio::task::yield_now().await;
    cancelled.abort();
    assert!(cancelled.await.unwrap_err().is_cancelled());
    drop(permit);
    let place = first_attempt(&mock.next().await, 0);
    let retry = mock.next().await;
    assert_eq!(
        retry.line,
        format!("PUT /v1/keys/kept?first_attempt={place}")
    );
    retry.acknowledge().await;
    kept.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_reply_that_falls_silent_midway_is_given_up() {
    let mut mock = Mock::start().await;
    let mut client = busy(Client::builder(&mock.address));
    client.transport.settings.purpose = crate::transport::Purpose::Renewal(Duration::ZERO);
    let call = get(&client, "a");
    let mut first = mock.next().await;
    first.begin_lines().await;
    mock.forget_attempts();
    first.closed().await;
    tokio::spawn(async move {
        loop {
            mock.next().await.answer_all().await;
        }
    });
    assert_eq!(value_of(call).await, "a");
}

#[tokio::test]
async fn a_write_without_a_key_is_not_repeated_after_a_bad_reply() {
    let mut mock = Mock::start().await;
    let client = busy(Client::builder(&mock.address).idempotency_keys(false));
    for body in ["", "<html>\n", "{\"index\":1}\n", "{\"index\":0}\n"] {
        let call = put(&client, "a");
        mock.next().await.respond(200, "", body).await;
        assert!(error_of(call).await.is_outcome_unknown(), "{body}");
    }
}

#[tokio::test]
async fn a_call_that_is_cancelled_in_the_queue_is_not_sent() {
    let mut mock = Mock::start().await;
    let client = Client::builder(&mock.address)
        .connections(1)
        .build()
        .unwrap();
    let permit = occupy(&client, Kind::Write).await;
    let cancelled = put(&client, "cancelled");
    let kept = put(&client, "kept");
    let expired = put(&client.deadline(Duration::from_millis(10)), "expired");
    assert!(matches!(
        error_of(expired).await.kind,
        ErrorKind::Unreachable
    ));
    cancelled.abort();
    assert!(cancelled.await.unwrap_err().is_cancelled());
    drop(permit);
    let group = mock.next().await;
    assert_eq!(group.keys(), ["kept"]);
    group.answer_all().await;
    kept.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_group_outlasts_its_first_call_and_ends_with_its_last() {
    let (mut mock, client) = start().await;
    let [first, second, third] = ["a", "b", "c"].map(|key| get(&client, key));
    let mut group = mock.next().await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    group.begin_lines().await;
    group.send_line(json!({"index": 0})).await;
    group.send_line(json!({"index": 1})).await;
    assert_eq!(second.await.unwrap().unwrap(), None);
    third.abort();
    group.closed().await;
}

#[tokio::test]
async fn a_call_that_times_out_leaves_its_group_alone() {
    let mut mock = Mock::start().await;
    // Without retries, no silence ends the group while the clock jumps.
    let client = busy(Client::builder(&mock.address).retries(0));
    let hurried = put(&client, "a");
    let patient = put(&client.deadline(TIMEOUT * 10), "b");
    let group = mock.next().await;
    let timeout_ms: u128 = group.header("kv-timeout").unwrap().parse().unwrap();
    assert!(timeout_ms > TIMEOUT.as_millis());
    tokio::time::pause();
    tokio::time::advance(TIMEOUT).await;
    tokio::time::resume();
    assert!(matches!(error_of(hurried).await.kind, ErrorKind::Deadline));
    group.answer_all().await;
    patient.await.unwrap().unwrap();
}

#[tokio::test]
async fn the_default_timeout_stands_still_while_a_group_waits_in_a_queue_that_moves() {
    let mut mock = Mock::start().await;
    let client = Client::builder(&mock.address)
        .connections(1)
        .build()
        .unwrap();
    let permit = occupy(&client, Kind::Get).await;
    tokio::time::pause();
    let call = get(&client, "a");
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(10)).await;
        client.transport.record_answer();
    }
    tokio::time::resume();
    drop(permit);
    mock.next().await.answer_all().await;
    assert_eq!(value_of(call).await, "a");
}

#[tokio::test]
async fn calls_go_alone_for_a_while_after_a_group_is_refused() {
    let mut mock = Mock::start().await;
    // The fallback is no retry.
    let client = busy(Client::builder(&mock.address).retries(0));
    let calls = ["a", "b"].map(|key| put(&client, key));
    mock.next().await.refuse(Code::RouteNotFound).await;
    let alone = answer_requests(&mut mock, 2).await;
    assert_eq!(Vec::from_iter(alone), ["PUT /v1/keys/a", "PUT /v1/keys/b"]);
    for call in calls {
        call.await.unwrap().unwrap();
    }
    let later = put(&client, "c");
    assert!(
        answer_requests(&mut mock, 1)
            .await
            .contains("PUT /v1/keys/c")
    );
    later.await.unwrap().unwrap();

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(10)).await;
    tokio::time::resume();
    put(&client, "d");
    assert_eq!(mock.next().await.line, "POST /v1/group");
}

#[tokio::test]
async fn a_group_has_an_id_only_after_a_reply_that_welcomes_it() {
    let (mut mock, client) = start().await;
    let call = put(&client, "a");
    let line = format!("{}\n", json!({"index": 0, "version": 1}));
    let first = mock.next().await;
    first.respond(200, "kv-durability: sync\r\n", &line).await;
    call.await.unwrap().unwrap();

    let call = put(&client, "b");
    let second = mock.next().await;
    assert_eq!(group_id(&second), None);
    assert!(!idempotency_key(&second, 0).is_empty());
    second.answer_all().await;
    call.await.unwrap().unwrap();

    put(&client, "c");
    assert!(group_id(&mock.next().await).is_some());
}

#[tokio::test]
async fn a_write_without_a_key_never_travels_under_an_id() {
    let (mut mock, client) = start().await;
    let mut keyless = client.clone();
    keyless.transport.settings.idempotency_keys = false;
    // This gives both writes the same silence policy, so that they share a group.
    keyless.transport.settings.repeat_writes = true;
    put(&keyless, "a");
    put(&client, "b");
    let group = mock.next().await;
    assert_eq!(group.line, "POST /v1/group");
    let keyed = put_with_member("b", "idempotency_key", &idempotency_key(&group, 1));
    assert_eq!(group.ops(), [plain_put("a"), keyed]);
}

#[tokio::test]
async fn a_write_keeps_its_identity_at_an_old_node() {
    let (mut mock, client) = start().await;
    let call = put(&client, "a");
    let first = mock.next().await;
    let place = first_attempt(&first, 0);
    first.answer_each(|_| error_line(Code::NoLeader)).await;
    refuse_first_attempt(&mut mock, &place).await;
    let last = mock.next().await;
    assert_eq!(last.line, format!("PUT /v1/keys/a?first_attempt={place}"));
    last.acknowledge().await;
    call.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_write_in_doubt_leaves_an_old_node_for_another() {
    let mut new = Mock::start().await;
    let mut old = Mock::start().await;
    let client = busy(Client::builder(&format!("{},{}", new.address, old.address)));
    let call = put(&client, "a");
    let place = first_attempt(&new.next().await, 0);
    refuse_first_attempt(&mut old, &place).await;
    let last = new.next().await;
    assert_eq!(last.line, format!("PUT /v1/keys/a?first_attempt={place}"));
    last.acknowledge().await;
    call.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_write_in_doubt_keeps_its_key_and_its_doubt_through_the_fallback() {
    let (mut mock, client) = start().await;
    let call = put(&client, "a");
    let place = first_attempt(&mock.next().await, 0);
    mock.next().await.respond(404, "", "a proxy's page").await;
    let alone = mock.next().await;
    assert_eq!(alone.line, format!("PUT /v1/keys/a?first_attempt={place}"));
    alone.refuse(Code::PermissionDenied).await;
    assert!(matches!(error_of(call).await.kind, ErrorKind::Unknown));
}

#[tokio::test]
async fn a_rate_limit_suspends_groups() {
    let (mut mock, client) = start().await;
    let call = get(&client, "a");
    mock.next()
        .await
        .answer_each(|_| error_line(Code::RateLimited))
        .await;
    let retry = mock.next().await;
    assert_eq!(retry.line, "GET /v1/keys/a");
    retry.return_value("x").await;
    assert_eq!(value_of(call).await, "x");
}

#[tokio::test]
async fn a_group_that_a_gateway_limits_is_sent_again_as_a_group() {
    for headers in ["", "retry-after: 0\r\n"] {
        let (mut mock, client) = start().await;
        let call = put(&client, "a");
        let first = mock.next().await;
        let ops = [put_with_member(
            "a",
            "first_attempt",
            &first_attempt(&first, 0),
        )];
        first.respond(429, headers, "Too Many Requests").await;
        let server = async {
            let retry = mock.next().await;
            assert_eq!(retry.line, "POST /v1/group");
            assert_eq!(retry.ops(), ops);
            retry.answer_all().await;
        };
        tokio::join!(async { call.await.unwrap().unwrap() }, server);
    }
}

#[tokio::test]
async fn a_gateway_that_expects_a_long_outage_does_not_end_a_call() {
    let (mut mock, client) = start().await;
    let call = get(&client, "a");
    let first = mock.next().await;
    first.respond(503, "retry-after: 86400\r\n", "").await;
    mock.next().await.answer_all().await;
    call.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_refused_idempotency_key_is_left_out() {
    let (mut mock, client) = start().await;
    let call = put(&client, "a");
    mock.next()
        .await
        .answer_each(|_| error_line(Code::Unsupported))
        .await;
    let retry = mock.next().await;
    assert_eq!(retry.line, "POST /v1/group");
    assert_eq!(retry.ops(), [plain_put("a")]);
    retry.answer_all().await;
    call.await.unwrap().unwrap();
    assert!(client.transport.shared.keyless.is_active());
}

#[tokio::test]
async fn a_write_of_a_reserved_key_goes_alone_from_then_on() {
    let (mut mock, client) = start().await;
    let call = put(&client, "a");
    let group = mock.next().await;
    let alone = format!("PUT /v1/keys/a?first_attempt={}", first_attempt(&group, 0));
    group.answer_each(|_| error_line(Code::KeyLocked)).await;
    let second = mock.next().await;
    assert_eq!(second.line, alone);
    second.refuse(Code::KeyLocked).await;
    let third = mock.next().await;
    assert_eq!(third.line, alone);
    third.acknowledge().await;
    call.await.unwrap().unwrap();
}

#[tokio::test]
async fn gets_go_alone_while_their_values_are_large() {
    let (mut mock, client) = start().await;
    let large = "x".repeat((16 << 10) + 1);
    let call = get(&client, "a");
    mock.next()
        .await
        .answer_each(|_| error_line(Code::ValueTooLarge))
        .await;
    mock.next().await.return_value(&large).await;
    assert_eq!(value_of(call).await, large);

    let call = get(&client, "b");
    let request = mock.next().await;
    assert_eq!(request.line, "GET /v1/keys/b");
    request.refuse(Code::NotFound).await;
    assert_eq!(call.await.unwrap().unwrap(), None);
    get(&client, "c");
    assert_eq!(mock.next().await.line, "POST /v1/group");
}

#[tokio::test]
async fn a_dead_shard_moves_the_client_only_if_another_address_serves_it() {
    let mut first = Mock::start().await;
    let mut second = Mock::start().await;
    let client = busy(Client::builder(&format!(
        "{},{}",
        first.address, second.address
    )));
    let call = get(&client, "a");
    first
        .next()
        .await
        .answer_each(|_| error_line(Code::NoLeader))
        .await;
    let retry = second.next().await;
    assert_eq!(client.transport.current_address(), 0);
    retry.answer_all().await;
    assert_eq!(value_of(call).await, "a");
    assert_eq!(client.transport.current_address(), 1);
}

#[tokio::test]
async fn an_overloaded_group_takes_one_token_and_one_retry_of_each_call() {
    let mut mock = Mock::start().await;
    let client = busy(Client::builder(&mock.address).retries(1));
    let calls = Vec::from_iter((0..200).map(|_| get(&client, "a")));
    let mut attempts = 0;
    while attempts < 2 * calls.len() {
        let group = mock.next().await;
        attempts += group.ops().len();
        group.refuse(Code::Overloaded).await;
        let mut budget = locked(&client.transport.shared.budget);
        assert_eq!(
            budget.wait_for_token(tokio::time::Instant::now()),
            Duration::ZERO
        );
    }
    for call in calls {
        assert_eq!(error_of(call).await.code(), Some(Code::Overloaded));
    }
}

#[test]
fn a_runtime_that_stands_still_or_ends_holds_no_call_of_another() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
    };
    let running = runtime();
    let (mut mock, client) = running.block_on(start());
    let idle = runtime();
    let mut stranded = Box::pin(client.get("stranded"));
    // Polls the call once. It opens a group, whose task never runs.
    let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
    let entered = idle.enter();
    assert!(stranded.as_mut().poll(context).is_pending());
    drop(entered);
    running.block_on(async {
        let call = get(&client, "a");
        let group = mock.next().await;
        assert_eq!(group.keys(), ["a"]);
        group.answer_all().await;
        assert_eq!(value_of(call).await, "a");
    });
    drop(idle);
    let answer = async { mock.next().await.answer_all().await };
    let (entry, ()) = running.block_on(async { tokio::join!(stranded, answer) });
    assert_eq!(entry.unwrap().unwrap().value, "stranded");
}
