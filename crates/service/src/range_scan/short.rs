//! Reads a short range whole, outside the work queue. A range that turns out to be longer starts again there.

use std::sync::Arc;

use firn_engine::ScanOptions;
use firn_kv::Kv;
use firn_kv::chunk::{Demand, EntryChunk};
use firn_kv::object::part::NextPart;
use firn_kv::view::collections::{Detail, TypedValues};
use firn_store::access::Caller;
use firn_store::backend::ScopedNamespace;
use firn_store::error::Result;
use firn_store::pool::{Obstacle, nanos_of_bytes, spend, try_inline};
use firn_store::store::overdue::ReadTime;
use firn_store::store::read::CollectionSnapshot;

/// A scan of this server's data.
pub(super) struct ShortScan {
    pub(super) kv: Arc<Kv>,
    pub(super) caller: Caller,
    pub(super) scoped: ScopedNamespace,
    pub(super) options: ScanOptions,
    pub(super) detail: Detail,
    pub(super) demand: Demand,
    pub(super) time: ReadTime,
    /// A shard's snapshot, in which it owns the range. Without shards, the scan takes its own.
    pub(super) snapshot: Option<CollectionSnapshot>,
}

impl ShortScan {
    /// Returns `None` if the range needs a full scan. That one also reports any error, after the entries before it.
    pub(super) async fn read(self) -> Option<EntryChunk> {
        match try_inline(|| self.read_now()) {
            Ok(read) => return read.ok()?,
            Err(Obstacle::Work) => return None,
            Err(Obstacle::Disk) => {}
        }
        let store = Arc::clone(&self.kv.store);
        let read = store
            .pool()
            .read_if_small(Arc::new(move || self.read_now()));
        read.await.ok()?.flatten()
    }

    fn read_now(&self) -> Result<Option<EntryChunk>> {
        let store = &self.kv.store;
        let snapshot = match &self.snapshot {
            Some(snapshot) => snapshot.clone(),
            None => store.snapshot_of(&self.scoped)?,
        };
        if self.snapshot.is_none() && store.is_sharded() {
            return Ok(None);
        }
        let mut iter = store.iter_snapshot(&self.scoped, self.options.clone(), &snapshot)?;
        let mut typed = None;
        let mut chunk = EntryChunk::default();
        while !self.demand.after(&chunk).is_met()
            && let Some(entry) = iter.next()?
        {
            if self.time.is_past(entry.expires_at_ms) {
                return Ok(None);
            }
            if !entry.is_typed {
                chunk.push(entry);
                continue;
            }
            let typed = typed.get_or_insert_with(|| {
                TypedValues::new(
                    &self.kv,
                    &self.caller,
                    &self.scoped,
                    snapshot.clone(),
                    self.detail,
                )
            });
            let mut dumped = Vec::new();
            if let Some(entry) = typed.resolve(entry, None, &mut dumped)? {
                if NextPart::after(&entry).is_some() {
                    return Ok(None);
                }
                spend(nanos_of_bytes(entry.bytes() as usize))?;
                chunk.push(entry);
            }
        }
        Ok(Some(chunk))
    }
}
