//! Compares searches with a scan, beside writes of every kind, expiry, rebuilds and crashes.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Db, Durability, Options};
use firn_io::Env;
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::Rng;
use firn_kv::Kv;
use firn_store::Store;
use firn_store::store::Parts;

use super::{settle, write_plainly};
use crate::search::{Upkeep, verify};
use crate::state::Redis;
use crate::testing::run;

const KEYS: u64 = 24;
const WORDS: [&str; 4] = ["run", "runs", "tea", "cup"];
/// The name, the definition, and how a field is read.
const INDEXES: [(&str, &str, &str); 2] = [
    (
        "hash",
        "PREFIX 2 d: f: SCHEMA g TAG n NUMERIC t TEXT",
        "HGET",
    ),
    (
        "ReJSON-RL",
        "ON JSON PREFIX 1 d: SCHEMA g TAG n NUMERIC t TEXT",
        "JSON.GET",
    ),
];

/// Opens the store on a disk. It syncs no command, so that a power loss cuts its log anywhere.
fn open(disk: &MemFs, parts: &Parts) -> Arc<Redis> {
    let parts = Parts {
        fs: Arc::new(disk.clone()),
        durability: Durability::Buffered,
        ..parts.clone()
    };
    let Parts {
        fs,
        clock,
        entropy,
        exec,
        ..
    } = parts.clone();
    let env = Env {
        fs,
        clock,
        entropy,
        exec,
    };
    let db = Db::open_with(env, "/db", Options::default()).unwrap();
    Redis::new(Kv::new(Store::standalone(db, parts)))
}

/// What a kill or a power loss would leave now.
fn crash(disk: &MemFs, rng: &mut Rng) -> MemFs {
    match rng.below(4) {
        0 => disk.fork(),
        1 => disk.crash(0, CrashMode::DropUnsynced),
        _ => disk.crash(rng.below(u64::MAX), CrashMode::Torn),
    }
}

/// Keeps a crash from undoing what the test relies on.
fn sync(redis: &Redis) {
    redis.store.engine().sync().unwrap();
}

fn any_key(rng: &mut Rng) -> String {
    format!(
        "{}:{}",
        if rng.below(8) == 0 { "e" } else { "d" },
        rng.below(KEYS)
    )
}

fn any_write(rng: &mut Rng) -> String {
    let [key, other] = [(); 2].map(|()| any_key(rng));
    let tag = rng.below(3);
    let n = if rng.below(12) == 0 {
        "true".to_owned()
    } else {
        rng.below(6).to_string()
    };
    let text = Vec::from_iter((0..=rng.below(4)).map(|_| WORDS[rng.index(WORDS.len())])).join(",");
    let field = ["g", "n", "t", "other"][rng.index(4)];
    match rng.below(24) {
        0..=5 => format!("HSET {key} g t{tag} n {n} t {text}"),
        6 => format!("HSET {key} other {}", "x".repeat(5_000)),
        7 => format!("HINCRBY {key} n 1"),
        8 => {
            format!(r#"JSON.SET {key} $ {{"g":"t{tag}","other":"{tag:040000}","n":{n}}}"#)
        }
        9..=11 => format!(r#"JSON.SET {key} $ {{"g":"t{tag}","n":{n},"t":"{text}"}}"#),
        12 => format!("JSON.SET {key} $.n {n}"),
        13 => format!("HDEL {key} {field}"),
        14 | 15 => format!("DEL {key}"),
        16 => format!("RENAME {key} {other}"),
        17 => format!("COPY {key} {other} REPLACE"),
        18 | 19 => format!("PEXPIRE {key} {}", rng.below(150)),
        20 | 21 => format!("HPEXPIRE {key} {} FIELDS 1 {field}", rng.below(150)),
        22 => format!("HSETEX {key} PX 90 FIELDS 1 other 1"),
        _ => format!(
            "EVAL redis.call('DEL',KEYS[2]);redis.call('HSET',KEYS[1],'g','t{tag}') 2 {key} {other}"
        ),
    }
}

/// The valid documents of a type in the order of their keys, with their tags and numbers.
async fn scan(redis: &Arc<Redis>, kind: &str, read: &str) -> Vec<(String, String, Option<u64>)> {
    let mut found = Vec::new();
    for key in run(redis, "KEYS d:*").await.split_whitespace() {
        // `HLEN` of a large hash would count its expired fields.
        if run(redis, &format!("TYPE {key}")).await[1..] != *kind
            || run(redis, &format!("HKEYS {key}")).await.is_empty()
        {
            continue;
        }
        let tag = run(redis, &format!("{read} {key} g")).await;
        let number = run(redis, &format!("{read} {key} n")).await;
        if number != "true" {
            found.push((key.to_owned(), tag.replace('"', ""), number.parse().ok()));
        }
    }
    found
}

async fn compare_with_scan(redis: &Arc<Redis>, rng: &mut Rng, when: &str) {
    let (name, _, read) = INDEXES[rng.index(2)];
    let query = ["*", "@g:{t0}", "-@g:{t0}", "@n>=2"][rng.index(4)];
    let order = ["", " SORTBY n DESC"][rng.index(2)];
    let offset = rng.index(3);
    // First, because a read of the scan deletes expired fields.
    let found = run(
        redis,
        &format!("FT.SEARCH {name} {query} NOCONTENT LIMIT {offset} 4{order}"),
    )
    .await;
    let info = run(redis, &format!("FT.INFO {name}")).await;
    let mut all = scan(redis, name, read).await;
    assert!(
        info.contains(&format!("+num_docs :{} ", all.len())),
        "{when}: {all:?} {info}"
    );
    all.retain(|(_, tag, number)| match query {
        "*" => true,
        "@n>=2" => *number >= Some(2),
        _ => (tag == "t0") != query.starts_with('-'),
    });
    if !order.is_empty() {
        all.sort_by_key(|(.., number)| std::cmp::Reverse(*number));
    }
    let mut expected = vec![format!(":{}", all.len())];
    expected.extend(all.into_iter().skip(offset).take(4).map(|(key, ..)| key));
    assert_eq!(found, expected.join(" "), "{when}: {name} {query}{order}");
}

/// An index that was never built reads all documents.
async fn compare_scores(redis: &Arc<Redis>, when: &str) {
    for (name, definition, _) in INDEXES {
        run(redis, &format!("FT.CREATE unbuilt {definition}")).await;
        let search = async |name| {
            run(
                redis,
                &format!("FT.SEARCH {name} running|tea WITHSCORES NOCONTENT"),
            )
            .await
        };
        assert_eq!(search(name).await, search("unbuilt").await, "{when}");
        run(redis, "FT.DROPINDEX unbuilt").await;
    }
    sync(redis);
}

/// Begins with indexes that were defined in an older format version.
async fn compare(seed: u64) {
    const FIRST_REBUILD: u64 = 60;
    let (_, parts) = firn_store::testing::database().unwrap();
    let mut disk = MemFs::new();
    let mut redis = open(&disk, &parts);
    let mut lost_writes = 0;
    let mut rng = Rng::new(seed);
    let mut upkeep = Upkeep::default();
    for (name, definition, _) in INDEXES {
        redis.create_legacy_index("default", &format!("{name} {definition}"));
    }
    sync(&redis);
    for step in 0..600 {
        let when = format!("seed {seed}, step {step}");
        let name = INDEXES[rng.index(2)].0;
        match rng.below(100) {
            _ if step == 3 * FIRST_REBUILD => {
                settle(&redis);
                sync(&redis);
            }
            _ if step % 150 == FIRST_REBUILD => {
                assert_eq!(run(&redis, &format!("FT._REBUILD {name}")).await, "+OK");
                sync(&redis);
            }
            0 if step > FIRST_REBUILD => assert_eq!(
                run(&redis, &format!("FT.ALTER {name} SCHEMA ADD f{step} TAG")).await,
                "+OK"
            ),
            1 | 43 | 44 => {
                let written = redis.store.engine().last_seqno().0;
                disk = crash(&disk, &mut rng);
                redis = open(&disk, &parts);
                upkeep = Upkeep::default();
                lost_writes += written.saturating_sub(redis.store.engine().last_seqno().0);
                assert_eq!(verify(&redis).unwrap(), [], "{when}");
                compare_with_scan(&redis, &mut rng, &when).await;
            }
            2 if rng.below(4) == 0 => write_plainly(&redis, "d", true),
            3..=7 => write_plainly(&redis, &any_key(&mut rng), rng.below(2) == 0),
            8..=10 => assert_eq!(verify(&redis).unwrap(), [], "{when}"),
            11..=14 if step > 3 * FIRST_REBUILD => compare_scores(&redis, &when).await,
            15..=42 => _ = upkeep.step(&redis).unwrap(),
            _ => _ = run(&redis, &any_write(&mut rng)).await,
        }
        redis.store.clock().sleep(Duration::from_millis(10));
        if rng.below(3) == 0 {
            compare_with_scan(&redis, &mut rng, &when).await;
        }
    }
    assert!(lost_writes > 0, "seed {seed}: no crash has lost anything");
}

#[tokio::test(flavor = "multi_thread")]
async fn totals_order_and_scores_agree_with_a_scan() {
    compare(0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn more_seeds_agree_with_a_scan() {
    let seeds = std::env::var("FIRN_SEARCH_SEEDS").map_or(3, |count| count.parse().unwrap());
    for seed in 1..seeds {
        compare(seed).await;
    }
}
