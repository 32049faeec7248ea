//! Opens a database and recovers it from the manifest and the WAL.
//!
//! 1. Check that the directory does not belong to another program (see `directory`), and lock it. Read-only opens
//!    share their lock, but never with a writer, which would remove and reuse the files that they read.
//! 2. Read the manifest named in CURRENT: the namespaces, their files, and each one's flushed sequence number. Start a
//!    new manifest, so that nothing is appended after a possibly torn write.
//! 3. Check the name and length of every file in the manifest.
//! 4. Replay the WAL into memtables, skipping flushed operations. An unacknowledged torn tail is truncated. Damage
//!    elsewhere is an error and changes no data. Finish namespace drops that are in the WAL but not yet in the
//!    manifest.
//! 5. Remove orphan files left by a crashed flush, compaction or manifest switch. This follows step 4, which detects a
//!    stale manifest (the WAL then starts later than the manifest expects). With a stale manifest, live files would
//!    look like orphans.
//! 6. Start serving. SSTables are opened in the background or on first read, so the time to open depends on the size of
//!    the WAL, not of the database.
//!
//! Every step is idempotent: a crash during recovery leads to the same state at the next open. If a step runs out of
//! space, the ballast is released and recovery restarts. Work that still does not fit is deferred. The database then
//! opens in the disk-full state: it serves reads and deletes, and polls for free space.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use firn_io::Env;
use firn_io::exec::{Executor, Priority, Urgency};
use firn_io::fs::FileLock;
use firn_io::wal::{self, Log, LogOptions};
use parking_lot::{Condvar, Mutex};

use crate::base::batch::BatchReader;
use crate::base::dir_lock;
use crate::base::directory;
use crate::base::error::{Error, Result};
use crate::base::event::{Event, Observer};
use crate::base::filenames::{self, FileKind};
use crate::base::key::{Kind, NamespaceId, SeqNo};
use crate::base::options::{LEVELS, Options};
use crate::base::planted::{self, Bug};
use crate::compaction::idle_log;
use crate::compaction::pacing::Pacer;
use crate::compaction::reclaim;
use crate::compaction::scheduler;
use crate::compaction::set_aside::SetAside;
use crate::compaction::survey;
use crate::core::IdleLog;
use crate::core::changefeed::{DropRecord, Feed};
use crate::core::expiry_horizon::ExpiryHorizon;
use crate::core::group::GroupCommit;
use crate::core::publish::{Acks, Queue};
use crate::core::reservations::Reservations;
use crate::core::snapshot::SnapshotList;
use crate::core::space::Account;
use crate::core::watched_reads::WatchedReads;
use crate::core::{
    CommitState, Core, Gate, MAX_PRELOADED_TABLES, RECORD_BATCH, RECORD_DROP, Removals, Settings,
    TableCache, Trees, USUAL_MEMTABLE_BYTES, WorkState,
};
use crate::state_machine::state::{External, ExternalLog};
use crate::state_machine::wal_check;
use crate::table::cache::BlockCache;
use crate::table::memtable::{ChunkPool, Loader, Run};
use crate::tree::schedule_state::ScheduleState;
use crate::tree::version::set::VersionSet;
use crate::tree::version::{FileClass, Purger};
use crate::tree::{BlobSlot, TableFile, TableSlot, Tree};

/// Opens the database in `dir`.
pub(crate) fn open(env: Env, dir: &Path, options: Options) -> Result<Arc<Core>> {
    open_as(env, dir, options, None)
}

/// Opens the database in `dir` with an external log instead of its own WAL.
pub(crate) fn open_external(
    env: Env,
    dir: &Path,
    options: Options,
    log: Arc<dyn ExternalLog>,
) -> Result<Arc<Core>> {
    if options.read_only {
        let detail = "cannot open a replica's state machine read-only: turn read_only off";
        return Err(Error::InvalidArgument(detail.into()));
    }
    open_as(env, dir, options, Some(log))
}

fn open_as(
    env: Env,
    dir: &Path,
    options: Options,
    external: Option<Arc<dyn ExternalLog>>,
) -> Result<Arc<Core>> {
    let mut settings = Settings::new(options)?;
    let dir = &env.fs.resolve(dir)?;
    let started = env.clock.monotonic();
    let read_only = settings.given.read_only;
    if external.is_none() {
        directory::check(&*env.fs, dir)?;
    }
    let exists = env.fs.exists(&dir.join(filenames::CURRENT))?;
    if !exists && (read_only || !settings.given.create_if_missing) {
        let detail = format!("there is no database in {}", dir.display());
        return Err(Error::InvalidArgument(detail));
    }
    let mut lock = None;
    if read_only {
        lock = dir_lock::shared(&env, dir)?;
    }
    // Skip the ownership check for a cluster node, which has already checked its directory. There, a file without a
    // magic number is damaged rather than another program's.
    if external.is_none() {
        directory::check_owner(&*env.fs, dir)?;
    }
    if !read_only {
        lock = Some(create_and_lock(&env, dir)?);
    }
    if settings.memtable_bytes > USUAL_MEMTABLE_BYTES {
        settings = Settings::for_disk(settings.given, env.fs.space(dir)?.total)?;
    }
    let open = |lock: &mut Option<_>, is_full| {
        let environment = (env.clone(), external.clone());
        open_locked(environment, dir, settings.clone(), started, lock, is_full)
    };
    match open(&mut lock, false) {
        Err(error) if error.is_out_of_space() && !read_only => {
            release_ballast(&env, dir);
            open(&mut lock, true)
        }
        opened => opened,
    }
}

/// Removes the ballast, if there is one, to free disk space.
fn release_ballast(env: &Env, dir: &Path) {
    let removed = env.fs.remove_file(&dir.join(filenames::BALLAST));
    if removed.is_ok() {
        // Some file systems free the space only after a directory sync.
        let _ = env.fs.sync_dir(dir);
    }
}

/// Opens a database whose directory is locked, and takes `lock` on success. `is_full` means that an earlier attempt ran
/// out of space.
fn open_locked(
    (env, external): (Env, Option<Arc<dyn ExternalLog>>),
    dir: &Path,
    settings: Settings,
    started: Duration,
    lock: &mut Option<Box<dyn FileLock>>,
    is_full: bool,
) -> Result<Arc<Core>> {
    let read_only = settings.given.read_only;
    let cache = Arc::new(BlockCache::new(settings.cache_bytes as u64));
    let observer = Arc::new(Observer::default());
    let removals = Arc::new(Removals::new(env.clone()));
    let purger = purger(dir, &removals);
    let versions: VersionSet<TableSlot, BlobSlot> = if read_only {
        VersionSet::recover_read_only(env.clone(), dir, purger)?
    } else if is_full {
        VersionSet::open_on_full_disk(env.clone(), dir, purger)?
    } else {
        VersionSet::open(env.clone(), dir, purger)?
    };
    versions.check_files_exist()?;
    let is_replica_state = versions.applied().is_some();
    if external.is_none() && is_replica_state && directory::is_node(&*env.fs, dir)? {
        return Err(directory::node_dir_error(dir));
    }
    if external.is_none() && !read_only && is_replica_state {
        let detail = "this is a copy of a replica's state, which can only be opened read-only: \
                      use `firn export` and `firn import` to create a standalone database from it";
        return Err(Error::InvalidArgument(format!(
            "{}: {detail}",
            dir.display()
        )));
    }

    let chunks = ChunkPool::new(settings.memtable_bytes, Arc::clone(&env.exec));
    let mut trees = Trees::default();
    for (id, name) in versions.namespaces() {
        let levels = versions.current(id);
        let tree = Tree::new(id, name.into(), levels, Arc::clone(&chunks));
        trees.insert(Arc::new(tree));
    }
    let feed = Feed::default();
    let mut replay = Replay::new(&trees, &feed, &versions, &env.exec);
    let wal_dir = dir.join(filenames::WAL_DIR);
    let log_options = LogOptions {
        segment_bytes: settings.log_segment_bytes,
        mapped: settings.given.log_mapped,
        from: versions.log_start(),
        whole_from: versions.log_whole_from(),
        sync_filled: false,
        ..LogOptions::default()
    };
    let apply = |record: wal::Record<'_>| replay.apply(&wal_dir, &record);
    let mut env = env;
    let external = match external {
        Some(log) => Some(External::open(log, &mut env, dir, &versions)?),
        None => None,
    };
    let (log, report) = if external.is_some() {
        let wal_report = wal_check::check(&env, &wal_dir, &versions)?;
        remove_orphans(&env, dir, &versions)?;
        (None, wal_report)
    } else if read_only
        && (is_replica_state || log_options.from.is_none())
        && !env.fs.exists(&wal_dir)?
    {
        // A checkpoint that was never written to has all its data in SSTables.
        (None, wal::reader::ScanReport::default())
    } else if read_only {
        (
            None,
            wal::reader::scan(&*env.fs, &wal_dir, log_options.from, apply)?,
        )
    } else {
        let replayed = Log::replay(env.clone(), &wal_dir, log_options, apply)?;
        // Build the memtables in the background, to overlap with the disk I/O of opening the WAL.
        replay.finish_in_background();
        let (log, report) = replayed.open()?;
        remove_orphans(&env, dir, &versions)?;
        (Some(log), report)
    };
    replay.finish();
    let last_seqno = replay.last_seqno;
    let dropped = std::mem::take(&mut replay.dropped);
    drop(replay);
    let mut leaving = Vec::new();
    for id in dropped {
        if trees.get(id).is_none() {
            continue;
        }
        let dropped = if read_only {
            Ok(())
        } else {
            versions.drop_namespace(id, last_seqno)
        };
        match dropped {
            Err(error) if is_full && error.is_out_of_space() => {
                // The disk is too full to record the drop in the manifest, so do that later. The WAL has the drop
                // record, and is retained until then.
                leaving.extend(trees.get(id).cloned());
            }
            dropped => dropped?,
        }
        trees.remove(id);
    }
    for tree in &leaving {
        tree.set_dropped();
    }
    let tables = TableCache::within(env.fs.most_open_files());
    let core = Arc::new(Core {
        urgency: Urgency::default(),
        flush_urgency: Urgency::default(),
        collection_debt_bytes: AtomicU64::new(0),
        scans_want_cut: false.into(),
        commit_waits_for_disk: false.into(),
        pacer: Pacer::new(Arc::clone(&env.clock), settings.memtable_bytes as u64)
            .with_l0_trigger(settings.given.l0_compaction_trigger),
        external,
        expiry_horizon: ExpiryHorizon::new(Arc::clone(&env.clock)),
        env,
        dir: dir.to_path_buf(),
        observer,
        cache,
        log,
        versions,
        snapshots: SnapshotList::default(),
        trees: ArcSwap::from_pointee(trees),
        overview: ScheduleState::default(),
        namespace_change: Mutex::new(()),
        leaving: Mutex::new(leaving),
        checkpoint: Mutex::new(()),
        writers: GroupCommit::default(),
        reservations: Reservations::default(),
        watched_reads: WatchedReads::default(),
        commit: Mutex::new(CommitState {
            last_seqno,
            unpublished: Queue::default(),
        }),
        gate: Gate::default(),
        chunks,
        memtables_bytes: AtomicUsize::new(0),
        work: Mutex::new(WorkState::default()),
        jobs: AtomicUsize::new(0),
        work_done: Condvar::new(),
        removals,
        schedule: (!read_only).then_some(scheduler::schedule),
        acks: Acks::default(),
        feed,
        log_segment: AtomicU32::new(0),
        idle_log: IdleLog::default(),
        space: Account::default(),
        sync_armed: AtomicBool::new(false),
        disk_full: AtomicBool::new(false),
        closed: AtomicBool::new(false),
        trimmed_until_micros: AtomicU64::new(0),
        tables,
        lock: Mutex::new(lock.take()),
        poisoned: Mutex::new(None),
        job_panicked: AtomicBool::new(false),
        damaged: Mutex::default(),
        set_aside: SetAside::default(),
        settings,
    });
    core.tables.attach(&core);
    core.snapshots.number().set(last_seqno);
    if let Ok(log) = core.log() {
        core.feed.advance(log.synced());
        if !core.env.exec.is_stepped() {
            // Appends run under the commit lock. `Core::start_upkeep` submits the WAL's background jobs after that lock
            // is released.
            log.defer_jobs();
        }
    }
    core.recount_memtables();
    for tree in core.trees.load().iter() {
        // No record says which tombstones were dropped before this open. So conflict checks must treat all reads from
        // before it as changed.
        if !planted::is(Bug::HorizonLostInRestart) {
            tree.raise_horizon(last_seqno);
        }
        if !tree.state().levels.is_empty() {
            core.reshaped(tree);
        }
        for lsn in tree.needs_log_from() {
            core.overview.note_need(lsn, tree.id);
        }
        let memtable = &tree.state().active;
        if memtable.tombstone_count() > 0 || memtable.has_range_tombstones() {
            core.note_deletes(tree);
        }
    }
    for tree in core.leaving.lock().iter() {
        for lsn in tree.needs_log_from() {
            core.overview.note_need(lsn, tree.id);
        }
    }
    if !read_only {
        if core.log.is_some() {
            listen_to_syncs(&core)?;
            rotate_replayed_memtables(&core)?;
            idle_log::after_new_segment(&core, last_seqno);
        }
        if is_full {
            scheduler::disk_full(
                &core,
                "opening the database needed the space of the ballast",
            );
        }
        scheduler::room::measure(&core);
        scheduler::schedule(&core);
        open_tables(&core);
        reclaim::learn_expiry(&core);
        for tree in core.trees.load().iter() {
            survey::after_flush(&core, tree);
        }
    }
    let micros = core
        .env
        .clock
        .monotonic()
        .saturating_sub(started)
        .as_micros() as u64;
    core.observer.emit(Event::RecoveryEnd {
        records: report.records,
        log_bytes: report.bytes,
        torn_bytes: report.torn_bytes,
        micros,
    });
    Ok(core)
}

/// Locks the directory, creating it if necessary.
fn create_and_lock(env: &Env, dir: &Path) -> Result<Box<dyn firn_io::fs::FileLock>> {
    // If CURRENT exists, the directory's entry in its parent is already durable.
    if !env.fs.exists(&dir.join(filenames::CURRENT))? {
        env.fs.create_private_dir_durable(dir)?;
    }
    dir_lock::exclusive(env, dir)
}

/// Returns a purger, which removes files in the background once their last reader is gone.
fn purger(dir: &Path, removals: &Arc<Removals>) -> Purger {
    let (dir, removals) = (dir.to_path_buf(), Arc::clone(removals));
    Arc::new(move |id, class| {
        removals.add(match class {
            FileClass::Sstable => filenames::sstable_path(&dir, id),
            FileClass::Blob => filenames::blob_path(&dir, id),
        });
    })
}

/// Removes files that the manifest does not reference.
fn remove_orphans(env: &Env, dir: &Path, versions: &VersionSet<TableSlot, BlobSlot>) -> Result<()> {
    let live: BTreeSet<_> = versions.live_files().into_iter().collect();
    for entry in env.fs.list(dir)? {
        let orphan = match filenames::parse(&entry.name) {
            Some(FileKind::Sstable(id) | FileKind::Blob(id)) => !live.contains(&id),
            Some(FileKind::Manifest(id)) => !versions.needs_manifest(id),
            None => entry.name == filenames::CURRENT_TMP,
        };
        if orphan && !entry.is_dir {
            match env.fs.remove_file(&dir.join(&entry.name)) {
                // The previous instance may have removed the file concurrently.
                Err(error) if error.is_not_found() => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}

/// Schedules a flush of all memtables if their total size has reached the memtable size limit. Replaying the WAL can
/// load several times that limit.
fn rotate_replayed_memtables(core: &Core) -> Result<()> {
    if core.memtables_bytes.load(Ordering::Relaxed) < core.settings.memtable_bytes {
        return Ok(());
    }
    let commit = core.commit_lock();
    for tree in core.trees.load().iter() {
        core.rotate(&commit, tree)?;
    }
    Ok(())
}

/// Tables opened per background job, so that other jobs can run in between.
const TABLES_PER_JOB: usize = 4;

/// Opens tables in the background, upper levels first, so that the first reads need not open them.
fn open_tables(core: &Arc<Core>) {
    let trees = core.trees.load();
    let states: Vec<_> = trees.iter().map(|tree| tree.state()).collect();
    let level = |level| {
        states
            .iter()
            .flat_map(move |state| state.levels.files(level))
    };
    let files = (0..LEVELS).flat_map(level).take(MAX_PRELOADED_TABLES);
    open_table_batch(core, files.map(Arc::downgrade).collect());
}

/// Submits a job that opens the next few tables and resubmits itself. The references are weak, so compaction can remove
/// tables meanwhile.
fn open_table_batch(core: &Arc<Core>, mut files: VecDeque<Weak<TableFile>>) {
    if files.is_empty() {
        // All tables to preload are open. Check again for obsolete versions to compact, because only an open table
        // reveals that it has them.
        for tree in core.trees.load().iter() {
            survey::after_flush(core, tree);
        }
        return load_range_tombstones(core);
    }
    let weak = Arc::downgrade(core);
    let open = move || {
        let Some(core) = weak.upgrade() else { return };
        let batch: Vec<_> = files.drain(..files.len().min(TABLES_PER_JOB)).collect();
        for file in batch.iter().filter_map(Weak::upgrade) {
            match core.open_ahead([&file]) {
                Ok(true) => {}
                // Stop opening tables ahead, but still load the range tombstones.
                Ok(false) => {
                    files.clear();
                    break;
                }
                Err(error) => {
                    core.note_error(&error);
                    if matches!(error, Error::Io(_)) {
                        // Stop at the first I/O error: such errors can be slow, and each remaining table might hit one.
                        return;
                    }
                }
            }
        }
        if core.check_open().is_ok() {
            open_table_batch(&core, files);
        }
    };
    core.env.exec.submit(Priority::Low, Box::new(open));
}

/// Loads the range tombstones of all files, so that the data they cover can be dropped without reading it.
fn load_range_tombstones(core: &Arc<Core>) {
    let mut unloaded = VecDeque::new();
    for tree in core.trees.load().iter() {
        let levels = Arc::clone(&tree.state().levels);
        let has_ranges = |file: &&Arc<TableFile>| file.meta.range_tombstone_count > 0;
        let files = levels.all_files().map(|(_, file)| file).filter(has_ranges);
        unloaded.extend(files.map(|file| (tree.id, Arc::downgrade(file))));
    }
    load_range_batch(core, unloaded);
}

/// Submits a job that loads the range tombstones of the next few files and resubmits itself.
fn load_range_batch(core: &Arc<Core>, mut files: VecDeque<(NamespaceId, Weak<TableFile>)>) {
    if files.is_empty() {
        return scheduler::schedule(core);
    }
    let weak = Arc::downgrade(core);
    let load_job = move || {
        let Some(core) = weak.upgrade() else { return };
        for (id, file) in files.drain(..files.len().min(TABLES_PER_JOB)) {
            reclaim::know_ranges(&core, file.upgrade().iter());
            core.overview.look_at(id);
        }
        if core.check_open().is_ok() {
            load_range_batch(&core, files);
        }
    };
    core.env.exec.submit(Priority::Low, Box::new(load_job));
}

/// Notifies the commit path of every WAL fsync, on whichever thread it ran.
fn listen_to_syncs(core: &Arc<Core>) -> Result<()> {
    let weak = Arc::downgrade(core);
    core.log()?.set_sync_listener(Arc::new(move |result| {
        let Some(core) = weak.upgrade() else { return };
        match result {
            Ok(synced) => core.publish_synced(synced),
            Err(error) => {
                let error = core.poison(&error);
                core.fail_acks(&error);
            }
        }
    }));
    Ok(())
}

/// Replays WAL records into memtables.
struct Replay<'a> {
    trees: &'a Trees,
    feed: &'a Feed,
    /// Namespaces whose drop is in the log.
    dropped: Vec<NamespaceId>,
    /// The flushed sequence number of each namespace.
    flushed: BTreeMap<NamespaceId, SeqNo>,
    last_seqno: SeqNo,
    loaders: BTreeMap<NamespaceId, Loader>,
    exec: Arc<dyn Executor>,
    sorting: Arc<Sorting>,
    loading: Arc<Mutex<Option<Loading>>>,
}

/// The final step of replay: building the memtables from the sorted runs. A background job or the recovery thread runs
/// it, whichever comes first, and holds the `loading` lock until it is done.
struct Loading {
    loaders: BTreeMap<NamespaceId, Loader>,
    sorting: Arc<Sorting>,
}

impl Loading {
    /// Links all sorted runs into the memtables.
    fn run(self) {
        let mut sorted = self.sorting.finish();
        for (id, loader) in self.loaders {
            loader.finish(sorted.remove(&id).unwrap_or_default());
        }
    }
}

/// Runs of replayed entries, which background threads sort while recovery reads further records.
#[derive(Default)]
struct Sorting {
    state: Mutex<SortingState>,
    done: Condvar,
}

#[derive(Default)]
struct SortingState {
    /// Unsorted runs. The recovery thread also sorts them once it is idle, so replay does not depend on a free
    /// background thread.
    waiting: VecDeque<(NamespaceId, Run)>,
    running: usize,
    sorted: BTreeMap<NamespaceId, Vec<Run>>,
}

impl Sorting {
    /// Sorts one waiting run. Returns `false` if there is none.
    fn run(&self) -> bool {
        let mut state = self.state.lock();
        let Some((id, mut run)) = state.waiting.pop_front() else {
            return false;
        };
        state.running += 1;
        drop(state);
        run.sort();
        let mut state = self.state.lock();
        state.running -= 1;
        state.sorted.entry(id).or_default().push(run);
        drop(state);
        self.done.notify_all();
        true
    }

    /// Sorts the remaining runs, waits for those in progress, and returns all of them.
    fn finish(&self) -> BTreeMap<NamespaceId, Vec<Run>> {
        while self.run() {}
        let mut state = self.state.lock();
        while state.running > 0 {
            self.done.wait(&mut state);
        }
        std::mem::take(&mut state.sorted)
    }
}

impl<'a> Replay<'a> {
    fn new(
        trees: &'a Trees,
        feed: &'a Feed,
        versions: &VersionSet<TableSlot, BlobSlot>,
        exec: &Arc<dyn Executor>,
    ) -> Self {
        let flushed = trees
            .iter()
            .map(|t| (t.id, versions.flushed_seqno(t.id)))
            .collect();
        Self {
            trees,
            feed,
            dropped: Vec::new(),
            flushed,
            last_seqno: versions.last_seqno(),
            loaders: BTreeMap::new(),
            exec: Arc::clone(exec),
            sorting: Arc::default(),
            loading: Arc::default(),
        }
    }

    fn apply(&mut self, dir: &Path, record: &wal::Record<'_>) -> Result<()> {
        let damaged =
            |detail: &str| Error::corruption(dir, record.start.0, format!("log record: {detail}"));
        if record.kind == RECORD_DROP {
            let drop = DropRecord::decode(record.payload).map_err(damaged)?;
            self.feed
                .note_dropped(drop.namespace, drop.name.into(), record.start.segment());
            self.dropped.push(drop.namespace);
            if let Some(tree) = self.trees.get(drop.namespace) {
                // Retain this record while the manifest still lists the namespace.
                tree.note_record(record.start);
            }
            self.last_seqno = self.last_seqno.max(drop.seqno);
            return Ok(());
        }
        if record.kind != RECORD_BATCH {
            return Err(Error::UnsupportedFormat(format!(
                "log record of kind {} in {}",
                record.kind,
                dir.display()
            )));
        }
        let batch = BatchReader::new(record.payload).map_err(damaged)?;
        let mut seqno = batch.base;
        for operation in batch.operations() {
            let operation = operation.map_err(damaged)?;
            // Skip the operations of dropped namespaces.
            if let Some(tree) = self.trees.get(operation.namespace)
                && self
                    .flushed
                    .get(&tree.id)
                    .is_none_or(|&flushed| seqno > flushed)
            {
                tree.note_record(record.start);
                let (key, value) = (operation.key, operation.value);
                if operation.kind == Kind::RangeDelete {
                    tree.state().active.add_range_tombstone(key, value, seqno);
                } else {
                    self.load(tree, key, seqno, operation.kind, value);
                }
            }
            self.last_seqno = self.last_seqno.max(seqno);
            seqno.0 += 1;
        }
        Ok(())
    }

    /// Queues an entry for its memtable. Versions of a key may arrive in any order.
    fn load(&mut self, tree: &Tree, key: &[u8], seqno: SeqNo, kind: Kind, value: &[u8]) {
        let begin = || Loader::new(&tree.state().active);
        let loader = self.loaders.entry(tree.id).or_insert_with(begin);
        loader.push(key, seqno, kind, value);
        if let Some(run) = loader.take_run() {
            self.sorting.state.lock().waiting.push_back((tree.id, run));
            let sorting = Arc::clone(&self.sorting);
            let job = move || {
                sorting.run();
            };
            self.exec.submit(Priority::High, Box::new(job));
        }
    }

    /// Builds the memtables in the background. Called after the last record.
    fn finish_in_background(&mut self) {
        *self.loading.lock() = Some(Loading {
            loaders: std::mem::take(&mut self.loaders),
            sorting: Arc::clone(&self.sorting),
        });
        let loading = Arc::clone(&self.loading);
        let job = move || {
            let mut loading = loading.lock();
            if let Some(work) = loading.take() {
                work.run();
            }
        };
        self.exec.submit(Priority::High, Box::new(job));
    }

    /// Builds the memtables, or waits for the background job that is building them.
    fn finish(&mut self) {
        let mut loading = self.loading.lock();
        if let Some(work) = loading.take() {
            work.run();
        }
        let loaders = std::mem::take(&mut self.loaders);
        let sorting = Arc::clone(&self.sorting);
        Loading { loaders, sorting }.run();
    }
}
