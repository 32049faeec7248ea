//! A store that is backed up to a directory on another disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_backup::failover::BackupRole;
use firn_backup::names::BaseName;
use firn_backup::prune::Retention;
use firn_backup::rate_limit::RateLimiter;
use firn_backup::restore::{RestorePoint, restore};
use firn_backup::shipper::{Settings, Shipper, Store};
use firn_backup::storage::dir::Directory;
use firn_backup::storage::{ObjectInfo, Storage};
use firn_backup::{Error, Repository, Result, catalog};
use firn_engine::{Db, Options, ScanOptions, SeqNo, WriteBatch, WriteOptions};
use firn_io::Env;
use firn_io::clock::{Clock, ManualClock};
use firn_io::exec::ThreadPool;
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::{Rng, SeededEntropy};
use parking_lot::Mutex;

pub(crate) const START_MS: u64 = 1_800_000_000_000;
/// The namespace of the chain marker. Restored stores have none.
const MARKER_NAMESPACE: &str = "\u{1}notes";
pub(crate) const SECRET: &[u8] = b"a secret of a test, long enough";

/// A destination that fails randomly, before or after it executes a call.
#[derive(Debug)]
pub(crate) struct Flaky {
    inner: Arc<dyn Storage>,
    rng: Mutex<Rng>,
    /// Supplies modification times, which the in-memory disk lacks.
    clock: Arc<ManualClock>,
    written: Mutex<BTreeMap<String, u64>>,
    /// Percentage of calls that fail.
    pub(crate) failure_percent: AtomicU64,
}

impl Flaky {
    fn record_write(&self, name: &str) {
        let now_ms = self.clock.unix_ms();
        self.written.lock().insert(name.into(), now_ms);
    }

    fn attempt<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<T> {
        let failure_percent = self.failure_percent.load(Ordering::Relaxed);
        let roll = self.rng.lock().below(200);
        let fail = || Err(Error::Storage("the connection broke".into()));
        if roll < failure_percent {
            return fail();
        }
        let done = call()?;
        if roll < 2 * failure_percent {
            return fail();
        }
        Ok(done)
    }
}

impl Storage for Flaky {
    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        self.record_write(name);
        self.attempt(|| self.inner.put(name, bytes))
    }

    fn create(&self, name: &str, bytes: Vec<u8>) -> Result<bool> {
        self.record_write(name);
        self.attempt(|| self.inner.create(name, bytes))
    }

    fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.attempt(|| self.inner.get(name))
    }

    fn prefixes(&self, names: &[String], len: usize) -> Result<Vec<Vec<u8>>> {
        self.attempt(|| self.inner.prefixes(names, len))
    }

    fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        each: &mut dyn FnMut(ObjectInfo) -> Result<bool>,
    ) -> Result<()> {
        let mut each = |listed: ObjectInfo| {
            let modified_ms = self.written.lock().get(&listed.name).copied();
            each(ObjectInfo {
                modified_ms: modified_ms.unwrap_or(listed.modified_ms),
                ..listed
            })
        };
        self.attempt(|| self.inner.list(folder, after, &mut each))
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>> {
        self.attempt(|| self.inner.folders(folder))
    }

    fn remove(&self, names: &[String]) -> Result<()> {
        self.attempt(|| self.inner.remove(names))
    }
}

/// The database, as the shipper sees it.
pub(crate) struct BackupSource {
    pub(crate) db: Mutex<Db>,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) role: Mutex<BackupRole>,
}

impl Store for BackupSource {
    fn db(&self) -> Db {
        self.db.lock().clone()
    }

    fn role(&self) -> BackupRole {
        *self.role.lock()
    }

    fn time_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    fn chain_marker(&self) -> Result<Option<Vec<u8>>> {
        let db = self.db();
        let Ok(namespace) = db.namespace(MARKER_NAMESPACE) else {
            return Ok(None);
        };
        Ok(db
            .get_in(&namespace, b"chain")?
            .map(|marker| marker.into_vec()))
    }

    fn set_chain_marker(&self, marker: &[u8]) -> Result<()> {
        let db = self.db();
        let namespace = db.namespace_or_create(MARKER_NAMESPACE)?;
        let mut batch = WriteBatch::new();
        batch.put(&namespace, b"chain", marker)?;
        db.write(batch, &WriteOptions::sync())?;
        Ok(())
    }
}

pub(crate) struct Harness {
    pub(crate) disk: MemFs,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) repository_disk: MemFs,
    pub(crate) storage: Arc<Flaky>,
    pub(crate) store: Arc<BackupSource>,
    pub(crate) shipper: Shipper,
    seed: u64,
}

pub(crate) fn env(disk: &MemFs, clock: &Arc<ManualClock>, seed: u64) -> Env {
    Env {
        fs: Arc::new(disk.clone()),
        clock: Arc::clone(clock) as _,
        exec: Arc::new(ThreadPool::new(2)),
        entropy: Arc::new(SeededEntropy::new(seed)),
    }
}

pub(crate) fn options() -> Options {
    Options {
        memory_bytes: 8 << 20,
        memtable_bytes: Some(16 << 10),
        min_blob_bytes: 512,
        changefeed_bytes: 1 << 20,
        log_mapped: false,
        ..Options::default()
    }
}

pub(crate) fn limiter(clock: &Arc<ManualClock>) -> RateLimiter {
    RateLimiter::new(Arc::clone(clock) as _, 0, Arc::default())
}

/// The contents of a database: (namespace, key) to (value, whether it is typed, remaining TTL).
pub(crate) type State = BTreeMap<(String, Vec<u8>), (Vec<u8>, bool, Option<u64>)>;

pub(crate) fn state(db: &Db, now_ms: u64) -> State {
    let mut state = State::new();
    for namespace in db
        .namespaces()
        .iter()
        .filter(|namespace| namespace.name() != MARKER_NAMESPACE)
    {
        // Record empty namespaces too.
        state.insert((namespace.name().into(), Vec::new()), Default::default());
        let mut scan = db.scan(namespace, ScanOptions::all()).unwrap();
        while scan.next().unwrap() {
            let ttl_ms = scan.expires_at_ms().map(|at| at - now_ms);
            let entry = (scan.value().to_vec(), scan.is_typed(), ttl_ms);
            state.insert((namespace.name().into(), scan.key().to_vec()), entry);
        }
    }
    state
}

impl Harness {
    pub(crate) fn new(seed: u64, secret: Option<&'static [u8]>) -> Self {
        Self::on(
            MemFs::new(),
            MemFs::new(),
            Arc::new(ManualClock::new(START_MS)),
            seed,
            secret,
        )
    }

    /// Opens a store on the existing contents of `disk`.
    pub(crate) fn on(
        disk: MemFs,
        repository_disk: MemFs,
        clock: Arc<ManualClock>,
        seed: u64,
        secret: Option<&'static [u8]>,
    ) -> Self {
        let node_env = env(&disk, &clock, seed);
        let db = Db::open_with(node_env.clone(), "/db", options()).unwrap();
        let store = Arc::new(BackupSource {
            db: Mutex::new(db),
            clock: Arc::clone(&clock),
            role: Mutex::new(BackupRole::Uploader { is_new: false }),
        });
        let storage = Arc::new(Flaky {
            inner: Directory::at(&env(&repository_disk, &clock, !seed), Path::new("/backups")),
            rng: Mutex::new(Rng::new(seed)),
            clock: Arc::clone(&clock),
            written: Mutex::default(),
            failure_percent: AtomicU64::new(0),
        });
        let settings = Settings {
            destination: "there".into(),
            lag: Duration::from_secs(10),
            log_bytes: (1 << 20, 0),
            every: Duration::from_secs(3_600),
            copy_dir: "/db.checkpoints/.backup".into(),
            times_file: Some("/db.times".into()),
            keep: Retention::default(),
        };
        let shared_storage = Arc::clone(&storage);
        let open = move |is_new| Repository::open(Arc::clone(&shared_storage) as _, secret, is_new);
        let (source, rate_limiter) = (Arc::clone(&store) as _, limiter(&clock));
        let shipper = Shipper::new(node_env, source, settings, rate_limiter, Box::new(open));
        Self {
            disk,
            clock,
            repository_disk,
            storage,
            store,
            shipper,
            seed,
        }
    }

    pub(crate) fn db(&self) -> Db {
        self.store.db.lock().clone()
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// Simulates a process kill or power loss, and restarts the server.
    pub(crate) fn crash(self, mode: CrashMode, secret: Option<&'static [u8]>) -> Self {
        let disk = self.disk.crash(self.seed, mode);
        let (repository_disk, clock) = (self.repository_disk.clone(), Arc::clone(&self.clock));
        // The old instance closes on the old disk, which the new one does not see.
        drop(self.db().close());
        Self::on(disk, repository_disk, clock, self.seed + 1, secret)
    }

    pub(crate) fn repository(&self, secret: Option<&[u8]>) -> Repository {
        self.storage.failure_percent.store(0, Ordering::Relaxed);
        Repository::open(Arc::clone(&self.storage) as _, secret, false).unwrap()
    }

    /// Restores a point in time onto a new disk.
    fn restore(
        &self,
        repository: &Repository,
        bases: &[BaseName],
        at_ms: Option<u64>,
    ) -> Result<(MemFs, RestorePoint)> {
        let disk = MemFs::new();
        let done = restore(
            repository,
            &env(&disk, &self.clock, 5),
            (bases, at_ms),
            (Path::new("/db"), &options()),
            &limiter(&self.clock),
            &|_| {},
            &mut |db, _| Ok(db.drop_namespace(MARKER_NAMESPACE)?),
        )?;
        Ok((disk, done))
    }

    /// Restores a point in time and returns the disk, for starting a server on it.
    pub(crate) fn restored_disk(
        &self,
        repository: &Repository,
        bases: &[BaseName],
        at_ms: Option<u64>,
    ) -> Result<MemFs> {
        Ok(self.restore(repository, bases, at_ms)?.0)
    }

    /// Restores a point in time and returns the store's contents.
    pub(crate) fn restored(
        &self,
        repository: &Repository,
        bases: &[BaseName],
        at_ms: Option<u64>,
    ) -> Result<(State, RestorePoint)> {
        let (disk, done) = self.restore(repository, bases, at_ms)?;
        let env = env(&disk, &self.clock, 5);
        let db = Db::open_with(env, "/db", options()).unwrap();
        assert!(db.verify().unwrap().problems.is_empty());
        let found = state(&db, self.now_ms());
        db.close().unwrap();
        Ok((found, done))
    }

    /// Returns the restored contents at `at_ms`, choosing the bases automatically.
    pub(crate) fn restored_at(
        &self,
        repository: &Repository,
        at_ms: u64,
    ) -> Result<(State, RestorePoint)> {
        let bases = catalog::choose(repository, Some(at_ms), None)?;
        self.restored(repository, &bases, Some(at_ms))
    }
}

pub(crate) fn version(db: &Db) -> SeqNo {
    db.snapshot().seqno()
}
