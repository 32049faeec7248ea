//! Runs a batch of the key/value API in the context of a job, which keeps the indexes of its documents.

use firn_kv::Transaction;
use firn_kv::batch::KvBatch;
use firn_kv::batch::run::{Applied, Host};
use firn_replica::wire::Wire;

use crate::context::Context;
use crate::error::{CommandError, CommandResult};

impl Host for Context {
    fn txn(&mut self) -> &mut Transaction {
        &mut self.txn
    }

    fn index_writes(&mut self) -> CommandResult {
        self.update_indexes()
    }

    fn require_document_writes(&self) -> CommandResult {
        Ok(self
            .commands
            .require_equivalent(self.caller(), "firn.setjson")?)
    }
}

impl Context {
    /// Runs a batch, and returns its [write indexes](Applied::write_indexes). What it has found becomes the reply, in
    /// the form in which that is stored and sent between nodes.
    pub(super) fn run_batch(
        &mut self,
        batch: &KvBatch,
    ) -> Result<Vec<Option<usize>>, CommandError> {
        let mut applied = Applied::default();
        self.run_without_command(&mut |context| {
            applied = batch.run(context)?;
            for found in applied.found.drain(..) {
                found.put(&mut context.out.bytes);
            }
            context.charge_replies()
        })?;
        Ok(applied.write_indexes)
    }
}
