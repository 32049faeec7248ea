//! The methods through which commands use the meter.

use crate::budget::{Account, UNCOUNTED_BYTES, Usage};
use crate::redis::context::Context;
use crate::redis::error::CommandResult;

impl Context {
    /// Counts work that the command is about to do, in nanoseconds. Stops the command, to be rerun on the blocking
    /// pool, if it is too much for an event loop.
    #[inline]
    pub(crate) fn spend(&mut self, nanos: usize) -> CommandResult {
        self.meter.work.spend(nanos, self.may_block)
    }

    /// The account to which a command adds what it collects.
    pub(crate) fn memory(&self) -> Account {
        self.meter.account(self.service().budget()).clone()
    }

    /// Counts the buffered replies against the budget. Call it in loops that write values of any size.
    #[inline]
    pub(crate) fn charge_replies(&self) -> CommandResult {
        match self.out.bytes.len() {
            ..=UNCOUNTED_BYTES => Ok(()),
            bytes => Ok(self.memory().raise(Usage::Replies, bytes)?),
        }
    }
}
