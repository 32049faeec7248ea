//! Range scans: pages, cursors and streams.

use firn_common::BoxFuture;
use firn_store::access::Right;
use firn_store::error::Result;

pub use crate::range_scan::{RangeQuery, RangeScan, Sink};
use crate::service::{Core, Service};

impl Core {
    /// The number of snapshots that this node keeps for further pages.
    pub fn range_snapshots(&self) -> u64 {
        self.inner.range_reader.snapshots.count() as u64
    }
}

impl Service {
    /// Takes a snapshot of a namespace for the caller, and returns its ID. Each read of it checks its own permissions.
    ///
    /// # Errors
    /// The caller may read no key of it; namespace not found; a shard of it is down; too many snapshots.
    pub fn create_snapshot<'a>(&'a self, namespace: &'a str) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            self.store().confirm_login(self.caller()).await?;
            let scope = self.store().scope_of(self.caller(), namespace)?;
            let any_readable = scope.prefixes(Right::Read).pop().unwrap_or_default();
            scope.need(Right::Read, &any_readable)?;
            let snapshots = &self.inner.range_reader.snapshots;
            snapshots.create(self.caller().name(), namespace).await
        })
    }

    /// Frees a snapshot of the caller before it expires. Any other ID has no effect.
    pub fn release_snapshot<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ()> {
        let snapshots = &self.inner.range_reader.snapshots;
        Box::pin(snapshots.release(self.caller().name(), id))
    }

    /// Reads one page into `sink`. The returned scan is finished and holds the next cursor.
    ///
    /// # Errors
    /// Limits, a bad cursor, namespace not found, corruption, I/O.
    pub async fn page<S: Sink>(&self, query: RangeQuery, sink: S) -> Result<RangeScan<S>> {
        self.store()
            .confirm_reader(self.caller(), query.consistency)
            .await?;
        let reader = &self.inner.range_reader;
        if query.both_ways {
            return reader
                .read_both_ways(self.caller(), query, sink, true)
                .await;
        }
        reader.page(self.caller(), query, sink).await
    }

    /// Starts a streaming scan. Only the query's own limits apply.
    ///
    /// # Errors
    /// As [`Service::page`].
    pub async fn stream<S: Sink>(&self, query: RangeQuery, sink: S) -> Result<RangeScan<S>> {
        self.store()
            .confirm_reader(self.caller(), query.consistency)
            .await?;
        let reader = &self.inner.range_reader;
        if query.both_ways {
            return reader
                .read_both_ways(self.caller(), query, sink, false)
                .await;
        }
        reader.stream(self.caller(), query, sink).await
    }
}
