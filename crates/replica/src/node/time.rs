//! Synchronizes cluster time (see [`crate::time`]) between nodes and advances it in the state machine.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_common::task_report::TaskEvent;
use firn_engine::{ExpiryHold, ExpiryHolds};
use firn_io::exec::Priority;
use firn_io::lead::Lead;
use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use openraft_rt::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::clock_offset::ClockOffset;
use crate::error::{Error, Result};
use crate::message::{Request, Response};
use crate::node::monitoring::{CLOCK_OFFSET, TIME_SYNC};
use crate::node::writes::Source;
use crate::node::{Inner, Leader, MAINTENANCE_INTERVAL, NO_TERM, Node, TIME_STEP};
use crate::time::ClockSample;
use crate::transport::{Class, Peer};
use crate::types::NodeId;

/// Interval at which the leader sends cluster time and samples the other voters' clocks.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a node that does not know cluster time asks the leader for it.
const ASK_INTERVAL: Duration = Duration::from_millis(100);
/// A read waits for a time entry if the state machine's time lags by this much.
const MAX_READ_LAG: Duration = TIME_STEP.saturating_mul(2);
/// Maximum lag of the state machine's time when there are no reads, or only stale ones.
const MAX_IDLE_LAG: Duration = Duration::from_secs(30);
/// The engine merges nearby expiry deadlines into periods. A period longer than this holds several deadlines, and not
/// just one.
const MAX_UNMERGED_PERIOD: Duration = Duration::from_secs(2);
/// After a time entry fails to commit, reads do not wait for another one for this long.
const TIME_ENTRY_BACKOFF: Duration = Duration::from_secs(10);

/// What a node needs to stamp log entries with cluster time.
pub(super) struct Timestamps {
    clock_offset: Arc<ClockOffset>,
    /// The last term in which this node, as leader, established cluster time.
    time_term: AtomicU64,
    /// Whether this node has proposed a value with a TTL. Cluster time must not jump after that.
    has_ttls: AtomicBool,
    /// The earliest time that an entry of this leader can have, in Unix milliseconds.
    first_entry_time_ms: AtomicU64,
    expiry_holds: Arc<ExpiryHolds>,
    /// Monotonic time until which reads do not wait for a time entry, because the last one could not be written.
    time_entry_backoff_until: Mutex<Duration>,
}

impl Timestamps {
    pub(super) fn new(clock_offset: ClockOffset) -> Self {
        Self {
            clock_offset: Arc::new(clock_offset),
            time_term: AtomicU64::new(NO_TERM),
            has_ttls: AtomicBool::new(false),
            first_entry_time_ms: AtomicU64::new(0),
            expiry_holds: Arc::default(),
            time_entry_backoff_until: Mutex::default(),
        }
    }

    /// The last term in which this node, as leader, established cluster time.
    pub(super) fn term(&self) -> u64 {
        self.time_term.load(Ordering::Relaxed)
    }

    /// Call this before a TTL is converted to an expiry time.
    pub(super) fn record_ttl(&self) {
        self.has_ttls.store(true, Ordering::Relaxed);
    }
}

impl Node {
    /// Like [`Node::time_ms`], in microseconds.
    pub fn time_micros(&self) -> u64 {
        let applied = self.inner.machine.time_ms().saturating_mul(1_000);
        self.inner.time.now_micros().unwrap_or(0).max(applied)
    }

    /// How far cluster time is ahead of the wall clocks.
    pub fn lead(&self) -> Lead {
        self.inner.time.lead(self.inner.machine.time_ms())
    }

    /// The time that a log entry would get from this node now, in Unix milliseconds.
    pub fn next_entry_time_ms(&self) -> u64 {
        self.inner.entry_time_ms(self.inner.time_ms())
    }

    /// Suspends expiry for at most `limit`: this leader stamps its entries with the time of this call, so no further
    /// value expires. New TTLs still count from cluster time.
    pub fn hold_expiry(&self, limit: Duration) -> ExpiryHold {
        self.inner
            .timestamps
            .expiry_holds
            .hold(|| self.inner.time_ms(), limit)
    }
}

impl Inner {
    /// The timestamp for a new log entry at the cluster time `now_ms`. It is earlier than `now_ms` while expiry is held
    /// back, but never before the last applied entry's.
    pub(super) fn entry_time_ms(&self, now_ms: u64) -> u64 {
        let horizon_ms = self.timestamps.expiry_holds.horizon_ms(now_ms);
        horizon_ms.max(self.machine.time_ms())
    }

    /// This node's estimate of cluster time, which governs expiry, in Unix milliseconds.
    pub(super) fn time_ms(&self) -> u64 {
        self.time.now_ms().unwrap_or(0).max(self.machine.time_ms())
    }

    /// Handles a time request. `leader_time` is the sender's cluster time, if it knows it.
    pub(super) async fn handle_time_request(&self, leader_time: Option<u64>) -> Response {
        self.adopt_time(leader_time, None).await;
        let (mut wall_ms, time_ms) = self.local_clocks();
        if let Some(time_ms) = time_ms
            && matches!(self.leader(), Leader::Me)
        {
            wall_ms = time_ms.saturating_sub(self.time.lead(0).ms());
        }
        Response::Time { wall_ms, time_ms }
    }

    async fn adopt_time(&self, leader_time: Option<u64>, wall_ms: Option<u64>) {
        // The current leader ignores a stale leader's time.
        if let Some(time_ms) = leader_time
            && !matches!(self.leader(), Leader::Me)
        {
            self.time.sync_from_leader(time_ms, wall_ms);
            self.save_clock_offset().await;
        }
    }

    /// Adopts the leader's time and its lead, if it answers and knows them.
    async fn ask_for_time(&self, leader: &Peer) {
        let Some((wall_ms, time_ms)) = self.clocks_of(leader).await else {
            return;
        };
        if Lead::new(time_ms, time_ms.saturating_sub(wall_ms)).ms() == 0 {
            return self.adopt_time(Some(time_ms), Some(wall_ms)).await;
        }
        // A leader of 0.1.5 reports its own wall clock, which may be the only wrong one. So ask the other voters too.
        self.adopt_time(Some(time_ms), None).await;
        let samples = self.sample_clocks(None, true).await;
        let has_lead = samples.is_none_or(|samples| self.time.is_ahead_of(&samples));
        if let Some((wall_ms, time_ms)) = self.clocks_of(leader).await {
            let wall_ms = if has_lead { wall_ms } else { time_ms };
            self.adopt_time(Some(time_ms), Some(wall_ms)).await;
        }
    }

    /// The leader's wall clock and cluster time, if it answers and knows the time.
    async fn clocks_of(&self, leader: &Peer) -> Option<(u64, u64)> {
        let time_limit = self.options.timing.election_max;
        let call = self.call_peer(leader, Class::Urgent, &Request::Time(None), time_limit);
        match call.await {
            Ok(Response::Time { wall_ms, time_ms }) => Some((wall_ms, time_ms?)),
            _ => None,
        }
    }

    /// Returns this node's wall clock and cluster time. If cluster time is unknown, the saved offset is subtracted from
    /// the wall clock.
    fn local_clocks(&self) -> (u64, Option<u64>) {
        let (wall_ms, time_ms) = (self.time.wall_ms(), self.time.now_ms());
        match time_ms {
            Some(_) => (wall_ms, time_ms),
            None => (self.timestamps.clock_offset.estimate_time(wall_ms), None),
        }
    }

    /// Saves the offset between the wall clock and cluster time if it has changed. Write errors are only reported,
    /// because the offset matters only after a full cluster restart with skewed clocks.
    async fn save_clock_offset(&self) {
        let (wall_ms, Some(time_ms)) = self.local_clocks() else {
            return;
        };
        if !self.timestamps.clock_offset.has_changed(wall_ms, time_ms) {
            return self.tasks.report(CLOCK_OFFSET, TaskEvent::Succeeded);
        }
        let (sender, receiver) = oneshot::channel();
        let clock_offset = Arc::clone(&self.timestamps.clock_offset);
        let tasks = self.tasks.clone();
        let job = move || {
            tasks.record(CLOCK_OFFSET, &clock_offset.save(wall_ms, time_ms));
            let _ = sender.send(());
        };
        let exec = &self.node_env.env.exec;
        exec.submit(Priority::High, Box::new(job));
        // Do not wait for a disk that has stopped.
        let _ = timeout(self.options.timing.election_max, receiver).await;
    }

    /// Samples the clocks of all voters, and sends them the cluster time `sent_ms`. Returns `None` without a
    /// quorum. If `wait_for_more` is set, waits briefly for more responses after reaching a quorum.
    async fn sample_clocks(
        &self,
        sent_ms: Option<u64>,
        wait_for_more: bool,
    ) -> Option<Vec<ClockSample>> {
        let status = self.status();
        let voters: BTreeSet<NodeId> = status.membership.voters.iter().flatten().copied().collect();
        let request = Request::Time(sent_ms);
        let time_limit = self.options.timing.election_max * 2;
        let (wall_ms, time_ms) = self.local_clocks();
        let mut samples = vec![self.time.sample(wall_ms, time_ms)];
        let (mut answers, mut calls) = (1, FuturesUnordered::new());
        for &id in voters.iter().filter(|id| **id != self.id) {
            if let Some(member) = status.membership.nodes.get(&id) {
                let address = member.address.clone();
                let peer = Peer { id, address };
                calls.push(self.call_peer(&peer, Class::Urgent, &request, time_limit));
            }
        }
        let has_majority = |answers: usize| answers > voters.len() / 2;
        loop {
            let max_wait = if !has_majority(answers) {
                time_limit
            } else if wait_for_more {
                self.options.timing.heartbeat
            } else {
                break;
            };
            let Ok(Some(answer)) = timeout(max_wait, calls.next()).await else {
                break;
            };
            let Ok(response) = answer else { continue };
            answers += 1;
            if let Response::Time { wall_ms, time_ms } = response {
                samples.push(self.time.sample(wall_ms, time_ms));
            }
        }
        has_majority(answers).then_some(samples)
    }

    /// On a new leader, waits until all entries of earlier terms are applied and cluster time is established. Returns
    /// false if this node is no longer the leader.
    pub(super) async fn establish_time(&self) -> bool {
        let (term, _) = self.term_and_leader();
        if self.timestamps.time_term.load(Ordering::Relaxed) == term {
            return self.is_leader();
        }
        // If Raft has stopped, return true so that the following proposal reports the error.
        let raft_has_stopped = || {
            let metrics = self.raft.metrics();
            metrics.borrow_watched().running_state.is_err()
        };
        let mut metrics = self.raft.metrics();
        while self.machine.applied().is_none_or(|last| last.term < term) {
            if raft_has_stopped() {
                return true;
            }
            if !self.is_leader() || self.term_and_leader().0 != term {
                return false;
            }
            // Wake up periodically to notice shutdown.
            if let Ok(Err(_)) = timeout(MAINTENANCE_INTERVAL, metrics.changed()).await {
                return true;
            }
        }
        // Send the time to a quorum before using it in an entry, so that the cluster can continue from it after a full
        // restart.
        let mut is_synced = false;
        while !is_synced {
            if raft_has_stopped() {
                return true;
            }
            if !self.is_leader() {
                return false;
            }
            let has_time = self.time.now_ms().is_some();
            if has_time {
                self.time.advance_to(self.machine.time_ms());
                self.save_clock_offset().await;
            }
            match self.sample_clocks(self.time.now_ms(), !has_time).await {
                Some(_) if has_time => is_synced = true,
                Some(samples) => self.time.initialize(&samples),
                // Calls to unreachable nodes fail immediately, so back off.
                None => sleep(self.options.timing.heartbeat).await,
            }
        }
        let first_ms = self.entry_time_ms(self.time_ms());
        self.timestamps
            .first_entry_time_ms
            .store(first_ms, Ordering::Relaxed);
        self.timestamps.time_term.store(term, Ordering::Relaxed);
        self.is_leader()
    }

    /// How far the state machine's time lags behind that of a new entry. Zero if that entry would expire nothing.
    fn time_lag(&self) -> Duration {
        if !self.machine.may_expire() {
            return Duration::ZERO;
        }
        let lag_at = |now_ms: u64| {
            let entry_ms = self.entry_time_ms(now_ms);
            let lag = Duration::from_millis(entry_ms.saturating_sub(self.machine.time_ms()));
            // Ignore the lag if no value expires by `entry_ms`. A new leader must first establish the time, because it
            // may not have applied all deadlines yet.
            if lag >= TIME_STEP
                && entry_ms < self.machine.next_expiry_ms()
                && self.is_time_established()
            {
                return Duration::ZERO;
            }
            lag
        };
        self.time.now_ms().map_or(Duration::MAX, lag_at)
    }

    /// On an idle leader, proposes an empty entry if the state machine's time lags by at least `step`.
    fn propose_time_entry(&self, step: Duration) {
        if self.writes.is_idle() && self.time_lag() >= step && self.is_leader() {
            self.writes.push_empty();
        }
    }

    /// Whether the state machine's time is recent enough for a read on the leader. Proposes a time entry early if it
    /// soon will not be.
    ///
    /// A probe also advances the time past a known deadline. But within a long period of merged deadlines it would do
    /// so constantly, so there it leaves that to real reads and to [`MAX_IDLE_LAG`].
    pub(super) fn is_time_fresh(&self, is_probe: bool) -> bool {
        if is_probe && self.is_amid_merged_deadlines() {
            return true;
        }
        let lag = self.time_lag();
        if lag >= TIME_STEP && lag < MAX_READ_LAG {
            self.propose_time_entry(TIME_STEP);
        }
        lag < MAX_READ_LAG
    }

    fn is_amid_merged_deadlines(&self) -> bool {
        let since_ms = self.machine.next_expiry_ms();
        let length = Duration::from_millis(self.machine.time_ms().saturating_sub(since_ms));
        length > MAX_UNMERGED_PERIOD && self.has_written_time()
    }

    /// Returns a read index of at least `index` at which expired values are no longer visible. Commits a time entry
    /// first if necessary.
    pub(super) async fn fresh_read_index(&self, index: u64, is_probe: bool) -> Result<u64> {
        let now = || self.node_env.env.clock.monotonic();
        if self.is_time_fresh(is_probe) || now() < *self.timestamps.time_entry_backoff_until.lock()
        {
            return Ok(index);
        }
        let time_limit = self.options.timing.election_max;
        let mut entry = pin!(self.submit(Vec::new(), Source::Forwarded));
        loop {
            match timeout(time_limit, &mut entry).await {
                Ok(Ok((id, _))) => return Ok(index.max(id.index)),
                _ if !self.is_leader() => return Err(self.no_leader_error()),
                // Keep waiting on a new leader. Its election showed that it can write, and the log's time may be as old
                // as the outage, so a read could see long-expired values.
                Err(_) if !self.has_written_time() => {}
                // The entry has waited too long in the queue, because establishing the time took long.
                Ok(Err(Error::Overloaded)) if !self.has_written_time() => {
                    sleep(self.options.timing.heartbeat).await;
                    entry.set(self.submit(Vec::new(), Source::Forwarded));
                }
                // A leader that cannot write still serves reads. Spare later reads the same wait.
                _ => {
                    *self.timestamps.time_entry_backoff_until.lock() = now() + TIME_ENTRY_BACKOFF;
                    return Ok(index);
                }
            }
        }
    }

    /// Whether an entry with this leader's time has been applied.
    fn has_written_time(&self) -> bool {
        self.is_time_established()
            && self.machine.time_ms() >= self.timestamps.first_entry_time_ms.load(Ordering::Relaxed)
    }

    fn is_time_established(&self) -> bool {
        self.timestamps.time_term.load(Ordering::Relaxed) == self.term_and_leader().0
    }
}

/// Task that keeps the nodes' estimates of cluster time together.
pub(super) async fn sync_time(inner: Arc<Inner>) {
    join(lead_time(&inner), follow_time(&inner)).await;
}

/// Asks the leader for cluster time and its lead. Reads need the time to recognize expired keys, and requests with an
/// absolute expiry need the lead.
async fn follow_time(inner: &Inner) {
    while !inner.is_closed.load(Ordering::Acquire) {
        let is_urgent = inner.time.now_ms().is_none() && inner.machine.may_expire();
        sleep(if is_urgent {
            ASK_INTERVAL
        } else {
            SYNC_INTERVAL
        })
        .await;
        if let Leader::Other(leader) = inner.leader() {
            inner.ask_for_time(&leader).await;
        }
    }
}

/// On the leader: distributes cluster time, slews it toward the wall clocks, and advances the state machine's time when
/// there are no reads.
async fn lead_time(inner: &Inner) {
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(SYNC_INTERVAL).await;
        // A round can fail only for lack of a quorum, which is not a failure of this task.
        inner.tasks.report(TIME_SYNC, TaskEvent::Succeeded);
        if !inner.is_leader() {
            continue;
        }
        inner.propose_time_entry(MAX_IDLE_LAG);
        // After a restart the first entry establishes the time. A shard needs it even without writes, to end abandoned
        // transactions and to compare clocks before a move.
        if inner.time.now_ms().is_none() && inner.machine.fence().is_sharded() {
            inner.propose_time_entry(Duration::ZERO);
        }
        if inner.time.now_ms().is_some()
            && let Some(samples) = inner.sample_clocks(inner.time.now_ms(), true).await
            && inner.is_leader()
        {
            // Entries of earlier terms, which may hold expiring values, may not be applied yet.
            let may_expire = !inner.is_time_established()
                || inner.machine.may_expire()
                || inner.timestamps.has_ttls.load(Ordering::Relaxed);
            inner.time.slew_toward(&samples, may_expire);
            inner.save_clock_offset().await;
        }
    }
}
