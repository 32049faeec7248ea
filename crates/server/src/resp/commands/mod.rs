//! Server commands: `COMMAND`, `INFO`, `CONFIG`, `SLOWLOG`, persistence and `WAIT`.
//!
//! This file has the handlers that several commands share, and those too small for a file of their own.

use firn_service::redis::databases::database_of;

use crate::resp::commands::command::named;
use crate::resp::parse::Args;
use crate::resp::session::{CommandError, SYNTAX, Session, command_error};

pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod info;
pub(crate) mod persistence;
pub(crate) mod slowlog;

type CommandResult = Result<(), CommandError>;

/// Replies to `HELP` of a container command. Other subcommands have their own handlers.
pub(crate) fn container(s: &mut Session, args: Args<'_>) -> CommandResult {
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

pub(crate) fn zero(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.out.int(0);
    Ok(())
}

pub(crate) fn empty_map(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.out.map(0);
    Ok(())
}

pub(crate) fn accept(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.out.ok();
    Ok(())
}

pub(crate) fn memory_stats(s: &mut Session, _: Args<'_>) -> CommandResult {
    let stats = s.shared.core.engine_stats();
    let memory = stats.memory;
    let databases = stats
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

pub(crate) fn empty_array(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.out.array(0);
    Ok(())
}

pub(crate) fn debug(_: &mut Session, _: Args<'_>) -> CommandResult {
    Err(command_error(
        "ERR DEBUG command not allowed. If the enable-debug-command option is set to \"local\", you can run it from a local connection, otherwise you need to set this option in the configuration file, and then restart the server.",
    ))
}
