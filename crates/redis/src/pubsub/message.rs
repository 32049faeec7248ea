//! Pub/sub messages.

use firn_common::BoxFuture;

/// The channel on which the server announces failovers to Sentinel clients.
pub const FAILOVER_CHANNEL: &[u8] = b"+switch-master";
/// The error for a message that [`Subscribers::is_reserved`].
pub const RESERVED_MESSAGE: &str = "ERR only the server announces a failover of its own master name on +switch-master, \
                                    because Sentinel clients follow it. See the setting sentinel_name";
/// The first byte of the calls between the RESP front ends of two nodes, and of their answers.
pub const RELAYED: u8 = 0xfd;

/// The kind of a message sent with `SPUBLISH`.
pub const SHARDED: &str = "smessage";

/// A published message. It is delivered to current subscribers and not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Message<'a> {
    /// The channel name.
    pub channel: &'a [u8],
    /// The payload.
    pub text: &'a [u8],
    /// Whether the message comes from `SPUBLISH`, whose channels are separate from those of `PUBLISH`.
    pub is_sharded: bool,
}

impl Message<'_> {
    /// The first element of the push that subscribers receive.
    pub fn kind(&self) -> &'static str {
        if self.is_sharded { SHARDED } else { "message" }
    }
}

/// The front end that has this server's subscribers.
pub trait Subscribers: Send + Sync {
    /// Whether Sentinel clients would mistake the message for this server's announcement of a failover.
    fn is_reserved(&self, message: Message<'_>) -> bool;
    /// The number of this server's subscribers that would receive a message.
    fn count(&self, message: Message<'_>) -> usize;
    /// Sends a message to this server's subscribers.
    fn deliver(&self, message: Message<'_>);
    /// Sends messages to the subscribers on all nodes. The future resolves when the reachable nodes have them.
    fn publish(&self, messages: &[Message<'_>]) -> BoxFuture<'static, ()>;
    /// Answers a call that begins with [`RELAYED`]. `None` if it cannot be decoded.
    fn answer(&self, call: &[u8]) -> Option<Vec<u8>>;
}
