//! What writes from other shards and moves must know of secondary indexes, which a higher crate maintains.

use std::fmt::Debug;
use std::time::Duration;

use firn_replica::shard::Span;
use firn_replica::transport::BoxFuture;

/// The indexes' permission for a write. Drop it when the write has ended.
pub type IndexCredit<'a> = Box<dyn Send + Sync + 'a>;

/// The secondary indexes of a node.
pub trait Indexes: Debug + Send + Sync {
    /// Whether this node maintains an index that covers one of these keys, each with the name of its namespace.
    fn cover_any(&self, keys: &mut dyn Iterator<Item = (&str, &[u8])>) -> bool;

    /// Whether this node maintains an index that covers some keys of a span.
    fn overlap(&self, namespace: &str, span: &Span) -> bool;

    /// Waits until the indexes can take this shard's part of a write over shards, which has `bytes`.
    fn admit(&self, bytes: usize, request_timeout: Duration) -> BoxFuture<'_, IndexCredit<'_>>;

    /// Waits a moment until the keys that have moved here are indexed. Returns whether more may come.
    fn wait_to_move(&self) -> BoxFuture<'_, bool>;

    /// Whether so many keys that have moved here wait for a legacy index that searches suffer. Blocks.
    fn have_legacy_backlog(&self) -> bool;
}
