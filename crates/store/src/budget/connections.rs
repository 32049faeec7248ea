//! Bounds the memory of busy connections, so that a small server can have thousands of connections.
//!
//! The first connections are *resident*: they keep their buffers, and never wait. Any other frees its buffers when it
//! is idle, and waits for a *turn* when input arrives. The input stays in its socket meanwhile.
//!
//! A connection gives its turn back if it stalls, blocks or watches, so that no client can keep others waiting.

use std::sync::Arc;

use firn_replica::transport::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// For this much of the limit, there is one resident connection and one turn of each kind.
const LIMIT_BYTES_PER_PLACE: usize = 64 << 10;

/// Reads have turns of their own, so that they do not wait for a slow disk.
#[derive(Clone, Copy, Debug)]
pub enum TurnKind {
    /// The request is known to only read.
    Read,
    /// It may write.
    Write,
}

/// The places of resident connections, and the turns of the others.
#[derive(Debug)]
pub struct Connections {
    resident: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
}

impl Connections {
    pub(super) fn new(limit_bytes: usize) -> Self {
        let places = || Arc::new(Semaphore::new(limit_bytes / LIMIT_BYTES_PER_PLACE));
        Self {
            resident: places(),
            reads: places(),
            writes: places(),
        }
    }

    /// Makes a connection resident, if there is room.
    pub fn try_resident(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.resident).try_acquire_owned().ok()
    }

    /// Waits for a turn, in the order of arrival. The result is always `Some`.
    pub fn turn(&self, kind: TurnKind) -> BoxFuture<'static, Option<OwnedSemaphorePermit>> {
        let turns = Arc::clone(match kind {
            TurnKind::Read => &self.reads,
            TurnKind::Write => &self.writes,
        });
        Box::pin(async move { turns.acquire_owned().await.ok() })
    }
}
