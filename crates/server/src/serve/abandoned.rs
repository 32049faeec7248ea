//! Recognizes the ranges of clients that gave up before their new connection was first served.
//!
//! In a flood, connections wait for the event loops, where the work queue does not see them. Their requests look fresh
//! to it, so it would answer only clients that have left. Each of those connects again, so that state would never end.
//!
//! A client that has closed only its sending half looks the same, and expects a reply. So only a flood sheds them.

use std::time::Duration;

use firn_replica::cancellation::Cancellation;

/// Less than the age at which the queue stops a read, because the time before `accept` is unknown.
const MIN_WAIT: Duration = Duration::from_millis(250);

/// Whether the client has left the current connection, which has `waited` since it was accepted.
pub(super) fn has_client_given_up(waited: Duration) -> bool {
    waited >= MIN_WAIT && Cancellation::current().has_client_left()
}

/// Whether the whole `input` of a connection is one HTTP/1 request that reads a range.
pub(super) fn is_single_range(input: &[u8]) -> bool {
    let text = str::from_utf8(input).unwrap_or_default();
    let Some((head, "")) = text.split_once("\r\n\r\n") else {
        return false;
    };
    let Some(target) = head.strip_prefix("GET /v1/") else {
        return false;
    };
    let path = target.split(['?', ' ']).next().unwrap_or_default();
    let segments = Vec::from_iter(path.split('/'));
    matches!(segments[..], ["range"] | ["ns", _, "range"])
}
