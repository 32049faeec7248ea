//! Applies log entries: the only way to write to a database with an external log.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_io::wal::Lsn;
use parking_lot::Mutex;

use crate::base::batch::{BatchReader, Requirement};
use crate::base::error::{Error, Result};
use crate::base::key::{Kind, NamespaceId, SeqNo};
use crate::base::log_space::{Headroom, LogSpace};
use crate::base::options::MAX_NAMESPACE_BYTES;
use crate::compaction::reclaim;
use crate::compaction::scheduler;
use crate::compaction::survey;
use crate::core::changefeed::Committed;
use crate::core::space::Footprint;
use crate::core::{CommitState, Core, MAX_IMMUTABLES, RECORD_BATCH, RECORD_DROP, Trees, closing};
use crate::integrity::checkpoint::checkpoint;
use crate::state_machine::deadlines::Deadlines;
use crate::state_machine::state::{AppliedState, External};
use crate::table::merge::visible::expiry;
use crate::tree::Tree;
use crate::tree::version::Version;
use crate::tree::version::edit::Applied;

/// One atomic change within a log entry.
#[derive(Debug)]
pub enum Change<'a> {
    /// Writes a batch if its conditions hold.
    Write {
        /// Conditions on the state immediately before this change.
        requirements: &'a [Requirement],
        /// The encoded batch. Its sequence number is ignored.
        batch: BatchReader<'a>,
    },
    /// Creates a namespace.
    CreateNamespace(&'a str),
    /// Drops a namespace and all its data.
    DropNamespace(&'a str),
}

/// The result of applying a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The batch was written. For an empty batch, both versions are that of the last preceding operation.
    Written {
        /// Version of the first operation.
        first: SeqNo,
        /// Version of the last operation.
        last: SeqNo,
    },
    /// A condition did not hold; nothing was written.
    ConditionFailed {
        /// Index of the failed condition.
        index: u32,
        /// The version that the key has; `None` if it does not exist.
        actual: Option<SeqNo>,
    },
    /// The change refers to a namespace that does not exist; nothing was written.
    NamespaceNotFound,
    /// A namespace with this name already exists, with the given id.
    NamespaceExists(NamespaceId),
    /// The namespace was created with the given id.
    Created(NamespaceId),
    /// The namespace was dropped.
    Dropped,
    /// The name is invalid, or the namespace cannot be dropped.
    Refused,
}

/// Applies log entries, one at a time. Each database has one applier.
#[derive(Debug)]
pub struct Applier {
    core: Arc<Core>,
    deadlines: Mutex<Deadlines>,
}

/// Applies the changes of one log entry one by one, so that the log's owner can choose each change from the outcomes of
/// the earlier ones.
pub struct EntryWriter<'a> {
    applier: &'a Applier,
    external: &'a External,
    commit: &'a mut CommitState,
    feed_batches: Vec<Committed>,
    /// The first version of each batch in `feed_batches` that only copies keys from another database.
    copies: Vec<SeqNo>,
    time_ms: u64,
}

impl std::fmt::Debug for EntryWriter<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EntryWriter").finish_non_exhaustive()
    }
}

impl EntryWriter<'_> {
    /// Applies a change. It sees the earlier ones.
    #[inline]
    pub fn apply(&mut self, change: &Change<'_>) -> Result<Outcome> {
        let (applier, feed_batches) = (self.applier, &mut self.feed_batches);
        match change {
            Change::Write {
                requirements,
                batch,
            } => applier.write(self.commit, requirements, batch, feed_batches),
            Change::CreateNamespace(name) => Ok(applier.create(self.external, name)),
            Change::DropNamespace(name) => {
                applier.drop(self.external, self.commit, name, feed_batches)
            }
        }
    }

    /// Evaluates conditions without writing. Returns the outcome that a write with them would fail with, or `None` if
    /// all hold.
    pub fn check(&self, requirements: &[Requirement]) -> Result<Option<Outcome>> {
        let core = &self.applier.core;
        check(core, &core.trees.load(), requirements)
    }

    /// Declares that the batch that was just written only copies keys from another database. See
    /// [`Db::watch_without_copies`](crate::Db::watch_without_copies).
    pub fn mark_as_copy(&mut self) {
        self.copies
            .extend(self.feed_batches.last().map(|batch| batch.first));
    }

    /// The records that this entry has added to the changefeed so far.
    #[inline]
    pub fn records(&self) -> &[Committed] {
        &self.feed_batches
    }

    /// Whether one of these records was [marked as a copy](Self::mark_as_copy).
    #[inline]
    pub fn is_copy(&self, record: &Committed) -> bool {
        self.copies.contains(&record.first)
    }

    /// Leaves the versions up to `last` unused, so that the next write gets a higher one. The changefeed has a record
    /// for them. Requires format version [`SHARDED`](crate::base::formats::SHARDED).
    pub fn skip_versions_to(&mut self, last: SeqNo) {
        if last > self.commit.last_seqno {
            let first = SeqNo(self.commit.last_seqno.0 + 1);
            self.commit.last_seqno = last;
            self.feed_batches.push(Committed::span(first, last));
        }
    }

    /// The version of the last operation so far.
    pub fn last_seqno(&self) -> SeqNo {
        self.commit.last_seqno
    }

    /// The log time as of this entry, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Whether a namespace exists.
    pub fn has_namespace(&self, id: NamespaceId) -> bool {
        self.applier.core.trees.load().get(id).is_some()
    }

    /// Looks up a namespace by name.
    pub fn namespace_id(&self, name: &str) -> Option<NamespaceId> {
        let trees = self.applier.core.trees.load();
        trees.by_name(name).map(|tree| tree.id)
    }

    /// All namespaces, ordered by ID.
    pub fn namespaces(&self) -> Vec<(NamespaceId, Arc<str>)> {
        let trees = self.applier.core.trees.load();
        let all = trees.iter().map(|tree| (tree.id, Arc::clone(&tree.name)));
        let mut all: Vec<_> = all.collect();
        all.sort();
        all
    }
}

/// Evaluates conditions. Returns the outcome for the first that does not hold.
#[inline]
fn check(core: &Core, trees: &Trees, requirements: &[Requirement]) -> Result<Option<Outcome>> {
    for (index, requirement) in requirements.iter().enumerate() {
        let Some(tree) = trees.get(requirement.namespace) else {
            return Ok(Some(Outcome::NamespaceNotFound));
        };
        let state = tree.pin_state();
        let actual = core.version_at(&state, &requirement.key, SeqNo::MAX)?;
        if !requirement.condition.holds(actual) {
            let index = index as u32;
            return Ok(Some(Outcome::ConditionFailed { index, actual }));
        }
    }
    Ok(None)
}

/// The sequence number `count` operations after `before`.
fn seqno_after(before: SeqNo, count: u64) -> Result<SeqNo> {
    let last = SeqNo(before.0 + count);
    if last > SeqNo::MAX {
        return Err(Error::LimitExceeded {
            limit: "sequence_number",
            max: SeqNo::MAX.0,
            actual: last.0,
        });
    }
    Ok(last)
}

impl Applier {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        let mut deadlines = Deadlines::default();
        for tree in core.trees.load().iter() {
            let mut of_tree = Deadlines::default();
            for (_, file) in tree.state().levels.all_files() {
                deadlines.add_table(file.expiry());
                of_tree.add_table(file.expiry());
            }
            if let Some(external) = &core.external {
                external.deadlines.lock().insert(tree.id, of_tree);
            }
        }
        let deadlines = Mutex::new(deadlines);
        Self { core, deadlines }
    }

    fn external(&self) -> Result<&External> {
        let external = self.core.external.as_ref();
        external.ok_or(Error::Closed(
            "the database uses its own write-ahead log, not a replicated log",
        ))
    }

    /// The last applied entry and the owner's state as of that entry. Right after opening, both are the durable values.
    pub fn applied(&self) -> (Option<Applied>, Arc<[u8]>) {
        match &self.core.external {
            Some(external) => external.applied(),
            None => (None, Arc::default()),
        }
    }

    /// The last entry that is durably flushed, and the owner's state as of that entry.
    pub fn flushed(&self) -> (Option<Applied>, Arc<[u8]>) {
        let versions = &self.core.versions;
        loop {
            let applied = versions.applied();
            let state = versions.applied_state();
            // Retry if a flush finished between the two reads.
            if versions.applied() == applied {
                let state = state.as_deref().and_then(AppliedState::decode);
                return (applied, state.unwrap_or_default().owner);
            }
        }
    }

    /// Makes a cut (rotates all memtables together), and waits until everything applied before the call is flushed.
    ///
    /// If a cut later than entry `after` already exists, only waits for the newest existing cut. An extra cut would be
    /// at a different entry than the cuts of the other replicas.
    pub fn flush_after(&self, after: Option<Applied>) -> Result<()> {
        self.core.check_open()?;
        let external = self.external()?;
        if after.is_none() || external.cut_at() <= after {
            let commit = self.core.commit_lock();
            external.cut(self.core.trees.load().iter(), commit.last_seqno);
        }
        let cut_at = external.cut_at();
        self.core.work.lock().flush.last_error = None;
        scheduler::schedule(&self.core);
        self.core.wait_for(|work| {
            if let Some(error) = &work.flush.last_error {
                return Some(Err(error.duplicate()));
            }
            let waits = external.waits_for(cut_at);
            if waits && work.flushes == 0 && self.core.closed.load(Ordering::Acquire) {
                return Some(Err(closing()));
            }
            (!waits).then_some(Ok(()))
        })
    }

    /// The time as of the last entry that was applied, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.core.env.clock.unix_ms()
    }

    /// The log time, in Unix milliseconds, from which stored values may expire next. Log time advances only with
    /// entries, so the log's owner must append entries from then on. The time may have passed already. `None` if no
    /// value is left to expire.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.deadlines.lock().next_after(self.time_ms())
    }

    /// Whether an expiring value may ever have been written.
    pub fn may_expire(&self) -> bool {
        self.external().is_ok_and(External::may_expire)
    }

    /// Applies the changes of an entry in order, each seeing the earlier ones. Readers see all of them at once.
    /// `owner`, if given, replaces the owner's state as of this entry.
    ///
    /// Fails if the entry is malformed, a condition hits a damaged or unreadable file, or the database is closed. The
    /// entry may then be partially applied, invisibly to readers, and the database must be reopened before anything
    /// else is applied.
    pub fn apply(
        &self,
        position: Applied,
        time_ms: u64,
        owner: Option<Arc<[u8]>>,
        changes: &[Change<'_>],
    ) -> Result<Vec<Outcome>> {
        self.apply_with(position, time_ms, owner, |entry| {
            changes.iter().map(|change| entry.apply(change)).collect()
        })
    }

    /// Like [`Applier::apply`], with the changes that `write` makes. It must be deterministic.
    pub fn apply_with<T>(
        &self,
        position: Applied,
        time_ms: u64,
        owner: Option<Arc<[u8]>>,
        write: impl FnOnce(&mut EntryWriter<'_>) -> Result<T>,
    ) -> Result<T> {
        let core = &self.core;
        let external = self.external()?;
        core.check_open()?;
        external.check_whole()?;
        let mut commit = core.commit_lock();
        if let (Some(before), _) = external.applied()
            && position <= before
        {
            return Err(Error::InvalidArgument(format!(
                "entry {position:?} is out of order: {before:?} is already applied"
            )));
        }
        let time_ms = external.clock.advance(time_ms);
        let mut entry = EntryWriter {
            applier: self,
            external,
            commit: &mut commit,
            feed_batches: Vec::new(),
            copies: Vec::new(),
            time_ms,
        };
        // On error, earlier changes of this entry may already be in the memtables.
        let outcomes = write(&mut entry).inspect_err(|_| external.fail())?;
        let (feed_batches, copies) = (entry.feed_batches, entry.copies);
        external.set_applied(position, time_ms, owner);
        if core.snapshots.published() < commit.last_seqno {
            core.snapshots.number().set(commit.last_seqno);
        }
        let has_changes = !feed_batches.is_empty();
        if has_changes {
            let limit = core.history_limit();
            // Keep the whole entry however large it is, so that an up-to-date watch misses nothing.
            let min_records = feed_batches.len();
            let mut history = external.history.lock();
            for mut committed in feed_batches {
                committed.time_ms = time_ms;
                if copies.contains(&committed.first) {
                    history.push_copy(Arc::new(committed), limit, min_records)
                } else {
                    history.push(Arc::new(committed), limit, min_records)
                }
            }
        }
        let is_nearly_full = self.is_filled_to(external, 9);
        external.set_nearly_full(is_nearly_full);
        let cut = is_nearly_full
            && self.is_filled_to(external, 10)
            && external.cut(core.trees.load().iter(), commit.last_seqno);
        drop(commit);
        core.chunks.refill();
        if has_changes {
            core.feed.wake();
        }
        if cut {
            scheduler::schedule(core);
        }
        Ok(outcomes)
    }

    /// Whether the memtables have reached `tenths / 10` of the size that forces a cut.
    fn is_filled_to(&self, external: &External, tenths: usize) -> bool {
        let core = &self.core;
        let threshold = |bytes: usize| bytes / 10 * tenths;
        let memtable_bytes = core.space.limit_size(core.settings.memtable_bytes as u64) as usize;
        let over_budget =
            core.memtables_bytes.load(Ordering::Relaxed) > threshold(core.settings.memtables_bytes);
        over_budget && external.waiting() == 0
            || external.largest_memtable() >= threshold(memtable_bytes)
    }

    /// Whether an early cut would free space. Without it, deleted and expired data would stay in the files of an idle
    /// database. Returns true periodically until a cut is made.
    pub fn wants_cut(&self) -> bool {
        reclaim::wants_cut(&self.core)
    }

    /// If a cut will soon be necessary, returns the last entry of the previous cut.
    ///
    /// The log's owner uses this to cut all replicas at the same entry (with [`Self::flush_soon`]), so that they write
    /// identical blob files. Otherwise each replica cuts when its own memtables are full.
    pub fn nearly_full(&self) -> Option<Option<Applied>> {
        let external = self.core.external.as_ref()?;
        external.is_nearly_full().then(|| external.cut_at())
    }

    fn write(
        &self,
        commit: &mut CommitState,
        requirements: &[Requirement],
        batch: &BatchReader<'_>,
        feed_batches: &mut Vec<Committed>,
    ) -> Result<Outcome> {
        let core = &self.core;
        let trees = core.trees.load();
        // Validate the whole batch before writing any of it.
        for operation in batch.clone().operations() {
            let operation = operation.map_err(|detail| {
                Error::InvalidArgument(format!("invalid batch in a log entry: {detail}"))
            })?;
            if trees.get(operation.namespace).is_none() {
                return Ok(Outcome::NamespaceNotFound);
            }
        }
        if let Some(failed) = check(core, &trees, requirements)? {
            return Ok(failed);
        }
        let last = seqno_after(commit.last_seqno, u64::from(batch.count))?;
        let before = commit.last_seqno;
        let mut seqno = before;
        let (mut bytes, mut largest) = (0, 0);
        let mut names: Vec<(NamespaceId, Arc<str>)> = Vec::new();
        for operation in batch
            .clone()
            .operations()
            .map_while(|operation| operation.ok())
        {
            let Some(tree) = trees.get(operation.namespace) else {
                continue;
            };
            seqno.0 += 1;
            let is_last = names.last().is_some_and(|(last, _)| *last == tree.id);
            if !is_last && names.iter().all(|(listed, _)| *listed != tree.id) {
                names.push((tree.id, Arc::clone(&tree.name)));
                survey::after_write(core, tree);
            }
            // There is no WAL, so pass a placeholder LSN. It only marks the memtable as non-empty.
            tree.note_record(Lsn::ZERO);
            let state = tree.state();
            let memtable = &state.active;
            let (key, value) = (operation.key, operation.value);
            let memory = memtable.memory_bytes();
            if operation.kind.is_expiring()
                && let Some(external) = &core.external
            {
                external.note_expiring();
                let at_ms = expiry(value).unwrap_or(0);
                self.deadlines.lock().add(at_ms);
                let mut by_namespace = external.deadlines.lock();
                by_namespace.entry(tree.id).or_default().add(at_ms);
            }
            if matches!(operation.kind, Kind::Delete | Kind::RangeDelete) {
                core.note_deletes(tree);
            }
            if operation.kind == Kind::RangeDelete {
                memtable.add_range_tombstone(key, value, seqno);
            } else {
                memtable.insert(key, seqno, operation.kind, value);
                if operation.kind != Kind::Delete && tree.voids.any() {
                    tree.voids.fill(key);
                }
            }
            let after = memtable.memory_bytes();
            largest = largest.max(after);
            scheduler::count_memtables(core, after - memory);
            bytes += (key.len() + value.len()) as u64;
        }
        if let Some(external) = &core.external {
            external.note_memtable(largest);
        }
        commit.last_seqno = last;
        let counters = &core.observer.counters;
        counters.writes.add(1);
        counters.write_ops.add(u64::from(batch.count));
        counters.write_bytes.add(bytes);
        let first = SeqNo(before.0 + u64::from(batch.count > 0));
        if batch.count > 0 {
            feed_batches.push(Committed {
                first,
                last,
                end: Lsn::ZERO,
                kind: RECORD_BATCH,
                payload: batch.encode_at(first).into(),
                names,
                time_ms: 0,
            });
        }
        Ok(Outcome::Written { first, last })
    }

    fn create(&self, external: &External, name: &str) -> Outcome {
        if name.is_empty() || name.len() > MAX_NAMESPACE_BYTES {
            return Outcome::Refused;
        }
        let trees = self.core.trees.load();
        if let Some(tree) = trees.by_name(name) {
            return Outcome::NamespaceExists(tree.id);
        }
        let id = external.create_namespace(name);
        let tree = Tree::new(
            id,
            name.into(),
            Arc::new(Version::empty()),
            Arc::clone(&self.core.chunks),
        );
        self.swap_trees(|trees| trees.insert(Arc::new(tree)));
        self.core.count_namespace();
        Outcome::Created(id)
    }

    fn drop(
        &self,
        external: &External,
        commit: &mut CommitState,
        name: &str,
        feed_batches: &mut Vec<Committed>,
    ) -> Result<Outcome> {
        let trees = self.core.trees.load();
        let Some(tree) = trees.by_name(name) else {
            return Ok(Outcome::NamespaceNotFound);
        };
        if tree.id == NamespaceId::default() {
            return Ok(Outcome::Refused);
        }
        // A drop consumes a sequence number, as it does in a database with its own WAL.
        let seqno = seqno_after(commit.last_seqno, 1)?;
        commit.last_seqno = seqno;
        let names = vec![(tree.id, Arc::clone(&tree.name))];
        feed_batches.push(Committed {
            first: seqno,
            last: seqno,
            end: Lsn::ZERO,
            kind: RECORD_DROP,
            payload: Box::default(),
            names,
            time_ms: 0,
        });
        self.core.uncount_memtables(tree.set_dropped());
        self.core.overview.forget(tree);
        self.core.forget_collection_debt(tree);
        self.core.space.record(tree.id, Footprint::default());
        external.drop_namespace(tree.id);
        external.deadlines.lock().remove(&tree.id);
        self.swap_trees(|trees| trees.remove(tree.id));
        Ok(Outcome::Dropped)
    }

    fn swap_trees(&self, change: impl FnOnce(&mut Trees)) {
        let mut trees = (**self.core.trees.load()).clone();
        change(&mut trees);
        self.core.trees.store(Arc::new(trees));
    }

    /// Whether the flush backlog is so large that the next entry should wait. Applying it anyway only costs memory.
    pub fn must_wait(&self) -> bool {
        let settings = &self.core.settings;
        let limit = settings.memtable_bytes.saturating_mul(MAX_IMMUTABLES + 1);
        self.core.memtables_bytes.load(Ordering::Relaxed) >= limit
            || self
                .external()
                .is_ok_and(|external| external.waiting() > MAX_IMMUTABLES)
    }

    /// The rate at which flushes and compactions can take writes, in bytes per second. `None` while they keep up. The
    /// log's owner should admit no more, because applying does not wait.
    pub fn sustainable_rate(&self) -> Option<u64> {
        let rate = self.core.pacer.rate();
        (rate > 0).then_some(rate)
    }

    /// The error of the last flush. Cleared when a flush succeeds, and when free space returns and the flush is
    /// retried.
    pub fn flush_error(&self) -> Option<String> {
        let work = self.core.work.lock();
        work.flush.last_error.as_ref().map(ToString::to_string)
    }

    /// Whether the database is in the disk-full state, after a failed write or a report by the log's owner. In that
    /// state it compacts eagerly to free space and polls for free space.
    pub fn is_disk_full(&self) -> bool {
        self.core.disk_full.load(Ordering::Acquire)
    }

    /// Whether the log's owner should free what it can: space is tight, or the last flush failed for lack of it.
    pub fn is_short_of_room(&self) -> bool {
        let last_error = |core: &Core| {
            let work = core.work.lock();
            let error = work.flush.last_error.as_ref();
            error.is_some_and(Error::is_out_of_space)
        };
        self.is_disk_full() || self.core.space.is_tight() || last_error(&self.core)
    }

    /// Whether the log should do with small segments, and with one spare.
    pub fn is_log_scarce(&self) -> bool {
        self.core.is_log_scarce()
    }

    /// Enters the disk-full state because the log's owner found the disk full. The state ends by itself once there is
    /// space for puts.
    pub fn note_disk_full(&self, detail: &str) {
        scheduler::disk_full(&self.core, detail);
    }

    /// Measures the disk, which the database shares with the log. Blocks.
    pub fn measure_space(&self, log: LogSpace) -> Headroom {
        if let Some(external) = &self.core.external {
            *external.log_space.lock() = log;
        }
        let balance = scheduler::room::measure(&self.core);
        if self.is_disk_full() {
            Headroom::Full
        } else if balance.is_at_limit() {
            Headroom::Pending
        } else {
            Headroom::Left {
                bytes: balance.writable_bytes,
                last_put_bytes: balance.last_put_bytes,
            }
        }
    }

    /// Whether the flush backlog is so large that the log should accept no more entries, since applying them would only
    /// consume memory. The threshold is twice the memory at which an entry [should wait](Self::must_wait).
    pub fn is_overfull(&self) -> bool {
        let settings = &self.core.settings;
        let limit = settings.memtable_bytes.saturating_mul(MAX_IMMUTABLES + 1);
        self.core.memtables_bytes.load(Ordering::Relaxed) >= limit.saturating_mul(2)
    }

    /// Creates a checkpoint in `dir`, which must not exist, like [`Db::checkpoint`]. Waits for a flush. Returns the
    /// last entry in the checkpoint and the owner's state as of that entry.
    ///
    /// The checkpoint includes everything applied before the call. If a cut later than entry `after` already exists,
    /// the checkpoint ends at the newest cut instead: an extra cut would be at a different entry than those of other
    /// replicas.
    ///
    /// The owner must remove the checkpoint's files soon. While space is tight, compactions wait for that.
    ///
    /// [`Db::checkpoint`]: crate::Db::checkpoint
    pub fn checkpoint(
        &self,
        dir: &Path,
        after: Option<Applied>,
    ) -> Result<(Option<Applied>, Arc<[u8]>)> {
        self.core.check_open()?;
        let is_cut = after.is_some() && self.external()?.cut_at() > after;
        let position = checkpoint(&self.core, dir, !is_cut)?.unwrap_or_default();
        self.external()?.checkpoints.lock().push(dir.to_owned());
        let state = position.applied_state.as_deref();
        let owner = state
            .and_then(AppliedState::decode)
            .unwrap_or_default()
            .owner;
        Ok((position.applied, owner))
    }

    /// Durably raises the format version to at least `level` (see [`crate::base::formats`]). Call this when a log entry
    /// requests it, before storing anything that needs the new version. Writes to the disk.
    pub fn raise_format_level(&self, level: u16) -> Result<()> {
        let core = &self.core;
        let raised = core.run_as_job(|| core.raise_format_version(level));
        core.schedule_soon();
        raised
    }

    /// Starts a background flush of everything applied so far. The log's owner calls this when its log has grown long,
    /// and is notified through [`flushed`](crate::ExternalLog::flushed). Returns whether there was anything to flush.
    pub fn flush_soon(&self) -> Result<bool> {
        let external = self.external()?;
        let cut = {
            let commit = self.core.commit_lock();
            external.cut(self.core.trees.load().iter(), commit.last_seqno)
        };
        scheduler::schedule(&self.core);
        Ok(cut || external.waiting() > 0)
    }
}
