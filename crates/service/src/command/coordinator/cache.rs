//! The data that one round of a cross-shard transaction has fetched. A lookup returns the data, or a [`Need`] that says
//! what to fetch.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use firn_common::Span;
use firn_engine::{SelectPart, SeqNo};
use firn_kv::chunk::Demand;
use firn_kv::storage::Collection;
use firn_kv::txn::shard_reads::{KeyScan, Page, span_of_prefix};
use firn_redis::context::{self, KeyEntry, KeyPart};
use firn_replica::shard::ShardId;
use firn_shard::commit::owner::{Stored, SubkeysCall};
use firn_store::backend::ScopedNamespace;
use firn_store::expiry::Expiry;

/// When a key is fetched, up to this many keys that the transaction is likely to read next are prefetched with it.
const KEYS_AHEAD: usize = 512;
/// The first page of a collection has this many subkeys, and each later one twice as many, up to the limits below.
const FIRST_PAGE_SUBKEYS: u64 = 64;
const MAX_LOOKUP_SUBKEYS: u64 = 256;
const MAX_SCAN_SUBKEYS: u64 = 16_384;
pub(super) const MAX_PAGE_BYTES: u64 = 1 << 20;
/// Cached pages of collections may use `1 / BUDGET_PER_SUBKEY_BYTE` of the memory budget, clamped to these bounds.
/// Beyond that they are all dropped, and fetched again when needed.
const MIN_SUBKEY_BYTES: usize = 4 << 20;
const MAX_SUBKEY_BYTES: usize = 64 << 20;
const BUDGET_PER_SUBKEY_BYTE: usize = 4;
/// A read returns a copy of the whole string up to this size, in bytes. Of a longer one it copies only the requested
/// part.
const MAX_WHOLE_BYTES: usize = 4 << 10;

/// Data that an attempt lacks.
#[derive(Debug)]
pub(super) enum Need {
    /// The entries of these keys. If the flag is set, the first key's whole value is required.
    Entries(ScopedNamespace, Vec<Bytes>, bool),
    /// Subkeys of the collection with this ID, from this shard.
    Subkeys(u64, ShardId, SubkeysCall),
    /// The first keys of a scan, or more of them.
    Keys(KeyScan),
    Count(ScopedNamespace),
    /// The attempt must restart on a thread that may block on other shards.
    Thread,
}

/// A key as its owner has sent it.
#[derive(Debug)]
pub(super) struct Fetched {
    pub(super) shard: ShardId,
    /// The shard's version at that moment.
    pub(super) at: SeqNo,
    pub(super) stored: Option<Stored>,
    /// Whether an attempt has read it.
    pub(super) is_used: bool,
}

/// At least the selected bytes of a value, and their offset. `None` if they have not been fetched.
fn part_of(stored: &Stored, select: SelectPart<'_>) -> Option<(Vec<u8>, usize)> {
    let len = stored.len as usize;
    let wanted = select(len);
    let end = wanted.end.min(len);
    match &stored.value {
        Some(value) if stored.is_typed || len <= MAX_WHOLE_BYTES => Some((value.to_vec(), 0)),
        _ if wanted.start >= end => Some((Vec::new(), end)),
        value => Some((value.as_ref()?[wanted.start..end].to_vec(), wanted.start)),
    }
}

/// A collection with subkeys in a shard.
#[derive(Debug)]
pub(super) struct Origin {
    pub(super) shard: ShardId,
    namespace: String,
    /// The key and the version of the collection's metadata, which a [`SubkeysCall`] requires to be unchanged.
    metadata: Option<(Bytes, SeqNo)>,
    /// Its number of elements.
    count: u64,
    /// The fetched pages of subkeys, by their first key. Pages that were fetched concurrently may overlap, and then
    /// have the same entries there.
    pages: BTreeMap<Vec<u8>, Arc<Page>>,
    fetches: u32,
}

impl Origin {
    pub(super) fn new(shard: ShardId, ns: &ScopedNamespace) -> Self {
        Self {
            shard,
            namespace: ns.name().to_owned(),
            metadata: None,
            count: u64::MAX,
            pages: BTreeMap::new(),
            fetches: 0,
        }
    }

    /// Returns the cached page in which a scan of `span` begins. If there is none, the error is the call that fetches
    /// it. `prefix` is the common prefix of the collection's subkeys.
    pub(super) fn page(
        &self,
        prefix: &[u8],
        span: &Span,
        reverse: bool,
    ) -> Result<Arc<Page>, SubkeysCall> {
        let position = match (reverse, &span.end) {
            (false, _) => Bound::Included(&span.start[..]),
            (true, Some(end)) => Bound::Excluded(&end[..]),
            (true, None) => Bound::Unbounded,
        };
        let mut earlier = self.pages.range::<[u8], _>((Bound::Unbounded, position));
        let before = earlier.next_back().map(|(_, page)| page);
        let has_first_key = |page: &&Arc<Page>| match (reverse, &page.span.end, &span.end) {
            (false, ..) => page.span.contains(&span.start),
            (true, Some(page_end), Some(end)) => page_end >= end,
            (true, page_end, _) => page_end.is_none(),
        };
        if let Some(page) = before.filter(has_first_key) {
            return Ok(Arc::clone(page));
        }
        // Read ahead: fetch beyond `span`, up to the next page that is already cached.
        let mut gap = span_of_prefix(prefix);
        let mut limit = MAX_LOOKUP_SUBKEYS;
        if !self.pages.is_empty() || self.count > MAX_LOOKUP_SUBKEYS / 2 {
            if *span != Span::of_key(&span.start) {
                limit = MAX_SCAN_SUBKEYS;
            }
            limit = limit.min(FIRST_PAGE_SUBKEYS << self.fetches.min(16));
            gap = if reverse {
                let start = before.and_then(|page| page.span.end.as_deref());
                Span::new(start.unwrap_or(prefix), span.end.as_deref())
            } else {
                let next = self.pages.range::<[u8], _>((position, Bound::Unbounded));
                let end = next.map(|(start, _)| &start[..]).next();
                Span::new(&span.start, end.or(gap.end.as_deref()))
            };
        }
        Err(SubkeysCall {
            namespace: self.namespace.clone(),
            metadata: self.metadata.clone(),
            span: gap,
            reverse,
            demand: Demand::new(Some(limit), Some(MAX_PAGE_BYTES)),
        })
    }
}

/// The ID of a scan's namespace, its bounds, its direction, and whether it leaves out values.
type ScanName = (u32, Vec<u8>, Option<Vec<u8>>, bool, bool);

fn name_of(scan: &KeyScan) -> ScanName {
    let Span { start, end } = scan.span.clone();
    (scan.ns.id(), start, end, scan.reverse, scan.keys_only)
}

/// The keys, subkeys and scans that one round of a transaction has fetched.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// By the ID of their namespace.
    pub(super) keys: BTreeMap<u32, (ScopedNamespace, BTreeMap<Bytes, Fetched>)>,
    /// By their ID.
    pub(super) collections: BTreeMap<u64, Origin>,
    subkey_bytes: usize,
    /// Whether pages of collections were dropped for lack of memory.
    pub(super) has_dropped_pages: bool,
    entry_bytes: usize,
    /// For each scan, the keys fetched from its start, and the number of fetches so far.
    scans: BTreeMap<ScanName, (Arc<Page>, u32)>,
    /// The size of the pages in `scans`.
    pub(super) scan_bytes: usize,
    pub(super) counts: BTreeMap<u32, u64>,
}

impl Cache {
    pub(super) fn entry(
        &mut self,
        ns: &ScopedNamespace,
        key: &[u8],
        select: SelectPart<'_>,
    ) -> Result<Option<KeyPart>, Need> {
        let need = |next: Vec<Bytes>, needs_value| {
            let keys = std::iter::once(Bytes::copy_from_slice(key)).chain(next);
            Need::Entries(ns.clone(), keys.collect(), needs_value)
        };
        let known = self.keys.get_mut(&ns.id()).map(|(_, known)| known);
        let Some(fetched) = known.and_then(|known| known.get_mut(key)) else {
            let needs_value = !select(usize::MAX / 2).is_empty();
            return Err(need(self.scanned_after(ns, key), needs_value));
        };
        fetched.is_used = true;
        let Some(stored) = &fetched.stored else {
            return Ok(None);
        };
        let len = stored.len as usize;
        let Some((value, offset)) = part_of(stored, select) else {
            return Err(need(self.without_value_after(ns, key), true));
        };
        let entry = KeyEntry {
            value: context::Bytes::Written(value),
            is_typed: stored.is_typed,
            expiry: stored.expires_at_ms.map(Expiry::at),
            version: stored.version.0,
        };
        Ok(Some(KeyPart { entry, offset, len }))
    }

    /// Checks that the entries of all these keys have been fetched. That does not count as reading them.
    pub(super) fn require_entries(
        &self,
        ns: &ScopedNamespace,
        keys: &[Vec<u8>],
    ) -> Result<(), Need> {
        let known = self.keys.get(&ns.id());
        let is_new = |key: &&Vec<u8>| known.is_none_or(|(_, known)| !known.contains_key(&key[..]));
        let new_keys = keys.iter().filter(is_new);
        let missing = Vec::from_iter(new_keys.map(|key| Bytes::copy_from_slice(key)));
        if missing.is_empty() {
            Ok(())
        } else {
            Err(Need::Entries(ns.clone(), missing, false))
        }
    }

    /// The keys that follow `key` in a scan that has found it. A script that scans usually reads what it finds.
    fn scanned_after(&self, ns: &ScopedNamespace, key: &[u8]) -> Vec<Bytes> {
        let rest = Span::new(key, None);
        let known = self.keys.get(&ns.id());
        for (_, (page, _)) in self.scans.iter().filter(|(name, _)| name.0 == ns.id()) {
            let mut keys = page.within(&rest).map(|entry| entry.key);
            if keys.next() == Some(key) {
                let is_new = |key: &&[u8]| known.is_none_or(|(_, known)| !known.contains_key(*key));
                let keys = keys.take(KEYS_AHEAD).filter(is_new);
                return keys.map(Bytes::copy_from_slice).collect();
            }
        }
        Vec::new()
    }

    /// The cached keys after `key` whose values have not been fetched yet, for prefetching.
    fn without_value_after(&self, ns: &ScopedNamespace, key: &[u8]) -> Vec<Bytes> {
        let bounds = (Bound::Excluded(key), Bound::Unbounded);
        let known = self.keys.get(&ns.id()).into_iter();
        let next = known.flat_map(|(_, known)| known.range::<[u8], _>(bounds));
        let lacks_value = |stored: &Stored| stored.value.is_none();
        let next = next
            .take(KEYS_AHEAD)
            .filter(|(_, fetched)| fetched.stored.as_ref().is_some_and(lacks_value));
        next.map(|(key, _)| key.clone()).collect()
    }

    /// Adds a key. Returns `false` if an attempt has read another version of it.
    pub(super) fn add_entry(&mut self, ns: &ScopedNamespace, key: Bytes, mut new: Fetched) -> bool {
        let known = self.keys.entry(ns.id());
        let (_, known) = known.or_insert_with(|| (ns.clone(), BTreeMap::new()));
        if let Some(old) = known.get(&key).filter(|old| old.is_used) {
            let version = |fetched: &Fetched| Some(fetched.stored.as_ref()?.version);
            if (old.shard, version(old)) != (new.shard, version(&new)) {
                return false;
            }
            new.at = old.at;
            new.is_used = true;
        }
        if let Some(stored) = new.stored.as_ref().filter(|stored| stored.is_typed)
            && let Some(metadata) = &stored.value
            && let Some(collection) = Collection::from_metadata(&key, metadata)
            && let Some((id, external)) = collection.id().zip(collection.external())
        {
            self.collections.entry(id).or_insert_with(|| Origin {
                metadata: Some((key.clone(), stored.version)),
                count: external.count,
                ..Origin::new(new.shard, ns)
            });
        }
        let key_bytes = size_of::<(Bytes, Fetched)>() + key.len();
        let bytes_of = |fetched: &Fetched| {
            let value = fetched.stored.as_ref().and_then(|it| it.value.as_ref());
            key_bytes + value.map_or(0, Bytes::len)
        };
        self.entry_bytes += bytes_of(&new);
        self.entry_bytes -= known.insert(key, new).as_ref().map_or(0, bytes_of);
        true
    }

    /// The memory to count against a budget of `budget_bytes`.
    pub(super) fn counted_bytes(&self, budget_bytes: usize) -> usize {
        let subkey_bytes = self.subkey_bytes.min(budget_bytes / BUDGET_PER_SUBKEY_BYTE);
        self.entry_bytes + self.scan_bytes + subkey_bytes
    }

    pub(super) fn add_subkeys(&mut self, id: u64, page: Page, budget_bytes: usize) {
        let part_bytes = budget_bytes / BUDGET_PER_SUBKEY_BYTE;
        self.subkey_bytes += page.bytes();
        if self.subkey_bytes > part_bytes.clamp(MIN_SUBKEY_BYTES, MAX_SUBKEY_BYTES) {
            self.collections
                .values_mut()
                .for_each(|origin| origin.pages.clear());
            self.subkey_bytes = page.bytes();
            self.has_dropped_pages = true;
        }
        if let Some(origin) = self.collections.get_mut(&id) {
            origin.fetches += 1;
            origin.pages.insert(page.span.start.clone(), Arc::new(page));
        }
    }

    /// The cached keys from the start of `scan`, and the number of fetches so far.
    pub(super) fn scan(&self, scan: &KeyScan) -> Option<(Arc<Page>, u32)> {
        self.scans.get(&name_of(scan)).cloned()
    }

    /// Whether `scan` continues an earlier scan that needed more than one fetch, as the next call of a `SCAN` loop
    /// does.
    pub(super) fn continues_long_scan(&self, scan: &KeyScan) -> bool {
        let own = name_of(scan);
        let before = self.scans.range::<ScanName, _>(..&own).next_back();
        before.is_some_and(|(name, (page, fetches))| {
            (name.0, &name.2, name.3, name.4) == (own.0, &own.2, own.3, own.4)
                && page.span.contains(&scan.span.start)
                && *fetches > 1
        })
    }

    pub(super) fn add_scan(&mut self, scan: &KeyScan, page: Page, fetches: u32) {
        self.scan_bytes += page.bytes();
        if let Some((old, _)) = self.scans.insert(name_of(scan), (Arc::new(page), fetches)) {
            self.scan_bytes -= old.bytes();
        }
    }

    /// The keys that attempts have read, by namespace.
    pub(super) fn used_keys(&self) -> Vec<(ScopedNamespace, Vec<Bytes>)> {
        let used = self.keys.values().map(|(ns, known)| {
            let used = known.iter().filter(|(_, fetched)| fetched.is_used);
            (ns.clone(), Vec::from_iter(used.map(|(key, _)| key.clone())))
        });
        used.filter(|(_, keys)| !keys.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_of_a_large_string_copies_only_the_selected_bytes() {
        let value: Vec<u8> = (0..=u8::MAX).cycle().take(10_240).collect();
        let mut stored = Stored {
            value: Some(Bytes::from(value.clone())),
            len: 10_240,
            is_typed: false,
            version: SeqNo(1),
            expires_at_ms: None,
        };
        assert_eq!(part_of(&stored, &|_| 257..259), Some((vec![1, 2], 257)));
        let tail = part_of(&stored, &|len| len - 1..len + 5);
        assert_eq!(tail, Some((vec![255], 10_239)));
        let beyond = part_of(&stored, &|len| len + 1..len + 2);
        assert_eq!(beyond, Some((Vec::new(), 10_240)));
        assert_eq!(part_of(&stored, &|len| 0..len), Some((value.clone(), 0)));

        stored.is_typed = true;
        assert_eq!(part_of(&stored, &|_| 0..0), Some((value, 0)));
        stored.is_typed = false;
        stored.value = None;
        assert_eq!(part_of(&stored, &|_| 0..0), Some((Vec::new(), 0)));
        assert_eq!(part_of(&stored, &|_| 0..1), None);
    }
}
