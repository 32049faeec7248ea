//! Snapshot transfer between nodes, over any [`Transport`].
//!
//! # Protocol
//!
//! 1. *Offer*: the sender sends the snapshot's metadata, and the name, length and XXH3 of each file. The receiver
//!    replies with the number of bytes that it has of each. It has a whole file if an earlier transfer delivered it or
//!    its own state has an identical one (as with blob files, see [`crate::machine`]), and a prefix if a transfer was
//!    interrupted.
//! 2. *Chunks* carry the rest, file by file, with several in flight. Each chunk has a CRC-32C, and a file
//!    is accepted only if its hash matches. The sender limits its rate, to leave most of the network and disk bandwidth
//!    to log replication, which uses another connection.
//! 3. *Install*: the receiver assembles the files under their real names, Raft installs them ([`crate::machine`]), and
//!    the response carries the receiver's vote.
//!
//! The receiver reuses its own SSTables under any name, and its blob files under the same name. A chunk has up to 1
//! MiB. Four are in flight at a time, at up to 64 MiB per second. A voter on whose disk the snapshot fits only in place
//! of the old state first discards that (see `node::discard`).
//!
//! Files that a compaction has replaced meanwhile are sent first, because the sender gets their space back once they
//! arrive. So a sender that is short of space can go on compacting, and taking writes, at the pace of the transfer.
//!
//! Every step is idempotent. After a lost message the sender repeats the offer to learn what is missing.
//!
//! # Files on the receiver
//!
//! ```text
//! incoming/0123456789abcdef-4096    a snapshot file, named by its XXH3 and length
//! incoming/ready/000012.sst         that file under its real name, during installation
//! ```
//!
//! Files are content-addressed, so any later snapshot from any sender can reuse them, and the bytes of different files
//! cannot mix. Existing files are not trusted: data that this process did not receive is hashed before it counts. The
//! directory can therefore be removed at any time, and is removed after [`INCOMING_TTL`] without activity.
//!
//! # Crash safety
//!
//! The old state stays current until Raft switches to the new one by a single rename (see [`crate::data_dir`]). Each
//! file is synced before it counts as complete, and the `ready` directory is synced before the installation moves the
//! files. The sender stores nothing but the snapshot itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::{BoxFuture, tasks};
use firn_engine::filenames::{self, FileKind};
use firn_io::Env;
use firn_io::checksum::crc32c;
use firn_io::exec::Priority;
use firn_io::fs::{File, OpenMode, link_or_copy};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use xxhash_rust::xxh3::Xxh3;

use crate::data_dir::{READY, is_from_transfer};
use crate::error::{Error, Result};
use crate::message::{
    MAX_CHUNK_BYTES, MAX_FILE_NAME_BYTES, MAX_SNAPSHOT_FILES, Refusal, Request, Response,
    SnapshotChunk, SnapshotFile, SnapshotMeta,
};
use crate::snapshot::Snapshot;
use crate::transport::{Class, Peer, Transport, TransportError};
use crate::types::{LogId, Vote};

/// How long received files are kept after the last message of a transfer.
pub const INCOMING_TTL: Duration = Duration::from_secs(600);
/// A refusal contains this text if the snapshot is too large for the receiver's disk.
pub(crate) const NO_SPACE: &str = "bytes must stay free";
/// Bytes hashed per background job, so that other jobs can run in between.
const HASH_BYTES: usize = 1 << 20;
/// Maximum offers per transfer attempt. Raft starts the next attempt.
const MAX_OFFERS: usize = 16;
/// Delay between a failed step and the next offer.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How snapshots are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferOptions {
    /// Bytes of a chunk, at most [`MAX_CHUNK_BYTES`]. Default: 1 MiB.
    pub chunk_bytes: usize,
    /// Maximum chunks in flight. Default: 4.
    pub in_flight: usize,
    /// Rate limit per receiver in bytes per second, or 0 for none. Default: 64 MiB.
    pub bytes_per_second: u64,
    /// Timeout of each request, after which the step is retried. Default: 10 s.
    pub timeout: Duration,
}

impl Default for TransferOptions {
    fn default() -> Self {
        Self {
            chunk_bytes: 1 << 20,
            in_flight: 4,
            bytes_per_second: 64 << 20,
            timeout: Duration::from_secs(10),
        }
    }
}

/// Runs the short job `work` on a background thread and awaits its result.
async fn in_background<T: Send + 'static>(
    env: &Env,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    // The peer is waiting, so do not queue behind compactions.
    let result = tasks::submit(&*env.exec, Priority::High, work);
    result.await.unwrap_or(Err(Error::Closed))
}

/// Hashes the first `bytes` of a file, in several jobs. Returns `None` if the file is shorter.
async fn hash_file(env: &Env, file: &Arc<dyn File>, bytes: u64) -> Result<Option<Box<Xxh3>>> {
    let mut hash = Box::new(Xxh3::new());
    let mut offset = 0;
    while offset < bytes {
        let file = Arc::clone(file);
        let chunk_len = (bytes - offset).min(HASH_BYTES as u64);
        let hashed = in_background(env, move || {
            let mut buffer = vec![0; (chunk_len as usize).min(256 << 10)];
            let mut done = 0;
            while done < chunk_len {
                let want = (chunk_len - done).min(buffer.len() as u64) as usize;
                let read = file.read_at(&mut buffer[..want], offset + done)?;
                if read == 0 {
                    return Ok(None);
                }
                hash.update(&buffer[..read]);
                done += read as u64;
            }
            Ok(Some(hash))
        });
        match hashed.await? {
            Some(next) => hash = next,
            None => return Ok(None),
        }
        offset += chunk_len;
    }
    Ok(Some(hash))
}

/// Lists and hashes the files of an outgoing snapshot.
pub(crate) async fn list_files(env: &Env, snapshot: &Snapshot) -> Result<Arc<[SnapshotFile]>> {
    let (fs, dir) = snapshot.location();
    let (fs, dir) = (Arc::clone(fs), dir.to_path_buf());
    let listed = in_background(env, {
        let (fs, dir) = (Arc::clone(&fs), dir.clone());
        move || Ok(fs.list(&dir)?)
    });
    let mut entries = listed.await?;
    entries.retain(|entry| !entry.is_dir);
    entries.sort_unstable();
    if entries.len() > MAX_SNAPSHOT_FILES {
        return Err(Error::Failed(format!(
            "{}: {} files exceed the snapshot limit of {MAX_SNAPSHOT_FILES}",
            dir.display(),
            entries.len()
        )));
    }
    let mut files = Vec::with_capacity(entries.len());
    for entry in entries {
        let file = fs.open(&dir.join(&entry.name), OpenMode::Read)?;
        let bytes = file.len()?;
        let hash = hash_file(env, &file, bytes).await?;
        let hash = hash.ok_or_else(|| {
            let detail = format!("{}: truncated while being hashed", file.path().display());
            Error::Failed(detail)
        })?;
        files.push(SnapshotFile {
            name: entry.name,
            bytes,
            checksum: hash.digest(),
        });
    }
    Ok(files.into())
}

/// The sending side of snapshot transfers.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    pub(crate) env: Env,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) options: TransferOptions,
}

/// The outcome of sending the missing chunks.
enum Sent {
    /// The receiver accepted all chunks.
    All,
    /// A chunk was lost, or the receiver's progress differs from what it reported.
    OfferAgain,
}

impl Sender {
    /// Sends a snapshot to a node and installs it there. Returns that node's vote. Dropping the future cancels the
    /// transfer, and a later one skips the data already received.
    pub(crate) async fn send(
        self,
        to: Peer,
        vote: Vote,
        mut snapshot: Snapshot,
    ) -> std::result::Result<Vote, TransportError> {
        let failed = |error: Error| TransportError::Unreachable(format!("the snapshot: {error}"));
        let listed = snapshot.listed();
        let files = listed.get_or_try_init(|| list_files(&self.env, &snapshot));
        let files = Arc::clone(files.await.map_err(failed)?);
        let offer: Bytes = Request::SnapshotOffer {
            vote,
            meta: snapshot.meta.clone(),
            files: files.to_vec(),
        }
        .encode()
        .into();
        let last = snapshot.meta.last;
        let mut problem = TransportError::Timeout;
        for round in 0..MAX_OFFERS {
            if round > 0 {
                sleep(RETRY_DELAY).await;
            }
            let have = match self.call_peer(&to, offer.clone()).await {
                Ok(Response::SnapshotProgress(have)) => have,
                Ok(Response::Installed(follower_vote)) => return Ok(follower_vote),
                Ok(other) => return Err(refused(&to, other)),
                Err(TransportError::Unreachable(detail)) => {
                    return Err(TransportError::Unreachable(detail));
                }
                Err(lost) => {
                    problem = lost;
                    continue;
                }
            };
            let is_consistent = have.len() == files.len()
                && have
                    .iter()
                    .zip(&*files)
                    .all(|(have, file)| *have <= file.bytes);
            if !is_consistent {
                let detail = "the reported progress does not match the offered files".to_owned();
                return Err(refused(&to, Response::Refused(Refusal::Malformed(detail))));
            }
            match self.send_chunks(&to, &mut snapshot, &files, &have).await? {
                Sent::All => {}
                Sent::OfferAgain => continue,
            }
            let install = Request::SnapshotInstall { vote, last }.encode().into();
            match self.call_peer(&to, install).await {
                Ok(Response::Installed(follower_vote)) => return Ok(follower_vote),
                // The receiver still lacks data, so offer again.
                Ok(Response::Refused(Refusal::Malformed(detail))) => {
                    problem = TransportError::Unreachable(detail);
                }
                Ok(other) => return Err(refused(&to, other)),
                Err(TransportError::Unreachable(detail)) => {
                    return Err(TransportError::Unreachable(detail));
                }
                Err(lost) => problem = lost,
            }
        }
        Err(problem)
    }

    async fn call_peer(
        &self,
        to: &Peer,
        request: Bytes,
    ) -> std::result::Result<Response, TransportError> {
        let call = self
            .transport
            .call(to, Class::Bulk, request, self.options.timeout);
        decode(to, call.await)
    }

    async fn send_chunks(
        &self,
        to: &Peer,
        snapshot: &mut Snapshot,
        files: &[SnapshotFile],
        have: &[u64],
    ) -> std::result::Result<Sent, TransportError> {
        let failed = |error: Error| TransportError::Unreachable(format!("the snapshot: {error}"));
        let mut missing = Vec::new();
        for (number, file) in files.iter().enumerate() {
            if have[number] == file.bytes {
                snapshot.release(&file.name);
            } else {
                missing.push(number);
            }
        }
        let mut in_flight = VecDeque::new();
        let mut due = Instant::now();
        while !missing.is_empty() {
            let live_names = in_background(&self.env, snapshot.live_names());
            let live_names = live_names.await.map_err(failed)?;
            let is_replaced = |number: &usize| !live_names.contains(&files[*number].name);
            let number = missing.remove(missing.iter().position(is_replaced).unwrap_or(0));
            let file = &files[number];
            let (fs, dir) = snapshot.location();
            let source = fs.open(&dir.join(&file.name), OpenMode::Read);
            let source = source.map_err(|error| failed(error.into()))?;
            let mut offset = have[number];
            while offset < file.bytes {
                let max_bytes = self.options.chunk_bytes.clamp(1, MAX_CHUNK_BYTES) as u64;
                let bytes = self.read(&source, offset, max_bytes.min(file.bytes - offset));
                let bytes = bytes.await.map_err(failed)?;
                if let Some(rate) = Some(self.options.bytes_per_second).filter(|&rate| rate > 0) {
                    sleep_until(due).await;
                    let send_micros = (bytes.len() as u64).saturating_mul(1_000_000) / rate;
                    due = due.max(Instant::now()) + Duration::from_micros(send_micros);
                }
                let next = offset + bytes.len() as u64;
                let chunk = Request::SnapshotChunk(SnapshotChunk {
                    last: snapshot.meta.last,
                    file: number as u32,
                    offset,
                    crc: crc32c(&bytes),
                    bytes,
                });
                let request = chunk.encode().into();
                let timeout = self.options.timeout;
                in_flight.push_back(SentChunk {
                    answer: self.transport.call(to, Class::Bulk, request, timeout),
                    completes: (next == file.bytes).then_some(&file.name),
                });
                offset = next;
                if in_flight.len() >= self.options.in_flight.max(1)
                    && let Some(oldest) = in_flight.pop_front()
                    && !oldest.await_answer(to, snapshot).await?
                {
                    return Ok(Sent::OfferAgain);
                }
            }
        }
        for chunk in in_flight {
            if !chunk.await_answer(to, snapshot).await? {
                return Ok(Sent::OfferAgain);
            }
        }
        Ok(Sent::All)
    }

    async fn read(&self, file: &Arc<dyn File>, offset: u64, bytes: u64) -> Result<Bytes> {
        let file = Arc::clone(file);
        in_background(&self.env, move || {
            let mut buffer = vec![0; bytes as usize];
            file.read_exact_at(&mut buffer, offset)?;
            Ok(buffer.into())
        })
        .await
    }
}

fn decode(
    to: &Peer,
    answer: std::result::Result<Bytes, TransportError>,
) -> std::result::Result<Response, TransportError> {
    let decoded = Response::decode(&answer?);
    decoded.map_err(|error| TransportError::Unreachable(format!("node {}: {error}", to.id)))
}

fn refused(to: &Peer, answer: Response) -> TransportError {
    let reason = match answer {
        Response::Refused(Refusal::Failed(detail) | Refusal::Malformed(detail)) => detail,
        other => format!("{other:?}"),
    };
    TransportError::Unreachable(format!("node {} refuses the snapshot: {reason}", to.id))
}

/// A chunk that awaits its answer.
struct SentChunk<'f> {
    answer: BoxFuture<'static, std::result::Result<Bytes, TransportError>>,
    /// The name of the file, if this is its last chunk.
    completes: Option<&'f String>,
}

impl SentChunk<'_> {
    /// Whether the receiver accepted the chunk. `Ok(false)` means that a new offer may help. Releases a complete file.
    async fn await_answer(
        self,
        to: &Peer,
        snapshot: &mut Snapshot,
    ) -> std::result::Result<bool, TransportError> {
        match decode(to, self.answer.await) {
            Ok(Response::ChunkWritten) => {
                if let Some(name) = self.completes {
                    snapshot.release(name);
                }
                Ok(true)
            }
            Ok(Response::Refused(Refusal::Malformed(_))) => Ok(false),
            Ok(other) => Err(refused(to, other)),
            Err(TransportError::Unreachable(detail)) => Err(TransportError::Unreachable(detail)),
            Err(TransportError::Timeout | TransportError::Lost(_)) => Ok(false),
        }
    }
}

/// A file being received, and the number of bytes that have arrived.
#[derive(Debug)]
struct Incoming {
    file: SnapshotFile,
    have: u64,
}

/// The file that chunks are currently written to.
struct OpenFile {
    number: usize,
    file: Arc<dyn File>,
    /// The running hash of the bytes received so far.
    hash: Box<Xxh3>,
}

/// A file of the receiver's current state.
struct LocalFile {
    name: String,
    bytes: u64,
    /// The content hash, computed on demand. `Some(None)` if the file is unreadable.
    checksum: Option<Option<u64>>,
}

struct IncomingSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    files: Vec<Incoming>,
    /// Whether several files have identical contents.
    has_duplicates: bool,
    open: Option<OpenFile>,
}

impl IncomingSnapshot {
    /// Marks all duplicates of a completed file as complete, since they share one file on disk.
    fn complete(&mut self, completed: &SnapshotFile) {
        if self.has_duplicates {
            for duplicate in self
                .files
                .iter_mut()
                .filter(|duplicate| content_name(&duplicate.file) == content_name(completed))
            {
                duplicate.have = completed.bytes;
            }
        }
    }
}

#[derive(Default)]
struct ReceiverState {
    arriving: Option<IncomingSnapshot>,
    /// The sender's vote, last entry and response of the last installation, kept in case the response was lost.
    last_install: Option<(Vote, Option<LogId>, Vote)>,
    /// The time of the last transfer message, or of the node's start.
    last_activity: Option<Instant>,
    is_cleared: bool,
}

/// The receiving side. It handles one snapshot at a time, and a new offer replaces the previous one.
pub(crate) struct SnapshotReceiver {
    env: Env,
    dir: PathBuf,
    /// The space that a transfer must leave for the Raft log.
    reserve_bytes: u64,
    state: Mutex<ReceiverState>,
}

impl fmt::Debug for SnapshotReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReceiver")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

fn malformed<T>(detail: impl Into<String>) -> std::result::Result<T, Refusal> {
    Err(Refusal::Malformed(detail.into()))
}

fn io_refusal(what: &str, error: &dyn fmt::Display) -> Refusal {
    Refusal::Failed(format!("{what}: {error}"))
}

/// Validates a file name from a peer before it is used in a local path.
fn is_plain_name(name: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    !name.is_empty()
        && name.len() <= MAX_FILE_NAME_BYTES
        && !name.starts_with('.')
        && name.bytes().all(is_plain)
}

fn content_name(file: &SnapshotFile) -> String {
    format!("{:016x}-{}", file.checksum, file.bytes)
}

fn check_offer(files: &[SnapshotFile]) -> std::result::Result<(), Refusal> {
    let mut names = BTreeSet::new();
    let mut total = 0_u64;
    for file in files {
        if !is_plain_name(&file.name) {
            return malformed(format!("{:?} is not a valid file name", file.name));
        }
        if !names.insert(file.name.as_str()) {
            return malformed(format!("{} is listed twice", file.name));
        }
        total = match total.checked_add(file.bytes) {
            Some(total) => total,
            None => return malformed("the total file size overflows"),
        };
    }
    Ok(())
}

/// A snapshot does not fit on the disk beside the current state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Shortage {
    /// The bytes that would still be lacking if the current state were gone.
    pub(crate) bytes_without_state: u64,
    detail: String,
}

/// Why an offer is declined.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Declined {
    NoSpace(Shortage),
    Other(Refusal),
}

impl From<Refusal> for Declined {
    fn from(refusal: Refusal) -> Self {
        Self::Other(refusal)
    }
}

impl From<Declined> for Refusal {
    fn from(declined: Declined) -> Self {
        match declined {
            Declined::NoSpace(shortage) => Self::Failed(shortage.detail),
            Declined::Other(refusal) => refusal,
        }
    }
}

impl SnapshotReceiver {
    pub(crate) fn new(env: Env, dir: PathBuf, reserve_bytes: u64) -> Self {
        Self {
            env,
            dir,
            reserve_bytes,
            state: Mutex::default(),
        }
    }

    /// Handles an offer, and returns how many bytes of each file are already present. `state_dir` is the directory of
    /// the current state, whose files may be reused.
    pub(crate) async fn offer(
        &self,
        (vote, meta, files): (Vote, SnapshotMeta, Vec<SnapshotFile>),
        state_dir: &Path,
    ) -> std::result::Result<Response, Declined> {
        let state = &mut *self.state.lock().await;
        state.last_activity = Some(Instant::now());
        if let Some((sender_vote, last, follower_vote)) = state.last_install
            && (sender_vote, last) == (vote, meta.last)
        {
            return Ok(Response::Installed(follower_vote));
        }
        let is_same = state.arriving.as_ref().is_some_and(|arriving| {
            let offered = arriving.files.iter().map(|incoming| &incoming.file);
            arriving.vote == vote && arriving.meta == meta && offered.eq(&files)
        });
        if !is_same {
            check_offer(&files)?;
            state.arriving = None;
            state.is_cleared = false;
            let found = self.prepare(&files, state_dir).await;
            let files = found.map_err(|error| io_refusal("preparing for a snapshot", &error))?;
            self.check_space(&files, state_dir)?;
            let content_names: BTreeSet<String> =
                files.iter().map(|i| content_name(&i.file)).collect();
            state.arriving = Some(IncomingSnapshot {
                vote,
                meta,
                has_duplicates: content_names.len() < files.len(),
                files,
                open: None,
            });
        }
        let arriving = state.arriving.iter().flat_map(|arriving| &arriving.files);
        Ok(Response::SnapshotProgress(
            arriving.map(|i| i.have).collect(),
        ))
    }

    /// The ballast counts as free, because the engine gives it up as the disk fills.
    fn check_space(
        &self,
        files: &[Incoming],
        state_dir: &Path,
    ) -> std::result::Result<(), Declined> {
        let unknown = |error| io_refusal("checking free space", &error);
        let free_bytes = self.env.fs.space(&self.dir).map_err(unknown)?.available;
        let state_files = self.env.fs.list(state_dir).map_err(unknown)?;
        let ballast = state_files.iter().find(|it| it.name == filenames::BALLAST);
        let available = free_bytes.saturating_add(ballast.map_or(0, |it| it.len));
        let missing: u64 = files.iter().map(|i| i.file.bytes - i.have).sum();
        let reserve = self.reserve_bytes;
        if available >= missing.saturating_add(reserve) {
            return Ok(());
        }
        // Files that are already there may be links to the state, so count all of them as needed.
        let snapshot_bytes: u64 = files.iter().map(|i| i.file.bytes).sum();
        let needed_bytes = snapshot_bytes.saturating_add(reserve);
        let state_bytes: u64 = state_files.iter().map(|it| it.len).sum();
        Err(Declined::NoSpace(Shortage {
            bytes_without_state: needed_bytes.saturating_sub(free_bytes + state_bytes),
            detail: format!(
                "it needs {missing} bytes more and {reserve} {NO_SPACE}, but the disk of {} has {available}",
                self.dir.display()
            ),
        }))
    }

    /// Determines how much of each file is already present. Removes unneeded files of earlier transfers.
    async fn prepare(&self, files: &[SnapshotFile], state_dir: &Path) -> Result<Vec<Incoming>> {
        let wanted: BTreeSet<String> = files.iter().map(content_name).collect();
        let (env, dir, local_dir) = (self.env.clone(), self.dir.clone(), state_dir.to_path_buf());
        let list = move || {
            let fs = &env.fs;
            fs.create_dir_durable(&dir)?;
            let mut found = BTreeMap::new();
            for entry in fs.list(&dir)?.into_iter().filter(is_from_transfer) {
                let path = dir.join(&entry.name);
                if entry.is_dir {
                    fs.remove_dir_all(&path)?;
                } else if wanted.contains(&entry.name) {
                    found.insert(entry.name, entry.len);
                } else {
                    fs.remove_file(&path)?;
                }
            }
            let local = fs.list(&local_dir)?.into_iter();
            let local = local.map(|entry| LocalFile {
                name: entry.name,
                bytes: entry.len,
                checksum: None,
            });
            Ok((found, local.collect::<Vec<_>>()))
        };
        let (found, mut local_files) = in_background(&self.env, list).await?;
        let mut incoming = Vec::with_capacity(files.len());
        let mut completed = BTreeSet::new();
        for file in files {
            let path = self.dir.join(content_name(file));
            let have = match found.get(&content_name(file)) {
                _ if completed.contains(&content_name(file)) => file.bytes,
                Some(&have) if have < file.bytes => have,
                Some(_) => self.verified(file, &path).await?,
                None => {
                    self.link_local_file(file, state_dir, &mut local_files, &path)
                        .await?
                }
            };
            if file.bytes == 0 {
                self.env.fs.open(&path, OpenMode::Create)?.sync_data()?;
            }
            if have == file.bytes {
                completed.insert(content_name(file));
            }
            incoming.push(Incoming {
                file: file.clone(),
                have,
            });
        }
        Ok(incoming)
    }

    /// Returns the file's length if its hash matches. Otherwise removes the file and returns 0.
    async fn verified(&self, file: &SnapshotFile, path: &Path) -> Result<u64> {
        let opened = self.env.fs.open(path, OpenMode::Read)?;
        let is_right = opened.len()? == file.bytes
            && hash_file(&self.env, &opened, file.bytes)
                .await?
                .is_some_and(|hash| hash.digest() == file.checksum);
        if is_right {
            // The file may have been written but not synced before a crash.
            let synced = in_background(&self.env, move || Ok(opened.sync_data()?));
            synced.await?;
            return Ok(file.bytes);
        }
        self.env.fs.remove_file(path)?;
        Ok(0)
    }

    /// Links an identical file from the current state in `dir`, and returns its length, or 0 if there is none.
    /// Candidates are immutable files of equal length. SSTable names differ between nodes, but a blob file must have
    /// the same name, because its number is part of its checksums.
    async fn link_local_file(
        &self,
        file: &SnapshotFile,
        dir: &Path,
        local_files: &mut [LocalFile],
        path: &Path,
    ) -> Result<u64> {
        let is_table = |name: &str| matches!(filenames::parse(name), Some(FileKind::Sstable(_)));
        let is_blob = |name: &str| matches!(filenames::parse(name), Some(FileKind::Blob(_)));
        for candidate in local_files
            .iter_mut()
            .filter(|local| local.bytes == file.bytes)
        {
            let is_candidate = if is_blob(&file.name) {
                candidate.name == file.name
            } else {
                is_table(&file.name) && is_table(&candidate.name)
            };
            if !is_candidate {
                continue;
            }
            let local_path = dir.join(&candidate.name);
            // Compaction may remove the file at any time. If it is unreadable, the sender's copy is transferred.
            if candidate.checksum.is_none() {
                candidate.checksum =
                    Some(self.checksum(&local_path, file.bytes).await.unwrap_or(None));
            }
            if candidate.checksum == Some(Some(file.checksum)) {
                let (fs, path) = (Arc::clone(&self.env.fs), path.to_path_buf());
                let linked = in_background(&self.env, move || {
                    Ok(link_or_copy(&*fs, &local_path, &path)?)
                });
                if linked.await.is_ok() {
                    return Ok(file.bytes);
                }
            }
        }
        Ok(0)
    }

    /// Hashes a file and syncs it, because a flush may have only just written it.
    async fn checksum(&self, path: &Path, bytes: u64) -> Result<Option<u64>> {
        let opened = self.env.fs.open(path, OpenMode::Read)?;
        let hash = hash_file(&self.env, &opened, bytes).await?;
        in_background(&self.env, move || Ok(opened.sync_data()?)).await?;
        Ok(hash.map(|hash| hash.digest()))
    }

    /// Handles one chunk of a file.
    pub(crate) async fn chunk(
        &self,
        chunk: SnapshotChunk,
    ) -> std::result::Result<Response, Refusal> {
        let state = &mut *self.state.lock().await;
        state.last_activity = Some(Instant::now());
        let arriving = state.arriving.as_mut();
        let Some(arriving) = arriving.filter(|arriving| arriving.meta.last == chunk.last) else {
            return malformed("that snapshot was not offered");
        };
        let number = chunk.file as usize;
        let Some(incoming) = arriving.files.get_mut(number) else {
            return malformed(format!("file {number} was not offered"));
        };
        let len = chunk.bytes.len() as u64;
        let end = chunk.offset.checked_add(len);
        let end = end.filter(|&end| len > 0 && end <= incoming.file.bytes);
        let Some(end) = end else {
            return malformed(format!("a chunk beyond the end of {}", incoming.file.name));
        };
        if crc32c(&chunk.bytes) != chunk.crc {
            return malformed(format!(
                "the checksum of {} at {} is wrong",
                incoming.file.name, chunk.offset
            ));
        }
        if end <= incoming.have {
            return Ok(Response::ChunkWritten);
        }
        if chunk.offset != incoming.have {
            return malformed(format!(
                "{} has {} bytes, but the chunk starts at {}",
                incoming.file.name, incoming.have, chunk.offset
            ));
        }
        let path = self.dir.join(content_name(&incoming.file));
        let open = arriving.open.take().filter(|open| open.number == number);
        let opened = match open {
            Some(open) => Ok(open),
            None => self.open(number, &path, incoming.have).await,
        };
        let written = match opened {
            Ok(open) => self.write(open, chunk, incoming.file.bytes).await,
            Err(error) => Err(error),
        };
        match written {
            Ok(open) if end < incoming.file.bytes => {
                incoming.have = end;
                arriving.open = Some(open);
                Ok(Response::ChunkWritten)
            }
            Ok(open) if open.hash.digest() == incoming.file.checksum => {
                incoming.have = end;
                let completed = incoming.file.clone();
                arriving.complete(&completed);
                Ok(Response::ChunkWritten)
            }
            Ok(_) => {
                incoming.have = 0;
                let removed = self.env.fs.remove_file(&path);
                removed.map_err(|error| io_refusal("removing a corrupt file", &error))?;
                malformed(format!(
                    "{} does not match the offered checksum",
                    incoming.file.name
                ))
            }
            Err(error) => {
                // The file's contents are unknown after a failed write.
                state.arriving = None;
                let _ = self.env.fs.remove_file(&path);
                Err(io_refusal("writing a snapshot", &error))
            }
        }
    }

    /// Opens a file to continue writing after its first `have` bytes.
    async fn open(&self, number: usize, path: &Path, have: u64) -> Result<OpenFile> {
        if have == 0 {
            // Never truncate: the file may be a hard link to a live file.
            if self.env.fs.exists(path)? {
                self.env.fs.remove_file(path)?;
            }
            return Ok(OpenFile {
                number,
                file: self.env.fs.open(path, OpenMode::CreateNew)?,
                hash: Box::new(Xxh3::new()),
            });
        }
        let file = self.env.fs.open(path, OpenMode::ReadWrite)?;
        let hash = hash_file(&self.env, &file, have).await?;
        let hash = hash.ok_or_else(|| Error::Failed(format!("{} shrank", path.display())))?;
        Ok(OpenFile { number, file, hash })
    }

    /// Writes a chunk; the last one is followed by a sync.
    async fn write(
        &self,
        mut open: OpenFile,
        chunk: SnapshotChunk,
        file_bytes: u64,
    ) -> Result<OpenFile> {
        let write = move || {
            open.file.write_at(&chunk.bytes, chunk.offset)?;
            open.hash.update(&chunk.bytes);
            let len = chunk.bytes.len() as u64;
            if chunk.offset + len == file_bytes {
                open.file.sync_data()?;
            } else {
                open.file.start_writeback(chunk.offset, len);
            }
            Ok(open)
        };
        in_background(&self.env, write).await
    }

    /// Assembles the received files and passes them to `install`, which switches the state and returns this node's
    /// vote.
    pub(crate) async fn install<F>(
        &self,
        vote: Vote,
        last: Option<LogId>,
        install: impl FnOnce(Snapshot) -> F,
    ) -> std::result::Result<Response, Refusal>
    where
        F: Future<Output = Result<Vote>>,
    {
        let state = &mut *self.state.lock().await;
        state.last_activity = Some(Instant::now());
        if let Some((sender_vote, installed_last, follower_vote)) = state.last_install
            && (sender_vote, installed_last) == (vote, last)
        {
            return Ok(Response::Installed(follower_vote));
        }
        let arriving = state.arriving.as_ref();
        let Some(arriving) = arriving.filter(|a| (a.vote, a.meta.last) == (vote, last)) else {
            return malformed("that snapshot was not offered");
        };
        let missing = arriving.files.iter().find(|i| i.have < i.file.bytes);
        if let Some(missing) = missing {
            return malformed(format!(
                "{} is incomplete: {} of {} bytes",
                missing.file.name, missing.have, missing.file.bytes
            ));
        }
        let ready = self.dir.join(READY);
        let meta = arriving.meta.clone();
        let links = arriving.files.iter().map(|incoming| {
            let from = self.dir.join(content_name(&incoming.file));
            (from, ready.join(&incoming.file.name))
        });
        let links: Vec<_> = links.collect();
        let has_duplicates = arriving.has_duplicates;
        let (fs, to) = (Arc::clone(&self.env.fs), ready.clone());
        let linked = in_background(&self.env, move || {
            if fs.exists(&to)? {
                fs.remove_dir_all(&to)?;
            }
            fs.create_dir_durable(&to)?;
            for (from, to) in links {
                if has_duplicates {
                    link_or_copy(&*fs, &from, &to)?
                } else {
                    fs.rename(&from, &to)?
                }
            }
            Ok(fs.sync_dir(&to)?)
        });
        if let Err(error) = linked.await {
            // Some files may already have been moved, so the transfer must start over.
            state.arriving = None;
            self.clear(state).await;
            return Err(io_refusal("assembling a snapshot", &error));
        }
        let snapshot = Snapshot::received(self.env.clone(), ready, meta);
        let installed = install(snapshot).await;
        // The received files are no longer needed, whether or not the installation succeeded.
        state.arriving = None;
        self.clear(state).await;
        let follower_vote =
            installed.map_err(|error| io_refusal("installing a snapshot", &error))?;
        state.last_install = Some((vote, last, follower_vote));
        Ok(Response::Installed(follower_vote))
    }

    /// Removes the files of an abandoned transfer. Called periodically.
    pub(crate) async fn remove_abandoned(&self) -> Result<()> {
        // A held lock means that a transfer is active.
        let Ok(mut state) = self.state.try_lock() else {
            return Ok(());
        };
        let now = Instant::now();
        let last_activity = *state.last_activity.get_or_insert(now);
        if !state.is_cleared && now.duration_since(last_activity) >= INCOMING_TTL {
            state.arriving = None;
            self.try_clear(&mut state).await?;
        }
        Ok(())
    }

    async fn clear(&self, state: &mut ReceiverState) {
        // Leftovers are harmless. `remove_abandoned` tries again, and returns the error.
        let _ = self.try_clear(state).await;
    }

    async fn try_clear(&self, state: &mut ReceiverState) -> Result<()> {
        let (fs, dir) = (Arc::clone(&self.env.fs), self.dir.clone());
        let removed = in_background(&self.env, move || {
            if !fs.exists(&dir)? {
                return Ok(());
            }
            for entry in fs.list(&dir)?.into_iter().filter(is_from_transfer) {
                if entry.is_dir {
                    fs.remove_dir_all(&dir.join(entry.name))?
                } else {
                    fs.remove_file(&dir.join(entry.name))?
                }
            }
            // This fails harmlessly if the directory holds foreign files.
            let _ = fs.remove_dir(&dir);
            Ok(())
        });
        let removed = removed.await;
        state.is_cleared = removed.is_ok();
        removed
    }
}

#[cfg(test)]
mod tests;
