//! The audit: a cyclic scan of the rows of all tables, which finds the garbage that the other sources miss. One full
//! cycle is a *lap*. The audit advances for two reasons.
//!
//! * It *owes* a whole lap if some writes were not read from the changefeed, such as those of an earlier release.
//! * It has *credit*, a number of rows that it may read. Writes earn credit, and so does each garbage row found. If
//!   more than one row in [`CREDIT_PER_GARBAGE`] is garbage, the credit never runs out.
//!
//! Credit finds the rows that cannot be looked up by key, such as a row in an expiry queue whose key was deleted long
//! before its deadline.

use firn_common::{Span, wire_struct};

use crate::reclaim::findings::Findings;
use crate::reclaim::table::{TableId, Tables};
use crate::reclaim::visit::{Source, Visit};

/// Each garbage row that is found lets the audit read this many more rows.
pub(super) const CREDIT_PER_GARBAGE: usize = 8;

/// A position of the audit: the lap number, the table, and the row in that table. **Stored.**
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    lap: u64,
    table: TableId,
    row: Vec<u8>,
}
wire_struct!(Position { lap, table, row });

/// The progress of the audit, which survives a restart. **Stored.**
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    next: Position,
    owed_until: Position,
    /// The number of live rows counted in the last lap, and in the current lap so far.
    last_rows: u64,
    rows: u64,
}
wire_struct!(Cursor {
    next,
    owed_until,
    last_rows,
    rows
});

impl Cursor {
    fn one_lap_ahead(&self) -> Position {
        Position {
            lap: self.next.lap + 1,
            ..self.next.clone()
        }
    }

    pub(super) fn owe_lap(&mut self) {
        self.owed_until = self.one_lap_ahead();
    }

    fn is_owing(&self) -> bool {
        self.next < self.owed_until
    }

    /// About how many rows a lap reads.
    pub(super) fn lap_rows(&self) -> u64 {
        self.last_rows.max(self.rows)
    }

    /// Moves to the start of `table`. `None` moves to the start of the next lap.
    fn move_to(&mut self, table: Option<TableId>) {
        self.next.table = table.unwrap_or_default();
        self.next.row.clear();
        if table.is_none() {
            self.next.lap += 1;
            self.last_rows = std::mem::take(&mut self.rows);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Audit {
    pub(super) cursor: Cursor,
    /// The number of rows that the audit may still read.
    credit: usize,
    /// The credit expires at this position, one lap after the last grant. By then every row has been read once.
    credit_until: Position,
    /// The row limit of the next step, if the last step has not reached the end of its table.
    limit: Option<usize>,
}

impl Audit {
    pub(super) fn grant(&mut self, rows: usize) {
        self.credit = self.credit.saturating_add(rows);
        self.credit_until = self.cursor.one_lap_ahead();
    }

    pub(super) fn has_work(&self) -> bool {
        self.cursor.is_owing() || self.credit > 0 && self.cursor.next < self.credit_until
    }

    pub(super) fn next_visit(&mut self, tables: &Tables) -> Option<Visit> {
        while self.has_work() {
            let next = &self.cursor.next;
            if !tables.by_id.contains_key(&next.table) {
                let later = tables.by_id.range(next.table..).next();
                self.cursor.move_to(later.map(|(id, _)| *id));
                continue;
            }
            let mut visit = Visit::new(Source::Audit, next.table, vec![Span::ALL]);
            visit.from.clone_from(&next.row);
            visit.limit = self.limit.unwrap_or(visit.limit);
            if !self.cursor.is_owing() {
                visit.limit = visit.limit.min(self.credit);
            }
            return Some(visit);
        }
        self.credit = 0;
        None
    }

    /// Updates the credit and the cursor after a step. `rest` is the remainder of the visit, or `None` at the end of
    /// the table.
    pub(super) fn record(&mut self, rest: Option<Visit>, findings: &Findings) {
        let earned = self
            .credit
            .saturating_add(CREDIT_PER_GARBAGE * findings.garbage);
        self.credit = earned.saturating_sub(findings.rows.max(1));
        self.cursor.rows += (findings.rows - findings.garbage) as u64;
        self.limit = rest.as_ref().map(|visit| visit.limit);
        match rest {
            Some(visit) => self.cursor.next.row = visit.from,
            None => self.cursor.move_to(self.cursor.next.table.successor()),
        }
    }
}
