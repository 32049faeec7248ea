//! What a connection of a sharded store notes about its reads. It cannot register a key without asking its owner.

use std::collections::HashSet;

/// The state of the current command's registration.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// Whether the invalidations of all shards were sent since the last input arrived.
    pub(crate) has_caught_up: bool,
    /// The keys that were registered for the command. If one has changed since, its invalidation follows the reply.
    pub(crate) registered: HashSet<Vec<u8>>,
}
