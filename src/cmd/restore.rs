//! `firn restore`: point-in-time restore into a new data directory or an existing store.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use chrono::offset::LocalResult;
use chrono::{
    DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat, TimeZone as _, Utc,
};
use clap::Args;
use firn_backup::Repository;
use firn_backup::catalog::utc;
use firn_backup::choice::Request;
use firn_backup::restore::Transfer;
use firn_backup::shard_choice::choose_restore;
use firn_backup::shard_restore::RestoredShards;
use firn_cluster::Intent;
use firn_cluster::replacement::Outcome;
use firn_io::Env;
use firn_server::backup::restore::{Restored, Restorer, Shards};
use firn_server::cluster::stopped::settle_restore;
use firn_server::serve::ServeError;

use crate::cmd::backup::ByteProgress;
use crate::cmd::confirm;
use crate::cmd::restore_entries::{Entries, NewerKeys};
use crate::cmd::restore_shards::print_next_steps;
use crate::exit::{Exit, Failure, Result};
use crate::flags::parse::path;
use crate::flags::{
    BackupLocationArgs, KeyArgs, RangeArgs, ReplaceArgs, StoreArgs, TlsArgs, VersionArgs,
};
use crate::host;
use crate::output;
use crate::store::{self, Access, DEFAULT_NAMESPACE};

/// Restore a store from backups, optionally to a point in time
///
/// With DIR, creates a data directory for `firn serve`. With --server or --data-dir, writes the entries of one
/// namespace into an existing store, overwriting entries with the same keys; the whole backup is first restored into
/// the system's temporary directory. Keys keep the remaining time to live that they had at the restore point.
///
/// A sharded store is restored to a consistent cut of all shards, with one data directory DIR/shard-N for each.
///
/// Without --clone or --replace, the restore of a cluster asks the old members at its first start. If they have a
/// quorum, it is a clone. Otherwise it replaces their cluster, and fences those that call it.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn restore /mnt/backups ./data\n  firn restore s3://bucket/shop ./data --at '2026-12-20 14:05'\n  firn restore /mnt/backups --from-ns shop --prefix user/ --server db:8080 --ns rescued"
)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(crate) destination: BackupLocationArgs,
    #[command(flatten)]
    pub(crate) versions: VersionArgs,
    /// Data directory to create; it may exist if it is empty
    #[arg(value_name = "DIR", value_parser = path(), conflicts_with_all = ["server", "data_dir"])]
    pub(crate) target: Option<PathBuf>,
    /// Restore point: '2026-12-20 14:05:30' (local time; append Z for UTC), 14:05 (today) or 10m (ten minutes ago)
    /// [default: the last write in the backups]
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,
    /// ID of the store to restore, as shown by `firn backup list`, if several stores wrote to the destination; the
    /// ID of any shard selects its sharded store
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) store: Option<String>,
    /// Accept a state that does not reach the restore point, or leaves out backed-up writes
    #[arg(long)]
    pub(crate) allow_older: bool,
    /// Chain to restore, as shown by `firn backup list`; other chains are ignored
    #[arg(long, value_name = "NAME")]
    pub(crate) chain: Option<String>,
    /// Include users and roles
    #[arg(long, conflicts_with_all = ["server", "data_dir"])]
    pub(crate) with_users: bool,
    /// Make a separate store for a drill or for staging, which never contacts the original or uploads beside its
    /// backups
    #[arg(long, conflicts_with_all = ["server", "data_dir", "replace", "force"])]
    pub(crate) clone: bool,
    #[command(flatten)]
    pub(crate) replace: ReplaceArgs,
    /// Address of a server to write the entries to, instead of creating a directory
    #[arg(
        long,
        value_name = "ADDR",
        conflicts_with = "data_dir",
        help_heading = "Store"
    )]
    pub(crate) server: Option<String>,
    /// Existing data directory to write the entries to; it must not be in use by a server
    #[arg(long, value_name = "DIR", help_heading = "Store", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// Target namespace, created if it does not exist [default: default]
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "target",
        help_heading = "Store"
    )]
    pub(crate) ns: Option<String>,
    /// Source namespace in the backup [default: default]
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "target",
        help_heading = "Store"
    )]
    pub(crate) from_ns: Option<String>,
    /// Prefix of the keys to restore
    #[arg(
        long,
        value_name = "KEY",
        conflicts_with = "target",
        help_heading = "Store"
    )]
    pub(crate) prefix: Option<OsString>,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    /// What to do with the keys of the range that the store has and the backup lacks; required if there are any
    #[arg(
        long,
        value_enum,
        value_name = "ACTION",
        conflicts_with = "target",
        help_heading = "Store"
    )]
    pub(crate) newer_keys: Option<NewerKeys>,
    /// Do not ask before writing one namespace over another that is also in the backup
    #[arg(long, short, conflicts_with = "target", help_heading = "Store")]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

pub(crate) fn run(mut args: RestoreArgs) -> Result<()> {
    let env = Env::os(2);
    let into_store = args.server.is_some() || args.data_dir.is_some();
    if args.target.is_none() && !into_store {
        // If the environment supplies the backup location, a single argument is the target directory.
        let argument = args.destination.address.take();
        let argument = argument
            .filter(|argument| !argument.contains("://") && args.destination.location().is_ok());
        args.target = argument.map(PathBuf::from);
        if args.target.is_none() {
            return Err(Failure::usage(
                "a restore target is required: pass the backup location and either a new directory or --server ADDR",
            ));
        }
        for (flag, is_given) in [
            ("--ns", args.ns.is_some()),
            ("--from-ns", args.from_ns.is_some()),
            ("--prefix", args.prefix.is_some()),
            ("--newer-keys", args.newer_keys.is_some()),
        ] {
            if is_given {
                let detail =
                    format!("{flag} requires an existing store as the target: pass --server ADDR");
                return Err(Failure::usage(detail));
            }
        }
    }
    if into_store && args.replace.intent() != Intent::Unstated {
        return Err(Failure::usage(
            "--replace and --force require a new directory as the target",
        ));
    }
    let config = args.replace.node_config()?;
    let now_ms = env.clock.unix_ms();
    let at_ms = args.at.as_deref().map(|at| parse_time(at, now_ms));
    let at_ms = at_ms.transpose().map_err(Failure::usage)?;
    let repository = args.destination.open_to_read(&env, &args.versions)?;
    if let Some(target) = &args.target {
        let target = host::absolute(target);
        let restored = restore_to_dir(&env, &repository, &args, at_ms, &target)?;
        let intent = if args.clone {
            Intent::Clone
        } else {
            args.replace.intent()
        };
        let dirs = Vec::from_iter(
            restored
                .databases()
                .into_iter()
                .map(|(dir, _)| dir.as_path()),
        );
        if let Some(outcome) =
            settle_restore(&env, &dirs, &config, intent).map_err(ServeError::from)?
        {
            report(outcome, intent)?;
        }
        let mut out = output::stdout();
        for (dir, point) in restored.databases() {
            writeln!(out, "{}: as of {}", dir.display(), point.describe())?;
        }
        if let Restored::Sharded(shards) = &restored {
            print_next_steps(&mut out, shards)?;
        }
        return Ok(out.flush()?);
    }
    let [from, to] = [&args.from_ns, &args.ns]
        .map(|name| name.clone().unwrap_or_else(|| DEFAULT_NAMESPACE.into()));
    let range = RangeArgs {
        prefix: args.prefix.clone(),
        start: None,
        end: None,
        include_end: false,
    };
    // Refuse a mistyped prefix before the download.
    if let Some(prefix) = &args.prefix {
        args.keys.key_encoding.decode(prefix.as_encoded_bytes())?;
    }
    output::note(format_args!(
        "restoring namespace {from:?} of the backup into namespace {to:?} of the store"
    ));
    // Restore to a temporary directory, then export and import, which handles all data types.
    let scratch = host::temp_dir("firn-restore")?;
    let (dir, dump) = (scratch.path().join("store"), scratch.path().join("dump"));
    let restored = restore_to_dir(&env, &repository, &args, at_ms, &dir)?;
    let (mut namespaces, mut sources) = (Vec::new(), Vec::new());
    for (dir, _) in restored.databases() {
        let own = namespaces_in(dir)?;
        // A restored shard holds only the keys that it owns, so each key is written once.
        sources.extend(own.contains(&from).then_some(dir.as_path()));
        if namespaces.is_empty() {
            namespaces = own;
        }
    }
    if !namespaces.contains(&from) {
        let detail = format!(
            "the backup has no namespace {from:?}: pass --from-ns with one of {namespaces:?}"
        );
        return Err(Failure::new(Exit::NotFound, detail));
    }
    if from != to && namespaces.contains(&to) {
        let warning = format!(
            "this writes the keys of {from:?} over those of {to:?}, although the backup has its own {to:?}. To \
             restore a namespace to itself, pass its name to both --from-ns and --ns"
        );
        if io::stdin().is_terminal() && io::stderr().is_terminal() {
            confirm(args.yes, &warning)?
        } else {
            output::note(format_args!("{warning}"))
        }
    }
    let entries = Entries {
        dirs: sources,
        namespace: &from,
        range,
        keys: args.keys,
        target: StoreArgs {
            server: args.server.clone(),
            data_dir: args.data_dir.clone(),
            ns: to,
            memory: None,
            no_direct_routing: true,
            tls: args.tls.clone(),
        },
        newer_keys: args.newer_keys,
    };
    entries.restore(&dump)?;
    match &restored {
        Restored::Whole((_, point)) => {
            output::note(format_args!(
                "restored the entries as of {}",
                point.describe()
            ));
        }
        Restored::Sharded(restored) => {
            for (shard, (_, point)) in &restored.shards {
                let state = point.describe();
                output::note(format_args!(
                    "restored the entries of shard {shard} as of {state}"
                ));
            }
        }
    }
    Ok(())
}

/// Tells the user whether the restored cluster will be a separate clone or will replace the original.
fn report(outcome: Outcome, intent: Intent) -> Result<()> {
    match outcome {
        Outcome::Clone(_) if intent == Intent::Clone => {
            output::note(format_args!("this is a clone, and replaces no cluster"));
        }
        Outcome::Clone(cause) => output::warn(format_args!(
            "this is a clone for now, because {cause}. If it reaches no quorum of that cluster at its first start, it \
             replaces it; for a drill, restore with --clone"
        )),
        Outcome::Undecided(_) => output::warn(format_args!(
            "members of the original take connections, but could not be asked without their certificates or join \
             token. The first start asks again, and replaces the original unless that has a quorum; for a drill, \
             restore with --clone"
        )),
        Outcome::Unclear(_) => {
            output::warn(format_args!("{}", outcome.warning().unwrap_or_default()));
        }
        Outcome::Replace => output::warn(format_args!(
            "started as a cluster, this replaces the original and fences its nodes, even if they are only cut off; for \
             a drill, restore with --clone"
        )),
        Outcome::Refuse(cause) => {
            let advice = "the data is restored, but fenced. Stop that cluster, and run `firn cluster resume` on each \
                          restored directory";
            return Err(Failure::new(Exit::Refused, cause).advise(advice));
        }
    }
    Ok(())
}

/// The names of the clients' namespaces in a data directory.
fn namespaces_in(dir: &Path) -> Result<Vec<String>> {
    let db = store::open_db(dir, None, Access::Read)?;
    let names = db.namespaces().into_iter().map(|ns| ns.name().to_owned());
    let names = names.filter(|name| !name.starts_with(char::is_control));
    let names = names.collect();
    db.close()?;
    Ok(names)
}

/// Restores the backup into the directory `target`.
fn restore_to_dir(
    env: &Env,
    repository: &Repository,
    args: &RestoreArgs,
    at_ms: Option<u64>,
    target: &Path,
) -> Result<Restored> {
    let request = Request {
        at_ms,
        now_ms: Some(env.clock.unix_ms()),
        store: args.store.as_deref(),
        chain: args.chain.as_deref(),
        allow_older: args.allow_older,
    };
    let choice = choose_restore(repository, &request).map_err(|error| {
        match at_ms.filter(|&at_ms| at_ms > env.clock.unix_ms()) {
            Some(at_ms) => Failure::from(error).advise(format!(
                "{} is in the future; --at may need a date",
                utc(at_ms)
            )),
            None => error.into(),
        }
    })?;
    if let Some(at_ms) = at_ms {
        output::note(format_args!("restoring the state of {}", utc(at_ms)));
    }
    let warn = |warning: &String| output::warn(format_args!("warning: {warning}"));
    let progress_bar = ByteProgress::new("restore");
    let transfer = Transfer {
        limiter: &args.destination.rate_limiter(env),
        max_requests: usize::MAX,
        on_progress: &|progress| progress_bar.update(progress),
    };
    choice.warnings().iter().for_each(warn);
    let shards = if args.target.is_some() {
        Shards::All
    } else {
        Shards::AsDatabases
    };
    let mut restorer = Restorer::new(args.with_users, shards);
    let restored = restorer.run(env, (repository, &choice), target, transfer);
    progress_bar.finish();
    let restored = restored?;
    for (_, point) in restored.databases() {
        point.warnings.iter().for_each(warn);
        for skipped in &point.skipped {
            output::note(format_args!(
                "a newer backup is damaged, so an older backup and more of the log were used: {skipped}"
            ));
        }
    }
    if let Restored::Sharded(RestoredShards { left_out, .. }) = &restored {
        for shard in left_out {
            output::note(format_args!(
                "shard {shard} has no backup from that time and owned no keys: the restored store does not include it"
            ));
        }
    }
    if restorer.had_users() && !args.with_users && args.target.is_some() {
        output::note(format_args!(
            "users and roles were not restored: any client of the new server has full access, unless you create \
             users or restore with --with-users"
        ));
    }
    Ok(restored)
}

/// Parses the argument of `--at` into Unix milliseconds.
pub(crate) fn parse_time(text: &str, now_ms: u64) -> std::result::Result<u64, String> {
    let text = text.trim();
    let ms = |at: i64| u64::try_from(at).map_err(|_| format!("{text} is before 1970"));
    if let Ok(at) = DateTime::parse_from_rfc3339(text) {
        return ms(at.timestamp_millis());
    }
    // Accept the `UTC` suffix that `firn backup list` prints.
    let (bare, is_utc) = match text
        .strip_suffix("UTC")
        .or_else(|| text.strip_suffix(['Z', 'z']))
    {
        Some(bare) => (bare.trim_end(), true),
        None => (text, false),
    };
    let now = i64::try_from(now_ms).unwrap_or(i64::MAX);
    let today = if is_utc {
        Utc.timestamp_millis_opt(now)
            .single()
            .map(|now| now.date_naive())
    } else {
        Local
            .timestamp_millis_opt(now)
            .single()
            .map(|now| now.date_naive())
    };
    let times = ["%H:%M:%S%.f", "%H:%M"];
    let time = |text: &str| {
        times
            .iter()
            .find_map(|form| NaiveTime::parse_from_str(text, form).ok())
    };
    let date = |text: &str| NaiveDate::parse_from_str(text, "%Y-%m-%d").ok();
    let at: Option<NaiveDateTime> = match bare.split_once([' ', 'T']) {
        Some((day, hour)) => date(day)
            .zip(time(hour.trim()))
            .map(|(day, hour)| day.and_time(hour)),
        None => match time(bare) {
            Some(hour) => today.map(|today| today.and_time(hour)),
            None => date(bare).map(|day| day.and_time(NaiveTime::MIN)),
        },
    };
    if let Some(at) = at {
        return if is_utc {
            ms(at.and_utc().timestamp_millis())
        } else {
            match Local.from_local_datetime(&at) {
                LocalResult::Single(at) => ms(at.timestamp_millis()),
                LocalResult::Ambiguous(one, other) => {
                    let [first, second] = [one.min(other), one.max(other)]
                        .map(|at| at.to_rfc3339_opts(SecondsFormat::AutoSi, false));
                    Err(format!(
                        "{text} occurs twice in the local time zone, because daylight saving time ends: pass {first} \
                         for the first or {second} for the second"
                    ))
                }
                LocalResult::None => Err(format!(
                    "{text} does not exist in the local time zone: the clock was put forward"
                )),
            }
        };
    }
    let ago = bare.trim_end_matches("ago").trim_end();
    match firn_api::duration::parse(ago) {
        Ok(ago) if !bare.bytes().all(|byte| byte.is_ascii_digit()) => {
            Ok(now_ms.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)))
        }
        _ => Err(format!(
            "invalid time {text:?}: use 2026-12-20 14:05, 14:05 for today, or 10m for ten minutes ago; append Z \
             for UTC"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_points_are_parsed_in_common_formats() {
        // 2026-12-20 14:30 UTC.
        let now = 1_797_777_000_000;
        for (text, ago_s) in [
            ("2026-12-20 14:05Z", 25 * 60),
            ("2026-12-20T14:05:00Z", 25 * 60),
            ("2026-12-20 15:05:00+01:00", 25 * 60),
            ("2026-12-20 14:05:00 UTC", 25 * 60),
            ("14:29:30Z", 30),
            ("2026-12-20Z", 14 * 3_600 + 30 * 60),
            ("10m", 600),
            ("1.5h ago", 5_400),
        ] {
            assert_eq!(parse_time(text, now), Ok(now - ago_s * 1_000), "{text}");
        }
        let local = parse_time("2026-12-20 14:05", now).unwrap();
        assert!(local.abs_diff(now) < 15 * 3_600_000);
        for text in [
            "yesterday",
            "2026-13-01",
            "25:00",
            "1797777000",
            "",
            "14:05 o'clock",
        ] {
            assert!(
                parse_time(text, now)
                    .unwrap_err()
                    .contains("14:05 for today"),
                "{text}"
            );
        }
    }
}
