//! The table of settings, and the functions that parse and print each value type.

use std::path::PathBuf;
use std::time::Duration;

use firn_api::{duration, size};
use firn_engine::{Compression, Durability};

use crate::config::backup::{self, OnPredecessor, ShardPosition};
use crate::config::listen::{Listener, ListenerApi};
use crate::config::typed::ClusterId;
use crate::config::{AUTO, Config, LogFormat, RespMode};

/// The definition of one setting.
#[derive(derive_more::Debug)]
#[debug("Setting({key:?})")]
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
    pub(super) set: fn(&mut Config, &str) -> Result<(), String>,
    pub(super) get: fn(&Config) -> String,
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
        http_dialect listener_api;
    "legacy_apis" "FIRN_LEGACY_APIS" "--legacy-apis" "BOOL" "false"
        "Serves the five legacy HTTP APIs beside the native one, on the paths that it does not use."
        legacy_apis boolean;
    "dialect" "FIRN_DIALECT" "--dialect" "NAME=ADDR" ""
        "Additional HTTP listener and its dialect, such as kv-json=127.0.0.1:8081 or \
         kv-json/shop=127.0.0.1:8081. Separate several with commas, or repeat the flag."
        dialect listeners;
    "resp" "FIRN_RESP" "--resp" "ADDR" "127.0.0.1:6379"
        "RESP (Redis protocol) listen address, or off. Port 0 picks a free port."
        resp address_or_off;
    "resp_mode" "FIRN_RESP_MODE" "--resp-mode" "MODE" "auto"
        "What Redis clients take the server for: standalone (CLUSTER commands fail), cluster (a Redis Cluster), or \
         auto (reports a standalone server, and also answers CLUSTER). Choose the kind of Redis that FirnDB replaces."
        resp_mode resp_mode;
    "notify_keyspace_events" "FIRN_NOTIFY_KEYSPACE_EVENTS" "--notify-keyspace-events" "FLAGS" ""
        "Keyspace notifications to send from the start, such as Ex, as in a redis.conf. CONFIG SET changes them until \
         all nodes have stopped. In a cluster, set it on every node."
        notify_keyspace_events event_flags;
    "databases" "FIRN_DATABASES" "--databases" "COUNT" "16"
        "Number of databases that Redis clients can select, up to 1024. In a cluster, set it on every node."
        databases count;
    "insecure" "FIRN_INSECURE" "--insecure" "BOOL" "false"
        "Allows listening on non-loopback addresses without TLS and without authentication."
        insecure boolean;
    "access_control" "FIRN_ACCESS_CONTROL" "--access-control" "BOOL" "false"
        "Requires authentication, even before any user exists. The password of the user admin is in the file \
         admin-secret in the data directory. Once users exist, authentication is always required."
        access_control boolean;
    "no_access_control" "FIRN_NO_ACCESS_CONTROL" "--no-access-control" "BOOL" "false"
        "Allows listening on non-loopback addresses without turning on access_control. If users exist, authentication \
         is still required."
        no_access_control boolean;
    "password_file" "FIRN_PASSWORD_FILE" "--password-file" "FILE" ""
        "File with a password that every client must send, like requirepass of Redis. It belongs to the user default, \
         who has all permissions, and lets nodes with the same password join. The variable FIRN_REQUIREPASS takes \
         the password itself."
        password_file optional_path;
    "users_file" "FIRN_USERS_FILE" "--users-file" "FILE" ""
        "TOML file of users and roles, for deployments that manage them as configuration. Stored users and roles are \
         then ignored. Reloaded when it changes."
        users_file optional_path;
    "cors_origins" "FIRN_CORS_ORIGINS" "--cors-origins" "ORIGINS" ""
        "Comma-separated origins whose web pages may use the HTTP API (CORS), such as https://app.example.com, \
         or * for any. Authentication still applies."
        cors_origins origins;
    "metrics_open" "FIRN_METRICS_OPEN" "--metrics-open" "BOOL" "false"
        "Allows reading /metrics without credentials."
        metrics_open boolean;
    "no_scripts" "FIRN_NO_SCRIPTS" "--no-scripts" "BOOL" "false"
        "Disables Lua scripts and functions. In a cluster, set it on every node."
        no_scripts boolean;
    "dialect_user" "FIRN_DIALECT_USER" "--dialect-user" "NAME" ""
        "User for requests without credentials on dialect listeners."
        dialect_user optional_text;
    "join_token_file" "FIRN_JOIN_TOKEN_FILE" "--join-token-file" "FILE" ""
        "File with a secret shared by all nodes. It lets a new node join a cluster that requires authentication."
        join_token_file optional_path;
    "tls_cert" "FIRN_TLS_CERT" "--tls-cert" "FILE" ""
        "Server certificate (PEM). Enables TLS on all client addresses. Reloaded when it changes, like tls_key, \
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
        "Allows serving remote clients without TLS. Connections between nodes still require peer_cert."
        no_tls boolean;
    "peer_addr" "FIRN_PEER_ADDR" "--peer-addr" "ADDR" ""
        "Listen address for the other nodes of the cluster. Without it the server is standalone."
        peer_addr optional_address;
    "init_cluster" "FIRN_INIT_CLUSTER" "--init-cluster" "BOOL" "false"
        "Bootstraps a new cluster with this server as its first node, keeping its data. Has no effect once the data \
         directory belongs to a cluster. With join, the server first waits until all listed nodes report that they \
         belong to no cluster. If several nodes list each other, only one of them bootstraps."
        init_cluster boolean;
    "join" "FIRN_JOIN" "--join" "ADDRS" ""
        "Comma-separated HTTP addresses of other nodes. A new node joins their cluster. An existing node uses \
         them to find peers whose addresses have changed."
        join addresses;
    "standby" "FIRN_STANDBY" "--standby" "BOOL" "false"
        "Joins as a member that does not vote, so that no write waits for it. It stays one until it is promoted, \
         removed or recovered."
        standby boolean;
    "node_id" "FIRN_NODE_ID" "--node-id" "ID" "0"
        "Node ID that a new node requests. It must never have been used. 0 lets the cluster assign one."
        node_id count;
    "cluster_id" "FIRN_CLUSTER_ID" "--cluster-id" "ID" ""
        "16 hexadecimal digits. The node belongs only to the cluster with this ID, or to one that was bootstrapped \
         with this value. Each new cluster gets an ID of its own."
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
    "sentinel_addr" "FIRN_SENTINEL_ADDR" "--sentinel-addr" "ADDR" ""
        "Listen address of a Redis Sentinel, such as 127.0.0.1:26379. It names the node to use, and serves no data."
        sentinel_addr optional_address;
    "advertise_sentinel" "FIRN_ADVERTISE_SENTINEL" "--advertise-sentinel" "ADDR" ""
        "Sentinel address to advertise for clients. Default: sentinel_addr."
        advertise_sentinel optional_address;
    "sentinel_open" "FIRN_SENTINEL_OPEN" "--sentinel-open" "BOOL" "false"
        "Allows queries at sentinel_addr without credentials, like a Redis Sentinel that has no password of its own."
        sentinel_open boolean;
    "sentinel_name" "FIRN_SENTINEL_NAME" "--sentinel-name" "NAME" "mymaster"
        "Master name that Redis Sentinel clients ask for. In a cluster, set the same name on every node."
        sentinel_name word;
    "resp_replica_role" "FIRN_RESP_REPLICA_ROLE" "--resp-replica-role" "BOOL" "false"
        "Makes a follower tell Redis clients that it is a replica, for Sentinel clients that read from replicas and \
         verify their role. It still accepts writes."
        resp_replica_role boolean;
    "resp_fallback_masters" "FIRN_RESP_FALLBACK_MASTERS" "--resp-fallback-masters" "BOOL" "false"
        "Lists the other nodes as masters in CLUSTER SLOTS, so that a phpredis RedisCluster survives the loss of its \
         node. A client that runs KEYS on every master then finds each key several times."
        resp_fallback_masters boolean;
    "peer_cert" "FIRN_PEER_CERT" "--peer-cert" "FILE" ""
        "Certificate (PEM) that identifies this node to its peers. Without it, peer connections are limited to \
         loopback unless insecure is set. Reloaded when it changes, like peer_key and peer_ca."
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
    "memory" "FIRN_MEMORY" "--memory" "SIZE" "auto"
        "Total memory for memtables, caches, indexes and filters. auto is 3/8 of the process's memory limit less \
         32MiB (96MiB on a cluster node), but at most 512MiB or a sixteenth of the limit, whichever is more. That \
         limit is the lowest of physical memory and the limits of the process's cgroups."
        memory_bytes bytes_or_auto;
    "compression" "FIRN_COMPRESSION" "--compression" "NAME" "lz4"
        "Compression of values of 4 KiB or more, and of cold data, the bottom level of each namespace: lz4, or zstd, \
         which takes less disk space and more CPU time. After a change, also back to the default, the server rewrites \
         that level in the background, so check the free disk space first. Large values that are stored already keep \
         their compression."
        compression compression;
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
    "threads.background" "FIRN_THREADS_BACKGROUND" "--threads-background" "COUNT" "auto"
        "Number of threads for flushes and compactions, at least 2. auto is one more than half of the available CPUs, \
         at most 16, and at most one for each 32MiB of memory."
        background_threads count_or_auto;
    "threads.resp" "FIRN_THREADS_RESP" "--threads-resp" "COUNT" "auto"
        "Number of threads that serve RESP connections. auto is half of the available CPUs, rounded up."
        resp_threads count_or_auto;
    "threads.cluster" "FIRN_THREADS_CLUSTER" "--threads-cluster" "COUNT" "auto"
        "Number of threads for Raft and the connections between nodes. With more than one, the others take over the \
         sockets and their TLS, and entries above 4KiB are applied beside them. auto is a quarter of the available \
         CPUs, at least 1 and at most 5."
        cluster_threads count_or_auto;
    "cluster.election_timeout" "FIRN_CLUSTER_ELECTION_TIMEOUT" "--cluster-election-timeout" "DURATION" "500ms"
        "Time without contact after which followers elect another leader. They usually need not wait for it if the \
         leader's process has died. Use the same value on all nodes, at least ten times the network latency."
        election_timeout time;
    "cluster.request_timeout" "FIRN_CLUSTER_REQUEST_TIMEOUT" "--cluster-request-timeout" "DURATION" "10s"
        "Maximum time that a request waits for the cluster before it fails."
        request_timeout time;
    "cluster.log_bytes" "FIRN_CLUSTER_LOG_BYTES" "--cluster-log-bytes" "SIZE" "256MiB"
        "Size limit of the Raft log. Beyond it the node takes a snapshot and truncates the log."
        cluster_log_bytes bytes;
    "cluster.check_interval" "FIRN_CLUSTER_CHECK_INTERVAL" "--cluster-check-interval" "DURATION" "6h"
        "Pause between two comparisons of the contents of all nodes. With 0s, only `firn cluster check` starts one."
        cluster_check_interval time;
    "cluster.check_rate" "FIRN_CLUSTER_CHECK_RATE" "--cluster-check-rate" "SIZE" "8MiB"
        "Bytes per second that each node reads for such a comparison. The leader's value applies."
        cluster_check_rate bytes;
    "shards.move_rate" "FIRN_SHARDS_MOVE_RATE" "--shards-move-rate" "SIZE" "16MiB"
        "Rate limit for moving a range from this shard to another, in bytes per second. 0 means no limit."
        move_rate bytes;
    "shards.largest_move" "FIRN_SHARDS_LARGEST_MOVE" "--shards-largest-move" "SIZE" "64MiB"
        "Size of the largest collection that a move takes from this shard while writes to it wait. A larger one is \
         copied while it takes writes, and the balancer leaves it alone."
        largest_move bytes;
    "shards.balance_difference" "FIRN_SHARDS_BALANCE_DIFFERENCE" "--shards-balance-difference" "SIZE" "256MiB"
        "The balancer moves ranges when the sizes of two shards differ by more than this and by more than 20 %. Give \
         all nodes the same value."
        balance_difference bytes;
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
    "changefeed.bytes" "FIRN_CHANGEFEED_BYTES" "--changefeed-bytes" "SIZE" "auto"
        "Size of the log retained so that watches can resume, beyond what recovery needs. 0 retains none. auto is \
         64MiB, and up to 5 % of the disk while the store is watched."
        changefeed_bytes bytes_or_auto;
    "changefeed.age" "FIRN_CHANGEFEED_AGE" "--changefeed-age" "DURATION" "auto"
        "Maximum age of the log retained for watches, within changefeed.bytes. auto is 10m, and 1h while the store \
         is watched."
        changefeed_age time_or_auto;
    "backup.to" "FIRN_BACKUP_TO" "--backup-to" "DESTINATION" ""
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
        "Size of the changes that a server, or each node of a cluster, retains on disk while the backup destination is \
         unreachable. Beyond it, point-in-time restore has a gap, and backups resume with a new incremental upload of \
         the data files."
        backup.log_bytes bytes;
    "backup.rehearse" "FIRN_BACKUP_REHEARSE" "--backup-rehearse" "DURATION" "0s"
        "Interval between test restores, which restore the newest backup next to the data directory, verify it \
         and delete it. 0s disables them."
        backup.rehearse time;
    "backup.predecessor" "FIRN_BACKUP_PREDECESSOR" "--backup-predecessor" "ACTION" "warn"
        "What to do if backup.to has the backups of an earlier store that this one does not continue, as after the \
         loss of all volumes: warn, ignore, or refuse to bootstrap an empty cluster. Only ignore lets restore.store be \
         restored a second time."
        backup.predecessor on_predecessor;
    "restore.store" "FIRN_RESTORE_STORE" "--restore-store" "ID" ""
        "Store whose backups a new cluster starts from, with its users. `firn backup list` shows the ID. It has no \
         effect on a node that has data or joins a cluster."
        restore.store optional_text;
    "restore.from" "FIRN_RESTORE_FROM" "--restore-from" "DESTINATION" ""
        "Where those backups are. Default: backup.to. Their key is backup.key_file."
        restore.from optional_text;
    "restore.at" "FIRN_RESTORE_AT" "--restore-at" "TIME" ""
        "Time to restore, such as 2026-12-20T14:05:00Z. Default: the latest."
        restore.at_ms point_in_time;
    "restore.allow_older" "FIRN_RESTORE_ALLOW_OLDER" "--restore-allow-older" "BOOL" "false"
        "Accepts a restore that leaves out backed-up writes, or does not reach restore.at."
        restore.allow_older boolean;
    "restore.clone" "FIRN_RESTORE_CLONE" "--restore-clone" "BOOL" "false"
        "Restores a clone, for a drill or for staging. It never contacts or fences the original, and uploads nothing \
         beside the original's backups."
        restore.is_clone boolean;
    "restore.shard" "FIRN_RESTORE_SHARD" "--restore-shard" "N/COUNT" "0/1"
        "Which shard this cluster restores, counted from 0, and how many clusters the new store has. All need the \
         same other restore settings and backup.to."
        restore.shard shard_position;
    "log.format" "FIRN_LOG_FORMAT" "--log-format" "FORMAT" "text"
        "Log format: text or json."
        log_format format;
    "log.level" "FIRN_LOG_LEVEL" "--log-level" "LEVEL" "info"
        "Log level: error, warn, info, debug or trace."
        log_level level;
    "log.slow_request" "FIRN_LOG_SLOW_REQUEST" "--log-slow-request" "DURATION" "1s"
        "Duration above which a request is logged as a warning. Beyond 100 in 10 s, the level is `debug`."
        slow_request time;
    "limits.store_bytes" "FIRN_LIMITS_STORE_BYTES" "--limits-store-bytes" "SIZE" "0B"
        "Size of this server's data, after compression, above which writes that add data are rejected. Nothing is \
         evicted. Redis clients see it as maxmemory. 0 means no limit."
        store_bytes bytes;
    "limits.key_bytes" "FIRN_LIMITS_KEY_BYTES" "--limits-key-bytes" "SIZE" "64KiB"
        "Maximum key size, up to 64KiB."
        limits.key_bytes bytes;
    "limits.value_bytes" "FIRN_LIMITS_VALUE_BYTES" "--limits-value-bytes" "SIZE" "auto"
        "Maximum value size, up to 256MiB. auto is 1/32 of the process's memory limit, at most 64MiB."
        limits.value_bytes bytes_or_auto;
    "limits.body_bytes" "FIRN_LIMITS_BODY_BYTES" "--limits-body-bytes" "SIZE" "auto"
        "Maximum size of a batch or multi-get request body, and of a multi-get reply. auto is 1/32 of the process's \
         memory limit, or limits.value_bytes if that is more, and at most 64MiB."
        limits.body_bytes bytes_or_auto;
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
    "limits.inflight_bytes" "FIRN_LIMITS_INFLIGHT_BYTES" "--limits-inflight-bytes" "SIZE" "auto"
        "Size of each of the four memory pools that serve clients. They hold requests and large replies, \
         large Redis commands, buffers, and tables such as subscriptions. \
         When the first is full, requests are rejected as overloaded. auto is about 1/8 of the \
         process's memory limit, at most 256MiB, and at least the largest body."
        limits.inflight_bytes bytes_or_auto;
    "limits.watches" "FIRN_LIMITS_WATCHES" "--limits-watches" "COUNT" "auto"
        "Maximum number of open watches. Further ones are rejected as overloaded. auto is one for each MiB in about \
         3/8 of the process's memory limit, at most 1000."
        limits.watches count_or_auto;
    "limits.waiters" "FIRN_LIMITS_WAITERS" "--limits-waiters" "COUNT" "auto"
        "Maximum number of puts that wait for a lock. Further ones are tried once. auto is a quarter of \
         limits.connections."
        limits.waiters count_or_auto;
    "limits.write_delay" "FIRN_LIMITS_WRITE_DELAY" "--limits-write-delay" "DURATION" "5s"
        "Maximum time that a write stall or a slow disk may delay writes before they are rejected as overloaded."
        write_delay time;
    "limits.connections" "FIRN_LIMITS_CONNECTIONS" "--limits-connections" "COUNT" "auto"
        "Maximum number of open connections. Further ones get status 503 and are closed. auto is one for each 64KiB of \
         the process's memory limit, at most 20000."
        connections count_or_auto;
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
                AUTO, ClusterId, Compression, Duration, Durability, Listener, LogFormat, PathBuf, ListenerApi, RespMode,
                OnPredecessor, ShardPosition, backup, duration, size,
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
    listener_api ListenerApi, ListenerApi::parse, ListenerApi::to_string;
    resp_mode RespMode, RespMode::parse, |mode| mode.name().into();
    on_predecessor OnPredecessor, OnPredecessor::parse, |value| value.name().into();
    shard_position ShardPosition, ShardPosition::parse, |at| format!("{}/{}", at.index, at.count);
    point_in_time Option<u64>, backup::parse_time, |ms| backup::print_time(*ms);
    listeners Vec<Listener>,
        |text| text
            .split(',')
            .map(str::trim)
            .filter(|one| !one.is_empty())
            .map(|one| {
                let Some((listener_api, address)) = one.rsplit_once('=') else {
                    return Err(format!("{one:?} is not a listener: write NAME=host:port"));
                };
                let (listener_api, address) = (ListenerApi::parse(listener_api)?, super::address::read(address)?);
                Ok(Listener { api: listener_api, address })
            })
            .collect(),
        |list| list
            .iter()
            .map(|one| format!("{}={}", one.api, one.address))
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
    event_flags String,
        |text| match text.chars().find(|flag| !"Ag$lshzxeKEtmdn".contains(*flag)) {
            Some(flag) => Err(format!("{flag:?} is no class of events: use letters of Ag$lshzxeKEtmdn, as in Ex")),
            None if !text.is_empty() && !text.contains(['K', 'E']) => {
                Err(format!("{text:?} would send nothing: add K or E, which choose the channels"))
            }
            None => Ok(text.into()),
        },
        String::clone;
    word String,
        |text| if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()) {
            Ok(text.into())
        } else {
            Err(format!("{text:?} is not a name: use printable ASCII without spaces"))
        },
        String::clone;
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
    bytes_or_auto u64,
        |text| if text == "auto" { Ok(AUTO) } else { size::parse(text) },
        |bytes| if *bytes == AUTO { "auto".into() } else { size::print(*bytes) };
    count_or_auto u64,
        |text| if text == "auto" { Ok(AUTO) } else { super::count::read(text) },
        |count| if *count == AUTO { "auto".into() } else { count.to_string() };
    compression Compression,
        |text| match text {
            "lz4" => Ok(Compression::Lz4),
            "zstd" => Ok(Compression::Zstd),
            _ => Err(format!("{text:?} is neither lz4 nor zstd")),
        },
        |compression| format!("{compression:?}").to_lowercase();
    time Duration, duration::parse, |time| duration::print(*time);
    time_or_auto Option<Duration>,
        |text| if text == "auto" { Ok(None) } else { duration::parse(text).map(Some) },
        |time| time.map_or("auto".into(), duration::print);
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
