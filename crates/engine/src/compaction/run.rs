//! Executes a compaction: merges the inputs into one sorted stream, drops obsolete entries, writes the outputs and
//! installs them.
//!
//! Inputs are marked during the compaction, so that concurrent compactions never share a file. Readers see no change
//! until one manifest edit replaces the inputs by the outputs. A crash or an error before that edit leaves the inputs
//! intact, and orphan files at worst. Replaced files are deleted when their last reader releases them.
//! The edit that removes the last reference to a blob file also removes that file.

pub(crate) mod manual;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::error::{Error, Result};
use crate::base::event::Event;
use crate::base::key::{FileId, NamespaceId, SeqNo};
use crate::compaction::merge::Compaction;
pub(crate) use crate::compaction::merge::pointer_of;
use crate::compaction::pick::garbage::{self, Victims};
use crate::compaction::pick::{self, PickOptions, PlanKind, Reason};
use crate::compaction::reclaim;
use crate::compaction::set_aside;
use crate::compaction::split;
use crate::compaction::survey;
use crate::compaction::warm::warm;
use crate::core::{Core, Trees};
use crate::tree::version::edit::{Op, VersionEdit};
use crate::tree::{TableFile, Tree};

/// A picked compaction whose inputs are marked as being compacted, and whose output has disk space reserved.
#[derive(Debug)]
pub(crate) struct Job(Arc<Compaction>);

impl Drop for Job {
    fn drop(&mut self) {
        self.0.tree.compactions.fetch_sub(1, Ordering::AcqRel);
        self.0.reservation.end();
    }
}

impl Job {
    fn new(core: &Core, compaction: Compaction) -> Self {
        let moved_bytes: u64 = compaction.moves.values().sum();
        let bytes = compaction.plan.output_bytes() + moved_bytes;
        core.reserve_space(&compaction.reservation, bytes);
        compaction.tree.compactions.fetch_add(1, Ordering::AcqRel);
        for file in compaction.plan.files() {
            file.being_compacted.store(true, Ordering::Release);
        }
        Self(Arc::new(compaction))
    }

    /// The namespace being compacted.
    pub(crate) fn tree_id(&self) -> NamespaceId {
        self.0.tree.id
    }

    /// If `error` says that the job could not read one of its tree's files, returns the tree and that file.
    pub(super) fn unreadable_file(&self, error: &Error) -> Option<(Arc<Tree>, FileId)> {
        let file = set_aside::unreadable_file(error, &self.0.levels)?;
        Some((Arc::clone(&self.0.tree), file))
    }

    /// Whether the namespace has been dropped.
    pub(crate) fn is_obsolete(&self) -> bool {
        self.0.tree.is_dropped()
    }

    /// Whether the read debt covers the cost of the job.
    pub(crate) fn spares_reads(&self) -> bool {
        self.0.plan.spares_reads
    }

    /// Clears the `being_compacted` marks of the inputs.
    pub(crate) fn release(&self) {
        for file in self.0.plan.files() {
            file.being_compacted.store(false, Ordering::Release);
        }
    }
}

/// Picks the most urgent compaction of any tree and marks its inputs. The caller holds the work lock. `flushing` says
/// whether a flush is running.
pub(crate) fn pick(core: &Arc<Core>, flushing: bool) -> Option<Job> {
    let oldest_snapshot = core.snapshots.oldest();
    let base_options = core.pick_options();
    let trees = core.trees.load();
    loop {
        let ids = core
            .overview
            .take_candidates(base_options.now_ms, oldest_snapshot);
        if ids.is_empty() {
            return None;
        }
        // If these trees need no compaction, try the next candidates: no other call would examine them.
        let job = pick_among(core, &trees, ids, &base_options, oldest_snapshot, flushing);
        if job.is_some() {
            return job;
        }
    }
}

/// The most urgent compaction of these trees.
fn pick_among(
    core: &Core,
    trees: &Trees,
    ids: Vec<NamespaceId>,
    base_options: &PickOptions,
    oldest_snapshot: SeqNo,
    flushing: bool,
) -> Option<Job> {
    // If the last level has its own compression, files must be rewritten to enter it. A trivial move would keep the
    // compression of the upper levels.
    let given = &core.settings.given;
    let rewrites_last = given
        .bottom_compression
        .is_some_and(|bottom| bottom != given.compression);
    let mut best: Option<Compaction> = None;
    for id in ids {
        // Skip a tree that a manual compaction has reserved. The manual compaction makes it a candidate again after
        // each step.
        let is_free =
            |tree: &&Arc<Tree>| !tree.is_dropped() && !tree.is_reserved.load(Ordering::Acquire);
        let Some(tree) = trees.get(id).filter(is_free) else {
            continue;
        };
        core.observer.counters.trees_looked_at.add(1);
        let state = tree.state();
        let levels = Arc::clone(&state.levels);
        let mut blob_garbage_ratio = base_options.blob_garbage_ratio;
        let is_quiet = tree.survey.is_quiet.load(Ordering::Relaxed);
        if is_quiet {
            // Collect at a lower threshold (0.25 instead of 0.5 by default). Waiting for more garbage would make the
            // collection cheaper, but a tree with few writes gets no more garbage.
            blob_garbage_ratio *= blob_garbage_ratio;
        }
        if base_options.room.is_tight {
            blob_garbage_ratio = blob_garbage_ratio.min(garbage::min_ratio(&levels, base_options));
        }
        let options = PickOptions {
            blob_garbage_ratio,
            read_debt: tree.read_debt.bytes(),
            flushing: flushing && !state.immutables.is_empty(),
            ..*base_options
        };
        drop(state);
        let set_aside = core.set_aside.files_of(id);
        // A tree in debt scores its collection by the total debt of all trees, because the pacer slows writers by that
        // total.
        let debt_bytes = if tree.collection_debt() > 0 {
            core.collection_debt()
        } else {
            0
        };
        let victims = Victims::choose(&levels, &options, is_quiet, debt_bytes, &set_aside);
        let plan = pick::pick_with(
            &levels,
            &options,
            oldest_snapshot,
            rewrites_last,
            is_quiet,
            &set_aside,
            &victims,
        );
        let Some(plan) = plan else {
            let next_check = pick::later(&levels, options.now_ms, oldest_snapshot);
            core.overview.rest_until(id, next_check);
            continue;
        };
        // Keep the tree as a candidate: it may need more compactions.
        core.overview.look_at(id);
        if best
            .as_ref()
            .is_none_or(|best| plan.score > best.plan.score)
        {
            best = Some(Compaction {
                tree: Arc::clone(tree),
                moves: victims.moves(&plan, &options),
                reservation: Arc::default(),
                plan,
                levels,
            });
        }
    }
    let best = best?;
    let Compaction { tree, plan, .. } = &best;
    if plan.kind != PlanKind::Drop && (plan.level == 0 || plan.reason == Reason::Reads) {
        tree.read_debt.settle(|debt| plan.debt_after(debt));
    }
    Some(Job::new(core, best))
}

/// Runs a job. The caller must clear its marks afterwards.
pub(crate) fn run(core: &Arc<Core>, job: &Job) -> Result<()> {
    carry_out(core, &job.0)?;
    survey::after_compaction(core, &job.0.tree);
    Ok(())
}

fn carry_out(core: &Arc<Core>, job: &Arc<Compaction>) -> Result<()> {
    let Compaction { tree, plan, .. } = &**job;
    if tree.is_dropped() {
        return Ok(());
    }
    if plan.kind == PlanKind::Move {
        let mut ops = Vec::new();
        for (level, file) in plan.files_with_levels() {
            ops.push(Op::RemoveFile {
                namespace: tree.id,
                level,
                id: file.meta.id,
            });
            let meta = file.meta.clone();
            ops.push(Op::AddFile {
                namespace: tree.id,
                level: plan.output_level,
                meta,
            });
        }
        core.versions.apply(VersionEdit::of(ops))?;
        core.install_levels(tree);
        core.reshaped(tree);
        core.observer.counters.trivial_moves.add(1);
        return Ok(());
    }
    if plan.kind == PlanKind::Drop {
        for file in plan.files() {
            tree.raise_horizon(file.meta.max_seqno);
        }
        let removed = plan
            .files_with_levels()
            .map(|(level, file)| Op::RemoveFile {
                namespace: tree.id,
                level,
                id: file.meta.id,
            });
        core.versions.apply(VersionEdit::of(removed.collect()))?;
        core.install_levels(tree);
        core.reshaped(tree);
        let entries = |count: fn(&TableFile) -> u64| plan.files().map(|file| count(file)).sum();
        let counters = &core.observer.counters;
        counters.files_dropped.add(plan.files().count() as u64);
        let dropped = entries(|file| file.meta.entry_count);
        counters.compaction_dropped_entries.add(dropped);
        let expired = entries(|file| file.expiry().map_or(0, |expiry| expiry.count));
        counters.expired_dropped.add(expired);
        return Ok(());
    }
    if core.space.is_tight() {
        // The ballast may hold a part of the reserved space.
        core.measure_space();
    }
    let started = core.env.clock.monotonic();
    let read_bytes = plan.files().map(|file| file.meta.file_bytes).sum();
    core.observer.emit(Event::CompactionBegin {
        namespace: tree.id,
        level: plan.level,
        output_level: plan.output_level,
        input_bytes: read_bytes,
        reason: plan.reason.as_str(),
    });
    let merged = split::merge_all(core, job)?;
    if plan.reason == Reason::BlobGarbage {
        core.pay_collection_debt(tree, read_bytes);
    }
    let namespace = tree.id;
    let write_bytes = merged.written.bytes;
    let mut ops = Vec::new();
    for (level, file) in plan.files_with_levels() {
        ops.push(Op::RemoveFile {
            namespace,
            level,
            id: file.meta.id,
        });
    }
    ops.extend(
        merged
            .written
            .blobs
            .into_iter()
            .map(|meta| Op::AddBlob { namespace, meta }),
    );
    let level = plan.output_level;
    let created_ids: Vec<FileId> = merged.written.tables.iter().map(|meta| meta.id).collect();
    let tables = merged.written.tables.into_iter();
    ops.extend(tables.map(|meta| Op::AddFile {
        namespace,
        level,
        meta,
    }));
    core.versions.apply(VersionEdit::of(ops))?;
    let levels = core.versions.current(tree.id);
    let is_created = |file: &&Arc<TableFile>| created_ids.contains(&file.meta.id);
    // Ignore errors in opening the outputs: readers will report them.
    let _ = core.open_ahead(levels.files(level).iter().filter(is_created));
    reclaim::know_ranges(core, levels.files(level).iter().filter(is_created));
    core.install_levels(tree);
    core.reshaped(tree);
    // Forget the deleted ranges that scans recorded: many of their entries are gone now, and writers would have to keep
    // updating the ranges.
    tree.voids.clear();
    let outputs: Vec<_> = levels.files(level).iter().filter(is_created).collect();
    warm(core, tree, plan, &outputs);

    let counters = &core.observer.counters;
    counters.compactions.add(1);
    counters.compaction_read_bytes.add(read_bytes);
    counters.compaction_write_bytes.add(write_bytes);
    counters.compaction_dropped_entries.add(merged.dropped);
    counters.expired_dropped.add(merged.expired);
    let micros = core
        .env
        .clock
        .monotonic()
        .saturating_sub(started)
        .as_micros() as u64;
    core.observer.emit(Event::CompactionEnd {
        namespace: tree.id,
        output_level: plan.output_level,
        read_bytes,
        write_bytes,
        dropped_entries: merged.dropped,
        micros,
    });
    Ok(())
}

/// The current backlog of background work, for the pacer.
pub(crate) fn load(core: &Core) -> crate::compaction::pacing::Load {
    let backlog = core.overview.shape();
    let waiting_memtable_bytes = match &core.external {
        Some(external) => external.waiting_bytes(),
        None => core.overview.retired_bytes(),
    };
    crate::compaction::pacing::Load {
        l0_files: backlog.l0_files,
        waiting_memtable_bytes,
        debt_bytes: backlog.debt_bytes,
    }
}
