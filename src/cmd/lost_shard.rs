//! `firn shards restore`: removes a lost shard from the store, and writes its keys from the backups to the other
//! shards.
//!
//! The store changes only after the backups have been read. While the lost shard is still listed, the ranges to restore
//! are those that no surviving shard owns. If it was already removed, as by an interrupted run, they are the ranges
//! that it owned at the end of its backups.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use firn_api::shards::ShardStatus;
use firn_api::text::percent_decode;
use firn_backup::catalog::{self, utc_ceil};
use firn_backup::choice::Request;
use firn_backup::restore::Transfer;
use firn_backup::shard_choice::choose_restore;
use firn_backup::shard_restore::RestoredShards;
use firn_common::{Span, SpanMap};
use firn_engine::{Db, WriteBatch, WriteOptions};
use firn_io::Env;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, ShardState};
use firn_server::backup::restore::{Restored, Restorer, Shards};
use firn_server::config::Machine;
use firn_service::shard::keys_of;

use crate::cmd::backup::ByteProgress;
use crate::cmd::cluster::MemberArgs;
use crate::cmd::restore::parse_time;
use crate::cmd::restore_entries::import_dump;
use crate::cmd::{confirm, export};
use crate::exit::{Exit, Failure, Result};
use crate::flags::{BackupLocationArgs, StoreArgs, VersionArgs};
use crate::host;
use crate::output::{note, warn};
use crate::progress::Progress;
use crate::store::{self, Access, Range, Store};

/// The timeout of the removal, which ends with a check of all data.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Args)]
pub(crate) struct LostShardArgs {
    /// Number of the lost shard
    #[arg(value_name = "SHARD")]
    shard: ShardId,
    #[command(flatten)]
    destination: BackupLocationArgs,
    #[command(flatten)]
    versions: VersionArgs,
    /// Restore point, in the formats of `firn restore --at` [default: the end of the shard's backups]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Go on although the shard is removed already, as after an interruption; also restores the keys that clients have
    /// deleted since
    #[arg(long)]
    resume: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// Key ranges by namespace.
type Ranges = BTreeMap<String, SpanMap<()>>;

pub(super) fn run(args: &LostShardArgs) -> Result<()> {
    let shard = args.shard;
    let client = args
        .member
        .tls
        .connect(&store::server(args.member.server.as_ref()))?;
    let client = client.deadline(REMOVAL_TIMEOUT);
    let status = client.shards()?;
    check_store(&status, shard)?;
    if !args.resume && status.shards.iter().all(|it| it.shard != shard) {
        let detail = format!(
            "the store has no shard {shard}. If it had one, a restore now would also bring back the keys that clients \
             have deleted since its removal; nothing was changed"
        );
        return Err(Failure::new(Exit::Refused, detail)
            .advise("if its keys are still missing, pass --resume"));
    }
    let scratch = host::temp_dir("firn-restore")?;
    let last_ranges = last_ranges(args, &status)?;
    let restored = restore(
        args,
        args.at.as_deref(),
        &status.store,
        &scratch.path().join("store"),
    )?;
    let Some((lost_dir, point)) = restored.shards.get(&shard) else {
        let detail = format!("the backups of that time do not have shard {shard}");
        return Err(
            Failure::new(Exit::NotFound, detail).advise("pass --at with a time before it was lost")
        );
    };
    let mut ranges = match last_ranges {
        Some(ranges) => ranges,
        None => lost_ranges(&status, shard, lost_dir)?,
    };
    let namespaces = Store::Remote(Box::new(client.clone())).namespaces()?;
    ranges.retain(|name, _| namespaces.iter().any(|(live, _)| live == name));
    for (namespace, spans) in &ranges {
        for (span, ()) in spans.spans() {
            warn(format_args!("to restore: {}", keys_of(namespace, span)));
        }
    }
    let as_of = utc_ceil(point.time_ms);
    let warning = format!(
        "this gives up shard {shard}, and restores those keys as of {as_of}. Its nodes must stay down"
    );
    confirm(args.yes, &warning)?;
    let report = client.force_remove_shard(shard, false)?;
    for repair in &report.repairs {
        note(format_args!("repair: {repair}"));
    }
    require_none(&report.problems)?;
    note(format_args!(
        "removed shard {shard}; if the restore is interrupted, run the command again with --resume"
    ));
    // Search every restored shard: at the restore point, a lost range may still have belonged to another shard.
    for (dir, _) in restored.shards.values() {
        let db = open(dir)?;
        for (namespace, spans) in &ranges {
            for (span, ()) in spans.spans() {
                copy_range(args, &db, namespace, span, &scratch.path().join("dump"))?;
            }
        }
        db.close()?;
    }
    note(format_args!(
        "restored the keys of shard {shard} as of {as_of}"
    ));
    Ok(())
}

/// Checks that `shard` is really lost, and that `status` completely lists the ranges of all other shards.
fn check_store(status: &ShardStatus, shard: ShardId) -> Result<()> {
    if shard == CATALOG_SHARD {
        return Err(Failure::usage(
            "shard 0 holds the catalog: recover one of its nodes, or restore the store",
        ));
    }
    let mut problems = Vec::new();
    for listed in &status.shards {
        if listed.shard == shard && listed.error.is_none() {
            return Err(Failure::usage(format!(
                "shard {shard} answers, so its keys are not lost"
            )));
        }
        if listed.shard != shard && (listed.error.is_some() || listed.state == "suspended") {
            problems.push(format!(
                "shard {} does not serve either: bring it back",
                listed.shard
            ));
        }
    }
    // Refuse while ranges are moving. A moving range has no owner for a moment, and would be mistaken for a lost one.
    for job in status
        .jobs
        .iter()
        .filter(|job| job.state == "running" && job.to != shard)
    {
        problems.push(format!(
            "job {0} is moving keys: run `firn shards balance off` and `firn shards cancel {0}`",
            job.id
        ));
    }
    require_none(&problems)
}

fn require_none(problems: &[String]) -> Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Refused, problems.join("; ")).advise("then run the command again"))
}

fn open(dir: &Path) -> Result<Db> {
    Ok(Db::open(dir, Machine::detect().engine_options())?)
}

/// Restores all shards of the sharded store `store` into `target`.
fn restore(
    args: &LostShardArgs,
    at: Option<&str>,
    store: &str,
    target: &Path,
) -> Result<RestoredShards> {
    let env = Env::os(2);
    let now_ms = env.clock.unix_ms();
    let repository = args.destination.open_to_read(&env, &args.versions)?;
    let survey = catalog::survey(&repository)?;
    let newest_chain = |shard| {
        let chains = survey.iter().filter(|chain| {
            chain
                .shard
                .is_some_and(|tag| tag.shard == shard && format!("{:016x}", tag.store) == store)
        });
        chains.max_by_key(|chain| chain.until_ms).ok_or_else(|| {
            let detail = format!("the destination has no backup of shard {shard} of store {store}");
            Failure::new(Exit::NotFound, detail).advise("see `firn backup list`")
        })
    };
    let chain = newest_chain(args.shard)?;
    let at_ms = match at {
        Some(at) => parse_time(at, now_ms).map_err(Failure::usage)?,
        None => chain.until_ms,
    };
    let request = Request {
        at_ms: Some(at_ms),
        now_ms: Some(now_ms),
        store: Some(&chain.store().to_string()),
        chain: None,
        // It does not matter if this leaves out later writes of the other shards: those shards are alive and still have
        // them.
        allow_older: true,
    };
    let choice = choose_restore(&repository, &request)?;
    for warning in choice.warnings() {
        warn(format_args!("warning: {warning}"));
    }
    let progress_bar = ByteProgress::new("restore");
    let transfer = Transfer {
        limiter: &args.destination.rate_limiter(&env),
        max_requests: usize::MAX,
        on_progress: &|progress| progress_bar.update(progress),
    };
    let restored =
        Restorer::new(false, Shards::All).run(&env, (&repository, &choice), target, transfer);
    progress_bar.finish();
    match restored? {
        Restored::Sharded(shards) => Ok(shards),
        Restored::Whole(_) => Err(Failure::usage(
            "the store had no shards at that time: choose another with --at",
        )),
    }
}

/// For a shard that is already removed and a restore with `--at`: the ranges that the shard owned at the end of its
/// backups. Otherwise `None`. A range that it handed over after `--at` is not lost, and restoring it would bring
/// deleted keys back.
fn last_ranges(args: &LostShardArgs, status: &ShardStatus) -> Result<Option<Ranges>> {
    if args.at.is_none() || status.shards.iter().any(|it| it.shard == args.shard) {
        return Ok(None);
    }
    let scratch = host::temp_dir("firn-restore")?;
    let restored = restore(args, None, &status.store, &scratch.path().join("store"))?;
    let Some((dir, _)) = restored.shards.get(&args.shard) else {
        return Err(Failure::usage(format!(
            "shard {} had left the store before its backups ended, so its keys are not lost",
            args.shard
        )));
    };
    lost_ranges(status, args.shard, dir).map(Some)
}

/// The ranges to restore. `dir` has the restored database of `shard`.
fn lost_ranges(status: &ShardStatus, shard: ShardId, dir: &Path) -> Result<Ranges> {
    let is_listed = status.shards.iter().any(|it| it.shard == shard);
    let lost = open(dir)?;
    let state = ShardState::load(&lost)?;
    let mut ranges = Ranges::new();
    for namespace in lost.namespaces() {
        let spans = ranges.entry(namespace.name().to_owned()).or_default();
        if is_listed {
            spans.insert(Span::ALL, ());
        } else if let Some(state) = &state {
            for (span, _) in state.ranges(namespace.id()).spans() {
                spans.insert(span.clone(), ());
            }
        }
    }
    lost.close()?;
    if !is_listed {
        return Ok(ranges);
    }
    for other in status.shards.iter().filter(|it| it.shard != shard) {
        for range in &other.ranges {
            let start = percent_decode(&range.start).map_err(Failure::usage)?;
            let end = range
                .end
                .as_deref()
                .map(percent_decode)
                .transpose()
                .map_err(Failure::usage)?;
            if let Some(spans) = ranges.get_mut(&range.namespace) {
                spans.remove(&Span::new(&start, end.as_deref()));
            }
        }
    }
    Ok(ranges)
}

/// Copies the keys of a range from a restored shard into the live store, except those that exist there. `dump` is a
/// temporary file.
fn copy_range(
    args: &LostShardArgs,
    db: &Db,
    namespace: &str,
    span: &Span,
    dump: &Path,
) -> Result<()> {
    let ns = db.namespace_or_create(namespace)?;
    if !db.scan(&ns, span.scan_options().keys_only())?.next()? {
        return Ok(());
    }
    let target = StoreArgs {
        server: args.member.server.clone(),
        data_dir: None,
        ns: namespace.to_owned(),
        memory: None,
        no_direct_routing: true,
        tls: args.member.tls.clone(),
    };
    let range = Range {
        start: span.start.to_vec(),
        end: span.end.as_deref().map(<[u8]>::to_vec),
        ..Range::default()
    };
    let live_keys = Range {
        keys_only: true,
        ..range.clone()
    };
    let source = Store::Embedded {
        db: db.clone(),
        ns: ns.clone(),
    };
    Store::open(&target, Access::Read)?.scan(&live_keys, &mut |entry| {
        warn_if_large(&source, entry.key)?;
        let mut batch = WriteBatch::new();
        batch.delete(&ns, entry.key)?;
        db.write(batch, &WriteOptions::buffered())?;
        Ok(true)
    })?;
    let range = Range {
        in_parts: true,
        ..range
    };
    let mut progress = Progress::new("export", None);
    host::create_output(dump, |out| {
        export::write_dump(&source, &range, out, &mut progress)
    })?;
    progress.finish();
    import_dump(dump, target)
}

/// Warns if an existing key is a large collection in the backup. Those are written in parts, so an interrupted run may
/// have left it incomplete.
fn warn_if_large(backup: &Store, key: &[u8]) -> Result<()> {
    let range = Range {
        start: key.to_vec(),
        end: Some([key, &[0]].concat()),
        ..Range::in_parts()
    };
    backup.scan(&range, &mut |entry| {
        if !entry.part().is_last() {
            warn(format_args!(
                "warning: the large collection {} exists, and stays. If an interrupted run was writing it, rename it \
                 and run the command again with --resume",
                crate::text::escape(key)
            ));
        }
        Ok(false)
    })
}
