//! Limits the number of open SSTables and blob files, since each takes a file descriptor.
//!
//! Each kind gets a fraction of the process's descriptor limit ([`FileLimits`]). Beyond it, idle files are closed and
//! reopened on demand; `descriptors` does that for SSTables. A read in progress keeps its file open, even if that
//! exceeds the limit.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Weak};

use firn_io::fs::{File, OpenMode};
use parking_lot::Mutex;

use crate::base::error::{Error, Result};
use crate::base::filenames;
use crate::core::Core;
use crate::table::blob::{BlobFile, BlobPointer};
use crate::table::file_reader;
use crate::tree::version;
use crate::tree::{BlobSlot, Levels};

/// SSTables may use `1 / TABLE_DIVISOR` of the descriptor limit, and blob files `1 / BLOB_DIVISOR`. The rest is for the
/// WAL, flushes, compactions and other users such as connections.
const TABLE_DIVISOR: u64 = 8;
const BLOB_DIVISOR: u64 = 16;
/// Lower bound on each limit. With a lower limit, files would be reopened constantly.
const MIN_OPEN_FILES: usize = 8;

/// How many files of each kind may be open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileLimits {
    pub(crate) tables: usize,
    pub(crate) blobs: usize,
}

impl FileLimits {
    /// The limits for a process that may open `max_open_files` files; `None` for no limit.
    pub(crate) fn of(max_open_files: Option<u64>) -> Self {
        let share = |divisor| match max_open_files {
            Some(max_files) => usize::try_from(max_files / divisor)
                .unwrap_or(usize::MAX)
                .max(MIN_OPEN_FILES),
            None => usize::MAX,
        };
        Self {
            tables: share(TABLE_DIVISOR),
            blobs: share(BLOB_DIVISOR),
        }
    }
}

impl Default for FileLimits {
    fn default() -> Self {
        Self::of(None)
    }
}

type BlobHandle = version::BlobFile<BlobSlot>;

/// The open blob files, in CLOCK order.
#[derive(Debug, Default)]
pub(crate) struct OpenBlobs {
    ring: Mutex<VecDeque<Weak<BlobHandle>>>,
}

impl OpenBlobs {
    /// Adds a file and closes others until at most `max_files` are open. Recently read files get a second chance.
    fn add(&self, file: &Arc<BlobHandle>, max_files: usize) {
        let mut ring = self.ring.lock();
        ring.push_back(Arc::downgrade(file));
        self.shrink(&mut ring, max_files);
    }

    fn shrink(&self, ring: &mut VecDeque<Weak<BlobHandle>>, max_files: usize) {
        let mut steps_left = 2 * ring.len();
        while ring.len() > max_files && steps_left > 0 {
            steps_left -= 1;
            let Some(weak) = ring.pop_front() else { break };
            let Some(file) = weak.upgrade() else { continue };
            let Ok(slot) = slot_of(&file) else { continue };
            if slot.take_used() {
                ring.push_back(weak);
            } else {
                drop(slot.close());
            }
        }
    }

    /// Closes all blob files. A file in use stays open until its readers finish.
    fn close(&self) {
        for file in self.ring.lock().drain(..).filter_map(|weak| weak.upgrade()) {
            if let Ok(slot) = slot_of(&file) {
                drop(slot.close());
            }
        }
    }
}

fn slot_of(file: &BlobHandle) -> Result<&BlobSlot> {
    file.reader_or_open(|_| Ok(BlobSlot::default()))
}

impl Core {
    /// Calls `read` with the blob file that `pointer` refers to, opening it if necessary.
    pub(crate) fn with_blob<T>(
        &self,
        levels: &Levels,
        pointer: &BlobPointer,
        read: impl FnOnce(&BlobFile) -> Result<T>,
    ) -> Result<T> {
        let Some(file) = levels.blob(pointer.file) else {
            return Err(Error::corruption(
                filenames::blob_path(&self.dir, pointer.file),
                pointer.offset,
                "a blob file is missing",
            ));
        };
        let slot = slot_of(file)?;
        if let Some(blob) = &*slot.borrow() {
            return read(blob);
        }
        let handle = self.open_to_read(&filenames::blob_path(&self.dir, pointer.file))?;
        let blob = file_reader::uninterrupted(|| BlobFile::open(handle, pointer.file))?;
        let (blob, fresh) = slot.install(Arc::new(blob));
        if fresh {
            self.tables.blobs.add(file, self.tables.file_limits.blobs);
        }
        read(&blob)
    }

    /// Opens an SSTable or blob file. If descriptors run out, closes the cached files and retries once.
    pub(crate) fn open_to_read(&self, path: &Path) -> Result<Arc<dyn File>> {
        file_reader::check_may_wait()?;
        let open = || self.env.fs.open(path, OpenMode::Read);
        match open() {
            Err(error) if error.is_out_of_files() => {
                self.close_files();
                Ok(open()?)
            }
            opened => Ok(opened?),
        }
    }

    /// Closes all idle SSTables and blob files to free descriptors.
    pub(crate) fn close_files(&self) {
        self.tables.blobs.close();
        self.tables.descriptors.close_all();
    }
}
