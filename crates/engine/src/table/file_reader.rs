//! Reads byte ranges of SSTables and blob files, and decides for each read whether it may block on the disk.
//!
//! What happens to a range that is not in the page cache depends on the calling thread:
//!
//! * Under a [`NoWait`](firn_io::nowait::NoWait) guard, the read fails with [`Error::WouldWait`].
//! * Inside [`overlapped`], the first attempt starts the read in the background and fails with [`Error::WouldWait`].
//!   The next attempt blocks until the data arrives.
//! * Otherwise the read blocks.
//!
//! Where the file system has no non-blocking reads, every range counts as not in the page cache.

use std::cell::Cell;

use firn_io::fs::{Advice, File};
use firn_io::{nowait, work};

use crate::base::error::{Error, Result};

/// Estimated speed of copying memory, in bytes per nanosecond.
const BYTES_PER_NANO: usize = 8;

thread_local! {
    /// `Some` while this thread is inside [`overlapped`]. Holds the background read that the current lookup has
    /// started, if any.
    static REQUESTED: Cell<Option<Request>> = const { Cell::new(None) };
}

/// The read that a lookup has started in the background.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Request {
    offset: Option<u64>,
}

struct Restore(Option<Request>);

impl Drop for Restore {
    fn drop(&mut self) {
        REQUESTED.set(self.0);
    }
}

/// Runs one attempt of `lookup`, so that the caller can run the disk reads of many lookups in parallel.
///
/// The attempt may block only on the read in `request`, which the previous attempt started. At any other uncached range
/// it starts a background read, records it in `request`, and fails with `WouldWait`. The caller can then attempt other
/// lookups before it retries this one.
pub(crate) fn overlapped<T>(request: &mut Request, lookup: impl FnOnce() -> T) -> T {
    let _restore = Restore(REQUESTED.replace(Some(*request)));
    let result = lookup();
    *request = REQUESTED.get().unwrap_or_default();
    result
}

/// Whether this thread may block on any disk read: it is neither under a `NoWait` guard nor inside `overlapped`.
#[inline]
pub(crate) fn waits_freely() -> bool {
    !nowait::is_active() && REQUESTED.get().is_none()
}

/// Fails with `WouldWait` if this thread must not wait for the disk. Call this before an operation that has no
/// non-blocking form, such as opening a file.
pub(crate) fn check_may_wait() -> Result<()> {
    if nowait::is_active() {
        nowait::refuse();
        return Err(Error::WouldWait);
    }
    Ok(())
}

/// Charges `nanos` of estimated CPU time to the [`work`] limit of a thread that must not wait. Fails with `WouldWait`
/// if that exceeds the limit.
#[inline]
pub(crate) fn check_may_work(nanos: usize) -> Result<()> {
    if nowait::is_active() && !work::fits_limit(nanos) {
        return check_may_wait();
    }
    Ok(())
}

/// Like [`check_may_work`], for copying so many bytes.
#[inline]
pub(crate) fn check_may_copy(bytes: usize) -> Result<()> {
    check_may_work(bytes / BYTES_PER_NANO)
}

/// Reads exactly `buf.len()` bytes. A short read is reported as corruption.
pub(crate) fn read_exact(file: &dyn File, buf: &mut [u8], offset: u64) -> Result<()> {
    if !waits_freely() || work::holds_cpu() {
        check_may_copy(buf.len())?;
        if file.read_at_once(buf, offset)? {
            return Ok(());
        }
        check_may_wait()?;
        if let Some(request) = REQUESTED.get()
            && request.offset != Some(offset)
        {
            file.advise(offset, buf.len() as u64, Advice::WillNeed);
            let offset = Some(offset);
            REQUESTED.set(Some(Request { offset }));
            return Err(Error::WouldWait);
        }
    }
    let read = work::waiting(|| file.read_at(buf, offset))?;
    if read < buf.len() {
        let detail = format!("the file ends {} bytes early", buf.len() - read);
        return Err(Error::corruption(file.path(), offset, detail));
    }
    Ok(())
}

/// Runs `work` as if outside any enclosing [`overlapped`] call, so that its reads block instead of failing.
pub(crate) fn uninterrupted<T>(work: impl FnOnce() -> T) -> T {
    let _restore = Restore(REQUESTED.take());
    work()
}
