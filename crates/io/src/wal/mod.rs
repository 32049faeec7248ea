//! A segmented log with checksummed frames, group commit, and preallocated, recycled segment files. The engine uses it
//! as its WAL, and a replica as its Raft log.
//!
//! * [`record`]: the frame format, and [`Lsn`], a position in the log.
//! * [`segment`]: segment files, their headers and their life cycle.
//! * [`reader`]: replay, and telling a torn tail from corruption.
//! * [`writer`]: [`Log`], which appends and syncs.
//! * [`lookup`]: random access to records by position.
//! * [`tail`]: reading the log while it is being written.
//!
//! # How a record becomes durable
//!
//! 1. [`Log::append`] frames the record and copies it into the memory mapping of the current segment. It uses a write
//!    system call instead if the record is large, the log is synced often, or files cannot be mapped. The record now
//!    survives a process crash. [`Log::append_for_sync`] leaves the write to step 3, which makes one for all.
//! 2. If the record does not fit, the log first writes an end frame that names the next segment, then switches to that
//!    segment, which was prepared in the background.
//! 3. [`Log::sync_to`] makes the record durable. One thread syncs for all waiters: it captures the end of the log,
//!    syncs the segments filled since the last sync (oldest first) and then the current one, and publishes the
//!    position. Appends continue meanwhile.
//! 4. Every later frame records the synced position. Recovery uses it to tell corruption from a torn tail.
//!
//! # Invariants
//!
//! * After a crash the log is a prefix of the appended records that includes all synced records. Anything else is
//!   reported as corruption and never truncated.
//! * Frames are written only to a segment whose file and name are durable.
//! * A failed write or sync poisons the log: it accepts no further appends or syncs, and a failed sync is never
//!   retried. Running out of disk space or file descriptors does not poison it: that append is rejected, and later
//!   appends try again.
//! * Segment numbers are never reused.
//!
//! # Recovery
//!
//! [`Log::open`] replays the log and then persists the end that it found, so that the next recovery finds the same end:
//!
//! 1. Segments after the end of the log are retired and the directory is synced. A crash here leads to the same end,
//!    because those segments held no evidence of a sync. Segments before [`LogOptions::whole_from`] are retired too. If
//!    replay started after a hole in the segment of that position, filler frames replace the hole. A crash here leaves
//!    the hole, and the caller passes the same position again.
//! 2. Anything after the end that resembles a frame is overwritten with zeros. A crash here leads to the same end.
//! 3. The caller's replay start can be beyond the end, if the log lost records that the caller made durable elsewhere.
//!    A filler frame then extends the log to that position, so that no new record gets a position that the next replay
//!    would skip.
//! 4. Data that no frame records as synced is read, rewritten and synced. A successful read proves only that the data
//!    is in the page cache: after a failed sync in an earlier process, the kernel may consider pages clean that never
//!    reached the disk. For a long run of unsynced segments the rewrite starts during replay, which is safe because it
//!    changes no bytes.
//! 5. Appends continue in the same segment. No step needs additional disk space.

pub mod lookup;
pub mod reader;
pub mod record;
pub mod segment;
pub mod tail;
pub mod writer;

pub use crate::wal::lookup::{Lookup, starts_of};
pub use crate::wal::reader::{Record, ScanReport};
pub use crate::wal::record::{Lsn, MAX_KIND, MAX_PAYLOAD_BYTES};
pub use crate::wal::tail::{Tail, TailError};
pub use crate::wal::writer::{Entry, Log, LogOptions, LogStats, Replayed, SyncListener};

#[cfg(test)]
mod tests;
