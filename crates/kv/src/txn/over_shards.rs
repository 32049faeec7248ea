//! The reads and scans of a cross-shard transaction, which get their data from its [`ShardReads`].

use std::sync::Arc;

use firn_common::Span;
use firn_replica::planted::{self, Bug};
use firn_replica::shard::results;
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::range::{Bounds, EntryRef, bounds_of_span, span_of};
use firn_store::txn::scans::Examined;

use super::Transaction;
use super::shard_reads::{KeyScan, Page, ShardReads, span_of_prefix};
use crate::error::{CommandError, CommandResult};

impl Transaction {
    /// The source of stored data, if this is a cross-shard transaction.
    #[inline]
    pub fn shard_reads(&self) -> Option<&dyn ShardReads> {
        self.shard_reads.as_deref()
    }

    /// Makes this a cross-shard transaction, or ends that.
    pub fn set_shard_reads(&mut self, reads: Option<Arc<dyn ShardReads>>) {
        self.shard_reads = reads;
    }

    /// Where to read the keys of `ns` from, if this is a cross-shard transaction. `None` for system namespaces, which
    /// are read locally. The namespace of idempotency results is the exception, because it is sharded.
    #[inline]
    pub fn shard_reads_of(&self, ns: &ScopedNamespace) -> Option<&dyn ShardReads> {
        let reads = self.shard_reads.as_deref()?;
        let has_owners = !ns.is_system() || ns.name() == results::NAMESPACE;
        has_owners.then_some(reads)
    }

    /// Visits the entries of `page` within `span`, merged with the transaction's own writes to the namespace `id`.
    /// Returns `false` if `visit` has stopped the scan.
    fn visit_page(
        &self,
        (id, page): (u32, Option<&Page>),
        span: &Span,
        reverse: bool,
        visit: &mut impl FnMut(EntryRef<'_>) -> Result<bool, CommandError>,
    ) -> Result<bool, CommandError> {
        fn advance<T>(iter: &mut impl DoubleEndedIterator<Item = T>, reverse: bool) -> Option<T> {
            if reverse {
                iter.next_back()
            } else {
                iter.next()
            }
        }
        let writes = self.write_set.as_ref();
        let pending = writes.and_then(|writes| writes.within(id, &bounds_of_span(span)));
        let mut pending = pending.into_iter().flatten();
        let mut stored = page
            .into_iter()
            .flat_map(|page| page.within(span))
            .filter(|entry| !writes.is_some_and(|writes| writes.is_range_deleted(id, entry.key)));
        let mut next_stored = advance(&mut stored, reverse);
        let mut next_pending = advance(&mut pending, reverse);
        loop {
            let is_before = |a: &[u8], b: &[u8]| if reverse { a > b } else { a < b };
            let entry = match (next_stored, next_pending) {
                (None, None) => return Ok(true),
                (Some(old), new) if new.is_none_or(|(key, _)| is_before(old.key, key)) => {
                    next_stored = advance(&mut stored, reverse);
                    Some(old)
                }
                (old, new) => {
                    if old.map(|old| old.key) == new.map(|(key, _)| key) {
                        next_stored = advance(&mut stored, reverse);
                    }
                    next_pending = advance(&mut pending, reverse);
                    new.and_then(|(_, entry)| entry)
                }
            };
            if let Some(entry) = entry
                && !visit(entry)?
            {
                return Ok(false);
            }
        }
    }

    /// Visits users' keys until `visit` returns `false`.
    pub(crate) fn scan_shard_keys(
        &self,
        reads: &dyn ShardReads,
        scan: KeyScan,
        mut visit: impl FnMut(EntryRef<'_>) -> Result<bool, CommandError>,
    ) -> CommandResult {
        let KeyScan { ns, span, .. } = &scan;
        if span.is_empty() {
            return Ok(());
        }
        ns.scope
            .need_range(Right::Read, &span.start, span.end.as_deref())?;
        let is_emptied = self
            .write_set
            .as_ref()
            .is_some_and(|writes| writes.is_emptied(ns.id()));
        let page = (!is_emptied).then(|| reads.keys(&scan)).transpose()?;
        let known = page.as_ref().map_or(span, |page| &page.span);
        let mut examined = Examined::over_shards(span.clone(), scan.reverse);
        let mut visit = |entry: EntryRef<'_>| {
            examined.visit(&entry);
            let value = entry.value.filter(|_| !scan.keys_only);
            let visited = visit(EntryRef { value, ..entry });
            if !matches!(visited, Ok(true)) {
                examined.stop_at(entry.key);
            }
            visited
        };
        let wants_more =
            self.visit_page((ns.id(), page.as_deref()), known, scan.reverse, &mut visit);
        if matches!(wants_more, Ok(true)) && known != span {
            return Err(reads.request_more_keys(scan));
        }
        if !is_emptied && !planted::is(Bug::RangeLeftOut) {
            reads.add_scan(ns, examined);
        }
        wants_more.map(drop)
    }

    /// Visits the subkeys of the collection with this ID and prefix until `visit` returns `false`.
    pub(crate) fn scan_shard_subkeys(
        &self,
        reads: &dyn ShardReads,
        subkeys: &ScopedNamespace,
        (id, prefix): (u64, &[u8]),
        (bounds, reverse): (&Bounds, bool),
        mut visit: impl FnMut(EntryRef<'_>) -> Result<bool, CommandError>,
    ) -> CommandResult {
        let Some(mut rest) = span_of(bounds).intersect(&span_of_prefix(prefix)) else {
            return Ok(());
        };
        loop {
            let page = reads.subkeys(id, &rest, reverse)?;
            let known = page.as_ref().and_then(|page| page.span.intersect(&rest));
            let known = known.unwrap_or_else(|| rest.clone());
            let source = (subkeys.id(), page.as_deref());
            if !self.visit_page(source, &known, reverse, &mut visit)? || known == rest {
                return Ok(());
            }
            if reverse {
                rest.end = Some(known.start);
            } else {
                rest.start = known.end.unwrap_or_default();
            }
        }
    }
}
