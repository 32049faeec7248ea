//! Direct operating system access for the command: the user's files, the benchmark clock, `/proc` and `/sys`. The
//! database uses `firn_io` instead.
#![allow(
    clippy::disallowed_methods,
    reason = "the user's files and the benchmark clock are outside the database's I/O layer"
)]

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::exit::{Failure, Result};
use crate::signals::TemporaryPath;

/// How many names are tried for a temporary file or directory.
const NAME_ATTEMPTS: u32 = 1_000;

/// The mode of a new output file, which may have all the data of a store.
const OWNER_ONLY: u32 = 0o600;

fn error_for(path: &Path) -> impl Fn(io::Error) -> Failure {
    let path = path.to_path_buf();
    move |error| Failure::usage(format!("{}: {error}", path.display()))
}

/// Reads a whole input file; `-` is stdin. Fails if the file is longer than `limit` bytes.
pub(crate) fn read_input(path: &Path, limit: usize) -> Result<Vec<u8>> {
    Ok(firn_import::files::read_input(path, limit)?)
}

/// Whether `path` is a regular file, or a link to one. `-` is not.
pub(crate) fn is_regular_file(path: &Path) -> bool {
    path != Path::new("-") && std::fs::metadata(path).is_ok_and(|found| found.is_file())
}

/// Calls `write` to fill an output file. An existing pipe or device is written directly. Otherwise the output goes to a
/// temporary file, which is synced and renamed only if `write` succeeds, so that a failed export never looks complete.
/// For a symbolic link, the target is replaced. A replaced file keeps its permissions, and only the owner can read a
/// new one.
pub(crate) fn create_output(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> Result<()>,
) -> Result<()> {
    const BUFFER: usize = 256 << 10;
    let existing = std::fs::metadata(path).ok();
    if existing
        .as_ref()
        .is_some_and(|existing| !existing.is_file())
    {
        let file = OpenOptions::new().write(true).open(path);
        let mut out = io::BufWriter::with_capacity(BUFFER, file.map_err(error_for(path))?);
        write(&mut out)?;
        return Ok(out.flush()?);
    }
    let target = target_of(path)?;
    let (partial, file) = TemporaryPath::create(|| create_partial_file(&target))?;
    if let Some(existing) = existing {
        let copied_permissions = file.set_permissions(existing.permissions());
        copied_permissions.map_err(error_for(partial.path()))?;
    }
    let mut out = io::BufWriter::with_capacity(BUFFER, file);
    write(&mut out)?;
    let file = out
        .into_inner()
        .map_err(|e| error_for(partial.path())(e.into_error()))?;
    firn_io::fs::os::sync::all(&file).map_err(error_for(partial.path()))?;
    std::fs::rename(partial.path(), &target).map_err(error_for(&target))
}

/// The first and the last `len` bytes of a regular file. `None` if the path is missing or something else.
pub(crate) fn read_head_and_tail(path: &Path, len: u64) -> Result<Option<[Vec<u8>; 2]>> {
    use std::os::unix::fs::FileExt as _;
    let Some(size) = std::fs::metadata(path)
        .ok()
        .filter(|file| file.is_file())
        .map(|file| file.len())
    else {
        return Ok(None);
    };
    let (file, len) = (
        std::fs::File::open(path).map_err(error_for(path))?,
        len.min(size),
    );
    let read = |at| {
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, at)
            .map(|()| bytes)
            .map_err(error_for(path))
    };
    Ok(Some([read(0)?, read(size - len)?]))
}

/// Resolves a chain of symbolic links, even if the final target does not exist.
fn target_of(path: &Path) -> Result<PathBuf> {
    const MAX_SYMLINKS: usize = 40;
    let mut target = path.to_path_buf();
    for _ in 0..MAX_SYMLINKS {
        let Ok(next) = std::fs::read_link(&target) else {
            return Ok(target);
        };
        // A relative target is relative to the link's directory.
        target = target.parent().unwrap_or(Path::new("")).join(next);
    }
    Err(Failure::usage(format!(
        "{}: more than {MAX_SYMLINKS} symbolic links",
        path.display()
    )))
}

/// Creates a uniquely named file next to `target`.
fn create_partial_file(target: &Path) -> Result<(PathBuf, File)> {
    let Some(name) = target.file_name() else {
        let message = format!("{}: not a valid file name", target.display());
        return Err(Failure::usage(message));
    };
    let process = std::process::id();
    for attempt in 0..NAME_ATTEMPTS {
        let mut partial = name.to_os_string();
        partial.push(format!(".{process}-{attempt}.partial"));
        let path = target.with_file_name(partial);
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(OWNER_ONLY);
        match options.open(&path) {
            Ok(file) => return Ok((path, file)),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(error_for(&path)(e)),
        }
    }
    let message = format!(
        "{}: cannot find an unused name for the temporary file",
        target.display()
    );
    Err(Failure::usage(message))
}

/// Writes a generated file, making its directory. An existing file is replaced only if it contains `signature`.
pub(crate) fn write_generated(path: &Path, bytes: &[u8], signature: &str) -> Result<()> {
    if path.exists() {
        let old = std::fs::read(path).map_err(error_for(path))?;
        if !String::from_utf8_lossy(&old).contains(signature) {
            return Err(Failure::usage(format!(
                "{} exists and was not written by firn: move it, or choose another directory",
                path.display()
            )));
        }
    }
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(error_for(dir))?;
    }
    std::fs::write(path, bytes).map_err(error_for(path))
}

/// Reads and trims a file in `/proc` or `/sys`. Returns `None` if it cannot be read.
pub(crate) fn read_kernel_file(path: &str) -> Option<String> {
    std::fs::read_to_string(path)
        .ok()
        .map(|text| text.trim().to_owned())
}

/// Expands a leading `~`, as the server does for its settings.
pub(crate) fn expand_home(mut path: PathBuf) -> PathBuf {
    firn_server::config::expand_home(&mut path, std::env::var("HOME").ok().as_deref());
    path
}

/// An absolute path, with symbolic links resolved if the path exists.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::fs::canonicalize(path)
        .or_else(|_| std::path::absolute(path))
        .unwrap_or(path.to_path_buf())
}

/// The current time, for measurements.
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Waits until `until` with the precision that an open-loop load generator needs: sleeps for most
/// of it, spins for the rest.
pub(crate) fn wait_until(until: Instant) {
    const SPIN: Duration = Duration::from_micros(60);
    loop {
        let Some(remaining) = until.checked_duration_since(Instant::now()) else {
            return;
        };
        if remaining > SPIN {
            std::thread::sleep(remaining - SPIN);
        } else {
            std::hint::spin_loop();
        }
    }
}

/// Creates a directory under `$TMPDIR` (or `/tmp`) that only its owner can access.
pub(crate) fn temp_dir(prefix: &str) -> Result<TemporaryPath> {
    let base = std::env::temp_dir();
    let create = || {
        for attempt in 0..NAME_ATTEMPTS {
            let path = base.join(format!("{prefix}-{}-{attempt}", std::process::id()));
            match std::fs::DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok((path, ())),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => {
                    let base = base.display();
                    let message = format!("cannot create a temporary directory in {base}: {e}");
                    let advice = "set TMPDIR to a writable directory with enough space";
                    return Err(Failure::usage(message).advise(advice));
                }
            }
        }
        Err(Failure::usage(format!(
            "cannot find an unused name for a temporary directory in {}",
            base.display()
        )))
    };
    Ok(TemporaryPath::create(create)?.0)
}

/// The path in an environment variable, if it is set and not empty.
pub(crate) fn env_path(variable: &str) -> Option<PathBuf> {
    let found = environment()
        .into_iter()
        .find(|(name, path)| name == variable && !path.is_empty());
    found.map(|(_, path)| expand_home(firn_server::config::unquote_variable(&path).into()))
}

/// The value of an environment variable, if it is set and not empty.
pub(crate) fn env_var(name: &str) -> Option<String> {
    let found = environment()
        .into_iter()
        .find(|(variable, value)| variable == name && !value.is_empty());
    found.map(|(_, value)| firn_server::config::unquote_variable(&value).to_owned())
}

/// The environment as string pairs. Skips variables that are not UTF-8, which cannot be settings.
pub(crate) fn environment() -> Vec<(String, String)> {
    let text = |s: std::ffi::OsString| OsStr::to_str(&s).map(str::to_owned);
    std::env::vars_os()
        .filter_map(|(name, value)| Some((text(name)?, text(value)?)))
        .collect()
}
