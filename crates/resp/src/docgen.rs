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
        let _ = write!(
            page,
            "\n### {title}\n\n| Command | Permission | Description |\n|---|---|---|\n"
        );
        for command in commands().filter(|c| c.group == *group) {
            let name = command.name.to_uppercase().replace('|', " ");
            let syntax = command.syntax.replace('|', "\\|");
            let space = if syntax.is_empty() { "" } else { " " };
            // The page says once that a permission is on the keys, unless a row names something else.
            let need = need(command).to_string().replace(" on the keys", "");
            let summary = command.summary;
            let _ = writeln!(page, "| `{name}{space}{syntax}` | {need} | {summary} |");
        }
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
