//! The latest slow requests of all protocols, which `SLOWLOG` and the console show.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::budget::Charge;

/// The most bytes of a key or an argument that an entry shows.
pub const MAX_WORD_BYTES: usize = 128;
/// The memory of an entry and of each of its words, besides their bytes.
const ENTRY_OVERHEAD_BYTES: usize = 384;
const WORD_OVERHEAD_BYTES: usize = 64;

/// A slow request.
#[derive(Debug)]
pub struct SlowRequest {
    /// The protocol, as named in the metrics.
    pub proto: &'static str,
    /// The operation, as named in the metrics.
    pub op: &'static str,
    /// `ok`, or the code of its error.
    pub code: &'static str,
    /// The processing time.
    pub took: Duration,
    /// Its user.
    pub user: String,
    /// The client's address.
    pub address: String,
    /// The name of a Redis connection.
    pub connection: String,
    /// The path of an HTTP or gRPC request.
    pub path: String,
    /// The arguments of a command, or the operation with its keys. Secrets are hidden, and long words are cut.
    pub words: Vec<Vec<u8>>,
}

impl SlowRequest {
    /// Its words as one line. Bytes that are not printable ASCII are escaped.
    pub fn text(&self) -> String {
        self.words.join(&b' ').escape_ascii().to_string()
    }

    fn memory_bytes(&self) -> usize {
        let words = self
            .words
            .iter()
            .map(|word| WORD_OVERHEAD_BYTES + word.len());
        let names = [&self.user, &self.connection, &self.path].map(String::len);
        ENTRY_OVERHEAD_BYTES + words.chain(names).sum::<usize>()
    }
}

/// An entry of the slow log.
#[derive(Debug)]
pub struct SlowEntry {
    /// The sequential ID of the entry.
    pub id: u64,
    /// When the request ended, in Unix milliseconds.
    pub at_ms: u64,
    /// The request.
    pub request: SlowRequest,
    _memory: Charge,
}

/// The most recent slow requests.
#[derive(Debug)]
pub struct SlowLog {
    threshold: AtomicI64,
    max_len: AtomicU64,
    entries: Mutex<(u64, VecDeque<SlowEntry>)>,
}

impl Default for SlowLog {
    fn default() -> Self {
        Self {
            threshold: AtomicI64::new(10_000),
            max_len: AtomicU64::new(128),
            entries: Mutex::default(),
        }
    }
}

impl SlowLog {
    /// The duration in microseconds from which a Redis command is logged. The other protocols have a setting of
    /// their own.
    #[inline]
    pub fn threshold(&self) -> u64 {
        // A negative threshold turns the log off.
        u64::try_from(self.threshold.load(Ordering::Relaxed)).unwrap_or(u64::MAX)
    }

    /// The threshold as it was set, which may be negative.
    pub fn raw_threshold(&self) -> i64 {
        self.threshold.load(Ordering::Relaxed)
    }

    /// Sets the threshold, in microseconds.
    pub fn set_threshold(&self, micros: i64) {
        self.threshold.store(micros, Ordering::Relaxed);
    }

    /// The maximum number of entries.
    pub fn max_len(&self) -> u64 {
        self.max_len.load(Ordering::Relaxed)
    }

    /// Sets the maximum number of entries, capped at 100,000.
    pub fn set_max_len(&self, len: u64) {
        self.max_len.store(len.min(100_000), Ordering::Relaxed);
        let mut entries = self.entries.lock();
        while entries.1.len() as u64 > self.max_len() {
            entries.1.pop_back();
        }
    }

    pub(crate) fn add(&self, request: SlowRequest, at_ms: u64, mut memory: Charge) {
        let (next_id, entries) = &mut *self.entries.lock();
        while !memory.try_set(request.memory_bytes()) {
            if entries.pop_back().is_none() {
                return;
            }
        }
        entries.push_front(SlowEntry {
            id: *next_id,
            at_ms,
            request,
            _memory: memory,
        });
        *next_id += 1;
        entries.truncate(self.max_len() as usize);
    }

    /// Calls `inspect` with the entries, newest first.
    pub fn with<T>(&self, inspect: impl FnOnce(&VecDeque<SlowEntry>) -> T) -> T {
        inspect(&self.entries.lock().1)
    }

    /// Removes all entries.
    pub fn reset(&self) {
        self.entries.lock().1.clear();
    }
}
