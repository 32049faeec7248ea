//! The top-level command line. The help, manual pages, completions and `docs/reference/cli.md` are generated from it.
//!
//! The flags of each subcommand are in its own file. Shared flags are in `flags`.

use clap::{Parser, Subcommand};

use crate::bench::args::BenchArgs;
use crate::cmd::backup::BackupArgs;
use crate::cmd::batch::BatchArgs;
use crate::cmd::checkpoint::CheckpointArgs;
use crate::cmd::cluster::ClusterArgs;
use crate::cmd::compare::CompareArgs;
use crate::cmd::completions::{CompletionsArgs, ManArgs, ReferenceArgs};
use crate::cmd::config::ConfigArgs;
use crate::cmd::del::DelArgs;
use crate::cmd::demo::DemoArgs;
use crate::cmd::doctor::DoctorArgs;
use crate::cmd::export_args::ExportArgs;
use crate::cmd::get::GetArgs;
use crate::cmd::health::HealthArgs;
use crate::cmd::import::ImportArgs;
use crate::cmd::inspect::InspectArgs;
use crate::cmd::ns::NsArgs;
use crate::cmd::put::PutArgs;
use crate::cmd::repair::RepairArgs;
use crate::cmd::restore::RestoreArgs;
use crate::cmd::scan::ScanArgs;
use crate::cmd::serve::ServeArgs;
use crate::cmd::shards::ShardsArgs;
use crate::cmd::top::TopArgs;
use crate::cmd::user::{RoleArgs, UserArgs};
use crate::cmd::verify::VerifyArgs;
use crate::cmd::watch::WatchArgs;
use crate::exit::EXIT_CODES;

fn exit_codes() -> String {
    let mut help = String::from("Exit codes:\n");
    for (exit, meaning) in EXIT_CODES {
        help.push_str(&format!("  {}  {meaning}\n", exit as u8));
    }
    help.push_str("\nData goes to stdout, messages to stderr.");
    help
}

/// A persistent, ordered key/value store: the server, its client and its administration tools.
#[derive(Debug, Parser)]
#[command(name = "firn", version, after_help = exit_codes())]
pub(crate) struct Cli {
    /// Quiet mode: print only data and errors
    #[arg(long, short, global = true)]
    pub(crate) quiet: bool,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    Serve(ServeArgs),
    Get(GetArgs),
    #[command(visible_alias = "set")]
    Put(PutArgs),
    #[command(visible_aliases = ["rm", "delete"])]
    Del(DelArgs),
    #[command(visible_alias = "ls")]
    Scan(ScanArgs),
    Batch(BatchArgs),
    Import(ImportArgs),
    Export(ExportArgs),
    Compare(CompareArgs),
    Ns(NsArgs),
    Cluster(ClusterArgs),
    Shards(ShardsArgs),
    User(UserArgs),
    Role(RoleArgs),
    Watch(WatchArgs),
    Top(TopArgs),
    Bench(Box<BenchArgs>),
    Verify(VerifyArgs),
    Repair(RepairArgs),
    Checkpoint(CheckpointArgs),
    Backup(BackupArgs),
    Restore(RestoreArgs),
    Inspect(InspectArgs),
    Config(ConfigArgs),
    Doctor(DoctorArgs),
    Health(HealthArgs),
    Demo(DemoArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
    #[command(hide = true)]
    Reference(ReferenceArgs),
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_argument_definitions_are_consistent() {
        super::Cli::command().debug_assert();
    }
}
