//! What a database and the owner of its external log tell each other about their disk.

/// What an external log needs of the disk, and what it may give back.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogSpace {
    /// The size of the log's next segment.
    pub segment_bytes: u64,
    /// Whether the owner is about to free a part of the log. The disk does not count as full until it has.
    pub is_shrinking: bool,
}

/// How much the owner of an external log may still admit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Headroom {
    /// No puts fit, and no more space can be freed.
    Full,
    /// Puts should wait, because room is being made. The disk is full if that fails.
    Pending,
    /// Puts fit.
    Left {
        /// Their total size.
        bytes: u64,
        /// Puts of this total size fit whenever any do.
        margin_bytes: u64,
        /// A put of up to this size that does not fit should wait, because room is being made.
        awaited_bytes: u64,
    },
}
