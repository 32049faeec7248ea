//! The `firn` command: parses the arguments, runs a subcommand and sets the exit code.
//!
//! Each subcommand has a file under `cmd`, with its flags. Shared flags are in `flags`. The help, manual pages,
//! completions and `docs/reference/cli.md` are generated from them. Data goes to stdout and everything else to stderr.
//! The exit code identifies the kind of failure (`exit`).

mod allocator;
mod bench;
mod cmd;
mod debug_build;
mod embedded;
mod exit;
mod flags;
mod host;
mod output;
mod progress;
mod redis_flags;
mod signals;
mod store;
mod text;
mod tuple_text;

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    crate::allocator::tune();
    // If the limit cannot be raised, the store works within the current one.
    let _ = firn_io::fs::os::descriptors::raise_limit();
    let cli = match crate::cmd::cli::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => match crate::redis_flags::explain(&error, std::env::args_os().skip(1)) {
            Some(failure) => return failure.report(),
            None => error.exit(),
        },
    };
    crate::output::set_quiet(cli.quiet);
    firn_import::messages::set_printer(firn_import::messages::Printer {
        note: crate::output::note,
        warn: crate::output::warn,
    });
    let result = crate::cmd::run(cli.command);
    crate::store::remove_node_copies();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}
