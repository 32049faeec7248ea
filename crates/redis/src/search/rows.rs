//! The rows of an index in a snapshot, with limits on time and memory.

use std::cell::Cell;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{Span, SpanMap};
use firn_engine::{Namespace, ScanOptions, Snapshot};
use firn_search::stored::RECORD;
use firn_search::{KeyList, Rows, Scan};
use firn_store::budget::Account;
use firn_store::cost;
use firn_store::error::Error;
use firn_store::{Store, pool};

use crate::search::index::span_of;

/// The timeout is checked once per this many steps.
const STEPS_PER_CHECK: usize = 1_024;
/// The memory that a search may use without charging the budget. It is small, because hundreds of searches can run at
/// once.
const UNCOUNTED_SEARCH_BYTES: usize = 64 << 10;
/// The background indexer aims to use `1 / UPKEEP_DIVISOR` of the memory budget, up to `MAX_UPKEEP_BYTES`. It is
/// charged for at most twice that share, so that it can index even the largest document.
const UPKEEP_DIVISOR: usize = 8;
const MAX_UPKEEP_BYTES: usize = 4 << 20;

pub(super) fn failed(error: impl Into<Error>) -> firn_search::Error {
    firn_search::Error::Corpus(Box::new(error.into()))
}

/// Converts an error of `firn_search` to an error of the store.
pub(crate) fn error_of(error: firn_search::Error) -> Error {
    match error {
        firn_search::Error::Invalid(text) => Error::invalid(text),
        firn_search::Error::Damaged => Error::new(
            Code::Corruption,
            "the index is damaged, or differs from its documents: build it again with FT._REBUILD",
        ),
        firn_search::Error::Corpus(cause) => match cause.downcast() {
            Ok(error) => *error,
            Err(_) => Error::new(Code::Internal, "a search has failed"),
        },
    }
}

/// A scan of keys with a common prefix. It returns the keys without that prefix.
struct Suffixes {
    scan: firn_engine::Scan,
    prefix: Vec<u8>,
}

impl Scan for Suffixes {
    fn next(&mut self) -> firn_search::Result<bool> {
        self.scan.next().map_err(failed)
    }

    fn seek(&mut self, key: &[u8]) -> firn_search::Result<()> {
        self.scan
            .seek(&[&self.prefix, key].concat())
            .map_err(failed)
    }

    fn key(&self) -> &[u8] {
        &self.scan.key()[self.prefix.len()..]
    }

    fn value(&self) -> &[u8] {
        self.scan.value()
    }
}

/// Scans keys that begin with `prefix`, and shows them without it.
pub(super) fn scan_after(
    snapshot: &Snapshot,
    namespace: &Namespace,
    prefix: Vec<u8>,
    options: ScanOptions,
) -> firn_search::Result<Box<dyn Scan>> {
    let scan = snapshot.scan(namespace, options).map_err(failed)?;
    Ok(Box::new(Suffixes { scan, prefix }))
}

/// A scan that shows only the keys in some spans.
pub(super) struct Within {
    scan: Box<dyn Scan>,
    /// The spans that the scan has not finished yet, in descending order.
    spans: Vec<Span>,
}

impl Within {
    /// Opens a scan of `spans`. Calls `open` with one span that encloses them all. `None` if `spans` is empty.
    pub(super) fn open(
        spans: &SpanMap<()>,
        open: &dyn Fn(&Span) -> firn_search::Result<Box<dyn Scan>>,
    ) -> firn_search::Result<Option<Box<dyn Scan>>> {
        let spans: Vec<_> = spans
            .spans()
            .iter()
            .rev()
            .map(|(span, ())| span.clone())
            .collect();
        let Some((last, first)) = spans.first().zip(spans.last()) else {
            return Ok(None);
        };
        let scan = open(&Span::new(&first.start, last.end.as_deref()))?;
        Ok(Some(Box::new(Self { scan, spans })))
    }
}

impl Scan for Within {
    fn next(&mut self) -> firn_search::Result<bool> {
        while self.scan.next()? {
            while self
                .spans
                .pop_if(|span| !span.ends_after(self.scan.key()))
                .is_some()
            {}
            match self.spans.last() {
                Some(span) if span.contains(self.scan.key()) => return Ok(true),
                Some(span) => self.scan.seek(&span.start)?,
                None => break,
            }
        }
        Ok(false)
    }

    fn seek(&mut self, key: &[u8]) -> firn_search::Result<()> {
        self.scan.seek(key)
    }

    fn key(&self) -> &[u8] {
        self.scan.key()
    }

    fn value(&self) -> &[u8] {
        self.scan.value()
    }
}

/// The time and memory limits of one search, or of one round of the background indexer.
pub(super) struct Allowance<'a> {
    store: &'a Store,
    timeout: Duration,
    /// The start time, on the monotonic clock.
    began: Duration,
    steps: Cell<usize>,
    memory: Account,
    bytes: Cell<usize>,
    max_counted_bytes: usize,
    pub(super) planned_bytes: usize,
    /// Whether a search is slow because its index is incomplete.
    pub(super) is_building: Cell<bool>,
}

impl<'a> Allowance<'a> {
    pub(super) fn for_search(store: &'a Store, timeout: Duration) -> Self {
        Self {
            store,
            timeout,
            began: store.clock().monotonic(),
            steps: Cell::new(0),
            memory: store.budget().account_from(UNCOUNTED_SEARCH_BYTES),
            bytes: Cell::new(0),
            max_counted_bytes: usize::MAX,
            planned_bytes: usize::try_from(store.limits().inflight_bytes).unwrap_or(usize::MAX),
            is_building: Cell::new(false),
        }
    }

    pub(super) fn for_upkeep(store: &'a Store) -> Self {
        let mut allowance = Self::for_search(store, Duration::MAX);
        let share = allowance.planned_bytes / UPKEEP_DIVISOR;
        allowance.max_counted_bytes = 2 * share;
        allowance.planned_bytes = share.min(MAX_UPKEEP_BYTES);
        allowance
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.store.clock().monotonic().saturating_sub(self.began)
    }

    pub(super) fn allocate(&self, bytes: usize) -> Result<(), Error> {
        self.memory
            .add(bytes.min(self.max_counted_bytes.saturating_sub(self.bytes())))?;
        self.bytes.update(|all| all + bytes);
        Ok(())
    }

    fn release(&self, bytes: usize) {
        self.bytes.update(|all| all - bytes);
        self.memory
            .subtract(bytes.min(self.max_counted_bytes.saturating_sub(self.bytes())));
    }

    #[cold]
    fn check_time(&self) -> firn_search::Result<()> {
        pool::spend(self.steps.take().saturating_mul(cost::ELEMENT)).map_err(failed)?;
        if self.elapsed() < self.timeout {
            return Ok(());
        }
        let remedy = if self.is_building.get() {
            "the index is still being built, so try again when FT.INFO shows `indexing` as 0"
        } else {
            "narrow the query, or raise TIMEOUT"
        };
        let detail = format!(
            "Timeout limit was reached after {:?}: {remedy}",
            self.timeout
        );
        Err(failed(Error::new(Code::LimitExceeded, detail)))
    }
}

pub(super) struct StoredRows<'a> {
    pub(super) snapshot: &'a Snapshot,
    /// The namespace that holds the rows. `None` if the index must be treated as empty.
    pub(super) entries: Option<Namespace>,
    pub(super) prefix: Vec<u8>,
    pub(super) allowance: &'a Allowance<'a>,
}

impl StoredRows<'_> {
    /// Scans the rows whose keys are `prefix` followed by a key in `span`.
    fn scan(
        &self,
        prefix: &[u8],
        span: &Span,
        reverse: bool,
    ) -> firn_search::Result<Box<dyn Scan>> {
        let Some(entries) = &self.entries else {
            return Ok(Box::<KeyList>::default());
        };
        let prefix = [&self.prefix, prefix].concat();
        let mut rows = span_of(&prefix);
        rows.start.extend_from_slice(&span.start);
        if let Some(end) = &span.end {
            rows.end = Some([&prefix[..], end].concat());
        }
        scan_after(
            self.snapshot,
            entries,
            prefix,
            ScanOptions {
                reverse,
                ..rows.scan_options()
            },
        )
    }

    /// Scans the keys in a span that have records.
    pub(super) fn records_in(&self, span: &Span) -> firn_search::Result<Box<dyn Scan>> {
        self.scan(&[RECORD], span, false)
    }
}

impl Rows for StoredRows<'_> {
    fn entries(&self, prefix: &[u8]) -> firn_search::Result<Box<dyn Scan>> {
        self.scan(prefix, &Span::ALL, false)
    }

    fn reversed(&self, prefix: &[u8]) -> firn_search::Result<Box<dyn Scan>> {
        self.scan(prefix, &Span::ALL, true)
    }

    fn row(&self, key: &[u8]) -> firn_search::Result<Option<Vec<u8>>> {
        let Some(entries) = &self.entries else {
            return Ok(None);
        };
        let value = self
            .snapshot
            .get(entries, &[&self.prefix, key].concat())
            .map_err(failed)?;
        Ok(value.map(|value| value.to_vec()))
    }

    #[inline]
    fn spend(&self, steps: usize) -> firn_search::Result<()> {
        let allowance = self.allowance;
        allowance.steps.update(|all| all.saturating_add(steps));
        if allowance.steps.get() < STEPS_PER_CHECK {
            Ok(())
        } else {
            allowance.check_time()
        }
    }

    fn allocate(&self, bytes: usize) -> firn_search::Result<()> {
        self.allowance.allocate(bytes).map_err(failed)
    }

    fn release(&self, bytes: usize) {
        self.allowance.release(bytes);
    }

    fn memory_bytes(&self) -> usize {
        self.allowance.planned_bytes
    }
}
