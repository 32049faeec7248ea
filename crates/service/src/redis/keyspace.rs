//! The statistics about keys that `INFO` reports: their numbers, and the hits and misses of reads.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_engine::Namespace;
use firn_io::exec::Priority;

use crate::access::Right;
use crate::error::Result;
use crate::key_counts::count_if_small;
use crate::key_counts::summary::KeySummary;
use crate::redis::args::Args;
use crate::redis::databases::{DATABASES, database_name};
use crate::service::{Core, Service};
use crate::store::{ScopedNamespace, read_error};

/// How long statistics wait for the counts that they have started.
pub(crate) const MAX_WAIT: Duration = Duration::from_millis(100);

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
        self.uncounted = match is_read_only {
            true => args.get(0).as_ptr().addr()..end.addr() + 1,
            false => 0..0,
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

impl Core {
    /// The hits and misses of the read-only commands that this server's executor has run, such as those in scripts.
    pub fn job_lookups(&self) -> (u64, u64) {
        let [hits, misses] = &self.inner.job_lookups;
        (hits.load(Ordering::Relaxed), misses.load(Ordering::Relaxed))
    }

    pub(crate) fn add_job_lookups(&self, lookups: &Lookups) {
        let counters = self.inner.job_lookups.iter();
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
        let counts = &self.inner.key_counts;
        let tally = counts.count_or_estimate(&self.engine(), namespace, || self.time_ms());
        Ok(tally.map_err(read_error)?.keys)
    }

    /// The number of keys for a list of namespaces. Counts until the monotonic time `deadline`, and after that returns
    /// the last result. Blocks.
    pub(crate) fn listed_keys(&self, name: &str, deadline: Duration) -> u64 {
        let db = self.engine();
        let Ok(namespace) = db.namespace(name) else {
            return 0;
        };
        let wait = deadline.saturating_sub(self.clock().monotonic());
        if !wait.is_zero() {
            // If the scan fails, so does the count in the background, which logs the error.
            if let Ok(Some(keys)) = count_if_small(&db, &namespace) {
                return keys;
            }
            self.start_count(&namespace);
        }
        (self.inner.key_summaries)
            .get(&db, &namespace, wait, self.time_ms())
            .keys
    }

    /// Starts a count of the keys in the background, if one is due. Returns whether it did.
    fn start_count(&self, namespace: &Namespace) -> bool {
        if !(self.inner.key_summaries).begin(&self.engine(), namespace, self.clock().monotonic()) {
            return false;
        }
        let (core, db, namespace) = (self.clone(), self.engine().clone(), namespace.clone());
        let count = move || {
            let counted = core.inner.key_summaries.refresh(
                (&core.inner.key_counts, &db),
                &namespace,
                || core.clock().monotonic(),
                || core.time_ms(),
            );
            if let Err(error) = counted
                && !core.is_draining()
            {
                tracing::warn!(%error, "cannot count the keys of a namespace");
            }
        };
        let exec = &self.inner.parts.exec;
        exec.submit(Priority::High, Box::new(count));
        true
    }
}

impl Service {
    /// Estimates the number of keys in a namespace. `None` if they are few enough to count exactly. Blocks.
    ///
    /// # Errors
    /// Permission denied, namespace not found, corruption, I/O.
    pub(crate) fn estimated_count(&self, ns: &ScopedNamespace) -> Result<Option<u64>> {
        ns.scope.need_range(Right::Read, &[], None)?;
        let (db, namespace) = self.inner.store.resolve_namespace(&ns.namespace)?;
        let tally = (self.inner.key_counts.samples).estimate(&db, &namespace, self.time_ms());
        Ok(tally.map_err(read_error)?.map(|tally| tally.keys))
    }

    /// The databases that have keys and in which the caller has a permission, by their number. Needs no quorum. Blocks
    /// briefly.
    pub fn keyspace(&self) -> Vec<(usize, KeySummary)> {
        let (db, deadline) = (self.engine(), self.clock().monotonic() + MAX_WAIT);
        let summary = |index| {
            let name = database_name(index);
            let is_visible = !self.caller().scope(&name).is_empty();
            let namespace = db.namespace(&name).ok().filter(|_| is_visible)?;
            // A count that an earlier request started is probably slow, so it is not waited for.
            let wait = match self.start_count(&namespace) {
                true => deadline.saturating_sub(self.clock().monotonic()),
                false => Duration::ZERO,
            };
            let summary = (self.inner.key_summaries).get(&db, &namespace, wait, self.time_ms());
            (summary.keys > 0).then_some((index, summary))
        };
        (0..DATABASES).filter_map(summary).collect()
    }
}
