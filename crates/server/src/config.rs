//! Server configuration. Flags override environment variables, which override the file.
//!
//! [`SETTINGS`] defines every setting: its TOML key (`limits.value_bytes`), variable (`FIRN_LIMITS_VALUE_BYTES`), flag
//! (`--limits-value-bytes`), default and help text. The command-line help and the documentation are generated from it.
//! An unknown key is an error that suggests the closest known key, so a typo never silently selects the default.
//!
//! Sizes are written `512MiB`, durations `30s`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use firn_api::limits::{self, Limits};
use firn_api::{duration, size};
use firn_engine::Durability;
use firn_peer::{DoorFiles, TlsFiles};
use firn_replica::{Member, Timing};

use crate::config::backup::Backup;
use crate::config::listen::{Listen, Numbers, Speech};
use crate::config::typed::lasting;

pub mod backup;
pub mod listen;
mod typed;

pub use typed::{ClusterId, at_home, variable};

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
pub struct Pace {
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
    /// `checkpoint_dir`; `None` means next to the data directory.
    pub checkpoint_dir: Option<PathBuf>,
    /// `http`: host and port.
    pub http: String,
    /// `http_dialect`
    pub http_dialect: Speech,
    /// `dialect`: additional HTTP listeners.
    pub dialect: Vec<Listen>,
    /// `dialects.*`
    pub dialects: Numbers,
    /// `resp`: host and port; `None` disables RESP.
    pub resp: Option<String>,
    /// `insecure`
    pub insecure: bool,
    /// `access_control`
    pub access_control: bool,
    /// `no_access_control`
    pub no_access_control: bool,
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
    /// `memory`, in bytes.
    pub memory_bytes: u64,
    /// `durability`
    pub durability: Durability,
    /// `changefeed.bytes`
    pub changefeed_bytes: u64,
    /// `changefeed.age`
    pub changefeed_age: Duration,
    /// `backup.*`
    pub backup: Backup,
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

/// The definition of one setting.
pub struct Setting {
    /// The key in the file; a dot separates table and key.
    pub key: &'static str,
    /// The environment variable.
    pub env: &'static str,
    /// The flag.
    pub flag: &'static str,
    /// Placeholder for the value in help texts.
    pub metavar: &'static str,
    /// The default as a user would write it; empty if there is none.
    pub default: &'static str,
    /// The help text.
    pub help: &'static str,
    set: fn(&mut Config, &str) -> Result<(), String>,
    get: fn(&Config) -> String,
}

impl fmt::Debug for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setting")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

macro_rules! settings {
    ($($key:literal $env:literal $flag:literal $metavar:literal $default:literal $help:literal
       $($field:ident).+ $kind:ident;)*) => {
        /// Every setting.
        pub const SETTINGS: &[Setting] = &[$(Setting {
            key: $key, env: $env, flag: $flag, metavar: $metavar, default: $default, help: $help,
            set: |config, text| { config.$($field).+ = $kind::read(text)?; Ok(()) },
            get: |config| $kind::show(&config.$($field).+),
        },)*];
    };
}

settings! {
    "data_dir" "FIRN_DATA_DIR" "--data-dir" "DIR" "firn-data"
        "Data directory. It is created if it does not exist."
        data_dir path;
    "http" "FIRN_HTTP" "--http" "ADDR" "127.0.0.1:8080"
        "HTTP listen address. Port 0 picks a free port."
        http address;
    "http_dialect" "FIRN_HTTP_DIALECT" "--http-dialect" "NAME" "native"
        "API served at the http address: native, kv-json, put-read, v1-raw, query, kv-verbs or auto. Append \
         /NAMESPACE to select a dialect's namespace."
        http_dialect speech;
    "dialect" "FIRN_DIALECT" "--dialect" "NAME=ADDR" ""
        "Additional HTTP listener and its dialect, such as kv-json=127.0.0.1:8081 or \
         kv-json/shop=127.0.0.1:8081. Separate several with commas, or repeat the flag."
        dialect listeners;
    "resp" "FIRN_RESP" "--resp" "ADDR" "127.0.0.1:6379"
        "RESP (Redis protocol) listen address, or off. Port 0 picks a free port."
        resp address_or_off;
    "insecure" "FIRN_INSECURE" "--insecure" "BOOL" "false"
        "Permission to listen on non-loopback addresses without authentication."
        insecure boolean;
    "access_control" "FIRN_ACCESS_CONTROL" "--access-control" "BOOL" "false"
        "Mandatory authentication, even before any user exists. The password of the user admin is in the file \
         admin-secret in the data directory. Once users exist, authentication is always required."
        access_control boolean;
    "no_access_control" "FIRN_NO_ACCESS_CONTROL" "--no-access-control" "BOOL" "false"
        "Permission to listen on non-loopback addresses without access control. If users exist, authentication \
         is still required."
        no_access_control boolean;
    "users_file" "FIRN_USERS_FILE" "--users-file" "FILE" ""
        "TOML file of users and roles, for generated deployments. Stored users and roles are then ignored. \
         Reloaded on SIGHUP."
        users_file optional_path;
    "cors_origins" "FIRN_CORS_ORIGINS" "--cors-origins" "ORIGINS" ""
        "Comma-separated origins whose web pages may use the HTTP API (CORS), such as https://app.example.com, \
         or * for any. Authentication still applies."
        cors_origins origins;
    "metrics_open" "FIRN_METRICS_OPEN" "--metrics-open" "BOOL" "false"
        "Access to /metrics without credentials."
        metrics_open boolean;
    "no_scripts" "FIRN_NO_SCRIPTS" "--no-scripts" "BOOL" "false"
        "Switch that disables Lua scripts and functions. In a cluster, set it on every node."
        no_scripts boolean;
    "dialect_user" "FIRN_DIALECT_USER" "--dialect-user" "NAME" ""
        "User for requests without credentials on dialect listeners."
        dialect_user optional_text;
    "join_token_file" "FIRN_JOIN_TOKEN_FILE" "--join-token-file" "FILE" ""
        "File with a secret shared by all nodes. It lets a new node join a cluster that requires authentication."
        join_token_file optional_path;
    "tls_cert" "FIRN_TLS_CERT" "--tls-cert" "FILE" ""
        "Server certificate (PEM). Enables TLS on all client addresses. Reloaded on SIGHUP, with tls_key, \
         tls_client_ca and tls_ca."
        tls_cert optional_path;
    "tls_key" "FIRN_TLS_KEY" "--tls-key" "FILE" ""
        "Private key of tls_cert."
        tls_key optional_path;
    "tls_client_ca" "FIRN_TLS_CLIENT_CA" "--tls-client-ca" "FILE" ""
        "CA bundle (PEM) for authenticating clients by certificate. Client certificates are optional."
        tls_client_ca optional_path;
    "tls_ca" "FIRN_TLS_CA" "--tls-ca" "FILE" ""
        "CA bundle (PEM) for verifying the tls_cert of other nodes, in addition to peer_ca. If neither is set, \
         the system's CAs are used."
        tls_ca optional_path;
    "no_tls" "FIRN_NO_TLS" "--no-tls" "BOOL" "false"
        "Permission to serve remote clients without TLS. Connections between nodes still require peer_cert."
        no_tls boolean;
    "peer_addr" "FIRN_PEER_ADDR" "--peer-addr" "ADDR" ""
        "Listen address for the other nodes of the cluster. Without it the server is standalone."
        peer_addr optional_address;
    "init_cluster" "FIRN_INIT_CLUSTER" "--init-cluster" "BOOL" "false"
        "Cluster bootstrap: a data directory that is not a node yet becomes the first node of a new cluster \
         and keeps its data. With join, this happens only after all listed nodes report that they belong to no \
         cluster, and on only one of the nodes that wait for each other."
        init_cluster boolean;
    "join" "FIRN_JOIN" "--join" "ADDRS" ""
        "Comma-separated HTTP addresses of other nodes. A new node joins their cluster. An existing node uses \
         them to find peers whose addresses have changed."
        join addresses;
    "node_id" "FIRN_NODE_ID" "--node-id" "COUNT" "0"
        "Node ID that a new node requests. It must never have been used. 0 lets the cluster assign one."
        node_id count;
    "cluster_id" "FIRN_CLUSTER_ID" "--cluster-id" "ID" ""
        "Cluster ID (16 hexadecimal digits) for a new cluster. A data directory of another cluster is rejected."
        cluster_id cluster_name;
    "advertise_peer" "FIRN_ADVERTISE_PEER" "--advertise-peer" "ADDR" ""
        "Peer address to advertise. Default: peer_addr."
        advertise_peer optional_address;
    "advertise_http" "FIRN_ADVERTISE_HTTP" "--advertise-http" "ADDR" ""
        "HTTP address to advertise for clients and other nodes. Default: http."
        advertise_http optional_address;
    "advertise_resp" "FIRN_ADVERTISE_RESP" "--advertise-resp" "ADDR" ""
        "RESP address to advertise for clients. Default: resp."
        advertise_resp optional_address;
    "peer_cert" "FIRN_PEER_CERT" "--peer-cert" "FILE" ""
        "Certificate (PEM) that identifies this node to its peers. Without it, peer connections are limited to \
         loopback unless insecure is set. Reloaded on SIGHUP, with peer_key and peer_ca."
        peer_cert optional_path;
    "peer_key" "FIRN_PEER_KEY" "--peer-key" "FILE" ""
        "Private key of peer_cert."
        peer_key optional_path;
    "peer_ca" "FIRN_PEER_CA" "--peer-ca" "FILE" ""
        "CA bundle for verifying peer certificates, including this node's."
        peer_ca optional_path;
    "peer_name" "FIRN_PEER_NAME" "--peer-name" "NAME" ""
        "Name expected in peer certificates. Default: the host of the peer's address."
        peer_name optional_text;
    "memory" "FIRN_MEMORY" "--memory" "SIZE" "512MiB"
        "Total memory for memtables, caches, indexes and filters."
        memory_bytes bytes;
    "durability" "FIRN_DURABILITY" "--durability" "LEVEL" "sync"
        "Default durability of an acknowledged write: sync (survives power loss) or buffered (survives a \
         process crash)."
        durability durability_level;
    "checkpoint_dir" "FIRN_CHECKPOINT_DIR" "--checkpoint-dir" "DIR" ""
        "Directory for checkpoints. Default: data_dir with the suffix .checkpoints. On the same file system, \
         checkpoints use hard links."
        checkpoint_dir optional_path;
    "drain_timeout" "FIRN_DRAIN_TIMEOUT" "--drain-timeout" "DURATION" "20s"
        "Time that in-flight requests have to finish after SIGTERM."
        drain_timeout time;
    "drain_delay" "FIRN_DRAIN_DELAY" "--drain-delay" "DURATION" "0s"
        "Time after SIGTERM during which new connections are still accepted while /readyz fails. Set it to the \
         time that your load balancer needs to stop sending traffic."
        drain_delay time;
    "cluster.election_timeout" "FIRN_CLUSTER_ELECTION_TIMEOUT" "--cluster-election-timeout" "DURATION" "500ms"
        "Time without contact after which followers consider the leader failed. An election starts after a \
         further 50 % to 100 % of this time. Use the same value on all nodes, at least ten times the network \
         latency."
        election_timeout time;
    "cluster.request_timeout" "FIRN_CLUSTER_REQUEST_TIMEOUT" "--cluster-request-timeout" "DURATION" "10s"
        "Maximum time that a request waits for the cluster before it fails."
        request_timeout time;
    "cluster.log_bytes" "FIRN_CLUSTER_LOG_BYTES" "--cluster-log-bytes" "SIZE" "256MiB"
        "Size limit of the Raft log. Beyond it the node takes a snapshot and truncates the log."
        cluster_log_bytes bytes;
    "dialects.rate_requests" "FIRN_DIALECTS_RATE_REQUESTS" "--dialects-rate-requests" "COUNT" "10"
        "Requests allowed per connection and window in the kv-json dialect. 0 means no limit."
        dialects.rate_requests count;
    "dialects.rate_window" "FIRN_DIALECTS_RATE_WINDOW" "--dialects-rate-window" "DURATION" "5s"
        "Rate limit window of the kv-json dialect."
        dialects.rate_window time;
    "dialects.key_bytes" "FIRN_DIALECTS_KEY_BYTES" "--dialects-key-bytes" "SIZE" "1KiB"
        "Maximum key size in the v1-raw dialect."
        dialects.key_bytes bytes;
    "dialects.value_bytes" "FIRN_DIALECTS_VALUE_BYTES" "--dialects-value-bytes" "SIZE" "1KiB"
        "Maximum value size in the v1-raw dialect."
        dialects.value_bytes bytes;
    "changefeed.bytes" "FIRN_CHANGEFEED_BYTES" "--changefeed-bytes" "SIZE" "64MiB"
        "Size of the log retained so that watches can resume, beyond what recovery needs. 0 retains none. In a \
         cluster, changes are retained in memory, up to 1/16 of the memory setting."
        changefeed_bytes bytes;
    "changefeed.age" "FIRN_CHANGEFEED_AGE" "--changefeed-age" "DURATION" "10m"
        "Maximum age of the log retained for watches, within changefeed.bytes."
        changefeed_age time;
    "backup.to" "FIRN_BACKUP_TO" "--backup-to" "PLACE" ""
        "Destination for continuous backups: a directory, s3://bucket/path, gs://bucket/path or \
         az://container/path. Each store needs its own destination. All nodes of a cluster use the same one."
        backup.to optional_text;
    "backup.key_file" "FIRN_BACKUP_KEY_FILE" "--backup-key-file" "FILE" ""
        "File with a secret of at least 16 characters that encrypts backups. They cannot be restored without it."
        backup.key_file optional_path;
    "backup.lag" "FIRN_BACKUP_LAG" "--backup-lag" "DURATION" "10s"
        "Maximum backup lag (recovery point objective)."
        backup.lag time;
    "backup.every" "FIRN_BACKUP_EVERY" "--backup-every" "DURATION" "1d"
        "Interval between incremental uploads of data files. A restore starts from these files and replays \
         later writes."
        backup.every time;
    "backup.keep" "FIRN_BACKUP_KEEP" "--backup-keep" "DURATION" "30d"
        "Retention period for point-in-time restore. 0s means forever."
        backup.keep time;
    "backup.keep_count" "FIRN_BACKUP_KEEP_COUNT" "--backup-keep-count" "COUNT" "2"
        "Number of newest backups to retain regardless of age."
        backup.keep_count count;
    "backup.rate" "FIRN_BACKUP_RATE" "--backup-rate" "SIZE" "0B"
        "Upload rate limit for data files, in bytes per second. 0 means no limit. It does not delay the backup \
         of new writes."
        backup.rate bytes;
    "backup.log_bytes" "FIRN_BACKUP_LOG_BYTES" "--backup-log-bytes" "SIZE" "1GiB"
        "Size of the log retained while the backup destination is unreachable. Beyond it, all files are \
         compared again and point-in-time restore has a gap. A cluster uses changefeed.bytes instead."
        backup.log_bytes bytes;
    "backup.rehearse" "FIRN_BACKUP_REHEARSE" "--backup-rehearse" "DURATION" "0s"
        "Interval between test restores, which restore the newest backup next to the data directory, verify it \
         and delete it. 0s disables them."
        backup.rehearse time;
    "log.format" "FIRN_LOG_FORMAT" "--log-format" "FORMAT" "text"
        "Log format: text or json."
        log_format format;
    "log.level" "FIRN_LOG_LEVEL" "--log-level" "LEVEL" "info"
        "Log level: error, warn, info, debug or trace."
        log_level level;
    "log.slow_request" "FIRN_LOG_SLOW_REQUEST" "--log-slow-request" "DURATION" "1s"
        "Duration above which a request is logged as a warning."
        slow_request time;
    "limits.key_bytes" "FIRN_LIMITS_KEY_BYTES" "--limits-key-bytes" "SIZE" "64KiB"
        "Maximum key size, up to 64KiB."
        limits.key_bytes bytes;
    "limits.value_bytes" "FIRN_LIMITS_VALUE_BYTES" "--limits-value-bytes" "SIZE" "64MiB"
        "Maximum value size, up to 256MiB."
        limits.value_bytes bytes;
    "limits.body_bytes" "FIRN_LIMITS_BODY_BYTES" "--limits-body-bytes" "SIZE" "64MiB"
        "Maximum size of a batch or multi-get request body, and of a multi-get reply."
        limits.body_bytes bytes;
    "limits.batch_ops" "FIRN_LIMITS_BATCH_OPS" "--limits-batch-ops" "COUNT" "100000"
        "Maximum number of operations in a batch."
        limits.batch_ops count;
    "limits.mget_keys" "FIRN_LIMITS_MGET_KEYS" "--limits-mget-keys" "COUNT" "10000"
        "Maximum number of keys in a multi-get."
        limits.mget_keys count;
    "limits.page_entries" "FIRN_LIMITS_PAGE_ENTRIES" "--limits-page-entries" "COUNT" "10000"
        "Maximum number of entries in a page of a range scan."
        limits.page_entries count;
    "limits.page_bytes" "FIRN_LIMITS_PAGE_BYTES" "--limits-page-bytes" "SIZE" "16MiB"
        "Maximum size of the keys and values in a page of a range scan."
        limits.page_bytes bytes;
    "limits.inflight_bytes" "FIRN_LIMITS_INFLIGHT_BYTES" "--limits-inflight-bytes" "SIZE" "256MiB"
        "Memory limit for all in-flight request bodies and replies of 64KiB or more. Beyond it, requests are \
         rejected as overloaded."
        limits.inflight_bytes bytes;
    "limits.watches" "FIRN_LIMITS_WATCHES" "--limits-watches" "COUNT" "1000"
        "Maximum number of open watches. Further ones are rejected as overloaded."
        limits.watches count;
    "limits.write_delay" "FIRN_LIMITS_WRITE_DELAY" "--limits-write-delay" "DURATION" "5s"
        "Maximum time that a write stall may delay a write before it is rejected as overloaded."
        write_delay time;
    "limits.connections" "FIRN_LIMITS_CONNECTIONS" "--limits-connections" "COUNT" "20000"
        "Maximum number of open connections. Further ones get status 503 and are closed."
        connections count;
    "limits.streams" "FIRN_LIMITS_STREAMS" "--limits-streams" "COUNT" "128"
        "Maximum number of concurrent requests on one HTTP/2 connection. Further ones wait at the client."
        streams count;
    "limits.rate" "FIRN_LIMITS_RATE" "--limits-rate" "COUNT" "0"
        "Rate limit per client (an IP address, or an IPv6 /64), in requests per second. 0 means no limit. \
         Excess requests get status 429. Health checks and metrics are exempt."
        limits.rate count;
    "limits.rate_burst" "FIRN_LIMITS_RATE_BURST" "--limits-rate-burst" "COUNT" "0"
        "Burst size of the rate limit, in requests. 0 means the same as limits.rate."
        limits.rate_burst count;
    "limits.rate_clients" "FIRN_LIMITS_RATE_CLIENTS" "--limits-rate-clients" "COUNT" "65536"
        "Maximum number of clients that the rate limiter tracks. The least recently seen are evicted first."
        limits.rate_clients count;
    "limits.header_bytes" "FIRN_LIMITS_HEADER_BYTES" "--limits-header-bytes" "SIZE" "256KiB"
        "Maximum size of a request line and its headers. Larger requests get status 431."
        header_bytes bytes;
    "limits.header_timeout" "FIRN_LIMITS_HEADER_TIMEOUT" "--limits-header-timeout" "DURATION" "10s"
        "Timeout for receiving a request's headers, from the first byte. 0s means no limit."
        header_timeout time;
    "limits.idle_timeout" "FIRN_LIMITS_IDLE_TIMEOUT" "--limits-idle-timeout" "DURATION" "5m"
        "Maximum idle time of a connection between requests. 0s means no limit."
        idle_timeout time;
    "limits.resp_idle_timeout" "FIRN_LIMITS_RESP_IDLE_TIMEOUT" "--limits-resp-idle-timeout" "DURATION" "0s"
        "Maximum idle time of a RESP connection between commands. 0s means no limit, as in Redis."
        resp_idle_timeout time;
    "limits.body_timeout" "FIRN_LIMITS_BODY_TIMEOUT" "--limits-body-timeout" "DURATION" "30s"
        "Maximum time that receiving a request body may make no progress. 0s means no limit."
        body_timeout time;
    "limits.write_timeout" "FIRN_LIMITS_WRITE_TIMEOUT" "--limits-write-timeout" "DURATION" "1m"
        "Maximum time that sending a reply may make no progress. 0s means no limit."
        write_timeout time;
}

/// Defines a module per value type, with functions to parse and print it.
macro_rules! kinds {
    ($($name:ident $type:ty, $read:expr, $show:expr;)*) => {
        $(mod $name {
            #[allow(unused_imports, reason = "each kind uses some of them")]
            use super::{
                ClusterId, Duration, Durability, Listen, LogFormat, PathBuf, Speech, duration, size,
            };
            pub(super) fn read(text: &str) -> Result<$type, String> {
                let read: fn(&str) -> Result<$type, String> = $read;
                read(text)
            }
            pub(super) fn show(value: &$type) -> String {
                let show: fn(&$type) -> String = $show;
                show(value)
            }
        })*
    };
}

kinds! {
    path PathBuf,
        |text| if text.is_empty() { Err("a directory is required".into()) } else { Ok(text.into()) },
        |path| path.display().to_string();
    optional_path Option<PathBuf>,
        |text| Ok((!text.is_empty()).then(|| text.into())),
        |path| path.as_ref().map(|p| p.display().to_string()).unwrap_or_default();
    address String,
        |text| match text.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.into()),
            _ => Err(format!("{text:?} is not an address: write host:port, as 127.0.0.1:8080")),
        },
        String::clone;
    speech Speech, Speech::parse, Speech::to_string;
    listeners Vec<Listen>,
        |text| text
            .split(',')
            .map(str::trim)
            .filter(|one| !one.is_empty())
            .map(|one| {
                let Some((speech, address)) = one.rsplit_once('=') else {
                    return Err(format!("{one:?} is not a listener: write NAME=host:port"));
                };
                let (speech, address) = (Speech::parse(speech)?, super::address::read(address)?);
                Ok(Listen { speech, address })
            })
            .collect(),
        |list| list
            .iter()
            .map(|one| format!("{}={}", one.speech, one.address))
            .collect::<Vec<_>>()
            .join(",");
    address_or_off Option<String>,
        |text| match text.rsplit_once(':') {
            _ if text == "off" => Ok(None),
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                Ok(Some(text.into()))
            }
            _ => Err(format!(
                "{text:?} is neither off nor an address: write host:port, as 127.0.0.1:6379"
            )),
        },
        |address| address.clone().unwrap_or_else(|| "off".into());
    optional_address Option<String>,
        |text| match text {
            "" => Ok(None),
            text => super::address::read(text).map(Some),
        },
        |address| address.clone().unwrap_or_default();
    optional_text Option<String>,
        |text| Ok((!text.is_empty()).then(|| text.into())),
        |text| text.clone().unwrap_or_default();
    addresses Vec<String>,
        |text| text
            .split(',')
            .map(str::trim)
            .filter(|one| !one.is_empty())
            .map(super::address::read)
            .collect(),
        |list| list.join(",");
    origins Vec<String>,
        |text| text
            .split(',')
            .map(str::trim)
            .filter(|one| !one.is_empty())
            .map(|one| {
                let rest = one.strip_prefix("https://").or_else(|| one.strip_prefix("http://"));
                match rest {
                    _ if one == "*" => Ok(one.into()),
                    Some(host) if !host.is_empty() && !host.contains('/') => Ok(one.into()),
                    _ => Err(format!(
                        "{one:?} is not an origin: write scheme and host, as https://app.example.com, without a path"
                    )),
                }
            })
            .collect(),
        |list| list.join(",");
    cluster_name Option<ClusterId>,
        |text| match text {
            "" => Ok(None),
            text => ClusterId::parse(text)
                .map(Some)
                .ok_or_else(|| format!("{text:?} is not 16 hexadecimal digits")),
        },
        |id| id.map(|id| id.to_string()).unwrap_or_default();
    boolean bool,
        |text| match text {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(format!("{text:?} is neither true nor false")),
        },
        bool::to_string;
    bytes u64, size::parse, |bytes| size::print(*bytes);
    count u64,
        |text| text.parse().map_err(|_| format!("{text:?} is not a non-negative integer")),
        u64::to_string;
    time Duration, duration::parse, |time| duration::print(*time);
    durability_level Durability,
        |text| match text {
            "sync" => Ok(Durability::Sync),
            "buffered" => Ok(Durability::Buffered),
            _ => Err(format!("{text:?} is neither sync nor buffered")),
        },
        |level| match level { Durability::Sync => "sync".into(), Durability::Buffered => "buffered".into() };
    format LogFormat,
        |text| match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err(format!("{text:?} is neither text nor json")),
        },
        |format| match format { LogFormat::Text => "text".into(), LogFormat::Json => "json".into() };
    level tracing::Level,
        |text| text.parse().map_err(|_| format!("{text:?} is not one of error, warn, info, debug, trace")),
        |level| level.to_string().to_lowercase();
}

impl Default for Config {
    fn default() -> Self {
        Self {
            notes: Vec::new(),
            data_dir: "firn-data".into(),
            checkpoint_dir: None,
            http: "127.0.0.1:8080".into(),
            http_dialect: Speech::default(),
            dialect: Vec::new(),
            dialects: Numbers::default(),
            resp: Some("127.0.0.1:6379".into()),
            insecure: false,
            access_control: false,
            no_access_control: false,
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
            node_id: 0,
            cluster_id: None,
            advertise_peer: None,
            advertise_http: None,
            advertise_resp: None,
            peer_cert: None,
            peer_key: None,
            peer_ca: None,
            peer_name: None,
            election_timeout: Duration::from_millis(500),
            request_timeout: Duration::from_secs(10),
            cluster_log_bytes: 256 << 20,
            memory_bytes: 512 << 20,
            durability: Durability::Sync,
            changefeed_bytes: 64 << 20,
            changefeed_age: Duration::from_secs(600),
            backup: Backup::default(),
            drain_delay: Duration::ZERO,
            drain_timeout: Duration::from_secs(20),
            log_format: LogFormat::Text,
            log_level: tracing::Level::INFO,
            slow_request: Duration::from_secs(1),
            limits: Limits::default(),
            write_delay: Duration::from_secs(5),
            connections: 20_000,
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

/// An invalid setting and its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The file, variable or flag that contains the error.
    pub origin: String,
    /// Description of the error.
    pub detail: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.origin, self.detail)
    }
}

impl std::error::Error for ConfigError {}

fn refuse<T>(origin: impl Into<String>, detail: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError {
        origin: origin.into(),
        detail: detail.into(),
    })
}

/// Builds the configuration from a file, environment variables and flags.
///
/// `env` may hold any variables. Those that start with `FIRN_` are settings, except the command's own (such as
/// `FIRN_CONFIG` and `FIRN_CA`) and those that Kubernetes sets for services named `firn` or `firn-...`. `HOME` is used
/// to expand `~/` in paths. `flags` are pairs of [`Setting::key`] and the unparsed value.
///
/// # Errors
/// The first invalid setting.
pub fn load(
    file: Option<&Path>,
    env: impl IntoIterator<Item = (String, String)>,
    flags: &[(String, String)],
) -> Result<Config, ConfigError> {
    let mut config = Config::default();
    let mut of_file = Vec::new();
    if let Some(path) = file {
        #[allow(
            clippy::disallowed_methods,
            reason = "read once, before there is a store"
        )]
        let bytes = std::fs::read(path);
        let origin = path.display().to_string();
        let bytes = bytes.or_else(|e| refuse(&origin, e.to_string()))?;
        let text = firn_api::text::decode_saved(&bytes).or_else(|e| refuse(&origin, e))?;
        of_file = config.apply_toml(&origin, &text)?;
    }
    // Sorted, so that the error reported first is deterministic.
    let mut env: BTreeMap<_, _> = env.into_iter().collect();
    let home = env.remove("HOME");
    env.retain(|name, value| is_ours(name, value));
    for (name, value) in env {
        let value = variable(&value);
        let Some(setting) = SETTINGS.iter().find(|s| s.env == name) else {
            let near = nearest(&name, SETTINGS.iter().map(|s| s.env));
            return refuse(name, format!("no such setting{near}"));
        };
        let before = (setting.get)(&config);
        (setting.set)(&mut config, value).or_else(|e| refuse(setting.env, e))?;
        let (key, after) = (setting.key, (setting.get)(&config));
        if before != after && of_file.iter().any(|of_file| of_file == key) {
            let note = format!("{name} overrides {key} in the configuration file");
            config.notes.push(note);
        }
    }
    for (key, value) in flags {
        let Some(setting) = SETTINGS.iter().find(|s| s.key == key) else {
            let near = nearest(key, SETTINGS.iter().map(|s| s.key));
            return refuse(key.as_str(), format!("no such setting{near}"));
        };
        (setting.set)(&mut config, value).or_else(|e| refuse(setting.flag, e))?;
    }
    let optional = [
        &mut config.checkpoint_dir,
        &mut config.tls_cert,
        &mut config.tls_key,
        &mut config.tls_client_ca,
        &mut config.tls_ca,
        &mut config.peer_cert,
        &mut config.peer_key,
        &mut config.peer_ca,
        &mut config.users_file,
        &mut config.join_token_file,
        &mut config.backup.key_file,
    ];
    for path in optional.into_iter().flatten().chain([&mut config.data_dir]) {
        at_home(path, home.as_deref());
    }
    if let Some(to) = config.backup.to.as_mut().filter(|to| !to.contains("://")) {
        let mut path = PathBuf::from(&*to);
        at_home(&mut path, home.as_deref());
        *to = path.display().to_string();
    }
    config.validate()?;
    Ok(config)
}

/// Variables that the `firn` command reads and that are not server settings.
const COMMAND_VARIABLES: &[&str] = &[
    "FIRN_CONFIG",
    "FIRN_SERVER",
    "FIRN_CA",
    "FIRN_PASSWORD",
    "FIRN_TOKEN",
];

fn is_ours(name: &str, value: &str) -> bool {
    let is_of_another = COMMAND_VARIABLES.contains(&name) || typed::is_of_kubernetes(name, value);
    name.starts_with("FIRN_") && !is_of_another
}

impl Config {
    /// Applies the settings in a TOML file and returns their keys.
    fn apply_toml(&mut self, origin: &str, text: &str) -> Result<Vec<String>, ConfigError> {
        let table: toml::Table = text
            .parse()
            .or_else(|e: toml::de::Error| refuse(origin, e.to_string()))?;
        let (mut pairs, mut known) = (Vec::new(), Vec::new());
        flatten(&mut pairs, "", table).or_else(|e| refuse(origin, e))?;
        for (key, value) in pairs {
            let Some(setting) = SETTINGS.iter().find(|s| s.key == key) else {
                let above = key.rsplit_once('.').map(|(_, name)| name);
                if let Some(name) = above.filter(|name| SETTINGS.iter().any(|s| s.key == *name)) {
                    let detail = format!("{name} belongs above the first [section] of the file");
                    return refuse(origin, detail);
                }
                let near = nearest(&key, SETTINGS.iter().map(|s| s.key));
                return refuse(origin, format!("unknown key {key:?}{near}"));
            };
            (setting.set)(self, &value).or_else(|e| refuse(origin, format!("{key}: {e}")))?;
            known.push(key);
        }
        Ok(known)
    }

    /// Validates ranges and combinations of settings.
    ///
    /// # Errors
    /// The first value that is out of range or conflicts with another.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let limits = &self.limits;
        for (key, value, max) in [
            ("limits.key_bytes", limits.key_bytes, limits::MAX_KEY_BYTES),
            (
                "limits.value_bytes",
                limits.value_bytes,
                limits::MAX_VALUE_BYTES,
            ),
            (
                "limits.body_bytes",
                limits.body_bytes,
                limits::MAX_BATCH_BYTES,
            ),
        ] {
            if value > max {
                return refuse(
                    key,
                    format!("{} is more than {}", size::print(value), size::print(max)),
                );
            }
        }
        let largest = limits.value_bytes.max(limits.body_bytes);
        if limits.inflight_bytes < largest {
            let detail = format!(
                "{} is less than the largest body, {}",
                size::print(limits.inflight_bytes),
                size::print(largest)
            );
            return refuse("limits.inflight_bytes", detail);
        }
        for (key, value, min) in [
            ("memory", self.memory_bytes, 8 << 20),
            ("limits.header_bytes", self.header_bytes, 8 << 10),
            ("limits.connections", self.connections, 1),
            ("limits.streams", self.streams, 1),
            ("limits.page_entries", limits.page_entries, 1),
            ("limits.rate_clients", limits.rate_clients, 1),
            ("cluster.log_bytes", self.cluster_log_bytes, 1 << 20),
            ("backup.keep_count", self.backup.keep_count, 1),
        ] {
            if value < min {
                return refuse(key, format!("{value} is less than {min}"));
            }
        }
        for (key, is_given) in [
            ("init_cluster", self.init_cluster),
            ("join", !self.join.is_empty()),
            ("node_id", self.node_id != 0),
            ("cluster_id", self.cluster_id.is_some()),
            ("advertise_peer", self.advertise_peer.is_some()),
            ("advertise_http", self.advertise_http.is_some()),
            ("advertise_resp", self.advertise_resp.is_some()),
            ("peer_cert", self.peer_cert.is_some()),
            ("tls_ca", self.tls_ca.is_some()),
        ] {
            if is_given && self.peer_addr.is_none() {
                return refuse(key, "this cluster setting requires peer_addr");
            }
        }
        let files = [&self.peer_cert, &self.peer_key, &self.peer_ca];
        if files.iter().any(|file| file.is_some()) && files.iter().any(|file| file.is_none()) {
            let detail = "peer_cert, peer_key and peer_ca must be set together";
            return refuse("peer_cert", detail);
        }
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            return refuse("tls_cert", "tls_cert and tls_key must be set together");
        }
        for (key, file) in [
            ("tls_client_ca", &self.tls_client_ca),
            ("tls_ca", &self.tls_ca),
        ] {
            if file.is_some() && self.tls_cert.is_none() {
                return refuse(key, "this setting works only with tls_cert and tls_key");
            }
        }
        let (election, least) = (self.election_timeout, Duration::from_millis(100));
        if !(least..=Duration::from_secs(60)).contains(&election) {
            let detail = format!("{} is not between 100ms and 1m", duration::print(election));
            return refuse("cluster.election_timeout", detail);
        }
        if self.request_timeout < election {
            let detail = "must be at least cluster.election_timeout";
            return refuse("cluster.request_timeout", detail);
        }
        for (key, value, max) in [
            ("limits.streams", self.streams, 10_000),
            ("limits.header_bytes", self.header_bytes, 16 << 20),
            ("limits.rate", limits.rate, limits::MAX_RATE),
            ("limits.rate_burst", limits.rate_burst, limits::MAX_RATE),
            (
                "limits.rate_clients",
                limits.rate_clients,
                limits::MAX_RATE_CLIENTS,
            ),
        ] {
            if value > max {
                return refuse(key, format!("{value} is more than {max}"));
            }
        }
        Ok(())
    }

    /// Returns the timeouts of an HTTP connection.
    pub(crate) fn pace(&self) -> Pace {
        Pace {
            idle: lasting(self.idle_timeout),
            header: lasting(self.header_timeout),
            write: lasting(self.write_timeout),
        }
    }

    /// Returns the maximum time that a request body may make no progress.
    pub(crate) fn body_pace(&self) -> Duration {
        lasting(self.body_timeout)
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
        let told = |given: &Option<String>, bound: &str| given.clone().unwrap_or(bound.into());
        Member {
            address: told(&self.advertise_peer, peer),
            http: told(&self.advertise_http, http),
            resp: told(&self.advertise_resp, resp.unwrap_or_default()),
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
    pub fn door_tls(&self) -> Option<DoorFiles> {
        let authorities = [&self.tls_ca, &self.peer_ca].into_iter().flatten();
        let is_node = self.peer_addr.is_some();
        Some(DoorFiles {
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            client_ca: self.tls_client_ca.clone(),
            server_ca: is_node.then(|| authorities.cloned().collect()),
        })
    }

    /// Returns the Raft heartbeat interval and election timeouts.
    pub fn timing(&self) -> Timing {
        Timing {
            heartbeat: self.election_timeout / 8,
            election_min: self.election_timeout / 2,
            election_max: self.election_timeout,
        }
    }

    /// Formats the effective configuration as TOML that loads back to the same values.
    pub fn to_toml(&self) -> String {
        let mut page = String::new();
        let mut table = "";
        for setting in SETTINGS {
            let (section, name) = setting.key.split_once('.').unwrap_or(("", setting.key));
            if section != table {
                page.push_str(&format!("\n[{section}]\n"));
                table = section;
            }
            let value = (setting.get)(self);
            if value.is_empty() {
                continue;
            }
            let bare = matches!(setting.metavar, "BOOL" | "COUNT");
            page.push_str(&format!("{name} = "));
            if bare {
                page.push_str(&value);
            } else {
                // A JSON string is a TOML string.
                let mut quoted = Vec::new();
                firn_api::text::push_json_string(&mut quoted, &value);
                page.push_str(&String::from_utf8_lossy(&quoted));
            }
            page.push('\n');
        }
        page
    }
}

fn flatten(
    out: &mut Vec<(String, String)>,
    prefix: &str,
    table: toml::Table,
) -> Result<(), String> {
    for (key, value) in table {
        let key = if prefix.is_empty() {
            key
        } else {
            format!("{prefix}.{key}")
        };
        let text = match value {
            toml::Value::Table(inner) => {
                flatten(out, &key, inner)?;
                continue;
            }
            toml::Value::String(text) => text,
            toml::Value::Integer(number) => number.to_string(),
            toml::Value::Float(number) => number.to_string(),
            toml::Value::Boolean(flag) => flag.to_string(),
            toml::Value::Array(list)
                if list.iter().all(toml::Value::is_str) && !list.is_empty() =>
            {
                let texts: Vec<_> = list.iter().filter_map(toml::Value::as_str).collect();
                texts.join(",")
            }
            toml::Value::Datetime(_) | toml::Value::Array(_) => {
                return Err(format!(
                    "{key}: a string, a number or a boolean is required"
                ));
            }
        };
        out.push((key, text));
    }
    Ok(())
}

/// Returns a suggestion such as `; did you mean "memory"?`, or an empty string if no name is close: about one edit per
/// three characters, and at most four.
fn nearest<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> String {
    let best = known.map(|name| (distance(typed, name), name)).min();
    match best {
        Some((far, name)) if far <= name.len().min(typed.len()).div_ceil(3).min(4) => {
            format!("; did you mean {name:?}?")
        }
        _ => String::new(),
    }
}

/// Returns the Levenshtein distance between `a` and `b`.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let replaced = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "the test writes a configuration file"
    )]
    use super::*;

    fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
        list.iter()
            .map(|(a, b)| ((*a).into(), (*b).into()))
            .collect()
    }

    fn toml(text: &str) -> Result<Config, ConfigError> {
        let mut config = Config::default();
        config.apply_toml("firn.toml", text)?;
        config.validate()?;
        Ok(config)
    }

    #[test]
    fn the_table_is_consistent_and_shows_the_defaults() {
        for setting in SETTINGS {
            let name = setting.key.replace('.', "_");
            assert_eq!(setting.env, format!("FIRN_{}", name.to_uppercase()));
            assert_eq!(setting.flag, format!("--{}", name.replace('_', "-")));
            assert_eq!(
                (setting.get)(&Config::default()),
                setting.default,
                "{}",
                setting.key
            );
        }
    }

    #[test]
    fn flags_beat_variables_beat_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("firn.toml");
        std::fs::write(
            &path,
            "memory = \"1GiB\"\nhttp = \"127.0.0.1:1\"\ndata_dir = \"f\"\n",
        )
        .unwrap();
        let env = pairs(&[
            ("FIRN_HTTP", "127.0.0.1:2"),
            ("FIRN_DATA_DIR", "e"),
            ("PATH", "x"),
        ]);
        let config = load(Some(&path), env, &pairs(&[("data_dir", "a")])).unwrap();
        assert_eq!(config.memory_bytes, 1 << 30);
        assert_eq!(config.http, "127.0.0.1:2");
        assert_eq!(config.data_dir, Path::new("a"));
        assert_eq!(config.checkpoint_dir(), Path::new("a.checkpoints"));
    }

    #[test]
    fn a_variable_that_overrides_the_file_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("firn.toml");
        std::fs::write(&file, "data_dir = \"a\"\nmemory = \"1GiB\"\n").unwrap();
        let with = |env: &[(&str, &str)]| load(Some(&file), pairs(env), &[]).unwrap().notes;
        let notes = with(&[
            ("FIRN_DATA_DIR", "b"),
            ("FIRN_MEMORY", "1GiB"),
            ("FIRN_RESP", "off"),
        ]);
        assert_eq!(notes.len(), 1, "{notes:?}");
        assert!(notes[0].contains("FIRN_DATA_DIR"), "{notes:?}");
    }

    #[test]
    fn mistakes_are_named() {
        for (text, part) in [
            (
                "memroy = 1",
                "unknown key \"memroy\"; did you mean \"memory\"?",
            ),
            (
                "[limits]\nvalue_byte = 1",
                "did you mean \"limits.value_bytes\"?",
            ),
            ("memory = \"lots\"", "memory: \"lots\" is not a size"),
            ("memory = [1]", "memory: a string, a number"),
            ("http = \"8080\"", "is not an address"),
            ("memory = ", "line 1"),
            ("limits.key_bytes = \"1MiB\"", "1MiB is more than 64KiB"),
            ("limits.inflight_bytes = 1", "less than the largest body"),
            ("drain_timeout = \"soon\"", "is not a duration"),
            (
                "dialect = \"kv=1:2\"",
                "unknown dialect \"kv\"; expected one of: native, kv-json",
            ),
            ("dialect = \"kv-json\"", "is not a listener"),
            ("dialect = [\"000=1\"]", "is not an address"),
            (
                "tls_cert = \"a\"",
                "tls_cert and tls_key must be set together",
            ),
            ("tls_client_ca = \"a\"", "only with tls_cert"),
            (
                "http_dialect = \"native/x\"",
                "only a dialect has a namespace",
            ),
        ] {
            let error = toml(text).unwrap_err().to_string();
            assert!(error.contains(part), "{text}: {error}");
        }
        let error = load(None, pairs(&[("FIRN_MEMROY", "1")]), &[]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "FIRN_MEMROY: no such setting; did you mean \"FIRN_MEMORY\"?"
        );
        let error = load(None, [], &pairs(&[("insecure", "yes")])).unwrap_err();
        assert_eq!(
            error.to_string(),
            "--insecure: \"yes\" is neither true nor false"
        );
    }

    #[test]
    fn only_what_is_near_is_suggested() {
        for far in ["tls", "port", "host", "verbose", "replicas", "log.file"] {
            let error = toml(&format!("{far} = 1")).unwrap_err().to_string();
            assert!(!error.contains("did you mean"), "{error}");
        }
        for near in ["htpp", "memori", "log.levl", "limits.rates", "drain_timeot"] {
            let error = toml(&format!("{near} = 1")).unwrap_err().to_string();
            assert!(error.contains("did you mean"), "{error}");
        }
    }

    #[test]
    fn listeners_are_a_list_in_the_file_and_words_elsewhere() {
        let config = toml("dialect = [\"000=[::1]:1\", \"query/a=b:2\"]").unwrap();
        let env = pairs(&[("FIRN_DIALECT", "kv-json=[::1]:1, 003/a=b:2")]);
        assert_eq!(config, load(None, env, &[]).unwrap());
        assert_eq!(config.dialect[1].speech.to_string(), "query/a");
    }

    #[test]
    fn what_is_printed_is_read_back() {
        let config = Config {
            insecure: true,
            data_dir: "a \"b\"".into(),
            dialect: vec![Listen {
                speech: Speech::parse("001/shop").unwrap(),
                address: "127.0.0.1:1".into(),
            }],
            slow_request: Duration::from_millis(1500),
            ..Config::default()
        };
        assert_eq!(toml(&config.to_toml()), Ok(config));
    }
}
