//! Point-in-time restore.
//!
//! 1. The files of the last base before the requested time are downloaded to `files` in the [scratch
//!    directory](ScratchDir) `TARGET.restoring`. The file `BASE` there names the base, so that a retry can reuse them.
//! 2. The sibling directory `store` gets hard links to the immutable files and copies of the others. It is opened with
//!    a clock frozen at the requested time, so that nothing expires.
//! 3. The log is replayed up to that time.
//! 4. Expiry times are shifted by the time elapsed since then, and the caller applies its own changes.
//! 5. `store` is renamed to the target, and the scratch directory is removed.
//!
//! A crash before step 5 leaves no target, and a retry reuses the downloaded files. A foreign directory named
//! `TARGET.restoring` is left alone. Only its owner can access the target.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Db, Options, ScanOptions, SeqNo, WriteBatch, WriteOptions};
use firn_io::Env;
use firn_io::clock::Clock;
use firn_io::fs::scratch::{ScratchDir, sibling};
use firn_io::fs::{OpenMode, copy, link_or_copy, parent_of};

use crate::base::{Base, CHUNK_BYTES, File, read_chunk};
use crate::catalog::{log_after, log_size, utc};
use crate::error::{Error, Result};
use crate::log::{ReplayState, Segment};
use crate::names::BaseName;
use crate::rate_limit::RateLimiter;
use crate::repository::Repository;
use crate::upload::Progress;

const MARKER_FILE: &str = "BASE";
/// Size in bytes of the batches that shift expiry times.
const WRITE_BATCH_BYTES: usize = 1 << 20;

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePoint {
    /// Version of the newest restored write.
    pub version: SeqNo,
    /// Time of that write, in Unix milliseconds.
    pub time_ms: u64,
    /// Whether the log extends past the requested time. Otherwise the log ends with the write at `version`.
    pub is_reached: bool,
    /// One message for each newer base that was skipped because it is damaged.
    pub skipped: Vec<String>,
}

/// A clock whose wall time is frozen.
#[derive(Debug)]
struct FrozenClock {
    at_ms: u64,
    inner: Arc<dyn Clock>,
}

impl Clock for FrozenClock {
    fn unix_ms(&self) -> u64 {
        self.at_ms
    }

    fn monotonic(&self) -> Duration {
        self.inner.monotonic()
    }

    fn sleep(&self, duration: Duration) {
        self.inner.sleep(duration);
    }
}

fn io<T>(result: firn_io::error::Result<T>) -> Result<T> {
    result.map_err(|error| Error::Engine(error.into()))
}

/// Downloads the files of a base into `dir`, skipping those that are already there.
fn fetch(
    repository: &Repository,
    env: &Env,
    (name, dir): (&BaseName, &Path),
    limiter: &RateLimiter,
    on_progress: &dyn Fn(Progress),
) -> Result<Base> {
    let object = name.object();
    let base = Base::decode(&repository.get_required(&object)?)
        .map_err(|reason| Error::Damaged(format!("{object}: {reason}")))?;
    let fs = &env.fs;
    let marker_path = dir.join(MARKER_FILE);
    let is_same = io(fs.exists(&marker_path))? && {
        let file = io(fs.open(&marker_path, OpenMode::Read))?;
        let mut text = vec![0; io(file.len())? as usize];
        io(file.read_exact_at(&mut text, 0))?;
        text == object.as_bytes()
    };
    if !is_same {
        if io(fs.exists(dir))? {
            io(fs.remove_dir_all(dir))?;
        }
        io(fs.create_dir_durable(dir))?;
        io(fs.write_whole(&marker_path, object.as_bytes()))?;
    }
    let mut progress = Progress {
        total: base.bytes(),
        ..Progress::default()
    };
    for File {
        file,
        chunks: chunk_ids,
    } in &base.files
    {
        let path = dir.join(&file.name);
        if io(fs.exists(&path))? {
            progress.done += file.len;
            continue;
        }
        let temp_path = dir.join(format!("{}.fetched", file.name));
        let out = io(fs.open(&temp_path, OpenMode::Create))?;
        let mut offset = 0;
        for &chunk_id in chunk_ids {
            limiter.acquire(CHUNK_BYTES.min(file.len.saturating_sub(offset)))?;
            let content = read_chunk(repository, chunk_id)?;
            if limiter.is_limited() {
                // A rate limit suggests a live store on the same disk, as in a test restore. Write in small steps, so
                // that its fsyncs are not delayed.
                io(out.write_gently(&content, offset))?;
            } else {
                io(out.write_at(&content, offset))?;
                // Let the disk write this chunk while the next one downloads.
                out.start_writeback(offset, content.len() as u64);
            }
            offset += content.len() as u64;
            progress.done += content.len() as u64;
            progress.sent += content.len() as u64;
            on_progress(progress);
        }
        if offset != file.len {
            let detail = format!(
                "{object}: {} has {offset} bytes, expected {}",
                file.name, file.len
            );
            return Err(Error::Damaged(detail));
        }
        io(out.sync_data())?;
        io(fs.rename(&temp_path, &path))?;
    }
    io(fs.sync_dir(dir))?;
    on_progress(progress);
    Ok(base)
}

/// Time of the last batch after `base`, or of the base itself if there is none.
fn end_ms(repository: &Repository, base: &BaseName) -> Result<u64> {
    Ok(log_size(repository, base)?.until_ms.max(base.time_ms))
}

/// Replays the log after `base` up to `until_ms`.
fn replay_log(
    repository: &Repository,
    db: &Db,
    base: &BaseName,
    until_ms: u64,
    limiter: &RateLimiter,
) -> Result<RestorePoint> {
    let mut applied = ReplayState::begin(base.version, base.time_ms);
    let mut is_reached = false;
    for listed in log_after(repository, base)? {
        limiter.acquire(listed.len)?;
        let bytes = repository.get_required(&listed.name)?;
        let segment = Segment::read_object(&listed.name, &bytes)?;
        if !segment.apply(db, &mut applied, until_ms)? {
            is_reached = true;
            break;
        }
    }
    applied.finish(db)?;
    Ok(RestorePoint {
        version: applied.last,
        time_ms: applied.time_ms,
        is_reached,
        skipped: Vec::new(),
    })
}

/// Links or copies the downloaded `files` into a new database directory, leaving the originals unchanged.
fn assemble_database(env: &Env, list: &Base, files: &Path, store: &Path) -> Result<()> {
    let fs = &env.fs;
    if io(fs.exists(store))? {
        io(fs.remove_dir_all(store))?;
    }
    io(fs.create_private_dir_durable(store))?;
    for file in &list.files {
        let (from, to) = (files.join(&file.file.name), store.join(&file.file.name));
        let is_immutable = [".sst", ".blob"]
            .iter()
            .any(|end| file.file.name.ends_with(end));
        io(match is_immutable {
            true => link_or_copy(&**fs, &from, &to),
            false => copy((&**fs, &from), (&**fs, &to)),
        })?;
    }
    io(fs.sync_dir(store))
}

/// Postpones the expiry of every entry by `by_ms`.
fn shift_expiry(db: &Db, by_ms: u64) -> Result<()> {
    for namespace in db.namespaces() {
        let mut scan = db.scan(&namespace, ScanOptions::all())?;
        let mut batch = WriteBatch::new();
        while scan.next()? {
            let Some(at_ms) = scan.expires_at_ms() else {
                continue;
            };
            let at_ms = at_ms.saturating_add(by_ms);
            if scan.is_typed() {
                batch.put_typed(&namespace, scan.key(), scan.value(), Some((None, at_ms)))?;
            } else {
                batch.put_expiring(&namespace, scan.key(), scan.value(), at_ms)?;
            }
            if batch.encoded_len() > WRITE_BATCH_BYTES {
                db.write_reusing(&mut batch, &unlimited_stall())?;
                batch.clear();
            }
        }
        if !batch.is_empty() {
            db.write_reusing(&mut batch, &unlimited_stall())?;
        }
    }
    Ok(())
}

fn unlimited_stall() -> WriteOptions {
    WriteOptions {
        max_delay: Some(Duration::MAX),
        ..WriteOptions::buffered()
    }
}

/// The time frame of a store that is being restored.
#[derive(Clone, Debug)]
pub struct RestoreTime {
    /// A clock frozen at the restored time.
    pub clock: Arc<dyn Clock>,
    /// Milliseconds between the restored time and now. Expiry times were shifted by this amount.
    pub elapsed_ms: u64,
}

/// Callback that modifies the restored store before it is renamed to the target.
pub type Finish<'a> = dyn FnMut(&Db, &RestoreTime) -> Result<()> + 'a;

/// Restores the state at `at_ms`, or the latest state for `None`, into `target`, which must not exist. `bases` are the
/// candidates, newest first. If one is damaged, the restore uses the next one and replays more log.
///
/// # Errors
/// The target exists, the backups are damaged, the destination or disk failed, or the restore was cancelled.
#[allow(clippy::too_many_arguments, reason = "the arguments are unrelated")]
pub fn restore(
    repository: &Repository,
    env: &Env,
    (bases, at_ms): (&[BaseName], Option<u64>),
    (target, options): (&Path, &Options),
    limiter: &RateLimiter,
    on_progress: &dyn Fn(Progress),
    finish: &mut Finish<'_>,
) -> Result<RestorePoint> {
    let fs = &env.fs;
    if io(fs.exists(target))? {
        let detail = format!("{} exists already: name a new directory", target.display());
        return Err(Error::Usage(detail));
    }
    let scratch = io(ScratchDir::resume(fs, &sibling(target, ".restoring")))?;
    let temp_path = scratch.path();
    let (files, store) = (temp_path.join("files"), temp_path.join("store"));
    let mut skipped = Vec::new();
    let mut found = None;
    for (at, base) in bases.iter().enumerate() {
        match fetch(repository, env, (base, &files), limiter, on_progress) {
            Err(Error::Damaged(reason)) if at + 1 < bases.len() => skipped.push(reason),
            list => {
                found = Some((base, list?));
                break;
            }
        }
    }
    let Some((base, list)) = found else {
        return Err(Error::Usage("no complete backup exists yet".into()));
    };
    if let Some(reason) = firn_engine::formats::unknown(list.format_version) {
        return Err(Error::Damaged(format!("{}: {reason}", base.object())));
    }
    assemble_database(env, &list, &files, &store)?;
    let now_ms = env.clock.unix_ms();
    let until_ms = at_ms.unwrap_or(u64::MAX);
    let at_ms = match at_ms {
        Some(at_ms) => at_ms.min(now_ms),
        None => end_ms(repository, base)?,
    };
    let restore_time = RestoreTime {
        clock: Arc::new(FrozenClock {
            at_ms,
            inner: Arc::clone(&env.clock),
        }),
        elapsed_ms: now_ms.saturating_sub(at_ms),
    };
    let frozen_env = Env {
        clock: Arc::clone(&restore_time.clock),
        ..env.clone()
    };
    let options = Options {
        create_if_missing: false,
        ..options.clone()
    };
    let db = Db::open_with(frozen_env, &store, options)?;
    let restore_point = replay_log(repository, &db, base, until_ms, limiter)?;
    shift_expiry(&db, restore_time.elapsed_ms)?;
    finish(&db, &restore_time)?;
    db.flush()?;
    db.close()?;
    drop(db);
    io(fs.rename(&store, target))?;
    if let Some(parent) = parent_of(target) {
        io(fs.sync_dir(parent))?;
    }
    io(scratch.remove())?;
    Ok(RestorePoint {
        skipped,
        ..restore_point
    })
}

impl RestorePoint {
    /// The restored time and version, for display.
    pub fn describe(&self) -> String {
        format!("{}, version {}", utc(self.time_ms), self.version.0)
    }
}
