//! The options and the results of a get, a put and a delete. They are public in the module `client`.

use std::time::Duration;

use bytes::Bytes;

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The sequence number of the write.
    pub version: u64,
    /// Expiry time in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

impl Entry {
    /// The value as a decimal 64-bit integer.
    pub(crate) fn integer(&self) -> Option<i64> {
        str::from_utf8(&self.value).ok()?.parse().ok()
    }
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Once the write survives power loss.
    Sync,
    /// Once the write survives a crash of the server process.
    Buffered,
}

impl Durability {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Buffered => "buffered",
        }
    }
}

/// How current a read must be. See [`Client::consistency`](crate::Client::consistency).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began.
    #[default]
    Linearizable,
    /// The same, if the nodes' clocks run at the same rate. The leader then need not ask a quorum.
    Lease,
    /// The read sees the node's own state, which may lack recent writes.
    Stale,
}

impl Consistency {
    /// The value of the query parameter `consistency`. The default level needs none.
    pub(crate) fn parameter(self) -> Option<String> {
        match self {
            Self::Linearizable => None,
            Self::Lease => Some("lease".into()),
            Self::Stale => Some("stale".into()),
        }
    }
}

/// A precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The key has this version.
    Version(u64),
}

/// Options of [`Client::put_with`](crate::Client::put_with).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// Time to live, counted from the write.
    pub ttl: Option<Duration>,
    /// Expiry time in Unix milliseconds. Mutually exclusive with `ttl`.
    pub expires_at_ms: Option<u64>,
    /// Precondition of the write.
    pub condition: Option<Condition>,
    /// Durability of the write. `None` uses the server's default.
    pub durability: Option<Durability>,
}

impl PutOptions {
    /// Sets the time to live.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the expiry time, in Unix milliseconds.
    #[must_use]
    pub fn with_expires_at_ms(mut self, expires_at_ms: u64) -> Self {
        self.expires_at_ms = Some(expires_at_ms);
        self
    }

    /// Sets the precondition.
    #[must_use]
    pub fn with_condition(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Sets the durability.
    #[must_use]
    pub fn with_durability(mut self, durability: Durability) -> Self {
        self.durability = Some(durability);
        self
    }
}

/// Options of [`Client::delete_with`](crate::Client::delete_with).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Precondition of the delete. `Absent` is not meaningful here.
    pub condition: Option<Condition>,
    /// Durability of the delete. `None` uses the server's default.
    pub durability: Option<Durability>,
}

impl DeleteOptions {
    /// Sets the precondition.
    #[must_use]
    pub fn with_condition(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Sets the durability.
    #[must_use]
    pub fn with_durability(mut self, durability: Durability) -> Self {
        self.durability = Some(durability);
        self
    }
}

/// An acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// The new version of the key.
    pub version: u64,
    /// The durability that the server guaranteed.
    pub durability: Durability,
}

pub(crate) fn durability_of(name: &str) -> Option<Durability> {
    [Durability::Sync, Durability::Buffered]
        .into_iter()
        .find(|d| d.name() == name)
}
