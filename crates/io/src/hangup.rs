#![allow(
    unsafe_code,
    reason = "a system call that the standard library does not offer"
)]
//! Finds the sockets whose other end has closed, without reading from them.

use std::os::fd::RawFd;

/// Linux reports the end of a peer's input on request, even behind unread data. Other systems report it as a hangup.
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

/// Tells for each socket whether its peer has closed the connection or its sending half. Does not block. A descriptor
/// that is not open counts as connected.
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
