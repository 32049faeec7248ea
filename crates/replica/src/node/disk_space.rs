//! Handling of full disks in a cluster.
//!
//! Each node polls its engine's account of disk space, which decides how much can be written and when the disk is full.
//! While space is tight, the node takes snapshots and purges the log as early as possible, because old snapshots and
//! log segments hold on to space.
//!
//! The leader asks all voters for the largest write that they have space for, and announces the cluster's limit: the
//! largest that a majority can accept. Larger writes are rejected before they are proposed. Deletes are exempt, and the
//! reserve leaves space for them, so a cluster whose disks are all full recovers on its own once data is deleted. If
//! the leader's disk is full and a majority has space, the leader transfers leadership to one of those nodes.
//!
//! If a forwarded write exceeds the limit, the leader refuses it as *overloaded*. The follower compares the write with
//! the last announced limit, and reports a full disk.
//!
//! A node that has no room for puts, but is still compacting or purging, reports the limit [`MAKING_ROOM`]. While that
//! is the cluster's limit, writes wait in the leader's queue, as they do on a single server.
//!
//! A follower that is catching up holds space on the leader: the log that it needs, and the files of its snapshot. It
//! may slow writers down, but not get them refused. Before that, the leader ends the transfer, and begins a newer one.
//!
//! Between two polls the leader admits writes for only a fraction of the free space, and then waits for the next poll.
//! Other processes can still fill the disk faster. On a full disk the log therefore accepts only what fits in its
//! existing segments, less a reserve for votes. A follower that has no space rejects the entries, and the leader
//! resends them. Purging flushed entries needs no space, so it eventually frees some.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_engine::{Headroom, LogSpace};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::error::Error;
use crate::message::{Request, Response};
use crate::node::monitoring::DISK_SPACE;
use crate::node::writes::PendingWrite;
use crate::node::{Inner, Leader, MAINTENANCE_INTERVAL};
use crate::planted::{self, Bug};
use crate::raft::snapshot_transfers::SnapshotTransfers;
use crate::replicator::{Role, Status};
use crate::transport::{Class, Peer};
use crate::types::NodeId;

/// Interval at which each node polls its free space and the leader recomputes the write limit.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Poll interval while waiting for a background log write to finish.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The limit of a node whose puts must wait. No write is as small. A full disk has the limit 0.
const MAKING_ROOM: u64 = 1;
/// A node's write limit is 1/`SAFETY_FACTOR` of what it can write, because a peer's report may be two polls old.
const SAFETY_FACTOR: u64 = 3;

/// Disk space limits of this node and of the cluster.
#[derive(Default)]
pub(super) struct DiskSpace {
    /// The largest write, in bytes, that this node has space for.
    local_limit: Limit,
    /// The limit that each other voter last reported.
    voter_limits: Mutex<BTreeMap<NodeId, u64>>,
    /// The cluster's write limit, which this node computed as leader or received from the leader.
    cluster_limit: Limit,
    /// Bytes that may still be proposed before the next poll.
    write_budget: Limit,
    /// Signalled when the leader has recomputed the limit.
    limit_updated: Notify,
    /// Bytes of entries that were handed to Raft but may not be in the log yet.
    reserved_log_bytes: Arc<AtomicU64>,
    /// The log's count of out-of-space errors at the last poll.
    shortages: AtomicU64,
    /// Whether space was tight at the last maintenance, and the log had nothing left to give back.
    pub(super) is_log_pinned: AtomicBool,
    /// Used only by [`Bug::StuckDiskFull`].
    was_full: AtomicBool,
}

/// A limit in bytes. Initially unlimited.
struct Limit(AtomicU64);

impl Default for Limit {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl Limit {
    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

impl DiskSpace {
    /// Whether the cluster has no space for any write.
    pub(super) fn is_full(&self) -> bool {
        self.cluster_limit.get() == 0
    }

    /// Whether this node has no space for puts: it is making room, or its disk is full.
    pub(super) fn is_at_limit(&self) -> bool {
        self.local_limit.get() <= MAKING_ROOM
    }

    /// Whether the last report of another voter to this leader was that its disk is full.
    pub(super) fn was_reported_full(&self, voter: NodeId) -> bool {
        self.voter_limits.lock().get(&voter) == Some(&0)
    }

    /// Whether its last report was that it has no space for puts until it has made room.
    pub(super) fn was_reported_making_room(&self, voter: NodeId) -> bool {
        self.voter_limits.lock().get(&voter) == Some(&MAKING_ROOM)
    }

    /// Whether a write of `bytes` exceeds the cluster's last known limit.
    pub(super) fn is_too_large(&self, bytes: usize) -> bool {
        bytes as u64 > self.cluster_limit.get()
    }
}

/// Guard that counts bytes in `DiskSpace::reserved_log_bytes` until it is dropped.
pub(super) struct LogReservation {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for LogReservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The largest write that a node has space for.
fn limit_for(headroom: Headroom) -> u64 {
    match headroom {
        Headroom::Full => 0,
        Headroom::Pending => MAKING_ROOM,
        Headroom::Left {
            bytes,
            last_put_bytes,
        } => last_put_bytes.max(bytes / SAFETY_FACTOR),
    }
}

/// The largest write that a majority of `voters` has space for. Unreachable voters count as full. If no majority is
/// reachable the result is unlimited, so that writes fail for lack of a quorum and not for a full disk.
fn quorum_limit(voters: &BTreeSet<NodeId>, limit: impl Fn(&NodeId) -> Option<u64>) -> u64 {
    let mut each: Vec<u64> = voters.iter().filter_map(limit).collect();
    each.sort_unstable_by(|a, b| b.cmp(a));
    each.get(voters.len() / 2).copied().unwrap_or(u64::MAX)
}

impl Inner {
    /// Polls this node's free space and updates its limit. Returns whether the disk is full.
    async fn poll_disk(self: &Arc<Self>) -> bool {
        let polled = self.run_blocking(|inner| {
            if inner.machine.is_out_of_space() {
                // The cached snapshot keeps the files that compactions have replaced.
                inner.machine.release_snapshot();
            }
            let is_log_pinned = inner.disk_space.is_log_pinned.load(Ordering::Relaxed);
            let log_space = LogSpace {
                segment_bytes: inner.log.segment_bytes(),
                is_shrinking: inner.log.stats().segments > 1 && !is_log_pinned,
            };
            let shortages = inner.log.out_of_space_count();
            let had_shortage = shortages > inner.disk_space.shortages.load(Ordering::Relaxed);
            let has_shortage = had_shortage || inner.log.is_out_of_space();
            if has_shortage {
                // Tell the log first. `poll_disk` releases the ballast file, and a large new log segment could take all
                // of the freed space.
                let _ = inner.log.set_scarce(true);
            }
            let headroom = inner.machine.poll_disk(log_space, has_shortage);
            let is_full = headroom == Headroom::Full;
            inner
                .disk_space
                .shortages
                .store(shortages, Ordering::Relaxed);
            let was_full = inner
                .disk_space
                .was_full
                .fetch_or(is_full, Ordering::Relaxed);
            let is_full = is_full || was_full && planted::is(Bug::StuckDiskFull);
            let local_limit = if is_full { 0 } else { limit_for(headroom) };
            inner.disk_space.local_limit.set(local_limit);
            // On failure the next poll retries.
            let _ = inner.log.set_scarce(inner.machine.is_log_scarce());
            Ok(is_full)
        });
        let polled = polled.await;
        self.record_run(DISK_SPACE, &polled);
        // If free space cannot be determined, assume that the disk is not full.
        polled.unwrap_or(false)
    }

    /// The index that a snapshot must reach to be sent. `before` is the last result.
    fn min_snapshot_index(&self, before: u64) -> u64 {
        let local_limit = self.disk_space.local_limit.get();
        if local_limit == 0 || !self.machine.is_out_of_space() {
            return 0;
        }
        if local_limit == MAKING_ROOM && self.is_refusal_near() {
            return u64::MAX;
        }
        // The next snapshot must not hold the same log again. No snapshot is taken for a single entry.
        let applied = self.machine.applied().map_or(0, |id| id.index);
        before.min(applied.saturating_sub(1))
    }

    /// Whether another node has answered this leader recently.
    fn is_in_contact(&self, status: &Status, id: NodeId) -> bool {
        let last_contact = status.last_contact.get(&id).copied().flatten();
        last_contact.is_some_and(|age| age < self.options.timing.election_max * 2)
    }

    /// Announces the cluster's write limit to the other voters and collects their own limits.
    async fn query_limits(&self, status: &Status) {
        let request = Request::DiskSpace(self.disk_space.cluster_limit.get());
        let timeout = self.options.timing.election_max;
        let mut others = status.voters();
        others.remove(&self.id);
        // Forget the reports of nodes that are no longer queried.
        self.disk_space
            .voter_limits
            .lock()
            .retain(|id, _| others.contains(id));
        let calls: Vec<_> = others
            .into_iter()
            // A frozen voter would delay each poll until the timeout.
            .filter(|id| self.is_in_contact(status, *id))
            .filter_map(|id| {
                let address = status.membership.nodes.get(&id)?.address.clone();
                let peer = Peer { id, address };
                Some((id, self.call_peer(&peer, Class::Urgent, &request, timeout)))
            })
            .collect();
        for (id, call) in calls {
            if let Ok(Response::DiskSpace(limit)) = call.await {
                self.disk_space.voter_limits.lock().insert(id, limit);
            }
        }
    }

    /// Asks a member whether its disk is full. Returns `false` if it does not answer.
    pub(super) async fn reports_full_disk(&self, id: NodeId) -> bool {
        if id == self.id {
            return self.disk_space.local_limit.get() == 0;
        }
        // Only voters are told again when the cluster's limit changes, so a learner must not keep it.
        let is_voter = self.status().membership.is_voter(id);
        let limit = if is_voter {
            self.disk_space.cluster_limit.get()
        } else {
            u64::MAX
        };
        let answer = self.ask_member(id, Request::DiskSpace(limit)).await;
        matches!(answer, Some(Response::DiskSpace(0)))
    }

    /// Records the cluster's write limit from the leader and responds with this node's own limit.
    pub(super) fn handle_space_request(&self, cluster_limit: u64) -> Response {
        // The current leader ignores a stale leader's limit.
        if !matches!(self.leader(), Leader::Me) {
            self.disk_space.cluster_limit.set(cluster_limit);
        }
        Response::DiskSpace(self.disk_space.local_limit.get())
    }

    /// Counts `bytes` as headed for the log until the returned guard is dropped.
    pub(super) fn reserve_log_bytes(&self, bytes: u64) -> LogReservation {
        let total = Arc::clone(&self.disk_space.reserved_log_bytes);
        total.fetch_add(bytes, Ordering::Relaxed);
        LogReservation { total, bytes }
    }

    /// Whether there may be no space for another log segment.
    pub(super) fn is_log_space_low(&self) -> bool {
        let shortages = self.disk_space.shortages.load(Ordering::Relaxed);
        self.log.out_of_space_count() > shortages || self.machine.is_disk_full()
    }

    /// Whether the log can accept `bytes` more of entries. On a full disk they must fit in the existing segments,
    /// because an append that waits for space would block Raft, including votes. Returns `None` if a background write
    /// makes the answer unknown.
    pub(super) fn log_can_accept(&self, bytes: u64) -> Option<bool> {
        let reserved_bytes = self.disk_space.reserved_log_bytes.load(Ordering::Relaxed);
        if self.log.is_out_of_space() {
            return Some(false);
        }
        if self.is_log_space_low() {
            self.log.fits(reserved_bytes + bytes)
        } else {
            Some(true)
        }
    }

    /// Recomputes the cluster's write limit on the leader. Returns the node to transfer leadership to, if any.
    fn update_write_limit(
        &self,
        status: &Status,
        is_full: bool,
        is_sending: bool,
    ) -> Option<NodeId> {
        let voter_limits = self.disk_space.voter_limits.lock();
        let limit_of = |id: &NodeId| {
            if *id == self.id {
                return Some(if is_full {
                    0
                } else {
                    self.disk_space.local_limit.get()
                });
            }
            let limit = voter_limits.get(id).copied().unwrap_or(u64::MAX);
            self.is_in_contact(status, *id).then_some(limit)
        };
        let sets = status.membership.voters.iter();
        let majority = sets.map(|voters| quorum_limit(voters, limit_of)).min();
        let majority = majority.unwrap_or(u64::MAX);
        // New entries would block in the leader's own log, even if the followers accepted them.
        let is_stuck = is_full && self.log.is_out_of_space();
        // A handover would end the transfer of a snapshot, so wait for room instead of filling up.
        let must_wait = is_sending && self.disk_space.local_limit.get() == MAKING_ROOM;
        let max_bytes = if is_stuck {
            0
        } else if must_wait {
            majority.min(MAKING_ROOM)
        } else {
            majority
        };
        self.disk_space.cluster_limit.set(max_bytes);
        self.disk_space.write_budget.set(max_bytes);
        self.disk_space.limit_updated.notify_waiters();
        if !is_full {
            return None;
        }
        // Choose only nodes that have reported free space. Otherwise leadership would rotate among full nodes.
        let voters = status.voters().into_iter();
        let candidates = voters.filter(|id| *id != self.id && voter_limits.contains_key(id));
        let candidates = candidates.filter(|id| !self.has_bad_disk(*id));
        let candidates = candidates.filter(|id| limit_of(id).is_some_and(|limit| limit > 0));
        // A transfer helps only if a majority has space.
        let candidates = candidates.filter(|_| majority > 0);
        candidates.max_by_key(|id| status.progress.get(id).copied().flatten())
    }

    /// Waits for the next poll if this interval's write budget is used up. On a full disk, first waits until the log's
    /// remaining space is known.
    pub(super) async fn wait_for_write_budget(&self) {
        let started = Instant::now();
        while self.log_can_accept(0).is_none() && started.elapsed() < POLL_INTERVAL * 2 {
            sleep(LOG_POLL_INTERVAL).await;
        }
        if self.disk_space.write_budget.get() == 0 && self.disk_space.cluster_limit.get() > 0 {
            // A timeout means that the disk is unresponsive, which `disk_health` handles.
            let _ = timeout(POLL_INTERVAL * 2, self.disk_space.limit_updated.notified()).await;
        }
    }

    /// Whether a write is too large for the disks of a majority, and may not use their reserve.
    pub(super) fn lacks_space_for(&self, pending: &PendingWrite) -> bool {
        self.disk_space.is_too_large(pending.bytes()) && !pending.fits_full_disk(&self.machine.db())
    }

    /// While room is being made, returns the first write that lacks space to the queue, with all that follow it.
    fn hold_back(&self, pending: &mut Vec<PendingWrite>) {
        if self.disk_space.cluster_limit.get() != MAKING_ROOM {
            return;
        }
        let Some(first) = pending.iter().position(|it| self.lacks_space_for(it)) else {
            return;
        };
        self.queue_again(pending.split_off(first));
        // Reads wait for the empty proposals.
        pending.extend(self.take_writes_up_to(0));
        // Makes the proposer wait for the next poll.
        self.disk_space.write_budget.set(0);
    }

    /// Returns the writes for which there is space. The others wait, or are rejected.
    pub(super) fn admit_to_disks(&self, mut pending: Vec<PendingWrite>) -> Vec<PendingWrite> {
        self.hold_back(&mut pending);
        let mut bytes = 0;
        let (accepted, refused): (Vec<_>, Vec<_>) = pending.into_iter().partition(|pending| {
            let is_refused = self.lacks_space_for(pending);
            let total_bytes = (bytes + pending.bytes()) as u64;
            if is_refused || self.log_can_accept(total_bytes) != Some(true) {
                return false;
            }
            bytes += pending.bytes();
            true
        });
        for pending in refused {
            let error = if pending.fits_full_disk(&self.machine.db()) {
                // Retryable: purging flushed entries will make space in the log for the deletes.
                Error::Overloaded
            } else {
                Error::DiskFull
            };
            // The caller may have dropped the receiver.
            let _ = pending.answer.send(Err(error));
        }
        let write_budget = self.disk_space.write_budget.get();
        self.disk_space
            .write_budget
            .set(write_budget.saturating_sub(bytes as u64));
        accepted
    }
}

/// Task that monitors disk space while the node runs.
pub(super) async fn monitor_disk_space(inner: Arc<Inner>, transfers: Arc<SnapshotTransfers>) {
    let mut last_transfer: Option<Instant> = None;
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(POLL_INTERVAL).await;
        let is_full = inner.poll_disk().await;
        transfers.set_min_index(inner.min_snapshot_index(transfers.min_index()));
        let status = inner.status();
        if status.role != Role::Leader {
            continue;
        }
        inner.query_limits(&status).await;
        let is_sending = !transfers.all().is_empty();
        let Some(to) = inner.update_write_limit(&inner.status(), is_full, is_sending) else {
            continue;
        };
        if last_transfer.is_none_or(|at| at.elapsed() >= MAINTENANCE_INTERVAL) {
            last_transfer = Some(Instant::now());
            // If the transfer fails, a later poll retries.
            let _ = inner.hand_over(to).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_write_size_limit_is_set_by_a_quorum() {
        let max_bytes = |limit: &[Option<u64>]| {
            let voters = (0..limit.len() as u64).collect();
            quorum_limit(&voters, |id| limit[*id as usize])
        };
        assert_eq!(max_bytes(&[Some(5), Some(0), Some(9)]), 5);
        assert_eq!(max_bytes(&[Some(0), Some(0), Some(9)]), 0);
        assert_eq!(
            max_bytes(&[Some(5), None, Some(9)]),
            5,
            "a quorum needs both voters"
        );
        assert_eq!(max_bytes(&[Some(0), None, Some(9)]), 0);
        assert_eq!(max_bytes(&[Some(0), None, None]), u64::MAX, "no majority");
        assert_eq!(max_bytes(&[Some(4), Some(8)]), 4);
        assert_eq!(max_bytes(&[Some(3)]), 3);
    }
}
