//! Turns the changefeed into invalidations for tracking clients.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::Change;
use firn_service::Caller;
use firn_service::error::Result;
use firn_service::redis::databases::database_of;
use firn_service::request::watch::{ChangeRef, Sink, WatchQuery};
use tokio::sync::watch::Receiver;

use crate::drain::{Phase, reached};
use crate::resp::shared::Shared;
use crate::resp::tracking::table::Key;

/// Interval between checks for expired keys.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
struct Changes {
    keys: Vec<(Key, u64)>,
    /// A range or a namespace was deleted, so all keys are invalidated.
    is_all: bool,
    bytes: usize,
}

impl Sink for Changes {
    fn wants_values(&self) -> bool {
        false
    }

    fn change(&mut self, change: ChangeRef<'_>) -> Result<()> {
        let Some(db) = database_of(change.namespace) else {
            return Ok(());
        };
        match change.change {
            Change::Put { key, .. } | Change::Delete { key } => {
                self.keys.push(((db, key.to_vec()), change.version));
                self.bytes += key.len();
            }
            Change::DeleteRange { .. } | Change::DropNamespace => self.is_all = true,
        }
        self.bytes += 64;
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.bytes
    }
}

/// Follows the changefeed and sends invalidations until no client is tracking.
async fn follow(shared: &Shared, from: u64) -> Result<()> {
    let service = shared.core.serve(Caller::UNRESTRICTED);
    let query = WatchQuery {
        from: Some(from),
        ..WatchQuery::default()
    };
    let mut feed = service.watch(query, Changes::default()).await?;
    while shared.trackers.from().is_some() {
        let (returned_feed, is_caught_up) = service
            .blocking(move || {
                let is_caught_up = feed.fill(CHUNK_BYTES)?;
                Ok((feed, is_caught_up))
            })
            .await?;
        feed = returned_feed;
        let changes = std::mem::take(&mut feed.sink);
        if changes.is_all {
            shared.trackers.invalidate_all(None);
        }
        let now_ms = shared.core.time_ms();
        shared.trackers.changed(&changes.keys, now_ms);
        if is_caught_up {
            tokio::select! {
                () = feed.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
    Ok(())
}

/// The background task that sends invalidations until shutdown.
pub(crate) async fn run(shared: Arc<Shared>, mut phase: Receiver<Phase>) {
    let work = async {
        loop {
            let Some(from) = shared.trackers.from() else {
                shared.trackers.tracking_enabled.notified().await;
                continue;
            };
            if let Err(error) = follow(&shared, from).await {
                tracing::debug!(%error.detail, "changefeed failed; invalidating all client caches");
                tokio::time::sleep(POLL_INTERVAL).await;
                let next = shared.core.engine_stats().last_seqno.0 + 1;
                shared.trackers.invalidate_all(Some(next));
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = reached(&mut phase, Phase::Draining) => {}
    }
}
