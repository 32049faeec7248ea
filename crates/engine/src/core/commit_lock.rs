//! Takes the commit lock, which orders writes.
//!
//! The lock is the mutex [`Core::commit`]. The engine's threads wait for it at a [gate](crate::core::gate), so that
//! they find the mutex itself free.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;

use crate::core::gate::Pass;
use crate::core::{CommitState, Core};

/// While a writer that must not wait for the disk queues for the commit lock, it checks at this interval whether the
/// lock's holder is waiting for the disk.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// Holds the commit lock.
#[derive(Debug)]
pub(crate) struct CommitGuard<'a> {
    /// Declared first, so that the mutex is free before the next thread passes the gate.
    state: MutexGuard<'a, CommitState>,
    _pass: Pass<'a>,
}

impl Deref for CommitGuard<'_> {
    type Target = CommitState;

    #[inline]
    fn deref(&self) -> &CommitState {
        &self.state
    }
}

impl DerefMut for CommitGuard<'_> {
    #[inline]
    fn deref_mut(&mut self) -> &mut CommitState {
        &mut self.state
    }
}

impl Core {
    /// Takes the commit lock.
    #[inline]
    pub(crate) fn commit_lock(&self) -> CommitGuard<'_> {
        self.lock_behind(self.gate.enter())
    }

    /// Takes the commit lock. Gives up and returns `None` if the current holder is waiting for the disk.
    #[inline]
    pub(crate) fn commit_lock_unless_on_disk(&self) -> Option<CommitGuard<'_>> {
        let is_on_disk = || {
            self.commit_waits_for_disk.load(Ordering::Relaxed)
                || self.log().is_ok_and(|log| log.is_append_stalled())
        };
        let pass = self.gate.enter_unless(POLL_INTERVAL, &is_on_disk)?;
        Some(self.lock_behind(pass))
    }

    #[inline]
    fn lock_behind<'a>(&'a self, pass: Pass<'a>) -> CommitGuard<'a> {
        CommitGuard {
            state: self.commit.lock(),
            _pass: pass,
        }
    }
}
