//! Shutdown phases, observed by every task that must end with the server.

use tokio::sync::watch;

/// The server's shutdown phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Serving,
    Draining,
    Aborting,
}

pub(crate) async fn reached(now: &mut watch::Receiver<Phase>, phase: Phase) {
    // A dropped sender means that the server has stopped.
    let _ = now.wait_for(|now| *now >= phase).await;
}
