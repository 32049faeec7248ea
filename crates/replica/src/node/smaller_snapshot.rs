//! A leader compacts its data if its snapshot is too large for a follower's disk.
//!
//! A snapshot is a copy of the leader's files, with all their overwritten and deleted values. A leader with a large
//! disk keeps many of those. For example, its 100 MiB of live data take 180 MiB, and the follower has 160 MiB.
//!
//! The follower's disk may also be too small for the live data, and then no compaction helps. So the pause between two
//! compactions doubles (exponential backoff), beginning with the time that the first one took.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_common::task_report::TaskEvent;
use firn_common::tasks;
use firn_engine::Db;
use firn_io::exec::Priority;
use tokio::time::{Instant, sleep};

use crate::node::monitoring::SNAPSHOT_SEND;
use crate::node::{Inner, MAINTENANCE_INTERVAL};
use crate::raft::snapshot_transfers::SnapshotTransfers;

/// Task that compacts the data while a follower has no space for a snapshot.
pub(super) async fn shrink_snapshots(inner: Arc<Inner>, transfers: Arc<SnapshotTransfers>) {
    let mut pause = Duration::ZERO;
    let mut ended = Instant::now();
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(MAINTENANCE_INTERVAL).await;
        if transfers.failed.lock().is_empty() {
            pause = Duration::ZERO;
        }
        if !transfers.is_space_lacking() || ended.elapsed() < pause {
            continue;
        }
        let began = Instant::now();
        replace_snapshot(&inner, &transfers).await;
        ended = Instant::now();
        pause = (pause * 2).max(ended - began).max(MAINTENANCE_INTERVAL);
    }
}

/// Gives up the cached snapshot and compacts, so that the next offer has a new and smaller one.
async fn replace_snapshot(inner: &Inner, transfers: &Arc<SnapshotTransfers>) {
    transfers.begin_compaction();
    inner.machine.release_snapshot();
    let db = inner.machine.db();
    let waiting = Arc::clone(transfers);
    let compact = move || compact_while_lacking(&db, &waiting);
    // The engine's own threads must stay free, because each step waits for the compactions that run on them.
    let compacted = tasks::submit(&*inner.node_env.compute, Priority::Medium, compact).await;
    // Another follower may have asked for a snapshot meanwhile.
    inner.machine.release_snapshot();
    transfers.end_compaction();
    if let Some(Err(error)) = compacted {
        let event = TaskEvent::Failed(format!("cannot compact for a smaller snapshot: {error}"));
        inner.tasks.report(SNAPSHOT_SEND, event);
    }
}

/// Compacts all namespaces. Ends early if no follower waits for that any more. Blocks.
fn compact_while_lacking(db: &Db, transfers: &SnapshotTransfers) -> firn_engine::Result<()> {
    let on_step = |_| {
        if transfers.is_space_lacking() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    };
    for namespace in db.namespaces() {
        if !transfers.is_space_lacking() {
            break;
        }
        match db.compact_range_with(&namespace, None, None, on_step) {
            Err(firn_engine::Error::NamespaceNotFound(_)) => {}
            compacted => compacted?,
        }
    }
    Ok(())
}
