//! Divergence detection: stops a node whose log has forked from its cluster's, before it takes an entry from the fork.
//!
//! # The problem
//!
//! Raft relies on the Log Matching and Leader Completeness properties (Ongaro's dissertation, "Consensus: Bridging
//! Theory and Practice", figure of the key properties): a term and an index identify an entry and all before it, and
//! a leader has every committed entry. Both fail if an operator restores a quorum from older copies of its directories.
//! That quorum writes a second *history*, perhaps under the same log IDs. Raft would silently overwrite or mix the log
//! of a node that was not restored, which may have the only copy of acknowledged writes.
//!
//! # The technique
//!
//! A follower checks those two properties instead of assuming them. Before it follows a leader, it asks the leader for
//! a *log sample* (see [`crate::history`]): the ID of the last entry, the IDs of some committed entries, and hashes of
//! up to 8 entries each at the follower's commit index and at the end of its log. The histories differ in three cases:
//!
//! * One ID has two hashes.
//! * Two committed IDs cannot be in one log: they have one index and two terms, or the later one has the lower term.
//! * The leader lacks an entry that the follower has committed, or one of the leader's own term.
//!
//! The follower then either *stops* for good, or *refuses* that leader and keeps running (invariant 4). A node that has
//! just started also compares samples with the other voters, and stops if a quorum of them conflicts with it.
//!
//! # Example
//!
//! ```text
//! 1. A, B and C have committed the entries up to 5.120 (term 5, index 120). All three are shut down.
//! 2. A and B are restored from copies that end at 4.100. They elect A in term 5, and commit new entries
//!    5.101 to 5.130.
//! 3. C starts, and gets a heartbeat from A. Both have an entry 5.120, so Raft would append 5.121 to C's log.
//! 4. But C first asks A for a sample. The hashes of 5.113 to 5.120 differ from its own.
//! 5. A has a quorum (A and B), and C cannot form one without them. So C stops, with its log unchanged.
//! ```
//!
//! # Invariants
//!
//! 1. **Committed entries are never truncated or skipped.** The log IDs in every message of a leader are checked
//!    against them before Raft sees the message.
//! 2. **A node compares its log with a leader's before it follows that leader,** and again after each silence of
//!    `election_max`, in which the leader could have been restored. Until then it serves no linearizable read. After a
//!    start, it campaigns only if a quorum has logs that do not conflict with its own, so that it cannot replace a
//!    history that clients have written to since. An empty log needs no comparison.
//! 3. **A node that has diverged answers no request and changes nothing.**
//! 4. **A leader of another history stops this node only in three cases,** and is refused otherwise: its sample shows
//!    that it has a quorum; it has this node's vote and lacks an entry; or one of its messages breaks invariant 1. Even
//!    then it is only refused if it was removed, if it is not the node at its address, or if this node's voters
//!    [`outnumber`] its voters. That means that they still have a quorum after losing as many nodes as the leader's
//!    quorum needs, as with a leader that was restored from before the cluster grew. A refused leader stops by the same
//!    rules, when it hears from a leader of this node's history.
//! 5. **A refused leader stays refused until a comparison succeeds.** Otherwise its heartbeats would prevent elections.
//!
//! Invariant 2 has one exception: a leader from which no sample arrives although this node has tried for the duration
//! of `election_max`. The node follows it with only the check of invariant 1, which misses a fork that has the same log
//! IDs.
//!
//! If the leader has purged the entries in question, only their IDs can be compared. That misses a history which has
//! reused a term, or has had over 32 terms since. A snapshot then replaces the node's data, or the next comparison of
//! replicas stops it.
//!
//! This module stores nothing, and a restarted node compares again. The server keeps a diverged node stopped across
//! restarts with a fence in its state file (see `firn-cluster`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use firn_common::tasks::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Result};
use crate::history::{LogSample, exclude_each_other, outnumber};
use crate::message::{AppendRequest, Request, Response};
use crate::node::{Inner, Node};
use crate::transport::{Class, Peer};
use crate::types::{Entry, LogId, NodeId, Payload, Vote};

/// For each requested index, a log sample has the hashes of up to `WINDOW_ENTRIES` entries that end at that index. It
/// has fewer once their commands total `WINDOW_BYTES`.
const WINDOW_ENTRIES: u64 = 8;
const WINDOW_BYTES: usize = 1 << 20;
/// Maximum number of indexes in a sample request. Further ones are ignored.
const MAX_WINDOWS: usize = 2;
/// For how long a refused leader is reported after its last message.
const REFUSAL_REPORT_PERIOD: Duration = Duration::from_secs(10);

/// The leader that this node has failed to get a log sample from, and the monotonic time of the first failure. The lock
/// is held during a request, so that only one runs per leader.
type Asking = Arc<tokio::sync::Mutex<Option<(Vote, Duration)>>>;

/// How another voter's log relates to this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Compatible,
    /// The voter has committed other entries at the indexes of this node's uncommitted entries.
    Supersedes,
    /// The voter has another history. Holds an entry of this node that proves it.
    Conflicts(LogId),
}

/// What a node has found out about its history.
#[derive(Debug, Default)]
pub(super) struct History {
    /// Whether the node has led, or has followed a leader, since its start.
    has_taken_part: AtomicBool,
    /// The leader whose log matched this node's, and the monotonic time at which that result expires. Each message of
    /// the leader extends it.
    confirmed: Mutex<Option<(Vote, Duration)>>,
    asking: Mutex<BTreeMap<NodeId, Asking>>,
    /// The result of the log comparison with each voter that has answered since this node started.
    voters: Mutex<BTreeMap<NodeId, Relation>>,
    /// The nodes that are, or have been, members.
    known: Mutex<BTreeSet<NodeId>>,
    /// The leaders of other histories, each with the monotonic time of its last message.
    refused: Mutex<BTreeMap<NodeId, Duration>>,
    divergence: OnceLock<String>,
}

impl History {
    /// The state at a start. An empty log fits every history.
    pub(super) fn new(is_log_empty: bool) -> Self {
        Self {
            has_taken_part: AtomicBool::new(is_log_empty),
            ..Self::default()
        }
    }

    fn has_taken_part(&self) -> bool {
        self.has_taken_part.load(Ordering::Acquire)
    }

    pub(super) fn divergence(&self) -> Option<&String> {
        self.divergence.get()
    }
}

impl Node {
    /// Why this node has stopped for good, if its log or its contents differ from the cluster's.
    pub fn divergence(&self) -> Option<String> {
        self.inner.history.divergence().cloned()
    }

    /// A leader that this node has refused within the last 10 s, because that leader has another history.
    pub fn refused_leader(&self) -> Option<NodeId> {
        let now = self.inner.monotonic();
        let refused = self.inner.history.refused.lock();
        let (id, _) = refused
            .iter()
            .find(|(_, at)| now < **at + REFUSAL_REPORT_PERIOD)?;
        Some(*id)
    }

    /// Sets the nodes that are, or have been, members. One that was removed cannot stop this node.
    pub fn remember_members(&self, known: &BTreeSet<NodeId>) {
        self.inner.history.known.lock().clone_from(known);
    }

    /// Committed entries with which recent terms began. They show another history after the log has been purged.
    pub fn term_starts(&self) -> Vec<LogId> {
        self.inner.machine.term_starts()
    }

    /// Adds the [`Node::term_starts`] of an earlier run.
    pub fn remember_term_starts(&self, earlier: &[LogId]) {
        self.inner.machine.remember_term_starts(earlier);
    }
}

impl Inner {
    /// Stops this node because it differs from its cluster. Returns the error for the current request.
    pub(super) fn diverge(&self, reason: String) -> Error {
        let reason = self.history.divergence.get_or_init(|| reason);
        let raft = self.raft.clone();
        // A shutdown error leaves nothing more to do.
        self.spawn(async move { drop(raft.shutdown().await) });
        Error::Failed(reason.clone())
    }

    fn diverge_at(&self, entry: LogId, others: &str) -> Error {
        self.diverge(format!(
            "this node has the log entry {entry}, and {others} gone on without it, as after a restore of older copies \
             of the other nodes' directories. So this node may have the only copy of acknowledged writes"
        ))
    }

    /// The last entry that this node knows to be committed.
    fn last_committed(&self) -> Option<LogId> {
        self.log.committed().max(self.machine.applied())
    }

    /// Whether the log lacks the last committed entry. That happens just after a snapshot has replaced the state, when
    /// the log may still hold entries that were never committed.
    fn is_log_superseded(&self) -> bool {
        let committed = self.last_committed();
        committed.is_some_and(|id| !self.log.has_entry(id))
    }

    pub(super) fn current_term(&self) -> u64 {
        self.log.vote().map_or(0, |vote| vote.term)
    }

    /// The leader whose log matched this node's. `None` once that leader has been silent for `election_max`.
    pub(super) fn confirmed_leader(&self) -> Option<Vote> {
        let (leader, until) = (*self.history.confirmed.lock())?;
        (self.monotonic() < until).then_some(leader)
    }

    fn confirm(&self, leader: Vote) {
        let until = self.monotonic() + self.options.timing.election_max;
        *self.history.confirmed.lock() = Some((leader, until));
        self.history.has_taken_part.store(true, Ordering::Release);
    }

    /// Checks a leader's message against this node's history. `ids` are the log IDs that the message names. If this
    /// fails, do not pass the message to Raft.
    pub(super) async fn check_leader(
        self: &Arc<Self>,
        leader: Vote,
        mut ids: impl Iterator<Item = LogId>,
    ) -> Result<()> {
        let is_deposed = || leader.term < self.current_term();
        let has_other_leader = || {
            self.confirmed_leader().is_some() || self.is_raft_leader() && !self.has_lost_quorum()
        };
        // Raft rejects a deposed leader, which may lack committed entries.
        if is_deposed() && has_other_leader() {
            return Ok(());
        }
        let is_known = self.confirmed_leader() == Some(leader) || self.log.bounds().1.is_none();
        let may_follow = is_known || self.compare_with_leader(leader).await?;
        if is_deposed() {
            return Ok(());
        }
        if let Some(committed) = self.last_committed()
            && ids.any(|id| self.replaces_committed(id, committed))
        {
            return Err(Box::pin(self.handle_conflicting_message(leader, committed)).await);
        }
        if !may_follow {
            // The message is late, or comes from a copy of that node. Nobody has compared the log of such a copy, and
            // its entries could replace acknowledged ones whose commit this node has not heard of.
            return Err(Error::Failed(
                "the node at the leader's address does not lead in this term".into(),
            ));
        }
        self.confirm(leader);
        Ok(())
    }

    /// Whether a log with the entry `id` lacks one of this node's entries up to `committed`.
    fn replaces_committed(&self, id: LogId, committed: LogId) -> bool {
        exclude_each_other(committed, id)
            || id.index < committed.index
                && self.log.id_at(id.index).is_some_and(|own| own != id)
                && !self.is_log_superseded()
    }

    /// The commit index to pass to Raft: that of `request`, limited to the entries that this node will have after
    /// appending it.
    ///
    /// Raft would remember a commit beyond the end of the log. If a restored quorum then wrote other entries at those
    /// indexes, Raft would skip them.
    pub(super) fn commit_within_log(&self, request: &AppendRequest) -> Option<LogId> {
        let committed = request.committed?;
        if self.log.has_entry(committed) {
            return Some(committed);
        }
        if request.previous.is_some_and(|id| !self.log.has_entry(id)) {
            return None;
        }
        let entry_ids = request.entries.iter().map(|entry| entry.id);
        let mut ids = request.previous.into_iter().chain(entry_ids);
        ids.rfind(|id| id.index <= committed.index && id.term <= committed.term)
    }

    /// Compares this node's log with that of `leader`. Returns `true` if this node may follow it, and `false` if the
    /// node at its address does not lead in that term. Fails if the histories differ, or while the leader cannot be
    /// asked yet.
    async fn compare_with_leader(self: &Arc<Self>, leader: Vote) -> Result<bool> {
        let asking = Arc::clone(self.history.asking.lock().entry(leader.node).or_default());
        let mut first_failure = asking.lock().await;
        if self.confirmed_leader() == Some(leader) {
            return Ok(true);
        }
        let asked_at = self.monotonic();
        let was_refused = self.history.refused.lock().contains_key(&leader.node);
        let (own, other) = match self.ask_for_sample(leader.node).await {
            Some(samples) => samples,
            None if was_refused => return Err(self.refuse(leader)),
            None => {
                // Restart the wait for each new term only if the leader is a known member. A node that is far behind
                // has no address for the leader, and can never ask it. If the quorum needs this node, each term would
                // end before the wait did.
                if self.status().membership.nodes.contains_key(&leader.node) {
                    first_failure.take_if(|(vote, _)| *vote != leader);
                }
                let (_, since) = *first_failure.get_or_insert((leader, asked_at));
                if self.monotonic() < since + self.options.timing.election_max {
                    return Err(Error::Failed(
                        "this node has not compared its log yet".into(),
                    ));
                }
                *first_failure = None;
                return Ok(true);
            }
        };
        *first_failure = None;
        let is_current = other.leader_term >= Some(self.current_term());
        let missing = own.missing_on(&other).filter(|_| is_current);
        let Some(entry) = own.conflict_with(&other).or(missing) else {
            if other.leader_term == Some(leader.term) {
                self.history.refused.lock().remove(&leader.node);
                return Ok(true);
            }
            if was_refused {
                return Err(self.refuse(leader));
            }
            return Ok(false);
        };
        let vote = self.log.vote().filter(|vote| vote.node == leader.node);
        let has_own_vote =
            vote.is_some_and(|vote| Some(vote.term) == other.leader_term && !vote.committed);
        // If only a hash differs, the new leader's own copy of the entry may be the faulty one.
        if other.has_quorum || has_own_vote && missing.is_some() {
            return Err(self.stop_unless_outnumbered(leader, entry).await);
        }
        Err(self.refuse(leader))
    }

    /// Stops this node or refuses `leader`, whose message shows that it has gone on without `entry`.
    async fn handle_conflicting_message(self: &Arc<Self>, leader: Vote, entry: LogId) -> Error {
        // Refuse the leader first, so that no read goes through it during the checks below.
        let refusal = self.refuse(leader);
        if !self.status().membership.nodes.contains_key(&leader.node) {
            if self.history.known.lock().contains(&leader.node) {
                return refusal;
            }
            return self.stop_for(leader, entry);
        }
        let is_confirmed = match self.ask_for_sample(leader.node).await {
            // The node at the leader's address must confirm the term and the conflict. If it does not, the message came
            // from a copy of that node.
            Some((own, other)) => {
                let conflict = own.conflict_with(&other).or(own.missing_on(&other));
                other.leader_term == Some(leader.term) && conflict.is_some()
            }
            None => false,
        };
        if is_confirmed {
            return self.stop_unless_outnumbered(leader, entry).await;
        }
        refusal
    }

    /// Stops this node because `leader` lacks `entry`. Only refuses the leader if this node's voters can still form a
    /// quorum without the leader's quorum, or if the leader does not answer.
    async fn stop_unless_outnumbered(&self, leader: Vote, entry: LogId) -> Error {
        let must_stop = match self.ask_member(leader.node, Request::VoterCount).await {
            Some(Response::VoterCount(count)) => !outnumber(self.voter_count(), count),
            // No answer. The leader is asked again at its next message.
            _ => false,
        };
        if must_stop {
            return self.stop_for(leader, entry);
        }
        self.refuse(leader)
    }

    fn stop_for(&self, leader: Vote, entry: LogId) -> Error {
        self.diverge_at(entry, &format!("the leader, node {}, has", leader.node))
    }

    fn refuse(&self, leader: Vote) -> Error {
        let history = &self.history;
        history
            .confirmed
            .lock()
            .take_if(|(vote, _)| *vote == leader);
        history.refused.lock().insert(leader.node, self.monotonic());
        Error::Failed("this node has another history".into())
    }

    pub(super) fn voter_count(&self) -> u64 {
        self.status().voters().len() as u64
    }

    pub(super) async fn ask_member(&self, id: NodeId, request: Request) -> Option<Response> {
        let address = self.status().membership.nodes.remove(&id)?.address;
        let peer = Peer { id, address };
        let time_limit = self.options.timing.election_max;
        let call = self.call_peer(&peer, Class::Urgent, &request, time_limit);
        call.await.ok()
    }

    /// Asks a node for a sample of its log. Returns this node's sample and the other's.
    async fn ask_for_sample(self: &Arc<Self>, id: NodeId) -> Option<(LogSample, LogSample)> {
        let mut own = self.log_ends();
        let ends = own.committed.last().into_iter().chain(&own.last);
        let mut indexes: Vec<u64> = ends.map(|id| id.index).collect();
        indexes.dedup();
        let Response::LogSample(other) = self.ask_member(id, Request::LogSample(indexes)).await?
        else {
            return None;
        };
        let deadline = self.read_deadline();
        for (id, _) in other.hashes.iter().rev() {
            if let Some(entry) = self.read_entry(id.index, deadline).await {
                own.hashes.push((entry.id, hash_of(&entry)));
            }
        }
        Some((own, other))
    }

    /// A sample of this node's log without hashes.
    fn log_ends(&self) -> LogSample {
        let mut committed = self.machine.term_starts();
        committed.extend(self.last_committed());
        let last = if self.is_log_superseded() {
            self.last_committed()
        } else {
            self.log.bounds().1
        };
        LogSample {
            last,
            committed,
            ..LogSample::default()
        }
    }

    /// The deadline for reading the entries of a log sample. A node whose disk has stalled must still follow and
    /// answer, so it then leaves out the hashes.
    fn read_deadline(&self) -> Instant {
        Instant::now() + self.options.timing.election_max / 2
    }

    /// Reads a log entry. Returns `None` if the entry is purged, unreadable, or not read by `deadline`. Read errors are
    /// left to the code that needs the entry for replication or applying.
    async fn read_entry(self: &Arc<Self>, index: u64, deadline: Instant) -> Option<Entry> {
        let end = index.checked_add(1).filter(|_| !self.is_log_superseded())?;
        let entries = match self.log.cached_entries(index, end, usize::MAX) {
            Some(cached) => cached,
            None if Instant::now() >= deadline => return None,
            None => {
                let read = move |inner: &Self| inner.log.entries(index, end, usize::MAX);
                timeout_at(deadline, self.run_blocking(read))
                    .await
                    .ok()?
                    .ok()?
            }
        };
        entries.into_iter().find(|entry| entry.id.index == index)
    }

    /// Answers a request for a sample with the entries up to each of `indexes`.
    pub(super) async fn handle_log_sample(self: &Arc<Self>, indexes: &[u64]) -> Response {
        let (term, leader) = self.term_and_leader();
        let is_leader = leader == Some(self.id) && self.is_raft_leader();
        let mut sample = self.log_ends();
        let last = sample.last.map_or(0, |id| id.index);
        let mut hashes = BTreeMap::new();
        let deadline = self.read_deadline();
        for &end in indexes.iter().take(MAX_WINDOWS) {
            let end = end.min(last);
            let mut bytes = 0;
            for index in (end.saturating_sub(WINDOW_ENTRIES - 1)..=end).rev() {
                let Some(entry) = self.read_entry(index, deadline).await else {
                    break;
                };
                hashes.insert(entry.id, hash_of(&entry));
                bytes += command_of(&entry).len();
                if bytes >= WINDOW_BYTES {
                    break;
                }
            }
        }
        sample.hashes = hashes.into_iter().collect();
        // If the term is unchanged, the log was not truncated during the sample, because a node saves a higher vote
        // before it truncates.
        if is_leader && self.current_term() == term {
            sample.leader_term = Some(term);
            sample.has_quorum = self.log.committed_in(term).is_some() && !self.has_lost_quorum();
        }
        Response::LogSample(sample)
    }

    /// Whether enough voters share this node's history for it to campaign.
    pub(super) fn may_campaign_with_history(&self) -> bool {
        if self.history.has_taken_part() {
            return true;
        }
        let relations = self.history.voters.lock().clone();
        let agrees =
            |id: &&NodeId| **id == self.id || relations.get(id) == Some(&Relation::Compatible);
        let voters = self.status().voters();
        voters.iter().filter(agrees).count() > voters.len() / 2
    }

    /// Asks a voter whether its log conflicts with this node's, and records the answer.
    async fn compare_with_voter(self: &Arc<Self>, id: NodeId) {
        let relation = match self.ask_for_sample(id).await {
            Some((own, other)) => match own.conflict_with(&other) {
                Some(entry) => Relation::Conflicts(entry),
                None if own.is_superseded_by(&other) => Relation::Supersedes,
                None => Relation::Compatible,
            },
            None => return,
        };
        self.history.voters.lock().insert(id, relation);
    }
}

fn command_of(entry: &Entry) -> &[u8] {
    match &entry.payload {
        Payload::Command(bytes) => bytes,
        Payload::Blank | Payload::Membership(_) => &[],
    }
}

fn hash_of(entry: &Entry) -> u64 {
    xxh3_64(command_of(entry))
}

/// Task that compares the log of a node that has just started with those of the other voters.
pub(super) async fn compare_with_voters(inner: Arc<Inner>) {
    let history = &inner.history;
    while !inner.is_closed.load(Ordering::Acquire) && !history.has_taken_part() {
        if inner.is_raft_leader() {
            return history.has_taken_part.store(true, Ordering::Release);
        }
        let voters = inner.status().voters();
        let answered = history.voters.lock().clone();
        let conflict_with = |id| match answered.get(id)? {
            Relation::Conflicts(entry) => Some(*entry),
            Relation::Compatible | Relation::Supersedes => None,
        };
        let conflicts: Vec<LogId> = voters.iter().filter_map(conflict_with).collect();
        if conflicts.len() > voters.len() / 2 {
            inner.diverge_at(conflicts[0], "a quorum of the other nodes has");
            return;
        }
        let others = voters.iter().filter(|id| **id != inner.id);
        join_all(others.map(|id| inner.compare_with_voter(*id))).await;
        sleep(inner.options.timing.heartbeat).await;
    }
}
