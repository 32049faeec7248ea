//! The settings of a listener.

use std::time::Duration;

/// The settings of a listener. Each field names its key in the server's configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The port on which it listens.
    pub port: u16,
    /// `resp_mode`
    pub mode: RespMode,
    /// `notify_keyspace_events`
    pub notify_keyspace_events: String,
    /// `sentinel_name`
    pub sentinel_name: String,
    /// `resp_replica_role`
    pub has_replica_role: bool,
    /// `resp_fallback_masters`
    pub has_fallback_masters: bool,
    /// `advertise_resp`
    pub advertised: Option<String>,
    /// `limits.connections`
    pub max_clients: u64,
    /// `limits.resp_idle_timeout`. Zero disables it.
    pub idle_timeout: Duration,
    /// `limits.write_timeout`
    pub write_timeout: Duration,
}

/// For a front end without a server, whose connections have no limits.
impl Default for Settings {
    fn default() -> Self {
        Self {
            port: 0,
            mode: RespMode::Auto,
            notify_keyspace_events: String::new(),
            sentinel_name: String::new(),
            has_replica_role: false,
            has_fallback_masters: false,
            advertised: None,
            max_clients: u64::MAX,
            idle_timeout: Duration::ZERO,
            write_timeout: Duration::MAX,
        }
    }
}

/// The kind of Redis that the RESP listener reports to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RespMode {
    /// Reports a standalone server, and also answers `CLUSTER`.
    Auto,
    /// Reports a standalone server, and refuses `CLUSTER`.
    Standalone,
    /// Reports a Redis Cluster.
    Cluster,
}

impl RespMode {
    /// Reads the value of the setting.
    pub fn parse(text: &str) -> Result<Self, String> {
        [Self::Auto, Self::Standalone, Self::Cluster]
            .into_iter()
            .find(|mode| mode.name() == text)
            .ok_or_else(|| format!("{text:?} is not one of auto, standalone, cluster"))
    }

    /// The value as the configuration writes it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Standalone => "standalone",
            Self::Cluster => "cluster",
        }
    }
}
