//! Standbys: learners that only an operator promotes, and that may be far from the voters.
//!
//! A node with the setting `standby` joins as a learner, and writes a replicated record (a *fact*) that it is a
//! standby. Its local state file says so too, so it stays a standby if it loses the setting.
//!
//! # The lag
//!
//! Several times a second, a standby asks the leader for a log index that covers all acknowledged writes. Once the
//! standby has applied that index, it has every write that was acknowledged before it asked. The lag is the time since
//! the last such request, so it also grows while the standby is cut off. The time of that request is saved in the state
//! file for recoveries and exports, but only after the log has been synced.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_cluster::NEVER;
use firn_common::tasks;
use firn_replica::{NodeId, Replicator, Role};
use firn_service::Core;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, facts};
use crate::task_health::Task;

/// The value of a node's replicated standby record once the node has become a voter.
const PROMOTED: &str = "promoted";
/// The pause between two requests for the leader's acknowledged index.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// How often the replicated standby records are read, and a standby saves the time up to which it has all writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The most indexes from the leader that are remembered until they are applied. Further ones are dropped, which
/// overstates the lag.
const MAX_ANSWERS: usize = 100_000;

const IS_VOTER: &str = "this node is meant to be a standby, but it is a voter, so writes may wait for it: run `firn \
    cluster demote` for it once the cluster has its other voters, or remove the setting standby";

impl Cluster {
    /// Whether this node's settings or state make it a standby.
    fn is_meant_as_standby(&self) -> bool {
        self.guard.settings.is_standby
            || self.guard.read(|it| it.decision.state.standby_ms.is_some())
    }

    /// Whether a member is a standby.
    pub(crate) fn is_standby(&self, id: NodeId) -> bool {
        if id != self.identity.node {
            return self.standbys.listed.lock().contains(&id);
        }
        self.is_meant_as_standby() && !self.node.status().membership.is_voter(id)
    }

    /// If this node is a standby, the age in milliseconds of the oldest acknowledged write that it may lack.
    pub(crate) fn standby_lag_ms(&self) -> Option<u64> {
        let since_ms = match self.standbys.complete_ms.load(Ordering::Relaxed) {
            NEVER => self.started_ms,
            complete_ms => complete_ms,
        };
        self.is_standby(self.identity.node)
            .then(|| self.clock.unix_ms().saturating_sub(since_ms))
    }

    fn standby_key(&self, id: NodeId) -> String {
        format!("standby/{}/{id}", self.identity.cluster)
    }

    /// Reads which members are recorded as standbys, and corrects this node's own record. A standby also syncs its log,
    /// and records the time up to which it has all writes. Blocks.
    fn update_standbys(&self, core: &Core) -> Result<(), String> {
        let me = self.identity.node;
        let membership = self.node.status().membership;
        let mut listed = BTreeSet::new();
        for id in membership.learners().chain([me]) {
            if facts::read(core, &self.standby_key(id))?.is_some_and(|text| text != PROMOTED) {
                listed.insert(id);
            }
        }
        let is_listed = listed.contains(&me);
        *self.standbys.listed.lock() = listed;
        let is_standby = self.is_standby(me);
        if is_listed != is_standby && !self.is_unready() {
            let text = if is_standby { "" } else { PROMOTED };
            facts::start_write(core, self.standby_key(me), text.into());
        }
        if self.guard.settings.is_standby && !is_standby {
            return Err(IS_VOTER.into());
        }
        let complete_ms = Some(self.standbys.complete_ms.load(Ordering::Relaxed));
        if is_standby
            && self
                .guard
                .read(|it| it.decision.state.standby_ms != complete_ms)
        {
            self.node.sync_log().map_err(|error| error.to_string())?;
            self.guard
                .observe(&mut |state, _| state.standby_ms = complete_ms);
        }
        Ok(())
    }

    /// Asks the leader for its acknowledged index once, and updates the lag. `answers` holds the earlier indexes that
    /// this node has not applied yet, each with the time of its request in Unix milliseconds.
    async fn measure_standby_lag(&self, answers: &mut VecDeque<(u64, u64)>) {
        let asked_ms = self.clock.unix_ms();
        let asking = timeout(self.probe_timeout, self.node.acknowledged_index());
        if let Ok(Ok(index)) = asking.await
            && answers.len() < MAX_ANSWERS
        {
            answers.push_back((index, asked_ms));
        }
        let applied = self.node.status().applied.map(|id| id.index);
        while let Some(&(index, asked_ms)) = answers.front()
            && Some(index) <= applied
        {
            self.standbys.complete_ms.store(asked_ms, Ordering::Relaxed);
            answers.pop_front();
        }
    }
}

/// Refreshes the list of standbys and this node's lag until the node is closed. Also hands over the leadership if this
/// node leads although it is no voter.
pub(crate) async fn run(weak: Weak<Cluster>, core: Core, task: Task) {
    let mut answers = VecDeque::new();
    let mut next_save = Instant::now();
    while let Some(cluster) = weak.upgrade().filter(|_| !core.store().is_draining()) {
        if Instant::now() >= next_save {
            next_save = Instant::now() + SAVE_INTERVAL;
            let (updater, core) = (Arc::clone(&cluster), core.clone());
            let updated = tasks::spawn_blocking(move || updater.update_standbys(&core));
            let mut updated = updated.await.unwrap_or_else(|error| Err(error.to_string()));
            if cluster.is_standby(cluster.identity.node) {
                updated = updated.and(cluster.guard.save().await);
            }
            task.record(&updated);
        }
        let status = cluster.node.status();
        if status.role == Role::Leader && !status.membership.is_voter(status.node) {
            // Raft lets a leader that was demoted to a learner keep leading, so every write would pass through it. If
            // the transfer fails, the next round retries.
            let _ = cluster.transfer(None).await;
        }
        let mut pause = SAVE_INTERVAL;
        if cluster.is_standby(cluster.identity.node) {
            cluster.measure_standby_lag(&mut answers).await;
            pause = ASK_INTERVAL;
        }
        drop(cluster);
        sleep(pause).await;
    }
}
