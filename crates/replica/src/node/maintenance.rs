//! Background tasks: replication backoff, detection of an isolated leader, snapshots and log purging.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_common::task_report::TaskEvent;
use firn_engine::feed::FeedLimit;
use firn_engine::idle_log;
use firn_io::exec::Priority;
use tokio::time::{sleep, timeout};

use crate::change_index::Trimmed;
use crate::log_retention::{LogRetention, MEMORY_PER_WATCHED_ENTRY};
use crate::message::{Request, Response};
use crate::node::monitoring::{MAINTENANCE, SNAPSHOT_SEND};
use crate::node::{Inner, MAINTENANCE_INTERVAL, NO_TERM};
use crate::raft::learners::Learners;
use crate::raft::net::RecoveredPeers;
use crate::raft::snapshot_transfers::SnapshotTransfers;
use crate::replicator::{Role, Status};

/// A leader without a quorum alternates between sending and staying silent for this many rounds each. A round is half
/// the maximum election timeout. The silence is long enough for the followers that it still reaches to let its lease
/// expire and hold an election.
const SILENT_ROUNDS: u32 = 6;

/// Rounds without a quorum after which a leader stops reporting itself as the leader.
const ISOLATED_ROUNDS: u32 = 2;

/// An idle log is shortened by one step in this many [`MAINTENANCE_INTERVAL`] intervals.
const IDLE_ROUNDS: u32 = 5;

/// The leader checks for reclaimable space once in this many [`MAINTENANCE_INTERVAL`] intervals.
const SPACE_ROUNDS: u32 = 5;

/// An unused snapshot is kept for this many [`MAINTENANCE_INTERVAL`] intervals, so that an interrupted transfer can
/// resume.
const SNAPSHOT_ROUNDS: u32 = 60;

/// Task that resets the replication backoff of followers that are reachable again.
pub(super) async fn reset_backoffs(inner: Arc<Inner>, recovered_peers: Arc<RecoveredPeers>) {
    while !inner.is_closed.load(Ordering::Acquire) {
        // Wake up periodically to notice shutdown.
        let Ok(nodes) = timeout(MAINTENANCE_INTERVAL, recovered_peers.wait_for_any()).await else {
            continue;
        };
        if inner.raft.trigger().reset_backoff(nodes).await.is_err() {
            return;
        }
    }
}

/// Task that periodically silences a leader that has lost its quorum. Followers that still hear the leader would
/// otherwise never elect a new one.
///
/// Isolation and silence apply to one term, so they do not carry over if this node leads again.
pub(super) async fn silence_isolated_leader(inner: Arc<Inner>, silenced_term: Arc<AtomicU64>) {
    let mut rounds_without_quorum = 0_u32;
    let mut previous_term = NO_TERM;
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(inner.options.timing.election_max / 2).await;
        let (term, _) = inner.term_and_leader();
        rounds_without_quorum = if !inner.has_lost_quorum() {
            0
        } else if term == previous_term {
            rounds_without_quorum.saturating_add(1)
        } else {
            1
        };
        previous_term = term;
        // Allow a few rounds, since a new leader may not have any responses yet.
        let is_isolated = rounds_without_quorum >= ISOLATED_ROUNDS;
        let isolated_term = if is_isolated { term } else { NO_TERM };
        if inner.isolated_term.swap(isolated_term, Ordering::Relaxed) != isolated_term {
            // Wake queued writes and reads so that they see the change.
            inner.writes.wake();
            inner.reads.wake();
        }
        let phase = rounds_without_quorum / SILENT_ROUNDS;
        let silenced = if phase % 2 == 1 { term } else { NO_TERM };
        silenced_term.store(silenced, Ordering::Relaxed);
    }
}

/// Reports failed snapshot transfers to members that respond to heartbeats. A member that is down is not a failure of
/// this node.
fn report_snapshot_transfers(inner: &Inner, transfers: &SnapshotTransfers) {
    let last_contact = inner.status().last_contact;
    let max_age = inner.options.timing.election_max * 2;
    let mut failed = transfers.failed.lock();
    failed.retain(|id, _| matches!(last_contact.get(id), Some(Some(age)) if *age < max_age));
    if failed.is_empty() {
        inner.tasks.report(SNAPSHOT_SEND, TaskEvent::Succeeded);
    }
    for (id, failure) in &mut *failed {
        if let Some(error) = failure.unreported.take() {
            let event = TaskEvent::Failed(format!("to node {id}: {error}"));
            inner.tasks.report(SNAPSHOT_SEND, event);
        }
    }
}

/// Forgets the changes that are no longer retained for watches, and has their files removed in the background.
fn trim_change_index(inner: &Inner, limit: FeedLimit) -> Trimmed {
    let Some(change_index) = inner.machine.change_index() else {
        return Trimmed::default();
    };
    let trimmed = change_index.trim(inner.time_ms(), limit);
    if trimmed.has_unused_files {
        let change_index = Arc::clone(change_index);
        let remove = move || change_index.remove_unused_files();
        inner
            .node_env
            .env
            .exec
            .submit(Priority::Medium, Box::new(remove));
    }
    trimmed
}

/// Asks the other members for their last committed entry, and returns the lowest index. It is 0 if one does not answer.
async fn last_index_of_all(inner: &Inner, status: &Status) -> u64 {
    let mut lowest = u64::MAX;
    for &id in status.membership.nodes.keys().filter(|id| **id != inner.id) {
        let answer = inner.ask_member(id, Request::LogSample(Vec::new())).await;
        let Some(Response::LogSample(sample)) = answer else {
            return 0;
        };
        let committed = sample.committed.iter().map(|id| id.index);
        lowest = lowest.min(committed.max().unwrap_or(0));
    }
    lowest
}

/// Maintenance task: keeps the log within its budget and completes interrupted membership changes.
pub(super) async fn run_maintenance(
    inner: Arc<Inner>,
    snapshot_transfers: Arc<SnapshotTransfers>,
    learners: Arc<Learners>,
) {
    let (mut joint_config_id, mut rounds_without_transfer) = (None, 0_u32);
    let mut rounds = 0_u32;
    let options = &inner.options;
    let mut retention = LogRetention::new(options.log_bytes, options.kept_entries);
    retention.max_watched_entries = options.engine.memory_bytes as u64 / MEMORY_PER_WATCHED_ENTRY;
    let idle_time = idle_log::idle_time(options.engine.changefeed_age);
    // The size of the log's files, in bytes, when its spare segments were last deleted.
    let mut idle_disk_bytes = 0;
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(MAINTENANCE_INTERVAL).await;
        if inner.machine.failure().is_some() {
            // A node whose state machine has failed must not take part in Raft. Shutdown errors are irrelevant.
            let _ = inner.raft.shutdown().await;
        }
        inner.machine.release_marked_view(options.request_timeout);
        joint_config_id = inner.finish_joint_config(joint_config_id).await;
        // An unapplied entry may be an upgrade, so lower the minimum protocol version only if the whole log is applied.
        // An upgrade entry that was truncated then no longer counts.
        let (applied, transport) = (inner.machine.applied(), &inner.node_env.transport);
        if applied == inner.log.bounds().1 {
            transport.set_min_version(inner.machine.format_version())
        } else {
            transport.raise_min_version(inner.machine.format_version())
        }
        let removed = inner.snapshot_receiver.remove_abandoned().await;
        let removed = removed.map_err(|error| format!("cannot remove a partial snapshot: {error}"));
        // Read the purge point before trimming the change index. Every change up to that point is then in an ended
        // frame, so `first_index` accounts for it.
        let snapshot = inner.machine.purge_point();
        let feed_limit = inner.machine.db().changefeed_limit();
        let trimmed = trim_change_index(&inner, feed_limit);
        retention.watched_bytes = if feed_limit.extends_log {
            feed_limit.bytes
        } else {
            0
        };
        retention.watched_from = trimmed.first_index;
        inner.record_run(MAINTENANCE, &trimmed.failure.map_or(removed, Err));
        report_snapshot_transfers(&inner, &snapshot_transfers);
        rounds = rounds.wrapping_add(1);
        if rounds.is_multiple_of(SPACE_ROUNDS) {
            inner.reclaim_space().await;
        }
        let applied = inner.machine.applied().map_or(0, |id| id.index);
        let snapshot = snapshot.and_then(|meta| meta.last).map_or(0, |id| id.index);
        let has_grown = applied.saturating_sub(snapshot) > 1;
        let log = inner.log.stats();
        let is_full = inner.machine.is_out_of_space();
        // Release an unused snapshot eventually, because it pins deleted files.
        rounds_without_transfer = if snapshot_transfers.all().is_empty() {
            rounds_without_transfer + 1
        } else {
            0
        };
        if rounds_without_transfer > SNAPSHOT_ROUNDS {
            inner.machine.release_snapshot();
        }
        // These triggers fail only if Raft has stopped, which is reported elsewhere.
        let is_idle = retention.record_elapsed(&log, applied, MAINTENANCE_INTERVAL, idle_time);
        let is_idle_round = is_idle && rounds.is_multiple_of(IDLE_ROUNDS);
        if is_idle_round && log.disk_bytes != idle_disk_bytes {
            idle_disk_bytes = log.disk_bytes;
            inner.log.release_spares();
        }
        let shortens = is_idle_round && retention.idle_snapshot_due(&log, snapshot);
        // During a transfer, a flush would free nothing of the log.
        let makes_room = is_full && rounds_without_transfer > 0;
        if has_grown && (retention.snapshot_due(&log) || makes_room || shortens) {
            let _ = inner.trigger_snapshot().await;
        }
        let purged = inner.log.bounds().0.map_or(0, |id| id.index);
        let status = inner.status();
        retention.known_to_all = if status.role == Role::Leader {
            None
        } else if is_idle_round && retention.is_idle_and_long(&log) {
            Some(last_index_of_all(&inner, &status).await)
        } else {
            Some(0)
        };
        let mut progress = status.progress;
        if is_full {
            progress.retain(|id, _| !snapshot_transfers.is_silent(*id));
        }
        if inner.disk_space.is_at_limit() {
            // A learner may not keep a full disk from recovering.
            progress.retain(|id, _| status.membership.is_voter(*id));
        }
        let needed_after = retention.needed_after(&progress, &snapshot_transfers.all(), purged);
        let retention_boundary = |bytes, after| inner.log.retention_boundary(bytes, after);
        let upto = if is_full {
            snapshot.min(needed_after)
        } else {
            retention.purge_upto(&log, snapshot, needed_after, retention_boundary)
        };
        let must_purge = is_full || retention.is_beyond_hard_limit(&log);
        let given_up = if must_purge { upto } else { 0 };
        learners.update(status.membership.learners().collect(), given_up);
        // What a follower holds back comes free soon: it either catches up or is given up.
        let is_log_pinned = is_full && !has_grown && snapshot <= purged;
        let disk_space = &inner.disk_space;
        disk_space
            .is_log_pinned
            .store(is_log_pinned, Ordering::Relaxed);
        if upto > purged {
            let _ = inner.raft.trigger().purge_log(upto).await;
        }
    }
}
