//! Finds a page of results by scanning index entries in the order of the reply, until the page is full.

use crate::corpus::Scan;
use crate::error::{Error, Result};
use crate::find::plan::{Plan, Verdict};
use crate::find::sets::STEPS_PER_RECORD;
use crate::find::suspects::Trusted;
use crate::hits::{Best, ordered_text};
use crate::ids::IdSet;
use crate::request::{Request, SortKey};
use crate::schema::AttributeKind;
use crate::stored::lookup::count_of;
use crate::stored::record::{Record, read_entry};
use crate::terms::{
    CUT, END, NUMBER, NUMBER_BYTES, ORDER, RECORD, first_number, head, numbered, ordered,
};

/// Documents with equal sort values are returned by ascending key. A descending scan therefore buffers up to this many
/// entries of one value and reverses them. If the value has more entries, it scans them forwards instead.
const MAX_REVERSED_TIES: usize = if cfg!(test) { 2 } else { 16 };

/// An order in which the index stores entries.
pub(super) enum Order {
    Keys,
    /// By the value in the terms that begin with this head, and then by key.
    Values(Vec<u8>),
}

impl Order {
    /// The order of entries that matches the order of the reply. `None` if the index has none.
    pub(super) fn of(request: &Request<'_>, plan: &Plan<'_>) -> Option<Self> {
        let SortKey::Attribute(at) = request.sort_key else {
            return (request.sort_key == SortKey::Score && !plan.has_scores())
                .then_some(Self::Keys);
        };
        let attribute = &request.schema.attributes[at];
        match attribute.kind {
            AttributeKind::Numeric => Some(Self::Values(head(NUMBER, at))),
            AttributeKind::Text { .. } | AttributeKind::Tag { .. } if attribute.has("SORTABLE") => {
                Some(Self::Values(head(ORDER, at)))
            }
            _ => None,
        }
    }
}

impl Request<'_> {
    pub(super) fn position_of_score(&self, score: f64) -> Vec<u8> {
        self.position_of(Some(&ordered(-score)))
    }

    /// The sort position of a document whose term consists of `head` and `value`. `None` if the term holds only a
    /// truncated value, so that the document must be read.
    pub(super) fn position_of_term(&self, head: &[u8], value: Option<&[u8]>) -> Option<Vec<u8>> {
        match (head, value) {
            ([ORDER, ..], Some([.., CUT, END])) => None,
            ([ORDER, ..], Some([text @ .., END])) => {
                Some(self.position_of(Some(&ordered_text(text))))
            }
            _ => Some(self.position_of(value)),
        }
    }
}

/// Splits the key of an entry, without its head, into the value and the key of the document.
fn split_entry<'k>(head: &[u8], entry: &'k [u8]) -> Result<(&'k [u8], &'k [u8])> {
    let len = match head {
        [NUMBER, ..] => Some(NUMBER_BYTES),
        _ => entry.iter().position(|byte| *byte == END).map(|at| at + 1),
    };
    len.and_then(|len| entry.split_at_checked(len))
        .ok_or(Error::Damaged)
}

pub(super) struct OrderedScan<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) index: &'a Trusted<'a>,
    pub(super) plan: &'a Plan<'a>,
    /// The IDs of all matches, if they are known. Otherwise each document's record is tested against the plan.
    pub(super) matches: Option<&'a IdSet<'a>>,
    /// The scan ends after this many matches.
    pub(super) wanted: usize,
    /// This many of the first matches are known to precede the page, and need only be counted.
    pub(super) skippable: usize,
    /// The remaining budget of steps. `None` once the scan has exceeded it and has given up.
    pub(super) steps_left: Option<usize>,
    pub(super) found: usize,
    pub(super) skipped: usize,
    pub(super) best: Best,
}

/// The properties that all entries in one part of a scan share.
#[derive(Clone, Copy, Default)]
struct ScanPart<'a> {
    /// Their sort position. `None` if each document must be read to get its position.
    position: Option<&'a [u8]>,
    /// Whether all these entries are known to match the query.
    is_matching: bool,
    /// If set, only documents that have no term with this head count, which means that they lack the sort attribute.
    lacking: Option<&'a [u8]>,
}

impl OrderedScan<'_> {
    /// Returns whether it has found the page within its steps.
    pub(super) fn run(&mut self, order: &Order) -> Result<bool> {
        match order {
            Order::Keys => self.scan_keys(&self.request.position_of_score(0.0), None)?,
            Order::Values(head) => self.scan_values(head)?,
        }
        Ok(self.steps_left.is_some())
    }

    fn goes_on(&self) -> bool {
        self.found < self.wanted && self.steps_left.is_some()
    }

    #[inline]
    fn spend(&mut self, steps: usize) -> Result<()> {
        self.steps_left = self.steps_left.and_then(|left| left.checked_sub(steps));
        self.index.corpus.spend(steps)
    }

    fn visit(&mut self, key: &[u8], entry: &[u8], group: ScanPart<'_>) -> Result<()> {
        let corpus = self.index.corpus;
        self.spend(1)?;
        let (id, counts) = read_entry(entry)?;
        if !counts
            || self.index.hidden.contains(id)
            || self.matches.is_some_and(|ids| !ids.contains(id))
        {
            return Ok(());
        }
        let is_matching = group.is_matching || self.matches.is_some();
        if !is_matching || group.lacking.is_some() {
            self.spend(STEPS_PER_RECORD)?;
            let record = Record::require(corpus, key)?;
            if group
                .lacking
                .is_some_and(|head| record.value_after(head).is_some())
            {
                return Ok(());
            }
            let is_match = is_matching
                || match self.plan.judge(&record, corpus)? {
                    Verdict::Unsure => self.request.read_hit(key, None, corpus)?.is_some(),
                    verdict => verdict == Verdict::Yes,
                };
            if !is_match {
                return Ok(());
            }
        }
        self.found += 1;
        match group.position {
            Some(_) if self.found <= self.skippable => self.skipped += 1,
            Some(position) => self.best.offer(position, key, 0.0, corpus)?,
            None => self.best.add(
                self.request
                    .read_hit(key, None, corpus)?
                    .ok_or(Error::Damaged)?,
                corpus,
            )?,
        }
        Ok(())
    }

    /// Whether the scan must read more entries of `group`. A group without a position must be read to its end, because
    /// its entries are not in the order of the reply.
    fn goes_on_in(&self, group: ScanPart<'_>) -> bool {
        self.goes_on() || group.position.is_none() && self.steps_left.is_some()
    }

    fn scan_group(&mut self, term: &[u8], group: ScanPart<'_>) -> Result<()> {
        let mut scan = self.index.corpus.entries(term)?;
        while self.goes_on_in(group) && scan.next()? {
            self.visit(scan.key(), scan.value(), group)?;
        }
        Ok(())
    }

    /// Scans by key. Uses the shortest list of entries that is sure to contain all matches.
    fn scan_keys(&mut self, position: &[u8], lacking: Option<&[u8]>) -> Result<()> {
        let mut shortest = (u64::MAX, vec![RECORD]);
        for term in self.plan.required().iter().filter_map(Plan::as_term) {
            shortest = shortest.min((count_of(self.index.corpus, &term)?, term));
        }
        let is_matching = matches!(self.plan, Plan::All) || self.plan.as_term().is_some();
        self.scan_group(
            &shortest.1,
            ScanPart {
                position: Some(position),
                is_matching,
                lacking,
            },
        )
    }

    fn scan_values(&mut self, head: &[u8]) -> Result<()> {
        let Self {
            request,
            plan,
            index,
            ..
        } = *self;
        let mut ranges = plan.required().iter().filter_map(Plan::as_range);
        let ranks = ranges.find_map(|(own, ranks)| (own == head).then_some(ranks));
        let is_matching = matches!(plan, Plan::All) || ranks.is_some() && plan.as_range().is_some();
        let mut scan = if request.is_descending {
            index.corpus.reversed(head)?
        } else {
            index.corpus.entries(head)?
        };
        if let Some(ranks) = ranks {
            let first = if request.is_descending {
                ranks.end().saturating_add(1)
            } else {
                *ranks.start()
            };
            scan.seek(&numbered(&[], first))?;
        }
        let mut value = Vec::new();
        let mut has_entry = scan.next()?;
        while has_entry && self.goes_on() {
            split_entry(head, scan.key())?.0.clone_into(&mut value);
            if let Some((ranks, rank)) = ranks.zip(first_number(&value))
                && !ranks.contains(&rank)
            {
                // A descending scan can start one entry too high, at the empty key under the next number. Skip that
                // entry. Any other entry outside the range ends the scan.
                has_entry = request.is_descending && rank > *ranks.end() && scan.next()?;
                continue;
            }
            let position = request.position_of_term(head, Some(&value));
            let group = ScanPart {
                position: position.as_deref(),
                is_matching,
                lacking: None,
            };
            if request.is_descending {
                has_entry = self.reverse_ties(&mut *scan, head, &value, group)?;
                continue;
            }
            while has_entry
                && self.goes_on_in(group)
                && let Some(key) = scan.key().strip_prefix(&value[..])
            {
                self.visit(key, scan.value(), group)?;
                has_entry = scan.next()?;
            }
        }
        if self.goes_on() && ranks.is_none() {
            self.scan_keys(&request.position_of(None), Some(head))?;
        }
        Ok(())
    }

    /// Visits the entries of one `value` in ascending key order, although `scan` is descending. Returns whether `scan`
    /// is positioned at an entry of another value afterwards.
    fn reverse_ties(
        &mut self,
        scan: &mut dyn Scan,
        head: &[u8],
        value: &[u8],
        group: ScanPart<'_>,
    ) -> Result<bool> {
        let mut ties = Vec::new();
        let mut has_entry = true;
        while has_entry && let Some(key) = scan.key().strip_prefix(value) {
            if ties.len() == MAX_REVERSED_TIES && !key.is_empty() {
                self.scan_group(&[head, value].concat(), group)?;
                scan.seek(value)?;
                return Ok(scan.next()? && (scan.key() != value || scan.next()?));
            }
            ties.push((key.to_vec(), scan.value().to_vec()));
            has_entry = scan.next()?;
        }
        while self.goes_on_in(group)
            && let Some((key, entry)) = ties.pop()
        {
            self.visit(&key, &entry, group)?;
        }
        Ok(has_entry)
    }
}
