//! The memory of connections, so that a small server can have thousands of them.
//!
//! An idle connection needs a few kilobytes, and one with a request about [`CONNECTION_BYTES`]. Some connections keep
//! their buffers between requests, which is faster. Any other frees them, and takes the memory again for each request.
//! If there is none, the request waits in its socket. Requests of one class cannot take all of it, so writes that wait
//! for a slow disk do not block reads.
//!
//! | Connections | Memory, as a multiple of `limits.inflight_bytes` | Without room |
//! |---|---|---|
//! | that keep their buffers between requests | 1 | They free them. |
//! | that have a request, and keep no buffers | 1.25 for one user's requests of one kind | The request waits. |
//! | with HTTP/2 | 2, plus 1 for those that are opening or closing | Another connection gets a `GOAWAY`. |
//!
//! Other users and kinds have a third more than the 1.25. A connection that got a `GOAWAY` counts until it has closed,
//! but for at most 5 s. Redis commands below 1 KiB and HTTP/1 probes never wait. A client that stalls, blocks or
//! watches stops counting.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::line::Slots;

/// The buffers of a connection, and the state of a small request.
const CONNECTION_BYTES: usize = 64 << 10;
/// A client that neither sends nor reads for this long must release memory that other connections may be waiting for.
pub const MAX_STALL: Duration = Duration::from_millis(500);

/// The memory of connections.
#[derive(Debug)]
pub struct Connections {
    kept_buffers: Arc<Semaphore>,
    /// For the requests of connections that keep no buffers.
    pub requests: Slots,
    /// For HTTP/2 connections, which free their buffers only by closing.
    pub http2: Slots,
    /// How many HTTP/2 connections may stay open. The remaining slots of `http2` are for connections that are opening
    /// or closing.
    pub max_open_http2: usize,
}

impl Connections {
    pub(super) fn new(limit_bytes: usize) -> Self {
        let count = limit_bytes / CONNECTION_BYTES;
        Self {
            kept_buffers: Arc::new(Semaphore::new(count)),
            requests: Slots::new(count + count / 4),
            http2: Slots::new(3 * count),
            max_open_http2: 2 * count,
        }
    }

    /// The right of a connection to keep its buffers, if there is room.
    pub fn try_keep_buffers(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.kept_buffers).try_acquire_owned().ok()
    }
}
