//! `INFO`, `TIME` and `LOLWUT`.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_service::redis::spec::REDIS_VERSION;

use crate::clients::Client;
use crate::commands::CommandResult;
use crate::commands::memory::{self, ratio};
use crate::parse::Args;
use crate::session::Session;
use crate::shared::Shared;
use crate::topology::info_replication;

type Section = fn(&Session, &mut String);

const SECTIONS: &[(&str, &str, Section)] = &[
    ("server", "Server", |s, page| info_server(&s.shared, page)),
    ("clients", "Clients", |s, page| {
        info_clients(&s.shared, page)
    }),
    ("memory", "Memory", |s, page| info_memory(&s.shared, page)),
    ("persistence", "Persistence", |s, page| {
        info_persistence(&s.shared, page);
        info_migrations(s, page);
    }),
    ("stats", "Stats", |s, page| info_stats(&s.shared, page)),
    ("replication", "Replication", info_replication),
    ("cpu", "CPU", |s, page| info_cpu(&s.shared, page)),
    ("modules", "Modules", |_, page| {
        super::modules::info_modules(page)
    }),
    ("commandstats", "Commandstats", |s, page| {
        info_commandstats(&s.shared, page)
    }),
    ("errorstats", "Errorstats", |s, page| {
        for (code, count) in s.shared.stats.total().error_codes {
            let _ = write!(page, "errorstat_{code}:count={count}\r\n");
        }
    }),
    ("latencystats", "Latencystats", |s, page| {
        info_latencystats(&s.shared, page)
    }),
    ("cluster", "Cluster", |s, page| {
        let is_cluster = u8::from(s.shared.role.is_cluster());
        let _ = write!(page, "cluster_enabled:{is_cluster}\r\n");
    }),
    ("keyspace", "Keyspace", info_keyspace),
];

fn uptime(shared: &Shared) -> Duration {
    shared
        .core
        .store()
        .clock()
        .monotonic()
        .saturating_sub(shared.started.0)
}

/// Appends `name:value` lines. Writing to a string cannot fail.
macro_rules! lines {
    ($page:expr, $($name:literal: $value:expr,)*) => {
        $(let _ = write!($page, concat!($name, ":{}\r\n"), $value);)*
    };
}

fn info_server(shared: &Shared, page: &mut String) {
    let up = uptime(shared).as_secs();
    lines! { page,
        "redis_version": REDIS_VERSION,
        "firn_version": env!("CARGO_PKG_VERSION"),
        "server_name": "firn",
        "redis_mode": shared.role.redis_mode(),
        "os": std::env::consts::OS,
        "arch_bits": usize::BITS,
        "multiplexing_api": "tokio",
        "process_id": std::process::id(),
        "run_id": shared.run_id,
        "tcp_port": shared.port,
        "server_time_usec": shared.core.store().clock().unix_ms() * 1_000,
        "uptime_in_seconds": up,
        "uptime_in_days": up / 86_400,
    }
}

fn info_clients(shared: &Shared, page: &mut String) {
    let clients = shared.clients.lock();
    let count = |is: fn(&Client) -> bool| clients.values().filter(|client| is(client)).count();
    let connected = clients.len();
    let subscribed = count(Client::is_subscribed);
    let paused = count(Client::is_paused_only);
    let watching = count(|client| client.watched_keys() > 0);
    drop(clients);
    lines! { page,
        "connected_clients": connected,
        "maxclients": shared.max_clients,
        "blocked_clients": shared.core.redis().waiting_clients() + paused,
        "tracking_clients": shared.trackers.client_count(),
        "pubsub_clients": subscribed,
        "watching_clients": watching,
    }
}

fn info_memory(shared: &Shared, page: &mut String) {
    let memory = memory::measure(shared);
    let used = memory.used;
    let peak = memory.peak;
    let max = shared
        .core
        .kv()
        .maxmemory()
        .bytes()
        .unwrap_or(memory.budget);
    lines! { page,
        "used_memory": used,
        "used_memory_human": human(used),
        "used_memory_peak": peak,
        "used_memory_peak_human": human(peak),
        "used_memory_peak_perc": format_args!("{:.2}%", 100.0 * ratio(used, peak)),
        "used_memory_overhead": used - memory.dataset,
        "used_memory_dataset": memory.dataset,
        "maxmemory": max,
        "maxmemory_human": human(max),
        "maxmemory_policy": "noeviction",
        "number_of_cached_scripts": shared.core.redis().scripts().len(),
    }
    if let Some(rss) = shared
        .telemetry
        .process_usage()
        .map(|process| process.resident_bytes)
    {
        lines! { page,
            "used_memory_rss": rss,
            "used_memory_rss_human": human(rss),
            "mem_fragmentation_bytes": rss.saturating_sub(used),
            "mem_fragmentation_ratio": format_args!("{:.2}", ratio(rss, used)),
        }
    }
}

fn human(bytes: u64) -> String {
    match bytes.checked_ilog2().unwrap_or(0).min(49) / 10 {
        0 => format!("{bytes}B"),
        power => {
            let unit = ["K", "M", "G", "T"][power as usize - 1];
            format!("{:.2}{unit}", ratio(bytes, 1 << (10 * power)))
        }
    }
}

fn info_persistence(shared: &Shared, page: &mut String) {
    let stats = shared.core.engine_stats();
    let cluster = shared.cluster.as_ref();
    let status = |has_failed: bool| if has_failed { "err" } else { "ok" };
    // The log of a cluster node is its Raft log.
    let log_bytes = cluster.map_or(stats.log.disk_bytes, |c| c.node().stats().log.disk_bytes);
    let has_log_failed = stats.poisoned.is_some()
        || stats.disk_full
        || cluster.is_some_and(|cluster| cluster.describe().role == "stopped");
    let is_saving = shared.running_saves.load(Ordering::Acquire) > 0;
    let saved = shared.last_saved_version.load(Ordering::Relaxed);
    lines! { page,
        "loading": 0,
        "async_loading": 0,
        "rdb_changes_since_last_save": stats.last_seqno.0.saturating_sub(saved),
        "rdb_bgsave_in_progress": u8::from(is_saving),
        "rdb_last_save_time": shared.last_save.load(Ordering::Relaxed),
        "rdb_last_bgsave_status": status(shared.has_save_failed.load(Ordering::Relaxed)),
        "aof_enabled": 1,
        "aof_rewrite_in_progress": 0,
        "aof_last_write_status": status(has_log_failed),
        "aof_current_size": log_bytes,
    }
}

fn info_migrations(s: &Session, page: &mut String) {
    let migrations = s.shared.telemetry.migrations(s.service().caller());
    lines! { page, "migrations_unfinished": migrations.len(), }
    for (index, migration) in migrations.iter().enumerate() {
        let progress = &migration.progress;
        let _ = write!(
            page,
            "migration{index}:namespace={},phase={},running={},keys={}",
            migration.namespace,
            migration.phase.name(),
            u8::from(migration.is_running),
            progress.keys
        );
        for (name, value) in [
            ("source_keys", progress.source_keys),
            ("lag_bytes", progress.lag_bytes),
            ("lag_ms", progress.lag_ms),
        ] {
            if let Some(value) = value {
                let _ = write!(page, ",{name}={value}");
            }
        }
        page.push_str("\r\n");
    }
}

fn info_stats(shared: &Shared, page: &mut String) {
    let total = shared.stats.total();
    let rates = shared.stats.rates();
    let external = shared.stats.since_reset(shared.external_counters());
    let shard_channels = shared.broker.shards.read().len();
    lines! { page,
        "total_connections_received": total.connections,
        "total_commands_processed": total.traffic.commands,
        "instantaneous_ops_per_sec": rates.commands,
        "total_net_input_bytes": total.traffic.input_bytes,
        "total_net_output_bytes": total.traffic.output_bytes,
        "instantaneous_input_kbps": format_args!("{:.2}", ratio(rates.input_bytes, 1_024)),
        "instantaneous_output_kbps": format_args!("{:.2}", ratio(rates.output_bytes, 1_024)),
        "rejected_connections": external.rejected_connections,
        "expired_keys": external.expired,
        "evicted_keys": 0,
        "keyspace_hits": total.hits + external.hits,
        "keyspace_misses": total.misses + external.misses,
        "pubsub_channels": shared.broker.len().0,
        "pubsub_patterns": shared.broker.len().1,
        "pubsubshard_channels": shard_channels,
        "pubsub_dropped_messages": external.dropped_messages,
        "tracking_total_keys": shared.trackers.key_count(),
        "tracking_total_items": shared.trackers.reader_count(),
        "tracking_total_prefixes": shared.trackers.prefix_count(),
        "total_error_replies": total.errors,
    }
}

fn info_cpu(shared: &Shared, page: &mut String) {
    if let Some(used) = shared.telemetry.process_usage() {
        lines! { page,
            "used_cpu_sys": format_args!("{:.6}", used.system.as_secs_f64()),
            "used_cpu_user": format_args!("{:.6}", used.user.as_secs_f64()),
        }
    }
}

fn info_commandstats(shared: &Shared, page: &mut String) {
    for (name, stats) in shared.names.iter().zip(shared.stats.total().commands) {
        let calls = stats.calls;
        let rejected = stats.rejected;
        let failed = stats.failed;
        if calls + rejected > 0 {
            let _ = write!(
                page,
                "cmdstat_{name}:calls={calls},usec={},usec_per_call={:.2},rejected_calls={rejected},\
                 failed_calls={failed}\r\n",
                stats.ns / 1_000,
                ratio(stats.ns, calls) / 1_000.0,
            );
        }
    }
}

fn info_latencystats(shared: &Shared, page: &mut String) {
    if !shared.stats.tracks_latency() {
        return;
    }
    let percentiles = shared.stats.percentiles();
    for (name, stats) in shared.names.iter().zip(shared.stats.total().commands) {
        let field = |percent: &f64| {
            let micros = ratio(stats.latencies.percentile(*percent)?, 1_000);
            Some(format!("p{percent}={micros:.3}"))
        };
        let fields: Vec<_> = percentiles.iter().filter_map(field).collect();
        if !fields.is_empty() {
            let fields = fields.join(",");
            let _ = write!(page, "latency_percentiles_usec_{name}:{fields}\r\n");
        }
    }
}

fn info_keyspace(s: &Session, page: &mut String) {
    let (databases, silent_shards) = s
        .service()
        .key_counter()
        .keyspace_of_store(s.service().caller());
    if silent_shards > 0 {
        let _ = write!(page, "shards_not_counted:{silent_shards}\r\n");
    }
    for (index, summary) in databases {
        let _ = write!(page, "db{index}:keys={}", summary.keys);
        if let Some((expires, avg_ttl)) = summary.expiring {
            let _ = write!(page, ",expires={expires},avg_ttl={avg_ttl}");
        }
        page.push_str("\r\n");
    }
}

pub(crate) fn info(s: &mut Session, args: Args<'_>) -> CommandResult {
    /// Sections that the default output omits.
    const EXTRA: [&str; 2] = ["commandstats", "latencystats"];
    let requested: Vec<_> = args
        .from(1)
        .iter()
        .map(|name| String::from_utf8_lossy(name).to_lowercase())
        .collect();
    let has = |name: &str| requested.iter().any(|requested| requested == name);
    let default = requested.is_empty() || has("default");
    let everything = has("all") || has("everything");
    let is_wanted = |name: &str| everything || has(name) || default && !EXTRA.contains(&name);
    if is_wanted("keyspace") {
        s.require_acked()?;
        s.require_blocking_pool()?;
    }
    let page = sections(s, is_wanted);
    s.out.verbatim(&page);
    Ok(())
}

/// The text of the sections of `INFO` whose names are wanted.
pub(crate) fn sections(s: &Session, is_wanted: impl Fn(&str) -> bool) -> String {
    let mut page = String::new();
    for (name, title, write) in SECTIONS {
        if is_wanted(name) {
            if !page.is_empty() {
                page.push_str("\r\n");
            }
            let _ = write!(page, "# {title}\r\n");
            write(s, &mut page);
        }
    }
    page
}

pub(crate) fn time(s: &mut Session, _: Args<'_>) -> CommandResult {
    let of_transaction = s.multi.time_micros.filter(|_| s.multi.is_in_exec);
    let micros = match of_transaction {
        Some(micros) => micros,
        None if s.store().lacks_time() => s.store().clock().unix_micros(),
        None => s.kv().unique_time().wall_micros,
    };
    s.multi.time_micros = Some(micros);
    s.out.time(micros);
    Ok(())
}

pub(crate) fn lolwut(s: &mut Session, _: Args<'_>) -> CommandResult {
    let text = format!(
        "*  .  *  .\n .  *  .  *\nFirnDB {}\n",
        env!("CARGO_PKG_VERSION")
    );
    s.out.verbatim(&text);
    Ok(())
}
