//! Scratch directories that provably belong to FirnDB, so that removing them is safe.
//!
//! ```text
//! NAME/, or NAME-1/, NAME-2/ ... if that name is taken      mode 0700
//!   FIRN-SCRATCH    the marker: "FirnDB scratch directory, version 1\n", locked while the directory is in use
//!   work/           the caller's files
//! ```
//!
//! # Invariants
//!
//! * The directory is created exclusively. An existing path is never adopted unless it has a valid marker.
//! * The marker is locked before it becomes valid, and invalid before it is unlocked for removal. So a valid marker
//!   that nobody has locked means that its process ended: the directory is *abandoned*.
//! * Only `work/` and the marker are ever removed. Symbolic links are not followed.
//!
//! # After a crash
//!
//! * Before the marker is durable, or after it was emptied: a directory without data. It stays, and the next name is
//!   used.
//! * In between: an abandoned directory, which the next use of the same name removes or resumes.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::fs::owner::read_prefix;
use crate::fs::{FileLock, Fs, OpenMode, parent_of};

const MARKER: &str = "FIRN-SCRATCH";
const MARKER_TEXT: &[u8] = b"FirnDB scratch directory, version 1\n";
const WORK: &str = "work";
/// How many names are tried before giving up.
const MAX_ATTEMPTS: u32 = 10_000;

/// A scratch directory in use. Dropping it without [`remove`](Self::remove) leaves it abandoned.
#[derive(Debug)]
pub struct ScratchDir {
    fs: Arc<dyn Fs>,
    root: PathBuf,
    lock: Mutex<Option<Box<dyn FileLock>>>,
}

/// The path beside `path` whose name has `suffix` appended. A trailing slash is ignored.
pub fn sibling(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.components().as_path().as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

impl ScratchDir {
    /// Creates a scratch directory at `name`, including missing parents. If the name is taken, appends `-1`, `-2` and
    /// so on. First removes abandoned scratch directories of the same name.
    ///
    /// # Errors
    /// I/O.
    pub fn create(fs: &Arc<dyn Fs>, name: &Path) -> Result<Self> {
        for abandoned in Self::abandoned(fs, name) {
            // A leftover costs only space, and the next call tries again.
            let _ = abandoned.remove();
        }
        if let Some(parent) = parent_of(name)
            && !fs.exists(parent)?
        {
            fs.create_dir_durable(parent)?;
        }
        for attempt in 0..MAX_ATTEMPTS {
            let root = match attempt {
                0 => name.to_owned(),
                _ => sibling(name, &format!("-{attempt}")),
            };
            match fs.create_private_dir(&root) {
                Err(error) if error.source.kind() == ErrorKind::AlreadyExists => continue,
                created => created?,
            }
            let scratch = Self {
                fs: Arc::clone(fs),
                root,
                lock: Mutex::new(None),
            };
            if let Err(error) = scratch.initialize() {
                // The first error is the one to report.
                let _ = scratch.remove();
                return Err(error);
            }
            return Ok(scratch);
        }
        let taken = ErrorKind::AlreadyExists.into();
        Err(Error::new("create directory", name, taken))
    }

    /// Takes over an abandoned scratch directory of this name with its files, or creates a new one.
    ///
    /// # Errors
    /// I/O.
    pub fn resume(fs: &Arc<dyn Fs>, name: &Path) -> Result<Self> {
        let Some(scratch) = Self::abandoned(fs, name).into_iter().next() else {
            return Self::create(fs, name);
        };
        fs.create_private_dir_durable(&scratch.path())?;
        Ok(scratch)
    }

    /// Removes all abandoned scratch directories in `parent`, whatever their names.
    ///
    /// # Errors
    /// I/O.
    pub fn remove_abandoned(fs: &Arc<dyn Fs>, parent: &Path) -> Result<()> {
        for entry in fs.list(parent)?.into_iter().filter(|entry| entry.is_dir) {
            if let Some(abandoned) = Self::take_over(fs, parent.join(entry.name)) {
                abandoned.remove()?;
            }
        }
        Ok(())
    }

    /// The directory for the caller's files. The caller may rename it to keep them.
    pub fn path(&self) -> PathBuf {
        self.root.join(WORK)
    }

    /// Removes the caller's files, and the scratch directory unless something else was put into it.
    ///
    /// # Errors
    /// I/O. The directory is then abandoned when `self` is dropped.
    pub fn remove(&self) -> Result<()> {
        let (fs, marker) = (&self.fs, self.root.join(MARKER));
        if fs.exists(&self.path())? {
            fs.remove_dir_all(&self.path())?;
        }
        if fs.exists(&marker)? {
            // Make the removal of the files durable first, or a power loss could leave them without a valid marker.
            fs.sync_dir(&self.root)?;
            fs.open(&marker, OpenMode::ReadWrite)?.set_len(0)?;
            // Close the marker before removing it: NFS keeps a name for a removed file that is still open.
            *self.lock.lock() = None;
            fs.remove_file(&marker)?;
        }
        match fs.remove_dir(&self.root) {
            Err(error) if error.source.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
            removed => removed,
        }
    }

    fn initialize(&self) -> Result<()> {
        let marker = self.root.join(MARKER);
        let file = self.fs.open(&marker, OpenMode::CreateNew)?;
        // Ignore a failure to lock. On a file system without locks, `take_over` cannot lock the marker either, so no
        // other process can take the directory over.
        *self.lock.lock() = self.fs.lock(&marker).ok();
        file.write_at(MARKER_TEXT, 0)?;
        file.sync_data()?;
        self.fs.create_private_dir(&self.path())?;
        self.fs.sync_dir(&self.root)?;
        parent_of(&self.root).map_or(Ok(()), |parent| self.fs.sync_dir(parent))
    }

    /// Locks the abandoned directories that [`create`](Self::create) made for `name`.
    fn abandoned(fs: &Arc<dyn Fs>, name: &Path) -> Vec<Self> {
        let (Some(parent), Some(stem)) = (parent_of(name), name.file_name()) else {
            return Vec::new();
        };
        let stem = stem.to_string_lossy();
        // A parent that is missing or cannot be listed has nothing to clean up.
        let entries = fs.list(parent).unwrap_or_default().into_iter();
        let found = entries.filter(|entry| entry.is_dir).filter_map(|entry| {
            let suffix = entry.name.strip_prefix(&*stem)?;
            if !suffix.is_empty() {
                suffix.strip_prefix('-')?.parse::<u32>().ok()?;
            }
            Self::take_over(fs, sibling(name, suffix))
        });
        found.collect()
    }

    /// Locks `root` if it is an abandoned scratch directory.
    fn take_over(fs: &Arc<dyn Fs>, root: PathBuf) -> Option<Self> {
        let marker = root.join(MARKER);
        let is_valid = || {
            let text = read_prefix(&**fs, &marker, MARKER_TEXT.len() + 1);
            text.is_ok_and(|text| text == MARKER_TEXT)
        };
        // Validate the marker before locking it, because locking would create a missing file. Validate it again
        // afterwards, because its owner may have just finished with the directory.
        let lock = is_valid().then(|| fs.lock(&marker).ok())??;
        is_valid().then(|| Self {
            fs: Arc::clone(fs),
            root,
            lock: Mutex::new(Some(lock)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::fault::{FaultFs, Verdict};
    use crate::fs::mem::{CrashMode, MemFs};
    use crate::fs::os::OsFs;

    fn names(fs: &dyn Fs, dir: impl AsRef<Path>) -> Vec<String> {
        let entries = fs.list(dir.as_ref()).unwrap();
        entries.into_iter().map(|entry| entry.name).collect()
    }

    #[test]
    fn only_abandoned_directories_are_removed_or_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let (fs, at): (Arc<dyn Fs>, _) = (Arc::new(OsFs), |name| dir.path().join(name));
        fs.create_dir_all(&at("s/work")).unwrap();
        fs.write_whole(&at("s/FIRN-SCRATCH"), b"foreign").unwrap();
        fs.create_dir_all(&at("s-1")).unwrap();
        // A link to an abandoned directory of another name.
        drop(ScratchDir::create(&fs, &at("other")).unwrap());
        std::os::unix::fs::symlink(at("other"), at("s-2")).unwrap();

        let live = ScratchDir::create(&fs, &at("s")).unwrap();
        assert_eq!(live.path(), at("s-3/work"));
        let second = ScratchDir::resume(&fs, &at("s")).unwrap();
        assert_eq!(second.path(), at("s-4/work"));
        fs.write_whole(&second.path().join("file"), b"kept")
            .unwrap();
        drop(second);
        let resumed = ScratchDir::resume(&fs, &at("s")).unwrap();
        assert_eq!(names(&*fs, resumed.path()), ["file"]);
        drop(resumed);
        let fresh = ScratchDir::create(&fs, &at("s")).unwrap();
        assert!(names(&*fs, at("s-4/work")).is_empty());
        fs.write_whole(&at("s-4/notes"), b"foreign").unwrap();
        fresh.remove().unwrap();
        assert_eq!(names(&*fs, at("s-4")), ["notes"]);
        assert_eq!(names(&*fs, at("other")), [MARKER, WORK]);

        ScratchDir::remove_abandoned(&fs, dir.path()).unwrap();
        assert_eq!(names(&*fs, dir.path()), ["s", "s-1", "s-2", "s-3", "s-4"]);
        assert_eq!(names(&*fs, at("s")), [MARKER, WORK]);
        assert_eq!(names(&*fs, at("s-3")), [MARKER, WORK]);
    }

    #[test]
    fn no_data_is_left_after_a_power_loss_at_any_step() {
        let disk = MemFs::new();
        let images = Arc::new(Mutex::new(Vec::new()));
        let fault = FaultFs::new(Arc::new(disk.clone()), 1);
        let seen = Arc::clone(&images);
        fault.set_hook(Box::new(move |_, _| {
            let mut seen = seen.lock();
            for mode in [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn] {
                let seed = seen.len() as u64;
                seen.push(disk.crash(seed, mode));
            }
            Verdict::Proceed
        }));
        let (fs, name): (Arc<dyn Fs>, _) = (Arc::new(fault), Path::new("/s"));
        let scratch = ScratchDir::create(&fs, name).unwrap();
        fs.write_whole(&scratch.path().join("data"), b"x").unwrap();
        scratch.remove().unwrap();
        let images = std::mem::take(&mut *images.lock());
        let data = &scratch.path().join("data");
        assert!(images.iter().any(|image| image.read_file(data).is_ok()));
        for image in images {
            let fs: Arc<dyn Fs> = Arc::new(image.clone());
            ScratchDir::create(&fs, name).unwrap().remove().unwrap();
            assert!(image.read_file(data).is_err());
        }
    }
}
