//! Knows when the store was last watched, on any node. The server keeps more changes while that is recent.
//!
//! A consumer may resume on any node, and a watch reads all shards. So a node that has had a watch tells all others. It
//! does so again and again, because a node may have been down. A message that is lost only costs retention.

use std::sync::Arc;

use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::Store;
use firn_store::error::Result;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::tagged::Tagged;

call! {
    /// Says that the sender had a watch this long ago.
    pub(crate) struct WatchedCall {
        pub(crate) ago_ms: u64,
    }
    kind: kind::WATCHED,
    reply: (),
    is_repeatable: true,
}

impl Tagged for WatchedCall {
    const TAG: u8 = 0xf1;
}

impl Serve for WatchedCall {
    type Server = Watched;

    async fn serve(self, watched: &Arc<Watched>) -> Result<()> {
        watched.record(watched.now_ms().saturating_sub(self.ago_ms));
        Ok(())
    }
}

/// When watches were last open, in Unix milliseconds by this node's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct LastWatch {
    /// On this node, since it started.
    pub here_ms: Option<u64>,
    /// On any node.
    pub anywhere_ms: Option<u64>,
}

/// Records when the store is watched.
#[derive(Debug)]
pub struct Watched {
    store: Arc<Store>,
    last: Mutex<LastWatch>,
    news: Notify,
}

impl Watched {
    pub(crate) fn new(store: &Arc<Store>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(store),
            last: Mutex::default(),
            news: Notify::new(),
        })
    }

    fn now_ms(&self) -> u64 {
        self.store.clock().unix_ms()
    }

    /// Records that some node had a watch at this time.
    pub fn record(&self, at_ms: u64) {
        let mut last = self.last.lock();
        last.anywhere_ms = last.anywhere_ms.max(Some(at_ms));
        self.news.notify_one();
    }

    /// Records that a client of this node opens a watch.
    pub(crate) fn record_own(&self) {
        let now_ms = self.now_ms();
        self.last.lock().here_ms = Some(now_ms);
        self.record(now_ms);
    }

    /// When watches were last open. One that still is counts as now.
    pub fn last(&self) -> LastWatch {
        let mut last = self.last.lock();
        if self.store.watches.any() {
            last.here_ms = Some(self.now_ms());
            last.anywhere_ms = last.here_ms;
        }
        *last
    }

    /// Resolves once a watch was recorded since the last call.
    pub async fn news(&self) {
        self.news.notified().await;
    }
}
