//! A few places for connections beyond `limits.connections`. A client keeps one just long enough to be refused, unless
//! it is a health probe, a scrape of the metrics or another node.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};

const PLACES: usize = 64;
/// While others wait for a place, a client has this long to send its request.
const MIN_STAY: Duration = Duration::from_millis(50);
/// The time within which a client must have its reply.
const MAX_STAY: Duration = Duration::from_secs(30);

/// The places of one listener.
#[derive(Debug)]
pub(super) struct Reserve {
    places: Arc<Semaphore>,
    is_crowded: watch::Sender<bool>,
}

impl Default for Reserve {
    fn default() -> Self {
        Self {
            places: Arc::new(Semaphore::new(PLACES)),
            is_crowded: watch::Sender::new(false),
        }
    }
}

impl Reserve {
    /// Takes a place, if need be from a client that is silent or has been refused.
    pub(super) async fn take(&self, refusals: Counter) -> Option<Place> {
        if self.places.available_permits() == 0 {
            self.is_crowded.send_replace(true);
        }
        let permit = timeout(2 * MIN_STAY, Arc::clone(&self.places).acquire_owned()).await;
        self.is_crowded.send_if_modified(std::mem::take);
        Some(Place {
            _permit: permit.ok()?.ok()?,
            is_crowded: self.is_crowded.subscribe(),
            is_kept: AtomicBool::new(false),
            refusals,
        })
    }
}

/// The place of one connection.
#[derive(Debug)]
pub(crate) struct Place {
    _permit: OwnedSemaphorePermit,
    is_crowded: watch::Receiver<bool>,
    is_kept: AtomicBool,
    /// Counts the connection when it ends, unless it was served.
    refusals: Counter,
}

impl Drop for Place {
    fn drop(&mut self) {
        if !*self.is_kept.get_mut() {
            self.refusals.inc();
        }
    }
}

impl Place {
    /// Records that the client is being served, so that no other gets its place.
    pub(crate) fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    /// Runs a connection until it ends or loses this place.
    pub(crate) async fn hold_for(self: Arc<Self>, connection: impl Future<Output = ()>) {
        let displaced = async {
            sleep(MIN_STAY).await;
            let _ = self
                .is_crowded
                .clone()
                .wait_for(|is_crowded| *is_crowded)
                .await;
            if self.is_kept.load(Ordering::Relaxed) {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = connection => {}
            _ = timeout(MAX_STAY, displaced) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_clients_make_way_and_a_served_one_stays() {
        let reserve = Reserve::default();
        let served = Arc::new(reserve.take(Counter::default()).await.unwrap());
        served.keep();
        let served = tokio::spawn(served.hold_for(pending()));
        for _ in 0..10 * PLACES {
            let place = Arc::new(reserve.take(Counter::default()).await.unwrap());
            tokio::spawn(place.hold_for(pending()));
        }
        assert!(!served.is_finished());
        served.await.unwrap();
    }
}
