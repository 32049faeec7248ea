//! The Raft state machine: applies log entries to the engine, deterministically on every node.
//!
//! The engine runs without a WAL (see [`firn_engine::state_machine`]). The Raft log covers its memtables, and its
//! manifest records the last flushed entry. Entries are applied one at a time, in order, and after a restart from the
//! entry after that one. The effect of an entry depends only on the entry and the preceding state: conditions are
//! evaluated here, from the leader's observations if it has made any, sequence numbers are counted, and time comes from
//! the timestamps that leaders wrote into the entries.
//!
//! The manifest stores the Raft metadata as of that entry, next to its position:
//!
//! ```text
//! metadata   version u8 (1) | entry of the membership: optional log id | membership
//!            version u8 (2) | receipts (bytes; see `receipts`) | metadata of version 1
//! ```
//!
//! The **format version** (see [`firn_engine::formats`]) is also raised by an entry. It is written to HOME before the
//! engine stores data that requires it, and to the manifest, through which snapshots carry it. Both copies may be ahead
//! of the last flushed entry. That is safe because only committed entries are applied.
//!
//! When its memtables are nearly full, the leader makes all nodes *rotate* theirs after the same flush marker (see
//! [`crate::command`]). Blob files are then identical on all nodes, and a lagging node needs only those it lacks. A
//! node also rotates on its own: if the leader's marker comes too late, for a snapshot that the last rotation does not
//! cover, and on close. Files are identical again from the next common rotation on.
//!
//! The **purge point** is the last flushed entry, up to which the Raft log may be discarded. Advancing it costs at most
//! one flush. On a full disk it still advances to the last successful flush.
//!
//! A [**snapshot**](crate::snapshot) has the engine's files as of one entry, preferably that of the last rotation. It
//! is created on demand and is immutable. It is released after a period without transfers, since it pins deleted
//! files. Installation creates a new state directory, switches to it (see [`crate::data_dir`]) and opens it.
//! The old state is closed and removed, so its readers get an error. New readers get the new state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use firn_common::tasks;
use firn_common::wire::Wire as _;
use firn_engine::batch::Requirement;
use firn_engine::feed::Committed;
use firn_engine::version::edit::Applied;
use firn_engine::version::set::VersionSet;
use firn_engine::{
    Applier, Db, ExternalLog, Headroom, LogSpace, Options, PinnedView, ScanOptions, SeqNo, formats,
    verify_dir,
};
use firn_io::Env;
use firn_io::codec::{Reader, put_bytes, put_u8};
use firn_io::exec::{Executor, Priority};
use firn_io::fs::{Fs, copy};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::sleep;
use xxhash_rust::xxh3::Xxh3;

use crate::change_index::ChangeIndex;
use crate::codec::{decode_all, get_option, put_option};
use crate::command::{Command, is_comparison_marker};
use crate::condition_keys;
use crate::data_dir::DataDir;
use crate::error::{Error, Result};
use crate::index_marks::Coverage;
use crate::log_store::{LogStore, LogStoreOptions};
use crate::message::SnapshotMeta;
use crate::outcome::Outcome;
use crate::planted::{self, Bug};
use crate::receipts::{Label, Receipts};
use crate::shard::apply::ShardApplier;
use crate::shard::{Fence, ShardState, ShardView};
use crate::snapshot::Snapshot;
use crate::types::{Entry, LogId, Membership, NodeId, Payload, Vote};

const METADATA_VERSION: u8 = 1;
const METADATA_WITH_RECEIPTS: u8 = 2;

/// Interval between retries while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The number of recent terms whose first entry is remembered, for detecting a diverged history.
const MAX_TERM_STARTS: usize = 32;

/// Prefix of the error for a corrupt snapshot. A sender that receives it verifies its own copy.
pub(crate) const DAMAGED_SNAPSHOT: &str = "a damaged snapshot";

/// The failure of a node that is about to discard its data.
const MUST_DISCARD: &str = "this node is too far behind for the leader's log, and its disk has no room for a snapshot \
                            beside its outdated data, so it discards that data";

/// Called for every entry after it is applied and before readers and writers get their replies.
pub type ApplyListener = Arc<dyn Fn(&Entry, &[Outcome]) + Send + Sync>;

/// The engine's handle to the Raft log. It is created before the log is open.
#[derive(Default, derive_more::Debug)]
#[debug("LogLink")]
pub(crate) struct LogLink {
    store: OnceLock<LogStore>,
    /// The receipts as of the last applied entry. They change only under the engine's commit lock.
    receipts: Mutex<Receipts>,
    /// Which writes get index marks, as of the last applied entry. It changes only under the engine's commit lock.
    coverage: Mutex<Coverage>,
    /// The index of changes for watches. Unset in offline tools, and if the options retain no changes.
    change_index: OnceLock<Arc<ChangeIndex>>,
}

impl LogLink {
    /// Connects the opened log.
    pub(crate) fn set_log(&self, store: LogStore) {
        // Called only once, while the node opens.
        let _ = self.store.set(store);
    }
}

impl ExternalLog for LogLink {
    fn sync_to(&self, index: u64) -> firn_io::Result<()> {
        if planted::is(Bug::FlushAhead) {
            return Ok(());
        }
        // Nothing is applied, and so nothing flushed, before the log is open.
        let store = self.store.get();
        store.map_or(Ok(()), |store| store.sync_to(index))?;
        if let Some(change_index) = self.change_index.get() {
            change_index.save(index);
        }
        Ok(())
    }

    fn flushed(&self, _applied: Applied) {
        // The log is purged only through `StateMachine::advance_purge_point_async`.
    }

    fn state_to_flush(&self, owner: &Arc<[u8]>) -> Arc<[u8]> {
        if let Some(change_index) = self.change_index.get() {
            change_index.rotate();
        }
        let receipts = self.receipts.lock();
        if receipts.is_unused() {
            return Arc::clone(owner);
        }
        let mut out = vec![METADATA_WITH_RECEIPTS];
        put_bytes(&mut out, &receipts.to_bytes());
        out.extend_from_slice(split_receipts(owner).1);
        out.into()
    }

    fn oldest_change(&self) -> Option<SeqNo> {
        Some(self.change_index.get()?.oldest())
    }

    fn read_changes(&self, from: SeqNo, skips_copies: bool) -> firn_io::Result<Vec<Committed>> {
        match self.change_index.get() {
            Some(change_index) => change_index.read(from, skips_copies),
            None => Ok(Vec::new()),
        }
    }
}

/// The encoded receipts in the manifest's metadata, if it has any, and the rest.
fn split_receipts(metadata: &[u8]) -> (Option<&[u8]>, &[u8]) {
    let mut r = Reader::new(metadata);
    if r.u8() == Some(METADATA_WITH_RECEIPTS)
        && let Some(receipts) = r.bytes()
    {
        return (Some(receipts), r.rest());
    }
    (None, metadata)
}

fn position(id: LogId) -> Applied {
    Applied {
        term: id.term,
        index: id.index,
    }
}

fn log_id(applied: Applied) -> LogId {
    LogId {
        term: applied.term,
        index: applied.index,
    }
}

/// The Raft metadata as of an entry: the membership and the entry that set it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RaftMetadata {
    pub(crate) membership_id: Option<LogId>,
    pub(crate) membership: Membership,
}

impl RaftMetadata {
    pub(crate) fn encode(&self) -> Arc<[u8]> {
        let mut out = Vec::new();
        put_u8(&mut out, METADATA_VERSION);
        put_option(&mut out, self.membership_id.as_ref(), |out, id| id.put(out));
        self.membership.put(&mut out);
        out.into()
    }

    /// Empty input means that no entry was ever applied.
    fn decode(dir: &Path, bytes: &[u8]) -> Result<Self> {
        let (_, bytes) = split_receipts(bytes);
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let metadata = decode_all("applied state", bytes, |r| {
            if r.u8()? != METADATA_VERSION {
                return None;
            }
            Some(Self {
                membership_id: get_option(r, LogId::get)?,
                membership: Membership::get(r)?,
            })
        });
        let damaged = |error| firn_io::Error::corruption(dir, 0, format!("manifest: {error}"));
        Ok(metadata.map_err(damaged)?)
    }
}

/// Wakes tasks that wait for an entry to be applied.
#[derive(Debug, Default)]
pub(crate) struct AppliedWatch(Mutex<AppliedWatchState>);

#[derive(Debug, Default)]
struct AppliedWatchState {
    applied: Option<u64>,
    next: u64,
    waiting: BTreeMap<(u64, u64), oneshot::Sender<()>>,
}

impl AppliedWatch {
    fn set(&self, index: u64) {
        let mut watched = self.0.lock();
        watched.applied = watched.applied.max(Some(index));
        let later = watched.waiting.split_off(&(index + 1, 0));
        let ready = std::mem::replace(&mut watched.waiting, later);
        drop(watched);
        for (_, sender) in ready {
            // The waiter may have been cancelled.
            let _ = sender.send(());
        }
    }

    /// Whether the entry is applied.
    pub(crate) fn is_applied(&self, index: u64) -> bool {
        self.0.lock().applied >= Some(index)
    }

    /// Returns a receiver that completes when the entry is applied, or `None` if it already is.
    pub(crate) fn wait(&self, index: u64) -> Option<oneshot::Receiver<()>> {
        let mut watched = self.0.lock();
        if watched.applied >= Some(index) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let id = watched.next;
        watched.next += 1;
        watched.waiting.insert((index, id), sender);
        Some(receiver)
    }
}

struct Opened {
    data_dir: DataDir,
    applier: Arc<Applier>,
    metadata: RaftMetadata,
    applied: Option<LogId>,
    /// The purge point last reported to Raft.
    purge_point: Option<SnapshotMeta>,
    /// The last outgoing snapshot, cached for reuse.
    snapshot: Option<Snapshot>,
    /// Set if an entry or an installation failed, or a snapshot was corrupt. The state must not be used afterwards.
    failed: Option<String>,
    /// Set if the state is to be discarded, in favor of a snapshot that ends at this entry.
    planned_floor: Option<LogId>,
    /// Whether an entry was applied since opening. Used only by an injected bug.
    has_applied: bool,
    /// The first entry that this process has applied in each of the latest terms.
    term_starts: Vec<LogId>,
    /// The contents as of the last comparison marker, and the monotonic time at which they were pinned.
    marked_view: Option<(LogId, PinnedView, Duration)>,
}

struct Shared {
    env: Env,
    options: Options,
    link: Arc<LogLink>,
    db: ArcSwap<Db>,
    fence: Fence,
    opened: Mutex<Opened>,
    watch: AppliedWatch,
    /// See [`StateMachine::rotation_due`]. 0 if no rotation is due.
    rotation_due: AtomicU64,
    /// See [`StateMachine::time_ms`] and [`StateMachine::may_expire`].
    time_ms: AtomicU64,
    may_expire: AtomicBool,
    /// See [`StateMachine::next_expiry_ms`].
    next_expiry_ms: AtomicU64,
    format_version: AtomicU16,
    /// Whether to retry on a full disk. Off during startup, when the node exits with an error instead.
    retry_on_full_disk: AtomicBool,
    /// Serializes snapshot creation.
    snapshots: Arc<tokio::sync::Mutex<()>>,
    listener: Option<ApplyListener>,
    /// The listener of the engine, which is passed on to each database that a snapshot installs.
    engine_listener: Mutex<Option<Arc<dyn firn_engine::EventListener>>>,
    /// The number of write stalls, and their total duration in microseconds.
    stalls: Mutex<(u64, u64)>,
}

impl Shared {
    fn publish_time(&self, applier: &Applier) {
        self.time_ms.store(applier.time_ms(), Ordering::Release);
        let may_expire = applier.may_expire();
        self.may_expire.store(may_expire, Ordering::Release);
        let next_expiry_ms = applier.next_expiry_ms().unwrap_or(u64::MAX);
        self.next_expiry_ms.store(next_expiry_ms, Ordering::Release);
    }
}

/// The Raft state machine. Cheap to clone; all clones share one state.
#[derive(Clone, derive_more::Debug)]
#[debug("StateMachine")]
pub(crate) struct StateMachine {
    shared: Arc<Shared>,
}

/// An opened engine, with the log position and Raft metadata from its manifest.
struct State {
    db: Db,
    applier: Applier,
    applied: Option<LogId>,
    metadata: RaftMetadata,
    shard: Option<Arc<ShardState>>,
}

fn open_state(env: &Env, dir: &Path, options: &Options, link: &Arc<LogLink>) -> Result<State> {
    let log = Arc::clone(link) as Arc<dyn ExternalLog>;
    let (db, applier) = Db::open_external(env.clone(), dir, options.clone(), log)?;
    let (applied, metadata) = applier.applied();
    let damaged = || firn_io::Error::corruption(dir, 0, "manifest: cannot decode the receipts");
    *link.receipts.lock() = match split_receipts(&metadata).0 {
        Some(encoded) => Receipts::from_bytes(encoded).ok_or_else(damaged)?,
        None => Receipts::default(),
    };
    *link.coverage.lock() = Coverage::load(&db)?;
    Ok(State {
        metadata: RaftMetadata::decode(dir, &metadata)?,
        applied: applied.map(log_id),
        shard: ShardState::load(&db)?.map(Arc::new),
        db,
        applier,
    })
}

impl RaftMetadata {
    fn into_meta(self, last: Option<LogId>) -> SnapshotMeta {
        SnapshotMeta {
            last,
            membership_id: self.membership_id,
            membership: self.membership,
        }
    }
}

/// Reads the format version of a closed database.
fn format_version_of(env: &Env, dir: &Path) -> Result<u16> {
    let versions = VersionSet::<(), ()>::recover_read_only(env.clone(), dir, Arc::new(|_, _| ()))?;
    Ok(versions.format_level())
}

impl StateMachine {
    /// Opens the current state of `data_dir`.
    pub(crate) fn open(
        env: Env,
        mut data_dir: DataDir,
        options: Options,
        link: Arc<LogLink>,
        listener: Option<ApplyListener>,
    ) -> Result<Self> {
        let state = open_state(&env, &data_dir.state_dir(), &options, &link)?;
        // HOME and the manifest can differ after a crash, or if the database was upgraded while standalone.
        data_dir.upgrade(state.db.format_level())?;
        state
            .applier
            .raise_format_level(data_dir.format_version())?;
        let format_version = AtomicU16::new(data_dir.format_version());
        let watch = AppliedWatch::default();
        if let Some(applied) = state.applied {
            watch.set(applied.index);
        }
        let time_ms = AtomicU64::new(state.applier.time_ms());
        let may_expire = AtomicBool::new(state.applier.may_expire());
        let next_expiry_ms = AtomicU64::new(state.applier.next_expiry_ms().unwrap_or(u64::MAX));
        // Right after opening, everything applied is flushed.
        let purge_point = state.applied.is_some();
        let purge_point = purge_point.then(|| state.metadata.clone().into_meta(state.applied));
        let opened = Opened {
            data_dir,
            applier: Arc::new(state.applier),
            metadata: state.metadata,
            applied: state.applied,
            purge_point,
            snapshot: None,
            failed: None,
            planned_floor: None,
            has_applied: false,
            term_starts: Vec::new(),
            marked_view: None,
        };
        let fence = Fence::default();
        drop(fence.publish(state.shard));
        let shared = Shared {
            fence,
            env,
            options,
            link,
            db: ArcSwap::from_pointee(state.db),
            opened: Mutex::new(opened),
            watch,
            rotation_due: AtomicU64::new(0),
            time_ms,
            may_expire,
            next_expiry_ms,
            format_version,
            retry_on_full_disk: AtomicBool::new(false),
            snapshots: Arc::default(),
            listener,
            engine_listener: Mutex::default(),
            stalls: Mutex::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Opens the Raft log and connects it to the engine. The state may be ahead of the log only after a snapshot
    /// installation or an adoption. The log is then emptied and purged up to the state's entry.
    pub(crate) fn open_log(
        &self,
        env: Env,
        node: NodeId,
        options: &LogStoreOptions,
    ) -> Result<LogStore> {
        let mut data_dir = self.shared.opened.lock().data_dir.clone();
        let applied = self.applied();
        let is_installed = applied.is_some() && applied == data_dir.installed();
        let required_position = applied.filter(|_| !is_installed);
        let carried_vote = data_dir.vote_of_discarded_log();
        if carried_vote.is_some() {
            data_dir.erase_log()?;
        }
        let log = LogStore::open(env, &data_dir.log_dir(), node, required_position, options)?;
        if let Some(vote) = carried_vote {
            // The sync below reports any failure of this write.
            log.save_vote(vote, Box::new(|_| {}))?;
        }
        if data_dir.floor().is_some() {
            log.sync()?;
            data_dir.accept_log(log.bounds().1)?;
            self.shared.opened.lock().data_dir = data_dir;
        }
        if let Some(applied) = applied.filter(|_| is_installed)
            && log.id_at(applied.index) != Some(applied)
            && log.bounds().0 < Some(applied)
        {
            // The snapshot supersedes all entries in the log.
            log.truncate_after(None)?;
            log.purge(applied)?;
        }
        self.shared.link.set_log(log.clone());
        Ok(log)
    }

    /// Lets watches read `log`, unless the options retain no changes. Call it before an entry is applied.
    pub(crate) fn open_change_index(&self, log: &LogStore) {
        let Shared {
            env, options, link, ..
        } = &*self.shared;
        let data_dir = self.shared.opened.lock().data_dir.clone();
        if options.changefeed_bytes == 0 {
            // A leftover costs only space, and the next start removes it.
            let _ = data_dir.remove_change_index();
            return;
        }
        let flushed = self.db().last_seqno();
        let open = || {
            Arc::new(ChangeIndex::open(
                &env.fs,
                &data_dir,
                options,
                log.clone(),
                flushed,
            ))
        };
        link.change_index.get_or_init(open);
    }

    pub(crate) fn change_index(&self) -> Option<&Arc<ChangeIndex>> {
        self.shared.link.change_index.get()
    }

    /// The current database, for reads. Installing a snapshot replaces it.
    pub(crate) fn db(&self) -> Db {
        Db::clone(&self.shared.db.load())
    }

    /// Direct access to the engine's applier, for an offline recovery. The state machine does not see changes made
    /// through it, so it must be closed afterwards.
    pub(crate) fn applier(&self) -> Arc<Applier> {
        Arc::clone(&self.shared.opened.lock().applier)
    }

    /// The state of the shard, if the cluster is one.
    #[inline]
    pub(crate) fn fence(&self) -> &Fence {
        &self.shared.fence
    }

    /// The data and the state of the shard as of one entry.
    pub(crate) fn shard_view(&self) -> Option<ShardView> {
        self.shared.fence.view(|| self.db())
    }

    /// The last entry that was applied.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.shared.opened.lock().applied
    }

    /// Detects a gap: returns the entry that would be skipped if `id` were applied next, provided that the log has it.
    pub(crate) fn skipped_before(&self, id: LogId) -> Option<LogId> {
        let next = self.applied()?.index + 1;
        let log = self.shared.link.store.get().filter(|_| next < id.index)?;
        log.id_at(next)
    }

    /// The applied membership, with the ID of the entry that set it.
    pub(crate) fn membership(&self) -> (Option<LogId>, Membership) {
        let opened = self.shared.opened.lock();
        (
            opened.metadata.membership_id,
            opened.metadata.membership.clone(),
        )
    }

    /// The cluster time of the applied entries, in Unix milliseconds. Does not block while an entry is being applied.
    pub(crate) fn time_ms(&self) -> u64 {
        self.shared.time_ms.load(Ordering::Acquire)
    }

    /// The format version.
    pub(crate) fn format_version(&self) -> u16 {
        self.shared.format_version.load(Ordering::Acquire)
    }

    /// No applied value expires before this time, in Unix milliseconds. Does not block while an entry is being applied.
    pub(crate) fn next_expiry_ms(&self) -> u64 {
        self.shared.next_expiry_ms.load(Ordering::Acquire)
    }

    /// Whether any value may have an expiry. Does not block while an entry is being applied.
    pub(crate) fn may_expire(&self) -> bool {
        self.shared.may_expire.load(Ordering::Acquire)
    }

    /// The directories of the current state and of the incoming snapshot.
    pub(crate) fn dirs(&self) -> (PathBuf, PathBuf) {
        let opened = self.shared.opened.lock();
        (opened.data_dir.state_dir(), opened.data_dir.incoming())
    }

    pub(crate) fn watch(&self) -> &AppliedWatch {
        &self.shared.watch
    }

    /// Applies an entry. Calls must not overlap, but status queries may run concurrently. Any error except
    /// [`Error::DiskFull`] is fatal: the node must stop, and retries the entry after a restart.
    pub(crate) fn apply(&self, entry: &Entry) -> Result<Vec<Outcome>> {
        let shared = &*self.shared;
        let (applier, before, apply_twice) = {
            let opened = &mut *shared.opened.lock();
            if let Some(failed) = &opened.failed {
                return Err(Error::Failed(failed.clone()));
            }
            let has_applied = std::mem::replace(&mut opened.has_applied, true);
            let apply_twice = planted::is(Bug::DoubleApply) && !has_applied;
            let is_change = matches!(entry.payload, Payload::Membership(_));
            let metadata = if is_change {
                opened.metadata.clone()
            } else {
                RaftMetadata::default()
            };
            (Arc::clone(&opened.applier), metadata, apply_twice)
        };
        if apply_twice {
            apply(&applier, shared, &before, entry, |_| Ok(()))?;
        }
        let applied = apply(&applier, shared, &before, entry, |format_version| {
            self.raise_format_version(format_version)
        });
        let opened = &mut *shared.opened.lock();
        let (outcomes, metadata) = match applied {
            Ok(applied) => applied,
            // Nothing was changed, so the entry can be retried.
            Err(Error::DiskFull) => return Err(Error::DiskFull),
            Err(error) => {
                opened.failed = Some(format!("entry {}: {error}", entry.id));
                return Err(error);
            }
        };
        if let Some(metadata) = metadata {
            opened.metadata = metadata;
        }
        debug_assert!(
            opened
                .applied
                .is_none_or(|last| last.index < entry.id.index && last.term <= entry.id.term),
            "entry {} does not follow {:?}",
            entry.id,
            opened.applied
        );
        opened.applied = Some(entry.id);
        if opened.term_starts.last().map(|id| id.term) != Some(entry.id.term) {
            if opened.term_starts.len() == MAX_TERM_STARTS {
                opened.term_starts.remove(0);
            }
            opened.term_starts.push(entry.id);
        }
        if matches!(&entry.payload, Payload::Command(bytes) if is_comparison_marker(bytes)) {
            let db = shared.db.load();
            // Pin no view while a file is damaged, because the view would block the file's repair.
            let view = db.damaged_files().is_empty().then(|| db.pin_view());
            opened.marked_view = view.map(|view| (entry.id, view, shared.env.clock.monotonic()));
        }
        shared.publish_time(&opened.applier);
        shared
            .format_version
            .store(opened.data_dir.format_version(), Ordering::Release);
        let last_rotation = opened.applier.nearly_full();
        let due = last_rotation.map_or(0, |last| {
            last.map_or(1, |last| last.index.saturating_add(2))
        });
        shared.rotation_due.store(due, Ordering::Relaxed);
        if let Some(listener) = &shared.listener {
            listener(entry, &outcomes);
        }
        shared.watch.set(entry.id.index);
        Ok(outcomes)
    }

    /// The first entry that this process has applied in each recent term. These entries are committed, and may have
    /// been purged from the log.
    pub(crate) fn term_starts(&self) -> Vec<LogId> {
        self.shared.opened.lock().term_starts.clone()
    }

    /// Adds the [`StateMachine::term_starts`] that an earlier process saved. Ignores those beyond the last applied
    /// entry.
    pub(crate) fn remember_term_starts(&self, earlier: &[LogId]) {
        let opened = &mut *self.shared.opened.lock();
        let Some(applied) = opened.applied else {
            return;
        };
        let precedes = |id: &&LogId| id.index <= applied.index && id.term <= applied.term;
        let starts = &mut opened.term_starts;
        starts.extend(earlier.iter().filter(precedes));
        starts.sort_unstable();
        starts.dedup_by_key(|id| id.term);
        starts.drain(..starts.len().saturating_sub(MAX_TERM_STARTS));
    }

    /// Takes the view of the database that was pinned at the comparison marker `marker`. `None` unless that is the
    /// latest marker and its view is still held.
    pub(crate) fn take_marked_view(&self, marker: LogId) -> Option<PinnedView> {
        let mut opened = self.shared.opened.lock();
        let (_, view, _) = opened.marked_view.take_if(|(id, ..)| *id == marker)?;
        Some(view)
    }

    /// Releases the contents as of the last comparison marker, if nobody has asked for them within `max_age`.
    pub(crate) fn release_marked_view(&self, max_age: Duration) {
        let now = self.shared.env.clock.monotonic();
        let mut opened = self.shared.opened.lock();
        let unused = opened.marked_view.take_if(|(.., at)| now > *at + max_age);
        drop(opened);
        drop(unused);
    }

    /// Durably raises the format version, before data that requires it can be stored.
    fn raise_format_version(&self, format_version: u16) -> Result<()> {
        if let Some(detail) = formats::unknown(format_version) {
            return Err(Error::Failed(format!("the cluster was upgraded: {detail}")));
        }
        let opened = &mut *self.shared.opened.lock();
        let raised = opened.data_dir.upgrade(format_version);
        let raised = raised.and_then(|()| Ok(opened.applier.raise_format_level(format_version)?));
        let should_retry = self.shared.retry_on_full_disk.load(Ordering::Relaxed);
        raised.map_err(|error| {
            if should_retry && error.is_out_of_space() {
                Error::DiskFull
            } else {
                error
            }
        })
    }

    /// Like [`StateMachine::apply`], but applies an entry above `inline_bytes` on `compute`, and one that needs the
    /// disk on one of the engine's threads. Retries an upgrade on a full disk.
    pub(crate) async fn apply_async(
        &self,
        mut entry: Entry,
        compute: &dyn Executor,
        inline_bytes: usize,
    ) -> Result<Vec<Outcome>> {
        let is_large =
            matches!(&entry.payload, Payload::Command(bytes) if bytes.len() > inline_bytes);
        if is_large {
            let apply = move |machine: &Self| {
                if machine.needs_disk(&entry) {
                    return Ok(Err(entry));
                }
                machine.apply(&entry).map(Ok)
            };
            entry = match self.run_on(compute, Priority::High, apply).await? {
                Ok(outcomes) => return Ok(outcomes),
                Err(entry) => entry,
            };
        }
        if is_large || self.needs_disk(&entry) {
            let apply = move |machine: &Self| {
                condition_keys::prefetch(&machine.db(), unobserved_conditions(&entry).iter());
                machine.apply(&entry)
            };
            return self.in_background(Priority::High, apply).await;
        }
        loop {
            match self.apply(&entry) {
                // The format version must be durable before any later entry is applied.
                Err(Error::DiskFull) => sleep(DISK_FULL_RETRY_INTERVAL).await,
                applied => return applied,
            }
        }
    }

    /// Whether an entry has to read a key that is not in memory.
    fn needs_disk(&self, entry: &Entry) -> bool {
        let db = self.shared.db.load();
        let conditions = unobserved_conditions(entry);
        conditions
            .iter()
            .any(|required| condition_keys::try_read(&db, required).is_none())
    }

    /// Whether the flush backlog is so large that the next entry should wait.
    pub(crate) fn must_wait(&self) -> bool {
        self.shared.opened.lock().applier.must_wait()
    }

    /// Whether writes must wait for a flush: the memtables are full, and the flush has not failed.
    pub(crate) fn is_waiting_for_flush(&self) -> bool {
        self.must_wait() && !self.is_out_of_space() && self.flush_error().is_none()
    }

    /// See [`Applier::sustainable_rate`].
    pub(crate) fn sustainable_rate(&self) -> Option<u64> {
        self.shared.opened.lock().applier.sustainable_rate()
    }

    /// Adds `waited` to the time that writes have stalled on the disk. Set `is_new` on the first call of a stall, so
    /// that each stall is counted once.
    pub(crate) fn record_stall(&self, is_new: bool, waited: std::time::Duration) {
        let (count, micros) = &mut *self.shared.stalls.lock();
        *count += u64::from(is_new);
        *micros += waited.as_micros() as u64;
    }

    /// The number of write stalls, and their total duration in microseconds.
    pub(crate) fn stalls(&self) -> (u64, u64) {
        *self.shared.stalls.lock()
    }

    /// Sets the listener of the current database and of all later ones.
    pub(crate) fn set_engine_listener(&self, listener: Arc<dyn firn_engine::EventListener>) {
        let mut stored = self.shared.engine_listener.lock();
        self.db().set_listener(Arc::clone(&listener));
        *stored = Some(listener);
    }

    /// Starts a background flush of all applied entries.
    pub(crate) fn flush_soon(&self) -> Result<bool> {
        let applier = Arc::clone(&self.shared.opened.lock().applier);
        Ok(applier.flush_soon()?)
    }

    /// If a memtable rotation will soon be needed (see [`Applier::nearly_full`]), returns a token that changes with
    /// each rotation. Does not block while an entry is being applied.
    pub(crate) fn rotation_due(&self) -> Option<u64> {
        let due = self.shared.rotation_due.load(Ordering::Relaxed);
        (due > 0).then_some(due)
    }

    /// Why the last flush failed, see [`Applier::flush_error`].
    pub(crate) fn flush_error(&self) -> Option<String> {
        self.shared.opened.lock().applier.flush_error()
    }

    /// Whether file writes are failing for lack of space, see [`Applier::is_short_of_room`].
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.shared.opened.lock().applier.is_short_of_room()
    }

    /// See [`Applier::is_log_scarce`].
    pub(crate) fn is_log_scarce(&self) -> bool {
        self.shared.opened.lock().applier.is_log_scarce()
    }

    /// Whether the disk is known to be full, see [`Applier::is_disk_full`].
    pub(crate) fn is_disk_full(&self) -> bool {
        self.shared.opened.lock().applier.is_disk_full()
    }

    /// Whether a memtable rotation would free space, see [`Applier::wants_cut`].
    pub(crate) fn wants_rotation(&self) -> bool {
        let applier = Arc::clone(&self.shared.opened.lock().applier);
        applier.wants_cut()
    }

    /// Whether the log should stop accepting entries, see [`Applier::is_overfull`].
    pub(crate) fn is_overfull(&self) -> bool {
        self.shared.opened.lock().applier.is_overfull()
    }

    /// Measures the disk. Blocks.
    pub(crate) fn poll_disk(&self, log: LogSpace, log_is_out_of_space: bool) -> Headroom {
        let applier = Arc::clone(&self.shared.opened.lock().applier);
        if log_is_out_of_space {
            applier.note_disk_full("the Raft log is out of disk space");
        }
        applier.measure_space(log)
    }

    /// Called once the node has started. From then on a full disk causes a retry instead of an error.
    pub(crate) fn enable_disk_full_retry(&self) {
        self.shared
            .retry_on_full_disk
            .store(true, Ordering::Relaxed);
    }

    /// The purge point: the log is not needed up to this entry.
    pub(crate) fn purge_point(&self) -> Option<SnapshotMeta> {
        self.shared.opened.lock().purge_point.clone()
    }

    /// Flushes and advances the purge point. On a full disk it advances to the last successful flush. Blocks.
    fn advance_purge_point(&self) -> Result<SnapshotMeta> {
        let (applier, dir, before) = {
            let opened = self.shared.opened.lock();
            let before = opened
                .purge_point
                .as_ref()
                .and_then(|purge_point| purge_point.last);
            (
                Arc::clone(&opened.applier),
                opened.data_dir.state_dir(),
                before,
            )
        };
        match applier.flush_after(before.map(position)) {
            Err(error) if !error.is_out_of_space() => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        let (applied, metadata) = applier.flushed();
        let purge_point = RaftMetadata::decode(&dir, &metadata)?.into_meta(applied.map(log_id));
        let opened = &mut *self.shared.opened.lock();
        // Another state may have been installed meanwhile.
        if opened
            .purge_point
            .as_ref()
            .and_then(|purge_point| purge_point.last)
            < purge_point.last
        {
            opened.purge_point = Some(purge_point);
        }
        Ok(opened.purge_point.clone().unwrap_or_default())
    }

    /// Runs [`StateMachine::advance_purge_point`] on a background thread.
    pub(crate) async fn advance_purge_point_async(&self) -> Result<SnapshotMeta> {
        self.in_background(Priority::Low, Self::advance_purge_point)
            .await
    }

    /// Returns a snapshot that includes entry `wanted`, reusing the cached one if possible. Blocks.
    fn make_snapshot(&self, wanted: Option<LogId>) -> Result<Snapshot> {
        let shared = &*self.shared;
        let opened = shared.opened.lock();
        let applier = Arc::clone(&opened.applier);
        let snapshots = opened.data_dir.snapshots();
        let state_dir = opened.data_dir.state_dir();
        let at = opened.applied;
        let before = opened.snapshot.clone();
        drop(opened);
        if let Some(before) = before.filter(|before| before.meta.last >= wanted) {
            return Ok(before);
        }
        // The directory is named after the last applied entry. The snapshot may end earlier.
        let at = at.unwrap_or_default();
        shared.env.fs.create_dir_durable(&snapshots)?;
        let mut number = 0;
        let dir = loop {
            // A snapshot that awaits removal may still have this name.
            let dir = snapshots.join(format!("{}-{}-{number}", at.term, at.index));
            if !shared.env.fs.exists(&dir)? {
                break dir;
            }
            number += 1;
        };
        let (applied, metadata) = applier.checkpoint(&dir, wanted.map(position))?;
        let metadata = RaftMetadata::decode(&dir, &metadata)?;
        let meta = metadata.into_meta(applied.map(log_id));
        let snapshot = Snapshot::made(shared.env.clone(), dir, state_dir, meta)?;
        shared.opened.lock().snapshot = Some(snapshot.clone());
        Ok(snapshot)
    }

    /// Runs [`StateMachine::make_snapshot`] on a background thread. Concurrent callers share the snapshot.
    pub(crate) async fn snapshot_with(&self, wanted: Option<LogId>) -> Result<Snapshot> {
        let exclusive = Arc::clone(&self.shared.snapshots).lock_owned().await;
        let make = move |machine: &Self| {
            // Move the lock into the job, which keeps running if this future is dropped.
            let _exclusive = exclusive;
            machine.make_snapshot(wanted)
        };
        self.in_background(Priority::Low, make).await
    }

    /// Releases the cached snapshot. Its files are removed when its last transfer ends.
    pub(crate) fn release_snapshot(&self) {
        let snapshot = self.shared.opened.lock().snapshot.take();
        drop(snapshot);
    }

    /// Replaces the state with a snapshot. Blocks on file I/O.
    fn install_now(&self, snapshot: &Snapshot) -> Result<()> {
        let shared = &*self.shared;
        let mut data_dir = shared.opened.lock().data_dir.clone();
        let partial = data_dir.begin_state()?;
        if planted::is(Bug::HalfInstall) {
            data_dir.switch(snapshot.meta.last)?;
            move_files(snapshot.location(), (&shared.env.fs, &data_dir.state_dir()))?;
            shared.db.load().close()?;
        } else {
            move_files(snapshot.location(), (&shared.env.fs, &partial))?;
            data_dir.upgrade(format_version_of(&shared.env, &partial)?)?;
            // Closing stops the old state's flushes and unlocks its files.
            shared.db.load().close()?;
            data_dir.switch(snapshot.meta.last)?;
        }
        let state = open_state(
            &shared.env,
            &data_dir.state_dir(),
            &shared.options,
            &shared.link,
        )?;
        let found = (state.applied, &state.metadata.membership_id);
        if found != (snapshot.meta.last, &snapshot.meta.membership_id) {
            let detail = format!(
                "{}: the snapshot ends at entry {:?}, expected {:?}",
                data_dir.state_dir().display(),
                state.applied,
                snapshot.meta.last
            );
            return Err(Error::Failed(detail));
        }
        {
            let mut opened = shared.opened.lock();
            shared
                .format_version
                .store(data_dir.format_version(), Ordering::Release);
            opened.data_dir = data_dir.clone();
            shared.publish_time(&state.applier);
            opened.applier = Arc::new(state.applier);
            opened.metadata = state.metadata;
            opened.applied = state.applied;
            opened.purge_point = Some(snapshot.meta.clone());
            opened.snapshot = None;
            opened.marked_view = None;
            opened.term_starts.clear();
        }
        if let Some(change_index) = self.change_index() {
            change_index.restart_after(state.db.last_seqno());
        }
        let engine_listener = shared.engine_listener.lock();
        if let Some(listener) = &*engine_listener {
            state.db.set_listener(Arc::clone(listener));
        }
        let shard = if planted::is(Bug::FenceNotRebuilt) {
            shared.fence.state().or(state.shard)
        } else {
            state.shard
        };
        let publishing = shared.fence.publish(shard);
        shared.db.store(Arc::new(state.db));
        drop(publishing);
        drop(engine_listener);
        if let Some(last) = snapshot.meta.last {
            shared.watch.set(last.index);
        }
        // A leftover costs only space, and the next start removes it.
        let _ = data_dir.remove_obsolete_states();
        Ok(())
    }

    /// See [`DataDir::floor`].
    pub(crate) fn floor(&self) -> Option<LogId> {
        self.shared.opened.lock().data_dir.floor()
    }

    /// Marks the state as failed, so that it is discarded in favor of a snapshot that ends at `floor`.
    pub(crate) fn plan_discard(&self, floor: LogId) {
        let mut opened = self.shared.opened.lock();
        if opened.failed.is_none() {
            opened.failed = Some(MUST_DISCARD.into());
            opened.planned_floor = Some(floor);
        }
    }

    pub(crate) fn planned_floor(&self) -> Option<LogId> {
        self.shared.opened.lock().planned_floor
    }

    /// See [`DataDir::discard`].
    pub(crate) fn discard(&self, floor: LogId, vote: Vote) -> Result<()> {
        let data_dir = self.shared.opened.lock().data_dir.clone();
        data_dir.discard(floor, vote)
    }

    /// Runs `work` on one of the engine's threads and awaits its result.
    async fn in_background<T: Send + 'static>(
        &self,
        priority: Priority,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run_on(&*self.shared.env.exec, priority, work).await
    }

    async fn run_on<T: Send + 'static>(
        &self,
        exec: &dyn Executor,
        priority: Priority,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let machine = self.clone();
        let result = tasks::submit(exec, priority, move || work(&machine));
        result.await.unwrap_or(Err(Error::Closed))
    }

    /// Verifies a received snapshot in full before it is used, so that corruption does not spread between nodes.
    pub(crate) async fn check_snapshot(&self, snapshot: Snapshot) -> Result<()> {
        self.in_background(Priority::High, move |machine| {
            let (fs, dir) = snapshot.location();
            let env = Env {
                fs: Arc::clone(fs),
                ..machine.shared.env.clone()
            };
            let report = verify_dir(&env, dir, &mut |_| ())?;
            match report.problems.first() {
                Some(problem) => Err(Error::Protocol(format!("{DAMAGED_SNAPSHOT}: {problem}"))),
                None => Ok(()),
            }
        })
        .await
    }

    /// Verifies the local snapshot after a peer has rejected it, and marks the state as failed if it is corrupt. A node
    /// that cannot bring followers up to date must not lead.
    pub(crate) async fn fail_if_damaged(&self) {
        let Ok(snapshot) = self.snapshot_with(None).await else {
            // The next transfer reports the error.
            return;
        };
        if let Err(error @ Error::Protocol(_)) = self.check_snapshot(snapshot).await {
            self.shared.opened.lock().failed = Some(error.to_string());
        }
    }

    /// The fatal error that made the state unusable, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        self.shared.opened.lock().failed.clone()
    }

    /// Replaces the state with a snapshot. An error is fatal.
    pub(crate) async fn install(&self, snapshot: Snapshot) -> Result<()> {
        // Closing the old engine waits for compactions, so running on a compaction thread could deadlock.
        let installed = self
            .in_background(Priority::High, move |machine| {
                machine.install_now(&snapshot)
            })
            .await;
        if let Err(error) = &installed {
            self.shared.opened.lock().failed = Some(format!("installing a snapshot: {error}"));
        }
        installed
    }

    /// See [`content_hash`].
    pub(crate) fn content_hash(&self) -> Result<u64> {
        content_hash(&self.db())
    }

    /// Closes the engine, limiting the time spent flushing.
    pub(crate) fn close(&self, time_limit: Duration) -> Result<()> {
        let closed = self.shared.db.load().close_within(time_limit);
        if let Some(change_index) = self.change_index() {
            change_index.close();
        }
        Ok(closed?)
    }
}

/// Applies an entry to an engine. For a membership entry, `before` is the previous Raft metadata. Returns the outcomes
/// of the writes, and the new metadata if it changed. Calls `raise_format_version` if the entry upgrades the format
/// version.
fn apply(
    applier: &Applier,
    shared: &Shared,
    before: &RaftMetadata,
    entry: &Entry,
    raise_format_version: impl FnOnce(u16) -> Result<()>,
) -> Result<(Vec<Outcome>, Option<RaftMetadata>)> {
    let position = position(entry.id);
    let apply_empty = |time_ms, owner| applier.apply(position, time_ms, owner, &[]);
    match &entry.payload {
        Payload::Blank => apply_empty(0, None)?,
        Payload::Command(bytes) => {
            let command = Command::decode(bytes)?;
            let Some(format_version) = command.upgrade_target() else {
                let outcomes =
                    apply_writes(applier, &shared.fence, &shared.link, position, &command)?;
                if command.is_flush_marker() {
                    applier.flush_soon()?;
                }
                return Ok((outcomes, None));
            };
            raise_format_version(format_version)?;
            apply_empty(command.time_ms, None)?
        }
        Payload::Membership(_)
            if planted::is(Bug::SkippedMembership) && before.membership_id.is_some() =>
        {
            apply_empty(0, Some(before.encode()))?
        }
        Payload::Membership(membership) => {
            let metadata = RaftMetadata {
                membership_id: Some(entry.id),
                membership: membership.clone(),
            };
            apply_empty(0, Some(metadata.encode()))?;
            return Ok((Vec::new(), Some(metadata)));
        }
    };
    Ok((Vec::new(), None))
}

fn unobserved_conditions(entry: &Entry) -> Vec<Requirement> {
    let Payload::Command(bytes) = &entry.payload else {
        return Vec::new();
    };
    // Ignore a malformed command here. Applying it reports the error.
    Command::decode(bytes).map_or_else(|_| Vec::new(), |command| command.unobserved_conditions())
}

/// Applies the writes of a command, and publishes the shard's new state together with them.
pub(crate) fn apply_writes(
    applier: &Applier,
    fence: &Fence,
    link: &LogLink,
    position: Applied,
    command: &Command<'_>,
) -> Result<Vec<Outcome>> {
    let (writes, before) = (command.parse()?, fence.last_state());
    let (outcomes, _publishing) = applier.apply_with(position, command.time_ms, None, |entry| {
        let mut receipts = link.receipts.lock();
        receipts.sweep(entry.time_ms());
        let state = before.clone();
        let mut shard = ShardApplier {
            entry,
            state,
            observations: &[],
            coverage: &mut link.coverage.lock(),
        };
        let mut outcomes = Vec::with_capacity(writes.len());
        let mut record_counts = Vec::with_capacity(writes.len());
        for write in &writes {
            shard.observations = &write.observations;
            let version_before = shard.entry.last_seqno();
            let mut apply = || match write.parsed.change() {
                Ok(change) => shard.change(&change),
                Err(step) => shard.step(step),
            };
            outcomes.push(match write.label {
                None => apply()?,
                Some(Label::Attempt(id)) => receipts.apply(id, apply)?,
                Some(Label::Settle(id)) => receipts.settle(id),
            });
            debug_assert!(
                shard.entry.last_seqno() == version_before
                    || !matches!(
                        outcomes.last(),
                        Some(
                            Outcome::Withdrawn
                                | Outcome::Forgotten
                                | Outcome::Locked
                                | Outcome::WrongShard
                        )
                    ),
                "a refused write has changed the store"
            );
            record_counts.push(shard.entry.records().len());
        }
        if let Some(change_index) = link.change_index.get() {
            change_index.add(
                log_id(position),
                shard.entry,
                command.writes(),
                &record_counts,
            );
        }
        let is_changed = shard.state.as_ref().map(Arc::as_ptr) != before.as_ref().map(Arc::as_ptr);
        Ok((outcomes, is_changed.then(|| fence.publish(shard.state))))
    })?;
    Ok(outcomes)
}

/// Durably moves all files of a directory, which must already be synced, into another. Copies them if the file systems
/// differ.
fn move_files(from: (&Arc<dyn Fs>, &Path), to: (&Arc<dyn Fs>, &Path)) -> Result<()> {
    for entry in from
        .0
        .list(from.1)?
        .into_iter()
        .filter(|entry| !entry.is_dir)
    {
        let (old, new) = (from.1.join(&entry.name), to.1.join(&entry.name));
        if Arc::ptr_eq(from.0, to.0) {
            to.0.rename(&old, &new)?;
        } else {
            copy((&**from.0, &old), (&**to.0, &new))?;
        }
    }
    Ok(to.0.sync_dir(to.1)?)
}

/// Hashes all namespaces, keys, values, versions and expiry times, for comparing replicas. Reads the whole database.
pub fn content_hash(db: &Db) -> Result<u64> {
    let mut hash = Xxh3::new();
    for namespace in db.namespaces() {
        hash.update(&namespace.id().0.to_le_bytes());
        hash.update(namespace.name().as_bytes());
        let mut scan = db.scan(&namespace, ScanOptions::default())?;
        while scan.next()? {
            hash.update(&(scan.key().len() as u64).to_le_bytes());
            hash.update(scan.key());
            hash.update(&(scan.value().len() as u64).to_le_bytes());
            hash.update(scan.value());
            hash.update(&scan.version().0.to_le_bytes());
            hash.update(&scan.expires_at_ms().unwrap_or(0).to_le_bytes());
        }
    }
    Ok(hash.digest())
}
