//! Repairs corrupt SSTables and blob files with data from other nodes.
//!
//! Reads, compactions and verification record corruption, and a task checks for it every second. The task requests the
//! unreadable key ranges from one peer after another, since a peer may lag or be corrupt in the same range. Once the
//! local files are as recent as the responses, the table is rewritten (see [`firn_engine::refill`]). A failed repair is
//! reported and retried with backoff. Every node can therefore be repaired as long as some peer can still read each of
//! its corrupt ranges.
//!
//! A response holds about 1 MiB and the sequence number at which it was read. It may cover only the start of the range,
//! and then says where to continue. It can contain no entries if much of the range was deleted. For a corrupt blob
//! file, the node asks for the keys whose values it cannot read.
//!
//! Not repaired:
//!
//! * tables whose corruption is so poorly localized that more than [`MAX_FETCH_BYTES`] would have to be fetched. This
//!   shows only while fetching, and is retried after [`OVERSIZED_SKIP_ATTEMPTS`] attempts;
//! * tables whose missing data is also missing from another corrupt table on the same node.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_common::task_report::TaskEvent;
use firn_engine::key::FileId;
use firn_engine::version::KeyRange;
use firn_engine::{Damage, Db, RangeView, RepairOutcome, ViewEntry};
use tokio::time::sleep;

use super::Inner;
use crate::error::Error;
use crate::message::{ReadRangeRequest, Request, Response};
use crate::node::monitoring::PEER_REPAIR;
use crate::transport::{Class, Peer};
use crate::types::{Member, NodeId};

/// Interval between checks for corruption, and the initial retry backoff.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum retry backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// Attempts to skip after a repair exceeded [`MAX_FETCH_BYTES`]: about a day at the maximum backoff. The range may hold
/// less data by then.
///
/// A prime, so that each retry starts with a different peer.
const OVERSIZED_SKIP_ATTEMPTS: usize = 149;
/// Poll interval and maximum number of polls while waiting for the local files to become recent enough.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLLS: usize = 100;
/// Maximum bytes fetched to repair one table.
const MAX_FETCH_BYTES: usize = 128 << 20;
/// Approximate size of one response.
pub(super) const RESPONSE_BYTES: usize = 1 << 20;

/// Task that repairs corrupt tables while the node runs.
pub(super) async fn repair_tables(inner: Arc<Inner>) {
    let mut backoff = RepairBackoff::default();
    let mut attempt = 0;
    let mut oversized = OversizedRepairs::default();
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(CHECK_INTERVAL).await;
        let db = inner.machine.db();
        let damaged = db.damaged_files();
        let event = if damaged.is_empty() {
            TaskEvent::Succeeded
        } else {
            TaskEvent::Started
        };
        inner.tasks.report(PEER_REPAIR, event);
        if !backoff.is_due(damaged) {
            continue;
        }
        attempt += 1;
        // After a failure, the corruption stays recorded for the next attempt.
        let repaired = inner.repair_all(db, attempt, &mut oversized).await;
        backoff.record_result(repaired.is_ok());
        match repaired.map_err(|error| error.reason()) {
            Err(None) => {}
            Err(Some(reason)) => inner.tasks.report(PEER_REPAIR, TaskEvent::Failed(reason)),
            Ok(()) => inner.tasks.report(PEER_REPAIR, TaskEvent::Succeeded),
        }
    }
}

/// Exponential backoff for failed repairs. Newly found corruption resets it.
#[derive(Debug, Default)]
struct RepairBackoff {
    tried: BTreeSet<FileId>,
    delay: Duration,
    elapsed: Duration,
}

impl RepairBackoff {
    /// Whether to attempt a repair now. REQUIRES: called once per [`CHECK_INTERVAL`].
    fn is_due(&mut self, damaged: BTreeSet<FileId>) -> bool {
        self.tried.retain(|file| damaged.contains(file));
        if !damaged.is_subset(&self.tried) {
            self.delay = CHECK_INTERVAL;
        }
        self.elapsed += CHECK_INTERVAL;
        if damaged.is_empty() || self.elapsed < self.delay {
            return false;
        }
        self.tried = damaged;
        self.elapsed = Duration::ZERO;
        true
    }

    fn record_result(&mut self, all_repaired: bool) {
        self.delay = if all_repaired {
            CHECK_INTERVAL
        } else {
            (self.delay * 2).clamp(CHECK_INTERVAL, MAX_BACKOFF)
        };
    }
}

/// Corruptions whose repair exceeded [`MAX_FETCH_BYTES`], each with the attempt number at which to retry it.
#[derive(Debug, Default)]
struct OversizedRepairs(Vec<(Damage, usize)>);

impl OversizedRepairs {
    /// Removes the corruptions that are gone or due for a retry.
    fn prune(&mut self, damages: &[Damage], attempt: usize) {
        self.0
            .retain(|(damage, due)| *due > attempt && damages.contains(damage));
    }

    fn contains(&self, damage: &Damage) -> bool {
        self.0.iter().any(|(other, _)| other == damage)
    }

    fn add(&mut self, damage: Damage, attempt: usize) {
        self.0.push((damage, attempt + OVERSIZED_SKIP_ATTEMPTS));
    }
}

/// Why a repair failed.
#[derive(derive_more::From)]
enum RepairError {
    /// No peer could supply the data.
    NoPeer,
    TooLarge,
    /// The engine did not complete the repair in time. Holds its last answer.
    TimedOut(RepairOutcome),
    #[from]
    Failed(Error),
}

impl RepairError {
    /// A message for the operator. `None` if the node is closed.
    fn reason(&self) -> Option<String> {
        Some(match self {
            Self::NoPeer => {
                "no other node is reachable, up to date and able to read the key range".into()
            }
            Self::TooLarge => {
                format!("the missing data exceeds the repair limit of {MAX_FETCH_BYTES} bytes")
            }
            Self::TimedOut(RepairOutcome::Busy) => {
                "snapshots are held or a compaction is running".into()
            }
            Self::TimedOut(_) => {
                "the local files did not catch up with the other nodes in time".into()
            }
            Self::Failed(Error::Closed | Error::Engine(firn_engine::Error::Closed(_))) => {
                return None;
            }
            Self::Failed(error) => error.to_string(),
        })
    }
}

impl Inner {
    /// Tries to repair every corrupt table. Returns the last error, if any.
    async fn repair_all(
        self: &Arc<Self>,
        db: Db,
        attempt: usize,
        oversized: &mut OversizedRepairs,
    ) -> std::result::Result<(), RepairError> {
        let engine = db.clone();
        let damages = self.run_blocking(move |_| Ok(engine.damages()?)).await?;
        oversized.prune(&damages, attempt);
        let mut result = Ok(());
        for damage in damages {
            if oversized.contains(&damage) {
                result = Err(RepairError::TooLarge);
                continue;
            }
            let Err(repair_error) = self.repair_one(&db, &damage, attempt).await else {
                continue;
            };
            if let Some(reason) = repair_error.reason() {
                db.note_not_refilled(&damage, &reason);
            }
            match repair_error {
                RepairError::TooLarge => oversized.add(damage, attempt),
                // The whole disk may be failing or full. Do not fetch data for the other tables.
                RepairError::Failed(Error::Engine(
                    firn_engine::Error::Io(_) | firn_engine::Error::DiskFull(_),
                )) => return Err(repair_error),
                _ => {}
            }
            result = Err(repair_error);
        }
        result
    }

    async fn repair_one(
        self: &Arc<Self>,
        db: &Db,
        damage: &Damage,
        attempt: usize,
    ) -> std::result::Result<(), RepairError> {
        let views = Arc::new(self.views(damage, attempt).await?);
        let newest = views.iter().map(|view| view.seqno).max();
        let damage = Arc::new(damage.clone());
        let mut is_flushed = false;
        let mut last = RepairOutcome::NotYet;
        for _ in 0..MAX_POLLS {
            let (engine, damage, views) = (db.clone(), Arc::clone(&damage), Arc::clone(&views));
            let repaired = self.run_blocking(move |_| Ok(engine.refill(&damage, &views)?));
            last = repaired.await?;
            match last {
                RepairOutcome::Done(_) | RepairOutcome::Gone => return Ok(()),
                // Flush once, as soon as this node has applied everything in the peers' views.
                RepairOutcome::NotYet if !is_flushed && Some(db.snapshot().seqno()) >= newest => {
                    is_flushed = true;
                    self.run_blocking(|inner| inner.machine.flush_soon())
                        .await?;
                }
                RepairOutcome::NotYet | RepairOutcome::Busy => {}
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(RepairError::TimedOut(last))
    }

    /// Fetches the table's unreadable key ranges from peers.
    async fn views(
        &self,
        damage: &Damage,
        attempt: usize,
    ) -> std::result::Result<Vec<RangeView>, RepairError> {
        let mut others = self.others();
        let first = attempt % others.len().max(1);
        others.rotate_left(first);
        let mut views = Vec::new();
        let mut bytes = 0;
        for range in &damage.ranges {
            let mut remaining = range.clone();
            loop {
                let view = self.view(damage, remaining.clone(), &mut others).await;
                let view = view.ok_or(RepairError::NoPeer)?;
                let entries = view.entries.iter();
                // Include the memory overhead of each entry.
                let size = |e: &ViewEntry| e.key.len() + e.value.len() + 2 * size_of::<ViewEntry>();
                bytes += entries.map(size).sum::<usize>();
                // Count the view itself too, since there may be many empty ones. Each holds three keys.
                let next = view.next.as_ref().map_or(0, Vec::len);
                bytes += 3 * next + 2 * size_of::<RangeView>();
                if bytes > MAX_FETCH_BYTES {
                    return Err(RepairError::TooLarge);
                }
                let next = view.next.clone();
                views.push(view);
                match next {
                    Some(next) => remaining.start = next,
                    None => break,
                }
            }
        }
        Ok(views)
    }

    /// Fetches a key range, or its first part, from the first peer that can serve it. Returns `None` if no peer can.
    async fn view(
        &self,
        damage: &Damage,
        range: KeyRange,
        others: &mut VecDeque<Peer>,
    ) -> Option<RangeView> {
        let request = Request::ReadRange(ReadRangeRequest {
            namespace: damage.namespace,
            range: range.clone(),
            at_least: damage.newest,
        });
        let timeout = self.options.request_timeout;
        for _ in 0..others.len() {
            if let Some(peer) = others.front() {
                let call = self.call_peer(peer, Class::Bulk, &request, timeout);
                if let Ok(Response::View(Some(view))) = call.await {
                    let makes_progress = view.next.as_ref().is_none_or(|next| *next > range.start);
                    if view.seqno >= damage.newest
                        && view.range.start == range.start
                        && makes_progress
                    {
                        return Some(view);
                    }
                }
            }
            // Rotate only on failure, so that the next page is requested from the peer that responded.
            others.rotate_left(1);
        }
        None
    }

    fn others(&self) -> VecDeque<Peer> {
        let (_, membership) = self.machine.membership();
        let others = membership.nodes.iter().filter(|(id, _)| **id != self.id);
        let peer = |(id, member): (&NodeId, &Member)| Peer {
            id: *id,
            address: member.address.clone(),
        };
        others.map(peer).collect()
    }

    /// Handles a view request from another node.
    pub(super) async fn handle_read_range(self: &Arc<Self>, request: ReadRangeRequest) -> Response {
        let db = self.machine.db();
        let view = self.run_blocking(move |_| {
            let view = db.view(request.namespace, request.range, RESPONSE_BYTES)?;
            Ok((view.seqno >= request.at_least).then_some(view))
        });
        // If this node lags, is closed or is corrupt too, the requester tries another peer.
        Response::View(view.await.unwrap_or(None))
    }
}

#[cfg(test)]
mod tests {
    use firn_engine::key::{NamespaceId, SeqNo};

    use super::*;

    #[test]
    fn the_backoff_grows_until_there_is_new_damage() {
        let files = |ids: &[u64]| -> BTreeSet<FileId> { ids.iter().copied().map(FileId).collect() };
        let mut backoff = RepairBackoff::default();
        // Counts the checks until the next attempt, and fails that attempt.
        let mut wait = |ids: &[u64]| {
            let checks = (1..1000).find(|_| backoff.is_due(files(ids)));
            backoff.record_result(false);
            checks
        };
        let waits: Vec<_> = (0..11).filter_map(|_| wait(&[1])).collect();
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600]);
        assert_eq!(wait(&[1, 2]), Some(1));
        assert_eq!(wait(&[1, 2]), Some(2));
        assert_eq!(wait(&[2]), Some(4), "one of them was repaired");
        assert_eq!(wait(&[]), None);
        assert!(backoff.is_due(files(&[3])));
        backoff.record_result(true);
        assert!(backoff.is_due(files(&[3])), "the file is damaged again");
    }

    #[test]
    fn a_repair_that_needs_too_much_data_is_retried_after_a_long_backoff() {
        let damage = |file| Damage {
            namespace: NamespaceId(0),
            file: FileId(file),
            newest: SeqNo(5),
            ranges: Vec::new(),
        };
        let damages = [damage(1), damage(2)];
        let mut oversized = OversizedRepairs::default();
        oversized.add(damage(1), 3);
        oversized.add(damage(2), 4);
        oversized.add(damage(3), 4);
        for attempt in 4..3 + OVERSIZED_SKIP_ATTEMPTS {
            oversized.prune(&damages, attempt);
            assert!(oversized.contains(&damage(1)) && oversized.contains(&damage(2)));
            assert!(!oversized.contains(&damage(3)), "the damage is gone");
        }
        oversized.prune(&damages, 3 + OVERSIZED_SKIP_ATTEMPTS);
        assert!(!oversized.contains(&damage(1)) && oversized.contains(&damage(2)));
    }
}
