//! Pub/sub messages.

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
        match self.is_sharded {
            true => SHARDED,
            false => "message",
        }
    }
}
