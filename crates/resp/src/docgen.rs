//! Generates `docs/reference/redis-commands.md` from `page.md`, the command table, the parameters of `CONFIG SET`, and
//! the commands of a real Redis in `redis-commands.txt`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::command::{Command, REDIS_COMMANDS, need, redis_commands};
use crate::commands::config;
use crate::table::{COMMANDS, has_command};
use firn_service::redis::spec::REDIS_VERSION;

/// The command groups and their headings, in page order.
const GROUPS: &[(&str, &str)] = &[
    ("string", "Strings"),
    ("hash", "Hashes"),
    ("list", "Lists"),
    ("set", "Sets"),
    ("sorted-set", "Sorted sets"),
    ("stream", "Streams"),
    ("bitmap", "Bitmaps"),
    ("hyperloglog", "HyperLogLogs"),
    ("geo", "Geospatial indexes"),
    ("json", "JSON"),
    ("search", "Search"),
    ("generic", "Keys"),
    ("transactions", "Transactions"),
    ("scripting", "Scripts and functions"),
    ("connection", "Connections"),
    ("server", "Server"),
    ("pubsub", "Pub/sub"),
    ("cluster", "Cluster"),
    ("sentinel", "Sentinel"),
    ("firn", "FirnDB extensions"),
];

/// The commands of Redis whose summaries say something about FirnDB that `redis-differences.md` does not. The page
/// describes these, and the commands that Redis lacks. It only lists the others.
const DESCRIBED: &[&str] = &[
    "unlink",
    "touch",
    "keys",
    "restore",
    "object|idletime",
    "object|refcount",
    "object|freq",
    "wait",
    "waitaof",
    "script|flush",
    "script|debug",
    "function|stats",
    "function|kill",
    "select",
    "auth",
    "client|no-evict",
    "client|no-touch",
    "flushdb",
    "memory|purge",
    "module|list",
    "lolwut",
    "config|rewrite",
    "config|resetstat",
    "latency|latest",
    "latency|history",
    "latency|reset",
    "role",
    "bgrewriteaof",
    "lastsave",
    "debug",
    "acl|setuser",
    "acl|load",
    "acl|save",
    "spublish",
    "readonly",
    "readwrite",
    "cluster|slots",
    "cluster|shards",
];

const HEAD: &str = include_str!("page.md");

/// The documented commands: all except containers that require a subcommand.
pub fn commands() -> impl Iterator<Item = &'static Command> {
    let is_container =
        |command: &Command| COMMANDS.subcommands(command).next().is_some() && command.arity == -2;
    let rows = COMMANDS.rows.iter();
    rows.filter(move |command| !is_container(command))
}

/// The names in alphabetical order, each as code.
fn name_list(names: impl Iterator<Item = impl AsRef<str>>) -> String {
    let mut names: Vec<_> = names.map(|name| format!("`{}`", name.as_ref())).collect();
    names.sort();
    names.join(", ")
}

/// A table of the commands that Redis has and the command table lacks, by group.
fn missing_commands() -> String {
    let mut missing = BTreeMap::<_, Vec<_>>::new();
    for (group, name) in redis_commands() {
        if !has_command(name) {
            let name = name.to_uppercase().replace('|', " ");
            missing.entry(group).or_default().push(name);
        }
    }
    let mut table = String::from("| Group | Commands |\n|---|---|");
    for (group, names) in missing {
        let _ = write!(table, "\n| {group} | {} |", name_list(names.iter()));
    }
    table
}

/// Whether the page leaves the description of a command to the documentation of Redis.
fn is_standard(command: &Command) -> bool {
    !DESCRIBED.contains(&command.name) && redis_commands().any(|(_, name)| name == command.name)
}

/// The permission of a command. The page says once that it is on the keys, unless a row names something else.
fn permission(command: &Command) -> String {
    need(command).to_string().replace(" on the keys", "")
}

/// The keywords in a command's syntax, each once and as code.
fn options(command: &Command) -> String {
    let mut keywords: Vec<String> = Vec::new();
    for word in command.syntax.split([' ', '[', ']', '|']) {
        let keyword = format!("`{word}`");
        if word.starts_with(char::is_uppercase) && !keywords.contains(&keyword) {
            keywords.push(keyword);
        }
    }
    keywords.join(", ")
}

/// A table of a group's standard commands, if it has any. Commands with equal options and permissions share a row.
fn standard_commands(group: &str) -> String {
    let mut rows: Vec<(Vec<String>, String)> = Vec::new();
    for command in commands().filter(|command| command.group == group && is_standard(command)) {
        let name = format!("`{}`", command.name.to_uppercase().replace('|', " "));
        let cells = format!("{} | {}", options(command), permission(command));
        match rows.iter().position(|row| row.1 == cells) {
            Some(index) => rows[index].0.push(name),
            None => rows.push((vec![name], cells)),
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let mut table = String::from("\n| Commands | Options | Permission |\n|---|---|---|\n");
    for (names, cells) in rows {
        let _ = writeln!(table, "| {} | {cells} |", names.join(", "));
    }
    table
}

/// A table of a group's other commands, if it has any, with the syntax and the summary of each.
fn described_commands(group: &str) -> String {
    let mut rows = String::new();
    for command in commands().filter(|command| command.group == group && !is_standard(command)) {
        let name = command.name.to_uppercase().replace('|', " ");
        let syntax = command.syntax.replace('|', "\\|");
        let space = if syntax.is_empty() { "" } else { " " };
        let need = permission(command);
        let summary = command.summary;
        let _ = writeln!(rows, "| `{name}{space}{syntax}` | {need} | {summary} |");
    }
    if rows.is_empty() {
        return rows;
    }
    format!("\n| Command | Permission | Description |\n|---|---|---|\n{rows}")
}

/// Renders the page.
pub fn page() -> String {
    let listed_version = REDIS_COMMANDS.split_whitespace().nth(2).unwrap_or_default();
    let mut page = HEAD
        .replace("REDIS_VERSION", REDIS_VERSION)
        .replace("LISTED_VERSION", listed_version)
        .replace("MISSING_COMMANDS", &missing_commands())
        .replace(
            "EFFECTIVE_PARAMETERS",
            &name_list(config::effective_names()),
        )
        .replace("IGNORED_PARAMETERS", &name_list(config::ignored_names()));
    for (group, title) in GROUPS {
        let _ = writeln!(page, "\n### {title}");
        page.push_str(&standard_commands(group));
        page.push_str(&described_commands(group));
    }
    page
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "reads and writes a page of the documentation"
    )]
    use super::*;

    #[test]
    fn the_list_of_the_client_is_fresh() {
        let is_keyed = |command: &&Command| {
            let (first, last, step) = command.keys;
            // A last position of 0 and the step 1 or 3 mean that a count or an option precedes the keys.
            let begins_with_key = first == 1 && (last != 0 || matches!(step, 2 | 4));
            let is_data = firn_service::redis::table::COMMANDS.find(command.name.as_bytes());
            begins_with_key
                && is_data.is_some()
                && !command.flags.blocks
                && !command.facts.has_cursor
        };
        let keyed = COMMANDS.rows.iter().filter(is_keyed);
        let mut lines: Vec<_> = keyed.map(|command| format!("{}\n", command.name)).collect();
        lines.sort();
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../client/src/keyed_commands.txt"
        );
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, lines.concat()).unwrap();
        }
        let stored = std::fs::read_to_string(path).unwrap();
        assert!(
            stored == lines.concat(),
            "{path} is stale: UPDATE=1 rewrites it"
        );
    }

    #[test]
    fn the_page_is_fresh_and_complete() {
        for name in DESCRIBED {
            assert!(commands().any(|command| command.name == *name), "{name}");
        }
        for command in COMMANDS.rows {
            assert!(
                GROUPS.iter().any(|(group, _)| *group == command.group),
                "{}",
                command.name
            );
        }
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/reference/redis-commands.md"
        );
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, page()).unwrap();
        }
        let stored = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            stored == page(),
            "docs/reference/redis-commands.md is stale: UPDATE=1 rewrites it"
        );
    }
}
