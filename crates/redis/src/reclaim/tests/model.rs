//! Random writes go to two stores, of which one never reclaims anything. Clients must see no difference, and in the end
//! the other store must have no garbage.
//!
//! Besides the rounds of the reclaimer, former leaders judge old snapshots, and their batches arrive late and twice.

use firn_common::Span;
use firn_engine::Durability;
use firn_io::rng::Rng;
use firn_kv::storage::ttl_index;
use firn_kv::storage::view::{View, is_written};
use firn_store::backend::batch::Batch;

use super::{Fixture, SUBKEYS};
use crate::reclaim::table::Tables;
use crate::reclaim::visit::{Source, Visit};

/// Subkeys escape the zero byte, and those of the empty key lie between the queues.
const KEYS: [&str; 6] = ["", "\0", "a", "a\0b", "b", "c"];

fn random_key(rng: &mut Rng) -> &'static str {
    KEYS[rng.below(KEYS.len() as u64) as usize]
}

fn random_commands(rng: &mut Rng, json_bytes: usize) -> Vec<String> {
    let key = random_key(rng);
    let other = random_key(rng);
    let tag = rng.below(2);
    let ttl = [1, 2, 5, 1_000][rng.below(4) as usize];
    let text = |len| "x".repeat(len);
    let members: String = (0..20).map(|n| format!(" {n} {n:0300}")).collect();
    let script = match rng.below(16) {
        0 => format!("HSET {key} g t{tag}"),
        1 | 2 => format!(
            "HSET {key} g t{tag} large {};EXPIRE {key} {ttl}",
            text(5_000)
        ),
        3 => format!(
            "DEL {key};HSET {key} paged {};EXPIRE {key} {ttl};HSET {key} g t{tag}",
            text(600)
        ),
        4 => format!("DEL {key};ZADD {key}{members};EXPIRE {key} {ttl}"),
        5 => format!(
            "JSON.SET {key} $ {{\"g\":\"t{tag}\",\"x\":\"{}\"}}",
            text(json_bytes * tag as usize)
        ),
        6 | 7 => format!("EXPIRE {key} {ttl}"),
        8 => format!("PERSIST {key}"),
        9 => format!("RENAME {key} {other}"),
        10 | 11 => format!("RENAME {key} {other};PERSIST {other}"),
        12 => format!("COPY {key} {other} REPLACE"),
        13 | 14 => format!("HSET {key} g t{tag} f v;HEXPIRE {key} {ttl} FIELDS 1 f"),
        _ => format!("DEL {key}"),
    };
    script.split(';').map(str::to_owned).collect()
}

/// All that clients can see. Also checks that each expiring field has its row in the TTL index.
async fn contents(store: &Fixture) -> Vec<String> {
    let mut replies = Vec::new();
    for key in KEYS {
        let read = match &*store.run(&format!("TYPE {key}")).await {
            "+hash" => format!("HMGET {key} g f large paged"),
            "+zset" => format!("ZRANGE {key} 0 -1"),
            "+none" | "+string" => format!("GET {key}"),
            _ => format!("JSON.GET {key}"),
        };
        replies.push(store.run(&read).await);
        let deadline = store.run(&format!("HPEXPIRETIME {key} FIELDS 1 f")).await;
        if let Ok(at_ms) = deadline[1..].parse() {
            assert!(
                store
                    .rows(SUBKEYS)
                    .contains(&ttl_index::row(key.as_bytes(), b"f", at_ms))
            );
        }
    }
    replies
}

/// A batch for each row of a snapshot, so that no conflict hides a wrong verdict.
fn judge_all(store: &Fixture, view: &View) -> Vec<Batch> {
    let mut batches = Vec::new();
    for id in Tables::list(&store.db).by_id.into_keys() {
        let mut visit = Visit::new(Source::Audit, id, vec![Span::ALL]);
        let mut has_more = true;
        while has_more {
            visit.limit = 1;
            let mut findings = visit.examine_in(&store.redis, view.clone()).unwrap();
            assert_eq!(findings.damage, None);
            has_more = visit.advance(&mut findings, true);
            batches.push(findings.batch);
        }
    }
    batches.retain(|batch| !batch.is_empty());
    batches
}

async fn check_seed(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut store = Fixture::new();
    let model = Fixture::new();
    // Every other seed has documents in pieces.
    let json_bytes = if seed % 2 == 1 { 33_000 } else { 1 };
    let mut views = Vec::new();
    let mut batches = Vec::new();
    for step in 0..400 {
        let key = random_key(&mut rng).as_bytes();
        let both = [&store, &model];
        match rng.below(32) {
            0..=3 => both.iter().for_each(|it| it.pass(1)),
            choice @ 4..=6 => {
                for fixture in both {
                    fixture.write(|batch, ns| {
                        let written = match choice {
                            4 => batch.put(ns, key, b"plain"),
                            5 => batch.delete(ns, key),
                            _ => batch.delete_range(ns, key, &[key, b"\x01"].concat()),
                        };
                        written.unwrap();
                    });
                }
            }
            7..=10 => store.round(rng.below(3) == 0).await,
            11 => store.fail_over(),
            12 => store.strip_hints(),
            13 if rng.below(8) == 0 => {
                views.clear();
                batches.clear();
                store.restore(&format!("/copy{step}"));
            }
            13..=15 => {
                for view in &views {
                    batches.extend(judge_all(&store, view));
                }
                for batch in &mut batches {
                    let ticket = store.redis.store.submit(batch, Durability::Buffered);
                    is_written(ticket.and_then(|ticket| ticket.wait())).unwrap();
                }
                views.retain(|_| rng.below(2) == 0);
                batches.retain(|_| rng.below(2) == 0);
                assert!(
                    contents(&store).await == contents(&model).await,
                    "seed {seed}, step {step}"
                );
            }
            _ => {
                views.extend(View::of(&store.redis.store));
                for command in random_commands(&mut rng, json_bytes) {
                    let expected = model.run(&command).await;
                    assert_eq!(
                        store.run(&command).await,
                        expected,
                        "seed {seed}, step {step}: {command:.40}"
                    );
                }
            }
        }
    }
    assert!(
        contents(&store).await == contents(&model).await,
        "seed {seed}"
    );
    for key in KEYS {
        store.run(&format!("EXPIRE {key} 1")).await;
    }
    store.pass(3);
    store.settle().await;
    assert_eq!(store.rows(SUBKEYS), [], "seed {seed}");
    assert!(!model.rows(SUBKEYS).is_empty());
}

/// `FIRN_RECLAIM_SEEDS` asks for more seeds.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_live_is_deleted_and_no_garbage_stays() {
    let seeds = std::env::var("FIRN_RECLAIM_SEEDS").map_or(3, |count| count.parse().unwrap());
    for seed in 0..seeds {
        check_seed(seed).await;
    }
}
