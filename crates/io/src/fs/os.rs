#![allow(
    clippy::disallowed_methods,
    reason = "this file implements the file system abstraction"
)]
#![allow(
    unsafe_code,
    reason = "system calls that the standard library does not offer; mappings"
)]
//! The operating system's file system.
//!
//! Files are opened with `O_CLOEXEC` and accessed at explicit offsets (`pread`, `pwrite`). Short transfers and `EINTR`
//! are retried here. Files are synced with `fdatasync` and directories with `fsync`; on macOS, both with `F_FULLFSYNC`.
//! A failed sync is never retried.
//!
//! On Linux, `fallocate` reserves space, `sync_file_range` starts writeback, and [`File::map`] creates a shared mapping
//! whose writes `fdatasync` also persists. On other systems, reserving writes zeros, advice and writeback do nothing,
//! files are not mapped, and every read counts as one that may wait.
//!
//! Writable mappings are used only on file systems that overwrite in place, and a failed write to a mapping is reported
//! instead of killing the process (see `mapping`). A few file descriptors are reserved for essential writes
//! ([`descriptors`]).

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::exec::give_way;
use crate::fs::os::lock::OsLock;
use crate::fs::{Advice, DirEntry, File, FileLock, Fs, MappedFile, MappedReads, OpenMode, Space};

pub mod descriptors;
mod lock;
#[cfg(target_os = "linux")]
mod mapping;
#[cfg(target_os = "linux")]
mod residency;
mod space;
#[doc(hidden)]
pub mod sync;

/// Bytes of zeros written between two yields of the CPU.
const YIELD_BYTES: u64 = 256 << 10;

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsFs;

impl OsFs {
    /// Returns a handle to the file system.
    pub fn new() -> Self {
        Self
    }
}

/// Adds `op` and `path` to an operating system error.
fn on<T>(op: &'static str, path: &Path, result: io::Result<T>) -> Result<T> {
    result.map_err(|source| Error::new(op, path, source))
}

impl Fs for OsFs {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true);
        let op = match mode {
            OpenMode::Read => "open",
            OpenMode::ReadWrite => {
                options.write(true);
                "open"
            }
            OpenMode::CreateNew => {
                options.write(true).create_new(true);
                "create"
            }
            OpenMode::Create => {
                options.write(true).create(true).truncate(true);
                "create"
            }
        };
        let opened = match mode {
            OpenMode::Read => sys::open_to_read(&options, path),
            _ => descriptors::open(|| options.open(path)),
        };
        let file = on(op, path, opened)?;
        Ok(Arc::new(OsFile {
            file,
            path: path.to_path_buf(),
            nowait: sys::NoWaitReads::default(),
        }))
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        on("create directory", path, fs::create_dir_all(path))
    }

    fn create_private_dir(&self, path: &Path) -> Result<()> {
        let created = fs::DirBuilder::new().mode(0o700).create(path);
        on("create directory", path, created)
    }

    fn make_private(&self, path: &Path) -> Result<()> {
        let mode = fs::Permissions::from_mode(0o600);
        on("change the mode of", path, fs::set_permissions(path, mode))
    }

    fn remove_dir_all(&self, path: &Path) -> Result<()> {
        // Unlike the default, this removes only the link if `path` itself is a symbolic link.
        let removed = descriptors::open(|| fs::remove_dir_all(path));
        on("remove directory", path, removed)
    }

    fn remove_file(&self, path: &Path) -> Result<()> {
        on("remove", path, fs::remove_file(path))
    }

    fn remove_dir(&self, path: &Path) -> Result<()> {
        on("remove directory", path, fs::remove_dir(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        on("rename", from, fs::rename(from, to))
    }

    fn hard_link(&self, existing: &Path, new: &Path) -> Result<()> {
        on("link", new, fs::hard_link(existing, new))
    }

    fn list(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        self.list_page(dir, "", usize::MAX)
    }

    fn list_page(&self, dir: &Path, from: &str, limit: usize) -> Result<Vec<DirEntry>> {
        let keep_first = |named: &mut Vec<(String, fs::DirEntry)>| {
            named.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            named.truncate(limit);
        };
        let mut named = Vec::new();
        for entry in on("list", dir, descriptors::open(|| fs::read_dir(dir)))? {
            let entry = on("list", dir, entry)?;
            // A lossy conversion is enough: FirnDB's own file names are ASCII, and other names only need to be
            // recognizable.
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.as_str() >= from {
                named.push((name, entry));
            }
            if named.len() / 2 >= limit {
                keep_first(&mut named);
            }
        }
        keep_first(&mut named);
        let last_of_full_page = named
            .get(limit.saturating_sub(1))
            .map(|(name, _)| name.clone());
        let mut entries = Vec::new();
        for (name, entry) in named {
            let metadata = match entry.metadata() {
                Ok(metadata) => metadata,
                // The entry was removed during the listing.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(Error::new("list", &entry.path(), error)),
            };
            let is_dir = metadata.is_dir();
            let len = if is_dir { 0 } else { metadata.len() };
            entries.push(DirEntry { name, is_dir, len });
        }
        // If entries were removed during the listing, fill the page up with later ones. Callers take a short page for
        // the last one.
        if entries.len() < limit
            && let Some(last) = last_of_full_page
        {
            entries.extend(self.list_page(dir, &(last + "\0"), limit - entries.len())?);
        }
        Ok(entries)
    }

    fn exists(&self, path: &Path) -> Result<bool> {
        on("look up", path, path.try_exists())
    }

    fn has_other_links(&self, path: &Path) -> Result<bool> {
        Ok(on("look up", path, fs::metadata(path))?.nlink() > 1)
    }

    fn modified_ns(&self, path: &Path) -> Result<Option<u64>> {
        let found = on("look up", path, fs::metadata(path))?;
        let seconds = u64::try_from(found.mtime()).unwrap_or_default();
        let nanos = u64::try_from(found.mtime_nsec()).unwrap_or_default();
        Ok(Some(
            seconds.saturating_mul(1_000_000_000).saturating_add(nanos),
        ))
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        let opened = descriptors::open(|| fs::File::open(dir));
        let handle = on("open directory", dir, opened)?;
        on("sync directory", dir, sync::all(&handle))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn FileLock>> {
        Ok(Box::new(OsLock::acquire(path)?))
    }

    fn lock_shared(&self, path: &Path) -> Result<Option<Box<dyn FileLock>>> {
        Ok(OsLock::acquire_shared(path)?.map(|lock| Box::new(lock) as _))
    }

    fn space(&self, path: &Path) -> Result<Space> {
        on("query space", path, space::of(path))
    }

    fn resolve(&self, path: &Path) -> Result<PathBuf> {
        let absolute = on("resolve", path, std::path::absolute(path))?;
        let resolve_up_to = |existing: &Path| {
            let mut resolved = existing.canonicalize().ok()?;
            resolved.extend(absolute.strip_prefix(existing).ok()?);
            Some(resolved)
        };
        let resolved = absolute.ancestors().find_map(resolve_up_to);
        Ok(resolved.unwrap_or(absolute))
    }

    fn most_open_files(&self) -> Option<u64> {
        descriptors::limit()
    }
}

#[derive(Debug)]
struct OsFile {
    file: fs::File,
    path: PathBuf,
    nowait: sys::NoWaitReads,
}

impl File for OsFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.file.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(Error::at("read", &self.path, offset, error)),
            }
        }
        Ok(done)
    }

    fn read_at_once(&self, buf: &mut [u8], offset: u64) -> Result<bool> {
        Ok(self.nowait.read(&self.file, buf, offset))
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> Result<()> {
        // Retries short and interrupted writes.
        self.file
            .write_all_at(buf, offset)
            .map_err(|error| Error::at("write", &self.path, offset, error))
    }

    fn write_gently(&self, buf: &[u8], offset: u64) -> Result<()> {
        const STEP_BYTES: usize = 512 << 10;
        for (at, step) in (offset..).step_by(STEP_BYTES).zip(buf.chunks(STEP_BYTES)) {
            self.write_at(step, at)?;
            sys::write_back(&self.file, at, step.len() as u64)
                .map_err(|error| Error::at("write", &self.path, at, error))?;
            give_way();
        }
        Ok(())
    }

    /// Writes one page per system call. The page cache may store a larger write in one large folio (a group of pages),
    /// and a later write through a mapping then dirties the whole folio.
    ///
    /// Measured on Linux 6.18 with ext4: in a file filled by one 8 MiB call, syncing a 1,000-byte record wrote 2 MiB
    /// and took 660 us, instead of 5 KiB and 95 us.
    fn write_zeros(&self, mut offset: u64, len: u64) -> Result<()> {
        const ZEROS: &[u8] = &[0; 4096];
        let end = offset.saturating_add(len);
        while offset < end {
            let len = (4096 - offset % 4096).min(end - offset);
            self.write_at(&ZEROS[..len as usize], offset)?;
            offset += len;
            if offset.is_multiple_of(YIELD_BYTES) {
                give_way();
            }
        }
        Ok(())
    }

    fn len(&self) -> Result<u64> {
        on("query length", &self.path, self.file.metadata()).map(|metadata| metadata.len())
    }

    fn set_len(&self, len: u64) -> Result<()> {
        on("set length", &self.path, self.file.set_len(len))
    }

    fn allocate(&self, len: u64) -> Result<()> {
        if len == 0 {
            return Ok(());
        }
        match sys::allocate(&self.file, len) {
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                let from = self.len()?;
                self.write_zeros(from, len.saturating_sub(from))
            }
            result => on("allocate", &self.path, result),
        }
    }

    fn sync_data(&self) -> Result<()> {
        on("sync", &self.path, sync::data(&self.file))
    }

    fn advise(&self, offset: u64, len: u64, advice: Advice) {
        sys::advise(&self.file, offset, len, advice);
    }

    fn start_writeback(&self, offset: u64, len: u64) {
        sys::start_writeback(&self.file, offset, len);
    }

    fn map(&self, len: u64) -> Result<Option<Box<dyn MappedFile>>> {
        if len > self.len()? {
            let source = io::Error::new(ErrorKind::InvalidInput, "mapping beyond the file's end");
            return Err(Error::new("map", &self.path, source));
        }
        Ok(sys::map(&self.file, len))
    }

    fn overwrites_in_place(&self) -> bool {
        sys::overwrites_in_place(&self.file)
    }

    fn map_to_read(&self) -> Option<Box<dyn MappedReads>> {
        sys::map_to_read(&self.file)
    }
}

#[cfg(target_os = "linux")]
mod sys {
    use std::fs;
    use std::io::{self, ErrorKind};
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::{FileExt, OpenOptionsExt};
    use std::path::Path;
    use std::sync::OnceLock;

    use crate::fs::Advice;
    use crate::fs::os::residency::Residency;

    /// Opens a file with `O_NOATIME`, because access time checks cost about 3% of a cached read. Only the file's owner
    /// may set the flag, so this falls back to a plain open.
    pub(super) fn open_to_read(options: &fs::OpenOptions, path: &Path) -> io::Result<fs::File> {
        let mut no_atime = options.clone();
        match no_atime.custom_flags(libc::O_NOATIME).open(path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => options.open(path),
            opened => opened,
        }
    }

    fn offset(value: u64) -> io::Result<libc::off_t> {
        libc::off_t::try_from(value).map_err(|_| io::Error::from(ErrorKind::FileTooLarge))
    }

    /// Reserves blocks; an error of kind `Unsupported` where the file system has no such call.
    pub(super) fn allocate(file: &fs::File, len: u64) -> io::Result<()> {
        let len = offset(len)?;
        loop {
            // SAFETY: the descriptor is open for the duration of the call; no memory is passed.
            if unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, len) } == 0 {
                return Ok(());
            }
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::EINTR) => {}
                Some(libc::EOPNOTSUPP | libc::ENOSYS) => {
                    return Err(io::Error::from(ErrorKind::Unsupported));
                }
                _ => return Err(error),
            }
        }
    }

    /// The per-file state for non-blocking reads, which succeed only if the data is in the page cache.
    #[derive(Debug, Default)]
    pub(super) struct NoWaitReads {
        /// Set once the kernel or the file system has refused `RWF_NOWAIT`. Holds the `mincore` fallback, or `None` if
        /// that is not usable for this file.
        fallback: OnceLock<Option<Residency>>,
    }

    impl NoWaitReads {
        /// Fills `buf` from offset `start` if the whole range is in the page cache. Returns whether it did.
        pub(super) fn read(&self, file: &fs::File, buf: &mut [u8], start: u64) -> bool {
            if self.fallback.get().is_none() {
                match read_without_waiting(file, buf, start) {
                    Err(error) if is_unavailable(&error) => {}
                    read => return read.is_ok_and(|read| read == buf.len()),
                }
            }
            let residency = self.fallback.get_or_init(|| Residency::if_reliable(file));
            let is_resident = residency
                .as_ref()
                .is_some_and(|it| it.has(start, buf.len()));
            is_resident && file.read_exact_at(buf, start).is_ok()
        }
    }

    fn read_without_waiting(file: &fs::File, buf: &mut [u8], start: u64) -> io::Result<usize> {
        let start = offset(start)?;
        let part = libc::iovec {
            iov_base: buf.as_mut_ptr().cast(),
            iov_len: buf.len(),
        };
        // SAFETY: the descriptor is open for the duration of the call; `part` is one vector that
        // describes `buf`, which is borrowed for writing as long. Not run under Miri, which has no
        // such call.
        let read = unsafe { libc::preadv2(file.as_raw_fd(), &part, 1, start, libc::RWF_NOWAIT) };
        usize::try_from(read).map_err(|_| io::Error::last_os_error())
    }

    pub(super) fn advise(file: &fs::File, start: u64, len: u64, advice: Advice) {
        let advice = match advice {
            Advice::WillNeed => libc::POSIX_FADV_WILLNEED,
            Advice::Sequential => libc::POSIX_FADV_SEQUENTIAL,
            Advice::Random => libc::POSIX_FADV_RANDOM,
            Advice::DontNeed => libc::POSIX_FADV_DONTNEED,
        };
        if let (Ok(start), Ok(len)) = (offset(start), offset(len)) {
            // SAFETY: the descriptor is open for the duration of the call; no memory is passed.
            // The result is ignored: it is advice.
            let _ = unsafe { libc::posix_fadvise(file.as_raw_fd(), start, len, advice) };
        }
    }

    pub(super) fn start_writeback(file: &fs::File, start: u64, len: u64) {
        if let (Ok(start), Ok(len)) = (offset(start), offset(len)) {
            let flags = libc::SYNC_FILE_RANGE_WRITE;
            // SAFETY: the descriptor is open for the duration of the call; no memory is passed.
            // The result is ignored: an error of write-back is reported by the next sync.
            let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), start, len, flags) };
        }
    }

    /// Starts writeback of a range and waits for it. The caller must not ignore an error: the kernel reports a
    /// writeback failure only once, so the next sync would succeed.
    pub(super) fn write_back(file: &fs::File, start: u64, len: u64) -> io::Result<()> {
        let (start, len) = (offset(start)?, offset(len)?);
        let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        // SAFETY: the descriptor is open for the duration of the call; no memory is passed.
        if unsafe { libc::sync_file_range(file.as_raw_fd(), start, len, flags) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if is_unavailable(&error) {
            return Ok(());
        }
        Err(error)
    }

    /// Whether the error means that the system call is unsupported or forbidden, as on some file systems, old kernels,
    /// emulators and sandboxes.
    fn is_unavailable(error: &io::Error) -> bool {
        matches!(
            error.raw_os_error(),
            Some(libc::ENOSYS | libc::EOPNOTSUPP | libc::EINVAL | libc::EPERM)
        )
    }

    pub(super) use crate::fs::os::mapping::{map, map_to_read, overwrites_in_place};
}

#[cfg(not(target_os = "linux"))]
mod sys {
    use std::fs;
    use std::io::{self, ErrorKind};
    use std::path::Path;

    use crate::fs::{Advice, MappedFile, MappedReads};

    pub(super) fn open_to_read(options: &fs::OpenOptions, path: &Path) -> io::Result<fs::File> {
        options.open(path)
    }

    pub(super) fn allocate(_: &fs::File, _: u64) -> io::Result<()> {
        Err(io::Error::from(ErrorKind::Unsupported))
    }

    #[derive(Debug, Default)]
    pub(super) struct NoWaitReads {}

    impl NoWaitReads {
        pub(super) fn read(&self, _: &fs::File, _: &mut [u8], _: u64) -> bool {
            false
        }
    }

    pub(super) fn advise(_: &fs::File, _: u64, _: u64, _: Advice) {}

    pub(super) fn start_writeback(_: &fs::File, _: u64, _: u64) {}

    pub(super) fn write_back(_: &fs::File, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }

    pub(super) fn map(_: &fs::File, _: u64) -> Option<Box<dyn MappedFile>> {
        None
    }

    pub(super) fn overwrites_in_place(_: &fs::File) -> bool {
        false
    }

    pub(super) fn map_to_read(_: &fs::File) -> Option<Box<dyn MappedReads>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_writes_and_lengths() {
        let dir = tempfile::tempdir().unwrap();
        let fs = OsFs::new();
        let path = dir.path().join("a");
        let file = fs.open(&path, OpenMode::CreateNew).unwrap();
        file.write_at(b"hello", 10).unwrap();
        assert_eq!(file.len().unwrap(), 15);
        let mut buf = [9; 8];
        assert_eq!(file.read_at(&mut buf, 10).unwrap(), 5);
        assert_eq!(&buf, b"hello\x09\x09\x09");
        file.read_exact_at(&mut buf, 4).unwrap();
        assert_eq!(&buf, b"\0\0\0\0\0\0he");
        file.allocate(0).unwrap();
        file.allocate(100_000).unwrap();
        assert_eq!(file.len().unwrap(), 100_000);
        file.allocate(10).unwrap();
        assert_eq!(file.len().unwrap(), 100_000);
        file.start_writeback(0, 0);
        for advice in [
            Advice::WillNeed,
            Advice::Sequential,
            Advice::Random,
            Advice::DontNeed,
        ] {
            file.advise(0, 0, advice);
            file.advise(u64::MAX, 1, advice);
        }
        file.sync_data().unwrap();
        fs.sync_dir(dir.path()).unwrap();
        assert_eq!(fs.open(&path, OpenMode::Create).unwrap().len().unwrap(), 0);
        let space = fs.space(dir.path()).unwrap();
        assert!(space.available <= space.total && space.total > 0);
        assert!(space.total < u64::MAX);
    }

    #[test]
    fn zeros_are_written_if_preallocation_is_unsupported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let file = OsFile {
            file: fs::File::create_new(&path).unwrap(),
            path,
            nowait: sys::NoWaitReads::default(),
        };
        file.write_at(b"abc", 0).unwrap();
        file.write_zeros(3, 150_000).unwrap();
        file.write_zeros(150_003, 0).unwrap();
        assert_eq!(file.len().unwrap(), 150_003);
        let mut bytes = vec![1; 150_003];
        assert_eq!(file.read_at(&mut bytes, 0).unwrap(), 150_003);
        assert!(bytes.starts_with(b"abc\0") && bytes[3..].iter().all(|&byte| byte == 0));
    }

    /// Reads do not update the access time. Files of other users, which reject `O_NOATIME`, still open.
    #[cfg(target_os = "linux")]
    #[test]
    fn reads_do_not_update_the_access_time_where_permitted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        fs::write(&path, b"x").unwrap();
        // An access time older than the last write would be updated even under `relatime`.
        let long_ago = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
        let times = fs::FileTimes::new().set_accessed(long_ago);
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.set_times(times).unwrap();
        let file = OsFs.open(&path, OpenMode::Read).unwrap();
        assert_eq!(file.read_at(&mut [0], 0).unwrap(), 1);
        assert_eq!(fs::metadata(&path).unwrap().accessed().unwrap(), long_ago);
        let version = OsFs.open("/proc/version".as_ref(), OpenMode::Read).unwrap();
        assert_eq!(version.read_at(&mut [0], 0).unwrap(), 1);
    }

    #[test]
    fn errors_name_operation_path_and_offset() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let error = OsFs.open(&path, OpenMode::Read).unwrap_err();
        assert!(error.is_not_found());
        assert!(
            error
                .to_string()
                .starts_with(&format!("open {}: ", path.display()))
        );
        fs::write(&path, b"x").unwrap();
        let file = OsFs.open(&path, OpenMode::Read).unwrap();
        let error = file.write_at(b"y", 7).unwrap_err();
        assert_eq!((error.op, error.offset), ("write", Some(7)));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_mapping_is_seen_through_the_file_and_outlives_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let file = OsFs.open(&path, OpenMode::CreateNew).unwrap();
        assert!(file.map(4096).is_err(), "beyond the end");
        file.allocate(10_000).unwrap();
        assert!(file.map(0).unwrap().is_none());
        let map = file.map(10_000).unwrap().unwrap();
        // Prefaulting preserves the contents.
        map.write(5000, b"before");
        map.prepare(u64::MAX);
        map.prepare(0);
        let mut kept = [0; 6];
        file.read_exact_at(&mut kept, 5000).unwrap();
        assert_eq!(&kept, b"before");
        map.write(9_995, b"world");
        let mut buf = [0; 5];
        file.read_exact_at(&mut buf, 9_995).unwrap();
        assert_eq!(&buf, b"world");
        file.sync_data().unwrap();
        drop(file);
        map.write(0, b"hello");
        drop(map);
        assert_eq!(fs::read(&path).unwrap()[..5], *b"hello");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn mapped_writes_persist_without_staying_resident() {
        const LEN: usize = 8 << 20;
        let dir = tempfile::tempdir().unwrap();
        let file = OsFs
            .open(&dir.path().join("a"), OpenMode::CreateNew)
            .unwrap();
        file.allocate(LEN as u64).unwrap();
        let map = file.map(LEN as u64).unwrap().unwrap();
        let byte = |at: usize| (at / 1000 % 251) as u8 + 1;
        for at in (0..LEN).step_by(1000) {
            map.write(at as u64, &vec![byte(at); 1000.min(LEN - at)]);
        }
        // A write to a mapped range that was already released still works.
        map.write(5000, b"again");
        let mut bytes = vec![0; LEN];
        file.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(&bytes[5000..5005], b"again");
        bytes[5000..5005].fill(byte(5000));
        assert!(bytes.iter().enumerate().all(|(at, &b)| b == byte(at)));
        // The resident size of the mapping, in KiB.
        let maps = fs::read_to_string("/proc/self/smaps").unwrap();
        let path = file.path().to_string_lossy().into_owned();
        let ours = maps.lines().skip_while(|line| !line.ends_with(&path));
        let mut ours = ours.filter_map(|line| line.strip_prefix("Rss:"));
        let held = ours.next().unwrap().trim().trim_end_matches(" kB");
        assert!(held.parse::<u64>().unwrap() <= 1024, "{held}");
    }

    #[cfg(target_os = "linux")]
    #[test]
    #[should_panic(expected = "to a mapping of 4096")]
    fn a_store_outside_of_the_mapping_panics() {
        let dir = tempfile::tempdir().unwrap();
        let file = OsFs
            .open(&dir.path().join("a"), OpenMode::CreateNew)
            .unwrap();
        file.allocate(4096).unwrap();
        file.map(4096).unwrap().unwrap().write(4095, b"ab");
    }
}
