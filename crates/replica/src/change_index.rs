//! Makes the Raft log readable as a changefeed, so that a watch can resume after a restart or far behind.
//!
//! The log has the keys and values, but not which writes succeeded, their versions, or the names of their namespaces.
//! The index adds these, in about 15 bytes for a write. Applying an entry appends them to a `frame` in memory. Each
//! flush of the engine first saves the frames of its entries as one `file`.
//!
//! # Invariants
//!
//! * The frames have consecutive versions, up to the last that was applied. Whatever precedes a gap, a purged entry or
//!   damage is forgotten, and a watch that needs it is told that its version is too old.
//! * A frame ends where the memtables are rotated, so the saved frames end exactly where a start replays the log.
//! * No failure of the index fails a write, a flush or a start. The lock of the frames is never held during I/O.
//! * The frames cover `changefeed_bytes` and at most one frame more. They hold back a purge within the limits of
//!   `log_retention`.
//!
//! # After a crash
//!
//! A start keeps the frames that lead up to the flushed version without a gap, and replaying the log adds the others
//! again. That rule also discards a torn file, the file of an unfinished flush, and the files from before an installed
//! snapshot or before a run of a release that has no index.

mod file;
mod frame;

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_engine::feed::{Committed, FeedLimit};
use firn_engine::state_machine::apply::EntryWriter;
use firn_engine::{Options, SeqNo};
use firn_io::fs::Fs;
use firn_io::fs::scratch::ScratchDir;
use parking_lot::Mutex;

use self::file::{Files, Location};
use self::frame::{FrameBuilder, Indexed, Summary};
use crate::command::Command;
use crate::data_dir::DataDir;
use crate::error::Error;
use crate::log_store::LogStore;
use crate::types::{LogId, Payload};

/// A frame is ended once its body and the writes of its log entries total this many bytes.
const FRAME_BYTES: usize = 256 << 10;
/// A read stops after the log entry with which its records reach this many bytes.
const READ_BYTES: usize = 256 << 10;
/// The last frame of a file counts as at least this many bytes, one disk block, toward the retention limit. That bounds
/// the number of files.
const MIN_FILE_BYTES: u64 = 4 << 10;

#[derive(Clone, Debug)]
enum Body {
    Unsaved(Bytes),
    Saved(Location),
}

#[derive(Clone, Debug)]
struct Frame {
    summary: Summary,
    body: Body,
}

#[derive(Debug, Default)]
struct Frames {
    /// The frames that take no more records, oldest first.
    ended: VecDeque<Frame>,
    /// The sum of [`Summary::change_bytes`] over the ended frames.
    change_bytes: u64,
    /// The frame that is being filled, and the bytes of the writes that were applied since it began.
    open: FrameBuilder,
    open_write_bytes: usize,
    /// Whether some file may hold only forgotten frames, and so can be removed.
    has_unused_files: bool,
    /// The last failure, until it is reported.
    failure: Option<String>,
}

impl Frames {
    fn end_open_frame(&mut self, min_bytes: u64, limit_bytes: u64) {
        self.open_write_bytes = 0;
        if self.open.body.is_empty() {
            return;
        }
        let following = FrameBuilder::new(self.open.summary.next);
        let FrameBuilder {
            mut summary, body, ..
        } = std::mem::replace(&mut self.open, following);
        summary.change_bytes = summary.change_bytes.max(body.len() as u64).max(min_bytes);
        self.change_bytes += summary.change_bytes;
        let body = Body::Unsaved(body.into_boxed_slice().into());
        self.ended.push_back(Frame { summary, body });
        self.limit_to(limit_bytes);
    }

    fn limit_to(&mut self, limit_bytes: u64) {
        while let Some(oldest) = self.ended.front()
            && self.change_bytes - oldest.summary.change_bytes >= limit_bytes
        {
            self.forget_oldest();
        }
    }

    fn forget_while(&mut self, is_obsolete: &dyn Fn(&Summary) -> bool) {
        while self
            .ended
            .front()
            .is_some_and(|it| is_obsolete(&it.summary))
        {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.ended.pop_front() {
            self.change_bytes -= oldest.summary.change_bytes;
            self.has_unused_files |= matches!(oldest.body, Body::Saved(_));
        }
    }

    /// Forgets all frames. The next record has the version `next`.
    fn restart_at(&mut self, next: u64) {
        self.forget_while(&|_| true);
        self.open = FrameBuilder::new(next);
    }

    fn oldest(&self) -> u64 {
        self.ended
            .front()
            .map_or(self.open.summary.first, |it| it.summary.first)
    }

    fn find(&self, version: u64) -> Option<Frame> {
        if !(self.oldest()..self.open.summary.next).contains(&version) {
            return None;
        }
        let at = self.ended.partition_point(|it| it.summary.next <= version);
        Some(self.ended.get(at).cloned().unwrap_or_else(|| Frame {
            summary: self.open.summary,
            body: Body::Unsaved(Bytes::copy_from_slice(&self.open.body)),
        }))
    }
}

#[derive(Debug)]
enum Directory {
    /// The directory does not exist yet. The first save creates it.
    Missing,
    Open(ScratchDir),
    Closed,
}

/// The result of [`ChangeIndex::trim`], which the caller must act on.
#[derive(Debug, Default)]
pub(crate) struct Trimmed {
    /// The first log entry that the ended frames need.
    pub(crate) first_index: Option<u64>,
    /// Whether [`ChangeIndex::remove_unused_files`] is due.
    pub(crate) has_unused_files: bool,
    /// A failure since the last call.
    pub(crate) failure: Option<String>,
}

/// The index of a node's retained changes.
#[derive(Debug)]
pub(crate) struct ChangeIndex {
    log: LogStore,
    files: Files,
    path: PathBuf,
    limit_bytes: u64,
    /// Locked while files are written or removed.
    directory: Mutex<Directory>,
    frames: Mutex<Frames>,
}

impl ChangeIndex {
    /// Loads the frames that lead up to `flushed`, the last version in the engine's files. Blocks.
    pub(crate) fn open(
        fs: &Arc<dyn Fs>,
        data_dir: &DataDir,
        options: &Options,
        log: LogStore,
        flushed: SeqNo,
    ) -> Self {
        let index = Self {
            log,
            files: Files {
                fs: Arc::clone(fs),
                incarnation: data_dir.incarnation(),
            },
            path: data_dir.change_index_dir(),
            limit_bytes: options.changefeed_bytes,
            directory: Mutex::new(Directory::Missing),
            frames: Mutex::default(),
        };
        index.restart_after(flushed);
        index.report(index.load());
        index.remove_unused_files();
        index
    }

    fn load(&self) -> firn_io::Result<()> {
        let fs = &self.files.fs;
        if !fs.exists(&self.path)? {
            return Ok(());
        }
        let scratch = ScratchDir::resume(fs, &self.path)?;
        let dir = scratch.path();
        *self.directory.lock() = Directory::Open(scratch);
        let mut saved = Vec::new();
        for file in fs.list(&dir)? {
            saved.extend(
                self.files
                    .read_table(&dir.join(file.name))
                    .unwrap_or_default(),
            );
        }
        let purged = self.purged_index();
        let mut frames = self.frames.lock();
        for (summary, location) in saved.into_iter().rev() {
            if summary.next == frames.oldest() && Some(summary.first_index) > purged {
                let body = Body::Saved(location);
                frames.change_bytes += summary.change_bytes;
                frames.ended.push_front(Frame { summary, body });
            }
        }
        frames.limit_to(self.limit_bytes);
        Ok(())
    }

    fn purged_index(&self) -> Option<u64> {
        self.log.bounds().0.map(|id| id.index)
    }

    fn report(&self, result: firn_io::Result<()>) {
        if let Err(error) = result {
            let failure = format!("watches may be unable to resume on this node: {error}");
            self.frames.lock().failure = Some(failure);
        }
    }

    /// Forgets all changes, because the state was replaced by one that ends with the version `last`.
    pub(crate) fn restart_after(&self, last: SeqNo) {
        self.frames.lock().restart_at(last.0 + 1);
    }

    /// Adds the changefeed records of a log entry. `record_counts[i]` is the number of records that the entry had
    /// produced after `writes[i]`.
    pub(crate) fn add(
        &self,
        id: LogId,
        entry: &EntryWriter<'_>,
        writes: &[&[u8]],
        record_counts: &[usize],
    ) {
        let records = entry.records();
        let frames = &mut *self.frames.lock();
        if let Some(record) = records.first() {
            if record.first.0 != frames.open.summary.next {
                frames.restart_at(record.first.0);
            }
            frames.open.begin_entry(id, entry.time_ms());
        }
        let mut added = 0;
        for (number, (write, &count)) in writes.iter().zip(record_counts).enumerate() {
            for record in &records[added..count] {
                if entry.is_copy(record) {
                    frames.open.add_copy(record);
                } else {
                    frames.open.add_record(record, number, write);
                }
            }
            added = count;
            frames.open_write_bytes += write.len();
        }
        if frames.open_write_bytes + frames.open.body.len() >= FRAME_BYTES {
            frames.end_open_frame(0, self.limit_bytes);
        }
    }

    /// Ends the open frame. Call it when the memtables are rotated.
    pub(crate) fn rotate(&self) {
        self.frames
            .lock()
            .end_open_frame(MIN_FILE_BYTES, self.limit_bytes);
    }

    /// Saves the ended frames that begin at or before the log entry `index`. If that fails, the next call saves them.
    /// Blocks.
    pub(crate) fn save(&self, index: u64) {
        let saved = self.try_save(index);
        self.frames.lock().has_unused_files |= saved.is_err();
        self.report(saved);
    }

    fn try_save(&self, index: u64) -> firn_io::Result<()> {
        let mut directory = self.directory.lock();
        let mut unsaved = Vec::new();
        for frame in &self.frames.lock().ended {
            if let Body::Unsaved(body) = &frame.body
                && frame.summary.first_index <= index
            {
                unsaved.push((frame.summary, body.clone()));
            }
        }
        if unsaved.is_empty() {
            return Ok(());
        }
        if matches!(*directory, Directory::Missing) {
            *directory = Directory::Open(ScratchDir::resume(&self.files.fs, &self.path)?);
        }
        let Directory::Open(scratch) = &*directory else {
            return Ok(());
        };
        let saved = self.files.write(&scratch.path(), &unsaved)?;
        let mut frames = self.frames.lock();
        for (summary, location) in saved {
            match frames
                .ended
                .binary_search_by_key(&summary.first, |it| it.summary.first)
            {
                Ok(at) => frames.ended[at].body = Body::Saved(location),
                Err(_) => frames.has_unused_files = true,
            }
        }
        Ok(())
    }

    /// Forgets the frames that exceed `limit` at the cluster time `now_ms`, or whose entries are purged. Does not
    /// block.
    pub(crate) fn trim(&self, now_ms: u64, limit: FeedLimit) -> Trimmed {
        let purged = self.purged_index();
        let mut frames = self.frames.lock();
        frames.forget_while(&|summary| {
            let age = Duration::from_millis(now_ms.saturating_sub(summary.time_ms));
            age > limit.age || Some(summary.first_index) <= purged
        });
        frames.limit_to(limit.bytes);
        Trimmed {
            first_index: frames.ended.front().map(|it| it.summary.first_index),
            has_unused_files: std::mem::take(&mut frames.has_unused_files),
            failure: frames.failure.take(),
        }
    }

    /// Removes the files that hold no retained frame. Blocks.
    pub(crate) fn remove_unused_files(&self) {
        self.report(self.try_remove_unused_files());
    }

    fn try_remove_unused_files(&self) -> firn_io::Result<()> {
        let directory = self.directory.lock();
        let Directory::Open(scratch) = &*directory else {
            return Ok(());
        };
        let mut used = BTreeSet::new();
        for frame in &self.frames.lock().ended {
            if let Body::Saved(location) = &frame.body {
                used.insert(Arc::clone(&location.path));
            }
        }
        for file in self.files.fs.list(&scratch.path())? {
            let path = scratch.path().join(file.name);
            if !used.contains(path.as_path()) {
                self.files.fs.remove_file(&path)?;
            }
        }
        Ok(())
    }

    /// Unlocks the directory. Blocks.
    pub(crate) fn close(&self) {
        *self.directory.lock() = Directory::Closed;
    }

    /// See [`firn_engine::ExternalLog::oldest_change`].
    pub(crate) fn oldest(&self) -> SeqNo {
        SeqNo(self.frames.lock().oldest())
    }

    /// See [`firn_engine::ExternalLog::read_changes`].
    pub(crate) fn read(&self, from: SeqNo, skips_copies: bool) -> firn_io::Result<Vec<Committed>> {
        let Some(frame) = self.frames.lock().find(from.0) else {
            return Ok(Vec::new());
        };
        match self.read_frame(&frame, from, skips_copies) {
            Ok(Some(records)) => return Ok(records),
            Ok(None) => {}
            Err(error) if error.is_not_found() => {}
            Err(error) if error.is_corruption() || error.is_unreadable() => self.report(Err(error)),
            Err(error) => return Err(error),
        }
        // The frame cannot be read. Forget it and all older frames, so that the watch is told that its version is too
        // old. Another node may still have these changes.
        let mut frames = self.frames.lock();
        frames.end_open_frame(0, self.limit_bytes);
        frames.forget_while(&|summary| summary.first <= from.0);
        Ok(Vec::new())
    }

    /// Rebuilds a frame's records from the version `from` on. Returns `None` if the log no longer has the frame's
    /// entries.
    fn read_frame(
        &self,
        frame: &Frame,
        from: SeqNo,
        skips_copies: bool,
    ) -> firn_io::Result<Option<Vec<Committed>>> {
        let malformed =
            || firn_io::Error::corruption(&self.path, 0, "a frame does not match the log");
        let body = match &frame.body {
            Body::Unsaved(body) => body.clone(),
            Body::Saved(location) => self.files.read(location)?,
        };
        let mut wanted = frame::decode(&frame.summary, &body).ok_or_else(malformed)?;
        wanted.retain(|record| record.last >= from);
        if !skips_copies && let Some(at) = wanted.iter().position(Indexed::is_copy) {
            wanted.truncate(at);
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        for of_entry in wanted.chunk_by(|a, b| a.entry == b.entry) {
            let Some(command) = self.read_command(of_entry[0].entry)? else {
                return Ok(None);
            };
            let command = Command::decode(&command).map_err(|_| malformed())?;
            for indexed in of_entry {
                let record = indexed.complete(command.writes()).ok_or_else(malformed)?;
                bytes += record.bytes();
                records.push(record);
            }
            if bytes >= READ_BYTES {
                break;
            }
        }
        Ok(Some(records))
    }

    fn read_command(&self, id: LogId) -> firn_io::Result<Option<Bytes>> {
        let entry = match self.log.entries(id.index, id.index.saturating_add(1), 0) {
            Ok(mut entries) => entries.pop().filter(|entry| entry.id == id),
            Err(Error::Io(error)) => return Err(error),
            Err(error) => return Err(firn_io::Error::corruption(&self.path, 0, error.to_string())),
        };
        Ok(match entry.map(|entry| entry.payload) {
            Some(Payload::Command(command)) => Some(command),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests;
