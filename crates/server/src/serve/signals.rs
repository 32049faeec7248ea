//! SIGTERM and SIGINT request a shutdown.

use firn_common::tasks;
use tokio::signal::unix::{SignalKind, signal};

use crate::telemetry::logging;

/// Resolves on the first SIGTERM or SIGINT. A second signal then exits the process at once, with the exit code 128 plus
/// the signal number.
pub async fn termination() {
    let kinds = [SignalKind::terminate(), SignalKind::interrupt()];
    let (Ok(mut terminate), Ok(mut interrupt)) = (signal(kinds[0]), signal(kinds[1])) else {
        // Without handlers, the signals keep their default action.
        return std::future::pending().await;
    };
    // Reuse the streams for both signals, so that a second one right after the first is not lost.
    let mut next = async move || {
        tokio::select! {
            _ = terminate.recv() => kinds[0].as_raw_value(),
            _ = interrupt.recv() => kinds[1].as_raw_value(),
        }
    };
    let first = next().await;
    tracing::info!(
        signal = first,
        "shutting down; send the signal again to exit immediately"
    );
    tasks::spawn(async move {
        let second = next().await;
        tracing::warn!("exiting immediately");
        logging::flush();
        std::process::exit(128 + second);
    });
}
