//! The audit: a cursor that circles over the rows of all tables. It moves for two reasons.
//!
//! * It *owes* a lap if writes were not read from the changefeed, such as those of an earlier release.
//! * Writes and garbage earn it *credit*. That finds the rows to which no key leads: those in a queue whose key is
//!   gone, long before they are due. Where more than one row in [`CREDIT_PER_GARBAGE`] is garbage, it keeps going.

use firn_replica::wire_struct;

use crate::reclaim::findings::Findings;
use crate::reclaim::table::{TableId, Tables};
use crate::reclaim::visit::{Source, Visit};

/// The rows that may be read for each one that was garbage.
pub(super) const CREDIT_PER_GARBAGE: usize = 8;

/// A place on the audit's way. **Stored.**
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    lap: u64,
    table: TableId,
    row: Vec<u8>,
}
wire_struct!(Place { lap, table, row });

/// What the audit needs after a restart. **Stored.**
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    next: Place,
    owed_until: Place,
    /// The live rows of the last lap, and of this one so far.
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
    fn one_lap_ahead(&self) -> Place {
        Place {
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

    /// Moves to the start of a table, or else of the next lap.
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
    /// The number of rows that it may read.
    credit: usize,
    /// Credit lapses here, where every row has been read since the last write.
    credit_until: Place,
    /// The size of the next step, if the last one has not ended its table.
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
            let Some(table) = tables.by_id.get(&next.table) else {
                let later = tables.by_id.range(next.table..).next();
                self.cursor.move_to(later.map(|(id, _)| *id));
                continue;
            };
            let mut visit = Visit::new(Source::Audit, next.table, vec![table.all_rows()]);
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

    /// Records a step. `rest` is `None` at the end of the table.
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
