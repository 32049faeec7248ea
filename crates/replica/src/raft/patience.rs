//! Lets elections finish on disks whose syncs take longer than the election timeout.
//!
//! An election needs several syncs in a row, because each vote is saved before it counts. A node that campaigned again
//! meanwhile would restart it, for ever. So a node does not campaign while it saves a vote, nor for a random multiple
//! of the time that this took. On a sound disk, that is far less than the election timeout.

use std::time::Duration;

use firn_io::Env;
use parking_lot::Mutex;

/// The pause after a vote is at least this multiple of the time that saving it took, and less than the second.
const MIN_PERCENT: u64 = 200;
const MAX_PERCENT: u64 = 500;
/// Saving counts as at most this many election timeouts, because the disk may have stalled just once.
const MAX_SAVE_TIMEOUTS: u32 = 3;

/// Tells whether a node must leave an election time to finish.
#[derive(Debug)]
pub(crate) struct Patience {
    env: Env,
    election_timeout: Duration,
    /// The monotonic time at which the node may campaign again.
    until: Mutex<Duration>,
}

impl Patience {
    pub(crate) fn new(env: Env, election_timeout: Duration) -> Self {
        Self {
            env,
            election_timeout,
            until: Mutex::default(),
        }
    }

    /// Waits for `saved`, which ends when a vote is durable.
    pub(crate) async fn while_saving<T>(&self, saved: impl Future<Output = T>) -> T {
        let began = self.env.clock.monotonic();
        *self.until.lock() = Duration::MAX;
        let result = saved.await;
        let now = self.env.clock.monotonic();
        let took = now.saturating_sub(began);
        let took = took.min(self.election_timeout * MAX_SAVE_TIMEOUTS);
        let percent = MIN_PERCENT + self.env.entropy.next_u64() % (MAX_PERCENT - MIN_PERCENT);
        *self.until.lock() = now + took * percent as u32 / 100;
        result
    }

    /// Whether the node may campaign.
    pub(crate) fn is_over(&self) -> bool {
        self.env.clock.monotonic() >= *self.until.lock()
    }
}
