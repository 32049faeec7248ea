//! What is measured. A cell is one set-up with one request at one load.

use std::fmt;

/// The servers, and the way to them.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Setup {
    Direct,
    /// Direct, with the header `KV-Timeout`.
    Timeout,
    Tls,
    Follower,
    /// Through a shard that does not have the keys.
    Shard,
    /// With the requests of the client libraries.
    Haproxy,
    /// The same, through a haproxy that queues the excess itself, as the manual advises.
    Queue,
}

impl Setup {
    pub(crate) const ALL: [Self; 7] = [
        Self::Direct,
        Self::Timeout,
        Self::Tls,
        Self::Follower,
        Self::Shard,
        Self::Haproxy,
        Self::Queue,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Timeout => "timeout",
            Self::Tls => "tls",
            Self::Follower => "follower",
            Self::Shard => "shard",
            Self::Haproxy => "haproxy",
            Self::Queue => "queue",
        }
    }

    /// Its name in the results.
    pub(crate) fn system(self, build: &str) -> String {
        format!("{build} {}", self.name())
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Request {
    ShortRange,
    LongRange,
    Get,
    Put,
}

impl Request {
    pub(crate) const ALL: [Self; 4] = [Self::ShortRange, Self::LongRange, Self::Get, Self::Put];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::ShortRange => "range-1k",
            Self::LongRange => "range-10k",
            Self::Get => "get",
            Self::Put => "put",
        }
    }

    /// The name of a figure in the results. A plot takes the load from its beginning.
    pub(crate) fn workload(self, load: Load) -> String {
        format!("{load} {}", self.name())
    }

    pub(crate) fn loads(self) -> Vec<Load> {
        match self {
            Self::ShortRange | Self::LongRange => vec![Load::Times(1.0), Load::Times(3.0)],
            Self::Get | Self::Put => vec![Load::Pause, Load::Times(1.0), Load::Times(2.0)],
        }
    }

    pub(super) fn keys(self) -> u64 {
        match self {
            Self::ShortRange => 1_000,
            Self::LongRange => 10_000,
            Self::Get | Self::Put => 1,
        }
    }

    /// So many clients in a loop saturate the servers, and still get their replies in time.
    pub(super) fn saturating_clients(self) -> usize {
        match self {
            Self::ShortRange => 16,
            Self::LongRange => 8,
            Self::Get | Self::Put => 128,
        }
    }

    /// The servers' share of their CPU. It lets another CPU offer the highest load, even if each request connects.
    pub(super) fn cpu_percent(self) -> u64 {
        match self {
            Self::ShortRange => 40,
            Self::LongRange => 100,
            Self::Get | Self::Put => 15,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Load {
    /// A multiple of the capacity.
    Times(f64),
    /// Half of the capacity, during which a server is stopped for a while.
    Pause,
}

impl fmt::Display for Load {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Times(factor) => formatter.pad(&format!("{factor}x")),
            Self::Pause => formatter.pad("pause"),
        }
    }
}
