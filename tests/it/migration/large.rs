//! Collections that are larger than the memory for a request go in and come out in parts.

use std::fs;

use firn_rdb::part::Part;
use firn_rdb::{GroupObject, Object, PendingObject, StreamObject};
use firn_testkit::resp::Reply;
use firn_testkit::size::sized;

use super::files::rdb_of;
use super::follow::Follower;
use super::proxy::proxy;
use super::servers::{Client, Detail, Firn, Redis, assert_same};

/// A server on which a command may use about 4 MiB.
const SMALL: &str =
    "--limits-value-bytes 2MiB --limits-body-bytes 2MiB --limits-inflight-bytes 6MiB";
/// The length of a collection that exceeds that budget, and of one that just takes two parts.
const ELEMENTS: u64 = 66;
const TWO_PARTS: u64 = 13;
const ELEMENT_BYTES: usize = 100_000;
const FAR_FUTURE_MS: u64 = 4_000_000_000_000;

fn element(number: u64) -> Vec<u8> {
    let mut element = number.to_string().into_bytes();
    element.resize(ELEMENT_BYTES, b'.');
    element
}

/// A stream whose entries, and whose second group's pending entries, each take several parts.
fn stream(len: u64) -> Object {
    let consumer = |number: u64| format!("{number:c<400}").into_bytes();
    let group = |name: &str, pending: u64| GroupObject {
        name: name.into(),
        last: (pending, 0),
        read: Some(pending.min(len)),
        pending: Vec::from_iter((1..=pending).map(|ms| PendingObject {
            id: (ms, 0),
            consumer: consumer(ms % 2),
            delivered_ms: ms,
            delivery_count: 1,
        })),
        consumers: Vec::from_iter((0..3).map(|number| (consumer(number), 5, Some(5)))),
    };
    Object::Stream(Box::new(StreamObject {
        entries: Vec::from_iter((1..=len).map(|ms| ((ms, 0), vec![b"f".to_vec(), element(ms)]))),
        last: (9_000, 0),
        max_deleted: (9_000, 0),
        added: 9_000,
        groups: vec![group("a", 3), group("b", 4_500), group("c", 0)],
    }))
}

/// An RDB file with a collection of 6.6 MB of each type, and small keys between them. In the short form,
/// `short_len` gives the number of elements of each key.
fn large_file(has_field_expiry: bool, short_len: fn(&str) -> u64) -> Vec<u8> {
    let numbers = |key: &str| 0..sized(short_len(key), ELEMENTS);
    let expiry = |number| (has_field_expiry && number == 7).then_some(FAR_FUTURE_MS);
    let fields = numbers("hash").map(|n| (n.to_string().into_bytes(), element(n), expiry(n)));
    let scored = numbers("zset").map(|n| (element(n), (n / 4) as f64 + 0.1));
    rdb_of(&[
        ("a", Object::String(b"first".to_vec())),
        ("hash", Object::HashWithExpiry(fields.collect())),
        ("list", Object::List(numbers("list").map(element).collect())),
        ("n", Object::Set(vec![b"small".to_vec()])),
        ("set", Object::Set(numbers("set").map(element).collect())),
        ("stream", stream(numbers("stream").end)),
        ("zset", Object::SortedSet(scored.collect())),
    ])
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn collections_above_the_memory_budget_are_exported_in_every_format() {
    let original = Firn::start("");
    let file = large_file(true, |key| if key == "list" { ELEMENTS } else { TWO_PARTS });
    original.run_with("import", &file).ok();
    let expected = original.client().contents(Detail::Exact);

    let mut small = Firn::start(SMALL);
    small.run_with("import", &file).ok();
    let refusal = small.client().attempt("DUMP list").text();
    assert!(refusal.contains("limits.inflight_bytes"), "{refusal}");
    let whole = small.node.request("GET", "/v1/range?start=list", b"");
    assert!(whole.text().contains("cannot be read whole"), "{whole:?}");
    let check = |export: Vec<u8>, format: &str| {
        original.client().run("FLUSHALL");
        let import = format!("import --format {format}");
        original
            .run_with(&import, &export)
            .says(0, "imported 7 entries");
        assert_same(&expected, &original.client().contents(Detail::Exact));
    };
    for format in ["rdb", "dump", "ndjson"] {
        check(small.run(&format!("export --format {format}")).ok(), format);
    }
    small.node.stop();
    let dir = small.node.dir.to_str().unwrap();
    check(small.dir.run(&["export", "--data-dir", dir]).ok(), "ndjson");

    // `DUMP` joins the same parts.
    let mut client = original.client();
    for key in ["hash", "list", "set", "stream", "zset"] {
        let Reply::Bulk(payload) = client.run(&format!("DUMP {key}")) else {
            panic!("{key} has no payload");
        };
        let restored = client.call(&[b"RESTORE", key.as_bytes(), b"0", &payload, b"REPLACE"]);
        assert_eq!(restored.text(), "OK");
    }
    assert_same(&expected, &client.contents(Detail::Exact));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn the_parts_of_a_collection_come_from_another_shard() {
    let shards = Firn::two_shards();
    let file = large_file(true, |key| if key == "set" { ELEMENTS } else { TWO_PARTS });
    shards[0].run_with("import", &file).ok();
    let exports = shards
        .each_ref()
        .map(|shard| shard.run("export --format dump --no-direct-routing").ok());
    assert!(exports[0] == exports[1]);
    let copy = Firn::start("");
    copy.run_with("import", &exports[0]).ok();
    let original = Firn::start("");
    original.run_with("import", &file).ok();
    assert_same(
        &original.client().contents(Detail::Exact),
        &copy.client().contents(Detail::Exact),
    );

    // A limit counts keys, in both directions.
    let client =
        firn_client::blocking::Client::build(firn_client::Client::builder(&shards[0].node.http))
            .unwrap();
    for (is_reverse, expected) in [(false, ["n", "set"]), (true, ["zset", "stream"])] {
        let mut options = firn_client::ScanOptions::range("m", "zz").limit(2);
        options.reverse = is_reverse;
        let entries = Vec::from_iter(client.scan(options).snapshot_in_parts().map(Result::unwrap));
        assert!(entries.len() > 5);
        let last_parts = entries
            .iter()
            .filter(|entry| Part::of(&entry.value).is_last());
        assert_eq!(
            Vec::from_iter(last_parts.map(|entry| entry.key.clone())),
            expected
        );
    }
}

#[test]
fn a_file_that_lacks_a_part_leaves_nothing_of_its_collection() {
    let firn = Firn::start("");
    let line = |key: &str, payload: Vec<u8>| {
        let value = firn_api::text::base64_encode(&payload);
        format!("{{\"key\":\"{key}\",\"type\":\"list\",\"value_b64\":\"{value}\"}}\n")
    };
    let part = |number: u64, next: &[u8]| {
        let list = Object::List(vec![number.to_string().into_bytes()]);
        line("k", Part { number, next }.encode(&list))
    };
    let [first, second, last] = [part(0, b"+"), part(1, b"+"), part(2, b"")];
    let withdrawal = line("k", Part::withdrawal(2));
    let other = "{\"key\":\"other\",\"value\":\"v\"}\n";
    for (lines, bad, len) in [
        (vec![&first[..], &second, &last, other], false, 3),
        (vec![&first, &second, &withdrawal, other], false, 0),
        (vec![&first, &last, other], true, 0),
        (vec![&second, &last, other], true, 0),
        (vec![&first, &second, other], true, 0),
        (vec![other, &first, &second], true, 0),
    ] {
        firn.client().run("FLUSHALL");
        let input = lines.concat();
        let output = firn.run_with("import --format ndjson --skip-bad", input.as_bytes());
        let reports = output
            .stderr
            .matches("key k: a part of the collection is missing");
        assert_eq!(reports.count(), usize::from(bad), "{output:?}");
        assert_eq!(firn.client().run("LLEN k"), Reply::Int(len), "{input}");
        assert_eq!(firn.client().run("EXISTS other"), Reply::Int(1));
    }
}

fn calls(redis: &mut Client, command: &str) -> u64 {
    let info = redis.run("INFO commandstats").text();
    let prefix = format!("cmdstat_{command}:calls=");
    let line = info.lines().find_map(|line| line.strip_prefix(&prefix));
    line.map_or(0, |line| line.split(',').next().unwrap().parse().unwrap())
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn collections_above_the_reply_limit_of_redis_go_in_compare_equal_and_come_out() {
    let maker = Firn::start("");
    // Half of the elements still exceed the limit of 3 MiB.
    maker
        .run_with("import", &large_file(false, |_| ELEMENTS / 2))
        .ok();
    let mut redis = Redis::new("--rdbcompression no --client-output-buffer-limit normal 3mb 0 0");
    fs::write(
        redis.file("dump.rdb"),
        maker.run("export --format rdb").ok(),
    )
    .unwrap();
    let mut source = redis.start();
    // Redis 7.0 and Valkey 8 lack this command.
    source.attempt(&format!("HPEXPIREAT hash {FAR_FUTURE_MS} FIELDS 1 7"));
    source.run(&format!(
        "PEXPIREAT zset {FAR_FUTURE_MS}; SETRANGE string 5000000 x"
    ));
    let url = redis.url();

    let firn = Firn::start("--limits-value-bytes 6MiB --limits-body-bytes 6MiB");
    firn.run(&format!("import {url} --skip-bad --source-load 100"))
        .says(0, "key string: the source")
        .says(0, "client-output-buffer-limit")
        .says(0, "imported 7 entries");
    assert!(calls(&mut source, "dump") < 16);
    let report = firn.run(&format!("compare {url} --recheck 0"));
    assert!(report.says(1, "; 1 differ").text().ends_with("\tstring\n"));
    source.run("DEL string");
    source.call(&[
        b"CONFIG",
        b"SET",
        b"client-output-buffer-limit",
        b"normal 0 0 0",
    ]);
    let expected = source.contents(Detail::Replicated);
    assert_same(&expected, &firn.client().contents(Detail::Replicated));

    let small = Firn::start(SMALL);
    Follower::of(&small, &format!("{url} --cut-over")).ends(0, "clients can use");
    small
        .run(&format!("compare {url}"))
        .says(0, "compared 7 keys; 0 differ");
    let mut back = Redis::new("");
    fs::write(
        back.file("dump.rdb"),
        small.run("export --format rdb --rdb-version 10").ok(),
    )
    .unwrap();
    source.attempt("HPERSIST hash FIELDS 1 7");
    assert_same(
        &source.contents(Detail::Replicated),
        &back.start().contents(Detail::Replicated),
    );
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_collection_that_leaves_redis_between_its_pages_leaves_no_part() {
    let mut redis = Redis::new("");
    let firn = Firn::start("");
    let mut source = redis.start();
    let fill = b"for i = 1, 200 do redis.call('rpush', KEYS[1], string.rep('x', 1e5)) end";
    for key in [&b"gone"[..], b"kept"] {
        source.call(&[b"EVAL", fill, b"1", key]);
    }
    let mut pages = 0;
    let address = proxy(&redis.address, move |request| {
        assert!(!request.contains("DUMP\r\n$4"));
        if !request.contains("LRANGE") {
            return true;
        }
        pages += 1;
        if pages == 3 {
            source.run("DEL gone");
        }
        // The connection is lost within the second list.
        pages != 6
    });
    firn.run(&format!("import redis://{address} --source-load 100"))
        .says(0, "retrying")
        .says(0, "imported 1 entries");
    assert_eq!(firn.client().run("EXISTS gone"), Reply::Int(0));
    assert_eq!(firn.client().run("LLEN kept"), Reply::Int(200));
}

/// Starts a server with a list of 20 MB at `list`.
fn redis_with_large_list(flags: &str) -> (Redis, Client) {
    let mut redis = Redis::new(flags);
    let mut source = redis.start();
    let fill = b"for i = 1, 200 do redis.call('rpush', 'list', string.rep('x', 1e5)) end";
    source.call(&[b"EVAL", fill, b"0"]);
    (redis, source)
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_collection_of_redis_has_no_expiry_until_its_last_page_and_is_not_kept_in_part() {
    let (redis, mut source) = redis_with_large_list("");
    let firn = Firn::start("");
    source.run(&format!("PEXPIREAT list {FAR_FUTURE_MS}"));
    let (reached, pages) = std::sync::mpsc::channel();
    let (permit, permits) = std::sync::mpsc::channel::<()>();
    let mut requests = 0;
    let address = proxy(&redis.address, move |request| {
        requests += usize::from(request.contains("LRANGE"));
        if requests == 6 {
            requests += 1;
            reached.send(()).unwrap();
            let _ = permits.recv();
        }
        true
    });
    let import = format!("import redis://{address} --source-load 100");
    let mut command = firn_testkit::process::command();
    let mut scan = command
        .args(import.split(' '))
        .args(["--server", &firn.node.http])
        .spawn()
        .unwrap();
    pages.recv_timeout(firn_testkit::wait::TIMEOUT).unwrap();
    let mut target = firn.client();
    firn_testkit::wait::until("a part is stored", || {
        (target.run("EXISTS list") == Reply::Int(1)).then_some(())
    });
    assert_eq!(target.run("TTL list"), Reply::Int(-1));
    // The writer may still be sending a part.
    firn_testkit::wait::until("the writer is idle", || {
        let len = target.run("LLEN list");
        std::thread::sleep(std::time::Duration::from_millis(500));
        (target.run("LLEN list") == len).then_some(())
    });
    scan.kill().unwrap();
    scan.wait().unwrap();
    drop(permit);
    firn.run(&format!("{import} --abandon"))
        .says(0, "deleted the key list");
    assert_eq!(target.run("EXISTS list"), Reply::Int(0));

    firn.run(&import).ok();
    assert_eq!(target.run("LLEN list"), Reply::Int(200));
    assert_eq!(
        target.run("PEXPIRETIME list"),
        source.run("PEXPIRETIME list")
    );
}

#[test]
#[ignore = "needs redis-server: cargo xtask redis"]
fn a_collection_with_an_element_that_redis_cannot_send_is_named() {
    let (redis, mut source) = redis_with_large_list("--client-output-buffer-limit normal 2mb 0 0");
    source.call(&[b"LSET", b"list", b"6", &vec![b'x'; 3 << 20]]);
    source.run("SET other 1");
    let firn = Firn::start("");
    firn.run(&format!(
        "import {} --skip-bad --source-load 100",
        redis.url()
    ))
    .says(0, "key list: the source")
    .says(0, "imported 1 entries");
    assert_eq!(firn.client().run("EXISTS list"), Reply::Int(0));
    assert!(calls(&mut source, "llen") <= 6);
}
