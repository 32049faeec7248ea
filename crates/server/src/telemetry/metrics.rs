//! Prometheus metrics and the `/metrics` page.
//!
//! Requests of every protocol are counted when they end. Engine metrics are collected on each scrape. Names share one
//! prefix and use base units. Labels have low cardinality: never a key or a namespace.

use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::status::{MemberState, TaskState, TaskStatus};
use firn_engine::Stats;
use firn_peer::Tls;
use firn_service::Core;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::backup::Backups;
use crate::cluster::Cluster;
use crate::disconnects::DisconnectMonitor;
use crate::task_health::TaskHealth;
use crate::telemetry::data_disk::DataDisk;
use crate::telemetry::health;
use crate::telemetry::history::History;
use crate::telemetry::log_quota::LogQuota;
use crate::telemetry::metrics::certificates::CertificateCollector;
use crate::telemetry::metrics::reclaim::ReclaimCollector;
use crate::telemetry::metrics::shards::{ShardCollector, with_shard_label};
use crate::telemetry::migrations::{MigrationCollector, Migrations};

mod cache;
mod certificates;
mod precedence;
mod reclaim;
mod shards;
mod tables;
mod work_queue;

/// Labels of the request counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    proto: &'static str,
    op: &'static str,
    code: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OpLabels {
    proto: &'static str,
    op: &'static str,
}

/// The counters of the server.
#[derive(Debug)]
pub struct Metrics {
    core: Core,
    registry: Registry,
    /// Process metrics, under the standard unprefixed names.
    process: Registry,
    requests: Family<RequestLabels, Counter>,
    durations: Family<OpLabels, Histogram, fn() -> Histogram>,
    /// Cache of the label sets used so far, searched without hashing.
    label_cache: RwLock<Vec<(RequestLabels, Counter, Histogram)>>,
    /// Requests that are being served.
    pub in_flight: Gauge,
    /// Open connections.
    pub connections: Gauge,
    /// Connections that were refused because there were too many.
    pub refused_connections: Counter,
    /// Connections for which `accept` failed.
    pub failed_accepts: Counter,
    failed_handshakes: Counter,
    /// Pub/sub messages that another node may have missed.
    pub dropped_messages: Counter,
    /// How far back a watch can resume.
    pub(crate) resumable_seconds: Gauge,
    /// Recent history for the console.
    pub history: Arc<History>,
    pub(crate) slow_warnings: LogQuota,
    /// The backup task, if backups are configured.
    pub backups: Option<Arc<Backups>>,
    /// The registry of background tasks.
    pub tasks: Arc<TaskHealth>,
    pub(crate) disk: DataDisk,
    /// What could still be written at the last sample. The status must not wait for the disk.
    pub(crate) writable_bytes: parking_lot::Mutex<Option<u64>>,
    pub(crate) migrations: Arc<Migrations>,
    /// The registry of open client connections, which cancels the requests of clients that have disconnected.
    pub(crate) disconnects: Arc<DisconnectMonitor>,
}

const BUCKETS: [f64; 17] = [
    50e-6, 100e-6, 250e-6, 500e-6, 1e-3, 2.5e-3, 5e-3, 10e-3, 25e-3, 50e-3, 0.1, 0.25, 0.5, 1.0,
    2.5, 5.0, 10.0,
];

fn histogram() -> Histogram {
    Histogram::new(BUCKETS)
}

impl Metrics {
    /// Creates the metrics, with collectors for the engine and, if given, the node and backups.
    pub(crate) fn new(
        core: Core,
        cluster: Option<Arc<Cluster>>,
        backups: Option<Arc<Backups>>,
        tasks: Arc<TaskHealth>,
        disk: DataDisk,
        client_tls: Option<Arc<Tls>>,
    ) -> Arc<Self> {
        let mut registry = Registry::with_prefix("firn");
        register_starting(&mut registry, false);
        registry.register_collector(Box::new(CertificateCollector {
            client_tls,
            cluster: cluster.clone(),
        }));
        let requests = Family::default();
        let durations: Family<_, _, fn() -> Histogram> = Family::new_with_constructor(histogram);
        let in_flight = Gauge::default();
        let connections = Gauge::default();
        let refused_connections = Counter::default();
        registry.register("requests", "Requests by outcome", requests.clone());
        let help =
            "Request processing time, excluding waits for the client and waits that it asked for";
        registry.register_with_unit("request_duration", help, Unit::Seconds, durations.clone());
        registry.register(
            "requests_in_flight",
            "Requests being served",
            in_flight.clone(),
        );
        registry.register("connections", "Open connections", connections.clone());
        let help = "Connections refused because there were too many";
        registry.register("connections_refused", help, refused_connections.clone());
        let failed_accepts = Counter::default();
        let help =
            "Connections that could not be accepted, for example because too many files are open";
        registry.register("connections_failed", help, failed_accepts.clone());
        let failed_handshakes = Counter::default();
        let help = "Connections that failed the TLS handshake, or sent plaintext to a TLS port";
        registry.register("handshakes_failed", help, failed_handshakes.clone());
        let dropped_messages = Counter::default();
        let help = "Pub/sub messages that an unreachable or stalled node may have missed, once for each such node";
        registry.register("pubsub_dropped_messages", help, dropped_messages.clone());
        let help = "Log lines dropped because the log output failed or was too slow";
        registry.register(
            "log_lines_lost",
            help,
            crate::telemetry::logging::dropped_lines(),
        );
        let resumable_seconds = Gauge::default();
        let help = "How long ago a consumer may have stopped and can still resume, counted from the server's start";
        registry.register("watch_resumable_seconds", help, resumable_seconds.clone());
        let history = Arc::new(History::new(core.store().shared_clock()));
        registry.register_collector(Box::new(EngineCollector {
            core: core.clone(),
            cluster,
            disk: disk.clone(),
        }));
        registry.register_collector(Box::new(ShardCollector(core.clone())));
        registry.register_collector(Box::new(ReclaimCollector(core.clone())));
        registry.register_collector(Box::new(TaskCollector(Arc::clone(&tasks))));
        let migrations = Migrations::new(core.clone());
        registry.register_collector(Box::new(MigrationCollector(Arc::clone(&migrations))));
        if let Some(backups) = &backups {
            registry.register_collector(Box::new(BackupCollector(Arc::clone(backups))));
        }
        let mut process = Registry::default();
        process.register_collector(Box::new(ProcessCollector));
        Arc::new(Self {
            core,
            registry,
            process,
            requests,
            durations,
            label_cache: RwLock::default(),
            in_flight,
            connections,
            refused_connections,
            failed_accepts,
            failed_handshakes,
            dropped_messages,
            resumable_seconds,
            history,
            slow_warnings: LogQuota::default(),
            backups,
            tasks,
            disk,
            writable_bytes: parking_lot::Mutex::default(),
            migrations,
            disconnects: Arc::default(),
        })
    }

    /// Counts a connection whose TLS handshake failed.
    pub fn handshake_failed(&self, error: &std::io::Error) {
        self.failed_handshakes.inc();
        tracing::debug!(%error, "TLS handshake failed");
    }

    /// Counts a request that ended. `code` is `ok` or the name of an error code.
    pub fn request(
        &self,
        proto: &'static str,
        op: &'static str,
        code: &'static str,
        elapsed: Duration,
    ) {
        // `not_found` and `lock_busy` are normal answers, so they do not count as failures.
        let is_ok = code == "ok" || code == Code::NotFound.name() || code == Code::LockBusy.name();
        self.history.record(is_ok.into(), (!is_ok).into(), elapsed);
        let labels = RequestLabels { proto, op, code };
        let seconds = elapsed.as_secs_f64();
        {
            let label_cache = self
                .label_cache
                .read()
                .unwrap_or_else(PoisonError::into_inner);
            if let Some((_, count, duration)) = label_cache.iter().find(|row| row.0 == labels) {
                count.inc();
                duration.observe(seconds);
                return;
            }
        }
        let count = self.requests.get_or_create(&labels).clone();
        let duration = self
            .durations
            .get_or_create(&OpLabels { proto, op })
            .clone();
        count.inc();
        duration.observe(seconds);
        let mut label_cache = self
            .label_cache
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if label_cache.iter().all(|row| row.0 != labels) {
            label_cache.push((labels, count, duration));
        }
    }

    /// Returns the request counter for these labels, for a front end that counts requests in bulk.
    pub fn requests_of(
        &self,
        proto: &'static str,
        op: &'static str,
        code: &'static str,
    ) -> Counter {
        self.requests
            .get_or_create_owned(&RequestLabels { proto, op, code })
    }

    /// Returns the histogram of durations, in seconds, that goes with [`Metrics::requests_of`].
    pub fn durations_of(&self, proto: &'static str, op: &'static str) -> Histogram {
        self.durations.get_or_create_owned(&OpLabels { proto, op })
    }

    /// Returns the page in the Prometheus text format (0.0.4). Unlike OpenMetrics, it includes `_total` in a counter's
    /// metadata and has no `# UNIT` or `# EOF` lines.
    ///
    /// # Errors
    /// As for [`Metrics::page`].
    pub fn prometheus_page(&self) -> Result<String, fmt::Error> {
        Ok(to_prometheus(&self.page()?))
    }

    /// The page, in the OpenMetrics text format.
    ///
    /// # Errors
    /// Never fails in practice, because it writes to a string.
    pub fn page(&self) -> Result<String, fmt::Error> {
        let mut page = String::with_capacity(16 << 10);
        text::encode_registry(&mut page, &self.process)?;
        text::encode(&mut page, &self.registry)?;
        match self.core.shards().members.shard_identity() {
            Some(identity) => with_shard_label(&page, identity.shard),
            None => Ok(page),
        }
    }
}

fn register_starting(registry: &mut Registry, is_starting: bool) {
    let help = "1 while the server recovers its data or waits to join a cluster";
    registry.register("starting", help, ConstGauge::new(i64::from(is_starting)));
}

/// Returns the page of a server that has not opened its store yet, in the Prometheus text format.
pub(crate) fn starting_page() -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(ProcessCollector));
    register_starting(registry.sub_registry_with_prefix("firn"), true);
    let mut page = String::new();
    text::encode(&mut page, &registry)?;
    Ok(to_prometheus(&page))
}

/// Converts an OpenMetrics page to the Prometheus text format.
pub(crate) fn to_prometheus(page: &str) -> String {
    let mut out = String::with_capacity(page.len());
    let mut help = None;
    for line in page.lines() {
        if line.starts_with("# HELP ") {
            // Held back until the TYPE line, which determines the name's suffix.
            help = Some(line);
            continue;
        }
        if line.starts_with("# UNIT ") || line == "# EOF" {
            continue;
        }
        let Some(described) = line.strip_prefix("# TYPE ") else {
            out.push_str(line);
            out.push('\n');
            continue;
        };
        let (name, kind) = described.split_once(' ').unwrap_or((described, "untyped"));
        let (suffix, kind) = match kind {
            "counter" => ("_total", kind),
            "info" => ("_info", "gauge"),
            "unknown" => ("", "untyped"),
            _ => ("", kind),
        };
        let text = help
            .take()
            .and_then(|h| h.strip_prefix("# HELP ")?.split_once(' '));
        if let Some((_, text)) = text {
            out.push_str(&format!("# HELP {name}{suffix} {text}\n"));
        }
        out.push_str(&format!("# TYPE {name}{suffix} {kind}\n"));
    }
    out
}

#[derive(Debug)]
struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(usage) = firn_io::system::process_stats() else {
            return Ok(());
        };
        let used = (usage.user + usage.system).as_secs_f64();
        let name = "process_cpu";
        let help = "User and system CPU time";
        to.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Counter)?
            .encode_counter::<NoLabels, _, u64>(&used, None)?;
        let name = "process_start_time";
        let help = "Start time of the process, in Unix time";
        to.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Gauge)?
            .encode_gauge(&usage.started)?;
        for (name, help, unit, value) in [
            (
                "process_resident_memory",
                "Resident memory size",
                Some(&Unit::Bytes),
                usage.resident_bytes,
            ),
            (
                "process_virtual_memory",
                "Virtual memory size",
                Some(&Unit::Bytes),
                usage.virtual_bytes,
            ),
            (
                "process_open_fds",
                "Open file descriptors",
                None,
                usage.open_files,
            ),
        ] {
            to.encode_descriptor(name, help, unit, MetricType::Gauge)?
                .encode_gauge(&value)?;
        }
        Ok(())
    }
}

#[derive(Debug)]
struct TaskCollector(Arc<TaskHealth>);

impl Collector for TaskCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let tasks = self.0.check();
        let labels = |task: &TaskStatus| [("task", task.name.clone())];
        let help = "Failed runs, hangs and panics of a background task";
        let mut metric = to.encode_descriptor("task_failures", help, None, MetricType::Counter)?;
        for task in &tasks {
            metric
                .encode_family(&labels(task))?
                .encode_counter::<NoLabels, _, u64>(&task.failures, None)?;
        }
        let help = "Time for which a background task has been failing, or 0";
        let mut metric =
            to.encode_descriptor("task_failing_seconds", help, None, MetricType::Gauge)?;
        for task in &tasks {
            let seconds = task.failing_ms.unwrap_or(0) as f64 / 1e3;
            metric
                .encode_family(&labels(task))?
                .encode_gauge(&seconds)?;
        }
        let help = "1 while a background task is over its time limit, or once it has panicked";
        let mut metric = to.encode_descriptor("task_stuck", help, None, MetricType::Gauge)?;
        for task in &tasks {
            let is_stuck = matches!(task.state, TaskState::Stuck | TaskState::Panicked);
            metric
                .encode_family(&labels(task))?
                .encode_gauge(&u64::from(is_stuck))?;
        }
        Ok(())
    }
}

/// Collects engine metrics on each scrape.
#[derive(Debug)]
struct EngineCollector {
    core: Core,
    cluster: Option<Arc<Cluster>>,
    disk: DataDisk,
}

type StatGetter = fn(&Stats) -> u64;

const COUNTERS: &[(&str, &str, StatGetter)] = &[
    ("writes", "Batches written", |s| s.counters.writes),
    ("write_ops", "Operations written", |s| s.counters.write_ops),
    ("write_bytes", "Bytes of keys and values written", |s| {
        s.counters.write_bytes
    }),
    ("wal_bytes", "Bytes appended to the WAL", |s| {
        s.counters.log_bytes
    }),
    ("reads", "Point reads", |s| s.counters.reads),
    ("read_hits", "Point reads that found the key", |s| {
        s.counters.read_hits
    }),
    ("scans", "Scans opened", |s| s.counters.scans),
    ("scan_entries", "Entries that scans returned", |s| {
        s.counters.scan_entries
    }),
    (
        "block_reads",
        "Reads of SSTables, from the page cache or the disk",
        |s| s.counters.block_reads,
    ),
    ("block_read_bytes", "Bytes read from SSTables", |s| {
        s.counters.block_read_bytes
    }),
    ("cache_hits", "Blocks found in the cache", |s| {
        s.counters.cache_hits
    }),
    ("cache_misses", "Blocks not found in the cache", |s| {
        s.counters.cache_misses
    }),
    ("filter_checks", "Filter lookups", |s| {
        s.counters.filter_checks
    }),
    (
        "filter_negatives",
        "Filter lookups that avoided a read",
        |s| s.counters.filter_negatives,
    ),
    (
        "filter_false_positives",
        "Filter lookups that were false positives",
        |s| s.counters.filter_false_positives,
    ),
    ("flushes", "Memtables flushed", |s| s.counters.flushes),
    ("flush_bytes", "Bytes that flushes wrote", |s| {
        s.counters.flush_bytes
    }),
    ("compactions", "Compactions run", |s| s.counters.compactions),
    (
        "compaction_read_bytes",
        "Bytes that compactions read",
        |s| s.counters.compaction_read_bytes,
    ),
    (
        "compaction_write_bytes",
        "Bytes that compactions wrote",
        |s| s.counters.compaction_write_bytes,
    ),
    (
        "compaction_dropped_entries",
        "Entries that compactions dropped",
        |s| s.counters.compaction_dropped_entries,
    ),
    (
        "background_failures",
        "Flushes and compactions that failed and were retried",
        |s| s.counters.background_failures,
    ),
    (
        "trivial_moves",
        "SSTables moved down without rewriting",
        |s| s.counters.trivial_moves,
    ),
    (
        "files_dropped",
        "SSTables dropped without being read because all their entries were obsolete",
        |s| s.counters.files_dropped,
    ),
    ("blob_write_bytes", "Bytes written to blob files", |s| {
        s.counters.blob_bytes_written
    }),
    (
        "blob_relocated_bytes",
        "Bytes moved between blob files",
        |s| s.counters.blob_bytes_relocated,
    ),
    ("expired_dropped", "Expired entries dropped", |s| {
        s.counters.expired_dropped
    }),
    ("watch_batches", "Batches delivered to watches", |s| {
        s.counters.watch_batches
    }),
    ("watch_events", "Changes delivered to watches", |s| {
        s.counters.watch_events
    }),
    ("watch_records", "Log records read for watches", |s| {
        s.counters.watch_records
    }),
    (
        "watch_too_old",
        "Watches that requested a version that is no longer retained",
        |s| s.counters.watch_too_old,
    ),
    ("corruptions", "Corruptions detected in stored data", |s| {
        s.counters.corruptions
    }),
    (
        "tables_refilled",
        "Corrupt SSTables repaired from other nodes",
        |s| s.counters.tables_refilled,
    ),
];

const GAUGES: &[(&str, &str, StatGetter)] = &[
    ("wal_segments", "Number of WAL segments", |s| s.log.segments),
    ("wal_size_bytes", "Size of the WAL", |s| s.log.disk_bytes),
    (
        "wal_unsynced_bytes",
        "Bytes of the WAL not yet fsynced",
        |s| s.log.unsynced_bytes,
    ),
    ("disk_bytes", "Bytes of SSTables and blob files", |s| {
        s.disk_bytes
    }),
    ("blob_files", "Blob files", |s| s.blob_files),
    ("blob_bytes", "Bytes of blob files", |s| s.blob_bytes),
    (
        "blob_garbage_bytes",
        "Bytes of overwritten and deleted values in blob files, partly estimated",
        |s| s.blob_garbage_bytes,
    ),
    (
        "compaction_debt_bytes",
        "Bytes of pending compaction work",
        |s| s.compaction_debt_bytes,
    ),
    (
        "memory_budget_bytes",
        "Memory that the engine may use",
        |s| s.memory.budget,
    ),
    ("watches", "Open watches", |s| s.watch.watches),
    (
        "watch_lag_versions",
        "Versions by which the slowest watch lags",
        |s| s.watch.lag,
    ),
    (
        "changefeed_kept_bytes",
        "Bytes of log kept for watches only",
        |s| s.watch.kept_bytes,
    ),
    ("snapshots", "Snapshots held", |s| s.snapshots),
    ("last_version", "The last sequence number", |s| {
        s.last_seqno.0
    }),
    (
        "disk_full",
        "1 while writes are refused because the disk is full",
        |s| u64::from(s.disk_full),
    ),
    (
        "log_poisoned",
        "1 once writes are refused because the WAL failed",
        |s| u64::from(s.poisoned.is_some()),
    ),
    (
        "background_error",
        "1 while an error blocks background work",
        |s| u64::from(s.background_error.is_some()),
    ),
];

#[derive(Debug)]
struct BackupCollector(Arc<Backups>);

impl Collector for BackupCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let status = self.0.status();
        let mut gauge = |name: &str, help: &str, value: f64| {
            to.encode_descriptor(name, help, None, MetricType::Gauge)?
                .encode_gauge(&value)
        };
        let help = "1 while this server uploads backups; in a cluster, the leader does";
        gauge("backup_sends", help, f64::from(u8::from(status.sends)))?;
        let help = "1 while backups are much further behind than the settings allow";
        gauge("backup_late", help, f64::from(u8::from(status.is_late)))?;
        if status.sends {
            let help = "Age of the oldest write that is not backed up";
            gauge("backup_lag_seconds", help, status.lag.as_secs_f64())?;
            let help = "Age of the newest file backup, or -1 if there is none";
            gauge(
                "backup_age_seconds",
                help,
                status.age.map_or(-1.0, |age| age.as_secs_f64()),
            )?;
        }
        let restore_point = self.0.restore_point();
        if let Some(point) = restore_point {
            let help =
                "Latest time to which the whole store can be restored, or 0 if there is none";
            let seconds = point.restorable_until_ms.unwrap_or(0) as f64 / 1e3;
            gauge("backup_restorable_until_timestamp_seconds", help, seconds)?;
        }
        let help = "1 while the store's restore point is much longer ago than the settings explain";
        let is_late = restore_point.is_some_and(|point| point.late);
        gauge(
            "backup_restore_point_late",
            help,
            f64::from(u8::from(is_late)),
        )?;
        if let Some(until_ms) = status.protected_until_ms {
            let help = "Time until which the bucket locks all objects of the newest file backup";
            let seconds = until_ms as f64 / 1e3;
            gauge("backup_protected_until_timestamp_seconds", help, seconds)?;
        }
        let help = "1 if the last test restore failed";
        gauge(
            "backup_rehearsal_failed",
            help,
            f64::from(u8::from(status.restore_test_failed)),
        )?;
        let mut counter = |name: &str, help: &str, value: u64| {
            to.encode_descriptor(name, help, None, MetricType::Counter)?
                .encode_counter::<NoLabels, _, u64>(&value, None)
        };
        counter(
            "backup_sent_bytes",
            "Bytes uploaded to the backup destination",
            status.sent_bytes,
        )?;
        counter("backup_failures", "Failed backup attempts", status.failures)
    }
}

/// Encodes the Raft metrics of a cluster node.
fn encode_raft(to: &mut DescriptorEncoder<'_>, cluster: &Cluster) -> fmt::Result {
    let status = cluster.describe();
    let counts = cluster.node().stats();
    let mut gauge = |name: &str, help: &str, value: u64| {
        to.encode_descriptor(name, help, None, MetricType::Gauge)?
            .encode_gauge(&value)
    };
    gauge("raft_node", "ID of this node", status.node)?;
    gauge("raft_term", "Current Raft term", status.term)?;
    let leader = status.leader.unwrap_or(0);
    gauge(
        "raft_leader",
        "ID of the leader, or 0 if none is known",
        leader,
    )?;
    let is_leader = u64::from(status.leader == Some(status.node));
    gauge("raft_is_leader", "1 on the leader", is_leader)?;
    let help = "1 while the node can serve reads: it has a leader with a quorum and is up to date";
    gauge("raft_ready", help, u64::from(status.trouble.is_none()))?;
    gauge(
        "raft_members",
        "Number of cluster members",
        status.members.len() as u64,
    )?;
    let health = cluster.health();
    let help = "Voters that may still fail before the cluster loses its quorum";
    gauge("raft_failures_tolerated", help, health.failures_tolerated)?;
    let differing = health.replicas.as_ref().map_or(0, |it| it.differing.len());
    let help = "Members whose contents differ from those of others";
    gauge("replicas_differing", help, differing as u64)?;
    let help = "Time since the replicas were last compared, or since the start; 0 if no comparison is expected";
    let unchecked_seconds = cluster.unchecked_ms().unwrap_or(0) / 1000;
    gauge("replica_check_age_seconds", help, unchecked_seconds)?;
    let help = "Format versions by which the cluster lags behind this build";
    let format_lag = firn_replica::formats::NEWEST.saturating_sub(status.level);
    gauge("format_version_lag", help, format_lag.into())?;
    let voters = health.members.iter().filter(|member| member.voter);
    let down = voters
        .filter(|member| member.state != MemberState::Live)
        .count();
    gauge(
        "raft_voters_down",
        "Voters that are suspect or dead",
        down as u64,
    )?;
    let index = |index: Option<u64>| index.unwrap_or(0);
    gauge(
        "raft_last_index",
        "Index of the last Raft log entry",
        index(status.last_index),
    )?;
    let help = "Index of the last entry known to be committed";
    gauge("raft_committed_index", help, index(status.committed_index))?;
    gauge(
        "raft_applied_index",
        "Index of the last entry applied to the state machine",
        index(status.applied_index),
    )?;
    gauge(
        "raft_proposals_waiting",
        "Queued proposals",
        counts.queued_writes,
    )?;
    gauge(
        "raft_proposals_waiting_bytes",
        "Bytes of queued proposals",
        counts.queued_bytes,
    )?;
    gauge(
        "raft_log_size_bytes",
        "Size of the Raft log",
        counts.log.disk_bytes,
    )?;
    let mut counter = |name: &str, help: &str, value: u64| {
        to.encode_descriptor(name, help, None, MetricType::Counter)?
            .encode_counter::<NoLabels, _, u64>(&value, None)
    };
    let changes = cluster.leader_changes();
    counter(
        "raft_leader_changes",
        "Leader changes observed by this node",
        changes,
    )?;
    counter(
        "raft_proposed_entries",
        "Entries with writes that this node proposed",
        counts.entries,
    )?;
    counter(
        "raft_proposed_writes",
        "Writes that this node proposed",
        counts.writes,
    )?;
    counter(
        "raft_forwarded_writes",
        "Writes forwarded to the leader",
        counts.forwarded,
    )?;
    let help = "Bytes appended to the Raft log";
    counter("raft_log_bytes", help, counts.log.appended_bytes)?;
    for (name, help, value) in cluster.network().counters() {
        counter(name, help, value)?;
    }
    let seconds = counts.log.sync_micros as f64 / 1e6;
    let help = "Duration of Raft log fsyncs";
    let unit = Unit::Seconds;
    let mut metric = to.encode_descriptor(
        "raft_log_fsync_duration",
        help,
        Some(&unit),
        MetricType::Histogram,
    )?;
    let syncs = counts.log.syncs;
    metric.encode_histogram::<NoLabels>(seconds, syncs, &[(f64::INFINITY, syncs)], None)?;
    let help = "Raft role of this node";
    let mut metric = to.encode_descriptor("raft_role", help, None, MetricType::Gauge)?;
    for role in ["leader", "follower", "candidate", "learner", "stopped"] {
        let is = u64::from(status.role == role);
        metric.encode_family(&[("role", role)])?.encode_gauge(&is)?;
    }
    let help = "1 for the state that a member is in";
    let mut metric = to.encode_descriptor("raft_member_state", help, None, MetricType::Gauge)?;
    for member in &health.members {
        let described = status.members.iter().find(|it| it.node == member.node);
        for state in [MemberState::Live, MemberState::Suspect, MemberState::Dead] {
            let labels = [
                ("node", member.node.to_string()),
                (
                    "peer",
                    described.map(|it| it.peer.clone()).unwrap_or_default(),
                ),
                ("state", state.to_string()),
            ];
            metric
                .encode_family(&labels)?
                .encode_gauge(&u64::from(member.state == state))?;
        }
    }
    let help = "Age of the oldest acknowledged write that a standby may lack";
    let unit = Some(&Unit::Seconds);
    let mut metric = to.encode_descriptor("standby_lag", help, unit, MetricType::Gauge)?;
    for member in &health.members {
        if let Some(lag_ms) = member.standby_lag_ms {
            metric
                .encode_family(&[("node", member.node.to_string())])?
                .encode_gauge(&(lag_ms as f64 / 1e3))?;
        }
    }
    if is_leader == 1 {
        let help = "Log entries by which a node lags behind the leader";
        let mut metric = to.encode_descriptor("raft_lag_entries", help, None, MetricType::Gauge)?;
        for member in &status.members {
            // The lag is unknown for a node that has not responded since this node became leader.
            let Some(lag) = member.lag.filter(|_| member.node != status.node) else {
                continue;
            };
            let labels = [
                ("node", member.node.to_string()),
                ("peer", member.peer.clone()),
            ];
            metric.encode_family(&labels)?.encode_gauge(&lag)?;
        }
    }
    Ok(())
}

type NoLabels = [(&'static str, &'static str); 0];

impl Collector for EngineCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let mut stats = self.core.engine_stats();
        stats.counters.corruptions += self.core.verify_problems();
        for (name, help, read) in COUNTERS {
            let mut metric = to.encode_descriptor(name, help, None, MetricType::Counter)?;
            metric.encode_counter::<NoLabels, _, u64>(&read(&stats), None)?;
        }
        for (name, help, read) in GAUGES {
            to.encode_descriptor(name, help, None, MetricType::Gauge)?
                .encode_gauge(&read(&stats))?;
        }
        if let Some(space) = self.disk.space() {
            let help = "Free space on the disk of the data directory";
            to.encode_descriptor("disk_free_bytes", help, None, MetricType::Gauge)?
                .encode_gauge(&space.available)?;
            let help = "Size of the disk of the data directory";
            to.encode_descriptor("disk_capacity_bytes", help, None, MetricType::Gauge)?
                .encode_gauge(&space.total)?;
        }
        if let Some(bytes) = self.core.store().engine().writable_bytes() {
            let help =
                "Free space that writes may use, without the reserve for deletes and compactions";
            to.encode_descriptor("disk_writable_bytes", help, None, MetricType::Gauge)?
                .encode_gauge(&bytes)?;
        }
        let disk = health::disk(&self.core, self.cluster.as_deref());
        let help = "The longest recent wait of the log for its disk";
        to.encode_descriptor("disk_delay", help, Some(&Unit::Seconds), MetricType::Gauge)?
            .encode_gauge(&disk.delay.as_secs_f64())?;
        let help = "1 while the disk has stalled, or is far slower than those of the other nodes";
        to.encode_descriptor("disk_slow", help, None, MetricType::Gauge)?
            .encode_gauge(&u64::from(disk.problem().is_some()))?;
        let inflight = self.core.store().budget().used_bytes();
        let help = "Bytes of limits.inflight_bytes in use";
        to.encode_descriptor("request_body_bytes", help, None, MetricType::Gauge)?
            .encode_gauge(&inflight)?;
        let help = "Further RESP clients that can send or run a command of medium size without using that limit";
        to.encode_descriptor("free_allowances", help, None, MetricType::Gauge)?
            .encode_gauge(&(self.core.store().budget().free_allowances() as u64))?;
        let help = "Buffers of connections and replies of medium size, in a pool as large as limits.inflight_bytes";
        to.encode_descriptor("client_buffer_bytes", help, None, MetricType::Gauge)?
            .encode_gauge(&(self.core.store().budget().buffer_bytes() as u64))?;
        tables::encode(&mut to, self.core.store().budget().tables())?;

        work_queue::encode(&mut to, self.core.store().pool().queue_stats())?;
        precedence::encode(&mut to, self.core.precedence())?;

        let help = "Puts of this node's clients that wait for their keys to be free";
        to.encode_descriptor("waiting_puts", help, None, MetricType::Gauge)?
            .encode_gauge(&self.core.waiting_puts())?;

        let help = "Snapshots kept for further pages of ranges";
        to.encode_descriptor("range_snapshots", help, None, MetricType::Gauge)?
            .encode_gauge(&self.core.range_snapshots())?;

        let help = "Clients tracked by the rate limiter";
        to.encode_descriptor("rate_clients", help, None, MetricType::Gauge)?
            .encode_gauge(&self.core.rate_clients())?;

        // The engine keeps only sums and counts, so these histograms have a single bucket.
        let c = &stats.counters;
        let (mut stalls, mut stall_micros) = self.core.store().stalls();
        if let Some(cluster) = &self.cluster {
            // On a node, writes wait in the leader's queue and not in the engine.
            let node = cluster.node().stats();
            stalls += node.stalls;
            stall_micros += node.stall_micros;
        }
        for (name, help, micros, count) in [
            (
                "wal_fsync_duration",
                "Duration of WAL fsyncs",
                c.log_sync_micros,
                c.log_syncs,
            ),
            (
                "write_stall",
                "Time that writes waited for flushes, compactions or a slow log",
                c.write_stall_micros + stall_micros,
                stalls,
            ),
        ] {
            let seconds = micros as f64 / 1e6;
            let unit = Unit::Seconds;
            let mut metric =
                to.encode_descriptor(name, help, Some(&unit), MetricType::Histogram)?;
            metric.encode_histogram::<NoLabels>(seconds, count, &[(f64::INFINITY, count)], None)?;
        }
        let unit = Unit::Seconds;
        let help = "Longest WAL fsync so far";
        to.encode_descriptor(
            "wal_fsync_duration_max",
            help,
            Some(&unit),
            MetricType::Gauge,
        )?
        .encode_gauge(&(c.log_sync_max_micros as f64 / 1e6))?;

        let levels = [
            ("level_bytes", "Bytes of a level"),
            ("level_files", "SSTables of a level"),
        ];
        for (name, help) in levels {
            let mut metric = to.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for level in &stats.levels {
                let value = if name == "level_bytes" {
                    level.bytes
                } else {
                    level.files
                };
                let labels = [("level", level.level.to_string())];
                metric.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }
        let help = "Memory in use by part";
        let mut metric = to.encode_descriptor("memory_bytes", help, None, MetricType::Gauge)?;
        let memory = &stats.memory;
        for (part, bytes) in [
            ("memtables", memory.memtables),
            ("block_cache", memory.block_cache),
            ("tables", memory.tables),
            ("changefeed", stats.watch.memory_bytes),
        ] {
            metric
                .encode_family(&[("part", part)])?
                .encode_gauge(&bytes)?;
        }
        cache::encode(&mut to, &self.core.store().engine().cache_stats())?;
        if let Some(cluster) = &self.cluster {
            encode_raft(&mut to, cluster)?;
        }
        let help = "The version of the server";
        to.encode_descriptor("build", help, None, MetricType::Info)?
            .encode_info(&[("version", env!("CARGO_PKG_VERSION"))])
    }
}
