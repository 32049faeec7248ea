//! Documents on a store in memory. `json.txt` among the server's scripts has the replies of each command.

use std::sync::Arc;

use firn_engine::formats;
use firn_io::rng::Rng;
use firn_store::access::{Caller, Grant};

use crate::state::Redis;
use crate::testing::{ADMIN, redis, run, run_as};

/// A document with the member `n` and an array of `count` strings of 100 bytes.
fn large(count: usize) -> (Vec<String>, String) {
    let items = Vec::from_iter((0..count).map(|n| format!("\"{n:098}\"")));
    let text = format!("{{\"items\":[{}],\"n\":0}}", items.join(","));
    (items, text)
}

/// The keys and the lengths of the values of all subkeys.
fn subkeys(redis: &Redis) -> Vec<(Vec<u8>, usize)> {
    let ns = redis.store.default_namespace(ADMIN);
    let Some(subkeys) = redis.store.subkeys_of(&ns).unwrap() else {
        return Vec::new();
    };
    let all = firn_engine::ScanOptions::all();
    let mut scan = redis.store.engine().scan(&subkeys.namespace, all).unwrap();
    let mut found = Vec::new();
    while scan.next().unwrap() {
        found.push((scan.key().to_vec(), scan.value().len()));
    }
    found
}

#[tokio::test]
async fn a_document_agrees_with_a_model_while_it_grows_and_shrinks() {
    let redis = redis();
    let mut rng = Rng::new(1);
    let (mut items, text) = large(100);
    run(&redis, &format!("json.set d $ {text}")).await;
    assert_eq!(redis.store.engine().format_level(), formats::DOCUMENTS);
    let mut most_subkeys = 0;
    for step in 0..120 {
        let at = rng.index(items.len());
        let command = if step < 60 {
            let item = format!("\"{}\"", "x".repeat(rng.index(6_000)));
            items.insert(at, item.clone());
            format!("json.arrinsert d $.items {at} {item}")
        } else {
            let end = (at + 1 + items.len() / 10).min(items.len() - 1).max(at);
            items.drain(at..end);
            format!("json.del d $.items[{at}:{end}]")
        };
        let reply = run(&redis, &command).await;
        assert!(reply.starts_with(':'), "{reply}");
        let expected = format!("{{\"items\":[{}],\"n\":0}}", items.join(","));
        assert!(run(&redis, "json.get d").await == expected, "step {step}");
        most_subkeys = most_subkeys.max(subkeys(&redis).len());
    }
    assert!(most_subkeys > 10, "{most_subkeys}");
    assert_eq!(subkeys(&redis), []);
}

#[tokio::test]
async fn changing_a_number_in_a_megabyte_writes_one_piece_the_outline_and_the_metadata() {
    let redis = redis();
    run(&redis, &format!("json.set d $ {}", large(10_000).1)).await;
    let before = redis.store.engine().last_seqno().0;
    assert_eq!(run(&redis, "json.numincrby d $.n 12345").await, "[12345]");
    assert_eq!(redis.store.engine().last_seqno().0 - before, 3);
    assert_eq!(redis.store.engine().format_level(), formats::DOCUMENTS);
    assert!(subkeys(&redis).iter().all(|(_, len)| *len <= 16 << 10));
}

#[tokio::test]
async fn a_document_is_renamed_copied_and_replaced_with_its_expiry_and_without_garbage() {
    let redis = redis();
    for text in [large(1).1, large(5_000).1] {
        run(&redis, &format!("json.set a $ {text}")).await;
        run(&redis, "pexpireat a 99999999999999").await;
        run(&redis, "pexpireat a 99999999999998").await;
        assert_eq!(run(&redis, "rename a b").await, "+OK");
        assert_eq!(run(&redis, "copy b c").await, ":1");
        assert_eq!(run(&redis, "json.numincrby b n 1").await, "1");
        assert!(run(&redis, "json.get c").await == text);
        assert_eq!(run(&redis, "json.set c $ 1").await, "+OK");
        for key in ["b", "c"] {
            assert_eq!(run(&redis, &format!("type {key}")).await, "+ReJSON-RL");
            assert_eq!(
                run(&redis, &format!("pexpiretime {key}")).await,
                ":99999999999998"
            );
        }
        assert_eq!(run(&redis, "json.del b $.*").await, ":2");
        assert_eq!(run(&redis, "del b c").await, ":1");
        assert_eq!(subkeys(&redis), []);
    }
}

#[tokio::test]
async fn a_lost_piece_causes_an_error_and_the_key_can_be_written_again() {
    let redis = redis();
    run(&redis, &format!("json.set d $ {}", large(1_000).1)).await;
    let ns = redis.store.default_namespace(ADMIN);
    let namespace = redis.store.subkeys_of(&ns).unwrap().unwrap().namespace;
    let mut batch = firn_engine::WriteBatch::new();
    batch.delete(&namespace, &subkeys(&redis)[3].0).unwrap();
    redis
        .store
        .engine()
        .write(batch, &Default::default())
        .unwrap();
    assert_eq!(run(&redis, "json.get d $.n").await, "[0]");
    let reply = run(&redis, "json.get d $.items").await;
    assert!(
        reply.contains("a part of the JSON document is missing"),
        "{reply}"
    );
    assert_eq!(run(&redis, "json.set d $ []").await, "+OK");
}

#[tokio::test]
#[ignore = "slow: cargo xtask test"]
async fn a_path_with_an_enormous_result_fails_and_changes_nothing() {
    let redis = redis();
    let nested = format!("{}{}", "[".repeat(100), "]".repeat(100));
    run(&redis, &format!("json.set d $ {nested}")).await;
    let path = format!("${}", "[0,0]".repeat(90));
    for command in [format!("json.get d {path}"), format!("json.set d {path} 1")] {
        let reply = run(&redis, &command).await;
        assert!(reply.contains("limits.inflight_bytes"), "{reply}");
    }
    assert_eq!(run(&redis, "json.get d").await, nested);
}

#[tokio::test]
async fn a_writer_cannot_read_a_document_through_a_filter() {
    let redis = redis();
    run(&redis, r#"json.set d $ {"pins":[1234],"n":1}"#).await;
    let grants = vec![Grant::parse("write:default/").unwrap()];
    let writer = Caller::of("app", Arc::default(), grants);
    for line in [
        "json.del d $.pins[?@>1000]",
        "json.numincrby d n 0",
        "json.arrpop d pins",
        "json.get d",
    ] {
        let reply = run_as(&redis, &writer, &Vec::from_iter(line.split(' '))).await;
        assert!(reply.starts_with("-NOPERM"), "{line}: {reply}");
    }
    assert_eq!(
        run_as(&redis, &writer, &["json.set", "d", "n", "2"]).await,
        "+OK"
    );
}

#[tokio::test]
async fn a_small_operation_reads_few_pieces_and_does_what_it_does_on_the_whole_text() {
    let redis = redis();
    let users =
        Vec::from_iter((0..5_000).map(|n| format!(r#""u{n}":{{"age":{n},"note":"{n:080}"}}"#)));
    let text = large(5_000)
        .1
        .replace("\"n\"", &format!(r#""users":{{{}}},"n""#, users.join(",")));
    run(&redis, &format!("json.mset part $ {text} whole $ [{text}]")).await;
    let reads = || {
        let counters = redis.store.engine().stats().counters;
        [counters.reads, counters.scan_entries]
    };
    for command in [
        "get $.n",
        "get $.items[2500:2503]",
        "get $.users.u2500.age",
        "type $.users.nobody",
        "objlen $.users",
        "numincrby $.users.u3000.age 1",
        "set $.users.new 1",
        r#"merge $.users {"u1000":null,"newer":{}}"#,
        "del $.users.u3001",
        "get $.users.u3002",
        "arrappend $.items 1",
        "arrinsert $.items -2000 2",
        "arrpop $.items -2001",
        "arrpop $.items 99999",
        "arrtrim $.items 1000 -9",
        "arrlen $.items",
        "clear $.items",
        "set $.users 0",
    ] {
        let before = reads();
        let reply = run(&redis, &format!("json.{}", command.replace('$', "part $"))).await;
        let [rows, scanned] = std::array::from_fn(|at| reads()[at] - before[at]);
        // It has 64 pieces. Only the hashes of names are scanned, and what moves away from many deleted pieces.
        assert!(
            rows <= 24 && (scanned == 0 || command.contains("users") || command.contains("clear")),
            "{command}: {rows}, {scanned}"
        );
        // A wildcard reads everything, but cannot add a member.
        let root = if command.contains("new ") {
            "whole $[0]"
        } else {
            "whole $[*]"
        };
        assert_eq!(
            reply,
            run(&redis, &format!("json.{}", command.replace('$', root))).await,
            "{command}"
        );
        assert!(
            run(&redis, "json.get part $").await == run(&redis, "json.get whole").await,
            "{command}"
        );
    }
}

#[tokio::test]
async fn a_document_without_an_outline_gets_one_with_its_next_change() {
    let redis = redis();
    run(&redis, &format!("json.set d $ {}", large(1_000).1)).await;
    let ns = redis
        .store
        .subkeys_of(&redis.store.default_namespace(ADMIN))
        .unwrap()
        .unwrap();
    let all = subkeys(&redis);
    ns.namespace.delete(&all.last().unwrap().0).unwrap();
    assert_eq!(run(&redis, "json.arrlen d items").await, ":1000");
    assert_eq!(run(&redis, "json.arrappend d items 1").await, ":1001");
    assert_eq!(subkeys(&redis).len(), all.len());
}

/// A release without outlines changes the pieces and leaves the old outline.
#[tokio::test]
async fn an_outdated_outline_is_ignored_and_replaced_in_the_same_format_version() {
    let redis = redis();
    let db = redis.store.engine().clone();
    run(&redis, &format!("json.set d $ {}", large(1_000).1)).await;
    let ns = redis.store.default_namespace(ADMIN);
    let namespace = redis.store.subkeys_of(&ns).unwrap().unwrap().namespace;
    let (key, _) = subkeys(&redis).pop().unwrap();
    assert!(key.ends_with(b"o"));
    let outline = db.get_entry(&namespace, &key).unwrap().unwrap().value;
    run(&redis, "json.arrinsert d $.items 0 1 2").await;
    let mut batch = firn_engine::WriteBatch::new();
    batch.put(&namespace, &key, &outline).unwrap();
    db.write(batch, &Default::default()).unwrap();
    assert_eq!(run(&redis, "json.arrlen d $.items").await, ":1002");
    assert_eq!(run(&redis, "json.numincrby d $.items[1] 5").await, "[7]");
    assert_eq!(run(&redis, "json.get d $.items[1]").await, "[7]");
    assert_eq!(db.format_level(), formats::DOCUMENTS);
}
