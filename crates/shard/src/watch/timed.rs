//! Pages of a changefeed with times, for a watch that reports expiry.
//!
//! Expiry writes nothing to the changefeed. So the reader must know whether a write came before or after a key's expiry
//! time, and how far the shard's expiry [horizon](firn_store::backend::expiry) has advanced.

use std::sync::Arc;

use firn_api::code::Code;
use firn_replica::shard::ShardId;
use firn_store::error::Result;

use crate::rpc::message::{Serve, call, kind};
use crate::watch::Watcher;
use crate::watch::changes::{ChangePage, ChangesCall, Mode};

call! {
    /// A [`ChangesCall`] whose reply also has the time of each change, and the horizon before the page was read.
    pub(crate) struct TimedChangesCall {
        call: ChangesCall,
        /// With `Mode::Current`, the shard first expires the keys that are due by this time, in Unix milliseconds.
        due_ms: u64,
    }
    kind: kind::TIMED_CHANGES,
    reply: (ChangePage, (Vec<u64>, u64)),
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for TimedChangesCall {
    type Server = Watcher;

    async fn serve(self, watcher: &Arc<Watcher>) -> Result<Self::Reply> {
        let backend = &watcher.store.backend;
        if matches!(self.call.mode, Mode::Current { .. }) {
            backend.expire_due_keys(self.due_ms).await;
        }
        let horizon_ms = backend.expiry_horizon_ms();
        let mut page = self.call.stored_changes(watcher).await?;
        let times = page
            .changes_mut()
            .map(|change| change.time_ms.0.unwrap_or(0));
        let times = times.collect();
        Ok((page, (times, horizon_ms)))
    }
}

impl Watcher {
    /// Like [`Watcher::fetch_changes`]. The page has times, unless the shard no longer has the changes.
    pub(super) async fn fetch_timed_changes(
        &self,
        shard: ShardId,
        call: ChangesCall,
        due_ms: u64,
    ) -> Result<ChangePage> {
        let timed = TimedChangesCall {
            call: call.clone(),
            due_ms,
        };
        let (mut page, (times, horizon_ms)) = match self.rpc.try_shard(shard, &timed).await {
            Ok((_, reply)) => reply,
            Err(error) if error.code == Code::VersionTooOld => {
                return self.fetch_changes(shard, call).await;
            }
            Err(error) => return Err(error),
        };
        for (change, time_ms) in page.changes_mut().zip(times) {
            change.time_ms.0 = Some(time_ms);
        }
        page.horizon_ms.0 = Some(horizon_ms);
        Ok(page)
    }
}
