//! Validates the ranges that a transaction over shards has scanned, as in optimistic concurrency control.
//!
//! 1. **Before a scan,** each presumed owner confirms that it owns its part, and reports its version.
//! 2. **After all parts of the transaction are prepared,** each owner checks that it still owns the keys that the scan
//!    has examined, that none was written since that version, and that no other intent writes one.
//!
//! # Invariants
//!
//! 1. **At the moment when its last `Prepare` succeeds, everything that the transaction has read is current.** Its keys
//!    are locked from then until the decision. Its ranges were read before, and are found unchanged afterwards. So that
//!    moment is its serialization point, and ranges need no locks.
//! 2. **Of two transactions that write into each other's ranges, at most one commits.** Each prepares before it checks,
//!    so the later check finds the other's intent or its writes.
//! 3. **A range move fails the check like a write,** because the source deletes the keys that it releases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_common::tasks::try_join_all;
use firn_common::{BoxFuture, Span, SpanMap, wire_struct};
use firn_engine::key::NamespaceId;
use firn_engine::{ReadSet, SeqNo};
use firn_replica::planted::{self, Bug};
use firn_replica::shard::operations::deleted_span;
use firn_replica::shard::{Blocker, Intent, ShardId, TxnId};
use firn_store::backend::read_error;
use firn_store::error::{Error, Result};
use firn_store::pool::WorkKind;
use firn_store::txn::scans::Examined;

use crate::commit::Committer;
use crate::routing::owners::namespace_in;
use crate::rpc::message::{Serve, call, kind};

call! {
    /// Sent before a scan to each presumed owner, which confirms that it owns the span and returns its version.
    pub struct BeginScanCall {
        /// The name of the namespace.
        pub namespace: String,
        /// The range to read.
        pub span: Span,
        /// The ticket for which to reserve the keys first, and its lease in milliseconds.
        pub ticket: Option<(u64, u64)>,
    }
    kind: kind::BEGIN_SCAN,
    // The shard's version. `None` if the sender must wait for older tickets.
    reply: Option<SeqNo>,
    is_repeatable: true,
    // A follower's version may be far behind, which would look like a conflict.
    needs_leader: true,
}

impl Serve for BeginScanCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        let id = namespace_in(&committer.members.shard_view()?, &self.namespace)?.id();
        if let Some((ticket, lease_ms)) = self.ticket {
            let mut wanted = ReadSet::new();
            wanted.add_range(id, &self.span.start, self.span.end.as_deref(), SeqNo::ZERO);
            if !committer
                .reserve_for_ticket(ticket, Duration::from_millis(lease_ms), wanted)
                .await?
            {
                return Ok(None);
            }
            let deadline = committer.members.receiver_deadline();
            let state = committer.members.shard_state()?;
            for intent in state.intents_in(id, &self.span) {
                committer
                    .wait_for_unlock(&Blocker::Intent(Arc::clone(intent)), deadline)
                    .await?;
            }
        }
        let view = committer.members.shard_view()?;
        if !view.state.ranges(id).covers(&self.span) {
            return Err(Error::wrong_shard());
        }
        Ok(Some(view.snapshot.seqno()))
    }
}

/// Keys that a scan has examined in one shard.
#[derive(Clone, Debug)]
pub struct ScannedRange {
    /// The name of the namespace.
    pub namespace: String,
    /// The keys that must stay unchanged.
    pub span: Span,
    /// The shard's version before the scan.
    pub since: SeqNo,
    /// The earliest expiry of an entry that the scan has returned from `span`, in the shard's Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}
wire_struct!(ScannedRange {
    namespace,
    span,
    since,
    expires_at_ms
});

/// The ranges that one attempt of a transaction has scanned, by their owners.
pub type ScannedRanges = BTreeMap<ShardId, Vec<ScannedRange>>;

call! {
    /// Fails unless ranges are as they were scanned.
    pub(crate) struct CheckRangesCall {
        ranges: Vec<ScannedRange>,
        /// The transaction, whose own intent does not count.
        own: Option<TxnId>,
    }
    kind: kind::CHECK_RANGES,
    reply: (),
    is_repeatable: true,
}

impl Serve for CheckRangesCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        committer.store.read_barrier(false, None).await?;
        let view = committer.members.shard_view()?;
        let now_ms = committer.members.shard_node()?.applied_time_ms();
        let mut reads = ReadSet::new();
        for range in &self.ranges {
            let id = namespace_in(&view, &range.namespace)?.id();
            let has_expired = range.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
            if has_expired || !view.state.ranges(id).covers(&range.span) {
                return Err(Error::conflict());
            }
            let mut others = view
                .state
                .intents_in(id, &range.span)
                .filter(|intent| Some(intent.txn.id) != self.own);
            if others.any(|intent| writes_into(intent, id, &range.span))
                && !planted::is(Bug::RangeIgnoresIntent)
            {
                return Err(Error::key_locked());
            }
            reads.add_range(
                id,
                &range.span.start,
                range.span.end.as_deref(),
                range.since,
            );
        }
        let check = committer.store.queue(WorkKind::Small, move || {
            view.db.is_unchanged(&reads).map_err(read_error)
        });
        if check
            .await
            .map_err(|error| committer.store.explain_closed(error))?
        {
            Ok(())
        } else {
            Err(Error::conflict())
        }
    }
}

fn writes_into(intent: &Intent, namespace: NamespaceId, span: &Span) -> bool {
    let mut operations = intent
        .operations()
        .filter(|operation| operation.namespace == namespace);
    operations.any(|operation| match deleted_span(&operation) {
        Some(deleted) => deleted.overlaps(span),
        None => span.contains(operation.key),
    })
}

/// The scans of one attempt of a transaction, and the owners that were confirmed for them.
#[derive(Debug, Default)]
pub struct ScanLog {
    /// The owners that [`BeginScanCall`] has confirmed, with their versions.
    begun: BTreeMap<String, SpanMap<(ShardId, SeqNo)>>,
    /// The number of scans in the current attempt.
    count: usize,
    /// The ranges that the scans of the current attempt have examined.
    ranges: ScannedRanges,
    /// Whether a scan has reached keys whose owner had not been confirmed by a `BeginScanCall`.
    has_unconfirmed: bool,
}

impl ScanLog {
    /// Whether all owners of a span have been asked.
    pub fn has_begun(&self, namespace: &str, span: &Span) -> bool {
        self.begun
            .get(namespace)
            .is_some_and(|begun| begun.covers(span))
    }

    /// Records an owner's answer to `BeginScanCall`. Where an earlier answer covers the same keys, that one is kept,
    /// because the attempt may still use values that were read at the earlier version.
    pub fn begin(&mut self, namespace: &str, span: Span, owner: (ShardId, SeqNo)) {
        let begun = self.begun.entry(namespace.to_owned()).or_default();
        let earlier: Vec<_> = begun.within(&span).collect();
        begun.insert(span, owner);
        for (span, owner) in earlier {
            begun.insert(span, owner);
        }
    }

    /// Forgets the scans of the last attempt.
    pub fn begin_attempt(&mut self) {
        self.count = 0;
        self.ranges.clear();
        self.has_unconfirmed = false;
    }

    /// Records a finished scan. Only its ranges are kept, because a script may scan the same keys many times.
    pub fn add(&mut self, namespace: &str, scan: &Examined) {
        self.count += 1;
        let begun = self.begun.get(namespace);
        let Some(begun) = begun.filter(|begun| begun.covers(scan.span())) else {
            self.has_unconfirmed = true;
            return;
        };
        for (span, (shard, since)) in begun.within(scan.span()) {
            self.ranges.entry(shard).or_default().push(ScannedRange {
                namespace: namespace.to_owned(),
                expires_at_ms: scan.first_expiry_ms_in(&span),
                span,
                since,
            });
        }
    }

    /// The number of scans in the current attempt.
    pub fn count(&self) -> usize {
        self.count
    }

    /// What the owners must check.
    ///
    /// # Errors
    /// `wrong_shard` if a scan has reached keys whose owner was not asked before it.
    pub fn ranges(&self) -> Result<ScannedRanges> {
        if self.has_unconfirmed {
            return Err(Error::wrong_shard());
        }
        Ok(self.ranges.clone())
    }
}

impl Committer {
    /// Asks the owners to validate `ranges`. Fails with a conflict if a range has changed, and with `key_locked` if an
    /// intent of another transaction is about to change one.
    pub fn check_ranges<'a>(
        &'a self,
        ranges: &'a ScannedRanges,
        own: Option<TxnId>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut calls = Vec::with_capacity(ranges.len());
            for (&shard, ranges) in ranges {
                let ranges = ranges.clone();
                calls.push(async move {
                    let call = CheckRangesCall { ranges, own };
                    self.rpc.call_shard(shard, &call).await
                });
            }
            try_join_all(calls).await.map(drop)
        })
    }
}

#[cfg(test)]
mod tests {
    use firn_store::range::EntryRef;

    use super::*;

    #[test]
    fn a_shard_checks_only_the_expiries_of_its_own_keys() {
        let mut scan = Examined::over_shards(Span::ALL, false);
        for (key, at_ms) in [(b"a", 20), (b"b", 10), (b"m", 30)] {
            scan.visit(&EntryRef {
                key,
                value: None,
                is_typed: false,
                kind: None,
                version: 1,
                expires_at_ms: Some(at_ms),
            });
        }
        let mut log = ScanLog::default();
        let spans = [
            Span::new(b"", Some(b"m")),
            Span::new(b"m", Some(b"x")),
            Span::new(b"x", None),
        ];
        for (shard, span) in (0..).zip(spans) {
            log.begin("default", span, (shard, SeqNo(1)));
        }
        log.add("default", &scan);
        let ranges = log.ranges().unwrap();
        let expiries = ranges.values().flatten().map(|range| range.expires_at_ms);
        assert_eq!(Vec::from_iter(expiries), [Some(10), Some(30), None]);
    }

    #[test]
    fn an_owner_that_is_asked_after_a_scan_does_not_vouch_for_it() {
        let scan = Examined::over_shards(Span::ALL, false);
        let mut log = ScanLog::default();
        log.add("default", &scan);
        log.begin("default", Span::ALL, (0, SeqNo(1)));
        assert_eq!(log.ranges().unwrap_err().code, Error::wrong_shard().code);

        log.begin_attempt();
        log.add("default", &scan);
        assert_eq!(log.count(), 1);
        assert_eq!(log.ranges().unwrap()[&0].len(), 1);
    }
}
