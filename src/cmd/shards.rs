//! `firn shards`: spreads a store over several clusters, and moves key ranges between them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use firn_api::shards::{Balancer, MoveJob, ShardCheck, ShardStatus};
use firn_api::text::percent_decode;
use firn_client::blocking::Client;
use firn_io::Env;
use serde_json::json;

use crate::cmd::cluster::MemberArgs;
use crate::cmd::lost_shard::{self, LostShardArgs};
use crate::exit::{Exit, Failure, Result};
use crate::flags::{KeyArgs, RangeArgs};
use crate::output::{self, ReportFormat, Table, note, warn};
use crate::store::{self, DEFAULT_NAMESPACE};
use crate::text::{count, escape, size};

/// Spread a store over several clusters
///
/// A shard is a cluster that owns ranges of keys. Every node serves every key, and every one of these commands.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn shards enable\n  firn shards add 10.0.0.4:8080\n  firn shards status\n  firn shards move --start m --to 1 --wait"
)]
pub(crate) struct ShardsArgs {
    #[command(subcommand)]
    action: ShardsAction,
}

#[derive(Debug, Subcommand)]
enum ShardsAction {
    /// Make this cluster shard 0, the owner of all keys
    ///
    /// This changes some guarantees. The command lists the changes and asks first.
    Enable {
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Make the store an ordinary cluster again, after all shards but shard 0 were removed
    Disable {
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Switch the balancer on or off; it is on by default
    ///
    /// The balancer moves ranges until the shards have similar sizes and loads. Switch it off to place ranges yourself.
    Balance {
        /// Whether the balancer may start jobs
        #[arg(value_enum, value_name = "STATE")]
        switch: Switch,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Add an empty cluster as a shard, and print its number
    ///
    /// Its nodes need certificates from the same CA as the store's, and the same join token. The command is safe to
    /// repeat. For a cluster that is a shard already, for example after a restore, it records the current addresses.
    Add {
        /// HTTP address of any node of that cluster, as the store's nodes reach it
        #[arg(value_name = "ADDR")]
        address: String,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Start a job that moves a key range to a shard, and print its number
    ///
    /// Without --prefix, --start or --end, the job moves the whole namespace. The store serves requests meanwhile.
    Move {
        /// Namespace
        #[arg(long, value_name = "NAME", default_value = DEFAULT_NAMESPACE)]
        ns: String,
        #[command(flatten)]
        range: RangeArgs,
        /// Number of the target shard
        #[arg(long, value_name = "SHARD")]
        to: u16,
        /// Wait until the job ends; interrupting the command does not stop the job
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Stop a move job after its current piece; the keys that it has moved stay moved
    Cancel {
        /// Number of the job
        #[arg(value_name = "JOB")]
        job: u64,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Start jobs that move all ranges of a shard to other shards, and print their numbers
    ///
    /// The balancer gives the shard no keys until you move some to it.
    Drain {
        /// Number of the shard
        #[arg(value_name = "SHARD")]
        shard: u16,
        /// Wait until the jobs end; interrupting the command does not stop them
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Remove a drained shard permanently; its data directories must not be used again
    Remove {
        /// Number of the shard
        #[arg(value_name = "SHARD")]
        shard: u16,
        /// Give up a shard that is lost for good, together with its keys; lists what is lost, and asks first
        #[arg(long)]
        force: bool,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Give up a shard that is lost for good, and restore its keys from the backups into the other shards
    ///
    /// Only the lost ranges are written, and a key that exists in the store stays. The backups of all shards are first
    /// restored into the system's temporary directory. Keep clients from writing the lost keys until the command ends.
    Restore(LostShardArgs),
    /// Print the shards, their ranges and the move jobs; exits with 3 if a shard is unreachable
    Status {
        /// Print only the number of the shard that owns this key
        #[arg(long, value_name = "KEY")]
        key: Option<OsString>,
        /// Namespace of --key [default: default]
        #[arg(long, value_name = "NAME", requires = "key")]
        ns: Option<String>,
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Verify the ownership of all keys and the copies of the catalog; exits with 1 on problems
    Check {
        /// Give every key one owner, resume recovered shards, and list each change
        #[arg(long)]
        repair: bool,
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        member: MemberArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

/// What `enable` changes for the store's clients.
const CHANGES: &str = "\
With shards, these guarantees change:
  - Versions order the writes of one key, no longer all writes.
  - A move raises the versions of its keys. A condition on the old version fails, and the client must read again.
  - A watch orders the changes of each key, and resumes from a token. With several shards, `from` is refused.
  - Blocked Redis clients are served in order among the clients of one node.
  - Each shard has its own time. A move shifts a key's lifetime by at most 100 ms.
  - A namespace is no longer dropped at one instant. It is gone everywhere when the drop is answered.
  - A stale scan sees one past instant for each shard, and DBSIZE adds counts of different instants.
  - If a shard fails after a batch is committed, the versions of its writes are reported as null.
  - `firn import --follow` needs --replace to load a new snapshot or to apply a flush.
These stop working at once, with the error `unsupported`:
  - checkpoints and `firn backup --server`. Use `firn export` or the setting backup.to.";

/// The timeout of a request, which may wait for several shards in turn.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout of a check, which grows with the data.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3600);
/// The interval at which `--wait` asks for the jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which `--wait` reports progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// `--wait` gives up when the jobs could not be listed for this long.
const OUTAGE_LIMIT: Duration = Duration::from_secs(60);

pub(crate) fn run(args: ShardsArgs) -> Result<()> {
    match args.action {
        ShardsAction::Enable { yes, member } => enable(&member, yes),
        ShardsAction::Disable { member } => {
            connect(&member)?.disable_shards()?;
            note(format_args!("the store is an ordinary cluster again"));
            Ok(())
        }
        ShardsAction::Balance { switch, member } => {
            let balancer = connect(&member)?.set_balancing(switch == Switch::On);
            note(format_args!("{}", describe(&balancer?)));
            Ok(())
        }
        ShardsAction::Add { address, member } => {
            // Strip the URL scheme: the server decides itself whether to reach that address with TLS.
            let bare = address.split_once("://").map_or(&*address, |url| url.1);
            let bare = store::server(Some(&bare.trim_end_matches('/').to_owned()));
            let shard = connect(&member)?.add_shard(&bare)?.shard;
            print_line(shard)?;
            note(format_args!(
                "the cluster at {bare} is shard {shard}; the balancer gives it keys unless it is off, which `firn \
                 shards status` shows"
            ));
            Ok(())
        }
        ShardsAction::Move {
            ns,
            range,
            to,
            wait,
            keys,
            member,
        } => {
            let (range, client) = (super::range_of(&range, keys)?, connect(&member)?);
            let job = client
                .namespace(&ns)
                .start_move(&range.start, range.end.as_deref(), to);
            started(&client, &[job?], wait)
        }
        ShardsAction::Cancel { job, member } => {
            let job = connect(&member)?.cancel_move(job)?;
            note(format_args!("{}", progress(&job)));
            Ok(())
        }
        ShardsAction::Drain {
            shard,
            wait,
            member,
        } => {
            let client = connect(&member)?;
            let jobs = client.drain_shard(shard)?;
            if jobs.is_empty() {
                note(format_args!("shard {shard} owns no ranges"));
            }
            started(&client, &jobs, wait)
        }
        ShardsAction::Remove {
            shard,
            force: true,
            yes,
            member,
        } => force_remove(&member, shard, yes),
        ShardsAction::Remove {
            shard, yes, member, ..
        } => {
            super::confirm(yes, &format!("this removes shard {shard} permanently"))?;
            connect(&member)?.remove_shard(shard)?;
            note(format_args!("removed shard {shard}; stop its nodes"));
            Ok(())
        }
        ShardsAction::Status {
            key: Some(key),
            ns,
            format,
            keys,
            member,
        } => {
            let client = connect(&member)?.namespace(ns.as_deref().unwrap_or(DEFAULT_NAMESPACE));
            let shard = client.key_owner(super::key_bytes(&key, keys)?);
            match (shard?, format) {
                (shard, ReportFormat::Json) => output::print_json(&json!({ "shard": shard })),
                (shard, ReportFormat::Table) => print_line(shard),
            }
        }
        ShardsAction::Restore(args) => lost_shard::run(&args),
        ShardsAction::Status { format, member, .. } => status(&member, format),
        ShardsAction::Check {
            repair,
            format,
            member,
        } => {
            let client = connect(&member)?.deadline(CHECK_TIMEOUT);
            let report = if repair {
                client.repair_shards()
            } else {
                client.check_shards()
            };
            print_check(&report?, format)
        }
    }
}

fn connect(member: &MemberArgs) -> Result<Client> {
    let client = member.tls.connect(&store::server(member.server.as_ref()))?;
    Ok(client.deadline(REQUEST_TIMEOUT))
}

fn print_line(value: impl std::fmt::Display) -> Result<()> {
    let mut out = output::stdout();
    writeln!(out, "{value}")?;
    Ok(out.flush()?)
}

fn enable(member: &MemberArgs, yes: bool) -> Result<()> {
    warn(format_args!("{CHANGES}"));
    super::confirm(yes, "this makes the store sharded")?;
    let status = connect(member)?.enable_shards()?;
    note(format_args!(
        "store {} is sharded; `firn shards add ADDR` adds a cluster to it",
        status.store
    ));
    Ok(())
}

/// A bound of a range, from its percent-encoded form.
fn bound(key: &str) -> String {
    let bytes = percent_decode(key).unwrap_or_else(|_| key.into());
    format!("\"{}\"", escape(&bytes))
}

/// The start and the end of a range.
fn bounds(start: &str, end: Option<&str>) -> [String; 2] {
    let start = Some(start).filter(|start| !start.is_empty());
    [
        start.map_or("(first)".into(), bound),
        end.map_or("(last)".into(), bound),
    ]
}

fn progress(job: &MoveJob) -> String {
    let detail = job.detail.as_ref().map(|detail| format!(": {detail}"));
    let verb = if job.state == "failed" { "has" } else { "is" };
    format!(
        "job {} {verb} {} ({} keys, {} moved){}",
        job.id,
        job.state,
        count(job.moved_keys),
        size(job.moved_bytes),
        detail.unwrap_or_default()
    )
}

/// Reports new jobs, and follows them if `wait` is set.
fn started(client: &Client, jobs: &[MoveJob], wait: bool) -> Result<()> {
    for job in jobs {
        print_line(job.id)?;
        let [start, end] = bounds(&job.start, job.end.as_deref());
        note(format_args!(
            "job {} moves the keys of {} from {start} up to {end} to shard {}",
            job.id, job.namespace, job.to
        ));
    }
    if wait { follow(client, jobs) } else { Ok(()) }
}

/// Reports the changes of jobs until all have ended. Fails unless all are done.
fn follow(client: &Client, jobs: &[MoveJob]) -> Result<()> {
    let clock = Env::os(1).clock;
    // The last reported form of each unfinished job.
    let mut open: BTreeMap<u64, MoveJob> = jobs.iter().map(|job| (job.id, job.clone())).collect();
    let (mut listed_at, mut reported_at) = (clock.monotonic(), clock.monotonic());
    let mut incomplete = Vec::new();
    while !open.is_empty() {
        clock.sleep(POLL_INTERVAL);
        let listed = match client.move_jobs() {
            Ok(listed) => listed,
            Err(error) => {
                let is_transient = error.exit_code() == Exit::Unreachable as u8;
                if is_transient && clock.monotonic() - listed_at < OUTAGE_LIMIT {
                    continue;
                }
                let advice = "the jobs continue; `firn shards status` shows them";
                return Err(Failure::from(error).advise(advice));
            }
        };
        listed_at = clock.monotonic();
        let is_due = listed_at - reported_at >= PROGRESS_INTERVAL;
        if is_due {
            reported_at = listed_at;
        }
        open.retain(|id, reported| {
            let Some(job) = listed.iter().find(|job| job.id == *id) else {
                incomplete.push(format!("job {id} has ended and is no longer listed"));
                return false;
            };
            if job.is_finished() && job.state != "done" {
                incomplete.push(progress(job));
                return false;
            }
            let has_changed = (&job.state, &job.detail) != (&reported.state, &reported.detail);
            if has_changed || (is_due && job != reported) {
                // The reason for a pause is shown even with --quiet, because the job may wait for the operator.
                let report = if job.state == "paused" { warn } else { note };
                report(format_args!("{}", progress(job)));
                reported.clone_from(job);
            }
            !job.is_finished()
        });
    }
    if incomplete.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Refused, incomplete.join("; "))
        .advise("the keys that have moved stay moved, and the others stay where they were; see `firn shards status`"))
}

fn status(member: &MemberArgs, format: ReportFormat) -> Result<()> {
    let status = connect(member)?.shards()?;
    if format == ReportFormat::Json {
        output::print_json(&json!(status))?;
    } else {
        let mut out = output::stdout();
        print_status(&mut out, &status)?;
        out.flush()?;
    }
    if status.shards.iter().any(|shard| shard.error.is_some()) {
        Err(Failure::silent(Exit::Unreachable))
    } else {
        Ok(())
    }
}

fn print_status(out: &mut dyn Write, status: &ShardStatus) -> io::Result<()> {
    writeln!(out, "store {}\n", status.store)?;
    let head = [
        "shard", "state", "nodes", "leader", "ranges", "keys", "size", "writes/s", "intents",
        "catalog",
    ];
    let (mut shards, mut ranges) = (Table::new(&head), Vec::new());
    for shard in &status.shards {
        let mut members = shard.members.iter();
        let leader = members.find(|member| Some(member.node) == shard.leader);
        let rough = if shard.counted { "" } else { "~" };
        let reported = [
            leader.map_or("-".into(), |leader| leader.http.clone()),
            shard.ranges.len().to_string(),
            format!("{rough}{}", count(shard.approximate_keys)),
            format!("{rough}{}", size(shard.bytes)),
            count(shard.writes_per_second),
            shard.intents.to_string(),
            shard.catalog_version.to_string(),
        ];
        let reported = reported.map(|cell| shard.error.as_ref().map_or(cell, |_| "-".into()));
        let known = [
            shard.shard.to_string(),
            if !shard.drained || shard.state != "active" {
                shard.state.clone()
            } else if shard.error.is_none() && shard.ranges.is_empty() {
                "drained".to_owned()
            } else {
                "draining".to_owned()
            },
            shard.members.len().to_string(),
        ];
        shards.row(known.into_iter().chain(reported));
        ranges.extend(shard.ranges.iter().map(|range| (range, shard.shard)));
    }
    shards.print(out)?;
    for shard in &status.shards {
        if let Some(error) = &shard.error {
            writeln!(out, "shard {} is unreachable: {error}", shard.shard)?;
        }
    }
    writeln!(out, "\n{}", describe(&status.balancer))?;
    ranges.sort_by_cached_key(|&(range, _)| (&range.namespace, percent_decode(&range.start).ok()));
    let mut table = Table::new(&["namespace", "start", "end", "shard", "size"]);
    for (range, shard) in ranges {
        let [start, end] = bounds(&range.start, range.end.as_deref());
        let (namespace, bytes) = (range.namespace.clone(), size(range.approximate_bytes));
        table.row([namespace, start, end, shard.to_string(), bytes]);
    }
    writeln!(out)?;
    table.print(out)?;
    if status.jobs.is_empty() {
        return Ok(());
    }
    let head = [
        "job",
        "namespace",
        "start",
        "end",
        "to",
        "reason",
        "keys",
        "moved",
        "state",
    ];
    let mut table = Table::new(&head);
    for job in &status.jobs {
        let [start, end] = bounds(&job.start, job.end.as_deref());
        let state = match &job.detail {
            Some(detail) => format!("{} ({detail})", job.state),
            None => job.state.clone(),
        };
        table.row([
            job.id.to_string(),
            job.namespace.clone(),
            start,
            end,
            job.to.to_string(),
            job.reason.clone(),
            count(job.moved_keys),
            size(job.moved_bytes),
            state,
        ]);
    }
    writeln!(out)?;
    table.print(out)
}

fn describe(balancer: &Balancer) -> String {
    format!("the balancer is {}: {}", balancer.state, balancer.detail)
}

fn force_remove(member: &MemberArgs, shard: u16, yes: bool) -> Result<()> {
    let client = connect(member)?.deadline(CHECK_TIMEOUT);
    if !yes {
        let planned = client.force_remove_shard(shard, true)?;
        warn(format_args!("Without shard {shard}:"));
        for line in planned.repairs.iter().chain(&planned.problems) {
            warn(format_args!("  - {line}"));
        }
        let warning = format!(
            "this gives up shard {shard} and all its keys. Its nodes must stay down. If one of them survives, `firn \
             cluster recover` saves the keys, and so does `firn shards restore`"
        );
        super::confirm(false, &warning)?;
    }
    let report = client.force_remove_shard(shard, false)?;
    note(format_args!("removed shard {shard}"));
    print_check(&report, ReportFormat::Table)
}

fn print_check(report: &ShardCheck, format: ReportFormat) -> Result<()> {
    if format == ReportFormat::Json {
        output::print_json(&json!(report))?;
    } else {
        for repair in &report.repairs {
            print_line(format_args!("repair: {repair}"))?;
        }
        report.problems.iter().try_for_each(print_line)?;
        print_line(format_args!(
            "shards: {}, ranges: {}, problems: {}",
            report.shards,
            report.ranges,
            report.problems.len()
        ))?;
    }
    if report.problems.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::NotFound))
    }
}
