//! The methods through which commands use the meter.

use crate::budget::{Account, UNCOUNTED_BYTES, Usage};
use crate::redis::context::{Context, KeyEntry};
use crate::redis::error::CommandResult;
use crate::redis::meter::cost;

impl Context {
    /// Counts work that the command is about to do, in nanoseconds. Stops the command, to be rerun on the blocking
    /// pool, if it is too much for an event loop.
    #[inline]
    pub(crate) fn spend(&mut self, nanos: usize) -> CommandResult {
        self.meter.work.spend(nanos, self.may_block)
    }

    /// Counts the bytes of a value that was read. The next [`Context::spend`] acts on them.
    #[inline]
    pub(crate) fn record_read(&mut self, found: Option<&KeyEntry>) {
        let len = found.map_or(0, |found| found.value.len());
        self.meter.work.record(cost::bytes(len));
    }

    /// The account to which a command adds what it collects.
    pub(crate) fn memory(&self) -> Account {
        self.meter.account(self.service().budget()).clone()
    }

    /// Counts the buffered replies against the budget. Call it in loops that write values of any size.
    #[inline]
    pub(crate) fn charge_replies(&self) -> CommandResult {
        match self.out.unsent_len() {
            ..=UNCOUNTED_BYTES => Ok(()),
            bytes => Ok(self.memory().raise(Usage::Replies, bytes)?),
        }
    }
}
