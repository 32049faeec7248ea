//! Shutdown phases, observed by every task that must end with the server.

use tokio::sync::watch;

/// The server's shutdown phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Serving,
    Draining,
    Aborting,
}

pub(crate) async fn reached(current: &mut watch::Receiver<Phase>, phase: Phase) {
    // A dropped sender means that the server has stopped.
    let _ = current.wait_for(|current| *current >= phase).await;
}
