//! The state that a follower stores in the target, as JSON.
//!
//! Each field that release 0.1.2 did not store has a default.

use std::collections::BTreeSet;

use firn_api::migration::Progress;
use serde::{Deserialize, Serialize};

use crate::error::{Failure, Result};
use crate::redis::info::slots::Slots;

/// An offset in a replication stream, with the context that is needed to resume there.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) offset: u64,
    /// The selected database.
    pub(crate) db: u64,
    /// The function libraries that came from the source.
    pub(crate) libraries: BTreeSet<String>,
    #[serde(default)]
    pub(crate) documents: LastRead,
}

impl Position {
    /// The offset of the newest write that the target may have.
    pub(crate) fn newest_offset(&self) -> u64 {
        self.offset.max(self.documents.offset)
    }
}

/// The source's offset when JSON documents were last read from it. Until the stream reaches this offset, documents in
/// the target may be newer than the stream's position.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LastRead {
    pub(crate) offset: u64,
    /// How many document reads since the snapshot found no document. A paused source hides expired keys from reads but
    /// still counts them in `INFO`, so the cut-over's key count check allows for this many.
    pub(crate) gone: u64,
}

/// What is known of the source's search indexes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct IndexState {
    /// Whether the source's indexes have changed since they were last copied.
    pub(crate) is_stale: bool,
    /// The database and name of each index that was copied from the source. The follower drops only these.
    pub(crate) copied: BTreeSet<(u64, Vec<u8>)>,
    /// The names that the source has used as aliases.
    pub(crate) aliases: BTreeSet<Vec<u8>>,
    /// Whether `aliases` lacks the aliases of the last snapshot, because they could not be read.
    pub(crate) lacks_aliases: bool,
}

impl IndexState {
    /// For a state of release 0.1.2, which has copied neither aliases nor changes of indexes.
    fn unrecorded() -> Self {
        Self {
            is_stale: true,
            lacks_aliases: true,
            ..Self::default()
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// The target has nothing, or a part of a snapshot.
    #[default]
    Loading,
    /// The target equals the source at the stored position.
    Streaming,
    /// The cut-over has begun, and some expiry times are still held.
    Releasing,
    Finished,
}

/// What is stored with every batch, as JSON. The server reads `phase`, `source` and `progress` for its status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) phase: Phase,
    /// The address of the source, and the value of `--db`.
    pub(crate) source: String,
    pub(crate) databases: String,
    pub(crate) replication_id: String,
    pub(crate) position: Position,
    /// The keys and commands that `--skip-bad` has skipped since the snapshot began.
    #[serde(default)]
    pub(crate) skipped: u64,
    #[serde(default)]
    pub(crate) progress: Progress,
    #[serde(default = "IndexState::unrecorded")]
    pub(crate) indexes: IndexState,
    /// Set if the source is a whole Redis Cluster. `position` and `replication_id` then name no stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<ClusterState>,
}

/// What is stored of a Redis Cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClusterState {
    /// The feeds. No two have a slot in common.
    pub(crate) feeds: Vec<Feed>,
    /// The addresses of the nodes, primaries first.
    pub(crate) addresses: Vec<String>,
    /// Whether keys may have left one feed without having arrived in another.
    pub(crate) has_moving_slots: bool,
}

/// The slots of the target that one replication stream keeps up to date.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Feed {
    /// The ID of the node that sent the stream last. Empty if that is unknown, or if the node has a newer feed.
    pub(crate) node: String,
    pub(crate) slots: Slots,
    /// Whether these slots have only a part of a snapshot.
    pub(crate) is_loading: bool,
    /// Whether the primary gave these slots away while its replication history was unbroken. That proves that their
    /// keys were moved, not lost.
    #[serde(default)]
    pub(crate) has_moved: bool,
    pub(crate) replication_id: String,
    pub(crate) position: Position,
    /// This feed's share of [`State::skipped`].
    pub(crate) skipped: u64,
}

impl State {
    /// The feeds of a Redis Cluster. A single server has none.
    pub(crate) fn feeds(&self) -> &[Feed] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.feeds)
    }

    /// The replication ID and the position of each stream.
    pub(crate) fn streams(&self) -> Vec<(&str, &Position)> {
        if self.cluster.is_none() {
            return vec![(&self.replication_id, &self.position)];
        }
        let feeds = self.feeds().iter();
        feeds
            .map(|feed| (&feed.replication_id[..], &feed.position))
            .collect()
    }

    /// The applied offset of the stream with this replication ID. `None` if no such stream is followed.
    pub(crate) fn offset_in(&self, id: &str) -> Option<u64> {
        let streams = self.streams().into_iter().filter(|(own, _)| *own == id);
        streams.map(|(_, position)| position.offset).max()
    }

    /// Whether the cut-over has begun, so that keys expire and clients may write.
    pub(crate) fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Releasing | Phase::Finished)
    }

    pub(crate) fn feed_mut(&mut self, index: Option<usize>) -> Option<&mut Feed> {
        self.cluster.as_mut()?.feeds.get_mut(index?)
    }

    /// Whether the server at this address is the followed one, or a node of the followed cluster.
    pub(crate) fn follows(&self, address: &str) -> bool {
        let mut nodes = self.cluster.iter().flat_map(|cluster| &cluster.addresses);
        self.source == address || nodes.any(|node| node == address)
    }

    /// `None` if no follower has written to the namespace.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<Self>> {
        let state = (!bytes.is_empty()).then(|| serde_json::from_slice(bytes));
        (state.transpose()).map_err(|_| {
            Failure::usage("a newer firn has stored the state of the import: use that")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_release_0_1_2_is_read() {
        let stored = br#"{"phase":"Finished","source":"h:1","databases":"all","replication_id":"r",
            "position":{"offset":7,"db":0,"libraries":[],"is_from_valkey":false},"skipped":0,"progress":{"keys":1}}"#;
        let state = State::decode(stored).unwrap().unwrap();
        assert!(state.is_over() && state.follows("h:1"));
        assert_eq!(state.offset_in("r"), Some(7));
        assert_eq!(state.offset_in("other"), None);
    }
}
