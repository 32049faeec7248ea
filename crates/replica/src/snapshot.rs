//! A snapshot: a directory with the engine's files as of one entry.
//!
//! A local snapshot consists of hard links, so it costs no space until a compaction replaces one of its files. To give
//! that space back early, each clone of a [`Snapshot`] holds each file separately. A transfer lets go of a file once it
//! has been delivered, and the file is removed when no clone holds it any more.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use firn_io::Env;
use firn_io::exec::Priority;
use firn_io::fs::Fs;
use tokio::sync::OnceCell;

use crate::error::Result;
use crate::message::{SnapshotFile, SnapshotMeta};

/// The engine's files as of one entry.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The snapshot's log position and membership.
    pub meta: SnapshotMeta,
    directory: Arc<Directory>,
    /// The files that this clone keeps, by name. A received snapshot keeps none, and removes none.
    held: BTreeMap<String, Arc<HeldFile>>,
}

#[derive(Debug)]
struct Directory {
    env: Env,
    path: PathBuf,
    /// The directory of the database whose files are linked here. `None` for a received snapshot.
    origin: Option<PathBuf>,
    /// The file list with checksums, computed on the first transfer by reading all files.
    listed: OnceCell<Arc<[SnapshotFile]>>,
}

/// Guard that removes a file of a local snapshot, and with the last one the directory.
#[derive(Debug)]
struct HeldFile {
    directory: Arc<Directory>,
    name: String,
}

impl Drop for HeldFile {
    fn drop(&mut self) {
        let fs = Arc::clone(&self.directory.env.fs);
        let dir = self.directory.path.clone();
        let file = dir.join(&self.name);
        let remove = move || {
            // The node's next open removes any leftovers.
            let _ = fs.remove_file(&file);
            // This fails while other files are left.
            let _ = fs.remove_dir(&dir);
        };
        // Compactions may be waiting for the space, so do not queue behind them.
        let exec = &self.directory.env.exec;
        exec.submit(Priority::High, Box::new(remove));
    }
}

impl Snapshot {
    fn new(env: Env, path: PathBuf, origin: Option<PathBuf>, meta: SnapshotMeta) -> Self {
        let directory = Directory {
            env,
            path,
            origin,
            listed: OnceCell::new(),
        };
        Self {
            meta,
            directory: Arc::new(directory),
            held: BTreeMap::new(),
        }
    }

    /// Wraps the files received into `dir`. Dropping the snapshot does not remove them.
    pub fn received(env: Env, dir: PathBuf, meta: SnapshotMeta) -> Self {
        Self::new(env, dir, None, meta)
    }

    /// Takes over the checkpoint in `dir` of the database in `origin`. Blocks.
    pub(crate) fn made(
        env: Env,
        dir: PathBuf,
        origin: PathBuf,
        meta: SnapshotMeta,
    ) -> Result<Self> {
        let entries = env.fs.list(&dir)?;
        let mut snapshot = Self::new(env, dir, Some(origin), meta);
        for entry in entries {
            let file = HeldFile {
                directory: Arc::clone(&snapshot.directory),
                name: entry.name.clone(),
            };
            snapshot.held.insert(entry.name, Arc::new(file));
        }
        Ok(snapshot)
    }

    /// The file system and directory that hold the snapshot's files.
    pub fn location(&self) -> (&Arc<dyn Fs>, &Path) {
        (&self.directory.env.fs, &self.directory.path)
    }

    /// The cached file list, filled on the first transfer.
    pub(crate) fn listed(&self) -> &OnceCell<Arc<[SnapshotFile]>> {
        &self.directory.listed
    }

    /// Lets go of a file that this clone will not read again.
    pub(crate) fn release(&mut self, name: &str) {
        self.held.remove(name);
    }

    /// Returns a blocking function that lists the files which the database has now.
    pub(crate) fn live_names(&self) -> impl FnOnce() -> Result<BTreeSet<String>> + use<> {
        let directory = Arc::clone(&self.directory);
        move || {
            let origin = directory.origin.as_ref().unwrap_or(&directory.path);
            let entries = directory.env.fs.list(origin)?;
            Ok(entries.into_iter().map(|entry| entry.name).collect())
        }
    }
}
