//! Opens scans: of this server's data, over shards, or in a kept snapshot.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::{DEFAULT_PAGE_BYTES, DEFAULT_PAGE_ENTRIES};
use firn_common::BoxFuture;
use firn_common::cancellation::Cancellation;
use firn_engine::ScanOptions;
use firn_kv::Kv;
use firn_kv::chunk::Demand;
use firn_kv::view::collections::TypedValues;
use firn_shard::Shards;
use firn_shard::scan::Scanner;
use firn_shard::scan::range::{ScanReader, ShardedEntries, ShardedScan};
use firn_shard::scan::snapshot::LocalData;
use firn_store::access::{Caller, Right};
use firn_store::backend::ScopedNamespace;
use firn_store::error::{Error, Result};
use firn_store::permit::Permit;
use firn_store::pool::{Obstacle, WorkKind};
use firn_store::range::span_of;
use firn_store::store::read::CollectionSnapshot;
use firn_store::{Store, limits};

use crate::range_scan::query::RangeQuery;
use crate::range_scan::scan::{LocalSource, RangeScan, Sink, Source};
use crate::range_scan::snapshots::Snapshots;

/// The result of trying to read a range in one go: `Break` with the finished scan, or `Continue` with the scan rewound
/// to its start.
type Attempt<S> = ControlFlow<RangeScan<S>, RangeScan<S>>;

/// How often a count looks whether its client has left.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Opens scans, of this server's data or over shards.
#[derive(Debug)]
pub(crate) struct RangeReader {
    store: Arc<Store>,
    kv: Arc<Kv>,
    scanner: Arc<Scanner>,
    pub(crate) snapshots: Arc<Snapshots>,
}

impl RangeReader {
    pub(crate) fn new(shards: &Shards) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            kv: Arc::clone(&shards.kv),
            scanner: Arc::clone(&shards.scanner),
            snapshots: Snapshots::new(shards),
        })
    }

    /// Reads one page into `sink`. The returned scan is finished and holds the next cursor.
    ///
    /// # Errors
    /// Limits, a bad cursor, namespace not found, corruption, I/O.
    pub(crate) async fn page<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        mut query: RangeQuery,
        sink: S,
    ) -> Result<RangeScan<S>> {
        if query.count_only {
            return Box::pin(self.stream(caller, query, sink)).await;
        }
        self.limit_page(&mut query)?;
        let scan = self.start_scan(caller, query, sink, true).await?;
        if scan.is_done() {
            return Ok(scan);
        }
        let (scan, filled) = Box::pin(Box::new(scan).fill_async(usize::MAX)).await?;
        filled.map(|()| *scan)
    }

    /// Checks the limits of a page, and fills in their defaults.
    pub(super) fn limit_page(&self, query: &mut RangeQuery) -> Result<()> {
        let limit = query
            .limit
            .unwrap_or(DEFAULT_PAGE_ENTRIES.min(self.store.limits().page_entries));
        let bytes = query
            .max_bytes
            .unwrap_or(DEFAULT_PAGE_BYTES.min(self.store.limits().page_bytes));
        let code = Code::InvalidArgument;
        limits::within(
            code,
            "limits.page_entries",
            self.store.limits().page_entries,
            limit,
        )?;
        limits::within(
            code,
            "limits.page_bytes",
            self.store.limits().page_bytes,
            bytes,
        )?;
        query.limit = Some(limit);
        query.max_bytes = Some(bytes);
        Ok(())
    }

    /// Starts a streaming scan. Only the query's own limits apply. A count is also run to its end.
    ///
    /// # Errors
    /// As [`RangeReader::page`].
    pub(crate) async fn stream<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        mut query: RangeQuery,
        sink: S,
    ) -> Result<RangeScan<S>> {
        query.keys_only |= query.count_only;
        let permit = caller.login().map(|_| Permit {
            caller: caller.clone(),
            namespace: Some(query.namespace.clone()),
            range: query.range.clone(),
        });
        let mut scan = self.start_scan(caller, query, sink, false).await?;
        scan.permit = permit;
        if !scan.query.count_only {
            return Ok(scan);
        }
        // A count sends nothing for a long time, so no failed write would show that its client has left.
        let mut count = Box::pin(Box::new(scan).fill_async(usize::MAX));
        let cancellation = Cancellation::current();
        while !cancellation.is_cancelled() {
            if let Ok(filled) = tokio::time::timeout(CLIENT_CHECK_INTERVAL, &mut count).await {
                let (scan, counted) = filled?;
                return counted.map(|()| *scan);
            }
            cancellation.cancel_if_client_left();
        }
        let detail = "the count was stopped, because its client closed the connection; keep it open until the reply";
        Err(Error::new(Code::Cancelled, detail))
    }

    /// Opens a scan. A page or a short range may already be read completely on return.
    async fn start_scan<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        query: RangeQuery,
        sink: S,
        is_page: bool,
    ) -> Result<RangeScan<S>> {
        self.store.scope_of(caller, &query.namespace)?;
        let (bounds, snapshot_id) = query.resolve(self.store.limits())?;
        let mut scan = RangeScan::new(&self.store, query, bounds, sink);
        if let Some(id) = &scan.query.at {
            let request = self.permitted_request(caller, &scan, is_page)?;
            let snapshot = self.snapshots.named(caller.name(), id)?;
            scan.source = Source::fetched(VecDeque::new(), Some(snapshot.source(&request)));
            return Ok(scan);
        }
        if scan.query.snapshot {
            let need = scan.query.position_need(self.store.limits());
            let request = self.permitted_request(caller, &scan, is_page)?;
            let snapshot = self
                .snapshots
                .open(caller.name(), snapshot_id, &request, need)
                .await?;
            scan.snapshot = Some(Arc::clone(&snapshot));
            if let Some(local) = snapshot.local() {
                scan = match self.read_new_snapshot(scan, local, is_page).await? {
                    ControlFlow::Break(scan) => return Ok(scan),
                    ControlFlow::Continue(scan) => scan,
                };
            }
            scan.source = Source::fetched(VecDeque::new(), Some(snapshot.source(&request)));
            return Ok(scan);
        }
        if !self.store.is_sharded() {
            self.store
                .backend
                .scan_barrier(scan.query.consistency)
                .await?;
            scan = match self.read_if_short(caller, scan, None).await? {
                ControlFlow::Break(scan) => return Ok(scan),
                ControlFlow::Continue(scan) => scan,
            };
            self.permitted_request(caller, &scan, is_page)?;
            let range_reader = Arc::clone(self);
            let caller = caller.clone();
            let read = Box::pin(self.store.queue(scan.work_kind(), move || {
                scan.source = match range_reader.local_source(&caller, &scan, None) {
                    Err(error) if error.code == Code::WrongShard => {
                        return Ok(ControlFlow::Continue(scan));
                    }
                    source => source?,
                };
                scan.finish_page(is_page).map(ControlFlow::Break)
            }));
            scan = match read.await? {
                ControlFlow::Break(scan) => return Ok(scan),
                ControlFlow::Continue(scan) => scan,
            };
        }
        Box::pin(self.start_sharded_scan(caller, scan, is_page)).await
    }

    /// Tries to read the range directly from a new local snapshot. Returns `Break` if the range is short, or is a page
    /// that one job can read. Fetching it in chunks would pass through the work queue several times, which an
    /// overloaded server would rarely allow before the deadline.
    async fn read_new_snapshot<S: Sink>(
        self: &Arc<Self>,
        mut scan: RangeScan<S>,
        local: &Arc<LocalData>,
        is_page: bool,
    ) -> Result<Attempt<S>> {
        let inline = {
            let _frozen = local.time.freeze();
            scan.read_inline(|scan| self.snapshot_source(scan, local))
        };
        match inline {
            Ok(()) => return Ok(ControlFlow::Break(scan)),
            Err(_) if !is_page => return Ok(ControlFlow::Continue(scan)),
            Err(Obstacle::Work) => {}
            Err(Obstacle::Disk) => {
                scan = match self
                    .read_snapshot_in_job(WorkKind::Small, scan, local)
                    .await?
                {
                    ControlFlow::Break(scan) => return Ok(ControlFlow::Break(scan)),
                    ControlFlow::Continue(scan) => scan,
                };
            }
        }
        self.read_snapshot_in_job(scan.work_kind(), scan, local)
            .await
    }

    fn read_snapshot_in_job<S: Sink>(
        self: &Arc<Self>,
        kind: WorkKind,
        mut scan: RangeScan<S>,
        local: &Arc<LocalData>,
    ) -> BoxFuture<'_, Result<Attempt<S>>> {
        let range_reader = Arc::clone(self);
        let local = Arc::clone(local);
        Box::pin(self.store.queue(kind, move || {
            let _frozen = local.time.freeze();
            let open = |scan: &_| range_reader.snapshot_source(scan, &local);
            let is_done = match kind {
                WorkKind::Small => scan.read_from_disk(open),
                _ => scan.read_in_queue(open)?,
            };
            if is_done {
                Ok(ControlFlow::Break(scan))
            } else {
                Ok(ControlFlow::Continue(scan))
            }
        }))
    }

    /// Opens the scan's range in a local snapshot. The caller must have checked permissions and frozen the time.
    fn snapshot_source<S: Sink>(&self, scan: &RangeScan<S>, local: &LocalData) -> Result<Source> {
        self.source_in(
            &Caller::UNRESTRICTED,
            scan,
            &local.scoped,
            local.snapshot.clone(),
        )
    }

    async fn start_sharded_scan<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        mut scan: RangeScan<S>,
        is_page: bool,
    ) -> Result<RangeScan<S>> {
        let query = &scan.query;
        self.store
            .catch_up_with_namespace(&query.namespace, query.consistency)
            .await?;
        let scoped = self.scoped(caller, query)?;
        let request = self.permitted_request(caller, &scan, is_page)?;
        if request.span.is_empty() {
            return Ok(scan);
        }
        let range_reader = Arc::clone(self);
        let snapshot = match self.scanner.scan_shards(&request).await? {
            ShardedEntries::Local(snapshot) => snapshot,
            ShardedEntries::Complete(chunks) => {
                scan.source = Source::fetched(chunks, None);
                return Ok(scan);
            }
            ShardedEntries::Streamed(more) => {
                scan.source = Source::fetched(VecDeque::new(), Some(more));
                return Ok(scan);
            }
        };
        scan = match self
            .read_if_short(caller, scan, Some(snapshot.clone()))
            .await?
        {
            ControlFlow::Break(scan) => return Ok(scan),
            ControlFlow::Continue(scan) => scan,
        };
        let caller = caller.clone();
        // Open the scan as a small job, which is not queued. The scan checks expiry against the time of opening, which
        // must stay close to that of the snapshot.
        let open = move || {
            scan.source = range_reader.source_in(&caller, &scan, &scoped, snapshot)?;
            Ok(scan)
        };
        self.store.queue(WorkKind::Small, open).await
    }

    /// Tries to read the whole range outside the work queue. Returns `Break` with the finished scan if the range is
    /// short.
    async fn read_if_short<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        mut scan: RangeScan<S>,
        snapshot: Option<CollectionSnapshot>,
    ) -> Result<Attempt<S>> {
        match scan.read_inline(|scan| self.local_source(caller, scan, snapshot.clone())) {
            Ok(()) => return Ok(ControlFlow::Break(scan)),
            Err(Obstacle::Work) => {
                // A missing namespace is reported without a wait in the queue.
                self.scoped(caller, &scan.query)?;
                return Ok(ControlFlow::Continue(scan));
            }
            Err(Obstacle::Disk) => {}
        }
        let range_reader = Arc::clone(self);
        let caller = caller.clone();
        let read = move || {
            if scan.read_from_disk(|scan| range_reader.local_source(&caller, scan, snapshot)) {
                Ok(ControlFlow::Break(scan))
            } else {
                Ok(ControlFlow::Continue(scan))
            }
        };
        Box::pin(self.store.queue(WorkKind::Small, read)).await
    }

    /// Checks the permission for a scan whose entries may come from other nodes, and describes it for them.
    fn permitted_request<S: Sink>(
        &self,
        caller: &Caller,
        scan: &RangeScan<S>,
        is_page: bool,
    ) -> Result<ShardedScan> {
        let query = &scan.query;
        let span = span_of(&scan.bounds);
        if !span.is_empty() {
            let scope = self.store.scope_of(caller, &query.namespace)?;
            scope.need_range(Right::Read, &span.start, span.end.as_deref())?;
        }
        Ok(ShardedScan {
            namespace: query.namespace.clone(),
            span,
            reverse: query.reverse,
            detail: scan.detail(),
            limit: query.limit,
            max_bytes: query.max_bytes,
            consistency: query.consistency,
            is_page,
            reader: ScanReader::Client,
        })
    }

    /// Opens the scan's range in this server's data. A shard passes a `snapshot` in which it owns the range.
    ///
    /// # Errors
    /// `wrong_shard` if `snapshot` is `None` and the store has become sharded.
    fn local_source<S: Sink>(
        &self,
        caller: &Caller,
        scan: &RangeScan<S>,
        snapshot: Option<CollectionSnapshot>,
    ) -> Result<Source> {
        let scoped = self.scoped(caller, &scan.query)?;
        if let Some(snapshot) = snapshot {
            return self.source_in(caller, scan, &scoped, snapshot);
        }
        let snapshot = self.store.snapshot_of(&scoped)?;
        if self.store.is_sharded() {
            return Err(Error::wrong_shard());
        }
        self.source_in(caller, scan, &scoped, snapshot)
    }

    fn source_in<S: Sink>(
        &self,
        caller: &Caller,
        scan: &RangeScan<S>,
        scoped: &ScopedNamespace,
        snapshot: CollectionSnapshot,
    ) -> Result<Source> {
        let (start, end) = scan.bounds.clone();
        let options = ScanOptions {
            start,
            end,
            reverse: scan.query.reverse,
            keys_only: scan.query.keys_only,
        };
        let iter = self.store.iter_snapshot(scoped, options, &snapshot)?;
        let demand = Demand::new(scan.query.limit, scan.query.max_bytes);
        iter.read_ahead(demand.entries_to_read_ahead());
        Ok(Source::Local(Box::new(LocalSource {
            iter,
            typed: TypedValues::new(&self.kv, caller, scoped, snapshot.clone(), scan.detail()),
            snapshot,
        })))
    }

    fn scoped(&self, caller: &Caller, query: &RangeQuery) -> Result<ScopedNamespace> {
        let scope = self.store.scope_of(caller, &query.namespace)?;
        let namespace = self.store.backend.namespace(&query.namespace)?;
        Ok(ScopedNamespace { namespace, scope })
    }
}
