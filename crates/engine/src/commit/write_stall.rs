//! Write stalls: delays or rejects writers while background work is behind.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::base::batch::WriteBatch;
use crate::base::error::{Error, Result};
use crate::base::event::Event;
use crate::commit::WriteOptions;
use crate::compaction::scheduler;
use crate::core::{Core, MAX_IMMUTABLES};

impl Core {
    /// Applies backpressure: delays the writer if necessary, or rejects the write.
    pub(super) fn throttle(
        self: &Arc<Self>,
        batch: &WriteBatch,
        options: &WriteOptions,
    ) -> Result<()> {
        let bytes = batch.encoded_len();
        let delay = self.pacer.delay_for(bytes as u64);
        if delay.is_zero() && !self.must_wait() {
            return Ok(());
        }
        if batch.only_deletes() && self.disk_full.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.throttle_slow(bytes as u64, delay, options)
    }

    /// Whether memtables use so much memory that writers must stall.
    fn must_wait(&self) -> bool {
        let limit = self
            .settings
            .memtable_bytes
            .saturating_mul(MAX_IMMUTABLES + 1);
        self.memtables_bytes.load(Ordering::Relaxed) >= limit
    }

    #[cold]
    fn throttle_slow(
        self: &Arc<Self>,
        bytes: u64,
        delay: Duration,
        options: &WriteOptions,
    ) -> Result<()> {
        let max_delay = options.max_delay.or(self.settings.given.max_write_delay);
        let counters = &self.observer.counters;
        counters.write_stalls.add(1);
        let started = self.env.clock.monotonic();
        if let Some(max) = max_delay
            && delay > max
        {
            self.pacer.give_back(bytes);
            return Err(Error::Overloaded {
                retry_after_ms: delay.as_millis() as u64 + 1,
            });
        }
        if !delay.is_zero() {
            self.env.clock.sleep(delay);
        }
        if self.must_wait() {
            self.observer.emit(Event::StallBegin {
                reason: "memtables are waiting to be flushed",
            });
            let result = self.wait_for_memory(started, max_delay);
            let micros = self
                .env
                .clock
                .monotonic()
                .saturating_sub(started)
                .as_micros() as u64;
            self.observer.emit(Event::StallEnd { micros });
            counters.write_stall_micros.add(micros);
            return result;
        }
        counters.write_stall_micros.add(delay.as_micros() as u64);
        Ok(())
    }

    /// Stalls until flushes have freed enough memory. Keeps rotating memtables, because one batch may have filled many
    /// small ones.
    fn wait_for_memory(
        self: &Arc<Self>,
        started: Duration,
        max_delay: Option<Duration>,
    ) -> Result<()> {
        loop {
            let rotated = {
                let commit = self.lock_commit();
                self.rotate_for_budget(&commit)?
            };
            if !rotated && !self.has_immutables() {
                // No flush can free anything, so the memory total is stale.
                self.recount_memtables();
                return Ok(());
            }
            scheduler::schedule(self);
            let enough = self.wait_for(|state| {
                if !self.must_wait() {
                    return Some(Ok(true));
                }
                if self.closed.load(Ordering::Acquire) {
                    return Some(Err(Error::Closed("the database is closed")));
                }
                if self.disk_full.load(Ordering::Relaxed) {
                    let detail = "memtables cannot be flushed until space is freed";
                    return Some(Err(Error::DiskFull(detail.into())));
                }
                let is_persistent = |error: &&Error| !error.is_out_of_files();
                if let Some(error) = state.flush.last_error.as_ref().filter(is_persistent) {
                    // The flush error is not transient, so the writer could wait indefinitely.
                    return Some(Err(error.duplicate()));
                }
                if state.flushes == 0 && !self.has_immutables() {
                    return Some(Ok(false));
                }
                let waited = self.env.clock.monotonic().saturating_sub(started);
                match max_delay {
                    Some(max) if waited >= max => Some(Err(Error::Overloaded {
                        retry_after_ms: 100,
                    })),
                    _ => None,
                }
            })?;
            if enough {
                return Ok(());
            }
        }
    }
}
