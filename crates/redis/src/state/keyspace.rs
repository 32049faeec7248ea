//! The statistics about keys that `INFO` reports: their numbers, and the hits and misses of reads.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_engine::Namespace;
use firn_io::exec::Priority;
use firn_store::access::{Caller, Right};
use firn_store::backend::{ScopedNamespace, read_error};
use firn_store::error::Result;
use firn_store::store::overdue::FirstDeadline;

use crate::state::Redis;
use crate::state::key_counts::count_if_small;
use crate::state::key_counts::summary::KeySummary;
use crate::syntax::args::Args;
use crate::syntax::databases::database_name;

/// How long statistics wait for the counts that they have started.
pub const MAX_WAIT: Duration = Duration::from_millis(100);

/// Counts the keys that read-only commands look up.
///
/// A command may read a key twice, and may read keys that the client did not name. So a key is counted only if it is
/// one of the command's arguments, after the last one that was counted. Addresses decide that in constant time.
#[derive(Clone, Debug, Default)]
pub struct Lookups {
    /// Keys that existed.
    pub hits: u64,
    /// Keys that did not exist.
    pub misses: u64,
    /// The addresses of the arguments that are left to count.
    uncounted: Range<usize>,
}

impl Lookups {
    /// Begins a command.
    #[inline]
    pub(crate) fn begin(&mut self, args: Args<'_>, is_read_only: bool) {
        let end = args.get(args.len().saturating_sub(1)).as_ptr_range().end;
        self.uncounted = if is_read_only {
            args.get(0).as_ptr().addr()..end.addr() + 1
        } else {
            0..0
        };
    }

    /// Records that the running command has looked up `key`.
    #[inline]
    pub(crate) fn record(&mut self, key: &[u8], is_found: bool) {
        let address = key.as_ptr().addr();
        if self.uncounted.contains(&address) {
            self.uncounted.start = address + 1;
            self.hits += u64::from(is_found);
            self.misses += u64::from(!is_found);
        }
    }
}

impl Redis {
    /// The hits and misses of the read-only commands that this server's executor has run, such as those in scripts.
    pub fn job_lookups(&self) -> (u64, u64) {
        let [hits, misses] = &self.job_lookups;
        (hits.load(Ordering::Relaxed), misses.load(Ordering::Relaxed))
    }

    /// Adds a job's hits and misses to [`Redis::job_lookups`].
    pub fn add_job_lookups(&self, lookups: &Lookups) {
        let counters = self.job_lookups.iter();
        for (counter, more) in counters.zip([lookups.hits, lookups.misses]) {
            if more > 0 {
                counter.fetch_add(more, Ordering::Relaxed);
            }
        }
    }

    /// Counts the keys of a namespace, or estimates them if they are many. Blocks.
    ///
    /// # Errors
    /// Namespace not found, corruption, I/O.
    pub fn count_or_estimate_keys(&self, namespace: &Namespace) -> Result<u64> {
        let counts = &self.key_counts;
        let tally =
            counts.count_or_estimate(&self.store.engine(), namespace, || self.store.time_ms());
        Ok(tally.map_err(read_error)?.keys)
    }

    /// The number of keys for a list of namespaces. Counts until the monotonic time `deadline`, and after that returns
    /// the last result. Blocks.
    pub fn listed_keys(self: &Arc<Self>, name: &str, deadline: Duration) -> u64 {
        let db = self.store.engine();
        let Ok(namespace) = db.namespace(name) else {
            return 0;
        };
        let wait = deadline.saturating_sub(self.store.clock().monotonic());
        if !wait.is_zero() {
            // If the scan fails, so does the count in the background, which logs the error.
            if let Ok(Some(keys)) = count_if_small(&db, &namespace) {
                return keys;
            }
            self.start_count(&namespace);
        }
        self.key_summaries
            .get(&db, &namespace, wait, self.store.time_ms())
            .keys
    }

    /// Starts a count of the keys in the background, if one is due. Returns whether it did.
    fn start_count(self: &Arc<Self>, namespace: &Namespace) -> bool {
        if !self.key_summaries.begin(
            &self.store.engine(),
            namespace,
            self.store.clock().monotonic(),
        ) {
            return false;
        }
        let redis = Arc::clone(self);
        let db = self.store.engine().clone();
        let namespace = namespace.clone();
        let count = move || {
            let counted = redis.key_summaries.refresh(
                (&redis.key_counts, &db),
                &namespace,
                || redis.store.clock().monotonic(),
                || redis.store.time_ms(),
            );
            if let Err(error) = counted
                && !redis.store.is_draining()
            {
                tracing::warn!(%error, "cannot count the keys of a namespace");
            }
        };
        let exec = &self.store.parts.exec;
        exec.submit(Priority::High, Box::new(count));
        true
    }

    /// Estimates the number of keys in a namespace. `None` if they are few enough to count exactly. Blocks.
    ///
    /// # Errors
    /// Permission denied, namespace not found, corruption, I/O.
    pub fn estimated_count(&self, ns: &ScopedNamespace) -> Result<Option<u64>> {
        ns.scope.need_range(Right::Read, &[], None)?;
        let (db, namespace) = self.store.backend.resolve_namespace(&ns.namespace)?;
        let tally = self
            .key_counts
            .samples
            .estimate(&db, &namespace, self.store.time_ms());
        Ok(tally.map_err(read_error)?.map(|tally| tally.keys))
    }

    /// The databases that have keys and in which the caller has a permission, by their number. Needs no quorum. Blocks
    /// briefly.
    pub fn keyspace(self: &Arc<Self>, caller: &Caller) -> Vec<(usize, KeySummary)> {
        let db = self.store.engine();
        let deadline = self.store.clock().monotonic() + MAX_WAIT;
        let summary = |index| {
            let name = database_name(index);
            let is_visible = !caller.scope(&name).is_empty();
            let namespace = db.namespace(&name).ok().filter(|_| is_visible)?;
            // A count that an earlier request started is probably slow, so it is not waited for.
            let wait = if self.start_count(&namespace) {
                deadline.saturating_sub(self.store.clock().monotonic())
            } else {
                Duration::ZERO
            };
            let summary = self
                .key_summaries
                .get(&db, &namespace, wait, self.store.time_ms());
            (summary.keys > 0).then_some((index, summary))
        };
        (0..self.database_count()).filter_map(summary).collect()
    }

    /// Counts the keys of a namespace. Scans only where keys were written or have expired since the last count.
    ///
    /// # Errors
    /// Permission denied, namespace not found, corruption, I/O.
    pub fn exact_count(&self, ns: &ScopedNamespace, first_deadline: &FirstDeadline) -> Result<u64> {
        ns.scope.need_range(Right::Read, &[], None)?;
        let (db, namespace) = self.store.backend.resolve_namespace(&ns.namespace)?;
        let count = self
            .key_counts
            .count(&db, &namespace, || self.store.time_ms());
        first_deadline.record(self.key_counts.first_expiry_ms(&namespace));
        count.map(|tally| tally.keys).map_err(read_error)
    }
}
