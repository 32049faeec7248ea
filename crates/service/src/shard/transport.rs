//! What the server provides to a shard: connections to the nodes of the store, and settings.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use firn_replica::NodeId;
use firn_replica::shard::{Identity, ShardId};
use firn_replica::transport::{BoxFuture, TransportError};

/// A node of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPeer {
    /// Its shard.
    pub shard: ShardId,
    /// Its ID within that shard.
    pub node: NodeId,
    /// Its peer address.
    pub address: String,
}

/// Sends calls to the nodes of a sharded store. The receiver passes them to
/// [`Core::handle_shard_call`](crate::Core::handle_shard_call).
pub trait ShardTransport: fmt::Debug + Send + Sync {
    /// Delivers a request at most once, and only to that node of the store of `from`. The target may belong to this
    /// node's own shard, but is never this node. Only [`TransportError::Unreachable`] means that the request was not
    /// delivered.
    fn call(
        &self,
        from: Identity,
        to: &ShardPeer,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;
}

/// The settings of moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardOptions {
    /// The most bytes per second that a job moves. 0 is unlimited.
    pub move_rate: u64,
    /// The size of the largest collection that a job moves, in bytes.
    pub largest_move: u64,
    /// The size of the largest piece, in bytes. The first has a 16th of it, the smallest a 64th, and a batch a quarter.
    pub max_piece_bytes: u64,
    /// The settings of the balancer.
    pub balance: BalanceOptions,
}

/// The settings of the balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceOptions {
    /// Sizes that differ by at most this many bytes are left alone.
    pub min_difference: u64,
    /// A shard with fewer writes per second is never overloaded.
    pub min_writes: u64,
    /// The time between two decisions.
    pub interval: Duration,
    /// How long a shard must be twice as busy as another before keys move.
    pub load_window: Duration,
}

impl Default for BalanceOptions {
    fn default() -> Self {
        Self {
            min_difference: 256 << 20,
            min_writes: 500,
            interval: Duration::from_secs(1),
            load_window: Duration::from_secs(300),
        }
    }
}

impl Default for ShardOptions {
    fn default() -> Self {
        Self {
            move_rate: 16 << 20,
            largest_move: 64 << 20,
            max_piece_bytes: 4 << 20,
            balance: BalanceOptions::default(),
        }
    }
}
