//! Deduplication: forwarded commands are applied once, even if their reply is lost.
//!
//! Each try has an [ID](RequestId). The leader stores the reply under the key of the ID's slot in a system namespace,
//! in the same batch as the writes. It first checks that the slot holds neither this number nor a later one, and writes
//! on the condition that the slot is unchanged.
//!
//! A sender that gets no reply *settles* the try, with a transaction that uses only the slot. That either finds the
//! reply, or fills the slot, so that the try can no longer be applied. Only then may the sender try again, or refuse.
//!
//! An entry expires some time after its slot's last use. A write that is not a command has no reply, and
//! [its receipt](firn_replica::receipts) serves the same purpose.

use firn_replica::tasks;
use tokio::runtime::Handle;

pub use firn_replica::request_id::{OnCancel, REPLY_NAMESPACE, RequestId, RequestStatus, Slots};

/// The format version from which all nodes support deduplication.
pub const FORMAT_VERSION: u16 = 3;
/// TTL of a cached reply, in milliseconds. It far exceeds any timeout and the time that a request can be in flight.
pub const REPLY_TTL_MS: u64 = 600_000;
/// A larger reply is not cached. After a failover its request has an unknown outcome.
pub const MAX_REPLY_BYTES: usize = 16 << 20;
/// The detail of the unknown outcome of such a request.
pub const REPLY_LOST: &str = "the request was applied, but its reply is lost";

/// Settles the try of a cancelled request in the background, so that it is dropped if it still waits on another node.
/// Nothing depends on the result.
pub fn withdraw(settlement: impl Future<Output: Send> + Send + 'static) {
    if let Ok(runtime) = Handle::try_current() {
        tasks::spawn_on(&runtime, settlement);
    }
}
