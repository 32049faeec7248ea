//! Reads ranges of SSTables and blob files, and decides for each read whether it may wait for the disk.
//!
//! | The thread | A range that is not in the page cache |
//! |---|---|
//! | holds a [`NoWait`](firn_io::nowait::NoWait) guard | fails with [`Error::WouldWait`] |
//! | is in [`overlapped`], with no wait left | is requested from the disk, and fails with [`Error::WouldWait`] |
//! | otherwise | is waited for |
//!
//! Where the file system cannot read without waiting, every range counts as not in the page cache.

use std::cell::Cell;

use firn_io::fs::{Advice, File};
use firn_io::nowait;

use crate::base::error::{Error, Result};

thread_local! {
    /// Inside [`overlapped`]: how many more reads may wait for the disk.
    static WAITS_LEFT: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Runs `lookup`, of which only the first `waits` reads may wait for the disk. The next read that would wait is started
/// in the background and fails, so that the caller can start the reads of other lookups before it tries again.
pub(crate) fn overlapped<T>(waits: u32, lookup: impl FnOnce() -> T) -> T {
    struct Restore(Option<u32>);
    impl Drop for Restore {
        fn drop(&mut self) {
            WAITS_LEFT.set(self.0);
        }
    }
    let _restore = Restore(WAITS_LEFT.replace(Some(waits)));
    lookup()
}

/// Whether every read of this thread may wait for the disk.
#[inline]
pub(crate) fn waits_freely() -> bool {
    !nowait::is_active() && WAITS_LEFT.get().is_none()
}

/// Fails if the thread must not wait for the disk. For steps such as opening a file, which cannot be tried.
pub(crate) fn check_may_wait() -> Result<()> {
    if nowait::is_active() {
        nowait::refuse();
        return Err(Error::WouldWait);
    }
    Ok(())
}

/// Reads exactly `buf.len()` bytes. A short read is reported as corruption.
pub(crate) fn read_exact(file: &dyn File, buf: &mut [u8], offset: u64) -> Result<()> {
    if !waits_freely() {
        if file.read_at_once(buf, offset)? {
            return Ok(());
        }
        check_may_wait()?;
        match WAITS_LEFT.get() {
            Some(0) => {
                file.advise(offset, buf.len() as u64, Advice::WillNeed);
                return Err(Error::WouldWait);
            }
            Some(waits) => WAITS_LEFT.set(Some(waits - 1)),
            None => {}
        }
    }
    let read = file.read_at(buf, offset)?;
    if read < buf.len() {
        let detail = format!("the file ends {} bytes early", buf.len() - read);
        return Err(Error::corruption(file.path(), offset, detail));
    }
    Ok(())
}

/// Runs `work` with no limit on waits from an enclosing [`overlapped`].
pub(crate) fn uninterrupted<T>(work: impl FnOnce() -> T) -> T {
    overlapped(u32::MAX, work)
}
