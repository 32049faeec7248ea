//! The methods through which commands use the meter.

use firn_store::budget::{Account, COUNTED_REPLY_BYTES, UNCOUNTED_BUFFER_BYTES, Usage};

use crate::context::{Context, KeyEntry};
use crate::error::CommandResult;
use crate::meter::cost;

impl Context {
    /// Counts work that the command is about to do, in nanoseconds. Stops the command, to be rerun on the blocking
    /// pool, if it is too much for an event loop.
    #[inline]
    pub(crate) fn spend(&mut self, nanos: usize) -> CommandResult {
        self.meter.work.spend(nanos, self.may_block)
    }

    /// Counts the work of having read a value. The next [`Context::spend`] checks the limit.
    #[inline]
    pub(crate) fn record_read(&mut self, found: Option<&KeyEntry>) {
        let len = found.map_or(0, |found| found.value.len());
        self.meter.work.record(cost::bytes(len));
    }

    /// The account to which a command adds what it collects.
    pub(crate) fn memory(&self) -> Account {
        self.meter.account(self.store().budget()).clone()
    }

    /// Counts a large reply that is complete, until [`Context::release_replies`]. A value that is larger than the whole
    /// budget, which may have been lowered, can still be read when little else is in flight.
    #[cold]
    pub(crate) fn charge_finished_reply(&self) -> CommandResult {
        let limit = usize::try_from(self.store().limits().inflight_bytes).unwrap_or(usize::MAX);
        Ok(self
            .memory()
            .raise(Usage::Replies, self.out.unsent_len().min(limit))?)
    }

    /// Charges unsent replies to the budget. Returns `false` if they do not fit; their commands can no longer be
    /// failed.
    #[inline]
    pub fn hold_replies(&self) -> bool {
        self.out.unsent_len() <= COUNTED_REPLY_BYTES || self.charge_finished_reply().is_ok()
    }

    /// Charges the unsent replies, and returns whether those of further commands may be added. Pipelines leave half of
    /// the budget to replies that cannot be sent in parts, so slow readers get no error and cause none.
    #[inline]
    pub fn may_buffer_replies(&self) -> bool {
        self.out.unsent_len() <= UNCOUNTED_BUFFER_BYTES / 2
            || (self.hold_replies() && self.store().budget().fits_in_half(0))
    }

    /// Releases the memory of replies that were sent.
    #[inline]
    pub fn release_replies(&self) {
        self.meter.release(Usage::Replies);
    }

    /// Counts the buffered replies against the budget. Call it in loops that write values of any size.
    #[inline]
    pub fn charge_replies(&self) -> CommandResult {
        match self.out.unsent_len() {
            ..=COUNTED_REPLY_BYTES => Ok(()),
            bytes => Ok(self.memory().raise(Usage::Replies, bytes)?),
        }
    }
}
