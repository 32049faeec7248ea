//! Server commands: `COMMAND`, `INFO`, `CONFIG`, `SLOWLOG`, persistence and `WAIT`.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::http::MemberReply;
use firn_service::Caller;
use firn_service::data::databases::database_of;
use firn_service::data::{DATABASES, database_name, glob, int};

use crate::cluster::Cluster;
use crate::process;
use crate::resp::command::Command;
use crate::resp::parse::{Args, integer};
use crate::resp::session::{
    Hold, SYNTAX, Session, Stop, bad_subcommand, is_help, refuse, refuse_with,
};
use crate::resp::shared::{Calls, Shared};
use crate::resp::topology::info_replication;
use firn_service::data::command::REDIS_VERSION;
use firn_service::data::command::{CATEGORIES, How, Tells};

type Done = Result<(), Stop>;

/// Replies to `HELP` of a container command. Other subcommands have their own handlers.
pub(crate) fn container(s: &mut Session, args: Args<'_>) -> Done {
    let Some(command) = named(s, args.get(0)) else {
        return Err(SYNTAX);
    };
    let subs = s.table.subcommands(command);
    s.out.array(2 * subs.clone().count() + 3);
    let name = command.name.to_uppercase();
    let head = format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    s.out.simple(&head);
    for sub in subs {
        let (_, name) = sub.name.split_once('|').unwrap_or_default();
        let space = if sub.syntax.is_empty() { "" } else { " " };
        s.out
            .simple(&format!("{}{space}{}", name.to_uppercase(), sub.syntax));
        s.out.simple(&format!("    {}", sub.summary));
    }
    s.out.simple("HELP");
    s.out.simple("    Print this help.");
    Ok(())
}

pub(crate) fn zero(s: &mut Session, _: Args<'_>) -> Done {
    s.out.int(0);
    Ok(())
}

pub(crate) fn empty_map(s: &mut Session, _: Args<'_>) -> Done {
    s.out.map(0);
    Ok(())
}

pub(crate) fn accept(s: &mut Session, _: Args<'_>) -> Done {
    s.out.ok();
    Ok(())
}

pub(crate) fn memory_stats(s: &mut Session, _: Args<'_>) -> Done {
    let figures = s.shared.core.figures();
    let memory = figures.memory;
    let databases = figures
        .namespaces
        .iter()
        .filter(|ns| database_of(&ns.name).is_some());
    let keys: u64 = databases.map(|ns| ns.approximate_keys).sum();
    let total = memory.memtables + memory.block_cache + memory.tables;
    let fields = [
        ("total.allocated", total),
        ("peak.allocated", total),
        ("clients.normal", 0),
        ("keys.count", keys),
        ("dataset.bytes", memory.memtables + memory.block_cache),
        ("overhead.total", memory.tables),
    ];
    s.out.map(fields.len());
    for (name, value) in fields {
        s.out.bulk(name.as_bytes());
        s.out.number(value);
    }
    Ok(())
}

pub(crate) fn empty_array(s: &mut Session, _: Args<'_>) -> Done {
    s.out.array(0);
    Ok(())
}

// ---- COMMAND ------------------------------------------------------------------------------------

fn top(s: &Session) -> impl Iterator<Item = &'static Command> + Clone + use<> {
    s.table.rows.iter().filter(|c| c.container().is_none())
}

/// The ACL categories of a command.
fn categories(command: &Command) -> impl Iterator<Item = &'static str> {
    let named = CATEGORIES.into_iter().filter(|name| *name != "all");
    named.filter(|name| command.is_in(name))
}

fn describe(s: &mut Session, command: &Command) {
    s.out.array(10);
    s.out.bulk(command.name.as_bytes());
    s.out.int(command.arity);
    let flags: Vec<_> = command
        .flags
        .text
        .split(' ')
        .filter(|f| !f.is_empty())
        .collect();
    s.out.set(flags.len());
    for flag in flags {
        s.out.simple(flag);
    }
    let (first, last, step) = command.keys;
    for position in [first, last, step] {
        s.out.int(position);
    }
    s.out.set(categories(command).count());
    for category in categories(command) {
        s.out.simple(&format!("@{category}"));
    }
    s.out.array(0);
    describe_keys(s, command);
    let subs = s.table.subcommands(command);
    s.out.array(subs.clone().count());
    for sub in subs {
        describe(s, sub);
    }
}

/// Writes the key specifications, in the format of Redis 7.
fn describe_keys(s: &mut Session, command: &Command) {
    let (first, last, step) = command.keys;
    if first == 0 {
        s.out.array(0);
        return;
    }
    let counted = command.is("movablekeys");
    s.out.array(1);
    s.out.map(3);
    s.out.bulk(b"flags");
    s.out.set(1);
    s.out.simple(if command.flags.writes { "RW" } else { "RO" });
    let begin = |s: &mut Session, index: i64| {
        s.out.bulk(b"begin_search");
        s.out.map(2);
        s.out.bulk(b"type");
        s.out.bulk(b"index");
        s.out.bulk(b"spec");
        s.out.map(1);
        s.out.bulk(b"index");
        s.out.int(index);
    };
    begin(s, if counted { 1 } else { first });
    s.out.bulk(b"find_keys");
    s.out.map(2);
    s.out.bulk(b"type");
    let (kind, fields) = if counted {
        (
            "keynum",
            [("keynumidx", 0), ("firstkey", 1), ("keystep", 2)],
        )
    } else {
        let last = if last < 0 { last } else { last - first };
        (
            "range",
            [("lastkey", last), ("keystep", step), ("limit", 0)],
        )
    };
    s.out.bulk(kind.as_bytes());
    s.out.bulk(b"spec");
    s.out.map(3);
    for (name, value) in fields {
        s.out.bulk(name.as_bytes());
        s.out.int(value);
    }
}

pub(crate) fn command(s: &mut Session, args: Args<'_>) -> Done {
    if is_help(args) {
        return container(s, args);
    }
    let count = top(s).count();
    s.out.array(count);
    for command in top(s) {
        describe(s, command);
    }
    Ok(())
}

pub(crate) fn command_count(s: &mut Session, _: Args<'_>) -> Done {
    let count = top(s).count();
    s.out.count(count);
    Ok(())
}

pub(crate) fn command_list(s: &mut Session, args: Args<'_>) -> Done {
    let is_pattern = args.get(3).eq_ignore_ascii_case(b"pattern");
    let pattern = is_pattern.then(|| args.get(4).to_ascii_lowercase());
    let wanted: Box<dyn Fn(&Command) -> bool> =
        match (args.len(), args.get(3).to_ascii_lowercase().as_slice()) {
            (2, _) => Box::new(|_| true),
            (5, _) if !args.get(2).eq_ignore_ascii_case(b"filterby") => return Err(SYNTAX),
            (5, b"module") => Box::new(|_| false),
            (5, b"aclcat") => {
                let category = String::from_utf8_lossy(args.get(4)).to_lowercase();
                Box::new(move |c| c.is_in(&category))
            }
            (5, b"pattern") => {
                let pattern = args.get(4).to_ascii_lowercase();
                Box::new(move |c| glob::matches(&pattern, c.name.as_bytes()))
            }
            _ => return Err(SYNTAX),
        };
    let rows = s.table.rows.iter();
    let names: Vec<_> = rows.filter(|c| wanted(c)).map(|c| c.name).collect();
    // Every container answers HELP.
    let containers = s.table.rows.iter().filter(|c| c.how == How::Container);
    let help = containers.map(|c| format!("{}|help", c.name));
    let help: Vec<_> = match (args.len(), pattern) {
        (2, _) => help.collect(),
        (_, Some(pattern)) => help
            .filter(|name| glob::matches(&pattern, name.as_bytes()))
            .collect(),
        _ => Vec::new(),
    };
    s.out.array(names.len() + help.len());
    for name in names.into_iter().chain(help.iter().map(String::as_str)) {
        s.out.bulk(name.as_bytes());
    }
    Ok(())
}

/// Looks up a name as `COMMAND INFO` spells it, such as `get` or `client|list`.
fn named(s: &Session, name: &[u8]) -> Option<&'static Command> {
    let row = s.table.find(name)?;
    s.table.rows.get(usize::from(row))
}

pub(crate) fn command_info(s: &mut Session, args: Args<'_>) -> Done {
    let names = args.from(2);
    if names.is_empty() {
        return command(s, args);
    }
    s.out.array(names.len());
    for name in names.iter() {
        match named(s, name) {
            Some(command) => describe(s, command),
            None => s.out.null(),
        }
    }
    Ok(())
}

fn document(s: &mut Session, command: &Command) {
    let subs = s.table.subcommands(command);
    let has_subs = subs.clone().next().is_some();
    s.out.bulk(command.name.as_bytes());
    s.out.map(if has_subs { 5 } else { 4 });
    for (name, value) in [
        ("summary", command.summary),
        ("since", command.since),
        ("group", command.group),
    ] {
        s.out.bulk(name.as_bytes());
        s.out.bulk(value.as_bytes());
    }
    // The whole syntax is sent as one argument, which redis-cli shows as a hint after the name.
    s.out.bulk(b"arguments");
    if command.syntax.is_empty() {
        s.out.array(0);
    } else {
        s.out.array(1);
        s.out.map(3);
        for (name, value) in [
            ("name", command.syntax),
            ("type", "string"),
            ("display_text", command.syntax),
        ] {
            s.out.bulk(name.as_bytes());
            s.out.bulk(value.as_bytes());
        }
    }
    if has_subs {
        s.out.bulk(b"subcommands");
        s.out.map(subs.clone().count());
        for sub in subs {
            document(s, sub);
        }
    }
}

pub(crate) fn command_docs(s: &mut Session, args: Args<'_>) -> Done {
    let wanted: Vec<_> = if args.len() == 2 {
        top(s).collect()
    } else {
        args.from(2)
            .iter()
            .filter_map(|name| named(s, name))
            .collect()
    };
    s.out.map(wanted.len());
    for command in wanted {
        document(s, command);
    }
    Ok(())
}

/// Validates and returns the command and arguments that `COMMAND GETKEYS` asks about.
fn keys_asked<'a>(s: &Session, args: Args<'a>) -> Result<(&'static Command, Args<'a>), Stop> {
    let inner = args.from(2);
    let Some(mut command) = named(s, inner.get(0)) else {
        return Err(refuse("ERR Invalid command specified"));
    };
    if let Some(sub) = s.table.find_sub(command.name, inner.get(1)) {
        command = &s.table.rows[usize::from(sub)];
    }
    if command.keys.0 == 0 {
        return Err(refuse("ERR The command has no key arguments"));
    }
    if !command.takes(inner.len()) {
        return Err(refuse(
            "ERR Invalid number of arguments specified for command",
        ));
    }
    Ok((command, inner))
}

pub(crate) fn command_getkeys(s: &mut Session, args: Args<'_>) -> Done {
    let (command, inner) = keys_asked(s, args)?;
    let keys = command.key_positions(inner);
    s.out.array(keys.clone().count());
    for at in keys {
        s.out.bulk(inner.get(at));
    }
    Ok(())
}

/// The Redis key flags that describe how a command accesses a key.
fn key_flags(command: &Command, is_first: bool) -> &'static [&'static str] {
    match (command.tells, is_first) {
        _ if !command.flags.writes => &["RO", "access"],
        (Tells::Moves, true) => &["RW", "access", "delete"],
        (Tells::Moves, false) => &["RW", "insert"],
        (Tells::Copies, true) | (Tells::Gathers, false) => &["RO", "access"],
        (Tells::Copies, false) | (Tells::Gathers, true) => &["OW", "update"],
        (Tells::Values, _) => &["RW", "access", "update"],
        (Tells::Nothing | Tells::Asked, _) => match (command.name, command.how) {
            ("del" | "unlink", _) => &["RM", "delete"],
            (_, How::Blind) => &["OW", "update"],
            _ => &["RW", "update"],
        },
    }
}

pub(crate) fn command_getkeysandflags(s: &mut Session, args: Args<'_>) -> Done {
    let (command, inner) = keys_asked(s, args)?;
    let keys = command.key_positions(inner);
    s.out.array(keys.clone().count());
    for (nth, at) in keys.enumerate() {
        let flags = key_flags(command, nth == 0);
        s.out.array(2);
        s.out.bulk(inner.get(at));
        s.out.set(flags.len());
        flags.iter().for_each(|flag| s.out.simple(flag));
    }
    Ok(())
}

// ---- INFO ---------------------------------------------------------------------------------------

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
        "tracking_clients": 0,
    }
}

fn info_memory(shared: &Shared, page: &mut String) {
    let memory = shared.core.figures().memory;
    let used = memory.memtables + memory.block_cache + memory.tables;
    let max = shared.core.ceiling().bytes().unwrap_or(memory.budget);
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
    let stats = shared.core.figures();
    let ok = stats.poisoned.is_none();
    let saved = shared.saved.load(Ordering::Relaxed);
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
        "pubsub_channels": shared.hub.len().0,
        "pubsub_patterns": shared.hub.len().1,
        "latest_fork_usec": 0,
        "migrate_cached_sockets": 0,
        "total_error_replies": shared.errors.lock().values().sum::<u64>(),
    }
}

fn info_cpu(page: &mut String) {
    if let Some(used) = process::figures() {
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

pub(crate) fn info(s: &mut Session, args: Args<'_>) -> Done {
    /// Sections that the default output omits.
    const EXTRA: [&str; 1] = ["commandstats"];
    let asked: Vec<_> = args
        .from(1)
        .iter()
        .map(|name| String::from_utf8_lossy(name).to_lowercase())
        .collect();
    let has = |name: &str| asked.iter().any(|asked| asked == name);
    let default = asked.is_empty() || has("default");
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

pub(crate) fn time(s: &mut Session, _: Args<'_>) -> Done {
    let ms = s.now_ms();
    s.out.array(2);
    s.out.bulk((ms / 1_000).to_string().as_bytes());
    s.out.bulk((ms % 1_000 * 1_000).to_string().as_bytes());
    Ok(())
}

pub(crate) fn lolwut(s: &mut Session, _: Args<'_>) -> Done {
    let text = format!(
        "*  .  *  .\n .  *  .  *\nFirnDB {}\n",
        env!("CARGO_PKG_VERSION")
    );
    s.out.verbatim(&text);
    Ok(())
}

// ---- CONFIG -------------------------------------------------------------------------------------

/// The parameters that `CONFIG GET` knows, with Redis's names.
fn parameters(s: &Session) -> Vec<(&'static str, String)> {
    let shared = &s.shared;
    let budget = || shared.core.figures().memory.budget;
    let max = shared.core.ceiling().bytes().unwrap_or_else(budget);
    vec![
        (
            "appendfsync",
            match shared.core.default_durability() {
                firn_engine::Durability::Sync => "always".into(),
                firn_engine::Durability::Buffered => "everysec".into(),
            },
        ),
        ("appendonly", "yes".into()),
        ("bind", String::new()),
        ("databases", DATABASES.to_string()),
        ("dbfilename", String::new()),
        ("dir", shared.dir.clone()),
        ("hz", "10".into()),
        ("maxclients", shared.max_clients.to_string()),
        ("daemonize", "no".into()),
        ("maxmemory", max.to_string()),
        ("maxmemory-policy", "noeviction".into()),
        ("maxmemory-samples", "5".into()),
        ("notify-keyspace-events", shared.notify_text()),
        ("port", shared.port.to_string()),
        ("proto-max-bulk-len", shared.max_bulk.to_string()),
        ("replicaof", String::new()),
        ("requirepass", String::new()),
        (
            "slowlog-log-slower-than",
            shared.slow_log.given_threshold().to_string(),
        ),
        ("slowlog-max-len", shared.slow_log.max_len().to_string()),
        ("slaveof", String::new()),
        ("tcp-keepalive", "300".into()),
        ("timeout", "0".into()),
    ]
}

/// Parameters that Redis's test suite uses. Only their exact names match, not patterns.
const HIDDEN: [(&str, &str); 2] = [
    ("key-load-delay", "0"),
    ("loading-process-events-interval-bytes", "2097152"),
];

/// Whether `name` is one of the service's `Encodings` parameters.
fn shared_limit(s: &Session, name: &str) -> bool {
    let mut all = s.service().encodings().all();
    all.any(|(known, _)| known == name)
}

pub(crate) fn config_get(s: &mut Session, args: Args<'_>) -> Done {
    let patterns: Vec<_> = args
        .from(2)
        .iter()
        .map(<[u8]>::to_ascii_lowercase)
        .collect();
    let mut found = parameters(s);
    let kept = s.shared.kept.lock().clone();
    found.extend(kept);
    let limits = s.service().encodings().all();
    found.extend(limits.map(|(name, value)| (name, value.to_string())));
    found.retain(|(name, _)| patterns.iter().any(|p| glob::matches(p, name.as_bytes())));
    let hidden = HIDDEN
        .iter()
        .filter(|(name, _)| patterns.iter().any(|p| p == name.as_bytes()));
    found.extend(hidden.map(|(name, value)| (*name, (*value).to_owned())));
    s.out.map(found.len());
    for (name, value) in &found {
        s.out.bulk(name.as_bytes());
        s.out.bulk(value.as_bytes());
    }
    Ok(())
}

pub(crate) fn config_set(s: &mut Session, args: Args<'_>) -> Done {
    let pairs = args.from(2);
    if pairs.len() % 2 == 1 {
        return Err(refuse(
            "ERR wrong number of arguments for 'config|set' command",
        ));
    }
    let failed = |name: &str, why: &str| {
        refuse_with(format!(
            "ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"
        ))
    };
    // Validate all parameters in the first pass, and set them in the second.
    for check_only in [true, false] {
        for at in (0..pairs.len()).step_by(2) {
            let name = String::from_utf8_lossy(pairs.get(at)).to_lowercase();
            let value = pairs.get(at + 1);
            let again = |other: usize| pairs.get(other).eq_ignore_ascii_case(name.as_bytes());
            if check_only && (0..at).step_by(2).any(again) {
                return Err(failed(&name, "duplicate parameter"));
            }
            let number = || {
                integer(value)
                    .ok_or_else(|| failed(&name, "argument couldn't be parsed into an integer"))
            };
            match name.as_str() {
                "notify-keyspace-events" => {
                    let known = value.iter().all(|l| {
                        *l == b'A' || crate::resp::shared::NOTIFY.iter().any(|(k, _)| k == l)
                    });
                    if !known {
                        return Err(failed(
                            &name,
                            "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
                        ));
                    }
                    if !check_only {
                        s.shared.set_notify(value);
                    }
                }
                "maxmemory" => {
                    let bytes = memory(value)
                        .ok_or_else(|| failed(&name, "argument must be a memory value"))?;
                    if !check_only {
                        // `CONFIG GET` reports the memory budget if there is no limit, so that value removes the limit.
                        let budget = s.shared.core.figures().memory.budget;
                        let bytes = if bytes == budget { 0 } else { bytes };
                        s.shared.core.ceiling().set(bytes);
                    }
                }
                "slowlog-log-slower-than" => {
                    let micros = number()?;
                    if micros < -1 {
                        return Err(failed(
                            &name,
                            "argument must be between -1 and 9223372036854775807 inclusive",
                        ));
                    }
                    if !check_only {
                        s.shared.slow_log.set_threshold(micros);
                    }
                }
                "slowlog-max-len" => {
                    let len = u64::try_from(number()?).map_err(|_| {
                        failed(
                            &name,
                            "argument must be between 0 and 9223372036854775807 inclusive",
                        )
                    })?;
                    if !check_only {
                        s.shared.slow_log.set_max_len(len);
                    }
                }
                _ if s.shared.kept.lock().contains_key(name.as_str()) => {
                    let value = kept_value(&name, value).map_err(|why| failed(&name, why))?;
                    if !check_only && let Some(kept) = s.shared.kept.lock().get_mut(name.as_str()) {
                        *kept = value;
                    }
                }
                _ if shared_limit(s, &name) => {
                    let value = number()?;
                    if !check_only {
                        s.service().encodings().set(&name, value);
                    }
                }
                _ if parameters(s).iter().any(|(known, _)| *known == name) => {
                    // Accept the current value of an immutable parameter, because setup scripts often set it.
                    let is_so = |(known, now): &(&str, String)| {
                        *known == name && now.as_bytes().eq_ignore_ascii_case(value)
                    };
                    if !parameters(s).iter().any(is_so) {
                        return Err(failed(&name, "can't set immutable config"));
                    }
                }
                _ => {
                    return Err(refuse_with(format!(
                        "ERR Unknown option or number of arguments for CONFIG SET - '{name}'"
                    )));
                }
            }
        }
    }
    s.out.ok();
    Ok(())
}

/// Parses a size in Redis notation, such as `100mb`.
fn memory(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?.to_ascii_lowercase();
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = match &text[digits.len()..] {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit)
}

/// Validates the value of a parameter that has no effect here, and normalizes it for `CONFIG GET`.
fn kept_value(name: &str, value: &[u8]) -> Result<String, &'static str> {
    let text = String::from_utf8_lossy(value).into_owned();
    match (name, text.strip_suffix('%')) {
        ("save", _) => Ok(text),
        ("maxmemory-clients", Some(share)) => match share.parse::<u64>() {
            Ok(..=100) => Ok(text),
            _ => Err("percentage argument must be less or equal to 100"),
        },
        _ => match memory(value) {
            Some(bytes) => Ok(bytes.to_string()),
            None => Err("argument must be a memory value"),
        },
    }
}

pub(crate) fn config_rewrite(_: &mut Session, _: Args<'_>) -> Done {
    Err(refuse("ERR The server is running without a config file"))
}

pub(crate) fn config_resetstat(s: &mut Session, _: Args<'_>) -> Done {
    s.shared.reset_stats();
    s.out.ok();
    Ok(())
}

// ---- SLOWLOG ------------------------------------------------------------------------------------

pub(crate) fn slowlog_get(s: &mut Session, args: Args<'_>) -> Done {
    let count = match args.len() {
        2 => 10,
        3 => match integer(args.get(2)) {
            Some(-1) => i64::MAX,
            Some(count) if count >= 0 => count,
            _ => return Err(refuse("ERR count should be greater than or equal to -1")),
        },
        _ => return Err(bad_subcommand("SLOWLOG", args)),
    };
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let shared = Arc::clone(&s.shared);
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    shared.slow_log.with(|entries| {
        s.out.array(entries.len().min(count));
        for entry in entries.iter().take(count) {
            s.out.array(6);
            s.out.int(number(entry.id));
            s.out.int(number(entry.at));
            s.out.int(number(entry.micros));
            s.out.array(entry.args.len());
            for arg in &entry.args {
                s.out.bulk(arg);
            }
            s.out.bulk(entry.address.as_bytes());
            s.out.bulk(entry.name.as_bytes());
        }
    });
    Ok(())
}

pub(crate) fn slowlog_len(s: &mut Session, _: Args<'_>) -> Done {
    let len = s.shared.slow_log.with(|entries| entries.len());
    s.out.count(len);
    Ok(())
}

pub(crate) fn slowlog_reset(s: &mut Session, _: Args<'_>) -> Done {
    s.shared.slow_log.reset();
    s.out.ok();
    Ok(())
}

// ---- durability and replication -----------------------------------------------------------------

pub(crate) fn readonly(s: &mut Session, _: Args<'_>) -> Done {
    s.stale = true;
    s.out.ok();
    Ok(())
}

pub(crate) fn readwrite(s: &mut Session, _: Args<'_>) -> Done {
    s.stale = false;
    s.out.ok();
    Ok(())
}

/// A lower bound on the number of other nodes that have this connection's writes on disk.
fn copies(s: &Session, cluster: &Cluster) -> i64 {
    let known = cluster.describe();
    let voters = known.members.iter().filter(|m| m.role != "learner");
    let majority = voters.clone().count() / 2;
    let written = s.written().unwrap_or(0);
    let last = known.last_index.unwrap_or(0);
    let has = |m: &&MemberReply| m.lag.is_some_and(|lag| last.saturating_sub(lag) >= written);
    let counted = voters.filter(|m| m.node != known.node).filter(has).count();
    i64::try_from(counted.max(majority)).unwrap_or(i64::MAX)
}

/// Parses a timeout in milliseconds.
pub(crate) fn timeout(text: &[u8]) -> Result<u64, Stop> {
    let ms = integer(text).ok_or(refuse("ERR timeout is not an integer or out of range"))?;
    u64::try_from(ms).map_err(|_| refuse("ERR timeout is negative"))
}

pub(crate) fn wait(s: &mut Session, args: Args<'_>) -> Done {
    let replicas = int(args.get(1))?;
    let ms = timeout(args.get(2))?;
    // An acknowledged write is already on a quorum. A client that asks for more replicas than have it, or for any on a
    // standalone server, waits for its whole timeout, capped at one hour. As in Redis, `WAIT` does not block inside a
    // transaction.
    if replicas <= 0 || s.is_in_exec {
        s.out.int(0);
        return Ok(());
    }
    const HOUR_MS: u64 = 3_600_000;
    let ms = if ms == 0 { HOUR_MS } else { ms.min(HOUR_MS) };
    let mut have = 0;
    if let Some(cluster) = s.shared.cluster.clone() {
        if !s.is_settled() {
            return Err(Hold::Settle.into());
        }
        have = copies(s, &cluster);
        if have >= replicas {
            s.out.int(have);
            return Ok(());
        }
    }
    s.delay = Some((Duration::from_millis(ms), have));
    Err(Hold::Door.into())
}

pub(crate) fn waitaof(s: &mut Session, args: Args<'_>) -> Done {
    let (local, replicas) = (int(args.get(1))?, int(args.get(2))?);
    timeout(args.get(3))?;
    if !(0..=1).contains(&local) || replicas < 0 {
        return Err(refuse(
            "ERR value is out of range, must be 0 or 1 for numlocal",
        ));
    }
    s.service().sync_now()?;
    let cluster = s.shared.cluster.clone();
    let have = cluster.map_or(0, |cluster| copies(s, &cluster));
    s.out.array(2);
    s.out.int(1);
    s.out.int(have);
    Ok(())
}

pub(crate) fn save(s: &mut Session, _: Args<'_>) -> Done {
    s.service().flush_now()?;
    s.shared.note_save();
    s.out.ok();
    Ok(())
}

pub(crate) fn bgsave(s: &mut Session, args: Args<'_>) -> Done {
    if args.len() > 2 || args.len() == 2 && !args.get(1).eq_ignore_ascii_case(b"schedule") {
        return Err(SYNTAX);
    }
    let (shared, service) = (Arc::clone(&s.shared), s.service().clone());
    tokio::task::spawn_blocking(move || match service.flush_now() {
        Ok(()) => shared.note_save(),
        Err(error) => tracing::warn!(%error, "BGSAVE failed"),
    });
    s.out.simple("Background saving started");
    Ok(())
}

pub(crate) fn bgrewriteaof(s: &mut Session, _: Args<'_>) -> Done {
    s.out
        .simple("Background append only file rewriting started");
    Ok(())
}

pub(crate) fn lastsave(s: &mut Session, _: Args<'_>) -> Done {
    let at = s.shared.last_save.load(Ordering::Relaxed);
    s.out.int(i64::try_from(at).unwrap_or(i64::MAX));
    Ok(())
}

pub(crate) fn debug(_: &mut Session, _: Args<'_>) -> Done {
    Err(refuse(
        "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a local connection, otherwise you need to set this option in the configuration file, and then restart the server.",
    ))
}
