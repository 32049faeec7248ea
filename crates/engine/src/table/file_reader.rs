//! Reads ranges of SSTables and blob files, and decides for each read whether it may wait for the disk.
//!
//! | The thread | A range that is not in the page cache |
//! |---|---|
//! | holds a [`NoWait`](firn_io::nowait::NoWait) guard | fails with [`Error::WouldWait`] |
//! | is in [`overlapped`], and has not requested it | is requested from the disk, and fails with [`Error::WouldWait`] |
//! | otherwise | is waited for |
//!
//! Where the file system cannot read without waiting, every range counts as not in the page cache.

use std::cell::Cell;

use firn_io::fs::{Advice, File};
use firn_io::{nowait, work};

use crate::base::error::{Error, Result};

/// About how many bytes a read copies from the page cache in a nanosecond.
const BYTES_PER_NANO: usize = 8;

thread_local! {
    /// Inside [`overlapped`]: the offset of the range that the lookup has requested from the disk, if any.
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

/// Runs `lookup`, which may wait only for the read that its previous run has started. Any other read that would wait is
/// started in the background and fails, so that the caller can start the reads of other lookups before it tries again.
pub(crate) fn overlapped<T>(request: &mut Request, lookup: impl FnOnce() -> T) -> T {
    let _restore = Restore(REQUESTED.replace(Some(*request)));
    let result = lookup();
    *request = REQUESTED.get().unwrap_or_default();
    result
}

/// Whether every read of this thread may wait for the disk.
#[inline]
pub(crate) fn waits_freely() -> bool {
    !nowait::is_active() && REQUESTED.get().is_none()
}

/// Fails if the thread must not wait for the disk. For steps such as opening a file, which cannot be tried.
pub(crate) fn check_may_wait() -> Result<()> {
    if nowait::is_active() {
        nowait::refuse();
        return Err(Error::WouldWait);
    }
    Ok(())
}

/// Fails if the thread must not wait, and has no time for this much [`work`].
#[inline]
pub(crate) fn check_may_work(nanos: usize) -> Result<()> {
    if nowait::is_active() && !work::fits_limit(nanos) {
        return check_may_wait();
    }
    Ok(())
}

/// Reads exactly `buf.len()` bytes. A short read is reported as corruption.
pub(crate) fn read_exact(file: &dyn File, buf: &mut [u8], offset: u64) -> Result<()> {
    if !waits_freely() || work::holds_cpu() {
        check_may_work(buf.len() / BYTES_PER_NANO)?;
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

/// Runs `work` with no limit on waits from an enclosing [`overlapped`].
pub(crate) fn uninterrupted<T>(work: impl FnOnce() -> T) -> T {
    let _restore = Restore(REQUESTED.take());
    work()
}
