//! Decides, entry by entry and without I/O, what a flush or compaction may drop.
//!
//! A job merges its inputs (all versions, in internal key order) and replaces them by the entries that
//! [`DropFilter::decide`] keeps and the tombstones that [`surviving_range_tombstones`] returns. No reader may see a
//! difference. Readers are at a held snapshot or, for later reads and snapshots, at any sequence number from the
//! *published* one on. The caller passes both as one ascending list, [`Snapshots`], whose last element is the published
//! sequence number at the start of the job. The list divides the history into *stripes*:
//!
//! ```text
//!   number   1 2 3 4 5 | 6 7 8 9 10 11 | 12 13 ...
//!   snapshots         5              11
//!   stripe       0              1        none
//! ```
//!
//! A reader that sees one entry of a stripe sees the whole stripe. Sequence numbers above the published one belong to
//! no stripe: a future reader may fall between any two of them, so they never cause an entry to be dropped.
//!
//! The rules, and why they are invisible to readers:
//!
//! 1. *Shadowed*: an entry is dropped if its stripe has a newer version of the key. Every reader that sees the entry
//!    also sees the newer version.
//! 2. *Range-deleted*: an entry is dropped if a newer range tombstone in its stripe covers the key. Every reader that
//!    sees the entry also sees the tombstone. The tombstone itself is subject to rule 5.
//! 3. *Tombstone*: a point tombstone in stripe 0 is dropped at the base level of its key, that is, if no older version
//!    exists below the output. Every reader sees all of stripe 0. The older versions are in stripe 0 too, so rule 1
//!    drops them, and the key is absent with or without the tombstone. A tombstone in a later stripe stays, because it
//!    may hide versions that are kept for an earlier snapshot.
//! 4. *Expired*: an entry that expired before the job started acts as a tombstone for every reader. It is dropped under
//!    rule 3 or replaced by a tombstone with the same sequence number, which frees the value. This assumes that a
//!    reader's clock is never behind the job's.
//! 5. *Range tombstones*: of the range tombstones over the same keys in one stripe, only the newest is kept, since it
//!    deletes everything that the older ones do. At the base level those in stripe 0 are dropped, because rule 2 has
//!    dropped everything they cover.
//!
//! The rules rely on the order of sources (see `table::merge::merging`): within a key range, data in the inputs and
//! below the output is older than data above. The base-level check must consider everything below the output and, for a
//! range tombstone, its whole range. All tables of the output level that overlap the inputs, including by their range
//! tombstones, must be inputs.
//!
//! Rules 3 to 5 remove the last trace of a write, so the job must raise the tree's horizon (see `read::unchanged`).
//!
//! A reader must pin its version *before* it loads the published sequence number, or do both atomically. Otherwise it
//! could read the job's output at a sequence number older than the job's last snapshot.
//!
//! The filter has no state that outlives the job, so a crash does not affect it.

use crate::base::error::Result;
use crate::base::key::{Kind, SeqNo, Trailer};
use crate::table::merge::visible::{damaged, expiry};
use crate::table::range_del::RangeTombstones;

/// The sequence numbers that readers use, ascending. The last is the published sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshots {
    /// Strictly ascending.
    list: Vec<SeqNo>,
}

impl Snapshots {
    /// Builds the list from the held snapshots, in any order, and the published sequence number at the start of the
    /// job. No held snapshot is newer than `published`.
    pub fn new(mut held: Vec<SeqNo>, published: SeqNo) -> Self {
        held.push(published);
        held.sort_unstable();
        held.dedup();
        Self { list: held }
    }

    /// All sequence numbers, ascending. The last is the published one.
    pub(crate) fn numbers(&self) -> &[SeqNo] {
        &self.list
    }

    /// The oldest sequence number that a reader uses: the end of stripe 0.
    pub(crate) fn oldest(&self) -> SeqNo {
        self.end(0)
    }

    /// The stripe of `seqno`; `None` if it is newer than the published sequence number.
    #[inline]
    fn stripe(&self, seqno: SeqNo) -> Option<usize> {
        // Fast path: usually no snapshot is held.
        if self.list.first().is_some_and(|&s| seqno <= s) {
            return Some(0);
        }
        let stripe = self.list.partition_point(|&s| s < seqno);
        (stripe < self.list.len()).then_some(stripe)
    }

    /// The highest sequence number in a stripe.
    fn end(&self, stripe: usize) -> SeqNo {
        self.list.get(stripe).copied().unwrap_or(SeqNo::ZERO)
    }
}

/// Why an entry is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DropReason {
    /// A newer version of the key hides the entry from all readers.
    Shadowed,
    /// A range tombstone deletes it for all readers.
    RangeDeleted,
    /// A tombstone that has nothing left to delete.
    Tombstone,
    /// The entry has expired and hides no older version.
    Expired,
}

/// What a job does with an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Decision {
    /// Write the entry unchanged.
    Keep,
    /// The entry has expired: write a [`Kind::Delete`] with the same sequence number instead.
    KeepAsDelete,
    /// Omit the entry. As with `KeepAsDelete`, a blob value that it points to becomes garbage.
    Drop(DropReason),
}

/// Decides which entries of a flush or compaction can be dropped without affecting any reader.
#[derive(Debug)]
pub(crate) struct DropFilter<'a, B> {
    snapshots: &'a Snapshots,
    tombstones: &'a RangeTombstones,
    is_base_for: B,
    now_ms: u64,
    /// The previous entry's key, valid once `started` is set. `stripe` is the stripe of that key's previous version.
    key: Vec<u8>,
    started: bool,
    stripe: Option<usize>,
    /// Index of the range tombstone fragment that contains `key`, or else of the next fragment.
    fragment: usize,
}

impl<'a, B: FnMut(&[u8]) -> bool> DropFilter<'a, B> {
    /// Creates a filter. `tombstones` are the range tombstones of all inputs, and `now_ms` is the job's time in Unix
    /// milliseconds. `is_base_for` returns whether no version of a key exists below the output. It is called in
    /// ascending key order, and only for tombstones and expired entries.
    pub(crate) fn new(
        snapshots: &'a Snapshots,
        tombstones: &'a RangeTombstones,
        now_ms: u64,
        is_base_for: B,
    ) -> Self {
        Self {
            snapshots,
            tombstones,
            is_base_for,
            now_ms,
            key: Vec::new(),
            started: false,
            stripe: None,
            fragment: 0,
        }
    }

    /// Decides the next entry. Entries must arrive in internal key order. `value` is the stored value, including the
    /// expiry time if the kind has one.
    ///
    /// # Errors
    /// [`Error::Corruption`](crate::base::error::Error::Corruption) if the entry's kind is not valid in a tree, or an
    /// expiring entry has no expiry time.
    #[inline]
    pub(crate) fn decide(
        &mut self,
        key: &[u8],
        trailer: Trailer,
        value: &[u8],
    ) -> Result<Decision> {
        let is_new_key = !self.started || self.key != key;
        if is_new_key {
            self.started = true;
            self.stripe = None;
            self.key.clear();
            self.key.extend_from_slice(key);
            self.find_fragment();
        }
        let kind = match trailer.kind() {
            Some(kind) if kind != Kind::RangeDelete => kind,
            _ => {
                return Err(damaged(
                    key,
                    trailer,
                    &format!("unexpected entry kind {}", trailer.0 & 0xff),
                ));
            }
        };
        let expires_at_ms = if kind.is_expiring() {
            match expiry(value) {
                Some(expires_at_ms) => expires_at_ms,
                None => {
                    return Err(damaged(
                        key,
                        trailer,
                        &format!("{kind:?} without an expiry"),
                    ));
                }
            }
        } else {
            u64::MAX
        };
        let is_expired = kind.is_expiring() && expires_at_ms <= self.now_ms;

        let stripe = self.snapshots.stripe(trailer.seqno());
        let previous = std::mem::replace(&mut self.stripe, stripe);
        if let Some(stripe) = stripe {
            if previous == Some(stripe) {
                return Ok(Decision::Drop(DropReason::Shadowed));
            }
            if self.is_range_deleted(key, trailer.seqno(), stripe) {
                return Ok(Decision::Drop(DropReason::RangeDeleted));
            }
            if stripe == 0 && (kind == Kind::Delete || is_expired) && (self.is_base_for)(key) {
                return Ok(Decision::Drop(if is_expired {
                    DropReason::Expired
                } else {
                    DropReason::Tombstone
                }));
            }
        }
        Ok(if is_expired {
            Decision::KeepAsDelete
        } else {
            Decision::Keep
        })
    }

    /// Advances to the range tombstone fragment for a new key. Keys ascend, so the fragment rarely changes.
    #[inline]
    fn find_fragment(&mut self) {
        let fragments = self.tombstones.fragments();
        if fragments
            .get(self.fragment)
            .is_some_and(|f| f.end <= self.key)
        {
            self.fragment += 1;
            if fragments
                .get(self.fragment)
                .is_some_and(|f| f.end <= self.key)
            {
                self.fragment = self.tombstones.first_ending_after(&self.key);
            }
        }
    }

    #[inline]
    fn is_range_deleted(&self, key: &[u8], seqno: SeqNo, stripe: usize) -> bool {
        let Some(fragment) = self.tombstones.fragments().get(self.fragment) else {
            return false;
        };
        // Find the newest tombstone visible at the end of the stripe. If it is newer than the entry, it is in the
        // entry's stripe.
        fragment.start.as_slice() <= key
            && fragment
                .newest_at(self.snapshots.end(stripe))
                .is_some_and(|newest| newest > seqno)
    }
}

/// Returns the range tombstones that a job must write. `tombstones` are those of all inputs. `is_base_for` returns
/// whether a range (start, exclusive end) has no data below the output.
pub(crate) fn surviving_range_tombstones(
    tombstones: &RangeTombstones,
    snapshots: &Snapshots,
    mut is_base_for: impl FnMut(&[u8], &[u8]) -> bool,
) -> RangeTombstones {
    tombstones.retain(|start, end, seqnos| {
        let mut previous = None;
        seqnos.retain(|&seqno| {
            let stripe = snapshots.stripe(seqno);
            let is_newest_of_stripe = stripe.is_none() || stripe != previous;
            previous = stripe;
            is_newest_of_stripe
        });
        // Sequence numbers descend, so only the last can be in stripe 0.
        if seqnos
            .last()
            .is_some_and(|&last| snapshots.stripe(last) == Some(0))
            && is_base_for(start, end)
        {
            seqnos.pop();
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::merge::testing::{Entry, History, entry, history, key, sort};
    use crate::table::range_del::{RangeTombstone, RangeTombstoneRef};
    use proptest::prelude::*;

    fn inside(history: &History, from: u64, to: u64) -> History {
        let mut part = history.clone();
        part.entries
            .retain(|e| (from..to).contains(&e.trailer.seqno().0));
        part.tombstones.retain(|t| (from..to).contains(&t.seqno.0));
        part
    }

    /// What a job writes.
    fn output(
        input: &History,
        snapshots: &Snapshots,
        now_ms: u64,
        is_base_for: impl Fn(&[u8]) -> bool,
        is_base_for_range: impl Fn(&[u8], &[u8]) -> bool,
    ) -> History {
        let tombstones = RangeTombstones::from_unfragmented(input.tombstones.clone());
        let mut filter = DropFilter::new(snapshots, &tombstones, now_ms, is_base_for);
        let mut entries = input.entries.clone();
        sort(&mut entries);
        entries.retain_mut(
            |e| match filter.decide(&e.key, e.trailer, &e.value).unwrap() {
                Decision::Keep => true,
                Decision::KeepAsDelete => {
                    e.trailer = Trailer::new(e.trailer.seqno(), Kind::Delete);
                    e.value.clear();
                    true
                }
                Decision::Drop(_) => false,
            },
        );
        let tombstones = surviving_range_tombstones(&tombstones, snapshots, |start, end| {
            is_base_for_range(start, end)
        });
        let tombstones = tombstones
            .iter_raw()
            .map(RangeTombstoneRef::to_owned)
            .collect();
        History {
            entries,
            tombstones,
            last: input.last,
        }
    }

    fn together(parts: &[&History]) -> History {
        History {
            entries: parts.iter().flat_map(|p| p.entries.clone()).collect(),
            tombstones: parts.iter().flat_map(|p| p.tombstones.clone()).collect(),
            last: parts.iter().map(|p| p.last).max().unwrap_or(0),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]

        /// The history is cut into what lies below the output, the inputs, and what lies above.
        #[test]
        #[ignore = "slow: cargo xtask test"]
        fn dropping_entries_changes_no_snapshot_read(
            history in history(60, 15),
            (low, high) in (0u64..62, 0u64..62),
            held in proptest::collection::vec(0u64..62, 0..5),
            published in 0u64..62,
            now_ms in 0u64..11,
            below_keys in proptest::collection::vec(key(), 0..5),
        ) {
            let (low, high) = (low.min(high), low.max(high));
            let published = published.min(history.last);
            let mut below = inside(&history, 0, low);
            below.entries.retain(|e| below_keys.contains(&e.key));
            let input = inside(&history, low, high);
            let above = inside(&history, high, u64::MAX);

            let held: Vec<_> = held.into_iter().filter(|&s| s <= published).map(SeqNo).collect();
            let snapshots = Snapshots::new(held.clone(), SeqNo(published));
            let after = output(
                &input,
                &snapshots,
                now_ms,
                |key| !below.entries.iter().any(|e| e.key == key),
                |start, end| {
                    !below.entries.iter().any(|e| start <= &e.key[..] && &e.key[..] < end)
                },
            );

            let old = together(&[&below, &input, &above]);
            let new = together(&[&below, &after, &above]);
            let later = (published..=history.last).map(SeqNo);
            for snapshot in held.into_iter().chain(later) {
                for reader_now_ms in now_ms..12 {
                    prop_assert_eq!(
                        old.all(snapshot, reader_now_ms),
                        new.all(snapshot, reader_now_ms),
                        "at {} and {} ms", snapshot, reader_now_ms
                    );
                }
            }

            // The filter is also effective: with no snapshot and nothing below, only live values remain.
            if published == history.last && low == 0 && high > history.last {
                let only = Snapshots::new(vec![], SeqNo(published));
                let least = output(&history, &only, now_ms, |_| true, |_, _| true);
                prop_assert!(least.tombstones.is_empty());
                prop_assert_eq!(
                    least.entries.len(),
                    history.all(SeqNo::MAX, now_ms).len()
                );
            }
        }
    }

    fn decisions(
        snapshots: &Snapshots,
        tombstones: Vec<RangeTombstone>,
        base: bool,
        entries: &[Entry],
    ) -> Vec<Decision> {
        let tombstones = RangeTombstones::from_unfragmented(tombstones);
        let mut filter = DropFilter::new(snapshots, &tombstones, 100, |_| base);
        entries
            .iter()
            .map(|e| filter.decide(&e.key, e.trailer, &e.value).unwrap())
            .collect()
    }

    fn with_kind(seqno: u64, kind: Kind, value: &[u8]) -> Entry {
        let trailer = Trailer::new(SeqNo(seqno), kind);
        Entry {
            key: b"k".to_vec(),
            trailer,
            value: value.to_vec(),
        }
    }

    use Decision::{Drop, Keep, KeepAsDelete};
    use DropReason::{Expired, RangeDeleted, Shadowed, Tombstone};

    #[test]
    fn the_newest_of_each_stripe_is_kept() {
        let snapshots = Snapshots::new(vec![SeqNo(5)], SeqNo(11));
        let list: Vec<_> = [13, 12, 11, 8, 6, 5, 4]
            .iter()
            .map(|&s| entry(b"k", s, b""))
            .collect();
        assert_eq!(
            decisions(&snapshots, vec![], true, &list),
            [
                Keep,
                Keep,
                Keep,
                Drop(Shadowed),
                Drop(Shadowed),
                Keep,
                Drop(Shadowed)
            ]
        );
    }

    #[test]
    fn a_tombstone_is_dropped_at_the_base_level_with_all_that_it_hides() {
        let list = [
            with_kind(4, Kind::Delete, b""),
            entry(b"k", 3, b""),
            entry(b"l", 2, b""),
        ];
        let none_held = Snapshots::new(vec![], SeqNo(9));
        assert_eq!(
            decisions(&none_held, vec![], true, &list),
            [Drop(Tombstone), Drop(Shadowed), Keep]
        );
        assert_eq!(
            decisions(&none_held, vec![], false, &list),
            [Keep, Drop(Shadowed), Keep]
        );
        let held = Snapshots::new(vec![SeqNo(3)], SeqNo(9));
        assert_eq!(decisions(&held, vec![], true, &list), [Keep, Keep, Keep]);
        let unpublished = Snapshots::new(vec![], SeqNo(3));
        assert_eq!(
            decisions(&unpublished, vec![], true, &list),
            [Keep, Keep, Keep]
        );
    }

    #[test]
    fn an_expired_entry_is_a_tombstone() {
        let expired = with_kind(4, Kind::PutExpiring, &100u64.to_le_bytes());
        let list = [expired, entry(b"k", 3, b"")];
        let none_held = Snapshots::new(vec![], SeqNo(9));
        assert_eq!(
            decisions(&none_held, vec![], true, &list),
            [Drop(Expired), Drop(Shadowed)]
        );
        assert_eq!(
            decisions(&none_held, vec![], false, &list),
            [KeepAsDelete, Drop(Shadowed)]
        );
        let held = Snapshots::new(vec![SeqNo(3)], SeqNo(9));
        assert_eq!(decisions(&held, vec![], true, &list), [KeepAsDelete, Keep]);
        let alive = with_kind(4, Kind::BlobPutExpiring, &101u64.to_le_bytes());
        assert_eq!(decisions(&none_held, vec![], true, &[alive]), [Keep]);
    }

    #[test]
    fn a_range_tombstone_deletes_in_its_stripe() {
        let range = RangeTombstone {
            start: b"a".to_vec(),
            end: b"l".to_vec(),
            seqno: SeqNo(7),
        };
        let list = [
            entry(b"k", 8, b""),
            entry(b"k", 6, b""),
            entry(b"k", 3, b""),
        ];
        let held = Snapshots::new(vec![SeqNo(4), SeqNo(7)], SeqNo(9));
        assert_eq!(
            decisions(&held, vec![range.clone()], false, &list),
            [Keep, Drop(RangeDeleted), Keep]
        );
        let other = [entry(b"l", 6, b"")];
        assert_eq!(decisions(&held, vec![range.clone()], false, &other), [Keep]);

        let set = RangeTombstones::from_unfragmented(vec![
            range,
            RangeTombstone {
                start: b"a".to_vec(),
                end: b"l".to_vec(),
                seqno: SeqNo(5),
            },
            RangeTombstone {
                start: b"a".to_vec(),
                end: b"l".to_vec(),
                seqno: SeqNo(2),
            },
        ]);
        let kept = |base| {
            let kept = surviving_range_tombstones(&set, &held, |_, _| base);
            kept.iter_raw().map(|t| t.seqno.0).collect::<Vec<_>>()
        };
        assert_eq!(kept(false), [7, 2]);
        assert_eq!(kept(true), [7]);
    }

    #[test]
    fn damage_is_an_error() {
        let snapshots = Snapshots::new(vec![], SeqNo(9));
        let tombstones = RangeTombstones::default();
        let mut filter = DropFilter::new(&snapshots, &tombstones, 0, |_| true);
        for (trailer, value) in [
            (Trailer::new(SeqNo(1), Kind::PutExpiring), &b"1234567"[..]),
            (Trailer::new(SeqNo(1), Kind::RangeDelete), b""),
            (Trailer(1 << 8 | 77), b""),
        ] {
            assert!(
                filter
                    .decide(b"k", trailer, value)
                    .unwrap_err()
                    .is_corruption()
            );
        }
    }
}
