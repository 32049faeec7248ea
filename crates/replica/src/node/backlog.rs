//! How long the oldest write has waited that this node has proposed or forwarded, and that has no answer yet.
//!
//! A new write would wait behind it. So a write whose timeout is shorter is refused on arrival, before it adds to the
//! backlog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_common::cancellation::{is_behind, time_left};
use parking_lot::Mutex;

use crate::node::Inner;

/// The number of unanswered entries or requests, by their term and the time at which their first write was queued.
#[derive(Default)]
pub(super) struct Backlog(Arc<Mutex<BTreeMap<(u64, Duration), usize>>>);

/// Guard that counts an entry or a forwarded request until it is dropped.
pub(super) struct Unanswered {
    backlog: Backlog,
    key: (u64, Duration),
}

impl Backlog {
    pub(super) fn add(&self, term: u64, queued_at: impl Iterator<Item = Duration>) -> Unanswered {
        let key = (term, queued_at.min().unwrap_or(Duration::MAX));
        *self.0.lock().entry(key).or_default() += 1;
        let backlog = Self(Arc::clone(&self.0));
        Unanswered { backlog, key }
    }

    /// What was sent in an earlier term does not count, because it may wait for a leader that is gone.
    fn oldest_in(&self, term: u64) -> Option<Duration> {
        let backlog = self.0.lock();
        let (&(_, queued_at), _) = backlog.range((term, Duration::ZERO)..).next()?;
        Some(queued_at)
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        let mut backlog = self.backlog.0.lock();
        let count = backlog.entry(self.key).or_insert(1);
        *count -= 1;
        if *count == 0 {
            backlog.remove(&self.key);
        }
    }
}

impl Inner {
    /// Whether the cluster is further behind than the timeout of the running request.
    pub(super) fn is_too_far_behind(&self) -> bool {
        let Some(timeout) = time_left() else {
            return false;
        };
        let (term, leader) = self.term_and_leader();
        let Some(queued_at) = self.writes.backlog.oldest_in(term) else {
            return false;
        };
        let waited = self.monotonic().saturating_sub(queued_at);
        is_behind(waited, timeout) && leader.is_some() && !self.is_isolated_in(term)
    }
}
