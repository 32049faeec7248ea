//! What a command does when it has met an [overdue](firn_store::store::overdue) key.
//!
//! Every read of a user's key records its deadline. A command in a connection's own context then becomes a job. A job
//! rolls its step back, leaves the executor, waits for the horizon and starts again.

use firn_io::work::waiting;
use firn_store::backend::Consistency;
use firn_store::store::overdue::ReadTime;
use firn_store::txn::job::Upkeep;
use tokio::runtime::Handle;

use super::{KeyEntry, Transaction};

impl Transaction {
    /// Records the deadline of a key that the running command has found.
    #[inline]
    pub(super) fn record_deadline(&self, found: Option<&KeyEntry>) {
        let expiry = found.and_then(|found| found.expiry);
        self.first_deadline
            .record(expiry.map(|expiry| expiry.at_ms));
    }

    /// The time by which the running command tells whether a key is overdue.
    pub fn read_time(&self) -> ReadTime {
        match self.store().read_time(Consistency::Linearizable) {
            time @ (ReadTime::EXEMPT | ReadTime::UNKNOWN) => time,
            _ => ReadTime(self.time_ms()),
        }
    }

    /// Whether a command outside a transaction has met an overdue key, so that its reply must not be sent.
    #[inline]
    pub fn has_met_overdue_key(&self) -> bool {
        let deadline_ms = self.first_deadline.get();
        deadline_ms.is_some() && self.write_set.is_none() && self.is_overdue(deadline_ms)
    }

    fn is_overdue(&self, deadline_ms: Option<u64>) -> bool {
        // A single reading of the clock settles the usual case.
        let is_due = self
            .store()
            .overdue_at(deadline_ms, Consistency::Linearizable)
            .is_some();
        let is_stale = self.expired_fields.upkeep == Upkeep::Skipped;
        is_due && !is_stale && self.read_time().is_past(deadline_ms)
    }

    /// Moves the horizon to the time of the running command, if one log entry can do that. Returns whether it is there.
    /// This spares a scan the executor, where it could neither stream its reply nor use a cached count. Blocks.
    pub fn try_to_expire_keys(&self) -> bool {
        let store = self.store();
        let ReadTime(time_ms) = self.read_time();
        // A stepped executor runs blocking work on the thread of the runtime.
        if store.backend.is_overdue(time_ms)
            && !store.parts.exec.is_stepped()
            && let Ok(runtime) = Handle::try_current()
        {
            waiting(|| runtime.block_on(store.backend.expire_up_to(time_ms)));
        }
        store.backend.expiry_horizon_ms() >= time_ms
    }
}
