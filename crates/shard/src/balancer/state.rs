//! What the balancer remembers. A restart loses it, which affects only timing.

use std::collections::BTreeMap;
use std::time::Duration;

use firn_common::{wire_enum, wire_struct};
use firn_replica::shard::ShardId;

/// What the balancer does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Off,
    Counting,
    Moving,
    /// The balancer waits for a move that it has not started.
    Yielding,
    /// The balancer waits for something that may need an operator.
    Blocked,
    Resting,
}

wire_enum!(Activity {
    1 => Off {},
    2 => Counting {},
    3 => Moving {},
    4 => Yielding {},
    5 => Blocked {},
    6 => Resting {},
});

/// An activity with its reason.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    pub(crate) activity: Activity,
    pub(crate) detail: String,
}

wire_struct!(Verdict { activity, detail });

/// What the balancer remembers between its rounds. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Balancing {
    /// The size of this node's shard in its last survey.
    pub(crate) own_bytes: u64,
    /// The result of the last round, with the version of the catalog at its start.
    pub(crate) verdict: Option<(u64, Verdict)>,
    /// Whether the last plan was a move by size.
    pub(crate) is_settling: bool,
    /// Since when each shard has been much busier than another.
    pub(crate) busy_since: BTreeMap<ShardId, Duration>,
    /// The number of the balancer's job, until the balancer has seen that job end.
    pub(crate) last_job: Option<u64>,
    /// Since when that job has been paused.
    pub(crate) paused_since: Option<Duration>,
    /// How many of its jobs have failed in a row.
    pub(crate) failures: u32,
    /// The time until which the balancer starts no job, and the reason.
    pub(crate) pause: Option<(Duration, String)>,
}

impl Balancing {
    /// Forgets what only the leader of the catalog shard knows.
    pub(crate) fn forget(&mut self) {
        *self = Self {
            own_bytes: self.own_bytes,
            ..Self::default()
        };
    }
}
