//! Runs a batch of the key/value API as the one step of a job.
//!
//! A batch has no Redis command, database or reply. It uses the job's context only for the transaction, and to keep the
//! secondary indexes of its documents. Its results stay typed, unless they are stored or sent to another node.

use firn_kv::Transaction;
use firn_kv::batch::run::{Applied, Host};
use firn_kv::batch::{Found, KvBatch};
use firn_store::budget::COUNTED_REPLY_BYTES;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, read_or_stop};

impl Host for Context {
    fn txn(&mut self) -> &mut Transaction {
        &mut self.txn
    }

    fn index_writes(&self) {
        self.count_indexed_writes();
    }

    fn require_document_writes(&self) -> CommandResult {
        Ok(self
            .commands
            .require_equivalent(self.caller(), "firn.setjson")?)
    }
}

/// The size of a batch's results, as the limits on replies count it.
pub(super) fn result_bytes(found: &[Found]) -> usize {
    found.iter().map(Found::encoded_len).sum()
}

impl Context {
    /// Runs a batch within the limits on work and memory that one command has.
    pub(super) fn run_batch(&mut self, batch: &KvBatch) -> Result<Applied, CommandError> {
        self.meter.begin_command();
        let mut applied = Applied::default();
        let done = read_or_stop(self.may_block, || {
            self.nested(|context| {
                applied = batch.run(context)?;
                Ok(())
            })
        });
        let value_bytes: usize = applied.found.iter().map(|found| found.value.len()).sum();
        let keeps_reply = done.is_ok() && value_bytes > COUNTED_REPLY_BYTES;
        self.meter.end_command(keeps_reply);
        self.snapshot = None;
        done.map(|()| applied)
    }
}
