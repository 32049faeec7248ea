//! Downloads the objects of a restore into its scratch directory, in parallel.
//!
//! ```text
//! files/NAME.HASH     a database file; HASH identifies its content
//! log/CHAIN-VERSION   a log segment, as it is stored in the destination
//! ```
//!
//! Nothing here is trusted after a crash: a later attempt checks each chunk and segment that it finds, and downloads
//! only those that are missing or wrong. It reuses files even if it starts from another base.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use firn_io::Env;
use firn_io::fs::OpenMode;

use crate::base::{Base, CHUNK_BYTES, File, read_chunk};
use crate::error::{Error, Result};
use crate::names::{BaseName, ChunkId};
use crate::parallel;
use crate::rate_limit::RateLimiter;
use crate::repository::Repository;
use crate::storage::ObjectInfo;
use crate::upload::Progress;

/// Limits and progress reports of a download.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("Transfer({limiter:?})")]
pub struct Transfer<'a> {
    /// Limits the rate, and cancels the download.
    pub limiter: &'a RateLimiter,
    /// Maximum number of concurrent requests. Each takes up to 32 MiB of memory.
    pub max_requests: usize,
    /// Called as the files of the base arrive.
    pub on_progress: &'a dyn Fn(Progress),
}

/// The download directory of a restore.
pub(crate) struct Downloads<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) env: &'a Env,
    pub(crate) dir: &'a Path,
    pub(crate) transfer: Transfer<'a>,
}

/// A chunk and its position in a local file.
struct Piece<'a> {
    path: &'a Path,
    /// An earlier attempt created the file.
    may_exist: bool,
    offset: u64,
    len: u64,
    id: ChunkId,
}

/// Makes sure that a piece is in its file. Returns whether it had to be downloaded.
fn fetch_piece(
    repository: &Repository,
    env: &Env,
    limiter: &RateLimiter,
    piece: &Piece<'_>,
) -> Result<bool> {
    limiter.check()?;
    let file = env.fs.open(piece.path, OpenMode::ReadWrite)?;
    if piece.may_exist {
        let mut content = vec![0; piece.len as usize];
        if file.read_at(&mut content, piece.offset)? == content.len()
            && repository.chunk_id(&content) == piece.id
        {
            return Ok(false);
        }
    }
    limiter.acquire(piece.len)?;
    let content = read_chunk(repository, piece.id)?;
    if content.len() as u64 != piece.len {
        let detail = format!(
            "chunk {} has {} bytes, expected {}",
            piece.id,
            content.len(),
            piece.len
        );
        return Err(Error::Damaged(detail));
    }
    if limiter.is_limited() {
        // A rate limit suggests a live store on the same disk, as in a test restore. Write in small steps, so that its
        // fsyncs are not delayed.
        file.write_gently(&content, piece.offset)?;
    } else {
        file.write_at(&content, piece.offset)?;
        file.start_writeback(piece.offset, piece.len);
    }
    Ok(true)
}

impl Downloads<'_> {
    fn threads(&self) -> usize {
        self.repository
            .storage()
            .concurrency()
            .min(self.transfer.max_requests)
    }

    /// The local path of a file of a base.
    pub(crate) fn path_of(&self, file: &File) -> PathBuf {
        let ids: Vec<u8> = file.chunks.iter().flat_map(|id| id.0).collect();
        let hash = self.repository.chunk_id(&ids).to_string();
        self.dir
            .join("files")
            .join(format!("{}.{}", file.file.name, &hash[..32]))
    }

    /// Downloads the files of a base, and removes all others. Returns the file list.
    pub(crate) fn fetch_base(&self, name: &BaseName) -> Result<Base> {
        let (repository, env, limiter) = (self.repository, self.env, self.transfer.limiter);
        let (object, fs, dir) = (name.object(), &env.fs, self.dir.join("files"));
        let base = Base::decode(&repository.get_required(&object)?)
            .map_err(|reason| Error::Damaged(format!("{object}: {reason}")))?;
        if let Some(reason) = firn_engine::formats::unknown(base.format_version) {
            return Err(Error::Damaged(format!("{object}: {reason}")));
        }
        let paths: Vec<_> = base.files.iter().map(|file| self.path_of(file)).collect();
        fs.create_dir_durable(&dir)?;
        let mut existing: BTreeSet<_> = fs
            .list(&dir)?
            .into_iter()
            .map(|entry| dir.join(entry.name))
            .collect();
        let mut pieces = Vec::new();
        for (file, path) in base.files.iter().zip(&paths) {
            let may_exist = existing.remove(path);
            if !may_exist {
                fs.open(path, OpenMode::Create)?;
            }
            let offsets = (0..file.file.len).step_by(CHUNK_BYTES as usize);
            if offsets.size_hint().0 != file.chunks.len() {
                return Err(Error::Damaged(format!(
                    "{object}: unsupported chunk size: use a newer build"
                )));
            }
            pieces.extend(offsets.zip(&file.chunks).map(|(offset, &id)| Piece {
                path,
                may_exist,
                offset,
                len: CHUNK_BYTES.min(file.file.len - offset),
                id,
            }));
        }
        existing
            .iter()
            .try_for_each(|stale| fs.remove_file(stale))?;
        let mut progress = Progress {
            total: base.bytes(),
            ..Progress::default()
        };
        let fetch = |piece: &Piece<'_>| fetch_piece(repository, env, limiter, piece);
        parallel::for_each(&pieces, self.threads(), fetch, |piece, was_downloaded| {
            progress.done += piece.len;
            progress.sent += piece.len * u64::from(was_downloaded);
            (self.transfer.on_progress)(progress);
            Ok(true)
        })?;
        for path in &paths {
            fs.open(path, OpenMode::ReadWrite)?.sync_data()?;
        }
        fs.sync_dir(&dir)?;
        Ok(base)
    }

    /// Passes the name and body of each segment to `consume`, in order, until it returns `false`.
    pub(crate) fn fetch_log(
        &self,
        segments: &[ObjectInfo],
        mut consume: impl FnMut(&str, &[u8]) -> Result<bool>,
    ) -> Result<()> {
        let (repository, fs, limiter) = (self.repository, &self.env.fs, self.transfer.limiter);
        let dir = self.dir.join("log");
        fs.create_dir_all(&dir)?;
        let fetch = |listed: &ObjectInfo| {
            let (name, path) = (&listed.name, dir.join(listed.name.replace('/', "-")));
            if fs.exists(&path)? {
                let file = fs.open(&path, OpenMode::Read)?;
                let mut object = vec![0; file.len()? as usize];
                file.read_exact_at(&mut object, 0)?;
                if let Ok(body) = repository.unseal(name, object) {
                    return Ok(body);
                }
            }
            limiter.acquire(listed.len)?;
            let missing = || Error::Damaged(format!("{name}: the object is missing"));
            let object = repository.storage().get(name)?.ok_or_else(missing)?;
            fs.open(&path, OpenMode::Create)?.write_at(&object, 0)?;
            repository.unseal(name, object)
        };
        parallel::for_each(segments, self.threads(), fetch, |listed, body| {
            consume(&listed.name, &body)
        })
    }
}
