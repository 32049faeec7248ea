//! The names of the properties. All but [`SUCCESS`] must hold in every state.

/// No key has two owners.
pub const AT_MOST_ONE_OWNER: &str = "a key has at most one owner";
/// No key is without an owner after healing.
pub const OWNER_AT_REST: &str = "every key has an owner at rest";
/// The owner has the last committed value of each key that holds no intent.
pub const NO_WRITE_LOST: &str = "no committed write is lost";
/// All parts of a batch are written, or none.
pub const ATOMIC_BATCHES: &str = "batches are atomic";
/// A client hears "failed" only of a write that never commits, and "done" only of one that has committed.
pub const TRUE_ANSWERS: &str = "answers to writes are true";
/// A condition passes or fails as it would in an unsharded store.
pub const TRUE_CONDITIONS: &str = "conditions are judged on the current value";
/// A get returns a value that its key had while the get ran.
pub const LINEARIZABLE_GETS: &str = "gets are linearizable";
/// A scan returns each key once, with values that the keys had together while the scan ran.
pub const LINEARIZABLE_SCANS: &str = "scans see one instant";
/// Each change of a key has a higher version than the last, on whichever shard.
pub const VERSIONS_GROW: &str = "the versions of a key only grow";
/// A call that is repeated after an unknown outcome runs once.
pub const CALLS_RUN_ONCE: &str = "a call runs at most once";
/// The writes of one connection take effect in the order in which they were sent.
pub const CONNECTION_ORDER: &str = "the writes of a connection stay in order";
/// No intent, record, piece, unowned key or garbage row remains after healing.
pub const NOTHING_LEFT: &str = "nothing is left at rest";
/// Holds in at least one state, so a case cannot pass by refusing everything.
pub const SUCCESS: &str = "all writes and the last move can succeed";
