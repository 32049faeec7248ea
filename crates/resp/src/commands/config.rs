//! `CONFIG` and its subcommands.

use std::sync::atomic::Ordering;

use firn_service::redis::glob;
use firn_service::redis::parameters::Parameters;

use crate::commands::CommandResult;
use crate::notifications;
use crate::parse::{Args, integer};
use crate::relay::wire::Item;
use crate::session::{Session, command_error, command_error_with};
use crate::shared::IGNORED_PARAMETERS;
use crate::wait::SessionResult;

/// The parameters that `CONFIG GET` knows, with Redis's names.
fn parameters(s: &Session) -> Vec<(&'static str, String)> {
    let shared = &s.shared;
    let budget = || shared.core.engine_stats().memory.budget;
    let max = shared.core.kv().maxmemory().bytes().unwrap_or_else(budget);
    vec![
        (
            "appendfsync",
            match shared.core.store().default_durability() {
                firn_engine::Durability::Sync => "always".into(),
                firn_engine::Durability::Buffered => "everysec".into(),
            },
        ),
        ("appendonly", "yes".into()),
        ("bind", String::new()),
        (
            "cluster-enabled",
            yes_or_no(shared.role.is_cluster()).into(),
        ),
        (
            "cluster-fallback-masters",
            yes_or_no(shared.has_fallback_masters.load(Ordering::Relaxed)).into(),
        ),
        ("databases", shared.core.kv().database_count().to_string()),
        ("dbfilename", String::new()),
        ("dir", shared.dir.clone()),
        ("hz", "10".into()),
        (
            "latency-tracking",
            yes_or_no(shared.stats.tracks_latency()).into(),
        ),
        ("latency-tracking-info-percentiles", percentiles_text(s)),
        ("maxclients", shared.max_clients.to_string()),
        ("daemonize", "no".into()),
        ("maxmemory", max.to_string()),
        ("maxmemory-policy", "noeviction".into()),
        ("maxmemory-samples", "5".into()),
        ("notify-keyspace-events", shared.notifications.text()),
        ("port", shared.port.to_string()),
        ("proto-max-bulk-len", shared.max_bulk.to_string()),
        ("replicaof", String::new()),
        ("requirepass", String::new()),
        (
            "slowlog-log-slower-than",
            shared.slow_log().raw_threshold().to_string(),
        ),
        ("slowlog-max-len", shared.slow_log().max_len().to_string()),
        ("slaveof", String::new()),
        ("tcp-keepalive", "300".into()),
        (
            "timeout",
            shared.idle_timeout.as_secs_f64().ceil().to_string(),
        ),
    ]
}

/// Parameters that Redis's test suite uses. Only their exact names match, not patterns.
const HIDDEN: [(&str, &str); 2] = [
    ("key-load-delay", "0"),
    ("loading-process-events-interval-bytes", "2097152"),
];

fn yes_or_no(is_on: bool) -> &'static str {
    if is_on { "yes" } else { "no" }
}

fn percentiles_text(s: &Session) -> String {
    let percentiles = s.shared.stats.percentiles();
    let words: Vec<_> = percentiles.iter().map(f64::to_string).collect();
    words.join(" ")
}

/// Whether `name` is one of the service's `Parameters` parameters.
fn is_encoding_parameter(s: &Session, name: &str) -> bool {
    let mut all = s.service().redis().parameters().all();
    all.any(|(known, _)| known == name)
}

pub(crate) fn config_get(s: &mut Session, args: Args<'_>) -> CommandResult {
    let patterns: Vec<_> = args
        .from(2)
        .iter()
        .map(<[u8]>::to_ascii_lowercase)
        .collect();
    let mut found = parameters(s);
    let ignored = s.shared.ignored_parameters.lock().clone();
    found.extend(ignored);
    let limits = s.service().redis().parameters().all();
    found.extend(limits.map(|(name, value)| (name, value.to_string())));
    let mut matching = Vec::new();
    for (name, value) in found {
        if glob::Subject::new(name.as_bytes()).matches_any(&patterns)? {
            matching.push((name, value));
        }
    }
    let mut found = matching;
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

/// A closure that sets a parameter to a value that has been validated.
type Change = Box<dyn FnOnce(&Session)>;
/// The change, or why the value is refused.
type Checked = Result<Change, &'static str>;
/// Checks a value of one parameter.
type Setter = fn(&[u8]) -> Checked;

/// The parameter that all nodes share.
const NOTIFICATIONS: &str = "notify-keyspace-events";
/// The only numeric parameter of the service that may be negative, under both its names.
const SIGNED: [&str; 2] = ["list-max-listpack-size", "list-max-ziplist-size"];
/// Maximum number of percentiles in `INFO latencystats`, which computes each for every command.
const MAX_PERCENTILES: usize = 100;

/// The parameters of this front end that have an effect.
const SETTERS: &[(&str, Setter)] = &[
    ("cluster-fallback-masters", set_fallback_masters),
    ("latency-tracking", set_latency_tracking),
    ("latency-tracking-info-percentiles", set_percentiles),
    ("maxmemory", set_maxmemory),
    (NOTIFICATIONS, set_notifications),
    ("slowlog-log-slower-than", set_slow_log_threshold),
    ("slowlog-max-len", set_slow_log_len),
];

/// The parameters that `CONFIG SET` changes with an effect.
pub(crate) fn effective_names() -> impl Iterator<Item = &'static str> {
    let own = SETTERS.iter().map(|(name, _)| *name);
    own.chain(Parameters::effective_names())
}

/// The parameters that `CONFIG SET` only stores.
pub(crate) fn ignored_names() -> impl Iterator<Item = &'static str> {
    let own = IGNORED_PARAMETERS.iter().map(|(name, _)| *name);
    own.chain(Parameters::ignored_names())
}

fn set_fallback_masters(value: &[u8]) -> Checked {
    let is_on = boolean(value)?;
    Ok(Box::new(move |s| {
        s.shared
            .has_fallback_masters
            .store(is_on, Ordering::Relaxed);
    }))
}

fn set_latency_tracking(value: &[u8]) -> Checked {
    let is_on = boolean(value)?;
    Ok(Box::new(move |s| s.shared.stats.track_latency(is_on)))
}

fn set_percentiles(value: &[u8]) -> Checked {
    let mut percentiles = Vec::new();
    for word in String::from_utf8_lossy(value).split_ascii_whitespace() {
        let percent: f64 = word
            .parse()
            .map_err(|_| "Invalid latency-tracking-info-percentiles parameters")?;
        if !(0.0..=100.0).contains(&percent) {
            return Err(
                "latency-tracking-info-percentiles parameters should sit between [0.0,100.0]",
            );
        }
        if percentiles.len() == MAX_PERCENTILES {
            return Err("at most 100 percentiles are reported; name fewer");
        }
        percentiles.push(percent);
    }
    Ok(Box::new(move |s| {
        s.shared.stats.set_percentiles(percentiles)
    }))
}

fn set_maxmemory(value: &[u8]) -> Checked {
    let bytes = memory(value).ok_or("argument must be a memory value")?;
    Ok(Box::new(move |s| {
        // `CONFIG GET` reports the memory budget if there is no limit, so that value removes the limit.
        let budget = s.shared.core.engine_stats().memory.budget;
        let bytes = if bytes == budget { 0 } else { bytes };
        s.shared.core.kv().maxmemory().set(bytes);
    }))
}

fn set_notifications(value: &[u8]) -> Checked {
    let invalid = "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.";
    let flags = notifications::parse(value).ok_or(invalid)?;
    Ok(Box::new(move |s| s.shared.notifications.set(flags)))
}

fn set_slow_log_threshold(value: &[u8]) -> Checked {
    let micros = number(value)?;
    if micros < -1 {
        return Err("argument must be between -1 and 9223372036854775807 inclusive");
    }
    Ok(Box::new(move |s| s.shared.slow_log().set_threshold(micros)))
}

fn set_slow_log_len(value: &[u8]) -> Checked {
    let len = count(value)?.unsigned_abs();
    Ok(Box::new(move |s| s.shared.slow_log().set_max_len(len)))
}

/// Checks a value of one of the service's `Parameters` parameters.
fn set_numeric(name: &str, value: &[u8]) -> Checked {
    let value = if SIGNED.contains(&name) {
        number(value)?
    } else if name.ends_with("-bytes") || name.ends_with("-value") {
        let bytes = memory(value).and_then(|bytes| i64::try_from(bytes).ok());
        bytes.ok_or("argument must be a memory value")?
    } else {
        count(value)?
    };
    let name = name.to_owned();
    Ok(Box::new(move |s| {
        let parameters = s.service().redis().parameters();
        parameters.set(&name, value);
        s.shared
            .trackers
            .set_max_keys(parameters.max_tracked_keys());
    }))
}

fn set_ignored(name: &'static str, value: &[u8]) -> Checked {
    let value = validate_ignored_value(name, value)?;
    Ok(Box::new(move |s| {
        s.shared.ignored_parameters.lock().insert(name, value);
    }))
}

/// Checks the value of any parameter. `None` if there is no such parameter.
fn check(s: &Session, name: &str, value: &[u8]) -> Option<Checked> {
    if let Some((_, setter)) = SETTERS.iter().find(|(known, _)| *known == name) {
        return Some(setter(value));
    }
    if let Some((name, _)) = IGNORED_PARAMETERS.iter().find(|(known, _)| *known == name) {
        return Some(set_ignored(name, value));
    }
    if is_encoding_parameter(s, name) {
        return Some(set_numeric(name, value));
    }
    let has_password = s
        .service()
        .store()
        .access()
        .configured()
        .default_password
        .is_some();
    if name == "requirepass" && (has_password || !value.is_empty()) {
        return Some(Err(
            "can't set immutable config: the setting password_file has the password, and takes effect at a restart",
        ));
    }
    // Accept the current value of an immutable parameter, because setup scripts often set it.
    let (_, current) = parameters(s)
        .into_iter()
        .find(|(known, _)| *known == name)?;
    if current.as_bytes().eq_ignore_ascii_case(value) {
        Some(Ok(Box::new(|_| {})))
    } else {
        Some(Err("can't set immutable config"))
    }
}

pub(crate) fn config_set(s: &mut Session, args: Args<'_>) -> SessionResult {
    if s.take_answers().is_some() {
        s.out.ok();
        return Ok(());
    }
    let pairs = args.from(2);
    if pairs.len() % 2 == 1 {
        return Err(command_error("ERR wrong number of arguments for 'config|set' command").into());
    }
    let failed = |name: &str, reason: &str| {
        command_error_with(format!(
            "ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}"
        ))
    };
    // Nothing changes until all values have been checked.
    let mut changes: Vec<(String, Change)> = Vec::new();
    for at in (0..pairs.len()).step_by(2) {
        let name = String::from_utf8_lossy(pairs.get(at)).to_lowercase();
        if changes.iter().any(|(earlier, _)| *earlier == name) {
            return Err(failed(&name, "duplicate parameter").into());
        }
        let Some(checked) = check(s, &name, pairs.get(at + 1)) else {
            return Err(command_error_with(format!(
                "ERR Unknown option or number of arguments for CONFIG SET - '{name}'"
            ))
            .into());
        };
        let change = checked.map_err(|reason| failed(&name, reason))?;
        changes.push((name, change));
    }
    let concerns_all_nodes = changes.iter().any(|(name, _)| name == NOTIFICATIONS);
    for (_, change) in changes {
        change(s);
    }
    if concerns_all_nodes && s.shared.relay.is_some() {
        // Ping the other nodes and wait for them. Every call between nodes carries the new value, so each node that has
        // answered sends notifications accordingly.
        return Err(s.ask_nodes(Item::ping(), None));
    }
    s.out.ok();
    Ok(())
}

fn boolean(text: &[u8]) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_slice() {
        b"yes" => Ok(true),
        b"no" => Ok(false),
        _ => Err("argument must be 'yes' or 'no'"),
    }
}

fn number(text: &[u8]) -> Result<i64, &'static str> {
    integer(text).ok_or("argument couldn't be parsed into an integer")
}

/// Parses a number that must not be negative.
fn count(text: &[u8]) -> Result<i64, &'static str> {
    match number(text)? {
        count @ 0.. => Ok(count),
        _ => Err("argument must be between 0 and 9223372036854775807 inclusive"),
    }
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
fn validate_ignored_value(name: &str, value: &[u8]) -> Result<String, &'static str> {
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

pub(crate) fn config_rewrite(_: &mut Session, _: Args<'_>) -> CommandResult {
    Err(command_error(
        "ERR The server is running without a config file",
    ))
}

pub(crate) fn config_resetstat(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.shared.stats.reset(s.shared.external_counters());
    s.out.ok();
    Ok(())
}
