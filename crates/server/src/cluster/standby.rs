//! Standbys: learners that are never promoted, and that may be far from the voters.
//!
//! A node with the setting `standby` joins as a learner, and makes it a fact of the cluster that it is one. It also
//! keeps a note, so it stays a standby if it loses the setting.
//!
//! # The lag
//!
//! Several times a second, a standby asks the leader for an index that covers all acknowledged writes. Once it has
//! applied that index, it has every write that was acknowledged before it asked. The lag counts from the last such
//! moment, so it also grows while the standby is cut off. The note has that moment for `firn cluster recover`, and is
//! written only after the log is durable.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_replica::tasks;
use firn_replica::{NodeId, Replicator, Role};
use firn_service::Core;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::notes::{Note, Notes};
use crate::cluster::{Cluster, facts};
use crate::task_health::Task;

/// The time of a standby that has not caught up yet.
pub(super) const NEVER: u64 = 0;
/// The pause between two questions to the leader.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// How often the facts are read, and the note is written.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The most answers that wait for their entries. Beyond that the lag is overstated.
const MAX_ANSWERS: usize = 100_000;

const IS_VOTER: &str = "this node is meant to be a standby, but it is a voter, so writes may wait for it: run `firn \
    cluster demote` for it once the cluster has its other voters, or remove the setting standby";

/// The time in a directory's note, if it is a standby's. Blocks.
pub(super) fn noted_time(notes: &Notes) -> Result<Option<u64>, String> {
    let text = notes.read(Note::Standby)?;
    Ok(text.map(|text| text.parse().unwrap_or(NEVER)))
}

impl Cluster {
    /// Decides at the start whether this node is meant to be a standby, and returns that. Blocks.
    pub(super) fn load_standby(&self, has_setting: bool) -> bool {
        // The task reports a note that cannot be written.
        let noted = noted_time(&self.notes).unwrap_or_default();
        let is_wanted = has_setting || noted.is_some();
        let standbys = &self.standbys;
        standbys.is_wanted.store(is_wanted, Ordering::Relaxed);
        let complete_ms = noted.unwrap_or(NEVER);
        standbys.complete_ms.store(complete_ms, Ordering::Relaxed);
        is_wanted
    }

    /// Whether a member is a standby.
    pub(crate) fn is_standby(&self, id: NodeId) -> bool {
        if id != self.identity.node {
            return self.standbys.listed.lock().contains(&id);
        }
        self.standbys.is_wanted.load(Ordering::Relaxed)
            && !self.node.status().membership.is_voter(id)
    }

    /// If this node is a standby, the age in milliseconds of the oldest acknowledged write that it may lack.
    pub(super) fn standby_lag_ms(&self) -> Option<u64> {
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

    /// Reads the facts. A standby also adds its own, and writes its note. Blocks.
    fn update_standbys(&self, core: &Core) -> Result<(), String> {
        let me = self.identity.node;
        let membership = self.node.status().membership;
        let mut listed = BTreeSet::new();
        for id in membership.learners() {
            listed.extend(facts::read(core, &self.standby_key(id))?.map(|_| id));
        }
        let is_listed = listed.contains(&me);
        *self.standbys.listed.lock() = listed;
        if !self.standbys.is_wanted.load(Ordering::Relaxed) {
            return Ok(());
        }
        if membership.is_voter(me) {
            self.notes.set(Note::Standby, None)?;
            return Err(IS_VOTER.into());
        }
        if !is_listed && !self.is_unready() {
            facts::start_write(core, self.standby_key(me), String::new());
        }
        let complete_ms = self.standbys.complete_ms.load(Ordering::Relaxed);
        if noted_time(&self.notes)? == Some(complete_ms) {
            return Ok(());
        }
        self.node.sync_log().map_err(|error| error.to_string())?;
        self.notes
            .set(Note::Standby, Some(&complete_ms.to_string()))
    }

    /// Asks the leader once. `answers` has the indexes that this node has not applied, each with the time of its
    /// question.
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

/// Keeps what the node knows about standbys up to date, and a learner from leading, until the node is closed.
pub(crate) async fn run(weak: Weak<Cluster>, core: Core, task: Task) {
    let mut answers = VecDeque::new();
    let mut next_save = Instant::now();
    while let Some(cluster) = weak.upgrade().filter(|_| !core.store().is_draining()) {
        if Instant::now() >= next_save {
            next_save = Instant::now() + SAVE_INTERVAL;
            let (updater, core) = (Arc::clone(&cluster), core.clone());
            let updated = tasks::spawn_blocking(move || updater.update_standbys(&core));
            let updated = updated.await;
            task.record(&updated.unwrap_or_else(|error| Err(error.to_string())));
        }
        let status = cluster.node.status();
        if status.role == Role::Leader && !status.membership.is_voter(status.node) {
            // Raft lets a demoted leader go on, and every write would pass through it. The next round tries again.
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
