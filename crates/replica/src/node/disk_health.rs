//! Detects that this node's disk is slow or has stopped, by comparing it with the disks of the other nodes.
//!
//! Heartbeats never wait for the disk, so Raft does not notice a leader that cannot write. Each node therefore measures
//! its *delay*: how long its log takes to make a record durable, or how long its memtables have been full. The leader
//! collects the delays, and sends each node its *reference*: the delay that a quorum would have without that node.
//!
//! * A node is **sick** while its delay is long and far above the reference: typically two election timeouts, and 8
//!   times the reference. If all disks are slow, no node is sick. A sick leader hands over (see `handover`). A sick
//!   node is not ready, is no target of a transfer, and campaigns only if nobody else does.
//! * A node is **stalled** while one operation has been waiting for [`STALL_TIME`], whatever the other disks do. It is
//!   not ready, and refuses writes with that reason.
//!
//! The delay decays slowly, so that one quick sync does not make a sick node well. None of this affects safety.
//!
//! The leader asks every member twice per election timeout, and with each heartbeat while it paces writes:
//!
//! ```text
//! request  := optional varint: the delay that a quorum has without the receiver, in microseconds
//! response := delay varint, in microseconds | is sick u8 | has stalled u8
//!             | optional varint: sustainable bytes per second | may not lead u8
//! ```
//!
//! A write that is refused because of a disk gets the refusal *failed*, whose text begins with `slow disk: `.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::message::{DiskReport, Refusal, Request, Response};
use crate::node::{Inner, Node};
use crate::planted::{self, Bug};
use crate::replicator::Status;
use crate::transport::{Class, Peer};
use crate::types::NodeId;

/// How long one operation waits before the disk counts as stalled.
pub const STALL_TIME: Duration = Duration::from_secs(5);

/// A node becomes sick when its delay reaches `SICK_RATIO` times the reference delay of the other nodes, and recovers
/// below `WELL_RATIO` times.
const SICK_RATIO: u32 = 8;
const WELL_RATIO: u32 = 4;
/// The half-life with which a past delay decays, in election timeouts.
const HALF_LIFE_TIMEOUTS: f64 = 5.0;
/// A past delay counts as at most this many election timeouts, which bounds the time to recover.
const MAX_PAST_TIMEOUTS: u32 = 16;
/// A reference delay from the leader stays valid for this many election timeouts, which is long enough to bridge a
/// change of leader.
const REFERENCE_TIMEOUTS: u32 = 8;
/// A record that waits for longer than this counts as a write stall in the metrics.
const NOTABLE_WAIT: Duration = Duration::from_millis(100);

/// How a node's disk is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskHealth {
    /// The longest recent wait for the disk.
    pub delay: Duration,
    /// How long the oldest unfinished operation has been waiting.
    pub waiting: Duration,
    /// Whether the disk is far slower than those of a quorum of the other nodes.
    pub is_sick: bool,
}

impl DiskHealth {
    /// The health of a disk that has no others to be compared with.
    pub fn waiting_for(waiting: Duration) -> Self {
        Self {
            delay: waiting,
            waiting,
            is_sick: false,
        }
    }

    /// Whether the disk has stopped responding.
    pub fn is_stalled(&self) -> bool {
        self.waiting >= STALL_TIME
    }

    /// What is wrong with the disk, as a phrase that follows "the disk".
    pub fn problem(&self) -> Option<String> {
        if self.is_stalled() {
            let seconds = self.waiting.as_secs();
            return Some(format!(
                "has stalled: a write has been waiting for {seconds} s"
            ));
        }
        self.is_sick.then(|| {
            let seconds = self.delay.as_secs_f64();
            format!("is far slower than those of the other nodes: writes take up to {seconds:.1} s")
        })
    }
}

/// One measurement of the local disk.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// The time since the previous sample.
    elapsed: Duration,
    waiting: Duration,
    /// The longest wait for a log sync that has ended since the previous sample.
    longest_ended: Duration,
    /// Whether the engine is limiting writes.
    is_throttled: bool,
    reference: Option<Duration>,
}

/// Decides from the samples whether the node is sick.
#[derive(Debug, Default)]
struct Diagnosis {
    health: DiskHealth,
    past_delay: Duration,
    /// For how long the node has been throttled, with a delay that is long and far above the reference.
    suspect_for: Duration,
}

impl Diagnosis {
    fn update(&mut self, sample: Sample, election_timeout: Duration) {
        let half_lives = sample.elapsed.div_duration_f64(election_timeout) / HALF_LIFE_TIMEOUTS;
        let faded = self.past_delay.mul_f64(0.5_f64.powf(half_lives));
        let latest = sample.waiting.max(sample.longest_ended);
        let longest = faded.max(latest);
        self.past_delay = longest.min(election_timeout * MAX_PAST_TIMEOUTS);
        let delay = self.past_delay.max(sample.waiting);
        let reference = if planted::is(Bug::HandoverWithoutComparing) {
            Some(Duration::ZERO)
        } else {
            sample.reference
        };
        let exceeds = |ratio| reference.is_some_and(|reference| delay >= reference * ratio);
        let long_wait = election_timeout / 2;
        if sample.is_throttled && delay >= long_wait && exceeds(SICK_RATIO) {
            self.suspect_for += sample.elapsed;
        } else {
            self.suspect_for = Duration::ZERO;
        }
        let is_sick = if self.health.is_sick {
            delay >= election_timeout / 4 && exceeds(WELL_RATIO)
        } else {
            // A shorter delay suffices if writes are also throttled: the disk may keep up with the log only because
            // writers wait for its flushes and compactions. But every saturated disk has a long wait now and then,
            // such as one of 400 ms among those of 40. So only a second long wait makes the node sick.
            let holds_writers_back =
                self.suspect_for >= election_timeout * 2 && latest >= long_wait;
            let hurts = delay >= election_timeout * 2 || holds_writers_back;
            hurts && exceeds(SICK_RATIO)
        };
        self.health = DiskHealth {
            delay,
            waiting: sample.waiting,
            is_sick: is_sick && !planted::is(Bug::IgnoredSlowDisk),
        };
    }
}

#[derive(Debug, Default)]
struct State {
    diagnosis: Diagnosis,
    /// The last reference that the leader sent, or that this node computed as the leader, and its monotonic time.
    reference: Option<(Duration, Duration)>,
    /// On the leader, the last report of each other member, with the monotonic time of its arrival.
    reports: BTreeMap<NodeId, (DiskReport, Duration)>,
    /// Whether this node has not applied what the leader had committed an election timeout ago.
    is_behind: bool,
}

/// The health of this node's disk, and what the leader knows of the others.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    state: Mutex<State>,
    /// The highest commit index that a leader has announced.
    announced_commit: AtomicU64,
}

impl DiskMonitor {
    pub(super) fn health(&self) -> DiskHealth {
        self.state.lock().diagnosis.health
    }

    /// Records the commit index in a leader's message.
    pub(super) fn record_commit(&self, index: u64) {
        self.announced_commit.fetch_max(index, Ordering::Relaxed);
    }
}

/// The smallest bound that the values of a majority of `voters` do not exceed. `None` if too few values are known. For
/// example, 3 voters with the values 2, 5 and 90 give 5.
pub(super) fn majority_bound<T: Ord>(voters: usize, values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.into_iter().nth(voters / 2)
}

impl Node {
    /// How this node's disk is doing.
    pub fn disk_health(&self) -> DiskHealth {
        self.inner.disk_monitor.health()
    }
}

impl Inner {
    /// The error for a request that this node's disk holds up, if the disk has a problem.
    pub(super) fn disk_error(&self) -> Option<Error> {
        let problem = self.disk_monitor.health().problem()?;
        Some(Error::SlowDisk(format!(
            "the disk of node {} {problem}",
            self.id
        )))
    }

    /// Fails if this node has diverged, or is sick and cannot keep up, so that its clients move on at once.
    pub(super) fn check_can_serve(&self) -> Result<()> {
        if let Some(reason) = self.history.divergence() {
            return Err(Error::Failed(reason.clone()));
        }
        let cannot_serve = {
            let state = self.disk_monitor.state.lock();
            let health = state.diagnosis.health;
            let is_waiting = health.waiting >= self.options.timing.election_max;
            health.is_sick && (is_waiting || state.is_behind)
        };
        match self.disk_error() {
            // A leader hands over within moments, and serves until then.
            Some(error) if cannot_serve && !self.is_leader() => Err(error),
            _ => Ok(()),
        }
    }

    /// On the leader, names the stalled disks if they leave no quorum that could take a write.
    pub(super) fn stalled_quorum(&self, status: &Status) -> Option<String> {
        let reports = self.disk_reports();
        let voters = status.voters();
        let is_stalled = |id: &&NodeId| reports.get(id).is_some_and(|report| report.is_stalled);
        let sound = voters.iter().filter(|id| !is_stalled(id));
        let able = sound.filter(|id| self.responds(status, **id));
        if able.count() > voters.len() / 2 {
            return None;
        }
        let stalled = voters.iter().filter(is_stalled).map(ToString::to_string);
        match &stalled.collect::<Vec<_>>()[..] {
            [] => None,
            [id] => Some(format!("the disk of node {id} has stalled")),
            ids => Some(format!(
                "the disks of nodes {} have stalled",
                ids.join(", ")
            )),
        }
    }

    /// On the leader, whether a member is this node or has responded to it recently.
    pub(super) fn responds(&self, status: &Status, id: NodeId) -> bool {
        let last_contact = status.last_contact.get(&id).copied().flatten();
        id == self.id || last_contact.is_some_and(|age| age < self.options.timing.election_max * 2)
    }

    fn own_report(&self) -> DiskReport {
        let health = self.disk_monitor.health();
        DiskReport {
            delay: health.delay,
            is_sick: health.is_sick,
            is_stalled: health.is_stalled(),
            sustainable_rate: self.machine.sustainable_rate(),
            declines_lead: self.handover.is_declined(),
        }
    }

    /// This node's own report, and on the leader the recent ones of the other members.
    pub(super) fn disk_reports(&self) -> BTreeMap<NodeId, DiskReport> {
        let (now, max_age) = (self.monotonic(), self.options.timing.election_max * 2);
        let mut reports = BTreeMap::from([(self.id, self.own_report())]);
        let state = self.disk_monitor.state.lock();
        let recent = state.reports.iter();
        let recent = recent.filter(|(_, (_, at))| now.saturating_sub(*at) <= max_age);
        reports.extend(recent.map(|(id, (report, _))| (*id, *report)));
        reports
    }

    /// Records the reference from the leader, and responds with this node's report.
    pub(super) fn handle_disk_query(&self, reference: Option<Duration>) -> Response {
        if let Some(failure) = self.machine.failure() {
            return Response::Refused(Refusal::Failed(failure));
        }
        // Keep the old reference if the leader sent none. A new leader has no reports to compute one from.
        if reference.is_some() && !self.is_leader() {
            self.set_reference(reference);
        }
        Response::DiskHealth(self.own_report())
    }

    fn set_reference(&self, reference: Option<Duration>) {
        let now = self.monotonic();
        self.disk_monitor.state.lock().reference = reference.map(|delay| (delay, now));
    }

    /// Asks all other members for their reports, without waiting for them.
    fn query_disks(self: &Arc<Self>, status: &Status) {
        let reports = self.disk_reports();
        let others = status.membership.nodes.iter();
        for (&id, member) in others.filter(|(id, _)| **id != self.id) {
            let address = member.address.clone();
            let request = Request::DiskHealth(reference_for(id, status, &reports));
            let time_limit = self.options.timing.election_max;
            let call = self.call_peer(&Peer { id, address }, Class::Urgent, &request, time_limit);
            let inner = Arc::clone(self);
            self.spawn(async move {
                let Ok(Response::DiskHealth(report)) = call.await else {
                    return;
                };
                let reports = &mut inner.disk_monitor.state.lock().reports;
                reports.insert(id, (report, inner.monotonic()));
            });
        }
    }
}

/// The delay that a quorum has without `node`. `None` if too few of the other voters have reported.
fn reference_for(
    node: NodeId,
    status: &Status,
    reports: &BTreeMap<NodeId, DiskReport>,
) -> Option<Duration> {
    let voters = status.voters();
    let others = voters.iter().filter(|id| **id != node);
    let delays = others.filter_map(|id| Some(reports.get(id)?.delay));
    majority_bound(voters.len(), delays)
}

/// Measures for how long a condition has held, from samples.
#[derive(Debug, Default)]
struct Streak(Option<Duration>);

impl Streak {
    fn update(&mut self, holds: bool, now: Duration) -> Duration {
        self.0 = holds.then(|| self.0.unwrap_or(now));
        self.0
            .map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }
}

/// Takes the samples of the local disk.
#[derive(Debug, Default)]
struct Sampler {
    last_at: Duration,
    memtables_full: Streak,
    was_log_waiting: bool,
    was_thawing: bool,
    /// A commit index that a leader announced, and the time by which this node should have applied it.
    due_commit: (u64, Duration),
}

impl Sampler {
    fn sample(&mut self, inner: &Inner) {
        let (now, election_timeout) = (inner.monotonic(), inner.options.timing.election_max);
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.last_at, now));
        let (log_waiting, longest_ended) =
            (inner.log.waiting_time(), inner.log.take_longest_wait());
        let is_full = inner.machine.is_waiting_for_flush();
        let is_throttled = is_full || inner.machine.sustainable_rate().is_some();
        let is_log_waiting = log_waiting >= NOTABLE_WAIT;
        let was_log_waiting = std::mem::replace(&mut self.was_log_waiting, is_log_waiting);
        if is_log_waiting {
            let waited = elapsed.min(log_waiting);
            inner.machine.record_stall(!was_log_waiting, waited);
        }
        // Ignore waits just after the process was frozen: they measure the freeze, not the disk. Skip one more sample,
        // because such a wait may end only after the first.
        let is_thawing = inner.is_thawing();
        let was_paused = std::mem::replace(&mut self.was_thawing, is_thawing) || is_thawing;
        let flush_waiting = self.memtables_full.update(is_full && !was_paused, now);
        let mut sample = Sample {
            elapsed,
            is_throttled,
            ..Sample::default()
        };
        if !was_paused {
            sample.waiting = log_waiting.max(flush_waiting);
            sample.longest_ended = longest_ended;
        }
        let (due_index, due_at) = self.due_commit;
        let is_applied = inner.machine.watch().is_applied(due_index);
        let monitor = &inner.disk_monitor;
        if is_applied {
            let announced = monitor.announced_commit.load(Ordering::Relaxed);
            self.due_commit = (announced, now + election_timeout);
        }
        let mut state = monitor.state.lock();
        state.is_behind = !is_applied && now >= due_at;
        let max_age = election_timeout * REFERENCE_TIMEOUTS;
        let recent = state
            .reference
            .filter(|(_, at)| now.saturating_sub(*at) <= max_age);
        sample.reference = recent.map(|(delay, _)| delay);
        state.diagnosis.update(sample, election_timeout);
    }
}

/// Task that watches the disks. On the leader it also adjusts admission, and hands over if the node is sick.
pub(super) async fn monitor_disk_health(inner: Arc<Inner>) {
    let timing = inner.options.timing;
    let mut sampler = Sampler::default();
    let mut next_query = Duration::ZERO;
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(timing.heartbeat).await;
        if !inner.is_leader() {
            inner.disk_monitor.state.lock().reports.clear();
            inner.writes.admission.reset();
            sampler.sample(&inner);
            continue;
        }
        let (status, reports) = (inner.status(), inner.disk_reports());
        inner.set_reference(reference_for(inner.id, &status, &reports));
        sampler.sample(&inner);
        let is_paced = inner.update_admission(&status, &reports);
        if is_paced || inner.monotonic() >= next_query {
            next_query = inner.monotonic() + timing.election_max / 2;
            inner.query_disks(&status);
        }
        if inner.disk_monitor.health().is_sick || inner.handover.is_declined() {
            inner.hand_over_soon();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(800);
    const TICK: Duration = Duration::from_millis(100);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn waiting(waiting_ms: u64, reference_ms: Option<u64>) -> Sample {
        Sample {
            elapsed: TICK,
            waiting: ms(waiting_ms),
            reference: reference_ms.map(ms),
            ..Sample::default()
        }
    }

    fn is_sick_after(sample: Sample) -> bool {
        let mut diagnosis = Diagnosis::default();
        diagnosis.update(sample, TIMEOUT);
        diagnosis.health.is_sick
    }

    #[test]
    fn a_node_is_sick_only_if_its_delay_hurts_and_the_others_are_far_better() {
        assert!(is_sick_after(waiting(1600, Some(5))));
        assert!(!is_sick_after(waiting(1500, Some(5))));
        assert!(
            !is_sick_after(waiting(60_000, Some(10_000))),
            "all are slow"
        );
        assert!(
            !is_sick_after(waiting(60_000, None)),
            "no quorum without it"
        );
    }

    /// Whether a throttled node is ever sick in five seconds, in which every `period`th sample has this wait.
    fn gets_sick(waiting_ms: u64, period: u64, reference_ms: u64) -> bool {
        let mut diagnosis = Diagnosis::default();
        (0..50).any(|tick| {
            let waiting_ms = if tick % period == 0 { waiting_ms } else { 1 };
            let sample = Sample {
                is_throttled: true,
                ..waiting(waiting_ms, Some(reference_ms))
            };
            diagnosis.update(sample, TIMEOUT);
            diagnosis.health.is_sick
        })
    }

    #[test]
    fn a_throttled_node_is_sick_after_repeated_long_waits_but_not_after_one() {
        assert!(gets_sick(400, 1, 5));
        assert!(gets_sick(600, 20, 5));
        assert!(!gets_sick(1500, 50, 5));
        assert!(!gets_sick(50, 1, 1));
        assert!(!gets_sick(400, 1, 200));
    }

    #[test]
    fn a_sickness_outlasts_quick_syncs_but_ends_in_bounded_time() {
        let mut diagnosis = Diagnosis::default();
        diagnosis.update(waiting(3_600_000, Some(5)), TIMEOUT);
        assert!(diagnosis.health.is_stalled());
        let mut elapsed = Duration::ZERO;
        while diagnosis.health.is_sick {
            diagnosis.update(waiting(1, Some(5)), TIMEOUT);
            assert!(!diagnosis.health.is_stalled());
            elapsed += TICK;
        }
        assert_eq!(elapsed.as_secs(), 24);
    }

    #[test]
    fn a_majority_stays_within_its_bound() {
        assert_eq!(majority_bound(3, [9, 1].into_iter()), Some(9));
        assert_eq!(majority_bound(3, [9, 1, 4].into_iter()), Some(4));
        assert_eq!(majority_bound(5, [9, 1, 4, 7].into_iter()), Some(7));
        assert_eq!(majority_bound(2, [1].into_iter()), None);
    }
}
