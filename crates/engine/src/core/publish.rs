//! Publication: makes batches visible to readers and acknowledges their writers.
//!
//! [`crate::commit`] combines three parts. [`Published`] is the sequence number up to which readers see operations. The
//! [`Queue`], guarded by the commit lock, holds batches that are in the WAL and the memtables but not yet visible.
//! [`Acks`] holds callbacks that wait for publication.
//!
//! 1. A new batch is published at once if it need not be durable and the queue is empty. Otherwise it joins the queue.
//! 2. After an fsync, batches leave the queue up to the first that still needs an fsync. The published sequence number
//!    advances to the last of them, and their callbacks run.
//! 3. After a WAL failure, callbacks of published batches still succeed. All others, including later ones, get the
//!    error.
//!
//! Invariants: the published sequence number only grows. Both that number and the queue change only under the commit
//! lock. Each callback runs exactly once, with no lock held, on the thread that removes it from the list. Whether a new
//! callback must wait is decided under the list's lock.
//!
//! `cargo xtask loom` model-checks this module.

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;

use firn_io::wal::Lsn;

use crate::base::callback;
use crate::base::error::{Error, Result};
use crate::base::key::SeqNo;
use crate::base::sync::{AtomicU64, Mutex, Ordering};

/// The sequence number of the newest operation that readers see.
#[derive(Debug, Default)]
pub struct Published(AtomicU64);

impl Published {
    /// Loads the sequence number. Memtable inserts made before it was set are visible to the caller.
    #[inline]
    pub fn get(&self) -> SeqNo {
        SeqNo(self.0.load(Ordering::Acquire))
    }

    /// Lets readers see operations up to `seqno`. REQUIRES: one caller at a time, ascending numbers.
    pub fn set(&self, seqno: SeqNo) {
        debug_assert!(seqno >= self.get());
        self.0.store(seqno.0, Ordering::Release);
    }
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    last: SeqNo,
    lsn: Lsn,
    sync: bool,
}

/// Batches that wait to be published, in commit order.
#[derive(Debug, Default)]
pub struct Queue(VecDeque<Waiting>);

impl Queue {
    /// Adds a batch that is in the WAL up to `lsn` and in the memtables up to sequence number `last`. With `sync` it
    /// must be durable before it becomes visible. Returns whether it was published immediately.
    pub fn place(&mut self, published: &Published, last: SeqNo, lsn: Lsn, sync: bool) -> bool {
        if !sync && self.0.is_empty() {
            published.set(last);
            return true;
        }
        self.0.push_back(Waiting { last, lsn, sync });
        false
    }

    /// Publishes batches up to the first that still needs an fsync, given that the WAL is durable up to `synced`.
    pub fn advance(&mut self, published: &Published, synced: Lsn) {
        let mut last = None;
        while let Some(batch) = self.0.front() {
            if batch.sync && batch.lsn > synced {
                break;
            }
            last = Some(batch.last);
            self.0.pop_front();
        }
        if let Some(last) = last {
            published.set(last);
        }
    }

    /// Whether every batch is published.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The WAL position to sync in order to publish all queued batches; `None` if the queue is empty.
    pub fn needs(&self) -> Option<Lsn> {
        self.0.back().map(|batch| batch.lsn)
    }
}

/// Runs when a write is acknowledged or has failed.
pub(crate) type AckFn = Box<dyn FnOnce(Result<()>) + Send>;

struct Ack {
    last: SeqNo,
    run: AckFn,
}

#[derive(Default)]
struct AckList {
    waiting: VecDeque<Ack>,
    /// The WAL failure, reported to callbacks that are added after it.
    failed: Option<Error>,
}

/// Callbacks that wait for the publication of their batches.
#[derive(Default)]
pub struct Acks {
    list: Mutex<AckList>,
    /// See [`Acks::were_several_waiting`]. It is only a hint, so loom does not model it.
    were_several_waiting: AtomicBool,
}

impl std::fmt::Debug for Acks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acks").finish_non_exhaustive()
    }
}

impl Acks {
    /// Runs `run` once the batch that ends at `last` is published or has failed, immediately if the outcome is already
    /// known. Returns whether the callback was queued.
    pub fn add(&self, published: &Published, last: SeqNo, run: AckFn) -> bool {
        let result = {
            let mut list = self.list.lock();
            // A publisher sets the sequence number before it takes this lock. So either it finds the new callback, or
            // this thread sees the new sequence number.
            if published.get() >= last {
                Ok(())
            } else if let Some(error) = &list.failed {
                Err(error.duplicate())
            } else {
                list.waiting.push_back(Ack { last, run });
                return true;
            }
        };
        run(result);
        false
    }

    /// Runs the callbacks of published batches.
    pub fn run(&self, published: &Published) {
        let ready: Vec<Ack> = {
            let mut list = self.list.lock();
            let published = published.get();
            let mut ready = Vec::new();
            let mut index = 0;
            while index < list.waiting.len() {
                if list.waiting[index].last <= published {
                    ready.extend(list.waiting.swap_remove_back(index));
                } else {
                    index += 1;
                }
            }
            if !ready.is_empty() {
                let were_several = ready.len() + list.waiting.len() > 1;
                self.were_several_waiting
                    .store(were_several, Ordering::Relaxed);
            }
            ready
        };
        for ack in ready {
            callback::contain(|| (ack.run)(Ok(())));
        }
    }

    /// Whether more than one callback was waiting when the last ones ran.
    pub fn were_several_waiting(&self) -> bool {
        self.were_several_waiting.load(Ordering::Relaxed)
    }

    /// Records a WAL failure and runs all queued callbacks. Later callbacks run immediately.
    pub fn fail(&self, published: &Published, error: &Error) {
        let (acks, published) = {
            let mut list = self.list.lock();
            list.failed.get_or_insert_with(|| error.duplicate());
            (std::mem::take(&mut list.waiting), published.get())
        };
        for ack in acks {
            // Another thread may have published the batch but not yet run its callback. That write succeeded.
            let is_published = ack.last <= published;
            let result = if is_published {
                Ok(())
            } else {
                Err(error.duplicate())
            };
            callback::contain(|| (ack.run)(result));
        }
    }
}

#[cfg(all(test, loom))]
mod loom_tests;

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn only_writers_that_overlap_count_as_several() {
        let acks = Acks::default();
        let published = Published::default();
        let wait_for = |last| assert!(acks.add(&published, SeqNo(last), Box::new(drop)));
        let were_several_at = |last| {
            published.set(SeqNo(last));
            acks.run(&published);
            acks.were_several_waiting()
        };
        wait_for(1);
        assert!(!were_several_at(1));
        wait_for(2);
        wait_for(3);
        assert!(were_several_at(2), "one arrived during the other's sync");
        wait_for(4);
        assert!(were_several_at(4), "two shared a sync");
        assert!(were_several_at(5), "a sync without callbacks says nothing");
        wait_for(6);
        assert!(!were_several_at(6));
    }
}
