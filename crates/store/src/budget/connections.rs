//! Bounds the memory of busy connections, so that a small server can have thousands of connections.
//!
//! The first connections are *resident*: they keep their buffers, and never wait. Any other frees its buffers when it
//! is idle, and waits for a *turn* when input arrives. The input stays in its socket meanwhile.
//!
//! An HTTP/2 connection cannot free its buffers. So more of those are resident, and the others close when idle.
//!
//! A connection gives its turn back if it stalls, blocks or watches, so that no client can keep others waiting.

use std::sync::Arc;

use firn_replica::transport::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// For this much of the limit, there is one resident connection and one turn of each kind.
const LIMIT_BYTES_PER_PLACE: usize = 64 << 10;
const RESIDENT_HTTP2_PER_PLACE: usize = 2;

/// Reads have turns of their own, so that they do not wait for a slow disk.
#[derive(Clone, Copy, Debug)]
pub enum TurnKind {
    /// The request is known to only read.
    Read,
    /// It may write.
    Write,
    /// Any requests of an HTTP/2 connection.
    Http2,
}

/// The places of resident connections, and the turns of the others.
#[derive(Debug)]
pub struct Connections {
    resident: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
    resident_http2: Arc<Semaphore>,
    http2: Arc<Semaphore>,
}

impl Connections {
    pub(super) fn new(limit_bytes: usize) -> Self {
        let count = limit_bytes / LIMIT_BYTES_PER_PLACE;
        let places = || Arc::new(Semaphore::new(count));
        Self {
            resident: places(),
            reads: places(),
            writes: places(),
            resident_http2: Arc::new(Semaphore::new(RESIDENT_HTTP2_PER_PLACE * count)),
            http2: places(),
        }
    }

    /// Makes a connection resident, if there is room.
    pub fn try_resident(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.resident).try_acquire_owned().ok()
    }

    /// The same for an HTTP/2 connection.
    pub fn try_resident_http2(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.resident_http2).try_acquire_owned().ok()
    }

    /// Waits for a turn, in the order of arrival. The result is always `Some`.
    pub fn turn(&self, kind: TurnKind) -> BoxFuture<'static, Option<OwnedSemaphorePermit>> {
        let turns = Arc::clone(match kind {
            TurnKind::Read => &self.reads,
            TurnKind::Write => &self.writes,
            TurnKind::Http2 => &self.http2,
        });
        Box::pin(async move { turns.acquire_owned().await.ok() })
    }
}
