#![allow(
    unsafe_code,
    reason = "system calls that get and set the limit on open files"
)]
//! The process's limit on open files, and a small reserve of file descriptors for the database.
//!
//! Client connections or the embedding program can use up all descriptors. The database could then neither open a WAL
//! segment nor sync a directory. It therefore holds a few descriptors in reserve, and closes them one by one when an
//! essential open fails.

use std::fs;
use std::io;

use parking_lot::Mutex;

use crate::error::is_out_of_files;
use crate::system;

/// Size of the reserve: enough for a WAL segment, a manifest, a table, its blob file and their directories.
const RESERVED_DESCRIPTORS: usize = 8;

/// The reserve: handles of `/`, which always exists and pins no resources.
static SPARE: Mutex<Vec<fs::File>> = Mutex::new(Vec::new());

/// How many files this process may have open at once; `None` if there is no limit, or it is not known.
pub fn limit() -> Option<u64> {
    let soft = within_kernel_limit(limits().ok()?.rlim_cur);
    (soft != libc::RLIM_INFINITY).then_some(soft)
}

/// Raises the soft limit on open files as far as allowed, and returns the new limit. Meant for a program's startup: a
/// library should not change its host's limits.
///
/// # Errors
/// The system call failed, and the limit is unchanged.
pub fn raise_limit() -> io::Result<Option<u64>> {
    /// An ample limit that is also accepted where the hard limit is infinite.
    const MAX_LIMIT: libc::rlim_t = 1 << 20;
    let mut limits = limits()?;
    let wanted = within_kernel_limit(limits.rlim_max.min(MAX_LIMIT));
    if limits.rlim_cur < wanted {
        limits.rlim_cur = wanted;
        // SAFETY: `limits` is a valid `rlimit` for the duration of the call.
        if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limits) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(limit())
}

fn limits() -> io::Result<libc::rlimit> {
    let mut limits = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limits` is valid for writes of its type.
    match unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limits) } {
        0 => Ok(limits),
        _ => Err(io::Error::last_os_error()),
    }
}

fn within_kernel_limit(files: libc::rlim_t) -> libc::rlim_t {
    system::max_files_per_process().map_or(files, |max| files.min(max))
}

/// Runs an essential open, releasing reserved descriptors if the process has run out.
pub(super) fn open<T>(attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let mut opened = attempt();
    while opened.as_ref().is_err_and(is_out_of_files) {
        let Some(spare) = SPARE.lock().pop() else {
            return opened;
        };
        drop(spare);
        // Another thread may take the freed descriptor first, hence the loop.
        opened = attempt();
    }
    if opened.is_ok() {
        refill_reserve();
    }
    opened
}

fn refill_reserve() {
    let mut spare = SPARE.lock();
    while spare.len() < RESERVED_DESCRIPTORS
        && let Ok(file) = fs::File::open("/")
    {
        spare.push(file);
    }
}
