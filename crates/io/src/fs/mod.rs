//! The file system abstraction.
//!
//! # Visibility and durability
//!
//! * Bytes written to a [`File`] are immediately *visible* through all handles of that file, and survive a process
//!   crash. They are *durable* (survive power loss) only after [`File::sync_data`] returned `Ok`.
//! * Creating, renaming, linking or removing a name is immediately visible, and durable only after [`Fs::sync_dir`] on
//!   its directory. A file whose directory entry is not durable may vanish in a power loss even if its bytes were
//!   synced.
//! * After a failed sync it is unknown which bytes reached the disk, and the kernel may have discarded the rest. A
//!   successful retry proves nothing, so callers treat the failure as fatal.
//!
//! Implementations: `os` (the real file system), `mem` (in memory, simulates power loss), and the wrappers `fault`
//! (injects faults), `guard` (notices a replaced directory), `slow` (a cold and slow disk) and `trace` (records calls
//! for golden files).

use std::fmt::Debug;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Error, Result};

mod copy;
pub mod fault;
pub mod guard;
pub mod mem;
pub mod number_file;
pub mod os;
pub mod owner;
pub mod scratch;
pub mod slow;
pub mod trace;

pub use crate::fs::copy::{copy, link_or_copy};

/// How [`Fs::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading only.
    Read,
    /// An existing file, for reading and writing.
    ReadWrite,
    /// A new file, for reading and writing; an error of kind `AlreadyExists` if there is one.
    CreateNew,
    /// A file for reading and writing, truncated if it exists and created otherwise.
    Create,
}

/// How a range of a file will be used, so that the kernel may read ahead or drop it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// The range will be read soon.
    WillNeed,
    /// The range will be read sequentially.
    Sequential,
    /// The range will be read in random order.
    Random,
    /// The range will not be read again soon, and may be evicted from the page cache.
    DontNeed,
}

/// One name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The last component of the path.
    pub name: String,
    /// Whether it is a directory.
    pub is_dir: bool,
    /// Its length in bytes; 0 for a directory.
    pub len: u64,
}

/// The parent directory of `path`: `.` for a bare name, `None` for a root.
pub fn parent_of(path: &Path) -> Option<&Path> {
    let parent = path.parent()?;
    Some(if parent.as_os_str().is_empty() {
        Path::new(".")
    } else {
        parent
    })
}

/// Space of the file system that holds a path, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that an ordinary process may still allocate.
    pub available: u64,
    /// The size of the file system.
    pub total: u64,
}

/// A file system.
pub trait Fs: Send + Sync + Debug {
    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>>;
    /// Creates a directory and its missing parents. Succeeds if it already exists.
    fn create_dir_all(&self, path: &Path) -> Result<()>;
    /// Durably creates a directory and its missing parents. Syncs the parent of every new directory, and that of `path`
    /// even if `path` already existed.
    fn create_dir_durable(&self, path: &Path) -> Result<()> {
        let mut unsynced = vec![path];
        let mut above = path;
        while let Some(parent) = parent_of(above) {
            if self.exists(parent)? {
                break;
            }
            unsynced.push(parent);
            above = parent;
        }
        self.create_dir_all(path)?;
        for created in unsynced.into_iter().rev() {
            if let Some(parent) = parent_of(created) {
                self.sync_dir(parent)?;
            }
        }
        Ok(())
    }
    /// Creates one directory that only its owner can access (mode 0700). Its parent must exist. An error of kind
    /// `AlreadyExists` if the name is taken.
    fn create_private_dir(&self, path: &Path) -> Result<()> {
        if self.exists(path)? {
            let taken = ErrorKind::AlreadyExists.into();
            return Err(Error::new("create directory", path, taken));
        }
        self.create_dir_all(path)
    }
    /// Lets only its owner read and write a file (mode 0600). Does nothing where there are no modes.
    fn make_private(&self, _path: &Path) -> Result<()> {
        Ok(())
    }
    /// Like [`create_dir_durable`](Fs::create_dir_durable), but a new `path` is accessible to its owner only. An
    /// existing directory keeps its mode, and missing parents get the default one.
    fn create_private_dir_durable(&self, path: &Path) -> Result<()> {
        let path = path.components().as_path();
        let Some(parent) = parent_of(path) else {
            return Ok(());
        };
        if !self.exists(parent)? {
            self.create_dir_durable(parent)?;
        }
        match self.create_private_dir(path) {
            // Fails if the existing entry is not a directory.
            Err(error) if error.source.kind() == ErrorKind::AlreadyExists => {
                self.create_dir_all(path)?;
            }
            created => created?,
        }
        self.sync_dir(parent)
    }
    /// Atomically and durably creates or replaces a small file. Readers see the old or the new contents, also after a
    /// crash. Uses `path` with `.tmp` appended as a temporary file.
    fn write_whole(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        let mut tmp = path.as_os_str().to_owned();
        tmp.push(".tmp");
        let tmp = Path::new(&tmp);
        let file = self.open(tmp, OpenMode::Create)?;
        file.write_at(bytes, 0)?;
        file.sync_data()?;
        drop(file);
        self.rename(tmp, path)?;
        match parent_of(path) {
            Some(parent) => self.sync_dir(parent),
            None => Ok(()),
        }
    }
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, path: &Path) -> Result<()>;
    /// Removes a directory with everything in it, without following symbolic links. After an error some of it may
    /// be gone.
    fn remove_dir_all(&self, path: &Path) -> Result<()> {
        for entry in self.list(path)? {
            let inner = path.join(&entry.name);
            if entry.is_dir {
                self.remove_dir_all(&inner)?;
            } else {
                self.remove_file(&inner)?;
            }
        }
        self.remove_dir(path)
    }
    /// Renames a file or directory, atomically replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Creates a hard link to a file.
    fn hard_link(&self, existing: &Path, new: &Path) -> Result<()>;
    /// The names in a directory, sorted.
    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>>;

    /// Like [`list`](Self::list), but returns only the first `limit` entries whose names sort at or after `from`. The
    /// real file system does not keep the other entries in memory or read their metadata.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    fn list_page(&self, dir: &Path, from: &str, limit: usize) -> Result<Vec<DirEntry>> {
        let mut entries = self.list(dir)?;
        entries.retain(|entry| entry.name.as_str() >= from);
        entries.truncate(limit);
        Ok(entries)
    }
    /// Whether a file or directory exists at `path`.
    fn exists(&self, path: &Path) -> Result<bool>;
    /// When a file was last written to, in nanoseconds since the Unix epoch; `None` if that is not known.
    fn modified_ns(&self, path: &Path) -> Result<Option<u64>> {
        let _ = path;
        Ok(None)
    }
    /// Whether a file has another name, so that removing this one frees no space.
    fn has_other_links(&self, path: &Path) -> Result<bool> {
        let _ = path;
        Ok(false)
    }
    /// Makes creations, renames, links and removals in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> Result<()>;
    /// Takes an advisory lock on `path`, creating the file if necessary, until the guard is dropped. Fails with
    /// `WouldBlock` if the lock is already held.
    fn lock(&self, path: &Path) -> Result<Box<dyn FileLock>>;
    /// Takes a shared lock on `path` until the guard is dropped. Any number of shared locks can coexist, and they
    /// exclude [`lock`](Fs::lock). Fails with `WouldBlock` if the exclusive lock is held. Nothing is written, and the
    /// file need not exist. Returns `None` if the file system cannot lock the path.
    ///
    /// The default implementation is for file systems without shared locks: it takes the exclusive lock if the file
    /// exists. A wrapper should forward the call to the file system that it wraps.
    fn lock_shared(&self, path: &Path) -> Result<Option<Box<dyn FileLock>>> {
        if !self.exists(path)? {
            return Ok(None);
        }
        match self.lock(path) {
            Err(error) if error.source.kind() == ErrorKind::WouldBlock => Err(error),
            locked => Ok(locked.ok()),
        }
    }
    /// The free and total space of the file system that holds `path`.
    fn space(&self, path: &Path) -> Result<Space>;
    /// Returns a form of `path` that still names the same location after the working directory or a symbolic link
    /// changes. The path need not exist. The default implementation returns `path` unchanged. A wrapper should forward
    /// the call to the file system that it wraps.
    fn resolve(&self, path: &Path) -> Result<PathBuf> {
        Ok(path.to_owned())
    }
    /// The process's limit on open files, or `None` if it is unlimited or unknown.
    fn most_open_files(&self) -> Option<u64> {
        None
    }
}

/// Held while a directory is open; dropping it releases the lock.
pub trait FileLock: Send + Sync + Debug {}

/// An open file. Offsets are explicit, so that one handle serves many threads.
pub trait File: Send + Sync + Debug {
    /// The path it was opened by, for error messages.
    fn path(&self) -> &Path;
    /// Reads up to `buf.len()` bytes at `offset`; fewer only at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize>;
    /// Fills `buf` from `offset` without blocking, if the whole range is in the page cache. Returns `false` otherwise,
    /// and on any error. The caller then uses [`File::read_at`], which reports errors.
    fn read_at_once(&self, buf: &mut [u8], offset: u64) -> Result<bool> {
        let _ = (buf, offset);
        Ok(false)
    }
    /// Writes all of `buf` at `offset`, growing the file as needed. After an error any part of
    /// the range may have been written.
    fn write_at(&self, buf: &[u8], offset: u64) -> Result<()>;
    /// Like [`File::write_at`], but writes back in small steps and waits for each, so that syncs of other files find a
    /// short disk queue. This does not make the bytes durable.
    fn write_gently(&self, buf: &[u8], offset: u64) -> Result<()> {
        self.write_at(buf, offset)
    }
    /// Writes `len` zeros at `offset`, in a pattern that keeps later writes through [`map`](File::map) cheap.
    fn write_zeros(&self, offset: u64, len: u64) -> Result<()> {
        const ZEROS: &[u8] = &[0; 256 << 10];
        let end = offset.saturating_add(len);
        let mut at = offset;
        while at < end {
            let part = (end - at).min(ZEROS.len() as u64);
            self.write_at(&ZEROS[..part as usize], at)?;
            at += part;
        }
        Ok(())
    }
    /// The length in bytes.
    fn len(&self) -> Result<u64>;
    /// Whether the file is empty.
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> Result<()>;
    /// Reserves disk blocks for the first `len` bytes and grows the file to at least `len`, so that
    /// later writes there cannot run out of space.
    fn allocate(&self, len: u64) -> Result<()>;
    /// Makes all bytes written so far (also through a [`MappedFile`]) and the length durable.
    fn sync_data(&self) -> Result<()>;
    /// Advises the kernel how a range will be used. A `len` of 0 means to the end of the file. Errors are ignored.
    fn advise(&self, offset: u64, len: u64, advice: Advice);
    /// Starts asynchronous writeback of a range, so that dirty pages do not pile up and a later sync is short. Gives no
    /// durability guarantee.
    fn start_writeback(&self, offset: u64, len: u64);
    /// Maps the first `len` bytes, which must be allocated, for writing. Returns `None` if the file system cannot map
    /// them or may need space to overwrite them. The caller then uses [`File::write_at`].
    fn map(&self, len: u64) -> Result<Option<Box<dyn MappedFile>>>;
    /// Whether overwriting allocated blocks is known to need no further disk space. False on copy-on-write file
    /// systems, which write to new blocks.
    fn overwrites_in_place(&self) -> bool {
        false
    }
    /// Maps the whole file, which must be immutable, for reading. Returns `None` if it cannot be mapped. The caller
    /// then uses [`File::read_at`].
    fn map_to_read(&self) -> Option<Box<dyn MappedReads>> {
        None
    }

    /// Fills `buf` from `offset`; an error of kind `UnexpectedEof` if the file ends before.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let read = self.read_at(buf, offset)?;
        if read < buf.len() {
            let detail = format!("wanted {} bytes, the file ended after {read}", buf.len());
            let source = std::io::Error::new(std::io::ErrorKind::UnexpectedEof, detail);
            return Err(Error::at("read", self.path(), offset, source));
        }
        Ok(())
    }
}

/// A read-only file mapping, which reads the page cache without system calls. Pages that were read count toward the
/// process's memory until the kernel reclaims them or the mapping is dropped.
pub trait MappedReads: Send + Sync + Debug {
    /// Fills `buf` from `offset`, blocking on the disk if necessary. Returns `false` if the range is outside the
    /// mapping, or if this or an earlier read failed. The caller then uses [`File::read_at`], which reports errors.
    fn read(&self, buf: &mut [u8], offset: u64) -> bool;
    /// Checks that read failures can still be detected. If the program has replaced the `SIGBUS` handler, all later
    /// reads return `false`.
    fn check(&self);
}

/// A writable mapping of the start of a file. A write to it needs no system call, is immediately visible to readers,
/// survives a process crash, and becomes durable with the next [`File::sync_data`].
pub trait MappedFile: Send + Sync + Debug {
    /// Copies `bytes` to `offset`. Panics if the range is outside the mapping (a bug in the caller) or the file system
    /// rejects the write. Callers must use a lock to keep two threads from writing the same byte.
    fn write(&self, offset: u64, bytes: &[u8]);
    /// Like [`MappedFile::write`], but returns `false` if the file system rejects the write. Any part of the range may
    /// then have been written, and all later writes to the mapping fail. [`File::write_at`] reports the cause.
    fn try_write(&self, offset: u64, bytes: &[u8]) -> bool {
        self.write(offset, bytes);
        true
    }
    /// Prefaults up to the first `bytes` of the mapping, so that the first write to each page does not block. The pages
    /// become dirty and the next sync writes them, although their contents are unchanged. Does nothing where
    /// unsupported.
    fn prepare(&self, bytes: u64);
    /// Like [`MappedFile::prepare`], for the mapped part of `range`. Writes can continue meanwhile.
    fn prefault(&self, range: std::ops::Range<u64>) {
        let _ = range;
    }
    /// Removes the pages before `end` from the process's resident memory. They stay in the page cache, and writes can
    /// continue meanwhile. Does nothing where unsupported.
    ///
    /// Until the first call, each write releases the pages behind it. After that, a write does so only if the caller
    /// has fallen several megabytes behind.
    fn release(&self, end: u64) {
        let _ = end;
    }
    /// The number of mapped bytes.
    fn len(&self) -> u64;
    /// Whether nothing is mapped.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
