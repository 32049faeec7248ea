//! Server commands: `COMMAND`, `INFO`, `CONFIG`, `SLOWLOG`, persistence and `WAIT`.
//!
//! This file has the handlers that several commands share, and those too small for a file of their own.

use crate::commands::command::named;
use crate::parse::Args;
use crate::session::{CommandError, SYNTAX, Session, command_error};

pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod info;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod modules;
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

pub(crate) fn accept(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.out.ok();
    Ok(())
}

pub(crate) fn empty_array(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.out.array(0);
    Ok(())
}

pub(crate) fn debug(_: &mut Session, _: Args<'_>) -> CommandResult {
    Err(command_error(
        "ERR DEBUG command not allowed. FirnDB has no DEBUG subcommands: use INFO or `firn inspect`.",
    ))
}
