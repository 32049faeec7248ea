//! The wait that a blocking command declares.

use std::time::Duration;

use crate::redis::args::ArgBuffer;

/// What a blocking command does with the data that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitKind {
    /// Takes elements of a list or sorted set.
    Pop,
    /// Moves an element to another list.
    Move,
    /// Reads a stream.
    Read,
    /// Reads a stream as a consumer of a group.
    ReadGroup,
}

/// The parsed wait of a blocking command.
#[derive(Debug)]
pub struct WaitSpec {
    pub(crate) kind: WaitKind,
    pub(crate) keys: Vec<Vec<u8>>,
    /// [`Duration::MAX`] if the wait has no timeout.
    pub timeout: Duration,
    /// The arguments for later runs, if they differ: `XREAD` replaces each `$` by the stream's last ID.
    pub retry_with: Option<ArgBuffer>,
}
