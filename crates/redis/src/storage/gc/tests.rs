//! Passes that follow the changes find the same garbage as a pass over everything.

use std::sync::Arc;
use std::time::Duration;

use firn_api::limits::Limits;
use firn_engine::{Db, Durability, Options, WriteBatch, WriteOptions};
use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_io::rng::Rng;
use firn_store::Store;
use firn_store::access::Settings;
use firn_store::backend::history::may_have_written;
use firn_store::store::Parts;

use super::Tracker;
use crate::state::Redis;
use crate::testing::{ADMIN, call, request_of};

const COLLECTIONS: u64 = 300;

struct Fixture {
    redis: Arc<Redis>,
    clock: Arc<ManualClock>,
    runtime: tokio::runtime::Runtime,
    tracker: Option<Tracker>,
    _dir: tempfile::TempDir,
}

/// The zero byte is escaped in subkeys.
fn key(n: u64) -> String {
    format!("h\0{n:03}")
}

impl Fixture {
    /// A store of external hashes, after a first pass.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock = Arc::new(ManualClock::new(1_000_000));
        let mut env = Env::os(2);
        env.clock = clock.clone();
        let db = Db::open_with(env.clone(), dir.path().join("db"), Options::default()).unwrap();
        let parts = Parts {
            clock: env.clock,
            fs: env.fs,
            exec: env.exec,
            limits: Limits::default(),
            durability: Durability::Buffered,
            write_delay: Duration::from_secs(60),
            checkpoint_dir: dir.path().join("checkpoints"),
            access: Settings::default(),
            entropy: env.entropy,
        };
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let mut store = Self {
            redis: Redis::new(Store::standalone(db, parts)),
            clock,
            runtime: builder.enable_all().build().unwrap(),
            tracker: None,
            _dir: dir,
        };
        for n in 0..COLLECTIONS {
            store.create(&key(n));
        }
        let (collected, visited) = store.pass();
        assert_eq!((collected, visited), (0, COLLECTIONS));
        store
    }

    /// Runs a command, which may fail because its key is missing or has another type.
    fn run(&self, words: &[&str]) {
        let request = Arc::new(request_of(&[words]));
        let _ = self.runtime.block_on(call(&self.redis, ADMIN, request));
    }

    fn create(&self, key: &str) {
        self.run(&["HSET", key, "field", &"x".repeat(5_000)]);
    }

    /// Returns the number of collections that a pass has deleted, and the number that it has visited.
    fn pass(&mut self) -> (usize, u64) {
        let before = self.redis.store.engine().stats().counters.scan_entries;
        let (collected, tracker) = self.redis.collect_new_garbage(self.tracker.take()).unwrap();
        self.tracker = Some(tracker);
        (
            collected,
            self.redis.store.engine().stats().counters.scan_entries - before,
        )
    }
}

#[test]
fn a_pass_visits_only_what_was_written_or_has_expired() {
    let mut store = Fixture::new();
    assert_eq!(store.pass(), (0, 0));
    store.run(&["SET", "other", "value"]);
    assert_eq!(store.pass(), (0, 0));
    store.run(&["EXPIRE", &key(7), "10"]);
    store.run(&["RENAME", &key(8), "renamed"]);
    assert_eq!(store.pass(), (0, 2));
    assert_eq!(store.pass(), (0, 0));
    store.clock.advance(Duration::from_secs(10));
    assert_eq!(store.pass(), (1, 1));
    let db = store.redis.store.engine().clone();
    db.put(b"renamed", b"").unwrap();
    assert_eq!(store.pass(), (1, 1));
    assert_eq!(store.pass(), (0, 0));
}

#[test]
fn a_pass_deletes_the_key_of_a_collection_only_if_it_has_expired() {
    let mut store = Fixture::new();
    let db = store.redis.store.engine().clone();
    store.run(&["EXPIRE", &key(1), "10"]);
    db.delete(key(2).as_bytes()).unwrap();
    store.clock.advance(Duration::from_secs(10));
    let before = db.snapshot().seqno();
    assert_eq!(store.pass().0, 2);
    let is_written = |n| {
        may_have_written(
            &db,
            "default",
            key(n).as_bytes(),
            before..db.snapshot().seqno(),
        )
    };
    assert!(is_written(1), "it would return if the clock were set back");
    assert!(!is_written(2), "a WATCH of it would abort");
}

#[test]
fn a_full_pass_finds_nothing_that_a_pass_over_the_changes_has_left() {
    let mut store = Fixture::new();
    let db = store.redis.store.engine().clone();
    let ns = db.default_namespace();
    let mut rng = Rng::new(5);
    let mut collected = 0;
    for round in 0..80 {
        for _ in 0..rng.below(6) {
            let n = rng.below(40);
            let mut batch = WriteBatch::new();
            match rng.below(10) {
                0 => {
                    batch.put(&ns, key(n).as_bytes(), b"").unwrap();
                }
                1 => {
                    batch.delete(&ns, key(n).as_bytes()).unwrap();
                }
                2 => {
                    batch
                        .delete_range(&ns, key(n).as_bytes(), key(n + 3).as_bytes())
                        .unwrap();
                }
                3 | 4 => store.run(&["EXPIRE", &key(n), "3"]),
                5 | 6 => store.run(&["RENAME", &key(n), &key(rng.below(40))]),
                _ => store.create(&key(n)),
            }
            db.write(batch, &WriteOptions::buffered()).unwrap();
        }
        store.clock.advance(Duration::from_secs(1));
        let (deleted, visited) = store.pass();
        collected += deleted;
        assert!(visited < 40, "round {round} visited {visited}");
        assert_eq!(store.redis.collect_garbage().unwrap(), 0, "round {round}");
    }
    assert!(collected > 20, "{collected}");
}
