//! `INFO`, `TIME` and `LOLWUT`.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_service::Caller;
use firn_service::redis::spec::REDIS_VERSION;
use firn_service::redis::{DATABASES, database_name};

use crate::process;
use crate::resp::commands::CommandResult;
use crate::resp::parse::Args;
use crate::resp::session::Session;
use crate::resp::shared::{Calls, Shared};
use crate::resp::topology::info_replication;

type Section = fn(&Session, &mut String);

const SECTIONS: &[(&str, &str, Section)] = &[
    ("server", "Server", |s, page| info_server(&s.shared, page)),
    ("clients", "Clients", |s, page| {
        info_clients(&s.shared, page)
    }),
    ("memory", "Memory", |s, page| info_memory(&s.shared, page)),
    ("persistence", "Persistence", |s, page| {
        info_persistence(&s.shared, page)
    }),
    ("stats", "Stats", |s, page| info_stats(&s.shared, page)),
    ("replication", "Replication", |s, page| {
        info_replication(&s.shared, page)
    }),
    ("cpu", "CPU", |_, page| info_cpu(page)),
    ("modules", "Modules", |_, _| {}),
    ("commandstats", "Commandstats", |s, page| {
        info_commandstats(&s.shared, page)
    }),
    ("errorstats", "Errorstats", |s, page| {
        for (code, count) in s.shared.errors.lock().iter() {
            let _ = write!(page, "errorstat_{code}:count={count}\r\n");
        }
    }),
    ("cluster", "Cluster", |_, page| {
        page.push_str("cluster_enabled:0\r\n")
    }),
    ("keyspace", "Keyspace", |s, page| {
        info_keyspace(&s.shared, s.service().caller(), page)
    }),
];

fn uptime(shared: &Shared) -> Duration {
    shared
        .core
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
        "redis_git_sha1": "00000000",
        "redis_git_dirty": 0,
        "redis_build_id": 0,
        "firn_version": env!("CARGO_PKG_VERSION"),
        "server_name": "firn",
        "redis_mode": "standalone",
        "os": std::env::consts::OS,
        "arch_bits": usize::BITS,
        "multiplexing_api": "tokio",
        "process_id": std::process::id(),
        "run_id": shared.run_id,
        "tcp_port": shared.port,
        "server_time_usec": shared.core.clock().unix_ms() * 1_000,
        "uptime_in_seconds": up,
        "uptime_in_days": up / 86_400,
        "hz": 10,
        "executable": "firn",
        "config_file": "",
    }
}

fn info_clients(shared: &Shared, page: &mut String) {
    lines! { page,
        "connected_clients": shared.clients.lock().len(),
        "cluster_connections": 0,
        "maxclients": shared.max_clients,
        "blocked_clients": shared.core.waiting_clients(),
        "tracking_clients": shared.trackers.client_count(),
    }
}

fn info_memory(shared: &Shared, page: &mut String) {
    let memory = shared.core.engine_stats().memory;
    let used = memory.memtables + memory.block_cache + memory.tables;
    let max = shared.core.maxmemory().bytes().unwrap_or(memory.budget);
    lines! { page,
        "used_memory": used,
        "used_memory_human": human(used),
        "used_memory_rss": used,
        "used_memory_peak": used,
        "used_memory_dataset": used,
        "maxmemory": max,
        "maxmemory_human": human(max),
        "maxmemory_policy": "noeviction",
        "mem_fragmentation_ratio": "1.00",
        "mem_allocator": "firn",
        "used_memory_lua": 0,
        "number_of_cached_scripts": shared.core.scripts().len(),
    }
}

fn human(bytes: u64) -> String {
    format!("{:.2}M", bytes as f64 / f64::from(1 << 20))
}

fn info_persistence(shared: &Shared, page: &mut String) {
    let stats = shared.core.engine_stats();
    let ok = stats.poisoned.is_none();
    let saved = shared.last_saved_version.load(Ordering::Relaxed);
    lines! { page,
        "loading": 0,
        "async_loading": 0,
        "rdb_changes_since_last_save": stats.last_seqno.0.saturating_sub(saved),
        "rdb_bgsave_in_progress": 0,
        "rdb_last_save_time": shared.last_save.load(Ordering::Relaxed),
        "rdb_last_bgsave_status": "ok",
        "aof_enabled": 1,
        "aof_rewrite_in_progress": 0,
        "aof_last_bgrewrite_status": "ok",
        "aof_last_write_status": if ok { "ok" } else { "err" },
        "aof_current_size": stats.log.disk_bytes,
    }
}

fn info_stats(shared: &Shared, page: &mut String) {
    let totals = shared.totals();
    let all = shared.commands.load(Ordering::Relaxed);
    lines! { page,
        "total_connections_received": totals.accepted,
        "total_commands_processed": totals.commands,
        "instantaneous_ops_per_sec": all / uptime(shared).as_secs().max(1),
        "rejected_connections": totals.refused,
        "expired_keys": totals.expired,
        "evicted_keys": 0,
        "keyspace_hits": totals.hits,
        "keyspace_misses": totals.misses,
        "pubsub_channels": shared.broker.len().0,
        "pubsub_patterns": shared.broker.len().1,
        "latest_fork_usec": 0,
        "migrate_cached_sockets": 0,
        "tracking_total_keys": shared.trackers.key_count(),
        "total_error_replies": shared.errors.lock().values().sum::<u64>(),
    }
}

fn info_cpu(page: &mut String) {
    if let Some(used) = process::stats() {
        lines! { page,
            "used_cpu_sys": format_args!("{:.6}", used.system.as_secs_f64()),
            "used_cpu_user": format_args!("{:.6}", used.user.as_secs_f64()),
        }
    }
}

fn info_commandstats(shared: &Shared, page: &mut String) {
    for (row, name) in shared.names.iter().enumerate() {
        let Calls {
            ok,
            bad,
            refused,
            ns,
        } = shared.calls(row);
        let calls = ok + bad;
        if calls + refused > 0 {
            let _ = write!(
                page,
                "cmdstat_{name}:calls={calls},usec={},usec_per_call={:.2},rejected_calls={refused},failed_calls={bad}\r\n",
                ns / 1_000,
                ns as f64 / 1_000.0 / calls.max(1) as f64,
            );
        }
    }
}

/// Reports estimates, because exact counts need a scan. Omits databases in which the caller has no permission.
fn info_keyspace(shared: &Shared, caller: &Caller, page: &mut String) {
    for index in 0..DATABASES {
        let (db, name) = (shared.core.engine(), database_name(index));
        let Ok(ns) = db.namespace(&name) else {
            continue;
        };
        if caller.scope(&name).is_empty() {
            continue;
        }
        let keys = db.approximate_count(&ns);
        if keys > 0 {
            let _ = write!(
                page,
                "db{index}:keys={keys},expires=0,avg_ttl=0,subexpiry=0\r\n"
            );
        }
    }
}

pub(crate) fn info(s: &mut Session, args: Args<'_>) -> CommandResult {
    /// Sections that the default output omits.
    const EXTRA: [&str; 1] = ["commandstats"];
    let requested: Vec<_> = args
        .from(1)
        .iter()
        .map(|name| String::from_utf8_lossy(name).to_lowercase())
        .collect();
    let has = |name: &str| requested.iter().any(|requested| requested == name);
    let default = requested.is_empty() || has("default");
    let everything = has("all") || has("everything");
    let mut page = String::new();
    for (name, title, write) in SECTIONS {
        if everything || has(name) || default && !EXTRA.contains(name) {
            if !page.is_empty() {
                page.push_str("\r\n");
            }
            let _ = write!(page, "# {title}\r\n");
            write(s, &mut page);
        }
    }
    s.out.verbatim(&page);
    Ok(())
}

pub(crate) fn time(s: &mut Session, _: Args<'_>) -> CommandResult {
    let ms = s.now_ms();
    s.out.array(2);
    s.out.bulk((ms / 1_000).to_string().as_bytes());
    s.out.bulk((ms % 1_000 * 1_000).to_string().as_bytes());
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
