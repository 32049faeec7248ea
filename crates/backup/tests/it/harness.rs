//! A store that is backed up to a directory on another disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_backup::choice::{Plan, Request, choose};
use firn_backup::failover::BackupRole;
use firn_backup::prune::Retention;
use firn_backup::rate_limit::RateLimiter;
use firn_backup::records::{Home, NAMESPACE, RecordStore};
use firn_backup::restore::{RestorePoint, Transfer, restore};
use firn_backup::shipper::{Backlog, Settings, Shipper, Store};
use firn_backup::storage::dir::Directory;
use firn_backup::storage::{ObjectInfo, Storage};
use firn_backup::{Error, Repository, Result};
use firn_engine::{Db, Options, ScanOptions, SeqNo};
use firn_io::Env;
use firn_io::clock::{Clock, ManualClock};
use firn_io::exec::ThreadPool;
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::{Rng, SeededEntropy};
use parking_lot::Mutex;

pub(crate) const START_MS: u64 = 1_800_000_000_000;
pub(crate) const SECRET: &[u8] = b"a secret of a test, long enough";

/// A destination that fails randomly, before or after it executes a call.
pub(crate) struct Flaky {
    inner: Arc<dyn Storage>,
    rng: Mutex<Rng>,
    /// Supplies modification times, which the in-memory disk lacks.
    clock: Arc<ManualClock>,
    written: Mutex<BTreeMap<String, u64>>,
    /// Percentage of calls that fail.
    pub(crate) failure_percent: AtomicU64,
    /// How often the log of a chain was listed.
    pub(crate) log_listings: AtomicU64,
    /// Sees the kind and the object of each call first, and may reject it.
    pub(crate) rule: Mutex<Option<Rule>>,
    /// Objects in an archive storage class. Writing or removing one takes it out.
    pub(crate) archived: Mutex<BTreeSet<String>>,
}

pub(crate) type Rule = Arc<dyn Fn(&str, &str) -> Result<()> + Send + Sync>;

impl std::fmt::Debug for Flaky {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl Flaky {
    fn record_write(&self, name: &str) {
        let now_ms = self.clock.unix_ms();
        self.written.lock().insert(name.into(), now_ms);
    }

    fn check(&self, kind: &str, name: &str) -> Result<()> {
        let rule = self.rule.lock().clone();
        rule.map_or(Ok(()), |rule| rule(kind, name))
    }

    fn check_readable(&self, name: &str) -> Result<()> {
        if self.archived.lock().contains(name) {
            return Err(Error::Archived(format!("{name} is archived")));
        }
        Ok(())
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
        self.check("put", name)?;
        self.record_write(name);
        self.archived.lock().remove(name);
        self.attempt(|| self.inner.put(name, bytes))
    }

    fn create(&self, name: &str, bytes: Vec<u8>) -> Result<bool> {
        self.check("put", name)?;
        self.record_write(name);
        self.attempt(|| self.inner.create(name, bytes))
    }

    fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.check("get", name)?;
        self.check_readable(name)?;
        self.attempt(|| self.inner.get(name))
    }

    fn prefixes(&self, names: &[String], len: usize) -> Result<Vec<Vec<u8>>> {
        names
            .iter()
            .try_for_each(|name| self.check_readable(name))?;
        self.attempt(|| self.inner.prefixes(names, len))
    }

    fn archived(&self, names: &[String]) -> Result<Vec<bool>> {
        let archived = self.archived.lock();
        Ok(names.iter().map(|name| archived.contains(name)).collect())
    }

    fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        each: &mut dyn FnMut(ObjectInfo) -> Result<bool>,
    ) -> Result<()> {
        self.log_listings
            .fetch_add(folder.ends_with("/log").into(), Ordering::Relaxed);
        let mut each = |listed: ObjectInfo| {
            let modified_ms = self.written.lock().get(&listed.name).copied();
            each(ObjectInfo {
                modified_ms: modified_ms.unwrap_or(listed.modified_ms),
                ..listed
            })
        };
        self.attempt(|| self.inner.list(folder, after, &mut each))
    }

    fn seeks_in_listings(&self) -> bool {
        self.inner.seeks_in_listings()
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>> {
        self.attempt(|| self.inner.folders(folder))
    }

    fn remove(&self, names: &[String]) -> Result<()> {
        names
            .iter()
            .try_for_each(|name| self.check("remove", name))?;
        self.archived.lock().retain(|name| !names.contains(name));
        self.attempt(|| self.inner.remove(names))
    }

    /// The failures depend only on the seed if the calls are sequential.
    fn concurrency(&self) -> usize {
        1
    }
}

/// The database, as the shipper sees it.
pub(crate) struct BackupSource {
    pub(crate) db: Mutex<Db>,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) role: Mutex<BackupRole>,
    /// Keys whose writes are committed, and that the node applies when it confirms its role.
    pub(crate) unapplied: Mutex<Vec<&'static str>>,
    /// Whether another node leads, which `role` does not show yet.
    pub(crate) is_replaced: AtomicBool,
}

impl RecordStore for BackupSource {
    fn db(&self) -> Db {
        self.db.lock().clone()
    }

    fn write_record(&self, key: &[u8], value: &[u8], if_absent: bool) -> Result<()> {
        self.db().write_record(key, value, if_absent)
    }
}

impl Store for BackupSource {
    fn role(&self) -> BackupRole {
        *self.role.lock()
    }

    fn confirm_role(&self) -> bool {
        for key in std::mem::take(&mut *self.unapplied.lock()) {
            self.db().put(key.as_bytes(), b"same").unwrap();
        }
        !self.is_replaced.load(Ordering::Relaxed)
    }

    fn expiry_time_ms(&self) -> Option<u64> {
        Some(self.clock.unix_ms())
    }

    fn removed_shards(&self) -> Result<Vec<u16>> {
        Ok(Vec::new())
    }
}

pub(crate) struct Harness {
    pub(crate) disk: MemFs,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) repository_disk: MemFs,
    pub(crate) storage: Arc<Flaky>,
    pub(crate) store: Arc<BackupSource>,
    pub(crate) shipper: Shipper,
    settings: Settings,
    seed: u64,
}

pub(crate) const STANDALONE: BackupRole = BackupRole::Uploader { has_peers: false };

pub(crate) fn settings() -> Settings {
    Settings {
        destination: "there".into(),
        home: Home {
            name: "here".into(),
            former: None,
            first_id: None,
        },
        lag: Duration::from_secs(10),
        log_bytes: (1 << 20, 0),
        every: Duration::from_secs(3_600),
        copy_dir: "/db.checkpoints/.backup".into(),
        backlog: Backlog::TimesFile("/db.times".into()),
        keep: Retention::default(),
    }
}

/// The request for the state at `at_ms`.
pub(crate) fn at(at_ms: u64) -> Request<'static> {
    Request {
        at_ms: Some(at_ms),
        ..Request::default()
    }
}

/// The request for the latest state.
pub(crate) fn latest() -> Request<'static> {
    Request::default()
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
        .filter(|namespace| namespace.name() != NAMESPACE)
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
        Self::with(settings(), (disk, repository_disk), clock, seed, secret)
    }

    /// Opens another store that shares this one's destination and clock.
    pub(crate) fn beside(&self, disk: MemFs, seed: u64, settings: Settings) -> Self {
        Self::with(
            settings,
            (disk, self.repository_disk.clone()),
            Arc::clone(&self.clock),
            seed,
            None,
        )
    }

    pub(crate) fn with(
        settings: Settings,
        (disk, repository_disk): (MemFs, MemFs),
        clock: Arc<ManualClock>,
        seed: u64,
        secret: Option<&'static [u8]>,
    ) -> Self {
        let node_env = env(&disk, &clock, seed);
        let db = Db::open_with(node_env.clone(), "/db", options()).unwrap();
        let store = Arc::new(BackupSource {
            unapplied: Mutex::default(),
            is_replaced: AtomicBool::new(false),
            db: Mutex::new(db),
            clock: Arc::clone(&clock),
            role: Mutex::new(STANDALONE),
        });
        let storage = Arc::new(Flaky {
            log_listings: AtomicU64::new(0),
            inner: Directory::at(&env(&repository_disk, &clock, !seed), Path::new("/backups")),
            rng: Mutex::new(Rng::new(seed)),
            clock: Arc::clone(&clock),
            written: Mutex::default(),
            failure_percent: AtomicU64::new(0),
            rule: Mutex::default(),
            archived: Mutex::default(),
        });
        let shared_storage = Arc::clone(&storage);
        let open = move |is_new| Repository::open(Arc::clone(&shared_storage) as _, secret, is_new);
        let (source, rate_limiter) = (Arc::clone(&store) as _, limiter(&clock));
        let shipper = Shipper::new(
            node_env,
            source,
            settings.clone(),
            rate_limiter,
            Box::new(open),
        )
        .unwrap();
        Self {
            disk,
            clock,
            repository_disk,
            storage,
            store,
            shipper,
            settings,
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
        Self::with(
            self.settings,
            (disk, repository_disk),
            clock,
            self.seed + 1,
            secret,
        )
    }

    pub(crate) fn repository(&self, secret: Option<&[u8]>) -> Repository {
        self.storage.failure_percent.store(0, Ordering::Relaxed);
        Repository::open(Arc::clone(&self.storage) as _, secret, false).unwrap()
    }

    pub(crate) fn env(&self) -> Env {
        env(&self.disk, &self.clock, self.now_ms())
    }

    /// Carries out a plan into `/db` on `disk`.
    pub(crate) fn restore_onto(
        &self,
        disk: &MemFs,
        repository: &Repository,
        plan: &Plan,
    ) -> Result<RestorePoint> {
        let transfer = Transfer {
            limiter: &limiter(&self.clock),
            max_requests: 1,
            on_progress: &|_| {},
        };
        let target = (Path::new("/db"), &options());
        restore(
            repository,
            &env(disk, &self.clock, 5),
            plan,
            target,
            transfer,
            &mut |_, _| Ok(()),
        )
    }

    /// Restores a request and returns the disk, for starting a server on it.
    pub(crate) fn restored_disk(
        &self,
        repository: &Repository,
        request: Request<'_>,
    ) -> Result<MemFs> {
        let disk = MemFs::new();
        self.restore_onto(&disk, repository, &choose(repository, &request)?)?;
        Ok(disk)
    }

    /// The contents of the closed database on `disk`.
    pub(crate) fn state_on(&self, disk: &MemFs) -> State {
        let db = Db::open_with(env(disk, &self.clock, 5), "/db", options()).unwrap();
        assert!(db.verify().unwrap().problems.is_empty());
        let found = state(&db, self.now_ms());
        db.close().unwrap();
        found
    }

    /// Restores a request and returns the store's contents. The restore point also has the plan's warnings.
    pub(crate) fn restored(
        &self,
        repository: &Repository,
        request: Request<'_>,
    ) -> Result<(State, RestorePoint)> {
        let (disk, plan) = (MemFs::new(), choose(repository, &request)?);
        let mut point = self.restore_onto(&disk, repository, &plan)?;
        point.warnings.extend(plan.warnings);
        Ok((self.state_on(&disk), point))
    }

    /// Returns the restored contents at `at_ms`.
    pub(crate) fn restored_at(
        &self,
        repository: &Repository,
        at_ms: u64,
    ) -> Result<(State, RestorePoint)> {
        self.restored(repository, at(at_ms))
    }

    /// The contents of the running store.
    pub(crate) fn state(&self) -> State {
        state(&self.db(), self.now_ms())
    }

    /// Lets time pass while the server runs.
    pub(crate) fn run_for(&self, time: Duration) {
        let step = Duration::from_secs(100);
        for _ in 0..time.as_millis().div_ceil(step.as_millis()) {
            self.clock.advance(step.min(time));
            self.shipper.capture().unwrap();
            self.shipper.send_log(false).unwrap();
        }
    }

    /// Checks that a request is refused with an error that contains `part`.
    #[track_caller]
    pub(crate) fn assert_refused(&self, request: Request<'_>, part: &str) {
        match self.restored(&self.repository(None), request) {
            Err(error) => assert!(error.to_string().contains(part), "{error}"),
            Ok((_, point)) => panic!("restored {point:?}"),
        }
    }

    /// Checks that a request restores `expected`.
    #[track_caller]
    pub(crate) fn assert_restores(&self, request: Request<'_>, expected: &State) {
        let (found, point) = self.restored(&self.repository(None), request).unwrap();
        assert!(
            found.keys().eq(expected.keys()),
            "{point:?}: {:?}",
            found.keys()
        );
        assert!(found == *expected, "{point:?}");
    }
}

pub(crate) fn version(db: &Db) -> SeqNo {
    db.snapshot().seqno()
}
