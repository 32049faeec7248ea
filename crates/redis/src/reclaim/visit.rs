//! A *visit* scans some row ranges of one table for garbage. It runs in steps, each of which reads one snapshot and
//! produces one batch of deletes.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::Span;
use firn_engine::Scan;
use firn_kv::storage::view::View;
use firn_store::backend::find_namespace;
use firn_store::error::{Error, Result};
use firn_store::store::system::subkey_namespace_name;

use crate::reclaim::findings::{Findings, Verdict};
use crate::reclaim::subkeys::SubkeyJudge;
use crate::reclaim::table::{Expiring, Queue, TableId};
use crate::state::Redis;

/// The maximum number of rows that one step reads.
const MAX_ROWS: usize = if cfg!(test) { 8 } else { 1_024 };
/// A step ends once its batch and the rows that it has read have this size.
const MAX_BYTES: usize = 512 << 10;
/// After a conflict, the number of rows for the next step is divided by this.
const CONFLICT_DIVISOR: usize = 4;

/// The source that has requested a visit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Due(Queue),
    Changes,
    Audit,
}

#[derive(Clone, Debug)]
pub(super) struct Visit {
    pub(super) source: Source,
    pub(super) table: TableId,
    /// The row ranges to visit. They are disjoint, and in ascending order.
    spans: Arc<[Span]>,
    /// The rows before this one are done.
    pub(super) from: Vec<u8>,
    /// The number of rows for the next step.
    pub(super) limit: usize,
}

impl Visit {
    pub(super) fn new(source: Source, table: TableId, spans: Vec<Span>) -> Self {
        Self {
            source,
            table,
            spans: spans.into(),
            from: Vec::new(),
            limit: MAX_ROWS,
        }
    }

    pub(super) fn expires_fields(&self) -> bool {
        matches!(&self.source, Source::Due(queue) if queue.of == Expiring::Fields)
    }

    /// Reads the next rows from a new snapshot, and decides which are garbage. Writes nothing. Blocks.
    pub(super) fn examine(&self, redis: &Arc<Redis>) -> Result<Findings> {
        let view = View::of(&redis.store).ok_or_else(Error::wrong_shard)?;
        self.examine_in(redis, view)
    }

    /// Like `examine`, in a given snapshot, which may be old.
    pub(super) fn examine_in(&self, redis: &Arc<Redis>, view: View) -> Result<Findings> {
        let mut findings = Findings::default();
        let done = self
            .spans
            .partition_point(|span| !span.ends_after(&self.from));
        let spans = &self.spans[done..];
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return Ok(findings);
        };
        let hull = Span::new(first.start.as_slice().max(&self.from), last.end.as_deref());
        let _instant = view.db.freeze_and_pin_time();
        let TableId::Subkeys { owner } = self.table;
        let rows = find_namespace(&view.db, &subkey_namespace_name(owner))?;
        let owner = view
            .db
            .namespaces()
            .into_iter()
            .find(|it| it.id().0 == owner);
        let (Some(owner), Some(rows)) = (owner, rows) else {
            return Ok(findings);
        };
        let scan = view.snapshot.scan(&rows, hull.scan_options())?;
        let mut judge = SubkeyJudge::new(redis, &view, owner, rows, self.expires_fields());
        self.judge_rows(scan, spans, &mut judge, &mut findings)?;
        judge.finish(&mut findings);
        Ok(findings)
    }

    /// Passes the rows within `spans` to `judge`. The scan seeks to the next span, and spans before the scan's row are
    /// skipped, so spans without rows cost almost nothing.
    fn judge_rows(
        &self,
        mut scan: Scan,
        mut spans: &[Span],
        judge: &mut SubkeyJudge<'_>,
        findings: &mut Findings,
    ) -> Result<()> {
        let mut read_bytes = 0;
        while scan.next()? {
            let row = scan.key();
            if findings.rows == self.limit || read_bytes + judge.batch().encoded_len() >= MAX_BYTES
            {
                findings.next = Some(row.to_vec());
                break;
            }
            findings.rows += 1;
            read_bytes += row.len() + scan.value().len();
            spans = &spans[spans.partition_point(|span| !span.ends_after(row))..];
            let Some(span) = spans.first() else { break };
            if !span.contains(row) {
                scan.seek(&span.start)?;
                continue;
            }
            findings.first.get_or_insert_with(|| row.to_vec());
            let before = judge.batch().savepoint();
            match judge.judge(&scan) {
                Ok(Verdict::Live) => {}
                Ok(Verdict::Garbage) => findings.garbage += 1,
                Ok(Verdict::Undecided) => findings.undecided.push(row.to_vec()),
                Err(error) if error.code == Code::Corruption => {
                    judge.batch().rollback_to(before);
                    findings.damage = Some(error);
                }
                Err(error) => return Err(error),
            }
            if let Some(end) = SubkeyJudge::end_of_group(row) {
                scan.seek(&end)?;
            }
        }
        Ok(())
    }

    /// Advances the visit after a step. If the batch had a conflict (`is_written` is false), clears the counts in
    /// `findings` and shrinks the next step. Returns whether rows remain.
    pub(super) fn advance(&mut self, findings: &mut Findings, is_written: bool) -> bool {
        if is_written {
            self.limit = MAX_ROWS.min(2 * self.limit);
        } else {
            findings.garbage = 0;
            findings.collections = 0;
            findings.undecided.clear();
            self.limit = findings.rows.div_ceil(CONFLICT_DIVISOR).max(1);
            if findings.rows > 1 {
                findings.rows = 0;
                return true;
            }
            // The conflict is on a single row. Postpone that row, so that a frequently written key does not block the
            // others.
            findings.undecided.extend(findings.first.take());
        }
        let Some(next) = findings.next.take() else {
            return false;
        };
        self.from = next;
        true
    }
}
