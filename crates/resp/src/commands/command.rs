//! `COMMAND` and its subcommands.

use firn_service::redis::glob;
use firn_service::redis::spec::{CATEGORIES, ExecMode, KeyAccess};

use crate::command::Command;
use crate::commands::{CommandResult, container};
use crate::parse::{Args, integer};
use crate::session::{CommandError, SYNTAX, Session, command_error, is_help};

fn top_level_commands(s: &Session) -> impl Iterator<Item = &'static Command> + Clone + use<> {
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
    let (first, last, step) = fixed_keys(command);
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

/// The first key, last key and step that `COMMAND` reports. They cover only the keys at fixed positions.
fn fixed_keys(command: &Command) -> (i64, i64, i64) {
    match (command.name, command.keys) {
        // Cluster clients route a shard channel like a key.
        ("spublish", _) => (1, 1, 1),
        ("ssubscribe" | "sunsubscribe", _) => (1, -1, 1),
        // `key_positions` describes the layouts whose last position is 0.
        (_, (first, 0, 2 | 4)) => (first, first, 1),
        ("msetex", _) | (_, (_, 0, _)) => (0, 0, 0),
        (_, keys) => keys,
    }
}

/// Where the search for a command's keys begins.
#[derive(Clone, Copy, Debug)]
enum Begin {
    Index(i64),
    /// After a keyword, which is looked for from the given position on.
    Keyword(&'static str, i64),
    Unknown,
}

/// Which arguments are keys, counted from where the search begins.
#[derive(Clone, Copy, Debug)]
enum Find {
    /// The last key, the step and, unless 0, the divisor of the number of remaining arguments.
    Range(i64, i64, i64),
    /// A key count, followed by keys with the given step.
    Count(i64),
    Unknown,
}

/// The flag and the location of each group of keys.
fn key_specs(command: &Command) -> Vec<(&'static str, Begin, Find)> {
    const ONE: Find = Find::Range(0, 1, 0);
    let flag = match command.group {
        "pubsub" => "not_key",
        _ if command.flags.writes => "RW",
        _ => "RO",
    };
    let mut specs = Vec::new();
    let (first, last, step) = fixed_keys(command);
    if first > 0 {
        let last = if last < 0 { last } else { last - first };
        specs.push((flag, Begin::Index(first), Find::Range(last, step, 0)));
    }
    match (command.name, command.keys) {
        ("msetex", _) => specs.push((flag, Begin::Index(1), Find::Count(2))),
        ("georadius" | "georadiusbymember", _) => {
            for option in ["STORE", "STOREDIST"] {
                specs.push(("OW", Begin::Keyword(option, -command.arity), ONE));
            }
        }
        (_, (at, 0, 1)) => specs.push((flag, Begin::Index(at), Find::Count(1))),
        (_, (at, 0, 2)) => specs.push(("RO", Begin::Index(at + 1), Find::Count(1))),
        (name, (_, 0, 3)) => {
            let from = if name == "xreadgroup" { 4 } else { 1 };
            specs.push((flag, Begin::Keyword("STREAMS", from), Find::Range(-1, 1, 2)));
        }
        // A pattern of `SORT` may be spelled `STORE`, so clients have to ask `COMMAND GETKEYS`.
        (_, (_, 0, 4)) => specs.push(("OW", Begin::Unknown, Find::Unknown)),
        _ => {}
    }
    specs
}

/// Writes one half of a key specification.
fn describe_search(s: &mut Session, kind: &str, keyword: Option<&str>, numbers: &[(&str, i64)]) {
    s.out.map(2);
    s.out.bulk(b"type");
    s.out.bulk(kind.as_bytes());
    s.out.bulk(b"spec");
    s.out.map(usize::from(keyword.is_some()) + numbers.len());
    if let Some(keyword) = keyword {
        s.out.bulk(b"keyword");
        s.out.bulk(keyword.as_bytes());
    }
    for (name, value) in numbers {
        s.out.bulk(name.as_bytes());
        s.out.int(*value);
    }
}

/// Writes the key specifications, in the format of Redis 7.
fn describe_keys(s: &mut Session, command: &Command) {
    let specs = key_specs(command);
    s.out.array(specs.len());
    for (flag, begin, find) in specs {
        s.out.map(3);
        s.out.bulk(b"flags");
        s.out.set(1);
        s.out.simple(flag);
        s.out.bulk(b"begin_search");
        match begin {
            Begin::Index(index) => describe_search(s, "index", None, &[("index", index)]),
            Begin::Keyword(word, from) => {
                describe_search(s, "keyword", Some(word), &[("startfrom", from)])
            }
            Begin::Unknown => describe_search(s, "unknown", None, &[]),
        }
        s.out.bulk(b"find_keys");
        match find {
            Find::Range(last, step, limit) => {
                let numbers = [("lastkey", last), ("keystep", step), ("limit", limit)];
                describe_search(s, "range", None, &numbers);
            }
            Find::Count(step) => {
                let numbers = [("keynumidx", 0), ("firstkey", 1), ("keystep", step)];
                describe_search(s, "keynum", None, &numbers);
            }
            Find::Unknown => describe_search(s, "unknown", None, &[]),
        }
    }
}

pub(crate) fn command(s: &mut Session, args: Args<'_>) -> CommandResult {
    if is_help(args) {
        return container(s, args);
    }
    let count = top_level_commands(s).count();
    s.out.array(count);
    for command in top_level_commands(s) {
        describe(s, command);
    }
    Ok(())
}

pub(crate) fn command_count(s: &mut Session, _: Args<'_>) -> CommandResult {
    let count = top_level_commands(s).count();
    s.out.count(count);
    Ok(())
}

pub(crate) fn command_list(s: &mut Session, args: Args<'_>) -> CommandResult {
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
            (5, b"pattern") => Box::new(|_| true),
            _ => return Err(SYNTAX),
        };
    let rows = s.table.rows.iter();
    let names: Vec<_> = rows.filter(|c| wanted(c)).map(|c| c.name).collect();
    // Every container answers HELP.
    let containers = s
        .table
        .rows
        .iter()
        .filter(|c| c.exec_mode == ExecMode::Container);
    let help = containers.map(|c| format!("{}|help", c.name));
    let help: Vec<_> = help.filter(|_| args.len() == 2 || is_pattern).collect();
    let mut matcher = glob::Matcher::new(pattern.as_deref().unwrap_or(b"*"));
    let mut matching = Vec::new();
    for name in names.into_iter().chain(help.iter().map(String::as_str)) {
        if matcher.matches(name.as_bytes())? {
            matching.push(name);
        }
    }
    s.out.array(matching.len());
    for name in matching {
        s.out.bulk(name.as_bytes());
    }
    Ok(())
}

/// Looks up a name as `COMMAND INFO` spells it, such as `get` or `client|list`.
pub(super) fn named(s: &Session, name: &[u8]) -> Option<&'static Command> {
    let row = s.table.find(name)?;
    s.table.rows.get(usize::from(row))
}

pub(crate) fn command_info(s: &mut Session, args: Args<'_>) -> CommandResult {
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

pub(crate) fn command_docs(s: &mut Session, args: Args<'_>) -> CommandResult {
    let wanted: Vec<_> = if args.len() == 2 {
        top_level_commands(s).collect()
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
fn getkeys_command<'a>(
    s: &Session,
    args: Args<'a>,
) -> Result<(&'static Command, Args<'a>), CommandError> {
    let inner = args.from(2);
    let Some(mut command) = named(s, inner.get(0)) else {
        return Err(command_error("ERR Invalid command specified"));
    };
    if let Some(sub) = s.table.find_sub(command.name, inner.get(1)) {
        command = &s.table.rows[usize::from(sub)];
    }
    if command.keys.0 == 0 {
        return Err(command_error("ERR The command has no key arguments"));
    }
    if !command.accepts_arity(inner.len()) {
        return Err(command_error(
            "ERR Invalid number of arguments specified for command",
        ));
    }
    if has_bad_key_count(command, inner) {
        return Err(command_error("ERR Invalid arguments specified for command"));
    }
    Ok((command, inner))
}

/// Whether the argument `numkeys` is not a number of keys that follow it. A script may have no keys.
fn has_bad_key_count(command: &Command, args: Args<'_>) -> bool {
    let (first @ 1.., 0, step @ (1 | 2)) = command.keys else {
        return false;
    };
    let at = (first + step - 1) as usize;
    let following = args.from(at + 1).len() as i64;
    let is_valid = integer(args.get(at)).is_some_and(|count| (1..=following).contains(&count));
    !is_valid && !command.runs_script()
}

pub(crate) fn command_getkeys(s: &mut Session, args: Args<'_>) -> CommandResult {
    let (command, inner) = getkeys_command(s, args)?;
    let keys = command.key_positions(inner);
    s.out.array(keys.clone().count());
    for at in keys {
        s.out.bulk(inner.get(at));
    }
    Ok(())
}

/// The Redis key flags that describe how a command accesses a key.
fn key_flags(command: &Command, is_first: bool) -> &'static [&'static str] {
    match (command.key_access, is_first) {
        _ if !command.flags.writes => &["RO", "access"],
        (KeyAccess::Values, true) if command.group == "geo" => &["RO", "access"],
        (KeyAccess::Values, false) if command.group == "geo" => &["OW", "update"],
        (KeyAccess::Moves, true) => &["RW", "access", "delete"],
        (KeyAccess::Moves, false) => &["RW", "insert"],
        (KeyAccess::Copies, true) | (KeyAccess::Gathers, false) => &["RO", "access"],
        (KeyAccess::Copies, false) | (KeyAccess::Gathers, true) => &["OW", "update"],
        (KeyAccess::Values, _) => &["RW", "access", "update"],
        (KeyAccess::Nothing | KeyAccess::ValuesIfRequested, _) => {
            match (command.name, command.exec_mode) {
                ("del" | "unlink", _) => &["RM", "delete"],
                (_, ExecMode::Blind) => &["OW", "update"],
                _ => &["RW", "update"],
            }
        }
    }
}

pub(crate) fn command_getkeysandflags(s: &mut Session, args: Args<'_>) -> CommandResult {
    let (command, inner) = getkeys_command(s, args)?;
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
