//! Commands on collections whose elements are in pages.

use std::collections::VecDeque;
use std::sync::Arc;

use firn_engine::{ScanOptions, WriteBatch, WriteOptions, formats};
use firn_io::rng::Rng;
use firn_kv::storage::{Collection, Elements, Type};

use crate::context::Context;
use crate::state::Redis;
use crate::testing::{ADMIN, redis, run};

/// The keys of all subkeys.
fn subkeys(redis: &Redis) -> Vec<Vec<u8>> {
    let ns = redis.store.default_namespace(ADMIN);
    let Some(subkeys) = redis.store.subkeys_of(&ns).unwrap() else {
        return Vec::new();
    };
    let scan = redis.store.scan_subkeys(&subkeys, ScanOptions::all());
    let mut scan = scan.unwrap();
    let mut keys = Vec::new();
    while scan.next().unwrap() {
        keys.push(scan.key().to_vec());
    }
    keys
}

fn metadata(redis: &Redis, key: &str) -> Option<Vec<u8>> {
    let ns = redis.store.default_namespace(ADMIN);
    let entry = redis.store.get_newest(&ns, key.as_bytes()).unwrap();
    Some(entry?.value.into_vec())
}

/// Checks that the collection at `k` has the subkeys that it names and no others, unless it is external. Returns its
/// number of pages.
fn check_subkeys(redis: &Redis) -> usize {
    let stored = metadata(redis, "k").and_then(|bytes| Collection::from_metadata(b"k", &bytes));
    let Some(marker) = stored.as_ref().and_then(Collection::subkey_prefix) else {
        assert_eq!(subkeys(redis), [[0; 0]; 0]);
        return 0;
    };
    let pages = stored.iter().flat_map(Collection::unread_page_subkeys);
    let expected = std::iter::once(marker.to_vec()).chain(pages.map(|key| key.to_vec()));
    let expected: Vec<_> = expected.collect();
    if expected.len() > 1 {
        let entry = redis
            .store
            .get_newest(&redis.store.default_namespace(ADMIN), b"k");
        let collection = Collection::of(b"k", &entry.unwrap().unwrap().into()).unwrap();
        let pointers = collection.pointers.rows(b"k");
        assert_eq!(subkeys(redis), [&pointers[..], &expected].concat());
    }
    expected.len() - 1
}

fn logged_bytes(redis: &Redis) -> u64 {
    redis.store.engine().stats().counters.log_bytes
}

/// Writes a hash of 100 fields at `k`, and then changes one of them.
async fn paged_hash(redis: &Arc<Redis>) -> String {
    let fields: Vec<_> = (0..100).rev().map(|n| format!("f{n} value")).collect();
    run(redis, &format!("hset k {}", fields.join(" "))).await;
    assert_eq!(check_subkeys(redis), 0, "a whole write stays inline");
    assert_eq!(redis.store.engine().format_level(), formats::TYPED);
    run(redis, "hset k f50 new").await;
    assert_eq!(check_subkeys(redis), 1);
    assert_eq!(redis.store.engine().format_level(), formats::INCREMENTAL);
    fields.join(" ").replace("f50 value", "f50 new")
}

#[tokio::test]
#[ignore = "slow: cargo xtask test"]
async fn a_hash_keeps_its_order_and_leaves_no_pages_behind() {
    let mut most_pages = 0;
    for seed in 0..6 {
        let redis = redis();
        let mut rng = Rng::new(seed);
        let mut model: Vec<(String, String)> = Vec::new();
        let (fields, max_value_bytes) = [(120, 20), (30, 100), (12, 300)][seed as usize % 3];
        for step in 0..400 {
            let share_of_deletes = [0.1, 0.9][step / 100 % 2];
            let is_delete = rng.chance(share_of_deletes);
            let mut command = String::from(if is_delete { "hdel k" } else { "hset k" });
            for _ in 0..[1, 1, 1, 2, 40][rng.index(5)] {
                let name = format!("f{}", rng.below(fields));
                let value = format!("{step}{}", "v".repeat(rng.index(max_value_bytes)));
                command += &format!(" {name}");
                if is_delete {
                    model.retain(|(other, _)| *other != name);
                    continue;
                }
                command += &format!(" {value}");
                match model.iter_mut().find(|(other, _)| *other == name) {
                    Some(field) => field.1 = value,
                    None => model.push((name, value)),
                }
            }
            run(&redis, &command).await;
            let expected = model.iter().map(|(name, value)| format!("{name} {value}"));
            let expected = expected.collect::<Vec<_>>().join(" ");
            assert_eq!(run(&redis, "hgetall k").await, expected, "seed {seed}");
            most_pages = most_pages.max(check_subkeys(&redis));
        }
    }
    assert!(most_pages > 3, "{most_pages}");
}

#[tokio::test]
#[ignore = "slow: cargo xtask test"]
async fn overwriting_one_field_agrees_with_the_general_path() {
    let redis = redis();
    let mut rng = Rng::new(7);
    // Some names are short, and some need two bytes for their length.
    let name = |n: usize| format!("{n:0width$}", width = [1, 2, 9, 9, 9, 9, 130][n % 7]);
    for step in 0..1_500 {
        let field = name(rng.index(50));
        let value = format!(
            "{:0width$}",
            rng.below(3),
            width = [1, 8, 8, 8, 20, 140][rng.index(6)]
        );
        let (one, general) = if rng.chance(0.1) {
            (format!("hdel k {field}"), format!("hdel g {field}"))
        } else {
            // Two pairs never take the fast path.
            let pair = format!("{field} {value}");
            (format!("hset k {pair}"), format!("hset g {pair} {pair}"))
        };
        assert_eq!(
            run(&redis, &one).await,
            run(&redis, &general).await,
            "{step}"
        );
        assert_eq!(
            run(&redis, "hgetall k").await,
            run(&redis, "hgetall g").await,
            "{step}"
        );
    }
    assert!(
        Collection::from_metadata(b"k", &metadata(&redis, "k").unwrap())
            .unwrap()
            .has_unread_pages()
    );
}

#[tokio::test]
async fn overwriting_a_field_keeps_the_expiry_of_the_key_and_ends_its_own() {
    let redis = redis();
    paged_hash(&redis).await;
    run(&redis, "expire k 1000").await;
    run(&redis, "hset k f1 new").await;
    assert_eq!(run(&redis, "persist k").await, ":1");
    run(&redis, "hexpire k 1000 fields 1 f2").await;
    run(&redis, "hset k f2 new").await;
    assert_eq!(check_subkeys(&redis), 1, "the TTL index is empty");
}

#[tokio::test]
async fn a_list_that_is_its_own_source_and_target_keeps_its_elements() {
    let redis = redis();
    let mut model: VecDeque<String> = (0..60).map(|n| format!("{n:040}")).collect();
    let all = model.make_contiguous().join(" ");
    run(&redis, &format!("rpush k {all}")).await;
    for _ in 0..100 {
        run(&redis, "lmove k k left right").await;
        model.rotate_left(1);
        let expected = model.make_contiguous().join(" ");
        assert_eq!(run(&redis, "lrange k 0 -1").await, expected);
        assert!(check_subkeys(&redis) > 0);
    }
}

#[tokio::test]
#[ignore = "slow: cargo xtask test"]
async fn one_changed_element_logs_few_bytes_in_every_type() {
    const CHANGES: u64 = 200;
    // `#` is the element, `@` a random number.
    let commands = [
        ("hset k # 0", &["hset k # @"][..]),
        ("sadd k #", &["srem k #", "sadd k #"]),
        ("zadd k @ #", &["zadd k @ #"]),
        ("rpush k #", &["rpush k #", "lpop k"]),
        ("xadd k * f #", &["xadd k maxlen $ * f #"]),
    ];
    for (create, changes) in commands {
        for (len, element_bytes) in [(10, 24), (100, 12), (90, 24), (28, 100)] {
            let redis = redis();
            let mut rng = Rng::new(1);
            let mut fill = |command: &str, element: u64| {
                let command = command.replace('#', &format!("{element:0element_bytes$}"));
                let command = command.replace('@', &rng.below(1_000_000).to_string());
                command.replace('$', &len.to_string())
            };
            for element in 0..len {
                run(&redis, &fill(create, element)).await;
            }
            let before = logged_bytes(&redis);
            for step in 0..CHANGES {
                for change in changes {
                    let reply = run(&redis, &fill(change, step * 13 % len)).await;
                    assert!(!reply.starts_with('-'), "{reply}");
                }
            }
            let bytes = (logged_bytes(&redis) - before) / CHANGES / changes.len() as u64;
            assert!(bytes <= 600, "{changes:?}, {len} elements: {bytes} bytes");
        }
    }
}

#[tokio::test]
async fn renewing_an_expiry_logs_few_bytes_in_every_type() {
    let elements: String = (0..80).map(|n| format!(" 1{n:012}")).collect();
    let commands = [
        ("hset k", "hgetall k"),
        ("sadd k", "smembers k"),
        ("zadd k", "zrange k 0 -1 withscores"),
        ("rpush k", "lrange k 0 -1"),
        ("xadd k *", "xrange k - +"),
    ];
    for (create, read) in commands {
        let redis = redis();
        run(&redis, &format!("{create}{elements}")).await;
        let expected = run(&redis, read).await;
        run(&redis, "expire k 1000").await;
        assert_eq!(check_subkeys(&redis), 0, "a first expiry keeps it inline");
        run(&redis, "expireat k 9000000000").await;
        assert_eq!(run(&redis, "expiretime k").await, ":9000000000");
        let before = logged_bytes(&redis);
        assert_eq!(run(&redis, "expire k 3000").await, ":1");
        let bytes = logged_bytes(&redis) - before;
        assert!(bytes <= 200, "{create}: {bytes} bytes");
        assert_eq!(check_subkeys(&redis), 1);
        assert_eq!(run(&redis, read).await, expected);
    }
}

#[tokio::test]
async fn commands_on_keys_carry_the_elements_and_delete_the_pages() {
    for (command, target) in [("rename k r", "r"), ("copy k c", "c"), ("del k", "")] {
        let redis = redis();
        let fields = paged_hash(&redis).await;
        run(&redis, "expire k 1000").await;
        assert_eq!(run(&redis, "hgetall k").await, fields);
        assert!(run(&redis, "memory usage k").await.len() > ":999".len());
        run(&redis, command).await;
        let is_copy = target == "c";
        assert_eq!(check_subkeys(&redis), usize::from(is_copy), "{command}");
        if !target.is_empty() {
            assert_eq!(run(&redis, &format!("hgetall {target}")).await, fields);
        }
    }
}

#[tokio::test]
async fn a_value_that_grows_past_the_limit_makes_the_hash_external() {
    // The field is in the metadata, or in the page.
    for field in ["f00", "f01"] {
        let redis = redis();
        let fields: String = (0..100).map(|n| format!(" f{n:02} {n:036}")).collect();
        run(&redis, &format!("hset k{fields}")).await;
        run(&redis, &format!("hset k f00 {:036}", 1)).await;
        assert_eq!(check_subkeys(&redis), 1);
        run(&redis, &format!("hset k {field} {:0150}", 1)).await;
        assert_eq!(subkeys(&redis).len(), 1 + 100, "{field}");
    }
}

#[tokio::test]
async fn a_table_that_outgrows_its_pages_becomes_external() {
    let redis = redis();
    paged_hash(&redis).await;
    for n in 100..130 {
        run(&redis, &format!("hset k f{n} value")).await;
    }
    assert_eq!(run(&redis, "hget k f50").await, "new");
    assert_eq!(subkeys(&redis).len(), 1 + 130);
}

#[tokio::test]
async fn pages_that_a_blind_write_has_orphaned_are_collected() {
    let redis = redis();
    let fields = paged_hash(&redis).await;
    assert_eq!(redis.collect_garbage().await.unwrap(), 0);
    assert_eq!(run(&redis, "hgetall k").await, fields);
    let db = redis.store.engine();
    db.put(b"k", b"string").unwrap();
    let before = db.stats().counters.write_ops;
    assert_eq!(redis.collect_garbage().await.unwrap(), 1);
    assert_eq!(subkeys(&redis), [[0; 0]; 0]);
    let deletes = db.stats().counters.write_ops - before;
    assert_eq!(deletes, 2, "the marker and the page, not their range");
}

#[tokio::test]
async fn a_collection_with_a_lost_page_is_an_error_and_can_be_deleted() {
    let redis = redis();
    paged_hash(&redis).await;
    let db = redis.store.engine();
    let mut batch = WriteBatch::new();
    let namespace = db.namespace("\u{1}rows/0").unwrap();
    batch.delete(&namespace, &subkeys(&redis)[1]).unwrap();
    db.write(batch, &WriteOptions::buffered()).unwrap();
    for command in ["hgetall k", "hlen k", "hset k a b", "rename k r", "dump k"] {
        let reply = run(&redis, command).await;
        assert!(reply.contains("verify the store"), "{command}: {reply}");
    }
    assert_eq!(run(&redis, "del k").await, ":1");
    assert_eq!(check_subkeys(&redis), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_sees_one_state_while_pages_are_merged() {
    let redis = redis();
    let value = |n: u32| format!("{n:0120}");
    let fields: Vec<_> = (0..6).map(|n| format!("f{n} {}", value(0))).collect();
    run(&redis, &format!("hset k {}", fields.join(" "))).await;
    let writer = tokio::spawn({
        let redis = Arc::clone(&redis);
        async move {
            for n in 1..=1_000 {
                run(&redis, &format!("hset k f1 {0} f4 {0}", value(n))).await;
            }
        }
    });
    let mut context = Context::new(Arc::clone(&redis), ADMIN.clone(), &crate::table::COMMANDS);
    context.may_block = true;
    loop {
        let is_last = writer.is_finished();
        context.snapshot = None;
        let hash = Collection::view(&mut context, b"k", Type::Hash).unwrap();
        let Elements::Inline(table) = hash.unwrap().rows else {
            panic!("the pages were not read");
        };
        assert_eq!(table.value(1), table.value(4));
        if is_last {
            assert_eq!(table.value(1)[1..], *value(1_000).as_bytes());
            return;
        }
    }
}
