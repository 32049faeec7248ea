//! Detects RESP threads that are stuck, so that the server is not reported as ready.
//!
//! The watchdog counts its own ticks and reads no clock, so a pause of the whole process is not mistaken for a stall.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use firn_service::Core;
use tokio::sync::watch;

use crate::drain::{Phase, reached};

const INTERVAL: Duration = Duration::from_millis(500);
/// A thread that misses this many ticks in a row, five seconds, is stuck.
const MAX_MISSED: u32 = 10;

/// Ticks of the watchdog since a thread last ran its event loop.
#[derive(Clone, Debug, Default)]
pub(super) struct Heartbeat(Arc<AtomicU32>);

impl Heartbeat {
    /// Runs as a task of the watched thread, and never returns.
    pub(super) async fn beat(self) {
        loop {
            self.0.store(0, Ordering::Relaxed);
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// Runs on another thread than the watched ones until the server drains.
pub(super) async fn run(core: Core, threads: Vec<Heartbeat>, mut phase: watch::Receiver<Phase>) {
    loop {
        tokio::select! {
            () = reached(&mut phase, Phase::Draining) => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        let missed = threads
            .iter()
            .map(|thread| thread.0.fetch_add(1, Ordering::Relaxed));
        let is_stuck = missed.max().is_some_and(|missed| missed >= MAX_MISSED);
        match (core.is_stuck(), is_stuck) {
            (false, true) => tracing::error!(
                "a RESP thread has been stuck for 5 seconds; the server is not ready"
            ),
            (true, false) => tracing::info!("the RESP threads are running again"),
            _ => {}
        }
        core.set_stuck(is_stuck);
    }
}
