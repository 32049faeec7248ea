//! Compares the contents of all replicas, in the background and without stopping writes.
//!
//! The leader runs a *round* in steps of about [`STEP_TIME`]:
//!
//! 1. It proposes a marker entry. Each node pins a view of its database when it applies that entry, so all views have
//!    the same entries and judge expiry by the same time.
//! 2. Each node hashes the next range of its view at a limited rate (see [`crate::digest`]), and releases the view.
//! 3. If the digests differ, the leader repeats the step with a new marker. If they differ again, it records that.
//! 4. It sends the [state](ComparisonState) to all members, so that each can report it and the next leader continues.
//!
//! # Invariants
//!
//! 1. **Only digests of one marker are compared.** A node that has missed the marker, because it installed a snapshot,
//!    gives none. It drops out of the round, and is not said to differ.
//! 2. **A node stops only if a majority of the voters agrees against it.** So the cluster keeps a quorum.
//! 3. **A verdict applies only to the process that computed the digest,** not to a repaired node with the same ID.
//!
//! Nothing is stored. After a restart of all nodes, a new round finds a difference again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_common::tasks::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::command;
use crate::comparison::{Absence, ComparisonState, Difference, DigestRequest, Round, majority};
use crate::digest::{Digest, Hasher};
use crate::error::{Error, Result};
use crate::message::{Request, Response};
use crate::node::{Inner, MAINTENANCE_INTERVAL, Node};
use crate::raft::config::{Data, Reply};
use crate::transport::{Class, Peer};
use crate::types::{LogId, NodeId};

/// How long a step takes at the configured rate, and so how long a view is pinned.
const STEP_TIME: Duration = Duration::from_millis(500);
/// Bounds of the size of a step, whatever the rate.
const MIN_STEP_BYTES: u64 = 1 << 10;
const MAX_STEP_BYTES: u64 = 64 << 20;
/// The bytes that are hashed without a pause.
const SLICE_BYTES: u64 = 64 << 10;
/// Attempts at a step before a member that returns no digest is dropped from the round.
const STEP_ATTEMPTS: u32 = 3;
/// A new leader waits this long before it starts a round on its own, so that the members of a restarted cluster can
/// return.
const START_DELAY: Duration = Duration::from_secs(60);
/// The delay before the next round, if the last one compared fewer than two nodes or left an outvoted node running.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// An idle leader sends the state at this interval, for members that have restarted.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);

/// A node's state for the comparison of replicas.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    state: Mutex<ComparisonState>,
    /// The marker of this node's last digest.
    last_marker: Mutex<Option<LogId>>,
    requested: Notify,
}

/// The digests of one attempt at a step.
struct Attempt {
    marker: LogId,
    digests: BTreeMap<NodeId, Digest>,
    absent: BTreeMap<NodeId, Absence>,
}

impl Attempt {
    fn is_unanimous(&self) -> bool {
        let first = self.digests.values().next();
        self.digests.values().all(|digest| Some(digest) == first)
    }
}

impl Node {
    /// What this node knows about the comparison of replicas.
    pub fn comparison(&self) -> ComparisonState {
        self.inner.comparison.state.lock().clone()
    }

    /// Starts a comparison of all replicas now, and returns its [`Round::started_ms`]. Leader only.
    pub fn start_comparison(&self) -> Result<u64> {
        if !self.inner.is_leader() {
            let leader = self.leader_id();
            return Err(Error::NotLeader { leader });
        }
        let started_ms = self.inner.begin_round();
        self.inner.comparison.requested.notify_one();
        Ok(started_ms)
    }
}

impl Inner {
    fn wall_ms(&self) -> u64 {
        self.node_env.env.clock.unix_ms()
    }

    /// Applies `change` to the comparison state and raises its revision. Leader only.
    fn change_comparison<T>(&self, change: impl FnOnce(&mut ComparisonState) -> T) -> T {
        let status = self.status();
        let members = status.membership.nodes;
        let state = &mut *self.comparison.state.lock();
        let result = change(state);
        state.differences.retain(|id, _| members.contains_key(id));
        state.revision = (status.term, state.revision.1 + 1);
        result
    }

    fn begin_round(&self) -> u64 {
        let members = self.status().membership.nodes.into_keys().collect();
        let now_ms = self.wall_ms();
        self.change_comparison(|state| state.begin(now_ms, members))
    }

    fn is_round_due(&self, led_for: Duration) -> bool {
        let interval = self.options.comparison_interval;
        let status = self.status();
        if interval.is_zero()
            || status.membership.nodes.len() < 2
            || led_for < interval.min(START_DELAY)
        {
            return false;
        }
        let state = self.comparison.state.lock();
        let Some(last) = &state.last else {
            return true;
        };
        let mut differences = state.differences.iter();
        let is_unfinished = last.compared.len() < 2
            || differences.any(|(id, it)| it.is_outvoted && self.responds(&status, *id));
        let pause = if is_unfinished {
            interval.min(RETRY_INTERVAL)
        } else {
            interval
        };
        // The wall clock may have been set back.
        Duration::from_millis(self.wall_ms().abs_diff(last.finished_ms)) >= pause
    }

    /// Proposes a marker, and waits until this node has applied it.
    async fn propose_marker(&self) -> Option<LogId> {
        if self.disk_space.is_full() || self.handover.is_running() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let reply = Reply(Box::new(move |result| {
            // The caller may have given up.
            let _ = sender.send(result);
        }));
        let marker = Data(command::comparison_marker());
        self.raft.client_write_ff(marker, Some(reply)).await.ok()?;
        let applied = timeout(self.options.request_timeout, receiver).await;
        let written = applied.ok()?.ok()?.ok()?;
        Some(crate::raft::config::log_id(&written.log_id))
    }

    /// Hashes a range as of a marker. `None` if this node has no view of that marker, or cannot read it.
    pub(super) async fn digest(self: &Arc<Self>, request: DigestRequest) -> Option<Digest> {
        if let Some(applied) = self.machine.watch().wait(request.marker.index) {
            let time_limit = self.options.request_timeout / 2;
            timeout(time_limit, applied).await.ok()?.ok()?;
        }
        let view = self.machine.take_marked_view(request.marker)?;
        let mut hasher = Hasher::new(view, request.from);
        let began = Instant::now();
        while hasher.bytes() < request.max_bytes && !hasher.is_at_end() {
            sleep_until(began + time_for(hasher.bytes(), request.rate)).await;
            let target = request.max_bytes.min(hasher.bytes() + SLICE_BYTES);
            let slice = move |_: &Self| {
                hasher.advance_to(target)?;
                Ok(hasher)
            };
            // The engine records a damaged file itself, and it is repaired from the peers.
            hasher = self.run_blocking(slice).await.ok()?;
        }
        *self.comparison.last_marker.lock() = Some(request.marker);
        Some(hasher.finish())
    }

    async fn digest_of(
        self: &Arc<Self>,
        id: NodeId,
        request: &DigestRequest,
    ) -> std::result::Result<Digest, Absence> {
        if id == self.id {
            let digest = timeout(self.digest_timeout(), self.digest(request.clone())).await;
            return digest.ok().flatten().ok_or(Absence::Unavailable);
        }
        let mut status = self.status();
        let responds = self.responds(&status, id);
        let member = status.membership.nodes.remove(&id).filter(|_| responds);
        let address = member.ok_or(Absence::Unavailable)?.address;
        let request = Request::Digest(request.clone());
        let peer = Peer { id, address };
        let call = self.call_peer(&peer, Class::Call, &request, self.digest_timeout());
        match call.await {
            Ok(Response::Digest(Some(digest))) => Ok(digest),
            _ => Err(Absence::Unavailable),
        }
    }

    fn digest_timeout(&self) -> Duration {
        self.options.request_timeout * 2 + STEP_TIME
    }

    /// Collects the digests of a round's next range. `None` if no marker could be written.
    async fn attempt_step(self: &Arc<Self>, round: &Round) -> Option<Attempt> {
        let rate = self.options.comparison_rate;
        let step_bytes = (rate as f64 * STEP_TIME.as_secs_f64()) as u64;
        let request = DigestRequest {
            marker: self.propose_marker().await?,
            from: round.cursor.clone(),
            max_bytes: step_bytes.clamp(MIN_STEP_BYTES, MAX_STEP_BYTES),
            rate,
        };
        let calls = round
            .compared
            .iter()
            .map(|id| self.digest_of(*id, &request));
        let mut attempt = Attempt {
            marker: request.marker,
            digests: BTreeMap::new(),
            absent: BTreeMap::new(),
        };
        for (id, answer) in round.compared.iter().zip(join_all(calls).await) {
            match answer {
                Ok(digest) => {
                    attempt.digests.insert(*id, digest);
                }
                Err(absence) => {
                    attempt.absent.insert(*id, absence);
                }
            }
        }
        Some(attempt)
    }

    /// Repeats a step until its result is reliable: unavailable members get `STEP_ATTEMPTS` attempts, and a difference
    /// must show twice.
    async fn settle_step(self: &Arc<Self>, round: &Round) -> Option<Attempt> {
        let mut attempts = 0;
        let mut has_differed = false;
        loop {
            let attempt = self.attempt_step(round).await?;
            attempts += 1;
            let mut absences = attempt.absent.values();
            if absences.any(|it| *it == Absence::Unavailable) && attempts < STEP_ATTEMPTS {
                sleep(self.options.timing.election_max).await;
            } else if attempt.is_unanimous() || has_differed {
                return Some(attempt);
            }
            has_differed |= !attempt.is_unanimous();
        }
    }

    /// Compares the next range of a round, and records the result. Returns the bytes compared.
    async fn run_step(self: &Arc<Self>, mut round: Round) -> Option<u64> {
        let mut differences = BTreeMap::new();
        let mut progress = Digest::default();
        if round.compared.len() > 1 {
            let mut attempt = self.settle_step(&round).await?;
            let agreed = majority(&attempt.digests, &self.status().voters());
            let difference = Difference {
                marker: attempt.marker,
                round_started_ms: round.started_ms,
                is_outvoted: agreed.is_some(),
            };
            for (id, digest) in &attempt.digests {
                if !attempt.is_unanimous() && Some(digest) != agreed {
                    differences.insert(*id, difference);
                }
            }
            if attempt.digests.len() > 1 {
                let guide = agreed.or(attempt.digests.values().next());
                progress = guide.cloned().unwrap_or_default();
            }
            round.compared.retain(|id| {
                let is_outvoted = difference.is_outvoted && differences.contains_key(id);
                attempt.digests.contains_key(id) && !is_outvoted
            });
            round.absent.append(&mut attempt.absent);
        }
        round.entries += progress.entries;
        round.bytes += progress.bytes;
        let is_finished = progress.next.is_none();
        round.cursor = progress.next.unwrap_or_default();
        let now_ms = self.wall_ms();
        if !self.is_leader() {
            return None;
        }
        self.change_comparison(|state| {
            state.differences.append(&mut differences);
            // An operator may have started another round meanwhile.
            let running = state.running.as_mut();
            if let Some(running) = running.filter(|it| it.started_ms == round.started_ms) {
                *running = round;
                if is_finished {
                    state.finish(now_ms);
                }
            }
        });
        Some(progress.bytes)
    }

    /// Sends the comparison state to all members that respond. Then stops this node if it was outvoted itself.
    async fn publish_comparison(&self) {
        let state = self.change_comparison(|state| state.clone());
        let status = self.status();
        let request = Request::Comparison(state);
        let mut calls = Vec::new();
        for (&id, member) in &status.membership.nodes {
            if id != self.id && self.responds(&status, id) {
                let address = member.address.clone();
                let time_limit = self.options.timing.election_max;
                let peer = Peer { id, address };
                calls.push(self.call_peer(&peer, Class::Call, &request, time_limit));
            }
        }
        // A member that misses the state gets the next one.
        join_all(calls).await;
        self.stop_if_outvoted();
    }

    /// Adopts the comparison state that a leader sent, if it is newer, and stops this node if it was outvoted.
    pub(super) fn handle_comparison(&self, received: ComparisonState) -> Response {
        {
            let mut state = self.comparison.state.lock();
            if received.revision > state.revision {
                *state = received;
            }
        }
        self.stop_if_outvoted();
        Response::Comparison
    }

    fn stop_if_outvoted(&self) {
        let difference = self
            .comparison
            .state
            .lock()
            .differences
            .get(&self.id)
            .copied();
        let last_marker = *self.comparison.last_marker.lock();
        if let Some(difference) = difference
            && difference.is_outvoted
            && Some(difference.marker) == last_marker
        {
            self.diverge(format!(
                "the contents of this node differ from those of the majority of its cluster, as of the log entry {}. \
                 Its memory or its disk may be faulty",
                difference.marker
            ));
        }
    }
}

/// The time in which `bytes` may be read at `rate` bytes per second.
fn time_for(bytes: u64, rate: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64)
}

/// Task that runs the rounds while this node leads.
pub(super) async fn compare_replicas(inner: Arc<Inner>) {
    let mut leading_since = Instant::now();
    let mut published_at = Instant::now();
    while !inner.is_closed.load(Ordering::Acquire) {
        let began = Instant::now();
        let (running, has_run) = {
            let state = inner.comparison.state.lock();
            (state.running.clone(), state.last.is_some())
        };
        if !inner.is_leader() {
            leading_since = began;
        } else if let Some(round) = running {
            if let Some(bytes) = inner.run_step(round).await {
                inner.publish_comparison().await;
                sleep_until(began + time_for(bytes, inner.options.comparison_rate)).await;
                continue;
            }
        } else if inner.is_round_due(began - leading_since) {
            inner.begin_round();
            continue;
        } else if has_run && began - published_at >= PUBLISH_INTERVAL {
            published_at = began;
            inner.publish_comparison().await;
        }
        // Wake up periodically to notice a due round and shutdown.
        let _ = timeout(MAINTENANCE_INTERVAL, inner.comparison.requested.notified()).await;
    }
}
