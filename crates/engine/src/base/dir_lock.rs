//! The lock of a database's directory: one writer, or any number of readers.

use std::path::Path;

use firn_io::Env;
use firn_io::fs::FileLock;

use crate::base::error::{Error, Result};
use crate::base::filenames;

/// Locks `dir` for a writer.
pub(crate) fn exclusive(env: &Env, dir: &Path) -> Result<Box<dyn FileLock>> {
    let locked = env.fs.lock(&dir.join(filenames::LOCK));
    locked.map_err(|error| refusal(dir, error))
}

/// Locks `dir` for a reader, without writing to it. `None` if the file system has no locks.
pub(crate) fn shared(env: &Env, dir: &Path) -> Result<Option<Box<dyn FileLock>>> {
    let locked = env.fs.lock_shared(&dir.join(filenames::LOCK));
    locked.map_err(|error| refusal(dir, error))
}

fn refusal(dir: &Path, error: firn_io::Error) -> Error {
    if error.source.kind() == std::io::ErrorKind::WouldBlock {
        Error::Locked(dir.to_path_buf())
    } else {
        error.into()
    }
}
