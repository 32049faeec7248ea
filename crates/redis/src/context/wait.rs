//! The wait that a blocking command declares.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_store::txn::job::Awaited;
use tokio::sync::Notify;

use crate::syntax::args::ArgBuffer;

/// What a blocking command does with the data that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitKind {
    /// Takes elements of a list or sorted set.
    Pop,
    /// Reads a stream, alone or as a consumer of a group.
    Read,
    /// Creates a key once it is absent.
    Create,
}

impl WaitKind {
    pub(crate) fn awaited(self) -> Awaited {
        match self {
            Self::Pop => Awaited::Data,
            Self::Read => Awaited::Change,
            Self::Create => Awaited::Absence,
        }
    }
}

/// The parsed wait of a blocking command.
#[derive(Debug)]
pub struct WaitSpec {
    pub(crate) kind: WaitKind,
    pub(crate) keys: Vec<Vec<u8>>,
    /// [`Duration::MAX`] if the wait has no timeout.
    pub timeout: Duration,
    /// If the wait ends when one of its keys expires: the time of that expiry, in Unix milliseconds.
    pub(crate) ends_at_ms: Option<u64>,
    /// The arguments for later runs, if they differ: `XREAD` replaces each `$` by the stream's last ID.
    pub retry_with: Option<ArgBuffer>,
}

/// A signal that ends the wait of a blocking command. It cannot be reset.
#[derive(Debug, Default)]
pub struct Unblock {
    is_set: AtomicBool,
    changed: Notify,
}

impl Unblock {
    /// Ends the wait.
    pub fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    /// Whether the wait must end.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Resolves when the wait must end.
    pub async fn wait(&self) {
        let changed = self.changed.notified();
        if !self.is_set() {
            changed.await;
        }
    }
}
