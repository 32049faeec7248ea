//! openraft's state machine traits, implemented on [`StateMachine`].

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use firn_io::exec::Executor;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};

use crate::command;
use crate::machine::StateMachine;
use crate::message::SnapshotMeta;
use crate::outcome::Outcome;
use crate::raft::config::{
    CommittedLeaderId, RaftLogId, RaftMembership, RaftSnapshotMeta, RaftStoredMembership, Types,
    entry, raft_log_id, raft_membership,
};
use crate::raft::log::{RaftLog, io_error};
use crate::snapshot::Snapshot;
use crate::types::{Entry, Payload};

pub(crate) type RaftSnapshot =
    openraft::Snapshot<CommittedLeaderId, RaftMembership, Option<Snapshot>>;

/// Poll interval while a write stall in the engine blocks applying.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The node stops if a flush still fails this many polls after it first failed, unless the cause is a full disk. A
/// leader that cannot apply would keep sending heartbeats without answering writes, and a follower would fall ever
/// further behind. Stopping lets another node lead, and leaves the log intact for a restart.
const MAX_FAILED_FLUSH_POLLS: u32 = 5000;
/// Entries to apply between two yields to other tasks.
const ENTRIES_PER_YIELD: usize = 64;

/// Adapts the state machine to openraft, with the log and the executor that it needs to apply entries.
#[derive(Clone, Debug)]
pub(crate) struct RaftMachine {
    pub(crate) machine: StateMachine,
    /// The log, from which the commands behind placeholders are loaded.
    pub(crate) log: RaftLog,
    /// Applies the entries that are larger than `inline_bytes`.
    pub(crate) compute: Arc<dyn Executor>,
    pub(crate) inline_bytes: usize,
}

fn is_flush_marker(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Command(bytes) if *bytes == command::flush_marker())
}

fn stored_membership(meta: &SnapshotMeta) -> io::Result<RaftStoredMembership> {
    let members = raft_membership(&meta.membership).map_err(io_error)?;
    let id = meta.membership_id.map(raft_log_id);
    Ok(RaftStoredMembership::new(id, members))
}

/// Builds openraft's snapshot value: the metadata, plus the files if they were received from another node. A local
/// snapshot's files are created only when it is sent.
pub(crate) fn raft_snapshot(
    meta: &SnapshotMeta,
    snapshot: Option<Snapshot>,
) -> io::Result<RaftSnapshot> {
    Ok(openraft::Snapshot {
        meta: RaftSnapshotMeta {
            last_log_id: meta.last.map(raft_log_id),
            last_membership: stored_membership(meta)?,
        },
        snapshot,
    })
}

impl RaftSnapshotBuilder<Types> for RaftMachine {
    type SnapshotData = Option<Snapshot>;

    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let purge_point = self
            .machine
            .advance_purge_point_async()
            .await
            .map_err(io_error)?;
        raft_snapshot(&purge_point, None)
    }
}

impl RaftStateMachine<Types> for RaftMachine {
    type SnapshotData = Option<Snapshot>;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<RaftLogId>, RaftStoredMembership), io::Error> {
        let (membership_id, membership) = self.machine.membership();
        let meta = SnapshotMeta {
            last: self.machine.applied(),
            membership_id,
            membership,
        };
        Ok((meta.last.map(raft_log_id), stored_membership(&meta)?))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut applied = 0;
        let mut ahead = VecDeque::new();
        while let Some(item) = entries.next().await {
            let (raft_entry, responder) = item?;
            let (following, _) = entries.size_hint();
            let entry = entry(&self.log.load(raft_entry, following, &mut ahead).await?);
            if let Some(skipped) = self.machine.skipped_before(entry.id) {
                let detail = format!(
                    "entry {} would be applied without entry {skipped}",
                    entry.id
                );
                return Err(io::Error::other(detail));
            }
            // An entry that this node proposed need not wait for a flush here. The leader has already applied
            // backpressure before proposing it (see `node::admission`).
            let is_awaited = responder.is_some();
            let is_admitted = || is_awaited || is_flush_marker(&entry);
            let (mut failed_polls, mut is_new_stall) = (0, true);
            // Do not stall on a full disk: the deletes that would free space come after these entries.
            while self.machine.must_wait() && !self.machine.is_out_of_space() {
                let error = self.machine.flush_error();
                // Once a flush has failed, count every poll, because the error is cleared during each retry.
                failed_polls += u32::from(failed_polls > 0 || error.is_some());
                if failed_polls == 0 && is_admitted() {
                    break;
                }
                if failed_polls > MAX_FAILED_FLUSH_POLLS
                    && let Some(error) = error
                {
                    let detail = format!("memtables are full and cannot be flushed: {error}");
                    return Err(io::Error::other(detail));
                }
                let began = tokio::time::Instant::now();
                tokio::time::sleep(STALL_POLL_INTERVAL).await;
                self.machine.record_stall(is_new_stall, began.elapsed());
                is_new_stall = false;
            }
            let applying = self
                .machine
                .apply_async(entry, &*self.compute, self.inline_bytes);
            let outcomes: Result<Vec<Outcome>, _> = applying.await;
            let outcomes = outcomes.map_err(io_error)?;
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
            applied += 1;
            if applied % ENTRIES_PER_YIELD == 0 {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        _meta: &RaftSnapshotMeta,
        snapshot: Option<Snapshot>,
    ) -> Result<(), io::Error> {
        let none = || io::Error::other("a snapshot without files cannot be installed");
        let snapshot = snapshot.ok_or_else(none)?;
        self.machine.install(snapshot).await.map_err(io_error)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        let purge_point = self.machine.purge_point();
        purge_point
            .map(|purge_point| raft_snapshot(&purge_point, None))
            .transpose()
    }
}
