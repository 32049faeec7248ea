//! Deduplication: a forwarded command is applied once, even if its reply is lost.
//!
//! Each attempt has an [ID](RequestId), which consists of a slot and a sequence number. The leader stores the reply
//! under the slot's key in a system namespace, in the same batch as the command's writes. It first checks that the slot
//! holds neither this number nor a later one, and the batch is conditional on the slot being unchanged.
//!
//! A sender that gets no reply *settles* the attempt, with a transaction that uses only the slot. That transaction
//! either finds the reply, or fills the slot so that the attempt can never be applied. Only then may the sender retry,
//! or report a failure.
//!
//! An entry expires some time after its slot's last use. A write that is not a command has no reply, and [its
//! receipt](firn_replica::receipts) serves the same purpose.

use firn_common::tasks;
use tokio::runtime::Handle;

pub use firn_replica::request_id::{OnCancel, REPLY_NAMESPACE, RequestId, RequestStatus, Slots};

/// The format version from which all nodes support deduplication.
pub const FORMAT_VERSION: u16 = 3;
/// TTL of a cached reply, in milliseconds. It far exceeds any timeout and the time that a request can be in flight.
pub const REPLY_TTL_MS: u64 = 600_000;
/// A larger reply is not cached. After a failover its request has an unknown outcome.
pub const MAX_REPLY_BYTES: usize = 16 << 20;
/// The error text for a request that was applied, but whose reply was not kept.
pub const REPLY_LOST: &str = "the request was applied, but its reply is lost";

/// Runs `settlement` in the background after a request was cancelled, so that an attempt that is still queued on
/// another node is never applied. This is best effort, and the result is ignored.
pub fn withdraw(settlement: impl Future<Output: Send> + Send + 'static) {
    if let Ok(runtime) = Handle::try_current() {
        tasks::spawn_on(&runtime, settlement);
    }
}
