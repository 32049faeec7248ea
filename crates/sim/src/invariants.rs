//! Observes all nodes and checks these invariants throughout a run:
//!
//! * Every node applies the same entry at each index, with the same outcome (*agreement*).
//! * A node applies entries without gaps, except for those covered by a snapshot.
//! * All nodes have the same contents at the same index. This is checked periodically.
//! * A term has at most one leader.
//! * On each node `purged <= applied`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use firn_io::checksum::xxh3_64_seeded;
use firn_replica::command::Command;
use firn_replica::machine::ApplyListener;
use firn_replica::types::{Entry, Payload};
use firn_replica::{Node, NodeId, Outcome, Role, Status};
use parking_lot::Mutex;

#[derive(Debug, Default)]
struct Seen {
    /// By log index: the hash of the entry and its outcomes, and the first node that applied it.
    applied: BTreeMap<u64, (u64, NodeId)>,
    /// The last index applied by each node incarnation.
    last: BTreeMap<(NodeId, u64), u64>,
    /// Snapshots sent, as `(destination node, last index)`.
    snapshots_sent: BTreeSet<(NodeId, u64)>,
    /// By log index: the hash of the contents, and the first node that reported it.
    contents: BTreeMap<u64, (u64, NodeId)>,
    /// By the last version of a write: the timestamp of its entry, in Unix milliseconds.
    entry_times: BTreeMap<u64, u64>,
    leaders: BTreeMap<u64, NodeId>,
    compared: u64,
    snapshot_count: u64,
    violations: Vec<String>,
}

/// The invariant checker that all nodes report to.
#[derive(Debug)]
pub struct InvariantChecker {
    seen: Mutex<Seen>,
    /// Number of entries between two comparisons of the contents.
    every: u64,
}

/// Holds a node incarnation while it is running.
pub type NodeCell = Arc<Mutex<Option<Node>>>;

impl InvariantChecker {
    /// Creates a checker that compares contents after every `every` entries.
    pub fn new(every: u64) -> Arc<Self> {
        Arc::new(Self {
            seen: Mutex::default(),
            every: every.max(1),
        })
    }

    /// Records a violation.
    pub fn violation(&self, text: String) {
        let mut seen = self.seen.lock();
        // Keep only the first violations. Later ones are usually consequences.
        if seen.violations.len() < 20 {
            seen.violations.push(text);
        }
    }

    /// Returns the violations so far.
    pub fn violations(&self) -> Vec<String> {
        self.seen.lock().violations.clone()
    }

    /// Records that a snapshot was sent to a node.
    pub fn snapshot_sent(&self, to: NodeId, index: u64) {
        let seen = &mut *self.seen.lock();
        seen.snapshots_sent.insert((to, index));
        seen.snapshot_count += 1;
    }

    /// How many snapshots were sent.
    pub fn snapshots(&self) -> u64 {
        self.seen.lock().snapshot_count
    }

    /// How many times contents were compared.
    pub fn compared(&self) -> u64 {
        self.seen.lock().compared
    }

    /// The time by which expiry was judged for the write that ends with `version`, in Unix milliseconds.
    pub fn entry_time_ms(&self, version: u64) -> Option<u64> {
        self.seen.lock().entry_times.get(&version).copied()
    }

    /// The highest term in which a leader was seen.
    pub fn greatest_term(&self) -> u64 {
        let seen = self.seen.lock();
        seen.leaders.last_key_value().map_or(0, |(term, _)| *term)
    }

    /// Returns the apply listener for one incarnation of a node.
    pub fn listener(
        self: &Arc<Self>,
        id: NodeId,
        incarnation: u64,
        node: NodeCell,
    ) -> ApplyListener {
        let invariant_checker = Arc::clone(self);
        Arc::new(move |entry: &Entry, outcomes: &[Outcome]| {
            invariant_checker.applied((id, incarnation), entry, outcomes);
            let index = entry.id.index;
            if !index.is_multiple_of(invariant_checker.every) {
                return;
            }
            let node = node.lock().clone();
            // Read errors are reported elsewhere.
            if let Some(Ok(hash)) = node.map(|node| node.content_hash()) {
                invariant_checker.contents(id, index, hash);
            }
        })
    }

    fn applied(&self, (id, incarnation): (NodeId, u64), entry: &Entry, outcomes: &[Outcome]) {
        let effect = [&entry.to_bytes()[..], format!("{outcomes:?}").as_bytes()].concat();
        let hash = xxh3_64_seeded(0, &effect);
        let index = entry.id.index;
        let seen = &mut *self.seen.lock();
        let (first, by) = *seen.applied.entry(index).or_insert((hash, id));
        if let Payload::Command(command) = &entry.payload
            && let Ok(command) = Command::decode(command)
        {
            for outcome in outcomes {
                if let Outcome::Written { last, .. } = outcome {
                    // A later write without operations reports the same version.
                    seen.entry_times.entry(last.0).or_insert(command.time_ms);
                }
            }
        }
        let last = seen.last.insert((id, incarnation), index);
        let got_snapshot = index
            .checked_sub(1)
            .is_some_and(|before| seen.snapshots_sent.contains(&(id, before)));
        if first != hash {
            let text = format!("entry {index} had different outcomes on node {by} and node {id}");
            seen.violations.push(text);
        }
        if last.is_some_and(|last| last + 1 != index) && !got_snapshot {
            let text = format!("node {id} applied entry {index} after {last:?}");
            seen.violations.push(text);
        }
    }

    /// Compares a node's content hash at a log index with that of the other nodes.
    pub fn contents(&self, id: NodeId, index: u64, hash: u64) {
        let seen = &mut *self.seen.lock();
        seen.compared += 1;
        let (first, by) = *seen.contents.entry(index).or_insert((hash, id));
        if first != hash {
            let text =
                format!("after entry {index}, the contents of node {by} and node {id} differ");
            seen.violations.push(text);
        }
    }

    /// Checks the invariants on a node's status.
    pub fn check_status(&self, status: &Status) {
        if status.role == Role::Leader {
            let first = {
                let mut seen = self.seen.lock();
                *seen.leaders.entry(status.term).or_insert(status.node)
            };
            if first != status.node {
                let (term, node) = (status.term, status.node);
                self.violation(format!("term {term} has two leaders: {first} and {node}"));
            }
        }
        let applied = status.applied.map(|id| id.index);
        let purged = status.purged.map(|id| id.index);
        // `purged` comes from Raft and `applied` from the state machine. The state machine may be ahead, but never
        // behind.
        if purged > applied {
            self.violation(format!(
                "entries were purged before they were applied: {status:?}"
            ));
        }
    }
}
