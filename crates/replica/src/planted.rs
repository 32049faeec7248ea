//! Deliberate bugs that test the simulator, which must detect each of them. They exist only with the `planted-bugs`
//! feature, and only in a thread that enables one. Without the feature [`is`] is constantly false and the compiler
//! removes them.

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Entries are reported as durable before they are synced.
    EarlyAck,
    /// A vote is granted without being persisted.
    LostVote,
    /// The engine flushes without waiting for the log to be durable.
    FlushAhead,
    /// The leader treats its lease as valid regardless of age.
    StaleLease,
    /// A linearizable read skips the quorum check of leadership.
    LocalRead,
    /// Truncating a conflicting log tail keeps one entry too many.
    WrongTruncate,
    /// The first entry after startup is applied twice.
    DoubleApply,
    /// The state machine keeps the previous membership after a membership change.
    SkippedMembership,
    /// A restarted leader resumes leadership without an election.
    LeaderRestore,
    /// The node switches to a snapshot before all its files are in place.
    HalfInstall,
    /// A write is forwarded to the leader twice.
    TwiceForwarded,
    /// Entries that no snapshot covers are purged.
    EagerPurge,
    /// A log truncation is not persisted.
    UnloggedTruncate,
    /// The node that receives a write computes its expiry time from the local wall clock.
    WallClockExpiry,
    /// The leader assumes that a follower still has a log tail that it has lost.
    IgnoredLogLoss,
    /// A node whose disk was full once rejects puts forever.
    StuckDiskFull,
    /// The cluster is upgraded without checking which builds the other nodes run.
    BlindUpgrade,
    /// A retried optimistic transaction commits without validating its read set.
    DroppedCondition,
    /// Only the first key of a transaction's write set is written.
    HalfTransaction,
    /// A forwarded request runs without the original caller's permission checks.
    UnrestrictedCaller,
    /// The jobs of a group get their results before the group's batch commits.
    EarlyReply,
    /// The write set of a failed attempt is kept for the next attempt.
    KeptWriteSet,
    /// A job without writes keeps a result that it read from uncommitted writes, even if their batch fails.
    DirtyRead,
    /// A command's error is returned without validating the reads that caused it.
    UnvalidatedError,
    /// The cached reply of a forwarded request is ignored, so a retry applies the request again.
    SkippedDedup,
}

impl Bug {
    /// Every variant.
    pub const ALL: [Self; 25] = [
        Self::EarlyAck,
        Self::LostVote,
        Self::FlushAhead,
        Self::StaleLease,
        Self::LocalRead,
        Self::WrongTruncate,
        Self::DoubleApply,
        Self::SkippedMembership,
        Self::LeaderRestore,
        Self::HalfInstall,
        Self::TwiceForwarded,
        Self::EagerPurge,
        Self::UnloggedTruncate,
        Self::WallClockExpiry,
        Self::IgnoredLogLoss,
        Self::StuckDiskFull,
        Self::BlindUpgrade,
        Self::DroppedCondition,
        Self::HalfTransaction,
        Self::UnrestrictedCaller,
        Self::EarlyReply,
        Self::KeptWriteSet,
        Self::DirtyRead,
        Self::UnvalidatedError,
        Self::SkippedDedup,
    ];
}

#[cfg(feature = "planted-bugs")]
mod switch {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Whether `bug` is enabled in this thread.
    pub fn is(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Enables `bug` in this thread, replacing any other. `None` disables all bugs.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }
}

#[cfg(feature = "planted-bugs")]
pub use switch::{is, plant};

/// Always false, because the `planted-bugs` feature is off.
#[cfg(not(feature = "planted-bugs"))]
pub const fn is(_: Bug) -> bool {
    false
}
