//! Failure detection for operators: which members are live, suspect or dead, and how many more failures the cluster
//! tolerates.
//!
//! Every node pings all other members over the peer connections. Times are multiples of the election timeout. A member
//! is *suspect* after [`SUSPECT_AFTER`] of them without a response, or if it is not ready while the leader is. It is
//! *dead* after [`DEAD_AFTER`]. Only live voters count toward the failures that the cluster tolerates.
//!
//! A member is of use to the cluster only if the leader reaches it. So the leader includes its view in its replies, and
//! a node adopts that view while it is fresh. Otherwise a node reports what it observes itself.
//!
//! Raft does not notice one kind of *asymmetric partition*. A leader behind a firewall that rejects incoming
//! connections still sends heartbeats, so nobody campaigns, but no follower can forward a request to it. So each reply
//! also lists the members that the node has failed to ping. A leader hands over once a quorum of voters that reach each
//! other keeps listing it. Without such a quorum it stays, because no successor would do better.
//!
//! A reply also names the member's release. A member with one of the [`OUTDATED_RELEASES`] is refused for as long as it
//! answers so. The refusal ends with the first ping that fails, because the member may return with another release.
//!
//! A reply is a [`Report`] in JSON. Different releases exchange it: new fields need a default.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use firn_api::status::{ClusterHealth, ClusterState, DiskSpace, MemberHealth, MemberState};
use firn_cluster::progress::Progress;
use firn_common::tasks::join_all;
use firn_peer::handshake::outdated_text;
use firn_replica::transport::Peer;
use firn_replica::{Node, NodeId, Replicator as _, Status};
use firn_service::agreement::NodeSettings;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The timeout of a ping, as a multiple of `MemberMonitor::interval`. A round of pings plus its pause must be shorter
/// than [`SUSPECT_AFTER`] intervals.
const PING_TIMEOUT: u32 = 2;
const SUSPECT_AFTER: u32 = 4;
const DEAD_AFTER: u32 = 20;
/// Lower bound of the interval, for very short election timeouts.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// The prefix of a node's `unready_reason` if its disk is slow or has stalled.
pub(super) const SLOW_DISK: &str = "its disk ";
/// The prefix of a node's `unready_reason` if its disk has stalled.
const STALLED_DISK: &str = "its disk has stalled";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The releases before 0.1.5 that pass the peer handshake, because they have the same protocol version.
const OUTDATED_RELEASES: [&str; 2] = ["0.1.3", "0.1.4"];

/// Parses a member's log progress from its reply to a ping. Empty if the member has not published a report yet.
pub(super) fn progress_in(reply: &[u8]) -> Progress {
    let report: Report = serde_json::from_slice(reply).unwrap_or_default();
    report.progress
}

/// Why the member `id` is refused, if its reply to a ping names an outdated release.
pub(super) fn refusal_for(id: NodeId, reply: &[u8]) -> Option<String> {
    let report: Report = serde_json::from_slice(reply).ok()?;
    report.refusal(id)
}

/// What a node says about itself. All fields are empty until its first round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Report {
    /// Changes with every new report.
    round: u64,
    version: Option<String>,
    unready_reason: Option<String>,
    problems: Vec<String>,
    disk: Option<DiskSpace>,
    settings: NodeSettings,
    /// Set on a standby.
    standby_lag_ms: Option<u64>,
    /// The leader's view of all members. Empty on other nodes.
    members: Vec<MemberHealth>,
    progress: Progress,
    /// The members that did not answer the reporting node's last ping.
    unreached: BTreeSet<NodeId>,
}

impl Report {
    fn refusal(&self, id: NodeId) -> Option<String> {
        let release = self.version.as_deref()?;
        let is_outdated = OUTDATED_RELEASES.contains(&release);
        is_outdated.then(|| outdated_text(&format!("node {id}"), release))
    }

    fn publish(&self, node: &Node) {
        // Serializing a plain struct cannot fail.
        node.set_ping_reply(serde_json::to_vec(self).unwrap_or_default().into());
    }
}

/// What this node has observed of another member.
#[derive(Debug)]
struct Observation {
    /// When this node first pinged the member.
    known_since: Instant,
    responded_at: Option<Instant>,
    report: Report,
    /// When `report` last changed.
    reported_at: Instant,
    /// In how many replies in a row the member has said that it does not reach this node.
    complaints: u32,
    /// Why the member is refused, if it has answered the last ping with an outdated release.
    refusal: Option<String>,
}

impl Observation {
    /// Whether this node can call the member, but the member cannot call this node.
    fn is_one_way(&self) -> bool {
        self.complaints >= SUSPECT_AFTER
    }
}

type Observations = BTreeMap<NodeId, Observation>;

/// Pings the other members and assesses their health.
#[derive(Debug)]
pub(super) struct MemberMonitor {
    /// The ID of this node.
    node: NodeId,
    /// The pause between rounds.
    pub(super) interval: Duration,
    observations: Mutex<Observations>,
    /// What this node replies to pings.
    report: Mutex<Report>,
    /// What needs attention on this node.
    pub(super) problems: Mutex<Vec<String>>,
    /// The disk of this node.
    disk: Mutex<Option<DiskSpace>>,
    /// The settings of this node.
    pub(super) settings: Mutex<NodeSettings>,
    /// The lag of this node, if it is a standby.
    pub(super) standby_lag_ms: Mutex<Option<u64>>,
}

impl MemberMonitor {
    pub(super) fn new(node: NodeId, election_timeout: Duration) -> Self {
        Self {
            node,
            interval: election_timeout.max(MIN_INTERVAL),
            observations: Mutex::default(),
            report: Mutex::default(),
            problems: Mutex::default(),
            disk: Mutex::default(),
            settings: Mutex::default(),
            standby_lag_ms: Mutex::default(),
        }
    }

    pub(super) fn set_disk(&self, disk: Option<DiskSpace>) {
        *self.disk.lock() = disk;
    }

    /// The settings of the other members that respond.
    pub(super) fn reported_settings(&self) -> BTreeMap<NodeId, NodeSettings> {
        let is_recent = |at: Instant| at.elapsed() < self.interval * DEAD_AFTER;
        let observations = self.observations.lock();
        let recent = observations
            .iter()
            .filter(|(_, seen)| seen.responded_at.is_some_and(is_recent));
        recent
            .map(|(id, seen)| (*id, seen.report.settings.clone()))
            .collect()
    }

    /// The progress that each other member has last reported.
    pub(super) fn reported_progress(&self) -> BTreeMap<NodeId, Progress> {
        let observations = self.observations.lock();
        let all = observations.iter();
        all.map(|(id, seen)| (*id, seen.report.progress.clone()))
            .collect()
    }

    /// The members that are refused for their release, each with the reason.
    pub(super) fn outdated(&self) -> BTreeMap<NodeId, String> {
        let observations = self.observations.lock();
        let all = observations.iter();
        all.filter_map(|(id, seen)| Some((*id, seen.refusal.clone()?)))
            .collect()
    }

    /// Publishes this node's progress.
    pub(super) fn set_progress(&self, node: &Node, progress: Progress) {
        let mut report = self.report.lock();
        if report.progress != progress {
            report.progress = progress;
            report.publish(node);
        }
    }

    /// Publishes this node's report, and pings all other members once.
    pub(super) async fn run_round(&self, node: &Node, round: u64, unready_reason: Option<String>) {
        let status = node.status();
        let members = if status.leader == Some(status.node) {
            self.assess(&status, unready_reason.as_deref()).members
        } else {
            Vec::new()
        };
        {
            let mut report = self.report.lock();
            *report = Report {
                round,
                version: Some(VERSION.into()),
                unready_reason,
                problems: self.problems.lock().clone(),
                disk: *self.disk.lock(),
                settings: self.settings.lock().clone(),
                standby_lag_ms: *self.standby_lag_ms.lock(),
                members,
                progress: std::mem::take(&mut report.progress),
                unreached: std::mem::take(&mut report.unreached),
            };
            report.publish(node);
        }
        let nodes = &status.membership.nodes;
        self.observations
            .lock()
            .retain(|id, _| nodes.contains_key(id));
        let others = nodes.iter().filter(|(id, _)| **id != status.node);
        let pings = others.map(|(&id, member)| async move {
            let address = member.address.clone();
            let peer = Peer { id, address };
            let began = Instant::now();
            let reply = node.ping(&peer, self.interval * PING_TIMEOUT).await;
            let unreached = reply.is_err().then_some(id);
            self.observe(id, began, reply.ok());
            unreached
        });
        let unreached = join_all(pings).await.into_iter().flatten().collect();
        let mut report = self.report.lock();
        if report.unreached != unreached {
            report.unreached = unreached;
            report.publish(node);
        }
    }

    /// Whether this node should hand over the leadership, because a quorum of voters can call each other but cannot
    /// call this node.
    pub(super) fn is_cut_off_from_callers(&self, status: &Status) -> bool {
        let observations = self.observations.lock();
        let has_quorum_without_this_node = |voters: &BTreeSet<NodeId>| {
            let could_lead = |id: &&NodeId| {
                let Some(seen) = observations.get(id) else {
                    return false;
                };
                let reached = voters.difference(&seen.report.unreached).count();
                seen.is_one_way() && reached > voters.len() / 2
            };
            voters.iter().filter(could_lead).count() > voters.len() / 2
        };
        let mut configurations = status.membership.voters.iter();
        status.leader == Some(self.node) && configurations.all(has_quorum_without_this_node)
    }

    /// Returns a description of the problem if this node can call other members, but none of them can call it back.
    fn problem_with_callers(&self, status: &Status, observations: &Observations) -> Option<String> {
        let is_recent = |at: Instant| at.elapsed() < self.interval * SUSPECT_AFTER;
        let all = observations.values();
        let responding = Vec::from_iter(all.filter(|it| it.responded_at.is_some_and(is_recent)));
        if responding.is_empty() || !responding.iter().all(|seen| seen.is_one_way()) {
            return None;
        }
        let address = &status.membership.nodes.get(&self.node)?.address;
        Some(format!(
            "no other node can call it at {address}; check its firewall and advertise_peer"
        ))
    }

    /// Records the outcome of a ping.
    fn observe(&self, id: NodeId, began: Instant, reply: Option<Bytes>) {
        let mut observations = self.observations.lock();
        let observation = observations.entry(id).or_insert_with(|| Observation {
            known_since: began,
            responded_at: None,
            report: Report::default(),
            reported_at: began,
            complaints: 0,
            refusal: None,
        });
        let Some(reply) = reply else {
            observation.complaints = 0;
            observation.refusal = None;
            return;
        };
        let report: Report = serde_json::from_slice(&reply).unwrap_or_default();
        let refusal = report.refusal(id);
        if let Some(refusal) = &refusal
            && observation.refusal.is_none()
        {
            tracing::error!("{refusal}");
        }
        observation.refusal = refusal;
        observation.complaints = if report.unreached.contains(&self.node) {
            observation.complaints.saturating_add(1)
        } else {
            0
        };
        observation.responded_at = Some(Instant::now());
        if report.round != observation.report.round {
            observation.reported_at = Instant::now();
        }
        observation.report = report;
    }

    /// Returns the health of the cluster. `unready_reason` says why this node is not ready, if it is not.
    pub(super) fn assess(&self, status: &Status, unready_reason: Option<&str>) -> ClusterHealth {
        let observations = self.observations.lock();
        let nodes = status.membership.nodes.keys();
        let observed = |&id: &NodeId| self.observed(status, id, observations.get(&id));
        let mut members: Vec<MemberHealth> = nodes.map(observed).collect();
        let is_live = |members: &[MemberHealth], id| {
            let mut members = members.iter();
            members.any(|member| member.node == id && member.state == MemberState::Live)
        };
        // The smallest number of live voters beyond a majority, over both sets of a joint configuration.
        let spare_voters = |members: &[MemberHealth]| {
            let spare = status.membership.voters.iter().map(|voters| {
                let live = voters.iter().filter(|id| is_live(members, **id)).count();
                live.checked_sub(voters.len() / 2 + 1)
            });
            spare.min().flatten()
        };
        let unready = |id: NodeId| {
            if id == status.node {
                unready_reason
            } else {
                observations.get(&id)?.report.unready_reason.as_deref()
            }
        };
        let leader = status.leader.filter(|&id| is_live(&members, id));
        let leader_view = leader.and_then(|id| observations.get(&id));
        let leader_view = leader_view
            .filter(|seen| seen.reported_at.elapsed() < self.interval * SUSPECT_AFTER)
            .map_or(&[][..], |seen| &seen.report.members);
        for member in &mut members {
            if let Some(adopted) = leader_view.iter().find(|it| it.node == member.node) {
                let voter = member.voter;
                let version = member.version.take();
                let standby_lag_ms = member.standby_lag_ms;
                member.clone_from(adopted);
                member.standby_lag_ms = standby_lag_ms.or(member.standby_lag_ms);
                member.standby = member.standby_lag_ms.is_some();
                member.voter = voter;
                member.version = version.or(member.version.take());
            }
        }
        if let Some(problem) = self.problem_with_callers(status, &observations)
            && let Some(own) = members.iter_mut().find(|it| it.node == self.node)
        {
            own.problems.push(problem);
        }
        // A leader that is ready has just been confirmed by a quorum. A leader that is unready only because of its disk
        // still counts as leading.
        let leads = |id| unready(id).is_none_or(|reason| reason.starts_with(SLOW_DISK));
        let is_leader_ready = leader.is_some_and(leads);
        let is_confirmed =
            leader.is_some_and(|id| unready(id).is_none()) && unready_reason.is_none();
        let has_quorum = spare_voters(&members).is_some()
            || is_confirmed && members.iter().all(|it| it.state != MemberState::Dead);
        for member in members.iter_mut().filter(|_| is_leader_ready) {
            if let (MemberState::Live, Some(reason)) = (member.state, unready(member.node)) {
                member.state = MemberState::Suspect;
                member.reason = Some(format!("not ready: {reason}"));
            }
        }
        let mut health = ClusterHealth::default();
        health.state = if !status.membership.nodes.contains_key(&status.node) {
            ClusterState::NotMember
        } else if !has_quorum {
            ClusterState::NoQuorum
        } else if leader.is_none() || !is_leader_ready && unready_reason.is_some() {
            ClusterState::NoLeader
        } else if members
            .iter()
            .all(|it| it.state == MemberState::Live && it.problems.is_empty())
        {
            ClusterState::Healthy
        } else {
            ClusterState::Degraded
        };
        health.failures_tolerated = spare_voters(&members).unwrap_or(0) as u64;
        let is_stalled = |id| unready(id).is_some_and(|reason| reason.starts_with(STALLED_DISK));
        let lacks_disks = status.membership.voters.iter().any(|voters| {
            let voting = members.iter().filter(|it| voters.contains(&it.node));
            let sound = voting.filter(|it| it.state != MemberState::Dead && !is_stalled(it.node));
            voters.iter().any(|id| is_stalled(*id)) && sound.count() <= voters.len() / 2
        });
        health.members = members;
        health.summary = summary(&health, lacks_disks);
        health
    }

    /// The health of a member, judged only by its responses to this node.
    fn observed(&self, status: &Status, id: NodeId, seen: Option<&Observation>) -> MemberHealth {
        let mut member = MemberHealth::default();
        member.node = id;
        member.voter = status.membership.is_voter(id);
        let is_leader = status.leader == Some(status.node);
        if id == status.node {
            member.state = MemberState::Live;
            member.silent_ms = Some(0);
            member.version = Some(VERSION.into());
            member.lag = is_leader.then_some(0);
            member.problems.clone_from(&self.problems.lock());
            member.disk = *self.disk.lock();
            member.standby_lag_ms = *self.standby_lag_ms.lock();
            member.standby = member.standby_lag_ms.is_some();
            return member;
        }
        let heartbeat = status.last_contact.get(&id).copied().flatten();
        let ping = seen.and_then(|seen| Some(seen.responded_at?.elapsed()));
        let silence = ping.into_iter().chain(heartbeat).min();
        let waited = silence.or(seen.map(|seen| seen.known_since.elapsed()));
        let waited = waited.unwrap_or_default();
        member.state = match silence {
            Some(silence) if silence < self.interval * SUSPECT_AFTER => MemberState::Live,
            _ if waited < self.interval * DEAD_AFTER => MemberState::Suspect,
            _ => MemberState::Dead,
        };
        member.reason = match silence {
            _ if member.state == MemberState::Live => None,
            Some(silence) => Some(format!("no response for {}", elapsed_text(silence))),
            None => Some(format!("has never responded to node {}", status.node)),
        };
        if let Some(refusal) = seen.and_then(|seen| seen.refusal.clone()) {
            member.state = MemberState::Suspect;
            member.reason = Some(refusal);
        }
        member.silent_ms = silence.map(|silence| silence.as_millis() as u64);
        member.version = seen.and_then(|seen| seen.report.version.clone());
        let current = seen.filter(|_| member.state == MemberState::Live);
        member.problems = current
            .map(|seen| seen.report.problems.clone())
            .unwrap_or_default();
        member.disk = current.and_then(|seen| seen.report.disk);
        if let Some(seen) = seen
            && let Some(lag_ms) = seen.report.standby_lag_ms
        {
            // A silent standby may have received nothing since its last report, so add the age of that report to its
            // lag.
            let unknown_ms = match member.state {
                MemberState::Live => 0,
                _ => seen.reported_at.elapsed().as_millis() as u64,
            };
            member.standby_lag_ms = Some(lag_ms.saturating_add(unknown_ms));
            member.standby = true;
        }
        let matched = status.progress.get(&id).copied().flatten();
        let indexes = status.last_index.zip(matched).filter(|_| is_leader);
        member.lag = indexes.map(|(last, matched)| last.saturating_sub(matched));
        member
    }
}

pub(super) fn elapsed_text(elapsed: Duration) -> String {
    match elapsed.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// Summarizes the cluster's health for an operator. `lacks_disks` is true if so many disks have stalled that no quorum
/// can accept a write.
fn summary(health: &ClusterHealth, lacks_disks: bool) -> String {
    let unwell = health.members.iter();
    let unwell = unwell.filter(|member| member.state != MemberState::Live);
    let mut text = String::new();
    for member in unwell {
        let role = match (member.voter, member.standby) {
            (true, _) => "Node",
            (false, true) => "Standby",
            (false, false) => "Learner",
        };
        text.push_str(&format!("{role} {} is {}. ", member.node, member.state));
    }
    for member in health
        .members
        .iter()
        .filter(|member| !member.problems.is_empty())
    {
        text.push_str(&format!(
            "On node {}, {}. ",
            member.node,
            member.problems.join(" and ")
        ));
    }
    let tolerance = match health.failures_tolerated {
        0 => "The cluster tolerates no further failure.".into(),
        1 => "The cluster tolerates 1 more failure.".into(),
        count => format!("The cluster tolerates {count} more failures."),
    };
    match health.state {
        ClusterState::Healthy => format!("All nodes are live. {tolerance}"),
        ClusterState::Degraded if lacks_disks => {
            text + "Too few voters have a working disk, so writes fail."
        }
        ClusterState::Degraded => text + &tolerance,
        ClusterState::NoQuorum => {
            text + "This node reaches no quorum of voters, so its writes and linearizable reads fail."
        }
        ClusterState::NoLeader => {
            text + "This node reaches no working leader, so its writes and linearizable reads fail."
        }
        _ => "This node is not a member of the cluster.".into(),
    }
}

#[cfg(test)]
mod tests {
    use firn_replica::{DiskHealth, Member, Membership, Role};

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    /// The status of node 1 in a cluster of the nodes 1 to 6.
    fn status(voters: &[&[u64]], leader: Option<u64>) -> Status {
        Status {
            node: 1,
            role: Role::Follower,
            failure: None,
            term: 1,
            leader,
            last_index: None,
            committed: None,
            applied: None,
            purged: None,
            membership: Membership {
                voters: voters
                    .iter()
                    .map(|set| set.iter().copied().collect())
                    .collect(),
                nodes: (1..=6).map(|id| (id, Member::default())).collect(),
            },
            progress: BTreeMap::new(),
            last_contact: BTreeMap::new(),
        }
    }

    /// A monitor to which the nodes in `dead` have stopped responding. The others have published no report.
    async fn monitor(dead: &[u64]) -> MemberMonitor {
        let monitor = MemberMonitor::new(1, INTERVAL);
        (2..=6).for_each(|id| monitor.observe(id, Instant::now(), Some(Bytes::new())));
        tokio::time::advance(INTERVAL * DEAD_AFTER).await;
        for id in (2..=6).filter(|id| !dead.contains(id)) {
            monitor.observe(id, Instant::now(), Some(Bytes::new()));
        }
        monitor
    }

    #[tokio::test(start_paused = true)]
    async fn only_live_voters_count_toward_the_tolerated_failures() {
        use ClusterState::{Degraded, Healthy, NoLeader, NoQuorum};
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        for (voters, dead, state, tolerated) in [
            (five, &[][..], Healthy, 2),
            (five, &[6], Degraded, 2),
            (five, &[5], Degraded, 1),
            (five, &[4, 5], Degraded, 0),
            (five, &[3, 4, 5], NoQuorum, 0),
            (five, &[2], NoLeader, 1),
            (&[&[1, 2, 3, 4]], &[], Healthy, 1),
            (&[&[1, 2]], &[], Healthy, 0),
            (&[&[1, 2, 3, 4, 5], &[1, 2, 3]], &[3], Degraded, 0),
            (&[&[1, 2, 3, 4, 5], &[2, 3]], &[3], NoQuorum, 0),
        ] {
            let health = monitor(dead).await.assess(&status(voters, Some(2)), None);
            let found = (health.state, health.failures_tolerated);
            assert_eq!(found, (state, tolerated), "{voters:?} without {dead:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_with_a_stalled_disk_is_suspect_but_still_the_leader() {
        let status = status(&[&[1, 2, 3]], Some(1));
        let health = monitor(&[])
            .await
            .assess(&status, Some("its disk has stalled"));
        assert_eq!(health.state, ClusterState::Degraded);
        assert_eq!(health.members[0].state, MemberState::Suspect);
    }

    #[tokio::test(start_paused = true)]
    async fn the_summary_says_when_stalled_disks_stop_the_writes() {
        let problem = DiskHealth::waiting_for(Duration::from_secs(60)).problem();
        let report = Report {
            unready_reason: Some(format!("{SLOW_DISK}{}", problem.unwrap())),
            ..Report::default()
        };
        let reply = Bytes::from(serde_json::to_vec(&report).unwrap());
        for (stalled, dead, are_writes_stopped) in [
            (&[2][..], &[][..], false),
            (&[2, 4], &[], false),
            (&[2, 3], &[], true),
            (&[2], &[3], true),
        ] {
            let monitor = monitor(dead).await;
            for id in stalled {
                monitor.observe(*id, Instant::now(), Some(reply.clone()));
            }
            let health = monitor.assess(&status(&[&[1, 2, 3]], Some(1)), None);
            let says_so = health.summary.ends_with("so writes fail.");
            assert_eq!(says_so, are_writes_stopped, "{}", health.summary);
        }
    }

    /// Lets each of these members reply once, and say which members it does not reach.
    fn hear(monitor: &MemberMonitor, replies: &[(u64, &[u64])]) {
        for (id, unreached) in replies {
            let report = Report {
                unreached: unreached.iter().copied().collect(),
                ..Report::default()
            };
            let reply = serde_json::to_vec(&report).unwrap();
            monitor.observe(*id, Instant::now(), Some(reply.into()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_hands_over_only_to_a_quorum_that_reaches_each_other_but_not_the_leader() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2]];
        let both: &[(u64, &[u64])] = &[(2, &[1]), (3, &[1])];
        for (voters, replies, hands_over, is_blamed) in [
            (three, both, true, true),
            (three, &[(2, &[1]), (3, &[])], false, false),
            (three, &[(2, &[1, 3]), (3, &[1, 2])], false, true),
            (three, &[(2, &[1, 3])], false, true),
            (three, &[(2, &[1]), (4, &[1])], false, true),
            (five, &[(2, &[1, 4, 5]), (3, &[1, 4, 5])], false, true),
            (
                five,
                &[(2, &[1]), (3, &[1]), (4, &[1]), (5, &[])],
                true,
                false,
            ),
            (joint, both, false, true),
        ] {
            let status = status(voters, Some(1));
            let monitor = MemberMonitor::new(1, INTERVAL);
            for _ in 0..SUSPECT_AFTER {
                assert!(!monitor.is_cut_off_from_callers(&status));
                hear(&monitor, replies);
            }
            let summary = monitor.assess(&status, None).summary;
            let found = (
                monitor.is_cut_off_from_callers(&status),
                summary.contains("On node 1, no other node can call it"),
            );
            assert_eq!(found, (hands_over, is_blamed), "{replies:?}: {summary}");

            hear(&monitor, &[(2, &[])]);
            assert!(!monitor.is_cut_off_from_callers(&status));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_view_of_the_leader_is_adopted_only_while_it_is_fresh() {
        // This node does not reach node 3, but the leader does.
        let status = status(&[&[1, 2, 3]], Some(2));
        let members = monitor(&[]).await.assess(&status, None).members;
        let monitor = monitor(&[3]).await;
        let report = Report {
            round: 1,
            members,
            ..Report::default()
        };
        let reply = Bytes::from(serde_json::to_vec(&report).unwrap());
        monitor.observe(2, Instant::now(), Some(reply.clone()));
        assert_eq!(monitor.assess(&status, None).state, ClusterState::Healthy);
        let lagging = monitor.assess(&status, Some("behind"));
        assert_eq!(lagging.members[0].state, MemberState::Suspect);
        assert_eq!(lagging.failures_tolerated, 0);
        tokio::time::advance(INTERVAL * SUSPECT_AFTER).await;
        monitor.observe(2, Instant::now(), Some(reply));
        let members = monitor.assess(&status, None).members;
        assert_eq!(members[2].state, MemberState::Dead);
        assert_eq!(members[3].state, MemberState::Suspect);
    }

    #[test]
    fn a_member_is_refused_while_it_answers_with_an_outdated_release() {
        let monitor = MemberMonitor::new(1, Duration::from_secs(1));
        let observe = |release: Option<&str>| {
            let reply = release.map(|release| format!(r#"{{"version":"{release}"}}"#).into());
            monitor.observe(2, Instant::now(), reply);
            monitor.outdated().remove(&2)
        };
        for release in OUTDATED_RELEASES {
            let text = observe(Some(release)).unwrap();
            assert!(
                text.starts_with(&format!("node 2 runs release {release},")),
                "{text}"
            );
            assert!(text.contains("upgrade every node to 0.1.5 first"), "{text}");
            assert_eq!(observe(None), None);
        }
        for release in ["0.1.5", "0.1.30", VERSION] {
            assert!(observe(Some("0.1.4")).is_some());
            assert_eq!(observe(Some(release)), None);
        }
    }
}
