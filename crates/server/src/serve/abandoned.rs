//! Sheds the reads of clients that gave up before their new connection was first served.
//!
//! In a flood, connections wait for the event loops, where the work queue does not see them. Their requests look fresh
//! to it, so it would answer only clients that have left. Each of those connects again, so that state would never end.
//!
//! A client that has closed only its sending half looks the same, and expects a reply. So only a flood sheds anything.

use std::time::Duration;

use firn_replica::cancellation::Cancellation;
use firn_service::budget::TurnKind;
use firn_service::pool::Pool;

use crate::serve::turns::turn_for;

/// Less than the age at which the queue stops a read, because the time before `accept` is unknown.
const MIN_WAIT: Duration = Duration::from_millis(250);

/// Whether the client has left the current connection, which has `waited` since it was accepted.
pub(super) fn has_client_given_up(waited: Duration) -> bool {
    waited >= MIN_WAIT && Cancellation::current().has_client_left()
}

/// Counts the first request of such a client, given its first bytes. Returns whether to close without a reply.
pub(super) fn shed(request: &[u8], pool: &Pool) -> bool {
    if !matches!(turn_for(request), Some(TurnKind::Read)) {
        return false;
    }
    pool.record_departure();
    pool.is_flooded()
}
