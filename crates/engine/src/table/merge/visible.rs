//! Filters a stream down to what a reader sees: the newest version of each key at the snapshot, unless that version is
//! a tombstone or has expired.
//!
//! Forward, the first version at or below the snapshot decides, and the key's other versions are skipped in one call
//! ([`InternalIterator::next_key`]). Key and value are borrowed from the inner iterator without copying.
//!
//! In reverse, a key's versions arrive oldest first. Each version at or below the snapshot is copied over the previous
//! one, so the last copy is the newest visible version. The inner iterator is then positioned before the key.
//!
//! An entry that expires at or before the read time acts as a tombstone and hides the key's older versions. Entries
//! deleted by range tombstones are already removed by [`MergingIter`], which can seek past them.

use std::ops::Bound;

use crate::base::error::{Error, Result};
use crate::base::key::{Kind, SeqNo, Trailer};
use crate::table::iterator::InternalIterator;
use crate::table::merge::merging::MergingIter;
use crate::table::merge::prefix_of;

/// Length of the expiry timestamp that precedes an expiring value.
const EXPIRY_BYTES: usize = 8;

/// The snapshot, time, key range and direction of a read.
#[derive(Clone, Debug)]
pub(crate) struct View {
    /// Versions with a greater sequence number are invisible.
    pub snapshot: SeqNo,
    /// Read time in Unix milliseconds. Entries that expire at or before it are invisible.
    pub now_ms: u64,
    /// Lower bound of the keys.
    pub start: Bound<Vec<u8>>,
    /// Upper bound of the keys.
    pub end: Bound<Vec<u8>>,
    /// Iterate in descending key order.
    pub reverse: bool,
}

impl View {
    /// A forward view of all keys.
    #[cfg(test)]
    pub(crate) fn all(snapshot: SeqNo, now_ms: u64) -> Self {
        Self {
            snapshot,
            now_ms,
            start: Bound::Unbounded,
            end: Bound::Unbounded,
            reverse: false,
        }
    }
}

/// The result of [`VisibleIter::next_allowed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StepResult {
    /// The iterator is at a visible entry.
    Found,
    /// The budget ran out. All keys before [`VisibleIter::key`] have been processed, but not that key itself.
    Spent,
    /// The iterator reached the end.
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Not positioned yet; the next move seeks.
    New,
    /// The inner iterator is at the next candidate.
    Positioned,
    /// An entry was returned. In a forward scan, the inner iterator is still at that entry.
    Returned,
    /// The iterator reached the end or failed.
    Ended,
}

/// Iterates over the visible entries in one direction.
#[derive(Debug)]
pub(crate) struct VisibleIter<I> {
    iter: I,
    view: View,
    state: State,
    /// The first eight bytes of the end bound, as an integer (see [`prefix_of`]). In a forward scan, a key with a
    /// smaller prefix is within the bound and needs no full comparison.
    end_prefix: u64,
    /// Trailer of the current entry.
    trailer: Trailer,
    /// How many bytes of the stored value are the expiry: 0 or 8.
    skip: usize,
    expires_at_ms: u64,
    /// In a reverse scan, a copy of the current key and value.
    key: Vec<u8>,
    value: Vec<u8>,
    /// Deleted or expired keys to skip before the next pause; see [`VisibleIter::pause_after`].
    steps_until_pause: u64,
    is_paused: bool,
    /// Number of deleted or expired keys skipped so far.
    skipped: u64,
}

impl<I: InternalIterator> VisibleIter<I> {
    /// Iterates over the entries of `iter` that are visible in `view`. Nothing is read before the first move.
    pub(crate) fn new(iter: I, view: View) -> Self {
        let end_prefix = match &view.end {
            Bound::Included(end) | Bound::Excluded(end) => prefix_of(end),
            Bound::Unbounded => u64::MAX,
        };
        Self {
            iter,
            view,
            state: State::New,
            end_prefix,
            trailer: Trailer(0),
            skip: 0,
            expires_at_ms: 0,
            key: Vec::new(),
            value: Vec::new(),
            steps_until_pause: u64::MAX,
            is_paused: false,
            skipped: 0,
        }
    }

    /// Whether the next move goes to the first entry of the view.
    pub(crate) fn is_at_start(&self) -> bool {
        matches!(self.state, State::New)
    }

    /// The view that this iterator reads.
    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    /// Moves to the next visible entry in the view's direction. After the end or an error, returns `false` until the
    /// next seek.
    ///
    /// # Errors
    /// Propagates errors from the sources, and returns [`Error::Corruption`] for a malformed entry.
    // Always inline: a scan spends a third of its time here and in callees, and the call overhead is 5% of a scan.
    #[inline(always)]
    #[allow(
        clippy::should_implement_trait,
        reason = "a lending iterator cannot implement `Iterator`"
    )]
    pub(crate) fn next(&mut self) -> Result<bool> {
        let found = if self.view.reverse {
            self.next_reverse()
        } else {
            self.next_forward()
        };
        if !matches!(found, Ok(true)) {
            self.state = State::Ended;
        }
        found
    }

    /// Makes the next move go to the first visible entry within the bounds that is at or after `key` (at or before
    /// `key` in reverse).
    ///
    /// # Errors
    /// Propagates errors from the sources.
    pub(crate) fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.state = State::Ended;
        self.is_paused = false;
        let outside = if self.view.reverse {
            match &self.view.end {
                Bound::Included(end) => key >= end.as_slice(),
                Bound::Excluded(end) => key >= end.as_slice(),
                Bound::Unbounded => false,
            }
        } else {
            match &self.view.start {
                Bound::Included(start) => key <= start.as_slice(),
                Bound::Excluded(start) => key <= start.as_slice(),
                Bound::Unbounded => false,
            }
        };
        if outside {
            self.state = State::New;
            return Ok(());
        }
        if self.view.reverse {
            seek_at_or_before(&mut self.iter, key, &mut self.key)?;
        } else {
            self.iter.seek(key)?;
        }
        self.state = State::Positioned;
        Ok(())
    }

    /// The user key. REQUIRES, like the accessors below: the last move returned `true`.
    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        if self.view.reverse {
            &self.key
        } else {
            self.iter.key()
        }
    }

    /// Sequence number and kind.
    #[inline]
    pub(crate) fn trailer(&self) -> Trailer {
        self.trailer
    }

    /// The entry's kind: a value with or without expiry, stored inline or in a blob file.
    #[inline]
    pub(crate) fn kind(&self) -> Kind {
        self.trailer.kind().unwrap_or(Kind::Put) // validated by the last move
    }

    /// The stored value without the expiry: the user's bytes, or the encoded pointer if the kind
    /// [is a blob](Kind::is_blob).
    #[inline]
    pub(crate) fn raw_value(&self) -> &[u8] {
        let value = if self.view.reverse {
            &self.value
        } else {
            self.iter.value()
        };
        value.get(self.skip..).unwrap_or_default() // the last move checked the length
    }

    /// The entry's expiry time in Unix milliseconds, if any.
    #[inline]
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        (self.skip != 0).then_some(self.expires_at_ms)
    }

    #[inline]
    fn next_forward(&mut self) -> Result<bool> {
        match self.state {
            State::Returned => self.iter.next_key()?,
            State::Positioned => {}
            State::New => self.start_forward()?,
            State::Ended => return Ok(false),
        }
        while self.iter.valid() {
            let key = self.iter.key();
            if prefix_of(key) >= self.end_prefix && self.is_past_end(key) {
                return Ok(false);
            }
            let trailer = self.iter.trailer();
            if trailer.seqno() > self.view.snapshot {
                self.iter.next()?;
                continue;
            }
            self.trailer = trailer;
            // Fast path: a plain put needs no access to its value.
            if trailer.kind() == Some(Kind::Put) {
                self.skip = 0;
                self.state = State::Returned;
                return Ok(true);
            }
            if self
                .is_value(trailer, self.iter.value(), self.iter.key())?
                .keep(self)
            {
                self.state = State::Returned;
                return Ok(true);
            }
            self.iter.next_key()?;
            if self.count_skip() {
                return Ok(false);
            }
        }
        Ok(false)
    }

    /// The number of deleted or expired keys skipped so far.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Counts a skipped key and returns whether the iterator must pause.
    #[inline]
    fn count_skip(&mut self) -> bool {
        self.skipped += 1;
        self.steps_until_pause = self.steps_until_pause.saturating_sub(1);
        self.is_paused = self.steps_until_pause == 0 && self.iter.valid();
        self.is_paused
    }

    #[cold]
    fn start_forward(&mut self) -> Result<()> {
        match &self.view.start {
            Bound::Unbounded => self.iter.seek_to_first(),
            Bound::Included(start) => self.iter.seek(start),
            Bound::Excluded(start) => {
                self.iter.seek(start)?;
                if self.iter.valid() && self.iter.key() == start.as_slice() {
                    self.iter.next_key()?;
                }
                Ok(())
            }
        }
    }

    fn is_past_end(&self, key: &[u8]) -> bool {
        match &self.view.end {
            Bound::Unbounded => false,
            Bound::Included(end) => key > end.as_slice(),
            Bound::Excluded(end) => key >= end.as_slice(),
        }
    }

    fn is_before_start(&self, key: &[u8]) -> bool {
        match &self.view.start {
            Bound::Unbounded => false,
            Bound::Included(start) => key < start.as_slice(),
            Bound::Excluded(start) => key <= start.as_slice(),
        }
    }

    fn next_reverse(&mut self) -> Result<bool> {
        match self.state {
            State::Returned | State::Positioned => {}
            State::New => match &self.view.end {
                Bound::Unbounded => self.iter.seek_to_last()?,
                Bound::Included(end) => seek_at_or_before(&mut self.iter, end, &mut self.key)?,
                Bound::Excluded(end) => self.iter.seek_before(end)?,
            },
            State::Ended => return Ok(false),
        }
        while self.iter.valid() {
            if self.is_before_start(self.iter.key()) {
                return Ok(false);
            }
            self.key.clear();
            self.key.extend_from_slice(self.iter.key());
            let mut newest = None;
            while self.iter.valid() && self.iter.key() == self.key {
                let trailer = self.iter.trailer();
                if trailer.seqno() <= self.view.snapshot {
                    newest = Some(trailer);
                    self.value.clear();
                    self.value.extend_from_slice(self.iter.value());
                }
                self.iter.prev()?;
            }
            let Some(trailer) = newest else { continue };
            self.trailer = trailer;
            if self.is_value(trailer, &self.value, &self.key)?.keep(self) {
                self.state = State::Returned;
                return Ok(true);
            }
            if self.count_skip() {
                return Ok(false);
            }
        }
        Ok(false)
    }

    /// Whether the newest visible version of a key is a value that has not expired.
    #[inline]
    fn is_value(&self, trailer: Trailer, value: &[u8], key: &[u8]) -> Result<Decoded> {
        match trailer.kind() {
            Some(Kind::Put | Kind::BlobPut | Kind::PutTyped) => Ok(Decoded::Value),
            Some(Kind::Delete) => Ok(Decoded::Nothing),
            Some(kind @ (Kind::PutExpiring | Kind::BlobPutExpiring | Kind::PutTypedExpiring)) => {
                let Some(expires_at_ms) = expiry(value) else {
                    return Err(damaged(
                        key,
                        trailer,
                        &format!("{kind:?} without an expiry"),
                    ));
                };
                if expires_at_ms <= self.view.now_ms {
                    return Ok(Decoded::Nothing);
                }
                Ok(Decoded::Expiring(expires_at_ms))
            }
            Some(Kind::RangeDelete) | None => Err(damaged(
                key,
                trailer,
                &format!("unexpected entry kind {}", trailer.0 & 0xff),
            )),
        }
    }
}

impl<I: InternalIterator> VisibleIter<MergingIter<I>> {
    /// Makes [`next`](Self::next) return `false` early, after skipping about `steps` deleted or expired keys in total.
    /// [`is_paused`](Self::is_paused) distinguishes a pause from the end, and [`resume`](Self::resume) continues.
    pub(crate) fn pause_after(&mut self, steps: u64) {
        self.steps_until_pause = steps;
        self.iter.pause_after(steps);
    }

    /// Whether the last move paused. If so, [`position`](Self::position) is valid.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused || self.iter.is_paused()
    }

    /// If the iterator is paused and the last entry that it skipped had expired, returns that entry's sequence number.
    pub(crate) fn expired_before_pause(&self) -> Option<SeqNo> {
        (self.is_paused && self.kind().is_expiring()).then(|| self.trailer.seqno())
    }

    /// The next key to examine, which may be deleted. REQUIRES: paused.
    pub(crate) fn position(&self) -> &[u8] {
        self.iter.key()
    }

    /// Continues after a pause, and pauses again after `steps` more skipped keys.
    ///
    /// # Errors
    /// As for [`next`](Self::next).
    pub(crate) fn resume(&mut self, steps: u64) -> Result<bool> {
        self.is_paused = false;
        self.steps_until_pause = steps;
        let resumed = self.iter.resume(steps);
        self.state = match resumed {
            Ok(()) => State::Positioned,
            Err(_) => State::Ended,
        };
        resumed?;
        self.next()
    }

    /// Sets the budget of [`next_allowed`](Self::next_allowed): the number of keys, deleted entries and ranges that it
    /// may examine, whether visible or not.
    ///
    /// # Errors
    /// Propagates errors from the sources.
    pub(crate) fn allow(&mut self, steps: u64) -> Result<()> {
        self.iter.allow(steps)
    }

    /// Like [`next`](Self::next), but stops when the budget is spent. To guarantee progress, it never stops at the
    /// view's start key. After it stops, the caller may only read the key or seek. REQUIRES: a forward view.
    ///
    /// # Errors
    /// As for `next`.
    pub(crate) fn next_allowed(&mut self) -> Result<StepResult> {
        let moved = self.move_allowed();
        self.state = match moved {
            Ok(StepResult::Found) => State::Returned,
            _ => State::Ended,
        };
        moved
    }

    fn move_allowed(&mut self) -> Result<StepResult> {
        match self.state {
            State::Returned => self.iter.next_key()?,
            State::Positioned => {}
            State::New => self.start_forward()?,
            State::Ended => return Ok(StepResult::Ended),
        }
        while self.iter.valid() {
            let key = self.iter.key();
            if self.is_past_end(key) {
                break;
            }
            if self.iter.is_spent() {
                let is_first = match &self.view.start {
                    Bound::Included(start) | Bound::Excluded(start) => key <= start.as_slice(),
                    Bound::Unbounded => key.is_empty(),
                };
                if !is_first {
                    return Ok(StepResult::Spent);
                }
                self.iter.allow(1)?;
                continue;
            }
            self.iter.spend();
            let trailer = self.iter.trailer();
            if trailer.seqno() > self.view.snapshot {
                self.iter.next()?;
                continue;
            }
            self.trailer = trailer;
            let decoded = self.is_value(trailer, self.iter.value(), self.iter.key())?;
            if decoded.keep(self) {
                return Ok(StepResult::Found);
            }
            self.iter.next_key()?;
        }
        Ok(StepResult::Ended)
    }
}

/// The classification of a stored entry.
enum Decoded {
    Nothing,
    Value,
    Expiring(u64),
}

impl Decoded {
    /// Stores the expiry in `iter` and returns whether the entry is a live value.
    #[inline]
    fn keep<I>(self, iter: &mut VisibleIter<I>) -> bool {
        match self {
            Self::Nothing => return false,
            Self::Value => iter.skip = 0,
            Self::Expiring(expires_at_ms) => {
                iter.skip = EXPIRY_BYTES;
                iter.expires_at_ms = expires_at_ms;
            }
        }
        true
    }
}

/// Decodes the expiry time, in Unix milliseconds, at the start of an expiring value. Returns `None` if the value is too
/// short, which means corruption.
#[inline]
pub(crate) fn expiry(value: &[u8]) -> Option<u64> {
    value
        .first_chunk::<EXPIRY_BYTES>()
        .map(|bytes| u64::from_le_bytes(*bytes))
}

/// Builds the corruption error for a malformed entry. Its file is unknown here. The block's checksum was valid, so the
/// entry was already malformed when it was written.
#[cold]
pub(crate) fn damaged(key: &[u8], trailer: Trailer, what: &str) -> Error {
    let key = key.escape_ascii();
    Error::corruption(
        "a table",
        0,
        format!("entry {} of key \"{key}\": {what}", trailer.seqno()),
    )
}

/// Moves to the last entry of the last key at or before `key`.
fn seek_at_or_before(
    iter: &mut impl InternalIterator,
    key: &[u8],
    buffer: &mut Vec<u8>,
) -> Result<()> {
    // Appending a zero byte gives the key's immediate successor.
    buffer.clear();
    buffer.extend_from_slice(key);
    buffer.push(0);
    iter.seek_before(buffer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::merge::testing::{Entry, History, Seen, VecIter, entry, history, key, split};
    use crate::table::range_del::{RangeTombstone, RangeTombstones};
    use proptest::prelude::*;
    use std::sync::Arc;
    use std::sync::atomic::Ordering::Relaxed;

    fn current<I: InternalIterator>(iter: &VisibleIter<I>) -> Seen {
        assert_eq!(iter.kind().is_expiring(), iter.expires_at_ms().is_some());
        Seen {
            key: iter.key().to_vec(),
            value: iter.raw_value().to_vec(),
            version: iter.trailer().seqno(),
            expires_at_ms: iter.expires_at_ms(),
        }
    }

    fn collect_remaining<I: InternalIterator>(iter: &mut VisibleIter<I>) -> Vec<Seen> {
        let mut seen = vec![];
        while iter.next().unwrap() {
            seen.push(current(iter));
        }
        assert!(!iter.next().unwrap());
        seen
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![
            2 => Just(Bound::Unbounded),
            1 => key().prop_map(Bound::Included),
            1 => key().prop_map(Bound::Excluded),
        ]
    }

    fn expected(history: &History, view: &View) -> Vec<Seen> {
        let mut seen = history.all(view.snapshot, view.now_ms);
        seen.retain(|s| {
            (match &view.start {
                Bound::Unbounded => true,
                Bound::Included(start) => s.key >= *start,
                Bound::Excluded(start) => s.key > *start,
            }) && (match &view.end {
                Bound::Unbounded => true,
                Bound::Included(end) => s.key <= *end,
                Bound::Excluded(end) => s.key < *end,
            })
        });
        if view.reverse {
            seen.reverse();
        }
        seen
    }

    fn merged(history: &History, cuts: &[u64], view: View) -> VisibleIter<MergingIter<VecIter>> {
        let (entries, tombstones): (Vec<_>, Vec<_>) = split(history, cuts).into_iter().unzip();
        let merge = MergingIter::with_tombstones(
            entries.into_iter().map(VecIter::new).collect(),
            tombstones.into_iter().map(Arc::new).enumerate(),
            view.snapshot,
        );
        VisibleIter::new(merge, view)
    }

    #[test]
    fn the_step_budget_bounds_skips_over_deleted_entries() {
        let put = |i: u64| entry(format!("{i:04}").as_bytes(), 1, b"v");
        let delete = |mut entry: Entry| {
            entry.trailer = Trailer::new(SeqNo(2), Kind::Delete);
            entry
        };
        let puts: Vec<Entry> = (0..1000).map(put).collect();
        let deletes = puts.iter().cloned().map(delete).collect();
        let (start, end) = (b"0".to_vec(), b"1".to_vec());
        let seqno = SeqNo(3);
        let covering = [RangeTombstone { start, end, seqno }];
        let covering = RangeTombstones::from_unfragmented(covering.into());
        for (entries, tombstones) in [(deletes, RangeTombstones::default()), (puts, covering)] {
            let source = VecIter::new(entries);
            let steps = Arc::clone(&source.steps);
            let sets = [(0, Arc::new(tombstones))];
            let merge = MergingIter::with_tombstones(vec![source], sets, SeqNo::MAX);
            let mut iter = VisibleIter::new(merge, View::all(SeqNo::MAX, 0));
            iter.allow(10).unwrap();
            assert_eq!(iter.next_allowed().unwrap(), StepResult::Spent);
            assert_eq!(iter.key(), b"0010");
            assert_eq!(steps.load(Relaxed), 10);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        #[ignore = "slow: cargo xtask test"]
        fn pages_with_a_small_step_budget_cover_all_entries(
            history in history(60, 15),
            cuts in proptest::collection::vec(0u64..62, 0..6),
            snapshot in 0u64..62,
            (start, end) in (bound(), bound()),
            steps in 1u64..12,
        ) {
            let mut view = View { start, end, ..View::all(SeqNo(snapshot), 5) };
            let all = expected(&history, &view);
            let mut seen = vec![];
            loop {
                let mut iter = merged(&history, &cuts, view.clone());
                iter.allow(steps).unwrap();
                let moved = loop {
                    match iter.next_allowed().unwrap() {
                        StepResult::Found => seen.push(current(&iter)),
                        moved => break moved,
                    }
                };
                if moved == StepResult::Ended {
                    break;
                }
                let next = iter.key().to_vec();
                let has_more = match &view.start {
                    Bound::Included(start) | Bound::Excluded(start) => next > *start,
                    Bound::Unbounded => true,
                };
                prop_assert!(has_more);
                view.start = Bound::Included(next);
            }
            prop_assert_eq!(seen, all);
        }

        #[test]
        fn visible_entries_match_the_model(
            history in history(60, 15),
            cuts in proptest::collection::vec(0u64..62, 0..6),
            snapshot in prop_oneof![(0u64..62).prop_map(SeqNo), Just(SeqNo::MAX)],
            now_ms in 0u64..11,
            (start, end) in (bound(), bound()),
            reverse: bool,
            seeks in proptest::collection::vec((key(), 0usize..4), 0..5),
        ) {
            let view = View { snapshot, now_ms, start, end, reverse };
            let mut iter = merged(&history, &cuts, view.clone());
            let all = expected(&history, &view);
            prop_assert_eq!(&collect_remaining(&mut iter), &all);
            for (key, moves) in seeks {
                iter.seek(&key).unwrap();
                let mut ahead = all.iter().filter(|s| {
                    if reverse { s.key <= key } else { s.key >= key }
                });
                for _ in 0..moves {
                    match ahead.next() {
                        Some(next) => {
                            prop_assert!(iter.next().unwrap());
                            prop_assert_eq!(&current(&iter), next);
                        }
                        None => prop_assert!(!iter.next().unwrap()),
                    }
                }
            }
        }
    }

    #[test]
    fn an_expired_entry_hides_older_versions() {
        let expiring = |at: u64| Entry {
            key: b"k".to_vec(),
            trailer: Trailer::new(SeqNo(7), Kind::PutExpiring),
            value: [&at.to_le_bytes()[..], b"short-lived"].concat(),
        };
        for reverse in [false, true] {
            for (now_ms, visible) in [(99, true), (100, false), (101, false)] {
                let list = vec![expiring(100), entry(b"k", 3, b"old")];
                let view = View {
                    reverse,
                    ..View::all(SeqNo::MAX, now_ms)
                };
                let mut iter = VisibleIter::new(VecIter::new(list), view);
                assert_eq!(iter.next().unwrap(), visible);
                if visible {
                    assert_eq!(iter.raw_value(), b"short-lived");
                    assert_eq!(iter.expires_at_ms(), Some(100));
                    assert_eq!(iter.kind(), Kind::PutExpiring);
                }
                assert!(!iter.next().unwrap());
            }
        }
    }

    #[test]
    fn corruption_is_reported_and_a_seek_recovers() {
        let bad = |trailer: Trailer, value: &[u8]| Entry {
            key: b"bad".to_vec(),
            trailer,
            value: value.to_vec(),
        };
        for bad in [
            bad(Trailer::new(SeqNo(1), Kind::PutExpiring), b"1234567"),
            bad(Trailer::new(SeqNo(1), Kind::BlobPutExpiring), b""),
            bad(Trailer::new(SeqNo(1), Kind::RangeDelete), b"z"),
            bad(Trailer(1 << 8 | 200), b""),
        ] {
            for reverse in [false, true] {
                let list = vec![entry(b"a", 2, b""), bad.clone(), entry(b"c", 3, b"")];
                let view = View {
                    reverse,
                    ..View::all(SeqNo::MAX, 0)
                };
                let mut iter = VisibleIter::new(VecIter::new(list), view);
                assert!(iter.next().unwrap());
                let error = iter.next().unwrap_err();
                assert!(error.is_corruption(), "{error}");
                assert!(error.to_string().contains("\"bad\""), "{error}");
                assert!(!iter.next().unwrap());
                let already_passed = if reverse { b"a" } else { b"c" };
                iter.seek(already_passed).unwrap();
                assert!(iter.next().unwrap());
                assert_eq!(iter.key(), already_passed);
            }
        }
    }

    #[test]
    fn an_error_of_the_inner_iterator_ends_iteration() {
        let mut list = VecIter::new(vec![entry(b"a", 1, b""), entry(b"b", 2, b"")]);
        list.fail_after = Some(1);
        let mut iter = VisibleIter::new(list, View::all(SeqNo::MAX, 0));
        assert!(iter.next().unwrap());
        assert!(iter.next().is_err());
        assert!(!iter.next().unwrap());
    }
}
