//! Direct operating system access for the command: the user's files, the benchmark clock, `/proc` and `/sys`. The
//! database uses `firn_io` instead.
#![allow(
    clippy::disallowed_methods,
    reason = "the user's files and the benchmark clock are outside the database's I/O layer"
)]

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use firn_import::files::open_input;

use crate::exit::{Failure, Result};

fn error_for(path: &Path) -> impl Fn(io::Error) -> Failure {
    let path = path.to_path_buf();
    move |error| Failure::usage(format!("{}: {error}", path.display()))
}

/// Reads a whole input file; `-` is stdin. Fails if the file is longer than `limit` bytes.
pub(crate) fn read_input(path: &Path, limit: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = open_input(path)?
        .take(limit as u64 + 1)
        .read_to_end(&mut bytes);
    read.map_err(error_for(path))?;
    if bytes.len() > limit {
        let message = format!("{}: longer than the limit of {limit} bytes", path.display());
        return Err(Failure::new(crate::exit::Exit::Refused, message));
    }
    Ok(bytes)
}

/// Calls `write` to fill an output file. An existing pipe or device is written directly. Otherwise the output goes to a
/// temporary file, which is synced and renamed only if `write` succeeds, so that a failed export never looks complete.
/// For a symbolic link, the target is replaced. A replaced file's permissions are preserved.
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
    let (partial, file) = PartialFile::create(&target)?;
    if let Some(existing) = existing {
        let copied_permissions = file.set_permissions(existing.permissions());
        copied_permissions.map_err(error_for(&partial.0))?;
    }
    let mut out = io::BufWriter::with_capacity(BUFFER, file);
    write(&mut out)?;
    let file = out
        .into_inner()
        .map_err(|e| error_for(&partial.0)(e.into_error()))?;
    file.sync_all().map_err(error_for(&partial.0))?;
    std::fs::rename(&partial.0, &target).map_err(error_for(&target))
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

/// Calls `handler` on SIGINT, SIGTERM or SIGHUP, then exits with code 128 plus the signal number. A signal that was
/// ignored at startup (under `nohup`, or in a background job) stays ignored. If a handler cannot be installed, that
/// signal ends the process without calling `handler`.
pub(crate) fn on_signal(handler: impl FnOnce() + Send + 'static) -> Result<()> {
    install_signal_handler(handler, None::<fn()>)
}

/// Like [`on_signal`], but a second signal calls `on_second` and exits even if `handler` is still running.
pub(crate) fn on_signal_or_second(
    handler: impl FnOnce() + Send + 'static,
    on_second: impl FnOnce() + Send + 'static,
) -> Result<()> {
    install_signal_handler(handler, Some(on_second))
}

fn install_signal_handler(
    handler: impl FnOnce() + Send + 'static,
    on_second: Option<impl FnOnce() + Send + 'static>,
) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let path = Path::new("signals");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(error_for(path))?;
    let ignored = ignored_signals();
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let entered = runtime.enter();
    let mut caught = Vec::new();
    for kind in kinds {
        let bit = 1 << (kind.as_raw_value() - 1);
        if ignored & bit == 0
            && let Ok(signal) = signal(kind)
        {
            caught.push((kind, signal));
        }
    }
    drop(entered);
    if caught.is_empty() {
        return Ok(());
    }
    let mut next = move || {
        let kind = runtime.block_on(std::future::poll_fn(|cx| {
            for (kind, signal) in &mut caught {
                if signal.poll_recv(cx).is_ready() {
                    return Poll::Ready(*kind);
                }
            }
            Poll::Pending
        }));
        // The exit code that shells report for a process killed by this signal.
        128 + kind.as_raw_value()
    };
    let thread = || std::thread::Builder::new().name("firn-signals".into());
    let wait = move || {
        let code = next();
        if let Some(on_second) = on_second {
            // If the thread cannot be spawned, the process exits when `handler` returns.
            let _ = thread().spawn(move || {
                let code = next();
                on_second();
                std::process::exit(code);
            });
        }
        handler();
        std::process::exit(code);
    };
    thread().spawn(wait).map_err(error_for(path))?;
    Ok(())
}

/// Returns the mask of ignored signals. Bit 0 is signal 1.
fn ignored_signals() -> u64 {
    let status = read_kernel_file("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0)
}

/// A temporary output file that is removed on error or on a signal (Ctrl-C).
struct PartialFile(PathBuf);

impl PartialFile {
    /// Creates a uniquely named file next to `target`.
    fn create(target: &Path) -> Result<(Self, File)> {
        let Some(name) = target.file_name() else {
            let message = format!("{}: not a valid file name", target.display());
            return Err(Failure::usage(message));
        };
        // Locked during file creation, so that the signal handler knows the path of any file that exists.
        let created = Arc::new(Mutex::new(None::<PathBuf>));
        let ours = Arc::clone(&created);
        on_signal(move || {
            if let Some(path) = &*ours.lock().unwrap_or_else(PoisonError::into_inner) {
                let _ = std::fs::remove_file(path);
            }
        })?;
        let process = std::process::id();
        for attempt in 0..1000_u32 {
            let mut partial = name.to_os_string();
            partial.push(format!(".{process}-{attempt}.partial"));
            let path = target.with_file_name(partial);
            let mut created = created.lock().unwrap_or_else(PoisonError::into_inner);
            match OpenOptions::new().write(true).create_new(true).open(&path) {
                Ok(file) => {
                    *created = Some(path.clone());
                    return Ok((Self(path), file));
                }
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
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // The file no longer exists if it was renamed to its target.
        let _ = std::fs::remove_file(&self.0);
    }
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

/// A directory that is removed with all its files when it is dropped.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    /// Creates a directory under `$TMPDIR` (or `/tmp`) that only its owner can access.
    pub(crate) fn new(prefix: &str) -> Result<Self> {
        let base = std::env::temp_dir();
        for attempt in 0..1000_u32 {
            let path = base.join(format!("{prefix}-{}-{attempt}", std::process::id()));
            match std::fs::DirBuilder::new().mode(0o700).create(&path) {
                Ok(()) => return Ok(Self(path)),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(error_for(&path)(e)),
            }
        }
        Err(Failure::usage(format!(
            "cannot find an unused name for a temporary directory in {}",
            base.display()
        )))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        remove_all(&self.0);
    }
}

/// Removes a directory, with retries because other threads or processes may still be writing to it.
pub(crate) fn remove_all(dir: &Path) {
    // Failure is harmless: the directory is in the system's temporary directory.
    for _ in 0..20 {
        if std::fs::remove_dir_all(dir).is_ok() || !dir.exists() {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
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
