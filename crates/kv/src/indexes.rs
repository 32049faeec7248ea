//! The interface to secondary indexes that cross-shard writes and moves between shards use. A higher crate implements
//! it.

use std::fmt::Debug;
use std::time::Duration;

use firn_common::{BoxFuture, Span};

/// A permit from the indexes' backpressure for one write. Drop it when the write has ended.
pub type IndexCredit<'a> = Box<dyn Send + Sync + 'a>;

/// The secondary indexes of a node.
pub trait Indexes: Debug + Send + Sync {
    /// Whether this node maintains an index that covers one of these keys, each with the name of its namespace.
    fn cover_any(&self, keys: &mut dyn Iterator<Item = (&str, &[u8])>) -> bool;

    /// Whether this node maintains an index that covers some keys of a span.
    fn overlap(&self, namespace: &str, span: &Span) -> bool;

    /// Waits until the indexes can take this shard's part of a write over shards, which has `bytes`.
    fn admit(&self, bytes: usize, request_timeout: Duration) -> BoxFuture<'_, IndexCredit<'_>>;

    /// Waits briefly for the indexes to catch up with the keys that have moved to this shard. Returns whether the move
    /// may send more.
    fn wait_to_move(&self) -> BoxFuture<'_, bool>;
}
