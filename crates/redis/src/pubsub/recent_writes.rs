//! Tracks the versions of a client's recent writes, so that the client is not notified of its own changes.

use std::collections::VecDeque;

use firn_engine::Commit;
use parking_lot::Mutex;

/// Maximum commits remembered. The client is notified of older ones as if another client had made them.
const MAX_COMMITS: usize = 1_000;

/// The recent commits of one client.
#[derive(Debug, Default)]
pub struct RecentWrites(Mutex<VecDeque<(Commit, Option<Keys>)>>);

type Keys = Vec<Vec<u8>>;

impl RecentWrites {
    /// Records a commit.
    pub fn record(&self, commit: Commit) {
        self.record_keys(commit, None);
    }

    /// Records a commit that concerns only these keys. In a sharded store, other shards use its versions for others.
    pub fn record_keys(&self, commit: Commit, keys: Option<Keys>) {
        let commits = &mut *self.0.lock();
        if commits.len() == MAX_COMMITS {
            commits.pop_front();
        }
        commits.push_back((commit, keys));
    }

    /// Whether this version of a key belongs to a recorded commit.
    pub fn has(&self, key: &[u8], version: u64) -> bool {
        let commits = self.0.lock();
        let mut commits = commits.iter().rev();
        commits.any(|(commit, keys)| {
            (commit.first.0..=commit.last.0).contains(&version)
                && keys
                    .as_ref()
                    .is_none_or(|keys| keys.iter().any(|own| own == key))
        })
    }
}
