#![allow(
    unsafe_code,
    reason = "a system call that the standard library does not offer"
)]
//! Finds the sockets whose other end has closed, without reading from them.

use std::os::fd::RawFd;
use std::time::Duration;

/// The event to poll for. On Linux, `POLLRDHUP` reports that the peer has stopped sending, even if unread data remains.
/// Other systems report that as a hangup when polled for input.
#[cfg(target_os = "linux")]
const PEER_CLOSED: libc::c_short = libc::POLLRDHUP;
#[cfg(not(target_os = "linux"))]
const PEER_CLOSED: libc::c_short = libc::POLLIN;
#[cfg(target_os = "linux")]
const CLOSED_EVENTS: libc::c_short = libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR;
#[cfg(not(target_os = "linux"))]
const CLOSED_EVENTS: libc::c_short = libc::POLLHUP | libc::POLLERR;

/// macOS refuses to poll more descriptors than its `OPEN_MAX`.
const MAX_POLLED: usize = 10_240;

/// Returns, for each socket, whether its peer has closed the connection or shut down its sending side. Does not block.
/// A descriptor that is not open counts as connected.
pub fn have_peers_closed(sockets: &[RawFd]) -> Vec<bool> {
    let request = |&fd| libc::pollfd {
        fd,
        events: PEER_CLOSED,
        revents: 0,
    };
    let mut polled: Vec<libc::pollfd> = sockets.iter().map(request).collect();
    for part in polled.chunks_mut(MAX_POLLED) {
        // SAFETY: the pointer and the length are those of a live slice. The call only reads the state of descriptors,
        // so it does no harm if one has been closed or reused. If it fails, no events are set.
        unsafe { libc::poll(part.as_mut_ptr(), part.len() as libc::nfds_t, 0) };
    }
    let is_closed = |it: &libc::pollfd| it.revents & CLOSED_EVENTS != 0;
    polled.iter().map(is_closed).collect()
}

/// The resolution of the kernel's socket timestamps.
pub const KERNEL_TICK: Duration = Duration::from_millis(10);

/// How long ago a TCP socket was last active. The times are accurate to one [`KERNEL_TICK`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastHeard {
    /// The time since data last arrived from the peer, or since the connection was established.
    pub since_data: Duration,
    /// The time since data was last sent to the peer, or since the connection was established.
    pub since_sent: Duration,
    /// The time since the peer closed the connection or shut down its sending side, or `None` if it has not. This is an
    /// underestimate if the peer has acknowledged data since then, and zero after a reset.
    pub since_close: Option<Duration>,
}

impl LastHeard {
    /// How long ago the current request reached the socket. Zero if data was sent since, because the last data received
    /// may then belong to a request that was already answered.
    pub fn unanswered_for(&self) -> Duration {
        if self.since_sent < self.since_data {
            return Duration::ZERO;
        }
        self.since_data
    }
}

/// Returns the kernel's activity times for a TCP socket. Does not block. `None` if they are not available.
#[cfg(target_os = "linux")]
pub fn last_heard(socket: RawFd) -> Option<LastHeard> {
    const TCP_CLOSE: u8 = 7;
    const TCP_CLOSE_WAIT: u8 = 8;
    // SAFETY: the structure consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    let target = (&raw mut info).cast();
    // SAFETY: the pointer and the length are those of a live value. The call only reads the state of the descriptor.
    let status = unsafe {
        libc::getsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            target,
            &raw mut len,
        )
    };
    if status != 0 {
        return None;
    }
    let since_close = match info.tcpi_state {
        // The peer's FIN packet also carries an ACK, so the time of the last ACK approximates the time of the close.
        TCP_CLOSE_WAIT => Some(Duration::from_millis(info.tcpi_last_ack_recv.into())),
        TCP_CLOSE => Some(Duration::ZERO),
        _ => None,
    };
    Some(LastHeard {
        since_data: Duration::from_millis(info.tcpi_last_data_recv.into()),
        since_sent: Duration::from_millis(info.tcpi_last_data_sent.into()),
        since_close,
    })
}

/// Always `None`: this platform does not report the activity times of a TCP socket.
#[cfg(not(target_os = "linux"))]
pub fn last_heard(_socket: RawFd) -> Option<LastHeard> {
    None
}
