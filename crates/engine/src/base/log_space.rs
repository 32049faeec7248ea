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
        /// One put of up to this size may be admitted even if it is larger than `bytes`. It then borrows from the part
        /// of the reserve that is for deletes, and leaves the part for compactions alone.
        last_put_bytes: u64,
    },
}
