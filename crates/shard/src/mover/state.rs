//! What a node remembers about moves. A restart loses it, which affects only counts and timing, and
//! makes the copy of a large collection start again.

use std::time::Duration;

use firn_common::{SpanMap, wire_enum};
use firn_replica::shard::ShardId;

use crate::catalog::jobs::MoveProgress;
use crate::mover::stage::Staged;

/// The pause before a batch that an overloaded target has refused is sent again.
pub(super) const OVERLOAD_PAUSE: Duration = Duration::from_millis(20);

/// What a source says about its part of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SourceStatus {
    /// The source has more to move.
    Running,
    /// The source owns nothing of the job's range, and has no outgoing piece.
    Finished,
    /// A piece was not moved. A retry may succeed at once.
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
    /// The monotonic time after which the sending task begins no piece.
    pub(crate) lease_end: Duration,
    /// The monotonic time before which the sending task begins no piece. It enforces the rate limit and pauses.
    pub(crate) not_before: Duration,
    /// How the task ended, until that is reported.
    pub(crate) result: Option<SourceStatus>,
    pub(crate) unreported: MoveProgress,
    /// The size limit of the next piece, in bytes.
    pub(crate) piece_bytes: u64,
    /// The state of large collections. The sending task takes it out while it runs.
    pub(crate) large: LargeCollections,
}

/// What a job has done about the collections above `shards.largest_move`.
#[derive(Debug, Default)]
pub(crate) struct LargeCollections {
    /// The copy in progress.
    pub(super) staged: Option<Staged>,
    /// The last collection whose copy was overtaken by its writes, and how often that has happened.
    pub(super) overtaken: Option<(Vec<u8>, u32)>,
    /// The keys of the collections that cannot move.
    pub(super) left_behind: SpanMap<()>,
    /// Why the first collection in `left_behind` cannot move.
    pub(super) first_reason: Option<String>,
}

/// The scheduler's in-memory state of a job. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Scheduled {
    /// The source and the target, while a task runs the job.
    pub(crate) shards: Option<[ShardId; 2]>,
    /// When a paused job is tried again.
    pub(crate) not_before: Duration,
    /// The progress that has not been saved to the job's catalog row yet.
    pub(crate) unsaved: MoveProgress,
    pub(crate) saved_at: Duration,
    /// Since when every attempt has been interrupted.
    pub(crate) interrupted_since: Option<Duration>,
}

/// Says why this node's shard should take no pieces for now. May block.
#[derive(derive_more::Debug)]
#[debug("MoveGate")]
pub(crate) struct MoveGate(pub(crate) Box<dyn Fn() -> Option<String> + Send + Sync>);
