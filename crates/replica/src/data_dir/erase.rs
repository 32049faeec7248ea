//! Deletes the data of a node that has left its cluster.
//!
//! A file is deleted only if it is known to be the node's. In the top directory, where users may keep files too, the
//! file must have the right magic number. In the subdirectories that the node has created, it is enough that the engine
//! or the log reserves the file's name, because a file that a crash has cut short has no magic number.

use std::path::Path;
use std::sync::Arc;

use firn_engine::directory::has_own_magic;
use firn_engine::filenames::{self, FileKind};
use firn_engine::version::manifest;
use firn_io::fs::Fs;
use firn_io::fs::owner::has_magic_or_is_torn;
use firn_io::wal::segment::is_log_file;

use super::{DataDir, HOME, OVERWRITTEN, READY, is_from_transfer};
use crate::error::Result;

/// The engine's files that have no number in their name, each with the bytes that it starts with.
const UNNUMBERED_FILES: [(&str, &[u8]); 4] = [
    (filenames::CURRENT, b"MANIFEST-"),
    (filenames::CURRENT_TMP, b"MANIFEST-"),
    (filenames::LOCK, &[0]),
    (filenames::BALLAST, &[0; 512]),
];

fn is_engine_name(name: &str) -> bool {
    filenames::parse(name).is_some() || UNNUMBERED_FILES.iter().any(|(own, _)| *own == name)
}

/// Deletes the files in `dir` that `is_own` accepts, and then `dir` if nothing else is in it.
fn empty_dir(fs: &dyn Fs, dir: &Path, is_own: impl Fn(&str) -> bool) -> Result<()> {
    if !fs.exists(dir)? {
        return Ok(());
    }
    for entry in fs.list(dir)? {
        if !entry.is_dir && is_own(&entry.name) {
            fs.remove_file(&dir.join(&entry.name))?;
        }
    }
    fs.sync_dir(dir)?;
    if fs.list(dir)?.is_empty() {
        fs.remove_dir(dir)?;
    }
    Ok(())
}

/// Deletes those of `files` in `dir` that start with their magic number.
fn remove_marked(fs: &dyn Fs, dir: &Path, files: &[(&str, &[u8])]) -> Result<()> {
    for entry in fs.list(dir)?.into_iter().filter(|entry| !entry.is_dir) {
        let path = dir.join(&entry.name);
        if let Some((_, magic)) = files.iter().find(|(name, _)| *name == entry.name)
            && has_magic_or_is_torn(fs, &path, magic)?
        {
            fs.remove_file(&path)?;
        }
    }
    Ok(())
}

/// Whether `name` in `dir` is the manifest of a replica's state, and not that of a standalone database.
fn is_manifest_of_replica(fs: &dyn Fs, dir: &Path, name: &str) -> bool {
    let Some(FileKind::Manifest(id)) = filenames::parse(name) else {
        return false;
    };
    let mut has_position = false;
    let read = manifest::read(fs, dir, id, |_, edit| {
        has_position |= edit.applied.is_some();
        Ok(())
    });
    read.is_ok() && has_position
}

/// Deletes an adopted database, whose files lie in the node's top directory. The manifests are deleted last, because
/// after a crash they prove that the remaining files are the node's.
pub(super) fn erase_adopted(fs: &dyn Fs, root: &Path) -> Result<()> {
    let entries = fs.list(root)?.into_iter().filter(|entry| !entry.is_dir);
    let names = entries.map(|entry| entry.name);
    let (proofs, others): (Vec<String>, Vec<String>) =
        names.partition(|name| is_manifest_of_replica(fs, root, name));
    if proofs.is_empty() {
        return Ok(());
    }
    for name in others {
        if has_own_magic(fs, root, &name)? {
            fs.remove_file(&root.join(name))?;
        }
    }
    remove_marked(fs, root, &UNNUMBERED_FILES)?;
    fs.sync_dir(root)?;
    for name in proofs {
        fs.remove_file(&root.join(name))?;
    }
    Ok(())
}

impl DataDir {
    /// Deletes the log, which must be closed, and the index of its changes.
    pub(crate) fn erase_log(&self) -> Result<()> {
        self.remove_change_index()?;
        empty_dir(&*self.fs, &self.log_dir(), is_log_file)
    }

    /// Deletes the log, the states and HOME of a stopped node, and keeps the files of other programs. HOME goes last,
    /// so a call after a crash deletes the rest. Until then, the directory must not be opened.
    ///
    /// # Errors
    /// HOME is damaged or was written by a newer build; I/O.
    pub fn erase(fs: &Arc<dyn Fs>, root: &Path) -> Result<()> {
        let Some(data_dir) = Self::open_read_only(Arc::clone(fs), root)? else {
            return Ok(());
        };
        let fs = &**fs;
        for state in 1..=data_dir.state {
            empty_dir(fs, &root.join(data_dir.state_name(state)), is_engine_name)?;
        }
        data_dir.remove_snapshots()?;
        let next_state = data_dir.state_name(data_dir.state + 1);
        let incoming = data_dir.incoming();
        for dir in [
            root.join(format!("{next_state}.partial")),
            root.join(next_state),
            incoming.join(READY),
        ] {
            empty_dir(fs, &dir, is_engine_name)?;
        }
        if fs.exists(&incoming)? {
            let received = fs.list(&incoming)?.into_iter().filter(is_from_transfer);
            let received: Vec<String> = received.map(|entry| entry.name).collect();
            empty_dir(fs, &incoming, |name| received.iter().any(|it| it == name))?;
        }
        data_dir.erase_log()?;
        erase_adopted(fs, root)?;
        let mut node_files = OVERWRITTEN.to_vec();
        node_files.retain(|(name, _)| *name != HOME);
        remove_marked(fs, root, &node_files)?;
        fs.sync_dir(root)?;
        fs.remove_file(&root.join(HOME))?;
        Ok(fs.sync_dir(root)?)
    }
}
