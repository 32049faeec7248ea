//! What a node remembers about moves and the balancer. A restart loses it, which affects only counts and timing.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;
use std::time::Duration;

use firn_replica::shard::ShardId;
use firn_replica::{wire_enum, wire_struct};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::shard::census::Census;

/// Why a job was started. **Stored.**
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Operator,
    Size,
    Load,
}
wire_enum!(Reason { 1 => Operator {}, 2 => Size {}, 3 => Load {} });

impl Reason {
    /// The name that clients see.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Size => "size",
            Self::Load => "load",
        }
    }
}

/// An amount of moved data. **Stored.**
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) pieces: u64,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}
wire_struct!(Progress {
    pieces,
    keys,
    bytes
});

impl Progress {
    pub(crate) fn add(&mut self, other: Self) {
        self.pieces += other.pieces;
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

/// What a source says about its part of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SourceStatus {
    /// It has more to move.
    Running,
    /// It owns nothing of the job's range, and has no outgoing piece.
    Finished,
    /// A piece was not moved. Another try may succeed at once.
    Interrupted { reason: String },
    /// The target cannot take pieces for now.
    Paused { reason: String },
    /// The job cannot continue without the operator.
    Failed { reason: String },
}
wire_enum!(SourceStatus {
    1 => Running {},
    2 => Finished {},
    3 => Interrupted { reason },
    4 => Paused { reason },
    5 => Failed { reason },
});

/// The job for which this node sends pieces, or has last sent some.
#[derive(Debug, Default)]
pub(crate) struct Sending {
    pub(crate) job: u64,
    /// Whether the task that sends the pieces runs.
    pub(crate) is_active: bool,
    /// The monotonic time after which that task begins no piece.
    pub(crate) lease_end: Duration,
    /// The monotonic time before which it begins no piece.
    pub(crate) not_before: Duration,
    /// How the task ended, until that is reported.
    pub(crate) result: Option<SourceStatus>,
    pub(crate) unreported: Progress,
    /// The size of the next piece.
    pub(crate) piece_bytes: u64,
}

/// What the scheduler knows about a job besides its row. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Scheduled {
    /// The source and the target, while a task runs the job.
    pub(crate) shards: Option<[ShardId; 2]>,
    /// When a paused job is tried again.
    pub(crate) not_before: Duration,
    /// The progress that the row lacks.
    pub(crate) unsaved: Progress,
    pub(crate) saved_at: Duration,
    /// Since when every try has been interrupted.
    pub(crate) interrupted_since: Option<Duration>,
}

/// Says why this node's shard should take no pieces for now. May block.
pub(crate) struct MoveGate(pub(crate) Box<dyn Fn() -> Option<String> + Send + Sync>);

impl fmt::Debug for MoveGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MoveGate")
    }
}

/// What the balancer does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Off,
    Counting,
    Moving,
    /// It waits for a move that it has not started.
    Yielding,
    /// It waits for something that may need an operator.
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
    /// The balancer's job, until it has seen the job's end.
    pub(crate) last_job: Option<u64>,
    /// Since when that job has been paused.
    pub(crate) paused_since: Option<Duration>,
    /// How many of its jobs have failed in a row.
    pub(crate) failures: u32,
    /// Until when it starts no job, and why.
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

/// The state of moves in this process.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    pub(crate) sending: Mutex<Sending>,
    pub(crate) sending_ended: Notify,
    /// By job number. Used by the leader of the catalog shard.
    pub(crate) scheduled: Mutex<BTreeMap<u64, Scheduled>>,
    /// Wakes the scheduler.
    pub(crate) jobs_changed: Notify,
    pub(crate) gate: OnceLock<MoveGate>,
    /// Locked during a survey, so only by threads that may block.
    pub(crate) census: Mutex<Census>,
    pub(crate) balancing: Mutex<Balancing>,
}
