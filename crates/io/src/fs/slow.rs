//! A file system wrapper for tests that simulates a cold page cache and a slow disk.
//!
//! It counts waits for the disk instead of sleeping. Every page of a file opened for reading starts out uncached, and a
//! read of uncached pages counts as one wait. That wait also loads all pages requested earlier with
//! [`Advice::WillNeed`], as on a disk that serves any number of reads in parallel. So on a real disk, the reads would
//! take [`SlowFs::read_waits`] times the disk's latency.
//!
//! A test can also block reads or syncs, and observe every thread that waits. Syncs are not forwarded, so the wrapper
//! is unsuitable for durability tests.

use std::collections::BTreeSet;
use std::fmt::{self, Debug};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};

use crate::error::Result;
use crate::fs::{Advice, DirEntry, File, FileLock, Fs, MappedFile, OpenMode, Space};

const PAGE_BYTES: u64 = 4 << 10;

/// An operation that waits for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DiskWait {
    /// A read of pages that are not in the page cache.
    Read,
    /// A sync of a file or a directory.
    Sync,
}

type Observer = Box<dyn Fn(DiskWait, &Path) + Send + Sync>;
/// A file and the number of a page.
type Page = (Arc<PathBuf>, u64);

#[derive(Default)]
struct State {
    cached: BTreeSet<Page>,
    requested: BTreeSet<Page>,
    warm_extension: Option<&'static str>,
    refuses_nowait: bool,
    read_waits: u64,
    stopped: BTreeSet<DiskWait>,
    stopped_threads: usize,
}

struct Shared {
    inner: Arc<dyn Fs>,
    state: Mutex<State>,
    resumed: Condvar,
    observer: OnceLock<Observer>,
}

impl Shared {
    fn wait(&self, kind: DiskWait, path: &Path) {
        if let Some(observer) = self.observer.get() {
            observer(kind, path);
        }
        let mut state = self.state.lock();
        state.stopped_threads += 1;
        while state.stopped.contains(&kind) {
            self.resumed.wait(&mut state);
        }
        state.stopped_threads -= 1;
    }
}

/// A cold and slow disk under another file system. Clones share one disk.
#[derive(Clone)]
pub struct SlowFs(Arc<Shared>);

impl Debug for SlowFs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SlowFs").field(&self.0.inner).finish()
    }
}

impl SlowFs {
    /// Wraps `inner`. The page cache is empty.
    pub fn new(inner: Arc<dyn Fs>) -> Self {
        Self(Arc::new(Shared {
            inner,
            state: Mutex::default(),
            resumed: Condvar::new(),
            observer: OnceLock::new(),
        }))
    }

    /// Empties the page cache.
    pub fn evict(&self) {
        let mut state = self.0.state.lock();
        state.cached.clear();
        state.requested.clear();
    }

    /// Keeps all files with this extension in the page cache, so that their reads never wait.
    pub fn keep_warm(&self, extension: &'static str) {
        self.0.state.lock().warm_extension = Some(extension);
    }

    /// Makes [`File::read_at_once`] always fail, as on a file system without `RWF_NOWAIT`.
    pub fn refuse_nowait(&self) {
        self.0.state.lock().refuses_nowait = true;
    }

    /// How many reads have waited for the disk.
    pub fn read_waits(&self) -> u64 {
        self.0.state.lock().read_waits
    }

    /// Calls `observer` on every thread that is about to wait. Only the first observer is kept.
    pub fn observe(&self, observer: impl Fn(DiskWait, &Path) + Send + Sync + 'static) {
        let _ = self.0.observer.set(Box::new(observer));
    }

    /// Blocks all operations of this kind, until [`SlowFs::resume`].
    pub fn stop(&self, kind: DiskWait) {
        self.0.state.lock().stopped.insert(kind);
    }

    /// Ends every [`SlowFs::stop`].
    pub fn resume(&self) {
        self.0.state.lock().stopped.clear();
        self.0.resumed.notify_all();
    }

    /// The number of threads that [`SlowFs::stop`] blocks.
    pub fn stopped_threads(&self) -> usize {
        self.0.state.lock().stopped_threads
    }
}

impl Fs for SlowFs {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        Ok(Arc::new(SlowFile {
            inner: self.0.inner.open(path, mode)?,
            name: (mode == OpenMode::Read).then(|| Arc::new(path.to_owned())),
            disk: Arc::clone(&self.0),
        }))
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        self.0.inner.create_dir_all(path)
    }

    fn create_private_dir(&self, path: &Path) -> Result<()> {
        self.0.inner.create_private_dir(path)
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        self.0.inner.remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> Result<()> {
        self.0.inner.remove_dir(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.0.inner.rename(from, to)
    }

    fn hard_link(&self, existing: &Path, new: &Path) -> Result<()> {
        self.0.inner.hard_link(existing, new)
    }

    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        self.0.inner.list(dir)
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        self.0.inner.exists(path)
    }

    fn has_other_links(&self, path: &Path) -> Result<bool> {
        self.0.inner.has_other_links(path)
    }

    fn modified_ns(&self, path: &Path) -> Result<Option<u64>> {
        self.0.inner.modified_ns(path)
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.0.wait(DiskWait::Sync, dir);
        Ok(())
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn FileLock>> {
        self.0.inner.lock(path)
    }

    fn lock_shared(&self, path: &Path) -> Result<Option<Box<dyn FileLock>>> {
        self.0.inner.lock_shared(path)
    }

    fn resolve(&self, path: &Path) -> Result<PathBuf> {
        self.0.inner.resolve(path)
    }

    fn space(&self, path: &Path) -> Result<Space> {
        self.0.inner.space(path)
    }

    fn most_open_files(&self) -> Option<u64> {
        self.0.inner.most_open_files()
    }
}

struct SlowFile {
    inner: Arc<dyn File>,
    /// `None` if the file is open for writing. Its pages are then always cached.
    name: Option<Arc<PathBuf>>,
    disk: Arc<Shared>,
}

impl Debug for SlowFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SlowFile").field(&self.inner).finish()
    }
}

impl SlowFile {
    /// The pages of a range that are not cached.
    fn absent_pages(&self, offset: u64, len: u64) -> Vec<Page> {
        let Some(name) = &self.name else {
            return Vec::new();
        };
        let numbers = offset / PAGE_BYTES..offset.saturating_add(len).div_ceil(PAGE_BYTES);
        let pages = numbers.map(|number| (Arc::clone(name), number));
        let state = self.disk.state.lock();
        if let Some(warm) = state.warm_extension
            && name.extension().is_some_and(|own| own == warm)
        {
            return Vec::new();
        }
        pages.filter(|page| !state.cached.contains(page)).collect()
    }
}

impl File for SlowFile {
    fn path(&self) -> &Path {
        self.inner.path()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let absent = self.absent_pages(offset, buf.len() as u64);
        if !absent.is_empty() {
            self.disk.wait(DiskWait::Read, self.path());
            let state = &mut *self.disk.state.lock();
            state.read_waits += 1;
            state.cached.extend(absent);
            state.cached.append(&mut state.requested);
        }
        self.inner.read_at(buf, offset)
    }

    fn read_at_once(&self, buf: &mut [u8], offset: u64) -> Result<bool> {
        let is_refused = self.disk.state.lock().refuses_nowait;
        if is_refused || !self.absent_pages(offset, buf.len() as u64).is_empty() {
            return Ok(false);
        }
        let read = self.inner.read_at(buf, offset);
        Ok(read.is_ok_and(|read| read == buf.len()))
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> Result<()> {
        self.inner.write_at(buf, offset)
    }

    fn len(&self) -> Result<u64> {
        self.inner.len()
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.inner.set_len(len)
    }

    fn allocate(&self, len: u64) -> Result<()> {
        self.inner.allocate(len)
    }

    fn sync_data(&self) -> Result<()> {
        self.disk.wait(DiskWait::Sync, self.path());
        Ok(())
    }

    fn advise(&self, offset: u64, len: u64, advice: Advice) {
        if advice == Advice::WillNeed {
            let to_end = self.inner.len().unwrap_or(0).saturating_sub(offset);
            let len = if len == 0 { to_end } else { len.min(to_end) };
            let absent = self.absent_pages(offset, len);
            self.disk.state.lock().requested.extend(absent);
        }
    }

    fn start_writeback(&self, _: u64, _: u64) {}

    fn overwrites_in_place(&self) -> bool {
        self.inner.overwrites_in_place()
    }

    fn map(&self, len: u64) -> Result<Option<Box<dyn MappedFile>>> {
        self.inner.map(len)
    }
}
