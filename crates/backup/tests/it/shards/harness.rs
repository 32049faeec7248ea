//! Shards that are backed up to one destination. The tests write the rows of their steps one step at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_backup::choice::Request;
use firn_backup::failover::BackupRole;
use firn_backup::prune::Retention;
use firn_backup::records::{self, Home, RecordStore};
use firn_backup::restore::{RestoreTime, Transfer};
use firn_backup::shard_choice::{Choice, ShardedPlan, choose_restore};
use firn_backup::shard_restore::{
    Finisher, OneShard, RestoredShards, restore_one_shard, restore_shards,
};
use firn_backup::shipper::{Backlog, Settings, Shipper, Store};
use firn_backup::storage::dir::Directory;
use firn_backup::{Error, Repository, Result};
use firn_common::wire::Wire;
use firn_common::{Span, SpanMap};
use firn_engine::batch::BatchReader;
use firn_engine::state_machine::apply::Change;
use firn_engine::types::NamespaceId;
use firn_engine::version::edit::Applied;
use firn_engine::{Applier, Db, ExternalLog, ScanOptions, SeqNo, WriteBatch, formats};
use firn_io::clock::{Clock as _, ManualClock};
use firn_io::fs::mem::MemFs;
use firn_replica::shard::intent::TxnInfo;
use firn_replica::shard::rows::{self, SelfRow, StepRow};
use firn_replica::shard::{Identity, Piece, PieceState, Record, ShardId, ShardState, TxnId};
use parking_lot::Mutex;

use crate::harness::{STANDALONE, START_MS, env, limiter, options, settings, version};

pub(crate) const STORE: u64 = 77;
const DEFAULT: &str = "default";

/// A namespace, a key, and a value or `None` for a delete.
pub(crate) type Write = (&'static str, String, Option<Vec<u8>>);

pub(crate) fn put(key: &str, amount: i64) -> Write {
    (DEFAULT, key.into(), Some(amount.to_string().into()))
}

fn row(key: &str, value: &impl Wire) -> Write {
    (rows::NAMESPACE, key.into(), Some(rows::encode(value)))
}

fn no_row(key: &str) -> Write {
    (rows::NAMESPACE, key.into(), None)
}

#[derive(Debug)]
struct DurableLog;

impl ExternalLog for DurableLog {
    fn sync_to(&self, _: u64) -> firn_io::Result<()> {
        Ok(())
    }

    fn flushed(&self, _: Applied) {}
}

/// The state machine of a cluster node.
pub(crate) struct Node {
    pub(crate) db: Db,
    applier: Applier,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) role: Mutex<BackupRole>,
    pub(crate) removed: Mutex<Vec<ShardId>>,
    /// The number of shards that have ever joined the store.
    shard_count: ShardId,
}

impl Node {
    /// Applies an entry that skips the versions up to `least`, creates the namespaces of `writes`, and writes them.
    pub(crate) fn apply(&self, least: SeqNo, create: &[&str], writes: &[Write]) {
        let index = self.applier.applied().0.map_or(1, |at| at.index + 1);
        let (position, now_ms) = (Applied { term: 1, index }, self.clock.unix_ms());
        let applied = self.applier.apply_with(position, now_ms, None, |entry| {
            entry.skip_versions_to(least);
            let mut batch = WriteBatch::new();
            for name in create.iter().chain(writes.iter().map(|write| &write.0)) {
                entry.apply(&Change::CreateNamespace(name))?;
            }
            for (namespace, key, value) in writes {
                let id = entry.namespace_id(namespace).unwrap();
                match value {
                    Some(value) => batch.put(id, key.as_bytes(), value)?,
                    None => batch.delete(id, key.as_bytes())?,
                };
            }
            if !writes.is_empty() {
                entry.apply(&Change::Write {
                    requirements: &[],
                    batch: BatchReader::new(batch.seal(SeqNo::ZERO)).unwrap(),
                })?;
            }
            Ok(())
        });
        applied.unwrap();
    }

    pub(crate) fn write(&self, writes: &[Write]) {
        self.apply(SeqNo::ZERO, &[], writes);
    }

    fn amount(&self, key: &str) -> i64 {
        let value = self.db.get(key.as_bytes()).unwrap().unwrap();
        str::from_utf8(&value).unwrap().parse().unwrap()
    }

    fn state(&self) -> ShardState {
        ShardState::load(&self.db).unwrap().unwrap()
    }
}

impl RecordStore for Node {
    fn db(&self) -> Db {
        self.db.clone()
    }

    fn write_record(&self, key: &[u8], value: &[u8], _: bool) -> Result<()> {
        let key = String::from_utf8_lossy(key).into();
        self.write(&[(records::NAMESPACE, key, Some(value.into()))]);
        Ok(())
    }
}

impl Store for Node {
    fn role(&self) -> BackupRole {
        *self.role.lock()
    }

    fn confirm_role(&self) -> bool {
        true
    }

    fn expiry_time_ms(&self) -> Option<u64> {
        Some(self.clock.unix_ms())
    }

    fn removed_shards(&self) -> Result<Vec<ShardId>> {
        Ok(self.removed.lock().clone())
    }

    fn serving_shards(&self) -> Result<Vec<ShardId>> {
        let removed = self.removed.lock();
        let all = 0..self.shard_count;
        Ok(all.filter(|shard| !removed.contains(shard)).collect())
    }
}

pub(crate) struct Shard {
    pub(crate) node: Arc<Node>,
    disk: MemFs,
    pub(crate) shipper: Option<Shipper>,
}

/// Stands in for the server's catalog, and fails when it has finished `limit` shards.
pub(crate) struct FakeCatalog {
    pub(crate) listed: BTreeSet<ShardId>,
    pub(crate) finished: usize,
    pub(crate) limit: usize,
}

impl Finisher for FakeCatalog {
    fn options(&self) -> String {
        String::new()
    }

    fn listed_shards(&self, _: &Db) -> Result<BTreeSet<ShardId>> {
        Ok(self.listed.clone())
    }

    fn finish(&mut self, _: &Db, _: &RestoreTime, _: &BTreeSet<ShardId>) -> Result<()> {
        if self.finished == self.limit {
            return Err(Error::Cancelled);
        }
        self.finished += 1;
        Ok(())
    }
}

pub(crate) struct World {
    pub(crate) shards: Vec<Shard>,
    pub(crate) destination: MemFs,
    /// Numbers transactions and pieces, and seeds the shippers.
    pub(crate) next_id: u64,
}

impl World {
    /// Unsharded clusters without backups, whose clocks are ahead by these milliseconds. The first has the accounts
    /// `a` to `d` with 100 each.
    pub(crate) fn new(skews_ms: &[u64]) -> Self {
        let shard = |(seed, skew_ms): (u64, &u64)| {
            let (disk, clock) = (MemFs::new(), Arc::new(ManualClock::new(START_MS + skew_ms)));
            let env = env(&disk, &clock, seed);
            let opened = Db::open_external(env, "/db", options(), Arc::new(DurableLog));
            let (db, applier) = opened.unwrap();
            applier.raise_format_level(formats::SHARDED).unwrap();
            let node = Arc::new(Node {
                db,
                applier,
                clock,
                role: Mutex::new(STANDALONE),
                removed: Mutex::default(),
                shard_count: skews_ms.len() as ShardId,
            });
            Shard {
                node,
                disk,
                shipper: None,
            }
        };
        let world = Self {
            shards: (1..).zip(skews_ms).map(shard).collect(),
            destination: MemFs::new(),
            next_id: 0,
        };
        (world.node(0)).write(&["a", "b", "c", "d"].map(|key| put(key, 100)));
        world
    }

    /// A sharded store whose backups began before it was sharded.
    pub(crate) fn sharded(skews_ms: &[u64]) -> Self {
        let mut world = Self::new(skews_ms);
        (0..skews_ms.len()).for_each(|shard| world.start_backups(shard));
        world.run_for(5);
        world.enable();
        world
    }

    pub(crate) fn node(&self, shard: usize) -> &Node {
        &self.shards[shard].node
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.node(0).clock.unix_ms()
    }

    fn open(destination: &MemFs, clock: &Arc<ManualClock>, create: bool) -> Result<Repository> {
        let storage = Directory::at(&env(destination, clock, 9), Path::new("/backups"));
        Repository::open(storage, None, create)
    }

    pub(crate) fn repository(&self) -> Repository {
        Self::open(&self.destination, &self.node(0).clock, false).unwrap()
    }

    /// Starts a shard's shipper, or restarts it.
    pub(crate) fn start_backups(&mut self, shard: usize) {
        self.stop_backups(shard);
        self.next_id += 1;
        let Shard { node, disk, .. } = &self.shards[shard];
        let settings = Settings {
            home: Home {
                name: format!("cluster {shard}"),
                former: None,
                first_id: None,
            },
            backlog: Backlog::SpoolDir("/spool".into()),
            every: Duration::from_secs(600),
            keep: Retention {
                age: Some(Duration::from_secs(1_000)),
                count: 1,
            },
            ..settings()
        };
        let (destination, clock) = (self.destination.clone(), Arc::clone(&node.clock));
        let (env, limiter) = (env(disk, &clock, 100 + self.next_id), limiter(&clock));
        let open = Box::new(move |is_new| Self::open(&destination, &clock, is_new));
        let shipper = Shipper::new(env, Arc::clone(node) as _, settings, limiter, open);
        self.shards[shard].shipper = Some(shipper.unwrap());
    }

    pub(crate) fn stop_backups(&mut self, shard: usize) {
        if let Some(shipper) = self.shards[shard].shipper.take() {
            shipper.close();
        }
    }

    /// Lets time pass while the shippers run.
    pub(crate) fn run_for(&self, seconds: u64) {
        for _ in 0..seconds.div_ceil(100) {
            for Shard { node, shipper, .. } in &self.shards {
                node.clock.advance(Duration::from_secs(seconds.min(100)));
                if let Some(shipper) = shipper {
                    shipper.capture().unwrap();
                    shipper.send_log(false).unwrap();
                    shipper.send_base(false).unwrap();
                }
            }
        }
    }

    /// Lets the shippers upload everything.
    pub(crate) fn settle(&self) {
        self.run_for(5);
        self.run_for(5);
    }

    /// Writes a step whose causes are the versions of all shards, and lets a second pass.
    fn step(&self, shard: usize, least: SeqNo, mut writes: Vec<Write>) {
        let versions = self.shards.iter().map(|shard| version(&shard.node.db));
        let causes = (0..).zip(versions).collect();
        writes.insert(0, row(rows::STEP, &StepRow { kind: 1, causes }));
        self.node(shard).apply(least, &[], &writes);
        self.run_for(1);
    }

    pub(crate) fn enable(&self) {
        for (shard, Shard { node, .. }) in (0..).zip(&self.shards) {
            let own = SelfRow {
                identity: Identity {
                    store: STORE,
                    shard,
                },
                is_retired: false,
            };
            node.write(&[row(rows::SELF, &own)]);
        }
        self.settle();
    }

    fn owner(&self, key: &str) -> usize {
        let owns =
            |shard: &Shard| (shard.node.state()).owns(NamespaceId::default(), key.as_bytes());
        self.shards.iter().position(owns).unwrap()
    }

    /// Moves an account to another shard.
    pub(crate) fn move_key(&mut self, key: &str, to: usize) {
        self.next_id += 1;
        let (from, span, zero) = (self.owner(key), Span::of_key(key.as_bytes()), SeqNo::ZERO);
        let namespace = NamespaceId::default();
        let piece = |peer: usize, is_released| PieceState {
            piece: Piece {
                id: self.next_id,
                namespace,
                span: span.clone(),
                peer: peer as ShardId,
                epoch: self.next_id,
            },
            since_ms: 0,
            is_released,
        };
        let ranges = |shard: usize, change: &dyn Fn(&mut SpanMap<u64>)| {
            let mut ranges = self.node(shard).state().ranges(namespace).clone();
            change(&mut ranges);
            row(&rows::ranges(namespace), &ranges)
        };
        self.step(from, zero, vec![row(rows::OUTGOING, &piece(to, false))]);
        let copy = put(key, self.node(from).amount(key));
        let least = SeqNo(version(&self.node(from).db).0 + 1_000);
        self.step(
            to,
            least,
            vec![row(rows::INCOMING, &piece(from, false)), copy],
        );
        let release = vec![
            ranges(from, &|ranges| ranges.remove(&span)),
            row(rows::OUTGOING, &piece(to, true)),
            (DEFAULT, key.into(), None),
        ];
        self.step(from, zero, release);
        let owned = ranges(to, &|ranges| ranges.insert(span.clone(), self.next_id));
        self.step(to, zero, vec![owned, no_row(rows::INCOMING)]);
        self.step(from, zero, vec![no_row(rows::OUTGOING)]);
    }

    /// Writes `home_part` and `other_part` by two-phase commit. The namespace of the latter must exist.
    pub(crate) fn commit(
        &mut self,
        (home, home_part): (usize, Write),
        (other, part): (usize, Write),
    ) {
        self.next_id += 1;
        let (zero, low) = (SeqNo::ZERO, self.next_id);
        let id = TxnId { high: 0, low };
        let txn = TxnInfo {
            id,
            home: home as ShardId,
            deadline_ms: 0,
            resolve_after_ms: 0,
        };
        let namespace = self.node(other).db.namespace(part.0).unwrap();
        let mut batch = WriteBatch::new();
        (batch.put(&namespace, part.1.as_bytes(), part.2.as_ref().unwrap())).unwrap();
        let (checked, batch) = (Vec::<u64>::new(), Bytes::copy_from_slice(batch.seal(zero)));
        let intent = ((txn, (0_u64, zero)), (checked, batch));
        self.step(other, zero, vec![row(&rows::intent(id), &intent)]);
        let record = Record {
            id,
            is_committed: true,
            deadline_ms: 0,
            participants: vec![other as ShardId],
        };
        self.step(home, zero, vec![row(&rows::record(id), &record), home_part]);
        self.step(other, zero, vec![no_row(&rows::intent(id)), part]);
        self.step(home, zero, vec![no_row(&rows::record(id))]);
    }

    /// Transfers 7 between the accounts of two shards.
    pub(crate) fn transfer(&mut self, from: &str, to: &str) {
        let [home, other] = [(from, -7), (to, 7)].map(|(key, change)| {
            let shard = self.owner(key);
            (shard, put(key, self.node(shard).amount(key) + change))
        });
        self.commit(home, other);
    }

    pub(crate) fn plan(&self, request: Request<'_>) -> Result<ShardedPlan> {
        match choose_restore(&self.repository(), &request)? {
            Choice::Sharded(plan) => Ok(plan),
            Choice::Whole(plan) => panic!("not sharded: {plan:?}"),
        }
    }

    pub(crate) fn catalog(&self) -> FakeCatalog {
        let removed = self.node(0).removed.lock().clone();
        let all = 0..self.shards.len() as ShardId;
        FakeCatalog {
            listed: all.filter(|shard| !removed.contains(shard)).collect(),
            finished: 0,
            limit: usize::MAX,
        }
    }

    pub(crate) fn restore_onto(
        &self,
        disk: &MemFs,
        request: Request<'_>,
        catalog: &mut FakeCatalog,
    ) -> Result<Restored> {
        self.restore_part(disk, request, None, catalog)
    }

    /// Restores one shard, as its own machine does.
    pub(crate) fn restore_one(&self, request: Request<'_>, shard: ShardId) -> Restored {
        let mut catalog = self.catalog();
        // Each machine has its own random numbers.
        catalog.limit -= usize::from(shard);
        let restored = self.restore_part(&MemFs::new(), request, Some(shard), &mut catalog);
        restored.unwrap()
    }

    fn restore_part(
        &self,
        disk: &MemFs,
        request: Request<'_>,
        only: Option<ShardId>,
        catalog: &mut FakeCatalog,
    ) -> Result<Restored> {
        let clock = &self.node(0).clock;
        let transfer = Transfer {
            limiter: &limiter(clock),
            max_requests: 1,
            on_progress: &|_| {},
        };
        let (plan, env) = (self.plan(request)?, env(disk, clock, catalog.limit as u64));
        let target = (Path::new("/restored"), &options());
        let repository = self.repository();
        let shards = match only {
            None => restore_shards(&repository, &env, &plan, target, transfer, catalog)?,
            Some(shard) => {
                let store_name = "new";
                let plan = (&plan, OneShard { shard, store_name });
                restore_one_shard(&repository, &env, plan, target, transfer, catalog)?
            }
        };
        let mut restored = Restored {
            entries: BTreeMap::new(),
            shards,
        };
        for (&shard, (dir, _)) in &restored.shards.shards {
            let db = Db::open_with(env.clone(), dir, options()).unwrap();
            let (state, store) = (
                ShardState::load(&db).unwrap().unwrap(),
                restored.shards.store,
            );
            assert_eq!(state.identity, Identity { store, shard });
            assert!(store != STORE && state.intents.is_empty() && state.incoming.is_none());
            let all = db.namespaces().into_iter();
            for namespace in all.filter(|ns| !ns.name().starts_with('\u{1}')) {
                let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
                while scan.next().unwrap() {
                    assert!(state.owns(namespace.id(), scan.key()));
                    let entry = db.get_entry(&namespace, scan.key()).unwrap().unwrap();
                    let [key, amount] = [scan.key(), scan.value()].map(String::from_utf8_lossy);
                    let found = (amount.parse().unwrap(), entry.version);
                    assert_eq!(restored.entries.insert(key.into(), found), None);
                }
            }
            db.close().unwrap();
        }
        Ok(restored)
    }

    /// Restores a request, and checks that the accounts have their total.
    #[track_caller]
    pub(crate) fn restore(&self, request: Request<'_>) -> Restored {
        let restored = self.restore_onto(&MemFs::new(), request, &mut self.catalog());
        let restored = restored.unwrap();
        let total: i64 = restored.entries.values().map(|entry| entry.0).sum();
        assert_eq!(total, 400, "{request:?}: {restored:?}");
        restored
    }

    #[track_caller]
    pub(crate) fn assert_refused(&self, request: Request<'_>, part: &str) {
        let restored = self.restore_onto(&MemFs::new(), request, &mut self.catalog());
        let error = restored.unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }

    /// The amount and the version of each account in the running store.
    pub(crate) fn accounts(&self) -> BTreeMap<String, (i64, SeqNo)> {
        let account = |key: &str| {
            let node = self.node(self.owner(key));
            let entry = node
                .db
                .get_entry(&node.db.default_namespace(), key.as_bytes());
            let version = entry.unwrap().unwrap().version;
            (key.to_owned(), (node.amount(key), version))
        };
        ["a", "b", "c", "d"].map(account).into()
    }
}

#[derive(Debug)]
pub(crate) struct Restored {
    /// The amount and the version of each key.
    pub(crate) entries: BTreeMap<String, (i64, SeqNo)>,
    pub(crate) shards: RestoredShards,
}
