//! `firn cluster state`, `clone`, `take-over`, `resume`, `rejoin` and `reset-time`, which work on a node's directory.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use firn_cluster::Intent;
use firn_io::Env;
use firn_server::cluster::stopped::{self, Kept, NodeDir};
use firn_server::config::Machine;
use firn_server::serve::ServeError;
use serde_json::{Value, json};

use crate::cmd::confirm;
use crate::exit::{Exit, Failure, Result};
use crate::flags::ReplaceArgs;
use crate::flags::parse::path;
use crate::output::{self, ReportFormat, note, warn};
use crate::{host, store};

#[derive(Debug, Args)]
pub(crate) struct StateArgs {
    /// Data directory
    #[arg(long, value_name = "DIR", value_parser = path())]
    data_dir: PathBuf,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    format: ReportFormat,
}

#[derive(Debug, Args)]
pub(crate) struct CloneArgs {
    /// Data directory to create
    #[arg(value_name = "TARGET", value_parser = path())]
    target: PathBuf,
    /// Data directory to copy; it must not be in use by a server
    #[arg(long, value_name = "DIR", value_parser = path())]
    data_dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct TakeOverArgs {
    /// Data directory; it must not be in use by a server
    #[arg(long, value_name = "DIR", value_parser = path())]
    data_dir: PathBuf,
    #[command(flatten)]
    replace: ReplaceArgs,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ResumeArgs {
    /// Data directory; it must not be in use by a server
    #[arg(long, value_name = "DIR", value_parser = path())]
    data_dir: PathBuf,
    /// Also resume a node that has diverged, or force a replacement whose original has a quorum
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RejoinArgs {
    /// Data directory; it must not be in use by a server
    #[arg(long, value_name = "DIR", value_parser = path())]
    data_dir: PathBuf,
    /// Delete the data instead, for example if it is too damaged to read
    #[arg(long)]
    discard: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ResetTimeArgs {
    /// Data directory; it must not be in use by a server
    #[arg(long, value_name = "DIR", value_parser = path())]
    data_dir: PathBuf,
}

fn existing(dir: &Path) -> Result<PathBuf> {
    if !Env::os(1).fs.exists(dir)? {
        return Err(Failure::usage(format!("{} does not exist", dir.display())));
    }
    Ok(host::absolute(dir))
}

pub(super) fn state(args: &StateArgs) -> Result<()> {
    let dir = existing(&args.data_dir)?;
    let NodeDir { identity, file } = NodeDir::read(&Env::os(1), &dir).map_err(Failure::usage)?;
    let state = file.state();
    let mut fields = json!(state);
    fields["cluster"] = json!(identity.map(|it| it.cluster));
    fields["node"] = json!(identity.map(|it| it.node));
    if args.format == ReportFormat::Json {
        output::print_json(&fields)?;
    } else {
        fields["fence"] = json!(match &state.fence {
            None => "none".to_owned(),
            Some(fence) if identity.is_some() || state.refusal().is_some() => fence.to_string(),
            Some(fence) => format!(
                "it may join a cluster, but bootstraps none, because {}",
                fence.finding
            ),
        });
        print_fields(&fields)?;
    }
    if state.fence.is_some() {
        return Err(Failure::silent(Exit::Unreachable));
    }
    Ok(())
}

/// Prints the fields that are set.
fn print_fields(fields: &Value) -> Result<()> {
    let mut out = output::stdout();
    for (name, value) in fields.as_object().into_iter().flatten() {
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        if !["null", "false", "[]", "{}"].contains(&text.as_str()) {
            writeln!(out, "{name:<14}{text}")?;
        }
    }
    Ok(out.flush()?)
}

pub(super) fn clone(args: &CloneArgs) -> Result<()> {
    let (_copy, db) = store::open_to_copy(&store::existing_store(&args.data_dir)?)?;
    let target = host::absolute(&args.target);
    let cloned = stopped::clone(
        &Env::os(2),
        &db,
        &target,
        &Machine::detect().engine_options(),
    );
    db.close()?;
    if let Some(shard) = cloned.map_err(ServeError::from)? {
        warn(format_args!(
            "warning: the clone has only the keys of shard {shard}. A move or a write over shards that was in \
             progress may be incomplete. `firn restore --clone` clones all shards"
        ));
    }
    note(format_args!(
        "{} is a clone; serve it alone, or with --init-cluster",
        args.target.display()
    ));
    Ok(())
}

pub(super) fn take_over(args: &TakeOverArgs) -> Result<()> {
    let dir = existing(&args.data_dir)?;
    let warning = format!(
        "this makes {} replace the cluster from whose backups it was restored, and fences its nodes, even if they are \
         only cut off; their writes since the restore point are lost",
        dir.display()
    );
    confirm(args.yes, &warning)?;
    let intent = match args.replace.intent() {
        Intent::Unstated => Intent::Replace,
        stated => stated,
    };
    let config = args.replace.node_config()?;
    let original =
        stopped::take_over(&Env::os(2), &dir, &config, intent).map_err(ServeError::from)?;
    note(format_args!(
        "start the node; it then replaces the cluster {original}"
    ));
    Ok(())
}

pub(super) fn resume(args: &ResumeArgs) -> Result<()> {
    let dir = existing(&args.data_dir)?;
    match stopped::resume(&Env::os(1), &dir, args.force).map_err(ServeError::from)? {
        Some(fence) => note(format_args!(
            "lifted the fence ({}); the node is fenced again if the cause remains",
            fence.reason.name()
        )),
        None => note(format_args!("the directory has no fence; start the node")),
    }
    Ok(())
}

pub(super) fn rejoin(args: &RejoinArgs) -> Result<()> {
    let dir = existing(&args.data_dir)?;
    let fate = if args.discard {
        "deletes its data, which may be the only copy"
    } else {
        "sets its data aside"
    };
    let warning = format!(
        "this ends the node in {} and {fate}. It can join only a cluster that has a quorum without it",
        dir.display()
    );
    confirm(args.yes, &warning)?;
    let options = Machine::detect().engine_options();
    let kept =
        stopped::rejoin(&Env::os(2), &dir, &options, !args.discard).map_err(ServeError::from)?;
    if let Some(kept) = kept {
        let (kept, contents) = match kept {
            Kept::Database(dir) => (
                dir,
                "the node's data, and `firn export --data-dir` reads it",
            ),
            Kept::Files(dir) => (
                dir,
                "the node's files as they were, because HOME was missing or damaged",
            ),
        };
        let mut out = output::stdout();
        writeln!(out, "{}", kept.display())?;
        out.flush()?;
        note(format_args!("that directory has {contents}"));
    }
    note(format_args!("start the node with --join"));
    Ok(())
}

pub(super) fn reset_time(args: &ResetTimeArgs) -> Result<()> {
    stopped::reset_time(&Env::os(1), &existing(&args.data_dir)?).map_err(ServeError::from)?;
    note(format_args!(
        "the node goes by its wall clock; do the same for all nodes before you start one"
    ));
    Ok(())
}
