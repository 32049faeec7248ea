//! The snapshot from which all pages of a range are read: of this store's data, or a cut of the shards.
//!
//! # Invariants
//!
//! 1. **Equal reads give equal entries.** The time is pinned with the data, and keys that move stay in the pin of their
//!    former owner.
//! 2. **No key is in it that was due when it was requested.** Overdue keys expire before it is taken.
//! 3. **Its position separates the changes that it has from all others.** Keys may move to any shard, so
//!    a position needs a cut of all of them. [`PositionNeed`] says how long that is worth waiting for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::tasks::try_join_all;
use firn_common::{BoxFuture, Span, SpanMap};
use firn_engine::{Db, ScanOptions, SeqNo};
use firn_kv::chunk::EntryChunk;
use firn_kv::object::part::NextPart;
use firn_kv::view::collections::{Detail, TypedValues};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, StoreId};
use firn_store::access::Caller;
use firn_store::backend::{Consistency, ScopedNamespace};
use firn_store::error::{Error, Result};
use firn_store::store::overdue::MAX_EXPIRY_WAIT;
use firn_store::store::read::{CollectionSnapshot, SnapshotTime};
use tokio::time::timeout;

use crate::members::list::serving;
use crate::routing::owners::Retry;
use crate::rpc::outage::LeaderCall;
use crate::scan::Scanner;
use crate::scan::cut::PinnedState;
use crate::scan::kept::{ExpireCall, KeepCall, PinPosition, ReadKeptCall};
use crate::scan::permits::ReadPermit;
use crate::scan::point::{Entries, Source};
use crate::scan::read::{Portion, REPLY_BYTES, ReadCall, Selection, rest_after};

/// With `PositionNeed::Optional`, the shards without keys of the range must answer within the request timeout divided
/// by this.
const OPTIONAL_WAIT_DIVISOR: u32 = 50;

/// How much a reader needs the changefeed position of its snapshot, from which a watch can continue. A full position
/// needs a pin of every shard, including those that own no key of the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PositionNeed {
    /// The shards without keys of the range are not asked.
    Unneeded,
    /// The shards without keys of the range are left out unless all answer soon. A later watch then asks them for their
    /// positions.
    Optional,
    /// The shards without keys of the range are left out only if one has been down for longer than the request timeout.
    Needed,
}

/// A range at one instant. Dropping it releases what it has pinned, on any node.
#[derive(Debug)]
pub struct RangeSnapshot {
    pub(crate) namespace: String,
    pub(crate) span: Span,
    data: Data,
    pub(crate) position: SnapshotPosition,
}

#[derive(Debug)]
enum Data {
    Local(Arc<LocalData>),
    Sharded {
        pinned: PinnedState,
        owners: SpanMap<ShardId>,
    },
}

/// A snapshot of a store without shards.
#[derive(Debug)]
pub struct LocalData {
    /// The namespace, without any user's restrictions.
    pub scoped: ScopedNamespace,
    /// Its data.
    pub snapshot: CollectionSnapshot,
    /// The time at which the snapshot was taken. Freeze it while reading, so that nothing expires.
    pub time: SnapshotTime,
}

impl RangeSnapshot {
    /// The data, unless the store has shards.
    pub fn local(&self) -> Option<&Arc<LocalData>> {
        match &self.data {
            Data::Local(data) => Some(data),
            Data::Sharded { .. } => None,
        }
    }
}

/// Where a snapshot is in the changefeeds.
#[derive(Debug)]
pub(crate) enum SnapshotPosition {
    /// The last version in a snapshot without shards.
    Version(SeqNo),
    Shards(StoreId, BTreeMap<ShardId, PinPosition>),
    /// Only the owners of its keys were asked.
    Owners(StoreId, BTreeMap<ShardId, PinPosition>),
    /// A shard was left out.
    Unknown,
}

impl Selection {
    /// Whether the scan needs no further read.
    pub fn is_done(&self) -> bool {
        self.demand.is_met() || self.spans.iter().all(Span::is_empty)
    }

    /// Moves past what [`Scanner::read_snapshot`] has returned, and yields its entries.
    ///
    /// # Errors
    /// An entry is malformed.
    pub fn advance(&mut self, portion: Portion) -> Result<EntryChunk> {
        self.spans = Vec::from_iter(portion.rest);
        self.demand = self.demand.after(&portion.chunk);
        if self.detail == Detail::Parts {
            self.next_part = portion.chunk.next_part()?;
        }
        Ok(portion.chunk)
    }
}

impl Scanner {
    /// Takes a snapshot of a span. Over shards, it is linearizable at any `level`. The caller has checked permissions.
    pub fn take_snapshot<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
        span: &'a Span,
        level: Consistency,
        need: PositionNeed,
    ) -> BoxFuture<'a, Result<RangeSnapshot>> {
        Box::pin(async move {
            if !self.store.is_sharded() {
                self.expire_span(name, span, level, MAX_EXPIRY_WAIT).await?;
                let snapshot = self.local_snapshot(name, span)?;
                if !self.store.is_sharded() {
                    return Ok(snapshot);
                }
            }
            self.store
                .catch_up_with_namespace(name, Consistency::Linearizable)
                .await?;
            let mut retry = Retry::new(&self.router);
            loop {
                match self
                    .try_sharded_snapshot(name, span, need, retry.deadline)
                    .await
                {
                    Ok(snapshot) => return Ok(snapshot),
                    Err(error) => retry.restart(self, error).await?,
                }
            }
        })
    }

    fn local_snapshot(&self, name: &str, span: &Span) -> Result<RangeSnapshot> {
        let namespace = self.store.backend.namespace(name)?;
        let scoped = self.store.scope_namespace(&Caller::UNRESTRICTED, namespace);
        let (snapshot, time) = self.store.snapshot_with_time(&scoped)?;
        Ok(RangeSnapshot {
            namespace: name.to_owned(),
            span: span.clone(),
            position: SnapshotPosition::Version(snapshot.version()),
            data: Data::Local(Arc::new(LocalData {
                scoped,
                snapshot,
                time,
            })),
        })
    }

    async fn try_sharded_snapshot(
        self: &Arc<Self>,
        name: &str,
        span: &Span,
        need: PositionNeed,
        deadline: Duration,
    ) -> Result<RangeSnapshot> {
        let namespace = self.store.backend.namespace(name)?;
        let state = self.members.shard_state()?;
        let presumed = self.router.owners_of(&state, &namespace, span)?;
        let mut shards: BTreeSet<_> = presumed.spans().iter().map(|(_, shard)| *shard).collect();
        let others: Vec<_> = serving(&self.members.shard_list()?)
            .filter(|shard| !shards.contains(shard))
            .collect();
        let expire = ExpireCall {
            namespace: name.to_owned(),
            span: span.clone(),
        };
        let has_others = self.should_pin(&others, need).await;
        if has_others {
            shards.extend(others);
        }
        let mut calls = Vec::new();
        for &shard in &shards {
            calls.push(self.rpc.call_shard(shard, &expire));
        }
        try_join_all(calls).await?;

        let reads_any = |other: &Span| other.overlaps(span);
        let mut pinned = self
            .pin_shards(name, Consistency::Linearizable, shards, reads_any, deadline)
            .await?;
        pinned.committed.sort_unstable();
        pinned.committed.dedup();
        let owners = sole_owners(&pinned, span).ok_or_else(Error::wrong_shard)?;
        let positions = self.keep_pins(&pinned, name, span).await?;
        let has_all_shards = positions.get(&CATALOG_SHARD).is_some_and(|first| {
            serving(&first.shards).all(|shard| positions.contains_key(&shard))
        });
        let position = if has_all_shards {
            SnapshotPosition::Shards(state.identity.store, positions)
        } else if has_others {
            // Shard 0 lists a shard that this node's copy of the catalog lacks, so start again.
            return Err(Error::wrong_shard());
        } else if need == PositionNeed::Optional {
            SnapshotPosition::Owners(state.identity.store, positions)
        } else {
            SnapshotPosition::Unknown
        };
        pinned
            .pins
            .retain(|shard, _| owners.spans().iter().any(|(_, owner)| owner == shard));
        Ok(RangeSnapshot {
            namespace: name.to_owned(),
            span: span.clone(),
            data: Data::Sharded { pinned, owners },
            position,
        })
    }

    /// Whether the cut should include `others`, the shards that own no key of the range.
    async fn should_pin(&self, others: &[ShardId], need: PositionNeed) -> bool {
        match need {
            PositionNeed::Unneeded => false,
            PositionNeed::Needed => others
                .iter()
                .all(|shard| self.rpc.outage_of(*shard).is_none()),
            PositionNeed::Optional => {
                let limit = self.members.request_timeout() / OPTIONAL_WAIT_DIVISOR;
                let mut calls = Vec::new();
                for &shard in others {
                    if self.rpc.down_time(shard).is_some_and(|time| time >= limit) {
                        return false;
                    }
                    calls.push(self.rpc.call_shard(shard, &LeaderCall {}));
                }
                matches!(timeout(limit, try_join_all(calls)).await, Ok(Ok(_)))
            }
        }
    }

    async fn keep_pins(
        &self,
        pinned: &PinnedState,
        name: &str,
        span: &Span,
    ) -> Result<BTreeMap<ShardId, PinPosition>> {
        let mut calls = Vec::new();
        for pin in pinned.pins.values() {
            let call = KeepCall {
                pin: pin.id,
                namespace: name.to_owned(),
                span: span.clone(),
                committed: pinned.committed.clone(),
            };
            calls.push(async move { self.call_pin(pin, &call).await });
        }
        let positions = try_join_all(calls).await?;
        Ok(pinned.pins.keys().copied().zip(positions).collect())
    }

    /// Reads the next entries of a snapshot. The caller has checked permissions.
    ///
    /// # Errors
    /// `invalid_cursor` if the snapshot does not cover the selection; `no_leader` if a pin is lost.
    pub fn read_snapshot<'a>(
        self: &'a Arc<Self>,
        snapshot: &'a RangeSnapshot,
        mut selection: Selection,
    ) -> BoxFuture<'a, Result<Portion>> {
        Box::pin(async move {
            let span = selection.spans.pop().ok_or_else(other_range)?;
            let is_within = snapshot.span.intersect(&span).as_ref() == Some(&span);
            if !is_within || selection.namespace != snapshot.namespace {
                return Err(other_range());
            }
            match &snapshot.data {
                Data::Local(data) => {
                    let data = Arc::clone(data);
                    let scanner = Arc::clone(self);
                    let read = self.store.pool().read(selection.demand.class(), move || {
                        scanner.read_local(&data, &span, &selection)
                    });
                    read.await.map_err(|error| self.store.explain_closed(error))
                }
                Data::Sharded { pinned, owners } => {
                    self.read_first_owner(pinned, owners, &span, selection)
                        .await
                }
            }
        })
    }

    /// Reads keys of a snapshot of a store without shards. The caller has checked permissions.
    ///
    /// # Errors
    /// `invalid_cursor` if the snapshot does not cover the keys; as [`Scanner::read_unsharded`].
    pub async fn read_snapshot_keys(
        self: &Arc<Self>,
        snapshot: &RangeSnapshot,
        name: &str,
        keys: &[Bytes],
    ) -> Result<Entries> {
        let is_within = keys.iter().all(|key| snapshot.span.contains(key));
        let data = snapshot
            .local()
            .filter(|_| is_within && name == snapshot.namespace);
        let data = Arc::clone(data.ok_or_else(other_range)?);
        let (db, _) = self
            .store
            .backend
            .resolve_namespace(&data.scoped.namespace)?;
        let source = Source {
            db: Db::clone(&db),
            snapshot: data.snapshot.of_engine().clone(),
            namespace: data.scoped.namespace.clone(),
            shard: None,
        };
        let read = move |scanner: &Self, keys: &[Bytes]| {
            let _frozen = data.time.freeze();
            scanner.read_source(&source, keys)
        };
        self.show(self.read_within_budget(keys, read).await?)
    }

    fn read_local(&self, data: &LocalData, span: &Span, selection: &Selection) -> Result<Portion> {
        let _frozen = data.time.freeze();
        let options = ScanOptions {
            reverse: selection.reverse,
            keys_only: matches!(selection.detail, Detail::Keys | Detail::Types),
            ..span.scan_options()
        };
        let mut iter = self
            .store
            .iter_snapshot(&data.scoped, options, &data.snapshot)?;
        iter.read_ahead(selection.demand.entries_to_read_ahead());
        let caller = &Caller::UNRESTRICTED;
        let snapshot = data.snapshot.clone();
        let mut typed =
            TypedValues::new(&self.kv, caller, &data.scoped, snapshot, selection.detail);
        let lead = self.store.lead();
        let mut chunk = EntryChunk::default();
        while let Some(entry) = iter.next()? {
            let mut dumped = Vec::new();
            let from = selection
                .next_part
                .as_ref()
                .filter(|next| next.key == entry.key);
            let Some(entry) = typed.resolve(entry, from, &mut dumped)? else {
                continue;
            };
            chunk.push(entry.shown_with(lead));
            let is_full =
                selection.demand.after(&chunk).is_met() || chunk.encoded_bytes() >= REPLY_BYTES;
            if is_full || NextPart::after(&entry).is_some() {
                let rest = rest_after(&entry, span, selection.reverse);
                return Ok(Portion { chunk, rest });
            }
        }
        Ok(Portion { chunk, rest: None })
    }

    /// Reads from the shard with which the scan of `span` begins.
    async fn read_first_owner(
        &self,
        pinned: &PinnedState,
        owners: &SpanMap<ShardId>,
        span: &Span,
        mut selection: Selection,
    ) -> Result<Portion> {
        let reverse = selection.reverse;
        let first = if reverse {
            owners.within(span).last()
        } else {
            owners.within(span).next()
        };
        let (part, shard) = first.ok_or_else(other_range)?;
        selection.spans = vec![part.clone()];
        let pin = pinned.pin(shard)?;
        let read = ReadCall {
            pin: pin.id,
            committed: pinned.committed.clone(),
            selection,
        };
        let demand = read.selection.demand;
        let mut call = ReadKeptCall { read };
        let mut permit = ReadPermit::new(&self.permits, false);
        let Portion { chunk, rest } = loop {
            call.read.selection.demand = permit.allow(shard, demand);
            let portion = self
                .call_pin(pin, &call)
                .await?
                .pop()
                .ok_or_else(other_range)?;
            if !portion.needs_permit(&permit, demand) {
                break portion;
            }
            drop(portion);
            permit.wait(shard, demand).await?;
        };
        let rest = if reverse {
            let end = rest.map_or(Some(part.start), |rest| rest.end);
            Some(Span::new(&span.start, end.as_deref()))
        } else {
            let start = rest.map(|rest| rest.start).or(part.end);
            start.map(|start| Span::new(&start, span.end.as_deref()))
        };
        Ok(Portion { chunk, rest })
    }
}

/// The owners of a span in a cut. `None` if a key has none, as during a move, or two, as while its namespace is
/// dropped and created again.
fn sole_owners(pinned: &PinnedState, span: &Span) -> Option<SpanMap<ShardId>> {
    let mut owners = SpanMap::default();
    for (owned, shard) in &pinned.owned {
        let Some(part) = owned.intersect(span) else {
            continue;
        };
        if owners.within(&part).next().is_some() {
            return None;
        }
        owners.insert(part, *shard);
    }
    owners.join_adjacent(|a, b| (a == b).then_some(a));
    owners.covers(span).then_some(owners)
}

fn other_range() -> Error {
    let detail = "the snapshot belongs to a different range or namespace";
    Error::new(Code::InvalidCursor, detail)
}
