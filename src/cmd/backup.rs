//! `firn backup`: creates, lists, verifies and prunes backups.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use firn_api::checkpoint::CopyReply;
use firn_backup::base::FileId;
use firn_backup::catalog::{self, Summary, utc, utc_ceil};
use firn_backup::chain_info::{ChainInfo, ChainKind};
use firn_backup::names::{self, BaseName};
use firn_backup::protection::{self, HIDDEN_LOCKS, Protection};
use firn_backup::prune::{Retention, Scope, prune};
use firn_backup::rate_limit::RateLimiter;
use firn_backup::records::{self, Home, IDENTITY_FILE, Provenance, StoreId};
use firn_backup::storage::{Storage, View};
use firn_backup::upload::{self, Files, LocalFiles, Progress as TransferProgress, Replacing};
use firn_backup::verify::{Report, verify};
use firn_backup::{Error as BackupError, Repository, restorable, storage};
use firn_engine::SeqNo;
use firn_io::Env;
use firn_io::fs::scratch::{ScratchDir, sibling};
use serde_json::json;

use crate::cmd::restore::parse_time;
use crate::exit::{Exit, Failure, Result};
use crate::flags::parse::{parse_duration, path};
use crate::flags::{BackupLocationArgs, TlsArgs, VersionArgs};
use crate::host;
use crate::output::{self, ReportFormat, Table};
use crate::progress::Progress;
use crate::store;
use crate::text;

/// Create and manage backups
///
/// Backups are incremental: only data that the backup location lacks is uploaded. After a failure, run the command
/// again to resume. A server with the setting backup.to takes backups automatically and also uploads its log, which
/// allows point-in-time restore.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  firn backup /mnt/backups\n  firn backup s3://bucket/shop --server db:8080\n  firn backup list /mnt/backups"
)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    pub(crate) action: Option<BackupAction>,
    #[command(flatten)]
    pub(crate) destination: BackupLocationArgs,
    /// Address of a running server to back up [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(
        long,
        value_name = "ADDR",
        conflicts_with = "data_dir",
        help_heading = "Store"
    )]
    pub(crate) server: Option<String>,
    /// Data directory to back up; it must not be in use by a server
    #[arg(long, value_name = "DIR", help_heading = "Store", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupAction {
    /// List the backups and the latest time that their logs cover
    List {
        #[command(flatten)]
        destination: BackupLocationArgs,
        #[command(flatten)]
        versions: VersionArgs,
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
    },
    /// Read all backups and verify every checksum (exit code 5 if data is damaged, or a shard's backups are missing or
    /// end so early that a restore leaves out writes)
    Verify {
        #[command(flatten)]
        destination: BackupLocationArgs,
        #[command(flatten)]
        versions: VersionArgs,
    },
    /// Remove backups that are older than the retention period
    Prune {
        #[command(flatten)]
        destination: BackupLocationArgs,
        /// Retention period for point-in-time restore, such as 30d
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        keep: Duration,
        /// Number of each store's newest backups to keep regardless of age; 0 requires --store
        #[arg(long, value_name = "COUNT", default_value_t = 2)]
        keep_count: u64,
        /// Prune only the store with this ID, as shown by `firn backup list` [default: all stores]
        #[arg(long, value_name = "ID")]
        store: Option<String>,
        /// Dry run: report what would be removed
        #[arg(long)]
        dry_run: bool,
    },
}

const LOCATION_ENV: &str = "FIRN_BACKUP_TO";
const KEY_FILE_ENV: &str = "FIRN_BACKUP_KEY_FILE";
/// Maximum size of an encryption key file.
const MAX_KEY_FILE_BYTES: usize = 4 << 10;
/// Bytes to download from the server per request.
const PART_BYTES: u64 = 1 << 20;
/// Timeout for the server to create a checkpoint, which includes flushing its memtables.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let message = error.to_string();
        match error {
            BackupError::Engine(error) => error.into(),
            BackupError::Usage(_) | BackupError::Archived(_) | BackupError::Locked(_) => {
                Self::usage(message)
            }
            BackupError::Damaged(_) => Self::new(Exit::Corruption, message),
            BackupError::Storage(_) => Self::new(Exit::Unreachable, message).advise(
                "run the command again: data that was already transferred is not sent twice",
            ),
            _ => Self::new(Exit::Refused, message),
        }
    }
}

impl BackupLocationArgs {
    /// The backup location from the argument or the environment.
    pub(crate) fn location(&self) -> Result<String> {
        let named = self.address.clone().or_else(|| host::env_var(LOCATION_ENV));
        named.ok_or_else(|| {
            let detail = format!(
                "a backup location is required: pass a directory or s3://bucket/path, or set {LOCATION_ENV}"
            );
            Failure::usage(detail)
        })
    }

    /// The location, with a directory as an absolute path.
    fn full_location(&self) -> Result<String> {
        let named = self.location()?;
        storage::check_location(&named)?;
        if named.contains("://") {
            return Ok(named);
        }
        let dir = host::absolute(&host::expand_home(named.into()));
        Ok(dir.display().to_string())
    }

    /// Opens the backup repository. If `create` is set, a missing repository is created.
    pub(crate) fn open(&self, env: &Env, create: bool) -> Result<Repository> {
        let backend = storage::open(env, &self.full_location()?, &host::environment())?;
        self.open_in(backend, create)
    }

    /// Opens the backup repository for reading. If all its backups were deleted, falls back to the old object versions
    /// that a versioned bucket still keeps.
    pub(crate) fn open_to_read(&self, env: &Env, versions: &VersionArgs) -> Result<Repository> {
        let named = self.full_location()?;
        let variables = host::environment();
        if let Some(at) = &versions.bucket_at {
            let at_ms = parse_time(at, env.clock.unix_ms()).map_err(Failure::usage)?;
            let earlier = storage::open_versions(&named, &variables, View::At(at_ms))?;
            return self.open_in(earlier, false);
        }
        let current = storage::open(env, &named, &variables)?;
        // If the bucket cannot list object versions, ignore that error and report the repository as empty.
        if Repository::is_empty(&*current)?
            && let Ok(deleted) = storage::open_versions(&named, &variables, View::Undeleted)
            && !Repository::is_empty(&*deleted)?
        {
            output::warn(format_args!(
                "warning: all backups in {named} were deleted. Reading the last versions that the bucket has kept; \
                 --bucket-at reads those of an earlier time"
            ));
            return self.open_in(deleted, false);
        }
        self.open_in(current, false)
    }

    fn open_in(&self, backend: Arc<dyn Storage>, create: bool) -> Result<Repository> {
        let key = self
            .key_file
            .clone()
            .or_else(|| host::env_path(KEY_FILE_ENV));
        let secret = match key {
            None => None,
            Some(file) => {
                let bytes = host::read_input(&file, MAX_KEY_FILE_BYTES)?;
                let text = firn_api::text::decode_saved(&bytes).map_err(Failure::usage)?;
                Some(text.trim().to_owned())
            }
        };
        let secret = secret.as_ref().map(|secret| secret.as_bytes());
        Ok(Repository::open(backend, secret, create)?)
    }

    pub(crate) fn rate_limiter(&self, env: &Env) -> RateLimiter {
        let rate = self.rate.unwrap_or_default() as u64;
        RateLimiter::new(Arc::clone(&env.clock), rate, Arc::default())
    }
}

/// A progress bar that counts bytes.
pub(crate) struct ByteProgress(RefCell<Progress>);

impl ByteProgress {
    pub(crate) fn new(label: &'static str) -> Self {
        Self(RefCell::new(Progress::new(label, Some(0))))
    }

    pub(crate) fn update(&self, progress: TransferProgress) {
        self.0.borrow_mut().set(0, progress.done, progress.total);
    }

    pub(crate) fn finish(&self) {
        self.0.borrow().finish();
    }
}

/// The files of a checkpoint on a running server.
struct RemoteFiles<'a> {
    client: &'a firn_client::blocking::Client,
    checkpoint: &'a CopyReply,
}

impl RemoteFiles<'_> {
    /// Reads which store the checkpoint comes from. Returns the default if the server sends no such file.
    fn provenance(&self) -> Result<Provenance> {
        let Some(file) = self
            .checkpoint
            .files
            .iter()
            .find(|file| file.name == IDENTITY_FILE)
        else {
            return Ok(Provenance::default());
        };
        let bytes = self
            .client
            .copied(&self.checkpoint.copy, IDENTITY_FILE, 0, file.bytes)?;
        Ok(Provenance::decode(&bytes).unwrap_or_default())
    }
}

impl Files for RemoteFiles<'_> {
    fn list(&self) -> firn_backup::Result<Vec<FileId>> {
        let files = self
            .checkpoint
            .files
            .iter()
            .filter(|file| file.name != IDENTITY_FILE);
        let files = files.map(|file| FileId {
            name: file.name.clone(),
            len: file.bytes,
            modified_ns: file.modified_ns,
        });
        Ok(files.collect())
    }

    fn read(
        &self,
        file: &FileId,
        offset: u64,
        len: usize,
        into: &mut Vec<u8>,
    ) -> firn_backup::Result<()> {
        // Download in small parts, so that each request finishes in time on a slow link.
        let end = offset + len as u64;
        let mut at = offset;
        while at < end {
            let bytes = PART_BYTES.min(end - at);
            let part = self
                .client
                .copied(&self.checkpoint.copy, &file.name, at, bytes);
            let part = part.map_err(|error| BackupError::Storage(error.to_string()))?;
            if part.len() as u64 != bytes {
                let detail = format!(
                    "{}: the server sent {} bytes instead of {bytes}",
                    file.name,
                    part.len()
                );
                return Err(BackupError::Storage(detail));
            }
            into.extend_from_slice(&part);
            at += bytes;
        }
        Ok(())
    }
}

pub(crate) fn run(args: &BackupArgs) -> Result<()> {
    let env = Env::os(1);
    match &args.action {
        None => back_up(&env, args),
        Some(BackupAction::List {
            destination,
            versions,
            format,
        }) => list(&destination.open_to_read(&env, versions)?, *format),
        Some(BackupAction::Verify {
            destination,
            versions,
        }) => check(&env, destination, versions),
        Some(BackupAction::Prune {
            destination,
            keep,
            keep_count,
            store,
            dry_run,
        }) => {
            if *keep_count == 0 && store.is_none() {
                return Err(Failure::usage(
                    "--keep-count 0 can remove all backups of a store: name it with --store",
                ));
            }
            let keep = Retention {
                age: Some(*keep),
                count: usize::try_from(*keep_count).unwrap_or(usize::MAX),
            };
            let repository = destination.open(&env, false)?;
            let scope = match store {
                Some(id) => Scope::Store(find_store(&repository, id)?),
                None => Scope::All,
            };
            let pruned = prune(&repository, &env, &keep, scope, *dry_run)?;
            let verb = if *dry_run { "would remove" } else { "removed" };
            let bytes = text::size(pruned.bytes);
            let mut out = output::stdout();
            writeln!(
                out,
                "{verb} {} backups, {} log objects and {} chunks, {bytes}",
                pruned.bases, pruned.logs, pruned.chunks
            )?;
            if pruned.locked > 0 {
                let locked = pruned.locked;
                writeln!(out, "{locked} objects stay until the bucket unlocks them")?;
            }
            Ok(out.flush()?)
        }
    }
}

/// Finds the store whose ID starts with `prefix`.
fn find_store(repository: &Repository, prefix: &str) -> Result<StoreId> {
    let all: BTreeSet<_> = catalog::survey(repository)?
        .iter()
        .map(Summary::store)
        .collect();
    let matching: Vec<_> = all
        .iter()
        .filter(|id| !prefix.is_empty() && id.to_string().starts_with(prefix))
        .collect();
    match matching[..] {
        [&id] => Ok(id),
        _ => {
            let all: Vec<_> = all.iter().map(StoreId::to_string).collect();
            let detail = format!(
                "{prefix:?} does not name exactly one store. The destination has: {}",
                all.join(", ")
            );
            Err(Failure::usage(detail))
        }
    }
}

/// A checkpoint to back up.
struct Checkpoint<'a> {
    files: &'a dyn Files,
    version: SeqNo,
    format_version: u16,
    /// The store's time for deciding which keys had expired when the checkpoint was made, in Unix milliseconds.
    expiry_time_ms: u64,
    provenance: Provenance,
}

/// Uploads a fresh checkpoint as the base of a new backup chain. No log follows that base.
fn upload_checkpoint(
    env: &Env,
    args: &BackupArgs,
    repository: &Repository,
    checkpoint: &Checkpoint<'_>,
) -> Result<()> {
    let provenance = &checkpoint.provenance;
    catalog::refuse_originals(repository, &provenance.originals)?;
    let version = checkpoint.version;
    let now_ms = env.clock.unix_ms();
    let time_ms = provenance.stale_since_ms.unwrap_or(now_ms).min(now_ms);
    let name = BaseName {
        chain: names::chain(now_ms, env.entropy.next_u64()),
        version,
        time_ms,
        log_from: version,
    };
    let clock_offset_ms = checkpoint
        .expiry_time_ms
        .checked_signed_diff(time_ms)
        .unwrap_or_default();
    match provenance.identity {
        Some(identity) => {
            let identity =
                catalog::link_to_earlier_release(repository, identity, &checkpoint.files.list()?)?;
            let kind = ChainKind::Manual { clock_offset_ms };
            ChainInfo {
                identity,
                start_version: version,
                version,
                time_ms,
                kind,
            }
            .create(repository, &name.chain)?;
        }
        None => output::note(format_args!(
            "the store has no ID and could not be given one: its backup is listed as `unknown`"
        )),
    }
    let (progress_bar, sent) = (
        ByteProgress::new("backup"),
        Cell::new(TransferProgress::default()),
    );
    let on_progress = |progress: TransferProgress| {
        sent.set(progress);
        progress_bar.update(progress);
    };
    let (base, limiter) = (
        (&name, checkpoint.format_version),
        args.destination.rate_limiter(env),
    );
    let replacing = upload::upload_base(
        repository,
        env,
        checkpoint.files,
        base,
        &limiter,
        &on_progress,
    )?;
    progress_bar.finish();
    let (all, new) = (text::size(sent.get().total), text::size(sent.get().sent));
    let mut out = output::stdout();
    writeln!(
        out,
        "{}: backed up {all}, uploaded {new}",
        utc_ceil(time_ms)
    )?;
    out.flush()?;
    match protection::renew(repository, &name, &limiter)? {
        Some(protection) => print_protection(&mut out, protection)?,
        None if replacing == Replacing::Forbidden => {
            output::warn(format_args!("warning: {HIDDEN_LOCKS}"));
        }
        None => {}
    }
    Ok(out.flush()?)
}

fn print_protection(out: &mut dyn Write, protection: Protection) -> Result<()> {
    match protection.until_ms {
        0 => writeln!(out, "not protected")?,
        until_ms => writeln!(out, "protected until {}", utc(until_ms))?,
    }
    if let Some(problem) = protection.problem() {
        output::warn(format_args!("warning: {problem}"));
    }
    Ok(())
}

fn back_up(env: &Env, args: &BackupArgs) -> Result<()> {
    let Some(dir) = &args.data_dir else {
        let repository = args.destination.open(env, true)?;
        let client = args.tls.connect(&store::server(args.server.as_ref()))?;
        let reply = client.deadline(CHECKPOINT_TIMEOUT).copy()?;
        let files = RemoteFiles {
            client: &client,
            checkpoint: &reply,
        };
        let done = files.provenance().and_then(|provenance| {
            if let Some(time_ms) = provenance.stale_since_ms {
                output::warn(format_args!(
                    "warning: the node is cut off from its cluster, so the backup has the data of {}, and may lack \
                     later writes",
                    utc_ceil(time_ms)
                ));
            }
            let checkpoint = Checkpoint {
                files: &files,
                version: SeqNo(reply.version),
                format_version: reply.level,
                expiry_time_ms: provenance.stale_since_ms.unwrap_or(reply.time_ms),
                provenance,
            };
            upload_checkpoint(env, args, &repository, &checkpoint)
        });
        // If this fails, the server removes the checkpoint after a timeout.
        let _ = client.forget_copy(&reply.copy);
        return done;
    };
    let dir = store::existing_store(dir)?;
    let (copy, db) = store::open_to_copy(&dir)?;
    store::require_whole_store(&db, &dir)?;
    let stale_since_ms = store::data_time_ms(copy.as_ref(), &db, &dir);
    // Open the repository first. Otherwise the scratch directory could take the destination's name.
    let repository = args.destination.open(env, true)?;
    // Ignore a failure to store the identity, so that a store that rejects writes can still be backed up.
    let identity = records::ensure_identity(&db, env, &Home::directory(&dir))
        .ok()
        .map(|(identity, _)| identity);
    let scratch = ScratchDir::create(&env.fs, &sibling(&dir, ".backup"))?;
    let dir = &scratch.path().join("db");
    let done = db
        .checkpoint_version(dir)
        .map_err(Failure::from)
        .and_then(|version| {
            let checkpoint = Checkpoint {
                files: &LocalFiles { env, dir },
                version,
                format_version: db.format_level(),
                expiry_time_ms: stale_since_ms.unwrap_or(db.clock().unix_ms()),
                provenance: Provenance {
                    identity,
                    stale_since_ms,
                    originals: records::originals(&db)?,
                },
            };
            upload_checkpoint(env, args, &repository, &checkpoint)
        });
    scratch.remove()?;
    db.close()?;
    done
}

fn list(repository: &Repository, format: ReportFormat) -> Result<()> {
    let chains = catalog::survey(repository)?;
    let mut rows = Vec::new();
    for chain in chains.iter().filter(|chain| chain.is_recognized) {
        let Some(first) = chain.bases.first() else {
            output::note(format_args!(
                "chain {} of store {} has no complete base backup; it was last written at {}",
                chain.short_name(),
                chain.store(),
                utc(chain.until_ms)
            ));
            continue;
        };
        let log_bytes: u64 = catalog::log_after(repository, first)?
            .iter()
            .map(|segment| segment.len)
            .sum();
        for base in &chain.bases {
            // Only mark a damaged backup here; `firn backup verify` reports the details.
            let bytes = match catalog::base_bytes(repository, base) {
                Err(BackupError::Archived(_)) => Err("archived"),
                bytes => bytes?.ok_or("damaged"),
            };
            rows.push((chain, base.time_ms, bytes, log_bytes));
        }
    }
    rows.sort_by_key(|row| row.1);
    if format == ReportFormat::Json {
        let rows = rows.into_iter().map(|(chain, time_ms, bytes, log_bytes)| {
            json!({
                "chain": chain.short_name(),
                "store": chain.info.map(|info| info.identity.id.to_string()),
                "sharded_store": chain.shard.map(|tag| format!("{:016x}", tag.store)),
                "shard": chain.shard.map(|tag| tag.shard),
                "time_ms": time_ms,
                "bytes": bytes.ok(),
                "until_ms": chain.until_ms,
                "log_bytes": log_bytes,
            })
        });
        return output::print_json(&rows.collect());
    }
    let has_shards = chains.iter().any(|chain| chain.shard.is_some());
    let columns = [
        "BACKUP",
        "SIZE",
        "RESTORABLE UNTIL",
        "CHAIN",
        "STORE",
        "SHARD",
    ];
    let width = columns.len() - usize::from(!has_shards);
    let mut table = Table::new(&columns[..width]);
    for (chain, time_ms, bytes, _) in rows {
        // Both times are rounded so that `firn restore --at` accepts them.
        let until = if chain.has_log {
            utc(chain.until_ms.max(time_ms + 999))
        } else {
            "-".into()
        };
        let bytes = bytes.map_or_else(String::from, text::size);
        let shard = chain.shard.map_or_else(
            || "-".into(),
            |tag| format!("{} of {:016x}", tag.shard, tag.store),
        );
        let cells = [
            utc_ceil(time_ms),
            bytes,
            until,
            chain.short_name().into(),
            chain.store().to_string(),
            shard,
        ];
        table.row(cells.into_iter().take(width));
    }
    let mut out = output::stdout();
    table.print(&mut out)?;
    out.flush()?;
    for store in restorable::stores(&chains) {
        if store.ends.len() > 1 {
            let (id, reach) = (store.store, store.describe());
            output::note(format_args!("store {id} with all its shards is {reach}"));
        }
    }
    Ok(())
}

fn check(env: &Env, destination: &BackupLocationArgs, versions: &VersionArgs) -> Result<()> {
    let repository = destination.open_to_read(env, versions)?;
    let progress_bar = ByteProgress::new("verify");
    let report = verify(&repository, &destination.rate_limiter(env), &|progress| {
        progress_bar.update(progress)
    })?;
    progress_bar.finish();
    if report.bases == 0 && report.problems.is_empty() {
        let failure =
            Failure::usage("the destination has no complete backup, so nothing can be restored");
        return Err(
            failure.advise("wait for the first one, or look for its error in the server's log")
        );
    }
    let mut out = output::stdout();
    let summary = if !report.problems.is_empty() {
        "DAMAGED"
    } else if report.left_out.is_some() {
        "INCOMPLETE"
    } else {
        "clean"
    };
    writeln!(
        out,
        "{summary}: {} backups, {} chunks, {} log objects, {}",
        report.bases,
        report.chunks,
        report.logs,
        text::size(report.bytes)
    )?;
    for problem in &report.problems {
        writeln!(out, "{problem}")?;
    }
    if report
        .problems
        .iter()
        .any(|problem| problem.contains("data/"))
    {
        let advice = "remove the damaged objects under data/: the next backup uploads those that the store still has";
        writeln!(out, "{advice}")?;
    }
    if report.problems.is_empty() {
        print_restore_point(&mut out, &report)?;
    }
    out.flush()?;
    if report.problems.is_empty() && report.left_out.is_none() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Corruption))
    }
}

fn print_restore_point(out: &mut dyn Write, report: &Report) -> Result<()> {
    let Some((newest, earlier)) = report.stores.split_last() else {
        return Ok(());
    };
    for store in earlier {
        writeln!(out, "store {}: {}", store.store, store.describe())?;
    }
    match &report.left_out {
        Some(left_out) => writeln!(out, "{left_out}")?,
        None => writeln!(out, "store {}: {}", newest.store, newest.describe())?,
    }
    if let Some(shard) = newest.shard_behind() {
        writeln!(
            out,
            "check that shard {shard} is running, and look for failed uploads in its leader's log"
        )?;
    }
    report
        .protection
        .map_or(Ok(()), |protection| print_protection(out, protection))
}
