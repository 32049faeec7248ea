//! The settings of a client's calls. Each clone of a client has its own.

use std::time::Duration;

use tokio::time::Instant;

use crate::key_types::Consistency;

const DEFAULT_DEADLINE: Duration = Duration::from_secs(30);
/// The bounds of the *silence limit*: how long a first attempt may go without a sign of life before it counts as lost.
pub(super) const MIN_SILENCE_LIMIT: Duration = Duration::from_millis(500);
const MAX_SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// The silence limit is at most the call's timeout divided by this.
const SILENCE_DIVISOR: u32 = 3;
/// For the renewal of a lock, the silence limit is also at most the lock's TTL divided by this.
const RENEWAL_SILENCE_DIVISOR: u32 = 20;

/// Why a call is made. Follow-ups and renewals have queues of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    New,
    /// The call continues work that has begun, such as a range scan or a transaction.
    FollowUp,
    /// The call renews a lock that has this TTL.
    Renewal(Duration),
    /// The server may hold the call for `limit`, for a caller that has waited for a lock `since` then. The call does
    /// not queue in the client.
    LockWait {
        since: Instant,
        limit: Duration,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CallSettings {
    /// The timeout of a call, and the idle timeout of a streamed range.
    pub(crate) deadline: Duration,
    /// Whether `deadline` is the default timeout, which does not count the time in a client queue that is making
    /// progress.
    pub(crate) is_patient: bool,
    /// Whether the server may delay writes so that older transactions commit first. False for the writes of a lock,
    /// which could expire during the delay.
    pub(crate) gives_way: bool,
    /// The most retries of a call. `None`, the default, retries until the deadline.
    pub(crate) retries: Option<u32>,
    /// Repeat unconditional writes even without an idempotency key.
    pub(crate) repeat_writes: bool,
    pub(crate) idempotency_keys: bool,
    pub(crate) purpose: Purpose,
    /// The level of gets, multi-gets, ranges and counts.
    pub(crate) consistency: Consistency,
    /// Whether calls create tracing spans.
    pub(crate) is_traced: bool,
}

impl Default for CallSettings {
    fn default() -> Self {
        Self {
            deadline: DEFAULT_DEADLINE,
            is_patient: true,
            gives_way: true,
            retries: None,
            repeat_writes: false,
            idempotency_keys: true,
            purpose: Purpose::New,
            consistency: Consistency::Linearizable,
            is_traced: true,
        }
    }
}

impl CallSettings {
    /// How long a first attempt may go without a response or another sign of life before it counts as lost.
    pub(super) fn silence_limit(&self) -> Duration {
        let mut limit = self.deadline / SILENCE_DIVISOR;
        if let Purpose::Renewal(ttl) = self.purpose {
            limit = limit.min(ttl / RENEWAL_SILENCE_DIVISOR);
        }
        limit = limit.clamp(MIN_SILENCE_LIMIT, MAX_SILENCE_LIMIT);
        if let Purpose::LockWait { limit: wait, .. } = self.purpose {
            limit += wait;
        }
        limit
    }
}
