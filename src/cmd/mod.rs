//! The subcommands, one per file, and their shared helpers.

use std::ffi::OsStr;
use std::io::{self, BufRead, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;

use crate::cmd::cli::CliCommand;
use crate::exit::{Failure, Result};
use crate::flags::{KeyArgs, RangeArgs};
use crate::output;
use crate::store::Range;
use crate::text::{self, KeyEncoding};

mod backup;
mod batch;
mod batch_keys;
mod checkpoint;
pub(crate) mod cli;
mod cluster;
mod compare;
mod completions;
mod config;
mod del;
mod demo;
mod doctor;
mod export;
mod export_args;
mod follow;
mod get;
mod health;
mod import;
mod import_check;
mod import_host;
mod import_scan;
mod inspect;
mod lost_shard;
mod ns;
mod put;
mod repair;
mod restore;
mod restore_entries;
mod restore_shards;
mod scan;
mod serve;
mod shards;
mod top;
mod user;
mod verify;
mod watch;

pub(crate) use crate::cmd::doctor::machine;

/// Runs a subcommand.
pub(crate) fn run(command: CliCommand) -> Result<()> {
    match command {
        CliCommand::Serve(args) => serve::run(args),
        CliCommand::Get(args) => get::run(&args),
        CliCommand::Put(args) => put::run(args),
        CliCommand::Del(args) => del::run(&args),
        CliCommand::Scan(args) => scan::run(&args),
        CliCommand::Batch(args) => batch::run(&args),
        CliCommand::Import(args) => import::run(&args),
        CliCommand::Export(args) => export::run(&args),
        CliCommand::Compare(args) => compare::run(&args),
        CliCommand::Ns(args) => ns::run(args),
        CliCommand::Cluster(args) => cluster::run(args),
        CliCommand::Shards(args) => shards::run(args),
        CliCommand::User(args) => user::run(args),
        CliCommand::Role(args) => user::roles(args),
        CliCommand::Watch(args) => watch::run(&args),
        CliCommand::Top(args) => top::run(&args),
        CliCommand::Bench(args) => crate::bench::run(&args),
        CliCommand::Verify(args) => verify::run(&args),
        CliCommand::Repair(args) => repair::run(&args),
        CliCommand::Checkpoint(args) => checkpoint::run(&args),
        CliCommand::Backup(args) => backup::run(&args),
        CliCommand::Restore(args) => restore::run(args),
        CliCommand::Inspect(args) => inspect::run(&args),
        CliCommand::Config(args) => config::run(args),
        CliCommand::Doctor(args) => doctor::run(&args),
        CliCommand::Health(args) => health::run(&args),
        CliCommand::Demo(args) => demo::run(&args),
        CliCommand::Completions(args) => completions::completions(&args),
        CliCommand::Man(args) => completions::man(&args),
        CliCommand::Reference(args) => completions::reference(&args),
    }
}

/// Tells the user if a key that is taken as text looks like a printed one. Returns whether it does.
fn note_printed_key(key: &[u8]) -> bool {
    let Some((encoding, _)) = text::as_printed_key(key) else {
        return false;
    };
    output::note(format_args!(
        "{} is taken as text; if it is a printed key, pass --key-encoding {encoding}",
        String::from_utf8_lossy(key)
    ));
    true
}

/// Decodes a key argument.
fn key_bytes(argument: &OsStr, keys: KeyArgs) -> Result<Vec<u8>> {
    if keys.key_encoding == KeyEncoding::Text {
        note_printed_key(argument.as_bytes());
    }
    keys.key_encoding.decode(argument.as_bytes())
}

/// Converts the range flags to a [`Range`].
fn range_of(args: &RangeArgs, keys: KeyArgs) -> Result<Range> {
    let bytes = |argument: &Option<std::ffi::OsString>| {
        argument
            .as_deref()
            .map(|argument| key_bytes(argument, keys))
            .transpose()
    };
    if let Some(argument) = &args.prefix {
        let prefix = key_bytes(argument, keys)?;
        let end = keys
            .key_encoding
            .tuple_prefix_end(argument.as_bytes(), &prefix)
            .or_else(|| firn_engine::key::prefix_end(&prefix));
        return Ok(Range {
            start: prefix,
            end,
            ..Range::default()
        });
    }
    let start = bytes(&args.start)?.unwrap_or_default();
    let mut end = bytes(&args.end)?;
    if args.include_end
        && let Some(end) = &mut end
    {
        end.push(0);
    }
    if end.as_ref().is_some_and(|end| *end <= start) {
        return Err(Failure::usage(
            "the range is empty: --end is not after --start",
        ));
    }
    Ok(Range {
        start,
        end,
        ..Range::default()
    })
}

/// Confirms a destructive operation, with `--yes` or an interactive prompt. Fails if there is neither `--yes` nor a
/// terminal.
fn confirm(yes: bool, warning: &str) -> Result<()> {
    if yes {
        return Ok(());
    }
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        let mut err = io::stderr().lock();
        write!(err, "{warning}. Continue? [y/N] ")?;
        err.flush()?;
        let mut answer = String::new();
        io::stdin().lock().read_line(&mut answer)?;
        if is_yes(&answer) {
            return Ok(());
        }
        return Err(Failure::usage("cancelled; nothing was done"));
    }
    Err(Failure::usage(format!("{warning}: pass --yes to confirm")))
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_y_and_yes_confirm() {
        for answer in ["y\n", "Y\n", "yes\n", " Yes\r\n"] {
            assert!(is_yes(answer), "{answer:?}");
        }
        for answer in ["", "\n", "n\n", "no\n", "yesterday\n"] {
            assert!(!is_yes(answer), "{answer:?}");
        }
    }
}
