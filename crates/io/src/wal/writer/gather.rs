//! The log buffer of group commit: gathers records in memory, so that they reach the file in one write per sync.
//!
//! A record that is acknowledged only after a sync need not be in the kernel before that sync. So it waits in a buffer,
//! and the syncing thread writes the buffer. That saves a system call under the caller's lock. It also keeps the caller
//! away from the file: on a frozen file system every write blocks, even a copy into a mapping.
//!
//! ```text
//! writers   gather A   gather B                  gather C   append D: write(C), write(D)
//! syncer                          write(A B), fsync ...................................... fsync
//! ```
//!
//! # Invariants
//!
//! * The gathered frames are the last ones of the log, and may span segments. Any other write first writes them. So the
//!   files receive frames in order, and a crash of the process loses only a suffix.
//! * Frames are gathered only for segments that exist, and a switch requests a sync. So while the disk is stopped, the
//!   buffer cannot outgrow the current segment and the prepared ones.
//! * A segment whose end frame was gathered is not retired before it is synced, so no write reaches a recycled file.
//! * The syncing thread takes the [`WriteOrder`] lock before it releases `inner`, so no later write can overtake its
//!   write. That matters because it pads the last page with zeros, which would erase a later frame. Other records can
//!   be gathered meanwhile.
//! * The append of a gathered record has already returned success, so a failure to write the record poisons the log.
//!   Records are therefore gathered only on file systems where a write to an allocated block cannot run out of space.

use parking_lot::MutexGuard;

use crate::error::{Error, Result};
use crate::wal::record::Lsn;
use crate::wal::segment::SegmentWriter;
use crate::wal::writer::next::Room;
use crate::wal::writer::{Entry, Inner, Log, MAX_SCRATCH_BYTES, Shared};

/// When the frames of an append reach the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteTime {
    /// Before the append returns.
    Now,
    /// The frames may stay in the log buffer until the next sync or the next immediate write.
    NextSync,
}

/// The log buffer.
#[derive(Debug, Default)]
pub(super) struct Gathered {
    /// Frames of the current segment, which end at the log's position.
    pub(super) frames: Vec<u8>,
    /// The last frames of filled segments, oldest first.
    tails: Vec<Tail>,
    /// Frames were gathered since the last immediate write. They may still be here, or a sync may be writing them.
    pub(super) is_in_use: bool,
    /// The number of the last segment whose end frame was gathered.
    pub(super) last_ended: u32,
}

/// The gathered frames of a filled segment, up to its end frame.
#[derive(Debug)]
struct Tail {
    segment: SegmentWriter,
    offset: u64,
    frames: Vec<u8>,
}

/// The lock that is held while gathered frames are written.
#[derive(Debug, Default)]
pub(super) struct WriteOrder {
    /// The frames that are being written to the current segment. Its memory is reused.
    frames: Vec<u8>,
    /// The error of a failed write of gathered frames. That write left a hole in the file, so all later writes must
    /// fail too.
    failure: Option<Error>,
}

/// A pending write of gathered frames. It holds the `WriteOrder` lock, so that no later write can overtake it.
pub(super) struct GatheredWrite<'a> {
    order: MutexGuard<'a, WriteOrder>,
    tails: Vec<Tail>,
    segment: SegmentWriter,
    offset: u64,
}

impl GatheredWrite<'_> {
    /// Writes the frames. The caller must poison the log if this fails.
    pub(super) fn run(mut self) -> Result<()> {
        if let Some(failure) = &self.order.failure {
            return Err(failure.duplicate());
        }
        let written = self.write();
        self.order.frames.clear();
        if let Err(error) = &written {
            self.order.failure = Some(error.duplicate());
        }
        written
    }

    fn write(&self) -> Result<()> {
        for tail in &self.tails {
            tail.segment.write(tail.offset, &tail.frames)?;
        }
        if self.order.frames.is_empty() {
            return Ok(());
        }
        self.segment.write(self.offset, &self.order.frames)
    }
}

impl Log {
    /// Like [`Log::append_if_ready`], for records that the caller acknowledges only after a sync. The records may stay
    /// in memory until the next sync or ordinary append. Until then they do not survive a crash of the process, and
    /// readers of the files do not see them.
    ///
    /// # Errors
    /// Fails like [`Log::append`].
    #[inline]
    pub fn append_for_sync(&self, entries: &[Entry<'_>], use_reserve: bool) -> Result<Option<Lsn>> {
        self.append_in(Room::Ready, WriteTime::NextSync, entries, use_reserve)
    }

    /// Like [`Log::append_for_sync`], but requests a segment as [`Log::try_append_many`] does. Never waits for the disk
    /// if the file system [overwrites in place](crate::fs::File::overwrites_in_place), unless another append does.
    ///
    /// # Errors
    /// Fails like [`Log::append`].
    #[inline]
    pub fn try_append_for_sync(
        &self,
        entries: &[Entry<'_>],
        use_reserve: bool,
    ) -> Result<Option<Lsn>> {
        self.append_in(Room::Request, WriteTime::NextSync, entries, use_reserve)
    }
}

impl Inner {
    /// Keeps the gathered frames of the current segment for the next write. Call this after the segment's end frame.
    pub(super) fn gather_tail(&mut self) {
        if self.gathered.frames.is_empty() {
            return;
        }
        let tail = Tail {
            segment: self.current.writer(),
            offset: self.pad_gathered(),
            frames: std::mem::take(&mut self.gathered.frames),
        };
        self.gathered.tails.push(tail);
        self.gathered.last_ended = self.current.header.number;
    }

    /// Pads the gathered frames of the current segment for their write, and returns their offset.
    fn pad_gathered(&mut self) -> u64 {
        let frames = &mut self.gathered.frames;
        let offset = self.position - frames.len() as u64;
        let padded_end = self.current.padded_end(offset..self.position);
        frames.resize((padded_end - offset) as usize, 0);
        offset
    }
}

impl Shared {
    /// Empties the log buffer into a pending write, which the caller can run after releasing `inner`. Blocks while an
    /// earlier pending write is unfinished.
    pub(super) fn take_gathered(&self, inner: &mut Inner) -> GatheredWrite<'_> {
        let mut order = self.write_order.lock();
        let offset = inner.pad_gathered();
        let gathered = &mut inner.gathered;
        order.frames.clear();
        std::mem::swap(&mut order.frames, &mut gathered.frames);
        // The buffers stay large only for as long as the writes are.
        if order.frames.len() <= MAX_SCRATCH_BYTES {
            order.frames.shrink_to(MAX_SCRATCH_BYTES);
            gathered.frames.shrink_to(MAX_SCRATCH_BYTES);
        }
        GatheredWrite {
            order,
            tails: std::mem::take(&mut gathered.tails),
            segment: inner.current.writer(),
            offset,
        }
    }

    /// Writes the gathered frames to the files, so that a new write can follow them. A failure poisons the log.
    #[inline]
    pub(super) fn write_gathered(&self, inner: &mut Inner) -> Result<()> {
        if !inner.gathered.is_in_use {
            return Ok(());
        }
        let written = self.take_gathered(inner).run();
        written.map_err(|error| self.fail(inner, error))?;
        inner.gathered.is_in_use = false;
        Ok(())
    }
}
