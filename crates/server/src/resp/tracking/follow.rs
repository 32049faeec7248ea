//! Turns the changefeed into invalidations for tracking clients.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use firn_engine::Change;
use firn_service::Caller;
use firn_service::error::Result;
use firn_service::redis::databases::database_of;
use firn_service::request::watch::{ChangeRef, Sink, WatchQuery};
use tokio::sync::mpsc;
use tokio::sync::watch::Receiver;

use crate::drain::{Phase, reached};
use crate::resp::clients::{Client, ClientMessage};
use crate::resp::shared::Shared;
use crate::resp::tracking::table::Key;
use crate::telemetry::task_health::Task;

/// Interval between checks for expired keys.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 1 << 20;
/// The longest wait for idle connections to send their invalidations.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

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

/// Waits until the idle ones of these clients have sent their invalidations. A client that caches does not send a
/// request before it uses its cache: it only looks whether an invalidation has arrived.
async fn wait_until_sent(clients: Vec<Arc<Client>>) {
    if clients.is_empty() {
        return;
    }
    let (receipt, mut all_dropped) = mpsc::channel(1);
    fence(Ordering::SeqCst);
    for client in clients.iter().filter(|client| client.is_idle()) {
        client.send(ClientMessage::Receipt(receipt.clone()));
    }
    drop(receipt);
    let _ = tokio::time::timeout(SEND_TIMEOUT, all_dropped.recv()).await;
}

/// Follows the changefeed and sends invalidations until no client is tracking.
async fn follow(shared: &Shared, from: u64, task: &Task) -> Result<()> {
    let service = shared.core.serve(Caller::UNRESTRICTED);
    let query = WatchQuery {
        from: Some(from),
        ..WatchQuery::default()
    };
    let mut feed = service.watch(query, Changes::default()).await?;
    let progress = &shared.trackers.progress;
    while shared.trackers.from().is_some() && !shared.core.is_sharded() {
        let (returned_feed, is_caught_up) = service
            .blocking(move || {
                let is_caught_up = feed.fill(CHUNK_BYTES)?;
                Ok((feed, is_caught_up))
            })
            .await?;
        feed = returned_feed;
        let changes = std::mem::take(&mut feed.sink);
        progress.begin_sending(feed.progress());
        let mut clients = match changes.is_all {
            true => shared.trackers.invalidate_all(None),
            false => Vec::new(),
        };
        clients.extend(
            shared
                .trackers
                .changed(&changes.keys, shared.core.time_ms()),
        );
        wait_until_sent(clients).await;
        progress.advance(feed.progress());
        if is_caught_up {
            task.skip();
            tokio::select! {
                () = feed.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
    Ok(())
}

/// The background task that sends invalidations until shutdown.
pub(crate) async fn run(shared: Arc<Shared>, mut phase: Receiver<Phase>, task: Task) {
    let work = async {
        loop {
            let Some(from) = shared.trackers.from() else {
                task.skip();
                shared.trackers.tracking_enabled.notified().await;
                continue;
            };
            if shared.core.is_sharded() {
                // No invalidation would reach these clients. A client empties its cache when its connection closes.
                wait_until_sent(shared.trackers.invalidate_all(None)).await;
                shared.trackers.progress.advance(u64::MAX);
                shared.trackers.close_all();
                tokio::time::sleep(POLL_INTERVAL).await;
            } else if let Err(error) = follow(&shared, from, &task).await {
                task.fail(format_args!(
                    "{}; invalidating all client caches",
                    error.detail
                ));
                tokio::time::sleep(POLL_INTERVAL).await;
                let newest = shared.core.engine().last_seqno().0;
                wait_until_sent(shared.trackers.invalidate_all(Some(newest + 1))).await;
                shared.trackers.progress.advance(newest);
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = reached(&mut phase, Phase::Draining) => {}
    }
    // The connections are about to close, which empties their clients' caches.
    shared.trackers.progress.advance(u64::MAX);
}
