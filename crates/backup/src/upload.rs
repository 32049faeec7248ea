//! Uploads a base backup: first the chunks that the destination lacks, then the file list.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

use firn_io::Env;
use firn_io::fs::OpenMode;

use crate::archive::{self, Copies};
use crate::base::{Base, CHUNK_BYTES, File, FileId, Uploaded, read_chunk};
use crate::catalog;
use crate::error::{Error, Result, is_permitted};
use crate::lease;
use crate::names::{self, BaseName, ChunkId};
use crate::rate_limit::RateLimiter;
use crate::repository::{OBJECT_HEADER_BYTES, Repository};
use crate::shard_tag::ShardTag;
use crate::storage::ObjectInfo;

/// Interval between writes of the partial file list, which lets a retry skip the uploaded chunks.
const PART_INTERVAL: Duration = Duration::from_secs(60);
/// How long a partial file list can be reused. Unreferenced chunks are pruned after a day.
const PART_MAX_AGE_MS: u64 = 12 * 3_600_000;
/// Number of recent chains whose newest base is searched for already uploaded files.
const MAX_REUSED_CHAINS: usize = 3;

/// The files of a checkpoint.
pub trait Files: Sync {
    /// Lists the files, which must not change afterwards.
    ///
    /// # Errors
    /// The files cannot be listed.
    fn list(&self) -> Result<Vec<FileId>>;
    /// Appends `len` bytes of `file`, starting at `offset`, to `into`.
    ///
    /// # Errors
    /// The file cannot be read.
    fn read(&self, file: &FileId, offset: u64, len: usize, into: &mut Vec<u8>) -> Result<()>;
}

/// The files in a local directory.
#[derive(Debug)]
pub struct LocalFiles<'a> {
    /// Provides the file system.
    pub env: &'a Env,
    /// Path of the directory.
    pub dir: &'a Path,
}

impl Files for LocalFiles<'_> {
    fn list(&self) -> Result<Vec<FileId>> {
        let fs = &self.env.fs;
        let entries = fs.list(self.dir)?;
        let files = entries.into_iter().filter(|entry| !entry.is_dir);
        let files = files.map(|entry| {
            let path = self.dir.join(&entry.name);
            let modified = fs.modified_ns(&path)?;
            Ok(FileId {
                name: entry.name,
                len: entry.len,
                modified_ns: modified.unwrap_or_default(),
            })
        });
        files.collect()
    }

    fn read(&self, file: &FileId, offset: u64, len: usize, into: &mut Vec<u8>) -> Result<()> {
        let path = self.dir.join(&file.name);
        let file = self.env.fs.open(&path, OpenMode::Read)?;
        let begin = into.len();
        into.resize(begin + len, 0);
        // Do not evict these pages from the page cache: the file is a hard link to one that clients read.
        Ok(file.read_exact_at(&mut into[begin..], offset)?)
    }
}

/// Progress of a transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes of files that are done, including skipped ones.
    pub done: u64,
    /// Total bytes of all files.
    pub total: u64,
    /// Bytes actually transferred.
    pub sent: u64,
}

/// Whether a destination lets an object be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replacing {
    /// An object can be replaced.
    Permitted,
    /// An object cannot be replaced, for example because of a retention policy.
    Forbidden,
}

/// What an upload knows about the chunks in the destination.
struct Inventory {
    uploaded: Uploaded,
    copies: Copies,
    /// Chunks of authentic file lists that are archived, and so are not in `uploaded`.
    archived: HashSet<ChunkId>,
}

/// Finds the files and chunks that an upload can reuse: those in the newest base and the partial file list of `chain`
/// and of the newest chains of the same shard. Chunks that are missing from the destination or archived are left out,
/// so that they are uploaded again.
fn take_inventory(repository: &Repository, chain: &str, now_ms: u64) -> Result<Inventory> {
    let mut uploaded = Uploaded::default();
    let chains = catalog::chains(repository)?;
    // Reuse only the file lists of the same shard. Shards make their checkpoints independently, so files of equal name,
    // length and time may differ between them.
    let shard_of =
        |chain: &str| Ok::<_, Error>(ShardTag::load(repository, chain)?.map(|t| t.shard));
    let (shard, mut newest) = (shard_of(chain)?.unwrap_or_default(), Vec::new());
    for listed in chains.iter().rev() {
        if newest.len() < MAX_REUSED_CHAINS && shard_of(&listed.name)?.unwrap_or_default() == shard
        {
            newest.push(listed);
        }
    }
    let same_chain = chains.iter().filter(|listed| listed.name == chain);
    for chain in same_chain.chain(newest) {
        let newest = chain.bases.last().map(BaseName::object);
        for name in newest.into_iter().chain([names::part(&chain.name)]) {
            let is_part = name.ends_with("/part");
            let bytes = match repository.get(&name) {
                // Files that only a damaged or archived list references are uploaded again.
                Err(Error::Damaged(_) | Error::Archived(_)) => continue,
                read => read?,
            };
            if let Some(Ok(base)) = bytes.as_deref().map(Base::decode)
                && (!is_part || base.time_ms + PART_MAX_AGE_MS > now_ms)
            {
                uploaded.add(&base);
            }
        }
    }
    let (mut stored, copies) = stored_chunks(repository)?;
    let archived = archive::unreadable(repository, &uploaded.chunk_ids(), &copies)?;
    stored.retain(|chunk_id, _| !archived.contains(chunk_id));
    uploaded.keep_only(stored);
    Ok(Inventory {
        uploaded,
        copies,
        archived,
    })
}

/// The length of each object that has a chunk's name, and the copies of chunks.
pub(crate) fn stored_chunks(repository: &Repository) -> Result<(HashMap<ChunkId, u64>, Copies)> {
    let mut stored = HashMap::new();
    let mut copies = Copies::new();
    repository
        .storage()
        .list(names::DATA, None, &mut |listed| {
            stored.extend(names::parse_chunk(&listed.name).map(|chunk_id| (chunk_id, listed.len)));
            copies.extend(names::parse_chunk_copy(&listed.name));
            Ok(true)
        })?;
    Ok((stored, copies))
}

/// Refuses to replace an object of `len` bytes that has a chunk's name but was not written by FirnDB.
fn check_replaceable(repository: &Repository, name: String, len: u64) -> Result<()> {
    let object = ObjectInfo {
        name: name.clone(),
        len,
        modified_ms: 0,
    };
    // A missing object is fine too: a concurrent prune may have removed it.
    if !repository.retain_own(vec![object])?.is_empty()
        || repository.storage().get(&name)?.is_none()
    {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{name} in {:?} is damaged or was not written by FirnDB, and this backup needs its name: move it elsewhere",
        repository.storage()
    )))
}

/// Uploads the chunks of files.
struct FileSender<'a> {
    repository: &'a Repository,
    files: &'a dyn Files,
    limiter: &'a RateLimiter,
    on_progress: &'a dyn Fn(Progress),
    inventory: Inventory,
    progress: Progress,
}

impl FileSender<'_> {
    /// Uploads the chunks of `file` that the destination lacks. Returns the IDs of all its chunks.
    fn send(&mut self, file: &FileId) -> Result<Vec<ChunkId>> {
        let mut chunk_ids = Vec::new();
        for offset in (0..file.len).step_by(CHUNK_BYTES as usize) {
            self.limiter.check()?;
            let len = CHUNK_BYTES.min(file.len - offset);
            let read = || {
                let mut object = Vec::with_capacity(OBJECT_HEADER_BYTES + len as usize + 16);
                object.resize(OBJECT_HEADER_BYTES, 0);
                self.files.read(file, offset, len as usize, &mut object)?;
                Ok(object)
            };
            let object = read()?;
            let chunk_id = self.repository.chunk_id(&object[OBJECT_HEADER_BYTES..]);
            if self.inventory.uploaded.insert_chunk(chunk_id) {
                self.limiter.acquire(len)?;
                self.progress.sent += self.send_chunk(chunk_id, object, &read)?;
            }
            chunk_ids.push(chunk_id);
            self.progress.done = self.progress.total.min(self.progress.done + len);
            (self.on_progress)(self.progress);
        }
        Ok(chunk_ids)
    }

    /// Makes sure that a chunk can be read from the destination. Returns the bytes sent. `read` rebuilds `object` from
    /// the file, in case a second write is needed.
    fn send_chunk(
        &self,
        id: ChunkId,
        object: Vec<u8>,
        read: &dyn Fn() -> Result<Vec<u8>>,
    ) -> Result<u64> {
        let repository = self.repository;
        let Inventory {
            uploaded,
            copies,
            archived,
        } = &self.inventory;
        if let Some(len) = uploaded.replaced_len(id) {
            if len > 0 && !archive::unreadable(repository, &[id], copies)?.is_empty() {
                return archive::add_copy(repository, id, object, copies, false);
            }
            match check_replaceable(repository, names::chunk(id), len) {
                Err(Error::Archived(_)) => return read_chunk(repository, id).map(|_| 0),
                checked => checked?,
            }
        }
        let refusal = match repository.put_raw(&names::chunk(id), object) {
            Err(error) if error.is_refusal() => error,
            sent => return sent,
        };
        if archived.contains(&id) {
            return archive::add_copy(repository, id, read()?, copies, true);
        }
        // Some buckets forbid replacing an object. The chunk may already exist, from another shard or from an attempt
        // whose response was lost. That is fine if it can be read.
        read_chunk(repository, id).map(|_| 0).map_err(|_| refusal)
    }

    /// Waits for running prunes, and uploads the chunks of `base` that one has removed.
    fn send_pruned(&mut self, base: &Base, env: &Env) -> Result<()> {
        lease::wait_for_prunes(self.repository, env, self.limiter)?;
        let (stored, _) = stored_chunks(self.repository)?;
        let is_incomplete = |file: &&File| file.chunks.iter().any(|id| !stored.contains_key(id));
        let incomplete: Vec<_> = base.files.iter().filter(is_incomplete).collect();
        self.inventory.uploaded.keep_only(stored);
        for file in incomplete {
            self.send(&file.file)?;
        }
        Ok(())
    }
}

/// Uploads `files` as the base `name`. `format_version` is that of the database.
///
/// # Errors
/// A file cannot be read, the destination failed, or the upload was cancelled.
pub fn upload_base(
    repository: &Repository,
    env: &Env,
    files: &dyn Files,
    (name, format_version): (&BaseName, u16),
    limiter: &RateLimiter,
    on_progress: &dyn Fn(Progress),
) -> Result<Replacing> {
    let chain = &name.chain;
    let mut base = Base {
        version: name.version,
        time_ms: name.time_ms,
        format_version,
        files: Vec::new(),
    };
    let list = files.list()?;
    let mut sender = FileSender {
        repository,
        files,
        limiter,
        on_progress,
        inventory: take_inventory(repository, chain, env.clock.unix_ms())?,
        progress: Progress {
            total: list.iter().map(|file| file.len).sum(),
            ..Progress::default()
        },
    };
    let save_part = |base: &Base| {
        let part = Base {
            time_ms: env.clock.unix_ms(),
            ..base.clone()
        };
        is_permitted(repository.put(&names::part(chain), &part.encode()))
    };
    let mut new_files = Vec::new();
    for file in list {
        match sender.inventory.uploaded.file(&file).cloned() {
            Some(chunks) => {
                sender.progress.done += file.len;
                base.files.push(File { file, chunks });
            }
            None => new_files.push(file),
        }
    }
    // The partial file list protects the reused chunks from pruning.
    save_part(&base)?;
    on_progress(sender.progress);
    let mut saved_at = env.clock.monotonic();
    for file in new_files {
        let chunks = sender.send(&file).inspect_err(|error| {
            // Save progress, except at shutdown. If that fails too, the retry uses the previous partial list.
            if !matches!(error, Error::Cancelled) {
                let _ = save_part(&base);
            }
        })?;
        base.files.push(File { file, chunks });
        if env.clock.monotonic().saturating_sub(saved_at) > PART_INTERVAL {
            save_part(&base)?;
            saved_at = env.clock.monotonic();
        }
    }
    // Once `part` lists all chunks, no new prune removes them. An earlier one may have, so upload those again.
    let is_protected = save_part(&base)?;
    sender.send_pruned(&base, env)?;
    base.files.sort_by(|a, b| a.file.name.cmp(&b.file.name));
    let list = base.encode();
    if let Err(error) = repository.put(&name.object(), &list) {
        // A write-once bucket refuses the retry of a write whose response was lost.
        if !error.is_refusal() || repository.get(&name.object())? != Some(list) {
            return Err(error);
        }
    }
    if !is_protected {
        // The bucket forbids replacing `part` but may permit deletes, so only the base's file list protects the chunks.
        // Check them again, now that it is written.
        sender.send_pruned(&base, env)?;
    }
    // The backup is complete even if the destination permits no deletes. A prune removes a leftover.
    let _ = repository.storage().remove(&[names::part(chain)]);
    if is_protected {
        Ok(Replacing::Permitted)
    } else {
        Ok(Replacing::Forbidden)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_leaves_a_file_in_the_page_cache() {
        let (env, dir) = (&Env::os(1), tempfile::tempdir().unwrap());
        let (path, mut bytes) = (dir.path().join("000001.sst"), vec![7; 4 << 20]);
        env.fs.write_whole(&path, &bytes).unwrap();
        let live = env.fs.open(&path, OpenMode::Read).unwrap();
        // Some file systems cannot report whether a page is cached.
        let was_cached = live.read_at_once(&mut bytes, 0).unwrap();
        let dir = dir.path();
        let (files, mut read) = (LocalFiles { env, dir }, Vec::new());
        let file = &files.list().unwrap()[0];
        files.read(file, 0, bytes.len(), &mut read).unwrap();
        assert!(read == bytes);
        assert_eq!(live.read_at_once(&mut bytes, 0).unwrap(), was_cached);
    }
}
