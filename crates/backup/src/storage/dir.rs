//! Backups in a directory.
//!
//! An object is written to a new file with a random name in `tmp/`, synced, and renamed. A crash leaves that file.
//! Writers remove it once it is a day old, if its name and its first bytes show that FirnDB wrote it. Opening the
//! directory and reading from it change nothing.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_io::Env;
use firn_io::fs::owner::read_prefix;
use firn_io::fs::{Advice, DirEntry, Fs, OpenMode, parent_of};

use crate::error::{Error, Result};
use crate::storage::{HEADER_MAGIC, OBJECT_MAGIC, ObjectInfo, Storage, is_system_entry};

const TMP: &str = "tmp";
const DAY_MS: u64 = 24 * 3_600_000;
/// How many entries of a folder a listing holds in memory at a time. A month of log is half a million segments.
const PAGE_ENTRIES: usize = if cfg!(test) { 2 } else { 32_768 };

/// A backup destination in a directory.
#[derive(derive_more::Debug)]
#[debug("{}", root.display())]
pub struct Directory {
    env: Env,
    root: PathBuf,
    /// When `tmp/` is next searched for leftovers, in Unix milliseconds.
    next_cleanup_ms: AtomicU64,
}

fn failed(error: impl fmt::Display) -> Error {
    Error::Storage(error.to_string())
}

/// Whether an error means that the file does not exist.
fn is_missing(error: &firn_io::error::Error) -> bool {
    error.is_not_found()
}

/// Whether an object's name is that of a temporary file.
pub(crate) fn is_temporary(name: &str) -> bool {
    let number = name
        .rsplit('/')
        .next()
        .and_then(|digits| u64::from_str_radix(digits, 16).ok());
    number.is_some_and(|number| temporary_name(number) == name)
}

fn temporary_name(number: u64) -> String {
    format!("{TMP}/{number:016x}")
}

impl Directory {
    /// Opens the destination at `root`, which need not exist.
    pub fn at(env: &Env, root: &Path) -> Arc<dyn Storage> {
        Arc::new(Self {
            env: env.clone(),
            root: root.to_owned(),
            next_cleanup_ms: AtomicU64::new(0),
        })
    }

    fn fs(&self) -> &dyn Fs {
        &*self.env.fs
    }

    /// Removes old temporary files of FirnDB, at most once a day.
    fn clear_tmp(&self) -> Result<()> {
        let now_ms = self.env.clock.unix_ms();
        if now_ms < self.next_cleanup_ms.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.next_cleanup_ms
            .store(now_ms + DAY_MS, Ordering::Relaxed);
        for entry in self.entries(TMP)? {
            let name = format!("{TMP}/{}", entry.name);
            let path = self.root.join(&name);
            if !is_temporary(&name) || self.modified_ms(&path) + DAY_MS >= now_ms {
                continue;
            }
            let magic = read_prefix(self.fs(), &path, OBJECT_MAGIC.len());
            if magic.is_ok_and(|magic| magic == OBJECT_MAGIC || magic == HEADER_MAGIC) {
                self.fs().remove_file(&path).map_err(failed)?;
            }
        }
        Ok(())
    }

    fn modified_ms(&self, path: &Path) -> u64 {
        let found = self.fs().modified_ns(path).ok().flatten();
        found.map_or_else(|| self.env.clock.unix_ms(), |ns| ns / 1_000_000)
    }

    /// Writes `bytes` to a new temporary file, syncs it and returns its path.
    fn write_temp_file(&self, bytes: &[u8]) -> Result<PathBuf> {
        let tmp = self.root.join(TMP);
        self.create_dir(&tmp)?;
        // Ignore errors: leftover temporary files only waste space.
        let _ = self.clear_tmp();
        let path = self.root.join(temporary_name(self.env.entropy.next_u64()));
        let file = self.fs().open(&path, OpenMode::CreateNew).map_err(failed)?;
        // The directories may be open, if an earlier release has created them. Some file systems, such as FAT, refuse
        // modes, and the backup must still be made there.
        let _ = self.fs().make_private(&path);
        let write = || -> firn_io::error::Result<()> {
            // Write in small steps, so as not to delay the fsyncs of a store on the same disk.
            file.write_gently(bytes, 0)?;
            file.sync_data()?;
            // The file will not be read soon, and would evict pages that clients read.
            file.advise(0, 0, Advice::DontNeed);
            Ok(())
        };
        if let Err(error) = write() {
            let _ = self.fs().remove_file(&path);
            return Err(failed(error));
        }
        Ok(path)
    }

    /// Returns the path of an object, and creates its parent directory.
    fn target(&self, name: &str) -> Result<PathBuf> {
        let path = self.root.join(name);
        if let Some(parent) = parent_of(&path) {
            self.create_dir(parent)?;
        }
        Ok(path)
    }

    /// Creates the root, or a directory below it, with those in between. Backups have all the data and the hashes of
    /// passwords, so only the owner can access a new directory, as with a data directory.
    fn create_dir(&self, dir: &Path) -> Result<()> {
        if self.fs().exists(dir).map_err(failed)? {
            return Ok(());
        }
        if let Some(parent) = parent_of(dir).filter(|parent| parent.starts_with(&self.root)) {
            self.create_dir(parent)?;
        }
        self.fs().create_private_dir_durable(dir).map_err(failed)
    }

    fn sync_parent(&self, path: &Path) -> Result<()> {
        match parent_of(path) {
            Some(parent) => self.fs().sync_dir(parent).map_err(failed),
            None => Ok(()),
        }
    }

    /// Like [`Storage::list`]. Returns `false` if `each` has stopped the listing.
    fn visit(
        &self,
        folder: &str,
        after: &str,
        each: &mut dyn FnMut(ObjectInfo) -> Result<bool>,
    ) -> Result<bool> {
        let prefix = if folder.is_empty() {
            String::new()
        } else {
            format!("{folder}/")
        };
        let inner = after.strip_prefix(&prefix).unwrap_or_default();
        // Start at the part of `after` before its first character up to `/`. For example, with `after` = `a-b` the
        // folder `a` must still be visited: it sorts before `a-b`, but its objects `a/...` sort after it.
        let mut from: String = inner.chars().take_while(|letter| *letter > '/').collect();
        loop {
            let page = match self
                .fs()
                .list_page(&self.root.join(folder), &from, PAGE_ENTRIES)
            {
                Err(error) if is_missing(&error) => return Ok(true),
                found => found.map_err(failed)?,
            };
            for entry in &page {
                // Skip entries such as `lost+found`, which are often readable only by root.
                if folder.is_empty() && is_system_entry(&entry.name) {
                    continue;
                }
                let name = format!("{prefix}{}", entry.name);
                let goes_on = if entry.is_dir {
                    self.visit(&name, after, each)?
                } else if name.as_str() > after {
                    let modified_ms = self.modified_ms(&self.root.join(&name));
                    each(ObjectInfo {
                        name,
                        len: entry.len,
                        modified_ms,
                    })?
                } else {
                    true
                };
                if !goes_on {
                    return Ok(false);
                }
            }
            match page.get(PAGE_ENTRIES - 1) {
                Some(last) => from = format!("{}\0", last.name),
                None => return Ok(true),
            }
        }
    }

    /// The entries of a folder. Empty if the folder does not exist.
    fn entries(&self, folder: &str) -> Result<Vec<DirEntry>> {
        match self.fs().list(&self.root.join(folder)) {
            Err(error) if is_missing(&error) => Ok(Vec::new()),
            found => found.map_err(failed),
        }
    }
}

impl Storage for Directory {
    fn concurrency(&self) -> usize {
        4
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        let path = self.target(name)?;
        let temp_path = self.write_temp_file(&bytes)?;
        self.fs().rename(&temp_path, &path).map_err(failed)?;
        self.sync_parent(&path)
    }

    fn create(&self, name: &str, bytes: Vec<u8>) -> Result<bool> {
        let path = self.target(name)?;
        if self.fs().exists(&path).map_err(failed)? {
            return Ok(false);
        }
        let temp_path = self.write_temp_file(&bytes)?;
        let linked = self.fs().hard_link(&temp_path, &path);
        let is_new = match linked {
            Ok(()) => {
                self.fs().remove_file(&temp_path).map_err(failed)?;
                true
            }
            Err(error) if error.source.kind() == std::io::ErrorKind::AlreadyExists => {
                self.fs().remove_file(&temp_path).map_err(failed)?;
                false
            }
            // The file system has no hard links, so a concurrent writer of the same name goes undetected.
            Err(_) => {
                self.fs().rename(&temp_path, &path).map_err(failed)?;
                true
            }
        };
        self.sync_parent(&path)?;
        Ok(is_new)
    }

    fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let file = match self.fs().open(&self.root.join(name), OpenMode::Read) {
            Err(error) if is_missing(&error) => return Ok(None),
            opened => opened.map_err(failed)?,
        };
        let mut bytes = vec![0; usize::try_from(file.len().map_err(failed)?).map_err(failed)?];
        file.read_exact_at(&mut bytes, 0).map_err(failed)?;
        Ok(Some(bytes))
    }

    fn prefixes(&self, names: &[String], len: usize) -> Result<Vec<Vec<u8>>> {
        let read = |name: &String| match read_prefix(self.fs(), &self.root.join(name), len) {
            // A file that cannot be read, such as one of another user, is not recognized and so not removed.
            Err(error)
                if is_missing(&error)
                    || error.source.kind() == std::io::ErrorKind::PermissionDenied =>
            {
                Ok(Vec::new())
            }
            read => read.map_err(failed),
        };
        names.iter().map(read).collect()
    }

    fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        each: &mut dyn FnMut(ObjectInfo) -> Result<bool>,
    ) -> Result<()> {
        self.visit(folder, after.unwrap_or_default(), each)
            .map(drop)
    }

    fn seeks_in_listings(&self) -> bool {
        false
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let entries = self.entries(folder)?.into_iter();
        let folders = entries.filter(|entry| entry.is_dir);
        Ok(folders
            .map(|entry| format!("{folder}/{}", entry.name))
            .collect())
    }

    fn remove(&self, names: &[String]) -> Result<()> {
        for name in names {
            let path = self.root.join(name);
            match self.fs().remove_file(&path) {
                Err(error) if is_missing(&error) => {}
                removed => removed.map_err(failed)?,
            }
            // Remove folders that became empty, except the root.
            let mut parent = parent_of(&path);
            while let Some(folder) = parent.filter(|folder| *folder != self.root) {
                if self.fs().remove_dir(folder).is_err() {
                    break;
                }
                parent = parent_of(folder);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_implements_storage() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Directory::at(&Env::os(1), &dir.path().join("a/b"));
        assert_eq!(storage.get("x/1").unwrap(), None);
        assert_eq!(storage.folders("x").unwrap(), Vec::<String>::new());
        storage.put("x/1", b"one".to_vec()).unwrap();
        storage.put("x/1", b"uno".to_vec()).unwrap();
        assert!(!storage.create("x/1", b"two".to_vec()).unwrap());
        assert!(storage.create("x/y/2", b"two".to_vec()).unwrap());
        assert!(storage.create("x/y/3", Vec::new()).unwrap());
        assert_eq!(storage.get("x/1").unwrap().unwrap(), b"uno");
        let long: Vec<u8> = (0..1_300_000).map(|at| (at % 251) as u8).collect();
        storage.put("long", long.clone()).unwrap();
        assert!(storage.get("long").unwrap() == Some(long));
        let names = |after: Option<&str>| {
            let mut names = Vec::new();
            let mut each = |listed: ObjectInfo| {
                assert!(listed.modified_ms > 1_700_000_000_000);
                names.push((listed.name, listed.len));
                Ok(names.len() < 3)
            };
            storage.list("x", after, &mut each).unwrap();
            names
        };
        let all = [
            ("x/1".to_owned(), 3),
            ("x/y/2".to_owned(), 3),
            ("x/y/3".to_owned(), 0),
        ];
        assert_eq!(names(None), all);
        assert_eq!(names(Some("x/y/2")), all[2..]);
        assert_eq!(storage.folders("x").unwrap(), ["x/y"]);
        storage
            .remove(&["x/y/2".into(), "x/y/3".into(), "none".into()])
            .unwrap();
        assert_eq!(storage.folders("x").unwrap(), Vec::<String>::new());
        assert_eq!(names(None), all[..1]);
    }

    #[test]
    fn a_listing_continues_over_pages_from_any_name() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Directory::at(&Env::os(1), dir.path());
        let all = [
            "x/1", "x/2", "x/2-1", "x/3/a", "x/3/b", "x/3/c", "x/4", "x/5", "x/6",
        ];
        for name in all {
            storage.put(name, Vec::new()).unwrap();
        }
        for after in all.into_iter().chain(["a", "x/3-1", "y"]) {
            let mut names = Vec::new();
            let mut each = |listed: ObjectInfo| {
                names.push(listed.name);
                Ok(true)
            };
            storage.list("x", Some(after), &mut each).unwrap();
            let expected: Vec<_> = all.into_iter().filter(|name| *name > after).collect();
            assert_eq!(names, expected);
        }
    }
}
