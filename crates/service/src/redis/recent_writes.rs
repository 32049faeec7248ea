//! Tracks the versions of a client's recent writes, so that the client is not notified of its own changes.

use std::collections::VecDeque;

use firn_engine::Commit;
use parking_lot::Mutex;

/// Maximum commits remembered. The client is notified of older ones as if another client had made them.
const MAX_COMMITS: usize = 1_000;

/// The recent commits of one client.
#[derive(Debug, Default)]
pub struct RecentWrites(Mutex<VecDeque<Commit>>);

impl RecentWrites {
    /// Records a commit.
    pub fn record(&self, commit: Commit) {
        let commits = &mut *self.0.lock();
        if commits.len() == MAX_COMMITS {
            commits.pop_front();
        }
        commits.push_back(commit);
    }

    /// Whether `version` belongs to a recorded commit.
    pub fn has(&self, version: u64) -> bool {
        let commits = self.0.lock();
        let mut commits = commits.iter().rev();
        commits.any(|commit| (commit.first.0..=commit.last.0).contains(&version))
    }
}
