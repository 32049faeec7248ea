//! State of the changefeed: the durable position, waiting watches, recently read records and WAL retention.
//! [`crate::read::watch`] is the reader.
//!
//! **Source.** The WAL has every committed batch, in sequence order and with full values. Watches read its segments, so
//! the write path copies nothing for them. Watches near the tail share the [`Ring`], which holds the newest records,
//! read from the WAL once by the first watch that needs them. A watch that falls behind the ring reads the segments
//! itself. A watch that falls behind the retained segments gets a "too old" error. A large record is in memory only
//! once, however many watches hold it. So memory is bounded by the ring plus one record per watch, large records are
//! bounded in total by the retained WAL, and writers never wait for watches.
//!
//! A database with an external log ([`crate::state_machine`]) has no segments. It keeps the newest batches in memory as
//! they are applied ([`RecordBuffer`]). A watch further behind is too old, unless it may
//! [ask the log's owner](crate::ExternalLog::read_changes). An applied batch is durable on a quorum and has the same
//! versions on every replica, so a watch can resume on another node. Batches that only copy keys from another
//! database are no changes to most watches, and must not push out those that are. So the buffer keeps as many bytes of
//! older records as it has copies, and only a watch that skips copies reads those.
//!
//! **Delivery.** Watches see the durable prefix of the WAL ([`Feed::durable`]). That position advances only after every
//! batch before it is published. A watch never sees a batch that power loss could undo: a buffered write appears after
//! the background fsync.
//!
//! **Wake-ups.** [`Feed::advance`] is called after each WAL fsync, not each write, and costs two atomic operations if
//! no watch is waiting. It increments an epoch. A watch reads the epoch before it looks for records and waits only
//! while the epoch is unchanged, so no wake-up is lost.
//!
//! **Retention.** Segments that recovery no longer needs are deleted, oldest first, once they exceed
//! [`crate::base::options::Options::changefeed_bytes`] or are older than
//! [`crate::base::options::Options::changefeed_age`] ([`Feed::keep_from`]). Retention state is not persisted, since
//! recovery ignores segments before its start position. After a restart their age counts from the open. On a full disk
//! all of them are deleted.
//!
//! **Dropped namespaces.** A drop is a record of its own in the log (kind
//! `RECORD_DROP`), with a sequence number:
//!
//! ```text
//! drop := seqno u64 | namespace varint | name_len varint | name       (little-endian)
//! ```
//!
//! The record is durable before the namespace is removed from the manifest, and recovery completes any drop whose
//! record it finds. Batches refer to namespaces by id, so the name of a dropped namespace comes from its drop record
//! later in the WAL.

mod kept;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_io::codec;
use firn_io::wal::{Lsn, Tail};
use parking_lot::{Condvar, Mutex};

pub use self::kept::KeptChanges;
use crate::base::callback;
use crate::base::key::{NamespaceId, SeqNo};

/// The kind of changefeed record that stands for a range of versions without changes (a *span*). Its payload is the
/// first and the last version, each a little-endian `u64`. **Stored in backups.**
pub const RECORD_SPAN: u8 = 3;

/// The record of a dropped namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DropRecord<'a> {
    /// The sequence number of the drop.
    pub seqno: SeqNo,
    /// The id of the dropped namespace.
    pub namespace: NamespaceId,
    /// The name of the dropped namespace.
    pub name: &'a str,
}

impl<'a> DropRecord<'a> {
    /// The payload of the log record.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(16 + self.name.len());
        codec::put_u64(&mut out, self.seqno.0);
        codec::put_varint_u32(&mut out, self.namespace.0);
        codec::put_bytes(&mut out, self.name.as_bytes());
        out
    }

    /// Decodes a payload. The error describes the defect.
    pub fn decode(payload: &'a [u8]) -> Result<Self, &'static str> {
        let mut reader = codec::Reader::new(payload);
        let seqno = reader.u64().ok_or("a drop record is truncated")?;
        if seqno > SeqNo::MAX.0 {
            return Err("the sequence number is out of range");
        }
        let namespace = reader.varint_u32().ok_or("a drop record is truncated")?;
        let name = reader.bytes().ok_or("a drop record is truncated")?;
        if !reader.is_empty() {
            return Err("a drop record has trailing bytes");
        }
        Ok(Self {
            seqno: SeqNo(seqno),
            namespace: NamespaceId(namespace),
            name: std::str::from_utf8(name).map_err(|_| "a namespace name is not valid UTF-8")?,
        })
    }
}

/// A committed log record, shared between watches.
#[derive(Debug)]
pub struct Committed {
    /// Sequence number of its first operation.
    pub first: SeqNo,
    /// Sequence number of its last operation.
    pub last: SeqNo,
    /// The WAL position after the record.
    pub end: Lsn,
    /// The record kind.
    pub kind: u8,
    /// The payload as logged; empty for a drop applied from an external log.
    pub payload: Box<[u8]>,
    /// The names of the namespaces that the record touches.
    pub names: Vec<(NamespaceId, Arc<str>)>,
    /// Commit time in Unix milliseconds; 0 if the log does not record it.
    pub time_ms: u64,
}

impl Committed {
    /// A record that stands for the versions from `first` to `last` (inclusive), and has no changes.
    pub fn span(first: SeqNo, last: SeqNo) -> Self {
        let payload = [first.0.to_le_bytes(), last.0.to_le_bytes()].concat();
        Self {
            first,
            last,
            end: Lsn::ZERO,
            kind: RECORD_SPAN,
            payload: payload.into(),
            names: Vec::new(),
            time_ms: 0,
        }
    }

    /// Approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.payload.len() + size_of::<Self>() + 64 + self.names.len() * 32
    }

    /// The name of a namespace that the record touches; empty for any other id.
    pub fn name(&self, id: NamespaceId) -> &str {
        let found = self.names.iter().find(|(other, _)| *other == id);
        found.map_or("", |(_, name)| name)
    }
}

/// The newest changefeed records, with consecutive sequence numbers.
#[derive(Debug)]
pub struct RecordBuffer {
    /// In sequence order.
    records: VecDeque<Arc<Committed>>,
    /// Total memory use of the records, in bytes.
    pub bytes: usize,
    /// The sequence number that follows the last record.
    pub next: SeqNo,
    /// The first sequence number of each *copy* in `records`: a batch that only copies keys from another database.
    /// `copied_bytes` is the memory that those batches use.
    copies: VecDeque<SeqNo>,
    copied_bytes: usize,
    /// The records most recently evicted from `records`, for watches that skip copies. Each copy is replaced by a span,
    /// which has no changes. `older_bytes` is their memory use.
    older: VecDeque<Arc<Committed>>,
    older_bytes: usize,
    /// Each record that is evicted from `records` is offered to these keepers.
    keepers: Vec<Weak<KeptChanges>>,
}

impl RecordBuffer {
    /// Creates an empty buffer whose first record will start at sequence number `next`.
    pub fn new(next: SeqNo) -> Self {
        Self {
            records: VecDeque::new(),
            bytes: 0,
            next,
            copies: VecDeque::new(),
            copied_bytes: 0,
            older: VecDeque::new(),
            older_bytes: 0,
            keepers: Vec::new(),
        }
    }

    /// The oldest sequence number in the buffer, or `next` if it is empty.
    pub fn first(&self) -> SeqNo {
        self.records
            .front()
            .map_or(self.next, |record| record.first)
    }

    /// Like [`RecordBuffer::first`], for a watch that skips copies.
    pub(crate) fn first_without_copies(&self) -> SeqNo {
        self.older.front().map_or(self.first(), |it| it.first)
    }

    /// The record that holds `seqno`.
    pub fn get(&self, seqno: SeqNo) -> Option<Arc<Committed>> {
        let records = if self.older.back().is_some_and(|it| seqno <= it.last) {
            &self.older
        } else {
            &self.records
        };
        let index = records.partition_point(|record| record.last < seqno);
        records.get(index).cloned()
    }

    /// Memory use in bytes, with the older records.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes + self.older_bytes
    }

    /// Appends a record, then evicts the oldest records while the total exceeds `limit` bytes. Always keeps the last
    /// `least` records.
    pub fn push(&mut self, record: Arc<Committed>, limit: usize, least: usize) {
        self.next = SeqNo(record.last.0 + 1);
        self.bytes += record.bytes();
        self.records.push_back(record);
        while self.bytes > limit
            && self.records.len() > least
            && let Some(mut oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.keepers
                .retain(|keeper| keeper.upgrade().inspect(|it| it.offer(&oldest)).is_some());
            if self.copies.front() == Some(&oldest.first) {
                self.copies.pop_front();
                self.copied_bytes -= oldest.bytes();
                oldest = Arc::new(Committed::span(oldest.first, oldest.last));
            }
            self.older_bytes += oldest.bytes();
            self.older.push_back(oldest);
        }
        while self.memory_bytes() - self.copied_bytes > limit
            && let Some(oldest) = self.older.pop_front()
        {
            self.older_bytes -= oldest.bytes();
        }
    }

    /// Offers `keeper` each record that is evicted from now on.
    pub(crate) fn add_keeper(&mut self, keeper: &Arc<KeptChanges>) {
        self.keepers.retain(|other| other.strong_count() > 0);
        self.keepers.push(Arc::downgrade(keeper));
    }

    /// Like [`RecordBuffer::push`], for a batch that only copies keys from another database.
    pub(crate) fn push_copy(&mut self, record: Arc<Committed>, limit: usize, least: usize) {
        self.copies.push_back(record.first);
        self.copied_bytes += record.bytes();
        self.push(record, limit, least.max(1));
    }
}

/// The newest records read from the WAL, and a cursor for reading more.
#[derive(Debug)]
pub struct Ring {
    /// The buffered records.
    pub newest: RecordBuffer,
    /// The cursor after the last buffered record.
    pub tail: Tail,
}

impl Ring {
    /// Creates an empty ring at WAL position `at`, where the record with sequence number `next` starts.
    pub fn new(at: Lsn, next: SeqNo) -> Self {
        Self {
            newest: RecordBuffer::new(next),
            tail: Tail::new(at),
        }
    }
}

/// A record of at least this many bytes is held in memory only once, even by watches that are behind the ring.
const LARGE_BYTES: usize = 64 << 10;

/// A callback that runs when a watch may have new records.
pub type WakeFn = Box<dyn FnOnce() + Send>;

/// A request to retain WAL segments regardless of their age.
#[derive(Clone, Copy, Debug)]
pub struct RetentionHold {
    /// The oldest segment to retain.
    pub from: u32,
    /// Maximum bytes to retain for this request.
    pub max: u64,
    /// Bytes to retain for other watches; overrides the configured changefeed size.
    pub others: u64,
}

/// How many changes are retained for watches at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedLimit {
    /// Their size, in bytes.
    pub bytes: u64,
    /// Their age.
    pub age: Duration,
    /// Whether a replicated log may exceed its own budget to keep them.
    pub extends_log: bool,
}

/// The changefeed state of a database.
#[derive(Default)]
pub struct Feed {
    durable: AtomicU64,
    epoch: AtomicU64,
    waiting: AtomicUsize,
    /// Callbacks of asynchronous waiters, by watch id.
    wakers: Mutex<BTreeMap<u64, WakeFn>>,
    woken: Condvar,
    /// The shared tail of the WAL, while watches use it.
    pub ring: Mutex<Option<Ring>>,
    /// Large records that some watch holds, by first sequence number.
    large: Mutex<BTreeMap<SeqNo, Weak<Committed>>>,
    /// The ring's first sequence number ([`RecordBuffer::first`]), readable without the lock.
    ring_first: AtomicU64,
    /// The ring's size in bytes. Readable without the ring's lock, because its holder may be waiting for the disk.
    ring_bytes: AtomicU64,
    /// The first sequence number of each segment, once known.
    first_seqnos: Mutex<BTreeMap<u32, SeqNo>>,
    /// Monotonic time since which each segment has been retained only for watches.
    kept_since: Mutex<BTreeMap<u32, Duration>>,
    held: Mutex<Option<RetentionHold>>,
    /// A limit below that of the options, if the server has set one.
    pub(crate) limit: Mutex<Option<FeedLimit>>,
    /// Names of dropped namespaces, and the segment of their drop record.
    dropped: Mutex<BTreeMap<NamespaceId, (Arc<str>, u32)>>,
    /// The next sequence number of each open watch, by watch id.
    positions: Mutex<BTreeMap<u64, Arc<AtomicU64>>>,
    /// The ids of the watches that statistics do not count.
    internal: Mutex<BTreeSet<u64>>,
    next_watch: AtomicU64,
}

impl std::fmt::Debug for Feed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Feed")
            .field("durable", &self.durable())
            .finish_non_exhaustive()
    }
}

impl Feed {
    /// Everything before this position of the log is durable and published.
    pub fn durable(&self) -> Lsn {
        Lsn(self.durable.load(Ordering::SeqCst))
    }

    /// Advances the durable position to `synced`. The caller has already published the batches up to there.
    pub fn advance(&self, synced: Lsn) {
        if self.durable.fetch_max(synced.0, Ordering::SeqCst) < synced.0 {
            self.wake();
        }
    }

    /// Wakes all watches, because there are new records or the feed has ended.
    pub fn wake(&self) {
        self.epoch.fetch_add(1, Ordering::SeqCst);
        if self.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let wakers = {
            let mut wakers = self.wakers.lock();
            let taken = std::mem::take(&mut *wakers);
            self.waiting.fetch_sub(taken.len(), Ordering::SeqCst);
            self.woken.notify_all();
            taken
        };
        for wake in wakers.into_values() {
            callback::contain(wake);
        }
    }

    /// A counter that every wake-up increments.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::SeqCst)
    }

    /// Blocks while the epoch equals `seen`, for at most `time`. Returns whether the epoch changed.
    pub fn wait(&self, seen: u64, time: Option<Duration>) -> bool {
        let mut wakers = self.wakers.lock();
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let mut changed = self.epoch() != seen;
        while !changed {
            let timed_out = match time {
                Some(time) => self.woken.wait_for(&mut wakers, time).timed_out(),
                None => {
                    self.woken.wait(&mut wakers);
                    false
                }
            };
            changed = self.epoch() != seen;
            if timed_out {
                break;
            }
        }
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        changed
    }

    /// Registers `wake` to run once the epoch differs from `seen`, replacing the watch's previous callback. If the
    /// epoch has already changed, runs it on this thread.
    pub fn on_wake(&self, watch: u64, seen: u64, wake: WakeFn) {
        {
            let mut wakers = self.wakers.lock();
            if wakers.remove(&watch).is_none() {
                self.waiting.fetch_add(1, Ordering::SeqCst);
            }
            if self.epoch() == seen {
                wakers.insert(watch, wake);
                return;
            }
            self.waiting.fetch_sub(1, Ordering::SeqCst);
        }
        wake();
    }

    /// Registers a watch. Returns its id and the cell in which it reports its position.
    pub fn enter(&self, next: SeqNo) -> (u64, Arc<AtomicU64>) {
        let id = self.next_watch.fetch_add(1, Ordering::Relaxed);
        let position = Arc::new(AtomicU64::new(next.0));
        self.positions.lock().insert(id, Arc::clone(&position));
        (id, position)
    }

    /// Excludes a watch from the number of open watches.
    pub(crate) fn mark_internal(&self, watch: u64) {
        self.internal.lock().insert(watch);
    }

    /// Unregisters a watch.
    pub fn leave(&self, watch: u64) {
        if self.wakers.lock().remove(&watch).is_some() {
            self.waiting.fetch_sub(1, Ordering::SeqCst);
        }
        let mut positions = self.positions.lock();
        positions.remove(&watch);
        self.internal.lock().remove(&watch);
        if positions.is_empty() {
            // That was the last watch. Free the ring, since only watches keep it up to date.
            let mut ring = self.ring.lock();
            *ring = None;
            self.note_ring(None);
        }
    }

    /// The number of open watches and the next sequence number of the slowest.
    pub fn watches(&self) -> (u64, Option<SeqNo>) {
        let positions = self.positions.lock();
        let lowest = positions
            .values()
            .map(|at| at.load(Ordering::Relaxed))
            .min();
        let open = positions.len() - self.internal.lock().len();
        (open as u64, lowest.map(SeqNo))
    }

    /// The large record that starts at sequence number `first`, if another watch holds it.
    pub fn large(&self, first: SeqNo) -> Option<Arc<Committed>> {
        self.large.lock().get(&first)?.upgrade()
    }

    /// Wraps a record in an `Arc`. A large record is registered so that other watches can share it while it is alive.
    pub fn share(&self, record: Committed) -> Arc<Committed> {
        let record = Arc::new(record);
        if record.bytes() >= LARGE_BYTES {
            let mut large = self.large.lock();
            large.retain(|_, held| held.strong_count() > 0);
            large.insert(record.first, Arc::downgrade(&record));
        }
        record
    }

    /// Bytes in the ring.
    pub fn ring_bytes(&self) -> u64 {
        self.ring_bytes.load(Ordering::Relaxed)
    }

    /// Updates the cached first sequence number and size of the ring. The caller holds the ring's lock.
    pub fn note_ring(&self, ring: Option<&Ring>) {
        let first = ring.map_or(u64::MAX, |ring| ring.newest.first().0);
        self.ring_first.store(first, Ordering::Relaxed);
        let bytes = ring.map_or(0, |ring| ring.newest.bytes as u64);
        self.ring_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Whether the ring may have `seqno`.
    pub fn ring_may_have(&self, seqno: SeqNo) -> bool {
        self.ring_first.load(Ordering::Relaxed) <= seqno.0
    }

    /// The first sequence number of a segment, if known.
    pub fn first_of(&self, segment: u32) -> Option<SeqNo> {
        self.first_seqnos.lock().get(&segment).copied()
    }

    /// Records the first sequence number of a segment.
    pub fn note_first(&self, segment: u32, first: SeqNo) {
        self.first_seqnos.lock().insert(segment, first);
    }

    /// Remembers the name of a namespace whose drop record is in `segment`.
    pub fn note_dropped(&self, id: NamespaceId, name: Arc<str>, segment: u32) {
        self.dropped.lock().insert(id, (name, segment));
    }

    /// The name of a dropped namespace.
    pub fn dropped_name(&self, id: NamespaceId) -> Option<Arc<str>> {
        self.dropped
            .lock()
            .get(&id)
            .map(|(name, _)| Arc::clone(name))
    }

    /// Retains WAL segments regardless of their age; `None` releases them.
    pub fn hold(&self, held: Option<RetentionHold>) {
        *self.held.lock() = held;
    }

    /// Records that these segments were already full at the monotonic time `at`. Their age for retention counts from
    /// `at`, unless an earlier time is known.
    pub(crate) fn record_filled(&self, segments: impl Iterator<Item = u32>, at: Duration) {
        let mut since = self.kept_since.lock();
        for number in segments {
            let begin = since.entry(number).or_insert(at);
            *begin = at.min(*begin);
        }
    }

    /// Returns the position from which to retain the WAL. Recovery needs it from `start` on. Earlier segments are
    /// retained up to `bytes` in total and for at most `age`, or as a hold requires. `segments` lists the number and
    /// size of the existing segments, oldest first.
    pub fn keep_from(
        &self,
        segments: &[(u32, u64)],
        start: Lsn,
        (bytes, age): (u64, Duration),
        now: Duration,
    ) -> Lsn {
        let held = *self.held.lock();
        let bytes = held.map_or(bytes, |held| held.others.min(bytes));
        let mut since = self.kept_since.lock();
        let mut keep = Lsn::new(start.segment(), 0);
        let mut kept = 0_u64;
        let before_start = segments
            .iter()
            .filter(|segment| segment.0 < start.segment());
        for &(number, size) in before_start.rev() {
            let begin = *since.entry(number).or_insert(now);
            kept = kept.saturating_add(size);
            let is_young = kept <= bytes && now.saturating_sub(begin) <= age;
            let is_held = held.is_some_and(|held| number >= held.from && kept <= held.max);
            if !is_young && !is_held {
                break;
            }
            keep = Lsn::new(number, 0);
        }
        let oldest = keep.segment();
        since.retain(|&number, _| number >= oldest);
        drop(since);
        self.first_seqnos
            .lock()
            .retain(|&number, _| number >= oldest);
        self.dropped
            .lock()
            .retain(|_, (_, segment)| *segment >= oldest);
        keep
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden_drop_record() {
        let record = DropRecord {
            seqno: SeqNo(9),
            namespace: NamespaceId(300),
            name: "x",
        };
        let bytes = record.encode();
        assert_eq!(bytes, [9, 0, 0, 0, 0, 0, 0, 0, 0xac, 0x02, 1, b'x']);
        assert_eq!(DropRecord::decode(&bytes), Ok(record));
        for cut in 0..bytes.len() {
            assert!(DropRecord::decode(&bytes[..cut]).is_err());
        }
    }

    #[test]
    fn copies_do_not_evict_the_changes_of_a_watch_that_skips_them() {
        const LIMIT: usize = 20_000;
        let mut rng = firn_io::rng::Rng::new(1);
        let new = || RecordBuffer::new(SeqNo(1));
        // `plain` takes copies for changes, and `spans` has a span for each.
        let (mut buffer, mut plain, mut spans) = (new(), new(), new());
        for number in 1..3_000 {
            let (seqno, is_copy) = (SeqNo(number), number / 300 % 2 == 1 && !rng.one_in(4));
            let span = Arc::new(Committed::span(seqno, seqno));
            let record = Arc::new(Committed {
                kind: 1,
                payload: vec![0; 16 + rng.index(2_000)].into(),
                ..Committed::span(seqno, seqno)
            });
            plain.push(Arc::clone(&record), LIMIT, 1);
            spans.push(if is_copy { span } else { Arc::clone(&record) }, LIMIT, 1);
            if is_copy {
                buffer.push_copy(record, LIMIT, 1)
            } else {
                buffer.push(record, LIMIT, 1)
            }
            assert_eq!(buffer.first(), plain.first());
            assert_eq!(plain.memory_bytes(), plain.bytes);
            assert!(buffer.memory_bytes() <= 2 * LIMIT);
            assert!(buffer.first_without_copies() <= spans.first());
            for seqno in (spans.first().0..=number).map(SeqNo) {
                let whole = if seqno < plain.first() {
                    &spans
                } else {
                    &plain
                };
                let expected = whole.get(seqno).unwrap();
                let found = buffer.get(seqno).unwrap();
                assert_eq!((found.first, found.kind), (seqno, expected.kind));
            }
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_drop_records_never_panics(bytes: Vec<u8>) {
            if let Ok(record) = DropRecord::decode(&bytes) {
                // Varints have several encodings, so compare decoded values, not bytes.
                let encoded = record.encode();
                prop_assert_eq!(DropRecord::decode(&encoded), Ok(record));
            }
        }
    }

    #[test]
    fn log_is_kept_by_bytes_and_age() {
        let feed = Feed::default();
        let segments = [(3, 100), (4, 100), (6, 100), (7, 100)];
        let start = Lsn::new(7, 64);
        let second = Duration::from_secs(1);
        let keep = |limits, now| feed.keep_from(&segments, start, limits, now).segment();
        assert_eq!(keep((0, second), Duration::ZERO), 7);
        assert_eq!(keep((99, second), Duration::ZERO), 7);
        assert_eq!(keep((200, second), Duration::ZERO), 4);
        assert_eq!(keep((1000, second), second), 3);
        assert_eq!(keep((1000, second), 2 * second), 7);
        let hold = |from, max, others| {
            feed.hold(Some(RetentionHold { from, max, others }));
        };
        hold(4, 250, 0);
        assert_eq!(keep((0, second), 2 * second), 4);
        hold(0, 250, 0);
        assert_eq!(keep((0, second), 2 * second), 4, "no extra log is retained");
        hold(7, 250, 150);
        assert_eq!(keep((1000, second), Duration::ZERO), 6);
        feed.hold(None);
        assert_eq!(keep((0, second), 2 * second), 7);
    }

    #[test]
    fn no_wake_up_is_lost() {
        let feed = Feed::default();
        let seen = feed.epoch();
        feed.advance(Lsn(8));
        assert!(
            feed.wait(seen, None),
            "a wake-up before the wait is not lost"
        );
        let seen = feed.epoch();
        feed.advance(Lsn(8));
        assert!(
            !feed.wait(seen, Some(Duration::ZERO)),
            "no wake-up is pending"
        );
        let (sent, received) = std::sync::mpsc::channel();
        feed.on_wake(1, seen, Box::new(move || sent.send(()).unwrap()));
        assert!(received.try_recv().is_err());
        feed.advance(Lsn(16));
        assert!(received.try_recv().is_ok());
        assert_eq!(feed.waiting.load(Ordering::SeqCst), 0);
        feed.on_wake(1, feed.epoch(), Box::new(|| ()));
        feed.leave(1);
        assert_eq!(feed.waiting.load(Ordering::SeqCst), 0);
    }
}
