//! Detects that the directory of an open database was moved, removed or replaced.
//!
//! The engine creates and removes files by path. If another directory appeared at that path, for example because a
//! backup was restored without stopping the server, the engine would mix its files into that directory and damage both.
//! So before each operation on a path, [`GuardedFs`] checks that the path still leads to the directory that was opened.
//! After the first mismatch, every operation on a path in the directory fails. Open files stay usable, so the WAL of
//! the original directory keeps all acknowledged writes.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::error::{Error, Result};
use crate::fs::{DirEntry, File, FileLock, Fs, OpenMode, Space};

/// A file system that refuses operations in the data directory after that was replaced.
#[derive(Debug)]
pub struct GuardedFs {
    inner: Arc<dyn Fs>,
    dir: PathBuf,
    /// The open directory. Holding it also keeps its inode number from being reused.
    opened: OnceLock<std::fs::File>,
    is_replaced: AtomicBool,
}

impl GuardedFs {
    /// Wraps `inner`. Nothing is checked before [`arm`](Self::arm) is called. Paths are compared with `dir` literally,
    /// and this wrapper does not [resolve](Fs::resolve) them, so the caller must resolve `dir` first.
    pub fn new(inner: Arc<dyn Fs>, dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            inner,
            dir: dir.to_owned(),
            opened: OnceLock::new(),
            is_replaced: AtomicBool::new(false),
        })
    }

    /// Starts the checks: opens the directory, which must exist, to remember its identity. Does nothing on a simulated
    /// disk.
    #[allow(
        clippy::disallowed_methods,
        reason = "only the operating system can identify a directory"
    )]
    pub fn arm(&self) {
        if let Ok(dir) = std::fs::File::open(&self.dir) {
            let _ = self.opened.set(dir);
        }
    }

    /// Whether the directory was moved, removed or replaced since it was opened. Once true, it stays true. May block.
    pub fn is_replaced(&self) -> bool {
        let Some(opened) = self.opened.get() else {
            return false;
        };
        let differs = match (opened.metadata(), std::fs::metadata(&self.dir)) {
            (Ok(opened), Ok(named)) => (opened.dev(), opened.ino()) != (named.dev(), named.ino()),
            (_, Err(error)) => {
                matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
            }
            // An I/O error does not show that the directory was replaced. Let the guarded operation run and report it.
            (Err(_), Ok(_)) => false,
        };
        self.is_replaced.fetch_or(differs, Ordering::Relaxed) || differs
    }

    /// Returns the wrapped file system, or an error if `path` is in the data directory and that directory was replaced.
    fn checked(&self, path: &Path) -> Result<&dyn Fs> {
        if path.starts_with(&self.dir) && self.is_replaced() {
            let detail = "the data directory was replaced, moved or removed while it was open: \
                          put the right directory in place and open it again";
            return Err(Error::new("use", path, io::Error::other(detail)));
        }
        Ok(&*self.inner)
    }
}

impl Fs for GuardedFs {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        self.checked(path)?.open(path, mode)
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        self.checked(path)?.create_dir_all(path)
    }

    fn make_private(&self, path: &Path) -> Result<()> {
        self.checked(path)?.make_private(path)
    }

    fn create_private_dir(&self, path: &Path) -> Result<()> {
        self.checked(path)?.create_private_dir(path)
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.checked(path)?.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> Result<()> {
        self.checked(path)?.remove_dir(path)
    }

    fn remove_dir_all(&self, path: &Path) -> Result<()> {
        self.checked(path)?.remove_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.checked(from).and(self.checked(to))?.rename(from, to)
    }

    fn hard_link(&self, existing: &Path, new: &Path) -> Result<()> {
        self.checked(existing)
            .and(self.checked(new))?
            .hard_link(existing, new)
    }

    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        self.checked(dir)?.list(dir)
    }

    fn list_page(&self, dir: &Path, from: &str, limit: usize) -> Result<Vec<DirEntry>> {
        self.checked(dir)?.list_page(dir, from, limit)
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        self.checked(path)?.exists(path)
    }

    fn has_other_links(&self, path: &Path) -> Result<bool> {
        self.checked(path)?.has_other_links(path)
    }

    fn modified_ns(&self, path: &Path) -> Result<Option<u64>> {
        self.checked(path)?.modified_ns(path)
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.checked(dir)?.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn FileLock>> {
        self.checked(path)?.lock(path)
    }

    fn lock_shared(&self, path: &Path) -> Result<Option<Box<dyn FileLock>>> {
        self.checked(path)?.lock_shared(path)
    }

    fn space(&self, path: &Path) -> Result<Space> {
        self.inner.space(path)
    }

    fn most_open_files(&self) -> Option<u64> {
        self.inner.most_open_files()
    }
}
