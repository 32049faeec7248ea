//! How far the changefeed has been turned into invalidations, and the connections that wait for that.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

/// The progress of the task that follows the changefeed.
#[derive(Debug, Default)]
pub struct Progress {
    /// No invalidation is outstanding for the changes up to this version.
    sent: watch::Sender<u64>,
    /// The version up to which invalidations are sent or on their way.
    sending: AtomicU64,
}

impl Progress {
    pub(crate) fn has_reached(&self, version: u64) -> bool {
        *self.sent.borrow() >= version
    }

    /// Resolves when the invalidations up to `version` are sent.
    pub(crate) async fn reach(&self, version: u64) {
        // Cannot fail: `self` owns the sender.
        let _ = self
            .sent
            .subscribe()
            .wait_for(|sent| *sent >= version)
            .await;
    }

    /// The version up to which invalidations are sent or on their way.
    pub(crate) fn sending(&self) -> u64 {
        self.sending.load(Ordering::SeqCst)
    }

    pub(super) fn begin_sending(&self, version: u64) {
        self.sending.store(version, Ordering::SeqCst);
    }

    /// Records that the invalidations up to `version` were sent.
    pub(super) fn advance(&self, version: u64) {
        self.sent.send_modify(|sent| *sent = version.max(*sent));
    }

    /// Starts over when the first client begins to track. It has cached nothing up to `version`.
    pub(super) fn restart(&self, version: u64) {
        self.sent.send_replace(version);
    }
}
