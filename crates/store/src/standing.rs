//! Decides whether a node may serve, administer and talk to other shards. Every front end asks here.
//!
//! Several checks can exclude a node, each for a cause of its own. [`Exclusion::forbids`] is the one table of what each
//! cause forbids. Requests that only diagnose the node are always allowed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use firn_api::code::Code;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::{Error, Result};

/// When a client should try again, in milliseconds.
const RETRY_AFTER_MS: u64 = 1_000;

/// Why a node serves nothing. Of several causes, clients see the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Exclusion {
    /// Its directory is a copy, and the original is running or has been further.
    Copy,
    /// Its shard was recovered, but the original still answers another shard.
    OriginalServes,
    /// It has bootstrapped a cluster at an address that belongs to another one.
    SecondCluster,
    /// Another shard says that its shard was removed.
    ShardRemoved,
    /// The store has another cluster as its shard.
    Superseded,
    /// It was removed from its cluster.
    Removed,
    /// It lacks a login setting that its store requires.
    LoginLost,
    /// It has just started, and has not compared its shard's position with what the other shards have seen.
    Unconfirmed,
}

/// What a node is asked to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Read or write for a client, even without a leader, as in stale reads and pub/sub.
    Serve,
    /// Change the members or the settings, or show more than its health.
    Administer,
    /// Send a call to another shard, or serve one.
    CallShards,
}

impl Exclusion {
    /// Whether a node must refuse `action` for this cause.
    pub fn forbids(self, action: Action) -> bool {
        match action {
            Action::Serve => true,
            // Under the other causes, the node still knows who its administrators are.
            Action::Administer => self == Self::LoginLost,
            // Under the other causes, calls are how the node learns more.
            Action::CallShards => {
                matches!(self, Self::Copy | Self::OriginalServes | Self::Unconfirmed)
            }
        }
    }
}

/// The causes that exclude a node now.
#[derive(Debug, Default)]
pub struct Standing {
    /// Whether `reasons` has an entry. Changed under its lock.
    is_excluded: AtomicBool,
    reasons: Mutex<BTreeMap<Exclusion, String>>,
    dismissal: Notify,
}

impl Standing {
    /// Sets or clears a cause. `reason` is its explanation for clients and operators.
    pub fn set(&self, cause: Exclusion, reason: Option<String>) {
        let mut reasons = self.reasons.lock();
        match reason {
            Some(reason) => {
                if !reasons.contains_key(&cause) && cause != Exclusion::Unconfirmed {
                    tracing::error!("{reason}");
                }
                reasons.insert(cause, reason);
            }
            None => drop(reasons.remove(&cause)),
        }
        self.is_excluded
            .store(!reasons.is_empty(), Ordering::Release);
    }

    /// The explanation of a cause, if it holds.
    pub fn reason(&self, cause: Exclusion) -> Option<String> {
        self.reasons.lock().get(&cause).cloned()
    }

    /// The first cause that holds, with its explanation.
    #[inline]
    pub fn exclusion(&self) -> Option<(Exclusion, String)> {
        if !self.is_excluded.load(Ordering::Acquire) {
            return None;
        }
        let reasons = self.reasons.lock();
        let (cause, reason) = reasons.first_key_value()?;
        Some((*cause, reason.clone()))
    }

    /// Refuses an action while a cause forbids it.
    #[inline]
    pub fn check(&self, action: Action) -> Result<()> {
        if !self.is_excluded.load(Ordering::Acquire) {
            return Ok(());
        }
        let reasons = self.reasons.lock();
        match reasons.iter().find(|(cause, _)| cause.forbids(action)) {
            None => Ok(()),
            Some((Exclusion::ShardRemoved, reason)) => {
                Err(Error::new(Code::Unsupported, reason.clone()))
            }
            Some((_, reason)) => Err(unavailable(reason.clone())),
        }
    }

    /// Tells the front ends to close the connections that are open now. Watches, subscribers and caching clients would
    /// otherwise wait for changes that never come.
    #[inline]
    pub fn dismiss_clients(&self) {
        self.dismissal.notify_waiters();
    }

    /// Resolves at the next call of [`Standing::dismiss_clients`].
    pub async fn dismissed(&self) {
        self.dismissal.notified().await;
    }
}

fn unavailable(reason: String) -> Error {
    Error {
        retry_after_ms: Some(RETRY_AFTER_MS),
        ..Error::new(Code::NoLeader, reason)
    }
}
