//! Opens and lists the files that the user names.
#![allow(
    clippy::disallowed_methods,
    reason = "the user's files are outside the database's I/O layer"
)]

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use crate::error::{Cause, Failure, Result};

fn error_for(path: &Path) -> impl Fn(io::Error) -> Failure {
    let path = path.to_path_buf();
    move |error| Failure::usage(format!("{}: {error}", path.display()))
}

/// Opens an input file; `-` is stdin.
pub fn open_input(path: &Path) -> Result<BufReader<Box<dyn Read>>> {
    const BUFFER: usize = 256 << 10;
    let input: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        let file = File::open(path).map_err(error_for(path))?;
        if file.metadata().map_err(error_for(path))?.is_dir() {
            return Err(Failure::usage(format!("{} is a directory", path.display())));
        }
        Box::new(file)
    };
    Ok(BufReader::with_capacity(BUFFER, input))
}

/// Reads a whole input file of at most `limit` bytes.
pub fn read_input(path: &Path, limit: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = open_input(path)?
        .take(limit as u64 + 1)
        .read_to_end(&mut bytes);
    read.map_err(error_for(path))?;
    if bytes.len() > limit {
        let message = format!("{}: longer than the limit of {limit} bytes", path.display());
        return Err(Failure::new(Cause::Refused, message));
    }
    Ok(bytes)
}

/// Opens `path` if it is a regular file.
pub(crate) fn open_regular(path: &Path) -> Result<Option<File>> {
    let is_regular = path != Path::new("-") && path.is_file();
    let file = is_regular.then(|| File::open(path).map_err(error_for(path)));
    file.transpose()
}

/// Creates a file without a name in `$TMPDIR`. It disappears when it is closed, even after a crash.
pub(crate) fn temporary() -> Result<File> {
    tempfile::tempfile().map_err(temporary_error)
}

pub(crate) fn temporary_error(error: io::Error) -> Failure {
    let dir = std::env::temp_dir();
    let message = format!(
        "cannot write a temporary file in {}: {error}",
        dir.display()
    );
    Failure::new(Cause::Refused, message)
        .advise("set TMPDIR to a writable directory with enough space")
}

/// The paths in a directory, in name order.
pub(crate) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = std::fs::read_dir(dir).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<_> = paths.map_err(error_for(dir))?;
    paths.sort();
    Ok(paths)
}

/// The length of a regular file, for progress reports; `None` for a pipe.
pub(crate) fn input_len(path: &Path) -> Option<u64> {
    let metadata = std::fs::metadata(path).ok()?;
    metadata.is_file().then_some(metadata.len())
}

/// A file found by [`walk`].
#[derive(Debug)]
pub struct WalkEntry {
    /// The path, which starts with the root of the walk.
    pub path: PathBuf,
    /// The length in bytes.
    pub len: u64,
}

/// The directory entries that [`walk`] skipped.
#[derive(Debug, Default)]
pub struct SkippedPaths {
    count: u64,
    first: PathBuf,
}

impl SkippedPaths {
    /// Reports the skipped entries, if there are any.
    pub fn print_note(&self) {
        if self.count > 0 {
            let count = crate::text::count(self.count);
            let first = self.first.display();
            crate::messages::note(format_args!(
                "skipped {count} paths that are not regular files; the first is {first}"
            ));
        }
    }
}

/// Calls `each` with every regular file under `root`, in name order. Follows symbolic links to files, but not links to
/// directories, which could form a cycle.
pub fn walk(root: &Path, each: &mut dyn FnMut(WalkEntry) -> Result<()>) -> Result<SkippedPaths> {
    let mut skipped = SkippedPaths::default();
    walk_into(root, each, &mut skipped)?;
    Ok(skipped)
}

fn walk_into(
    root: &Path,
    each: &mut dyn FnMut(WalkEntry) -> Result<()>,
    skipped: &mut SkippedPaths,
) -> Result<()> {
    for path in list(root)? {
        let link_metadata = std::fs::symlink_metadata(&path).map_err(error_for(&path))?;
        if link_metadata.is_dir() {
            walk_into(&path, each, skipped)?;
            continue;
        }
        // The link may be dangling.
        let target = std::fs::metadata(&path).ok();
        match target.filter(std::fs::Metadata::is_file) {
            Some(file) => each(WalkEntry {
                path,
                len: file.len(),
            })?,
            None => {
                if skipped.count == 0 {
                    skipped.first = path;
                }
                skipped.count += 1;
            }
        }
    }
    Ok(())
}
