//! The role of a RESP listener: it serves data, or it is a Redis Sentinel.
//!
//! Each listener has its own [`Shared`]: clients, subscriptions, statistics and command table. So the Sentinel carries
//! none of the application's messages, and `CLIENT PAUSE` or `CLIENT KILL` on one listener leaves the other alone.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use firn_replica::NodeId;
use parking_lot::Mutex;

use crate::settings::RespMode;
use crate::shared::Shared;

/// What a listener is to its clients.
#[derive(Debug)]
pub(crate) enum Role {
    /// The listener of the setting `resp`.
    Data(RespMode),
    /// The listener of the setting `sentinel_addr`.
    Sentinel(SentinelRole),
}

/// The state of the Sentinel listener.
#[derive(Debug)]
pub(crate) struct SentinelRole {
    /// The listener that this one monitors.
    pub(crate) data: Arc<Shared>,
    /// The address to which that listener is bound.
    pub(crate) data_address: SocketAddr,
    /// The setting `sentinel_open`.
    pub(crate) is_open: bool,
    /// The Sentinel addresses that other nodes have last reported.
    pub(crate) peers: Mutex<BTreeMap<NodeId, String>>,
}

impl Role {
    /// The mode that `HELLO` and `INFO` report.
    pub(crate) fn redis_mode(&self) -> &'static str {
        match self {
            Self::Data(RespMode::Cluster) => "cluster",
            Self::Data(RespMode::Auto | RespMode::Standalone) => "standalone",
            Self::Sentinel(_) => "sentinel",
        }
    }

    /// Whether the listener reports to be a Redis Cluster.
    pub(crate) fn is_cluster(&self) -> bool {
        matches!(self, Self::Data(RespMode::Cluster))
    }
}
