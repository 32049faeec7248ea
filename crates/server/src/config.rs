//! Server configuration. Flags override environment variables, which override the file.
//!
//! [`SETTINGS`] defines every setting: its TOML key (`limits.value_bytes`), variable (`FIRN_LIMITS_VALUE_BYTES`), flag
//! (`--limits-value-bytes`), default and help text. The command-line help and the documentation are generated from it.
//! An unknown key is an error that suggests the closest known key, so a typo never silently selects the default.
//!
//! Sizes are written `512MiB`, durations `30s`. A setting whose default depends on the machine is [`AUTO`] until
//! [`Config::fit`] gives it a value.

use std::path::PathBuf;
use std::time::Duration;

use firn_api::limits::Limits;
use firn_engine::{Compression, Durability};
use firn_peer::{ListenerTlsFiles, TlsFiles};
use firn_replica::{Member, Timing};
use firn_service::redis::DATABASES;

use crate::config::backup::{Backup, Restore};
use crate::config::listen::{DialectLimits, Listener, ListenerApi};
use crate::config::typed::zero_as_unlimited;

mod auto;
pub mod backup;
mod error;
pub mod listen;
mod load;
mod machine;
mod password;
pub mod redis_options;
mod settings;
mod typed;
mod validate;

pub use crate::config::error::ConfigError;
pub use crate::config::load::load;
pub use crate::config::machine::{Machine, MemoryLimit};
pub use crate::config::password::{PASSWORD_VARIABLE, Password};
pub use crate::config::settings::{SETTINGS, Setting};
pub use firn_resp::settings::RespMode;
pub use typed::{AUTO, ClusterId, expand_home, unquote_variable};

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Timeouts of a client connection.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Maximum idle time between requests.
    pub idle: Duration,
    /// Maximum time to receive a request's headers.
    pub header: Duration,
    /// Maximum time that writing a reply may make no progress.
    pub write: Duration,
}

/// The server's configuration. [`SETTINGS`] describes each value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Warnings about settings whose effect may surprise the operator.
    pub notes: Vec<String>,
    /// `data_dir`
    pub data_dir: PathBuf,
    /// The `data_dir` of the configuration file, if `FIRN_DATA_DIR` has replaced it with another directory.
    pub overridden_data_dir: Option<PathBuf>,
    /// `checkpoint_dir`; `None` means next to the data directory.
    pub checkpoint_dir: Option<PathBuf>,
    /// `http`: host and port.
    pub http: String,
    /// `http_dialect`
    pub http_dialect: ListenerApi,
    /// `legacy_apis`
    pub legacy_apis: bool,
    /// `dialect`: additional HTTP listeners.
    pub dialect: Vec<Listener>,
    /// `dialects.*`
    pub dialects: DialectLimits,
    /// `resp`: host and port; `None` disables RESP.
    pub resp: Option<String>,
    /// `resp_mode`
    pub resp_mode: RespMode,
    /// `notify_keyspace_events`
    pub notify_keyspace_events: String,
    /// `databases`
    pub databases: u64,
    /// `insecure`
    pub insecure: bool,
    /// `access_control`
    pub access_control: bool,
    /// `no_access_control`
    pub no_access_control: bool,
    /// `password_file`
    pub password_file: Option<PathBuf>,
    /// The value of [`PASSWORD_VARIABLE`]. It is no setting, so that it is neither printed nor passed as a flag.
    pub password: Option<Password>,
    /// `users_file`
    pub users_file: Option<PathBuf>,
    /// `cors_origins`
    pub cors_origins: Vec<String>,
    /// `metrics_open`
    pub metrics_open: bool,
    /// `no_scripts`
    pub no_scripts: bool,
    /// `dialect_user`
    pub dialect_user: Option<String>,
    /// `join_token_file`
    pub join_token_file: Option<PathBuf>,
    /// `tls_cert`
    pub tls_cert: Option<PathBuf>,
    /// `tls_key`
    pub tls_key: Option<PathBuf>,
    /// `tls_client_ca`
    pub tls_client_ca: Option<PathBuf>,
    /// `tls_ca`
    pub tls_ca: Option<PathBuf>,
    /// `no_tls`
    pub no_tls: bool,
    /// `peer_addr`: host and port; `None` for a standalone server.
    pub peer_addr: Option<String>,
    /// `init_cluster`
    pub init_cluster: bool,
    /// `join`: HTTP addresses of members.
    pub join: Vec<String>,
    /// `standby`
    pub standby: bool,
    /// `node_id`; 0 lets the cluster assign one.
    pub node_id: u64,
    /// `cluster_id`
    pub cluster_id: Option<ClusterId>,
    /// `advertise_peer`
    pub advertise_peer: Option<String>,
    /// `advertise_http`
    pub advertise_http: Option<String>,
    /// `advertise_resp`
    pub advertise_resp: Option<String>,
    /// `advertise_sentinel`
    pub advertise_sentinel: Option<String>,
    /// `sentinel_addr`: host and port; `None` disables the Sentinel listener.
    pub sentinel_addr: Option<String>,
    /// `sentinel_open`
    pub sentinel_open: bool,
    /// `sentinel_name`
    pub sentinel_name: String,
    /// `resp_replica_role`
    pub resp_replica_role: bool,
    /// `resp_fallback_masters`
    pub resp_fallback_masters: bool,
    /// `peer_cert`
    pub peer_cert: Option<PathBuf>,
    /// `peer_key`
    pub peer_key: Option<PathBuf>,
    /// `peer_ca`
    pub peer_ca: Option<PathBuf>,
    /// `peer_name`
    pub peer_name: Option<String>,
    /// `cluster.election_timeout`
    pub election_timeout: Duration,
    /// `cluster.request_timeout`
    pub request_timeout: Duration,
    /// `cluster.log_bytes`
    pub cluster_log_bytes: u64,
    /// `cluster.check_interval`
    pub cluster_check_interval: Duration,
    /// `cluster.check_rate`
    pub cluster_check_rate: u64,
    /// `shards.move_rate`, in bytes per second; 0 means no limit.
    pub move_rate: u64,
    /// `shards.largest_move`, in bytes.
    pub largest_move: u64,
    /// `shards.balance_difference`, in bytes.
    pub balance_difference: u64,
    /// `memory`, in bytes.
    pub memory_bytes: u64,
    /// `compression`
    pub compression: Compression,
    /// `threads.background`
    pub background_threads: u64,
    /// `threads.resp`
    pub resp_threads: u64,
    /// `threads.cluster`
    pub cluster_threads: u64,
    /// `durability`
    pub durability: Durability,
    /// `changefeed.bytes`
    pub changefeed_bytes: u64,
    /// `changefeed.age`
    pub changefeed_age: Option<Duration>,
    /// `backup.*`
    pub backup: Backup,
    /// `restore.*`
    pub restore: Restore,
    /// `drain_delay`
    pub drain_delay: Duration,
    /// `drain_timeout`
    pub drain_timeout: Duration,
    /// `log.format`
    pub log_format: LogFormat,
    /// `log.level`
    pub log_level: tracing::Level,
    /// `log.slow_request`
    pub slow_request: Duration,
    /// The `limits.*` settings that apply to requests.
    pub limits: Limits,
    /// `limits.store_bytes`; 0 means no limit.
    pub store_bytes: u64,
    /// `limits.write_delay`
    pub write_delay: Duration,
    /// `limits.connections`
    pub connections: u64,
    /// `limits.streams`
    pub streams: u64,
    /// `limits.header_bytes`
    pub header_bytes: u64,
    /// `limits.header_timeout`
    pub header_timeout: Duration,
    /// `limits.idle_timeout`
    pub idle_timeout: Duration,
    /// `limits.resp_idle_timeout`; zero means no limit.
    pub resp_idle_timeout: Duration,
    /// `limits.body_timeout`
    pub body_timeout: Duration,
    /// `limits.write_timeout`
    pub write_timeout: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            notes: Vec::new(),
            data_dir: "firn-data".into(),
            overridden_data_dir: None,
            checkpoint_dir: None,
            http: "127.0.0.1:8080".into(),
            http_dialect: ListenerApi::default(),
            legacy_apis: false,
            dialect: Vec::new(),
            dialects: DialectLimits::default(),
            resp: Some("127.0.0.1:6379".into()),
            resp_mode: RespMode::Auto,
            notify_keyspace_events: String::new(),
            databases: DATABASES as u64,
            insecure: false,
            access_control: false,
            no_access_control: false,
            password_file: None,
            password: None,
            users_file: None,
            cors_origins: Vec::new(),
            metrics_open: false,
            no_scripts: false,
            dialect_user: None,
            join_token_file: None,
            tls_cert: None,
            tls_key: None,
            tls_client_ca: None,
            tls_ca: None,
            no_tls: false,
            peer_addr: None,
            init_cluster: false,
            join: Vec::new(),
            standby: false,
            node_id: 0,
            cluster_id: None,
            advertise_peer: None,
            advertise_http: None,
            advertise_resp: None,
            advertise_sentinel: None,
            sentinel_addr: None,
            sentinel_open: false,
            sentinel_name: "mymaster".into(),
            resp_replica_role: false,
            resp_fallback_masters: false,
            peer_cert: None,
            peer_key: None,
            peer_ca: None,
            peer_name: None,
            election_timeout: Duration::from_millis(500),
            request_timeout: Duration::from_secs(10),
            cluster_log_bytes: 256 << 20,
            cluster_check_interval: Duration::from_secs(6 * 60 * 60),
            cluster_check_rate: 8 << 20,
            move_rate: 16 << 20,
            largest_move: 64 << 20,
            balance_difference: 256 << 20,
            memory_bytes: AUTO,
            compression: Compression::Lz4,
            background_threads: AUTO,
            resp_threads: AUTO,
            cluster_threads: AUTO,
            durability: Durability::Sync,
            changefeed_bytes: AUTO,
            changefeed_age: None,
            backup: Backup::default(),
            restore: Restore::default(),
            drain_delay: Duration::ZERO,
            drain_timeout: Duration::from_secs(20),
            log_format: LogFormat::Text,
            log_level: tracing::Level::INFO,
            slow_request: Duration::from_secs(1),
            limits: Limits {
                value_bytes: AUTO,
                body_bytes: AUTO,
                inflight_bytes: AUTO,
                watches: AUTO,
                waiters: AUTO,
                ..Limits::default()
            },
            store_bytes: 0,
            write_delay: Duration::from_secs(5),
            connections: AUTO,
            streams: 128,
            header_bytes: 256 << 10,
            header_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(300),
            resp_idle_timeout: Duration::ZERO,
            body_timeout: Duration::from_secs(30),
            write_timeout: Duration::from_secs(60),
        }
    }
}

impl Config {
    /// Returns the timeouts of an HTTP connection.
    pub(crate) fn timeouts(&self) -> Timeouts {
        Timeouts {
            idle: zero_as_unlimited(self.idle_timeout),
            header: zero_as_unlimited(self.header_timeout),
            write: zero_as_unlimited(self.write_timeout),
        }
    }

    /// Returns the maximum time that a request body may make no progress.
    pub(crate) fn effective_body_timeout(&self) -> Duration {
        zero_as_unlimited(self.body_timeout)
    }

    /// Whether the configuration gives the user `default` a password.
    pub(crate) fn has_password(&self) -> bool {
        self.password.is_some() || self.password_file.is_some()
    }

    /// Whether a server that requires a login generates a secret for the administrator. A configured password makes
    /// that unnecessary (unless `access_control` is set), because its user cannot be locked out.
    pub(crate) fn needs_admin_secret(&self) -> bool {
        self.access_control || !self.has_password()
    }

    /// Returns the directory for checkpoints.
    pub fn checkpoint_dir(&self) -> PathBuf {
        self.checkpoint_dir.clone().unwrap_or_else(|| {
            let mut name = self.data_dir.clone().into_os_string();
            name.push(".checkpoints");
            name.into()
        })
    }

    /// Returns the addresses that this node advertises: the `advertise_*` settings, or else the given listen addresses.
    pub fn member(&self, peer: &str, http: &str, resp: Option<&str>) -> Member {
        let advertised =
            |given: &Option<String>, bound: &str| given.clone().unwrap_or(bound.into());
        Member {
            address: advertised(&self.advertise_peer, peer),
            http: advertised(&self.advertise_http, http),
            resp: advertised(&self.advertise_resp, resp.unwrap_or_default()),
        }
    }

    /// Returns the certificate files for peer connections, if configured.
    pub fn peer_tls(&self) -> Option<TlsFiles> {
        Some(TlsFiles {
            cert: self.peer_cert.clone()?,
            key: self.peer_key.clone()?,
            ca: self.peer_ca.clone()?,
            server_name: self.peer_name.clone(),
        })
    }

    /// Returns the certificate files for client connections, if configured.
    pub fn client_tls(&self) -> Option<ListenerTlsFiles> {
        let authorities = [&self.tls_ca, &self.peer_ca].into_iter().flatten();
        let is_node = self.peer_addr.is_some();
        Some(ListenerTlsFiles {
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            client_ca: self.tls_client_ca.clone(),
            server_ca: is_node.then(|| authorities.cloned().collect()),
        })
    }

    /// How many of the threads in `threads.cluster` are dedicated to the connections between nodes.
    pub(crate) fn peer_threads(&self) -> usize {
        match self.cluster_threads {
            AUTO => 0,
            threads => threads.saturating_sub(1) as usize,
        }
    }

    /// Returns the Raft heartbeat interval and election timeouts.
    pub fn timing(&self) -> Timing {
        Timing {
            heartbeat: self.election_timeout / 8,
            election_min: self.election_timeout / 2,
            election_max: self.election_timeout,
        }
    }
}
