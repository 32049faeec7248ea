//! The changes of a watch, and the interface of their receiver.

use firn_engine::{Change, WatchBatch};
use firn_replica::shard::{ShardId, rows};

use crate::error::{Error, Result};
use crate::watch::client::WatchClient;
use crate::watch::memory::Reservation;

/// A change, as passed to a sink.
#[derive(Clone, Copy, Debug)]
pub struct ChangeRef<'a> {
    /// The sequence number of the change.
    pub version: u64,
    /// The last sequence number of its batch.
    pub commit: u64,
    /// Another change of the same batch follows.
    pub more: bool,
    /// The namespace of the change.
    pub namespace: &'a str,
    /// The change. For a collection the value is empty, and `kind` gives its type.
    pub change: Change<'a>,
    /// The type name, if the change writes a collection, or a segmented string whose value is no longer available.
    pub kind: Option<&'a str>,
    /// The expiry horizon at which a cluster wrote it, in Unix milliseconds. Over shards, only if the sink
    /// [reports expiry](Sink::due_ms).
    pub time_ms: Option<u64>,
    /// Set in a sharded store, where the versions are those of one shard.
    pub origin: Option<ShardOrigin<'a>>,
}

/// Where a change of a sharded store comes from.
#[derive(Clone, Copy, Debug)]
pub struct ShardOrigin<'a> {
    /// The shard that has written it.
    pub shard: ShardId,
    /// The ID of the transaction over several shards of which its batch is a part.
    pub txn: Option<&'a str>,
    /// The token that resumes after the change. Empty unless the sink [wants it](Sink::wants_tokens).
    pub token: &'a str,
}

/// How far a watch has delivered the changes.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// All changes up to this version were delivered. In a sharded store it concerns shard 0.
    pub version: u64,
    /// In a sharded store: the token that resumes from here.
    pub token: Option<&'a str>,
    /// The shards that do not answer, and whose changes are delayed.
    pub unreachable: &'a [ShardId],
    /// Every write that was acknowledged before this time of the store was delivered. In Unix milliseconds.
    pub time_ms: Option<u64>,
}

impl From<u64> for Progress<'_> {
    fn from(version: u64) -> Self {
        Self {
            version,
            token: None,
            unreachable: &[],
            time_ms: None,
        }
    }
}

/// Receives the changes of a watch.
pub trait Sink: Send + 'static {
    /// Receives one change.
    ///
    /// # Errors
    /// An error ends the watch.
    fn change(&mut self, change: ChangeRef<'_>) -> Result<()>;
    /// The number of bytes buffered in the sink.
    fn waiting_bytes(&self) -> usize;
    /// Whether the sink uses the values of changes. If not, they may be empty.
    fn wants_values(&self) -> bool;
    /// Whether the sink uses the token of each change.
    fn wants_tokens(&self) -> bool {
        false
    }
    /// `None` unless the sink reports expired keys. Otherwise the latest expiry time that it tracks and that has
    /// passed, in Unix milliseconds, or 0 if there is none. Such a sink gets expiry times as they are stored, and any
    /// other gets those of the wall clock.
    fn due_ms(&self) -> Option<u64> {
        None
    }
    /// Receives the memory that is reserved for the next change. A sink keeps it until the client has read the change.
    fn hold(&mut self, _reservation: &Reservation) {}
    /// The client that reads from the sink.
    fn client(&self) -> WatchClient {
        WatchClient::default()
    }
}

/// A sink whose changes become chunks of a stream.
pub trait StreamEncoder: Sink {
    /// The unit that is sent to the client.
    type Chunk: Send + 'static;
    /// Whether the client wants a [`Progress::time_ms`] at each heartbeat.
    fn wants_time(&self) -> bool {
        false
    }
    /// Reports how far the changes were delivered.
    fn progress(&mut self, progress: Progress<'_>);
    /// Reports how far the changes were delivered, and that the server is shutting down.
    fn end(&mut self, progress: Progress<'_>);
    /// Reports an error that ends the watch.
    fn failed(&mut self, error: Error);
    /// Removes and returns the next chunk to send.
    fn take(&mut self) -> Option<Self::Chunk>;
}

/// Whether a batch is an operation of a shard protocol, such as a move or a two-phase commit, and not an ordinary
/// write.
pub fn is_step(batch: &WatchBatch) -> bool {
    let first = batch.record().names.first();
    first.is_some_and(|(_, name)| **name == *rows::NAMESPACE)
}
