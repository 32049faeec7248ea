//! Inserts a logged batch into the memtables and queues it for publication, under the commit lock.

use std::ops::Range;
use std::sync::Arc;

use firn_io::wal::Lsn;

use crate::base::batch::{Commit, WriteBatch};
use crate::base::error::Result;
use crate::base::key::{Kind, SeqNo};
use crate::commit::plan::Plan;
use crate::compaction::{scheduler, survey};
use crate::core::{CommitState, Core, Trees};
use crate::table::memtable::Position;
use crate::tree::Tree;

/// A batch that is in the WAL.
#[derive(Debug)]
pub(super) struct Logged<'a> {
    pub(super) batch: &'a WriteBatch,
    pub(super) plan: Option<&'a Plan>,
    pub(super) seqnos: Commit,
    /// A range of WAL positions that contains the batch's record. In a group commit it spans the records of one append.
    pub(super) record: Range<Lsn>,
    /// The batch becomes visible only once it is durable.
    pub(super) sync: bool,
}

/// An operation on its way into a memtable.
struct Insert<'a> {
    seqno: SeqNo,
    kind: Kind,
    key: &'a [u8],
    value: &'a [u8],
    position: &'a Position,
}

impl Core {
    /// Inserts a batch into the memtables, then publishes it or queues it for publication. Returns two flags: whether
    /// the batch was published, and whether background work may be due.
    pub(super) fn insert(
        self: &Arc<Self>,
        commit: &mut CommitState,
        trees: &Trees,
        logged: &Logged<'_>,
    ) -> Result<(bool, bool)> {
        let batch = logged.batch;
        let last = logged.seqnos.last;
        commit.last_seqno = last;
        self.watched_reads.record_write(batch);
        let mut needs_scheduling = match logged.plan {
            Some(plan) => self.insert_planned(trees, logged, plan)?,
            None => self.insert_in_order(trees, logged)?,
        };
        let published = self.snapshots.number();
        let acked = commit
            .unpublished
            .place(published, last, logged.record.end, logged.sync);
        needs_scheduling |= self.rotate_for_budget(commit)?;
        let counters = &self.observer.counters;
        counters.writes.add(1);
        counters.write_ops.add(batch.len() as u64);
        counters.write_bytes.add(batch.encoded_len() as u64);
        Ok((acked, needs_scheduling))
    }

    fn insert_planned(
        self: &Arc<Self>,
        trees: &Trees,
        logged: &Logged<'_>,
        plan: &Plan,
    ) -> Result<bool> {
        let buffer = logged.batch.buffer();
        let mut needs_scheduling = false;
        for (id, operations) in plan.runs() {
            // The tree exists: that was checked earlier, and namespaces change only under the commit lock.
            let Some(tree) = trees.get(id) else {
                break;
            };
            let inserts = operations.iter().map(|planned| Insert {
                seqno: SeqNo(logged.seqnos.first.0 + u64::from(planned.index)),
                kind: planned.kind,
                key: planned.key.of(buffer),
                value: planned.value.of(buffer),
                position: &planned.position,
            });
            needs_scheduling |= self.insert_into(tree, logged.record.start, inserts)?;
        }
        Ok(needs_scheduling)
    }

    fn insert_in_order(self: &Arc<Self>, trees: &Trees, logged: &Logged<'_>) -> Result<bool> {
        let operations = logged.batch.operations().map_while(|o| o.ok());
        let mut operations = operations.zip(logged.seqnos.first.0..).peekable();
        let mut needs_scheduling = false;
        while let Some(id) = operations.peek().map(|(o, _)| o.namespace) {
            // The tree exists, as in `insert_planned`.
            let Some(tree) = trees.get(id) else { break };
            let run = std::iter::from_fn(|| operations.next_if(|(o, _)| o.namespace == id));
            let inserts = run.map(|(operation, seqno)| Insert {
                seqno: SeqNo(seqno),
                kind: operation.kind,
                key: operation.key,
                value: operation.value,
                position: &Position::UNKNOWN,
            });
            needs_scheduling |= self.insert_into(tree, logged.record.start, inserts)?;
        }
        Ok(needs_scheduling)
    }

    /// Inserts operations of the WAL record at `record` into one tree. Returns whether background work may be due.
    #[inline]
    fn insert_into<'a>(
        self: &Arc<Self>,
        tree: &Arc<Tree>,
        record: Lsn,
        inserts: impl Iterator<Item = Insert<'a>>,
    ) -> Result<bool> {
        if tree.note_record(record) {
            self.overview.note_need(record, tree.id);
        }
        let state = tree.state();
        let memtable = &state.active;
        let before = memtable.memory_bytes();
        let has_deleted_ranges = tree.voids.any();
        let mut deletes = false;
        let mut last_seqno = SeqNo::ZERO;
        let mut inserter = memtable.inserter();
        for insert in inserts {
            let Insert {
                seqno,
                kind,
                key,
                value,
                position,
            } = insert;
            deletes |= matches!(kind, Kind::Delete | Kind::RangeDelete);
            last_seqno = seqno;
            if kind == Kind::RangeDelete {
                memtable.add_range_tombstone(key, value, seqno);
                continue;
            }
            inserter.insert(position, key, seqno, kind, value);
            if has_deleted_ranges && kind != Kind::Delete {
                tree.voids.fill(key);
            }
        }
        drop(inserter);
        let after = memtable.memory_bytes();
        drop(state);
        survey::after_write(self, tree);
        // The first delete in a memtable needs the scheduler too, to arm the reclaim timer.
        let mut needs_scheduling = deletes && self.note_deletes(tree);
        if after != before {
            scheduler::count_memtables(self, after - before);
        }
        if after as u64 >= self.space.limit_size(self.settings.retire_bytes as u64) {
            // The memtable is full, so rotate it in the middle of the batch. If the batch writes to this tree again,
            // those operations go into the new memtable. Both memtables then retain the same WAL record.
            let so_far = CommitState {
                last_seqno,
                ..Default::default()
            };
            needs_scheduling |= self.rotate(&so_far, tree)?;
        }
        Ok(needs_scheduling)
    }
}
