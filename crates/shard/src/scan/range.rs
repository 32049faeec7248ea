//! Pages and streams over shards.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{BoxFuture, Span};
use firn_engine::Namespace;
use firn_kv::chunk::{Demand, EntryChunk};
use firn_kv::object::part::NextPart;
use firn_kv::view::collections::Detail;
use firn_replica::planted::{self, Bug};
use firn_replica::shard::{ShardId, ShardState};
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::store::read::CollectionSnapshot;

use crate::routing::owners::Retry;
use crate::scan::Scanner;
use crate::scan::cut::PinnedState;
use crate::scan::permits::ReadPermit;
pub use crate::scan::read::ScanReader;
use crate::scan::read::{Portion, ReadAloneCall, ReadCall, Selection};

/// The most spans in one request.
const MAX_SPANS: usize = 256;

/// Reads spans from the pins of their owners, in the order of the scan.
struct PinReader {
    scanner: Arc<Scanner>,
    scan: ShardedScan,
    state: PinnedState,
    /// The spans that are left, with their owners.
    plan: VecDeque<(Span, ShardId)>,
    /// The entries that each shard has already sent for its next spans. One request fetches many spans, so interleaved
    /// ranges do not cost a request each.
    received: BTreeMap<ShardId, VecDeque<Portion>>,
    demand: Demand,
    /// Set if the last chunk has ended within a collection.
    next_part: Option<NextPart>,
    permit: ReadPermit,
}

/// A page that keeps its permit until it is encoded, because its entries take memory until then.
struct FetchedPage {
    chunks: VecDeque<EntryChunk>,
    _permit: ReadPermit,
}

impl ChunkSource for FetchedPage {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<EntryChunk>>> {
        Box::pin(std::future::ready(Ok(self.chunks.pop_front())))
    }
}

impl ShardedScan {
    /// The first read of this scan from a [snapshot](crate::scan::snapshot).
    pub fn first_selection(&self) -> Selection {
        self.selection(vec![self.span.clone()], self.demand())
    }

    fn selection(&self, spans: Vec<Span>, demand: Demand) -> Selection {
        Selection {
            namespace: self.namespace.clone(),
            spans,
            reverse: self.reverse,
            detail: self.detail,
            demand,
            next_part: None,
            reader: self.reader,
        }
    }

    fn permit(&self, scanner: &Scanner) -> ReadPermit {
        ReadPermit::new(&scanner.permits, self.reader != ScanReader::Client)
    }

    fn demand(&self) -> Demand {
        Demand::new(self.limit, self.max_bytes)
    }
}

impl PinReader {
    /// `plan` is in key order.
    fn new(
        scanner: &Arc<Scanner>,
        scan: &ShardedScan,
        state: PinnedState,
        mut plan: Vec<(Span, ShardId)>,
    ) -> Self {
        if scan.reverse {
            plan.reverse();
        }
        Self {
            scanner: scanner.clone(),
            scan: scan.clone(),
            state,
            plan: plan.into(),
            received: BTreeMap::new(),
            demand: scan.demand(),
            next_part: None,
            permit: scan.permit(scanner),
        }
    }

    async fn next_chunk(&mut self) -> Result<Option<EntryChunk>> {
        while let Some(&(_, shard)) = self.plan.front().filter(|_| !self.demand.is_met()) {
            let received = self.received.entry(shard).or_default();
            if received.is_empty() {
                let own = self.plan.iter().filter(|(_, owner)| *owner == shard);
                let spans = own.take(MAX_SPANS).map(|(span, _)| span.clone()).collect();
                let pin = self.state.pin(shard)?;
                let mut call = ReadCall {
                    pin: pin.id,
                    committed: self.state.committed.clone(),
                    selection: self
                        .scan
                        .selection(spans, self.permit.allow(shard, self.demand)),
                };
                call.selection.next_part = self.next_part.clone();
                received.extend(self.scanner.call_pin(pin, &call).await?);
                if received
                    .front()
                    .is_some_and(|first| first.needs_permit(&self.permit, self.demand))
                {
                    received.clear();
                    self.permit.wait(shard, self.demand).await?;
                    continue;
                }
            }
            let empty = || Error::new(Code::Internal, format!("shard {shard} read no span"));
            let Portion { chunk, rest } = received.pop_front().ok_or_else(empty)?;
            match rest {
                Some(rest) => self.plan[0].0 = rest,
                None => drop(self.plan.pop_front()),
            }
            self.demand = self.demand.after(&chunk);
            if self.scan.detail == Detail::Parts {
                self.next_part = chunk.next_part()?;
            }
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    /// Reads all entries that the scan needs from the plan.
    async fn read_all(&mut self) -> Result<VecDeque<EntryChunk>> {
        let mut chunks = VecDeque::new();
        while let Some(chunk) = self.next_chunk().await? {
            chunks.push_back(chunk);
        }
        Ok(chunks)
    }

    /// A page is read in full before any of it is returned, so that it can start again.
    async fn into_entries(mut self) -> Result<ShardedEntries> {
        if self.scan.is_page {
            let chunks = self.read_all().await?;
            return Ok(self.into_fetched(chunks));
        }
        self.permit.release();
        Ok(ShardedEntries::Streamed(Box::new(self)))
    }

    fn into_fetched(self, chunks: VecDeque<EntryChunk>) -> ShardedEntries {
        if self.scan.is_page && self.scan.reader == ScanReader::Client {
            ShardedEntries::Streamed(Box::new(FetchedPage {
                chunks,
                _permit: self.permit,
            }))
        } else {
            ShardedEntries::Complete(chunks)
        }
    }
}

impl ChunkSource for PinReader {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<EntryChunk>>> {
        Box::pin(async move {
            let chunk = self.next_chunk().await;
            // Release the permit between chunks, because a slow client could hold it for a long time.
            self.permit.release();
            chunk
        })
    }
}

impl Scanner {
    /// Finds the entries of a scan on a sharded store. The caller has checked permissions.
    pub fn scan_shards<'a>(
        self: &'a Arc<Self>,
        scan: &'a ShardedScan,
    ) -> BoxFuture<'a, Result<ShardedEntries>> {
        Box::pin(async move {
            let mut retry = Retry::new(&self.router);
            loop {
                match self.try_scan(scan, retry.deadline).await {
                    Ok(entries) => return Ok(entries),
                    Err(error) => retry.restart(self, error).await?,
                }
            }
        })
    }

    async fn try_scan(
        self: &Arc<Self>,
        scan: &ShardedScan,
        deadline: Duration,
    ) -> Result<ShardedEntries> {
        let name = &*scan.namespace;
        let span = &scan.span;
        let level = scan.consistency;
        let namespace = self.store.backend.namespace(name)?;
        let state = self.members.shard_state()?;
        if scan.reader != ScanReader::Transaction && state.ranges(namespace.id()).covers(span) {
            let pin = self.pin_span(name, span, level).await?;
            if !pin.meets_intent(name, span, level)? {
                return Ok(ShardedEntries::Local(pin.snapshot_of(name)?));
            }
        }
        self.members.require_membership()?;
        // Keys without a known owner matter only if the scan gets that far.
        let first = self.first_owner(&state, &namespace, span, scan.reverse)?;
        let limits = self.store.limits();
        let is_short = scan.limit.is_some_and(|n| n <= limits.page_entries)
            || scan.max_bytes.is_some_and(|n| n <= limits.page_bytes);
        let is_whole = first.0 == *span;
        if (is_whole || is_short)
            && let Some(mut reader) = self.read_alone(scan, first).await?
        {
            if is_whole {
                return reader.into_entries().await;
            }
            let mut chunks = VecDeque::new();
            let mut bytes = 0;
            while bytes <= limits.page_bytes.saturating_mul(2)
                && let Some(chunk) = reader.next_chunk().await?
            {
                bytes += chunk.encoded_bytes() as u64;
                chunks.push_back(chunk);
            }
            if reader.demand.is_met() {
                return Ok(reader.into_fetched(chunks));
            }
        }
        let presumed = self
            .router
            .owners_of(&*self.members.shard_state()?, &namespace, span)?;
        let shards = presumed.spans().iter().map(|(_, shard)| *shard).collect();
        let reads_any = |other: &Span| other.overlaps(span);
        let pinned = self.pin_shards(name, level, shards, reads_any, deadline);
        let pinned = pinned.await?;
        let owners = pinned.owners();
        if !owners.covers(span) {
            return Err(Error::wrong_shard());
        }
        let mut plan: Vec<_> = owners.within(span).collect();
        if planted::is(Bug::ScanReturnsIncoming) && level != Consistency::Stale {
            let owned = pinned.owned.iter();
            let owned = owned.filter_map(|(part, shard)| Some((part.intersect(span)?, *shard)));
            plan = owned.collect();
            plan.sort_by(|(a, _), (b, _)| a.start.cmp(&b.start));
        }
        PinReader::new(self, scan, pinned, plan)
            .into_entries()
            .await
    }

    /// The first part of `span`, in scan order, that has a single presumed owner, and that owner.
    fn first_owner(
        &self,
        state: &ShardState,
        namespace: &Namespace,
        span: &Span,
        reverse: bool,
    ) -> Result<(Span, ShardId)> {
        let is_first = |(part, _): &(Span, ShardId)| {
            if reverse {
                part.end == span.end
            } else {
                part.start == span.start
            }
        };
        let own = state.ranges(namespace.id()).within(span);
        let mut own = own.map(|(part, _)| (part, state.identity.shard));
        let first = own.find(is_first).or_else(|| {
            let routes = self.router.routes.read();
            let mut others = routes.of(namespace.name())?.within(span);
            others.find(is_first)
        });
        first.ok_or_else(Error::wrong_shard)
    }

    /// Begins to read a span from its owner alone. Returns `None` if the read meets an intent.
    async fn read_alone(
        self: &Arc<Self>,
        scan: &ShardedScan,
        (span, shard): (Span, ShardId),
    ) -> Result<Option<PinReader>> {
        let mut permit = scan.permit(self);
        let (portion, pin) = loop {
            let call = ReadAloneCall {
                consistency: scan.consistency,
                selection: scan.selection(vec![span.clone()], permit.allow(shard, scan.demand())),
            };
            let reply = self.rpc.call_shard_node(shard, &call).await?;
            let (peer, Some((portion, pin))) = reply else {
                return Ok(None);
            };
            let pin = pin.map(|id| (shard, self.pin_handle(peer, id)));
            if !portion.needs_permit(&permit, scan.demand()) {
                break (portion, pin);
            }
            drop((portion, pin));
            permit.wait(shard, scan.demand()).await?;
        };
        let mut state = PinnedState::default();
        state.pins.extend(pin);
        let mut reader = PinReader::new(self, scan, state, vec![(span, shard)]);
        reader.received.insert(shard, [portion].into());
        reader.permit = permit;
        Ok(Some(reader))
    }
}

/// A scan of a sharded store, after its cursor and its permissions were checked.
#[derive(Clone, Debug)]
pub struct ShardedScan {
    /// The name of the namespace.
    pub namespace: String,
    /// The keys. It is not empty.
    pub span: Span,
    /// Whether the order is descending.
    pub reverse: bool,
    /// How much of each entry to read.
    pub detail: Detail,
    /// The most entries to return.
    pub limit: Option<u64>,
    /// The most bytes of keys and values to return.
    pub max_bytes: Option<u64>,
    /// The consistency level.
    pub consistency: Consistency,
    /// Whether all entries are fetched at once, and not streamed.
    pub is_page: bool,
    /// Who reads.
    pub reader: ScanReader,
}

/// Fetches the entries of a stream from the nodes that have them.
pub trait ChunkSource: Send + Sync {
    /// The next entries, or `None` if there are no more or the limits of the scan need no more.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<EntryChunk>>>;
}

/// Where the entries of a [`ShardedScan`] are.
#[derive(derive_more::Debug)]
pub enum ShardedEntries {
    /// All in this snapshot of the own shard.
    #[debug("Local")]
    Local(CollectionSnapshot),
    /// Already fetched.
    #[debug("Complete")]
    Complete(VecDeque<EntryChunk>),
    /// Still to be fetched.
    #[debug("Streamed")]
    Streamed(Box<dyn ChunkSource>),
}
