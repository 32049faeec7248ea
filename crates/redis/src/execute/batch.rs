//! Runs a batch of the key/value API in the context of a job, which keeps the indexes of its documents.

use firn_kv::Transaction;
use firn_kv::batch::KvBatch;
use firn_kv::batch::run::Host;
use firn_replica::wire::Wire;

use crate::context::Context;
use crate::error::CommandResult;

impl Host for Context {
    fn txn(&mut self) -> &mut Transaction {
        &mut self.txn
    }

    fn require_document_writes(&self) -> CommandResult {
        Ok(self
            .commands
            .require_equivalent(self.caller(), "firn.setjson")?)
    }
}

impl Context {
    /// Runs a batch. Its results become the reply, in the form in which they are stored and sent between nodes.
    pub(super) fn run_batch(&mut self, batch: &KvBatch) -> CommandResult {
        self.run_without_command(&mut |context| {
            for found in batch.run(context)? {
                found.put(&mut context.out.bytes);
            }
            context.charge_replies()
        })
    }
}
