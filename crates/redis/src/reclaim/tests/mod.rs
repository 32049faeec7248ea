//! The reclaimer on a store in memory, round by round.

mod model;
mod work;

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_engine::{Db, Namespace, Options, ScanOptions, WriteBatch, WriteOptions};
use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_kv::Kv;
use firn_kv::storage::pointers;
use firn_store::Store;
use firn_store::error::Result;
use firn_store::testing::{START_MS, database};

use super::{Reclaimer, RunCommands};
use crate::state::Redis;
use crate::testing::run;

const SUBKEYS: &str = "\u{1}rows/0";

struct Runner(Arc<Redis>);

impl RunCommands for Runner {
    fn run<'a>(&'a self, _: &'a str, commands: &'a [Vec<Vec<u8>>]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for words in commands {
                run(&self.0, &String::from_utf8(words.join(&b' ')).unwrap()).await;
            }
            Ok(())
        })
    }
}

struct Fixture {
    env: Env,
    clock: Arc<ManualClock>,
    db: Db,
    redis: Arc<Redis>,
    reclaimer: Reclaimer,
}

impl Fixture {
    fn new() -> Self {
        let (_, parts) = database().unwrap();
        let clock = Arc::new(ManualClock::new(START_MS));
        let env = Env {
            fs: parts.fs,
            clock: clock.clone(),
            entropy: parts.entropy,
            exec: parts.exec,
        };
        Self::open(env, clock, "/first")
    }

    fn open(env: Env, clock: Arc<ManualClock>, dir: &str) -> Self {
        let (_, mut parts) = database().unwrap();
        parts.clock = clock.clone();
        parts.entropy = Arc::clone(&env.entropy);
        let options = Options {
            changefeed_bytes: 64 << 20,
            ..Options::default()
        };
        let db = Db::open_with(env.clone(), dir, options).unwrap();
        let redis = Redis::new(Kv::new(Store::standalone(db.clone(), parts)));
        Self {
            reclaimer: Reclaimer::new(Arc::clone(&redis)),
            env,
            clock,
            db,
            redis,
        }
    }

    /// Goes on with a copy of the data, which has no changefeed.
    fn restore(&mut self, dir: &str) {
        self.db.checkpoint(dir.as_ref()).unwrap();
        *self = Self::open(self.env.clone(), Arc::clone(&self.clock), dir);
    }

    /// Loses what a leader has in memory.
    fn fail_over(&mut self) {
        self.reclaimer = Reclaimer::new(Arc::clone(&self.redis));
    }

    async fn run(&self, command: &str) -> String {
        run(&self.redis, command).await
    }

    fn pass(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
    }

    fn write(&self, fill: impl FnOnce(&mut WriteBatch, &Namespace)) {
        let mut batch = WriteBatch::new();
        fill(&mut batch, &self.db.default_namespace());
        self.db.write(batch, &WriteOptions::buffered()).unwrap();
    }

    async fn round(&mut self, follows: bool) {
        self.reclaimer.schedule.lock().hurry(follows);
        let round = self.reclaimer.round(&Runner(Arc::clone(&self.redis))).await;
        assert_eq!((round.fields, round.garbage), (Ok(()), Ok(())));
    }

    /// Runs rounds until nothing is left, without reading the changefeed. Returns the number of scanned rows.
    async fn drain(&mut self) -> u64 {
        let before = self.db.stats().counters.scan_entries;
        for _ in 0..10_000 {
            self.round(false).await;
            if self.reclaimer.schedule.lock().is_idle(&self.redis) {
                return self.db.stats().counters.scan_entries - before;
            }
        }
        panic!("the reclaimer never rests");
    }

    /// Also follows the changes, its own included, and stores the progress.
    async fn settle(&mut self) -> u64 {
        let before = self.db.stats().counters.scan_entries;
        for _ in 0..4 {
            self.round(true).await;
            self.drain().await;
        }
        self.db.stats().counters.scan_entries - before
    }

    fn rows(&self, name: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut rows = Vec::new();
        if let Ok(namespace) = self.db.namespace(name) {
            let mut scan = self.db.scan(&namespace, ScanOptions::all()).unwrap();
            while scan.next().unwrap() {
                rows.push((scan.key().to_vec(), scan.value().to_vec()));
            }
        }
        rows
    }

    fn subkey_count(&self) -> usize {
        self.rows(SUBKEYS).len()
    }

    /// Leaves the data as release 0.1.2 would have written it.
    fn strip_hints(&self) {
        let namespace = |name| self.db.namespace(name).unwrap();
        self.write(|batch, _| {
            for (row, _) in self.rows(SUBKEYS) {
                if pointers::id_of(&row).is_some() {
                    batch.delete(&namespace(SUBKEYS), &row).unwrap();
                }
            }
        });
    }
}
