//! Requests and responses between nodes.
//!
//! ```text
//! request   version u8 (1) | kind u8 | group u32 | body
//! response  version u8 (1) | kind u8 | group u32 | body
//! ```
//!
//! The `encode` methods define the bodies. An entry has the same encoding in a message as in the log. Framing,
//! checksums and authentication belong to the transport; see [`crate::transport`]. **Different releases exchange these
//! messages: never change or reuse a kind.** Request kind 5 is retired.
//!
//! Every step of a snapshot transfer can be repeated. The *offer* lists the files, and its response says how much of
//! each the receiver already has. Checksummed *chunks* carry the rest. *Install* activates the snapshot and is answered
//! afterwards.
//!
//! A node with a corrupt SSTable requests a *view* of the affected key range from its peers. The leader periodically
//! sends each voter a *disk space* request, which announces the largest write that the cluster has disk space for and
//! asks for the voter's own limit.
//!
//! The leader also asks each member how fast its disk is (*disk health*), and tells it how fast the others are.
//!
//! A node that has started asks the others for a *log sample* (see [`crate::history`]). The leader asks all members for
//! *digests* of their contents, and sends them the state of that *comparison*.
//!
//! A node announces its addresses to all peers at startup (*address update*), and repeats this until the membership has
//! them.

use std::time::Duration;

use bytes::Bytes;
use firn_engine::batch::Ttl;
use firn_engine::key::NamespaceId;
use firn_engine::version::KeyRange;
use firn_engine::{RangeView, SeqNo, ViewEntry};
use firn_io::codec::{Reader, put_bytes, put_u8, put_u32, put_u64, put_varint_u32, put_varint_u64};

use crate::codec::{DecodeError, decode_all, get_bool, get_option, put_bool, put_option};
use crate::command::Write;
use crate::comparison::{ComparisonState, DigestRequest};
use crate::digest::Digest;
use crate::history::LogSample;
use crate::outcome::Outcome;
use crate::types::{Entry, GROUP, LogId, Member, Membership, NodeId, Vote};

/// The message format version that this build sends and accepts.
pub const MESSAGE_VERSION: u8 = 1;
/// Maximum number of files in a snapshot.
pub const MAX_SNAPSHOT_FILES: usize = 1 << 20;
/// Maximum length of a snapshot file's name, in bytes.
pub const MAX_FILE_NAME_BYTES: usize = 64;
/// Maximum size of a snapshot chunk, in bytes.
pub const MAX_CHUNK_BYTES: usize = 4 << 20;
/// The kind of [`Request::AddressUpdate`] and of its answer.
const KIND_ADDRESS_UPDATE: u8 = 11;
/// The kind of [`Request::Forward`] and of its answer.
const KIND_FORWARD: u8 = 15;
/// The kind of [`Request::VouchedReadIndex`].
const KIND_VOUCHED_READ_INDEX: u8 = 24;
/// The kind of [`Request::Ping`] and of its answer.
const KIND_PING: u8 = 16;
/// The kind of [`Request::DiskHealth`] and of its answer.
const KIND_DISK_HEALTH: u8 = 17;
/// The kind of [`Request::LogSample`] and of its answer.
const KIND_LOG_SAMPLE: u8 = 18;
/// The kind of [`Request::Digest`] and of its answer.
const KIND_DIGEST: u8 = 19;
/// The kind of [`Request::Comparison`] and of its answer.
const KIND_COMPARISON: u8 = 20;
/// The kind of [`Request::VoterCount`] and of its answer.
const KIND_VOTER_COUNT: u8 = 25;
/// The kind of a [`Request::Append`] that waives the lease.
const KIND_APPEND_WITHOUT_LEASE: u8 = 26;
/// Like a [`Request::Propose`] with TTLs, for writes that only remove data. Release 0.1.5 refuses it as malformed.
const KIND_PROPOSE_REMOVALS: u8 = 27;

/// A node's report to the leader on the speed of its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskReport {
    /// The longest recent wait for the disk. It is sent in whole microseconds.
    pub delay: Duration,
    /// Whether the disk is far slower than those of the other nodes.
    pub is_sick: bool,
    /// Whether the disk has stopped responding.
    pub is_stalled: bool,
    /// The rate of writes that the node can sustain, in bytes per second. `None` while it keeps up.
    pub sustainable_rate: Option<u64>,
    /// Whether the node must not lead, for a reason other than its disk.
    pub declines_lead: bool,
}

fn put_micros(out: &mut Vec<u8>, time: &Duration) {
    put_varint_u64(out, u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
}

fn get_micros(r: &mut Reader<'_>) -> Option<Duration> {
    r.varint_u64().map(Duration::from_micros)
}

/// Raft's `AppendEntries` request. Without entries it is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendRequest {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry that must immediately precede `entries` in the follower's log.
    pub previous: Option<LogId>,
    /// The last entry that the leader knows to be committed.
    pub committed: Option<LogId>,
    /// Consecutive entries to append.
    pub entries: Vec<Entry>,
    /// Whether the leader needs no lease from this request. Otherwise the follower promises not to vote for an election
    /// timeout.
    pub waives_lease: bool,
}

/// Raft's `RequestVote`, also used for pre-votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteRequest {
    /// The candidate's vote.
    pub vote: Vote,
    /// The last entry in the candidate's log.
    pub last: Option<LogId>,
    /// Whether the election is part of a leadership transfer. Voters then ignore the current leader's lease.
    pub transfer: bool,
}

/// Asks for a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferRequest {
    /// The current leader's vote.
    pub from: Vote,
    /// The node that should become leader.
    pub to: NodeId,
    /// The entry that the target must have before it starts an election.
    pub last: Option<LogId>,
}

/// Snapshot metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub last: Option<LogId>,
    /// The entry that introduced `membership`.
    pub membership_id: Option<LogId>,
    /// The membership as of `last`.
    pub membership: Membership,
}

/// A file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The file name in the engine's directory.
    pub name: String,
    /// The file size in bytes.
    pub bytes: u64,
    /// XXH3 hash of the contents.
    pub checksum: u64,
}

/// A chunk of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// Identifies the snapshot by its last entry.
    pub last: Option<LogId>,
    /// Index of the file in the offer.
    pub file: u32,
    /// Byte offset in the file.
    pub offset: u64,
    /// CRC-32C of `bytes`.
    pub crc: u32,
    /// The chunk's data.
    pub bytes: Bytes,
}

/// Requests the live entries in a key range, to repair a corrupt SSTable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRangeRequest {
    /// The namespace to read.
    pub namespace: NamespaceId,
    /// The key range to read.
    pub range: KeyRange,
    /// The minimum sequence number that the responder must have applied.
    pub at_least: SeqNo,
}

/// A request from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Replicates entries, or serves as a heartbeat.
    Append(AppendRequest),
    /// Requests a vote.
    Vote(VoteRequest),
    /// Asks whether the receiver would grant a vote, without changing its term.
    PreVote(VoteRequest),
    /// Transfers leadership.
    Transfer(TransferRequest),
    /// Asks the leader which index must be applied before a linearizable read.
    /// The sender's term counts as its confirmation of the leader, which can save the leader a round of heartbeats.
    VouchedReadIndex {
        /// The sender (see [`Request::claimed_sender`]).
        from: NodeId,
        /// The sender's term at a moment after its reads had arrived.
        term: u64,
        /// Whether the reads touch only data that never expires, so that the leader need not expire overdue keys first.
        is_probe: bool,
    },
    /// Forwards client writes to the leader.
    Propose(Vec<Write>),
    /// Starts or resumes a snapshot transfer.
    SnapshotOffer {
        /// The leader's vote.
        vote: Vote,
        /// The snapshot's metadata.
        meta: SnapshotMeta,
        /// The snapshot's files.
        files: Vec<SnapshotFile>,
    },
    /// Carries a chunk of the offered snapshot.
    SnapshotChunk(SnapshotChunk),
    /// Installs the snapshot after all chunks have arrived.
    SnapshotInstall {
        /// The leader's vote.
        vote: Vote,
        /// Identifies the snapshot by its last entry.
        last: Option<LogId>,
    },
    /// Reads a key range for a repair.
    ReadRange(ReadRangeRequest),
    /// Announces the sender's addresses. The transport checks that the node ID is the sender's own (see
    /// [`Request::claimed_sender`]).
    AddressUpdate(NodeId, Member),
    /// Sent by the leader to sample the receiver's clocks. Carries cluster time in Unix milliseconds, if the leader
    /// knows it.
    Time(Option<u64>),
    /// Announces the largest write, in bytes, that the cluster has disk space for, and asks for the receiver's own
    /// limit.
    DiskSpace(u64),
    /// Asks for a [`DiskReport`]. Carries the delay that a quorum has without the receiver, if the leader knows it.
    DiskHealth(Option<Duration>),
    /// A request of the service layer, usually forwarded to the leader. The bytes are opaque to this crate.
    Forward(Bytes),
    /// Asks whether the node is running. For monitoring only.
    Ping,
    /// Asks for a sample of the receiver's log, with the entries up to each of these indexes.
    LogSample(Vec<u64>),
    /// Asks the leader of another history how many voters it has.
    VoterCount,
    /// Asks for a digest of the receiver's contents.
    Digest(DigestRequest),
    /// Sends the leader's state of the comparison of replicas to a member.
    Comparison(ComparisonState),
}

/// The response to an [`AppendRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResponse {
    /// All entries are durable.
    Success,
    /// The entries up to and including this one are durable.
    PartialSuccess(Option<LogId>),
    /// The follower's log does not contain the `previous` entry.
    Conflict,
    /// The follower has a higher vote, so the sender is no longer the leader.
    HigherVote(Vote),
}

/// The response to a [`VoteRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteResponse {
    /// The responder's current vote.
    pub vote: Vote,
    /// Whether the vote was granted.
    pub granted: bool,
    /// The last entry in the responder's log.
    pub last: Option<LogId>,
}

/// The response to a [`TransferRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferResponse {
    /// The transfer was accepted, and the target starts an election.
    Started,
    /// The responder's vote no longer matches the sender's.
    VoteChanged(Vote),
    /// The target's durable log ends at this entry, before the required one.
    LogTooShort(Option<LogId>),
}

/// The response to an address announcement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressUpdateResponse {
    /// The membership has these addresses.
    UpToDate,
    /// The responder will try the new address, but it is not the leader and cannot update the membership.
    NotLeader,
    /// The responder is the leader and did not update the membership, for the given reason.
    Refused(String),
    /// The sender is not in the responder's membership.
    NotMember,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The responder is not the leader. Carries the leader's ID if known.
    NotLeader(Option<NodeId>),
    /// The leader could not reach a quorum in time. Nothing was written.
    NoQuorum,
    /// The outcome is unknown: the write may be in the log and may still commit.
    Unknown(String),
    /// Too many requests are pending, or the disks are full. Nothing was written.
    Overloaded,
    /// The request is malformed or unknown to this build.
    Malformed(String),
    /// The responder has failed, or could not process the request.
    Failed(String),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// Response to [`Request::Append`].
    Append(AppendResponse),
    /// Response to [`Request::Vote`] and [`Request::PreVote`].
    Vote(VoteResponse),
    /// Response to [`Request::Transfer`].
    Transfer(TransferResponse),
    /// Response to [`Request::VouchedReadIndex`]: the index to wait for.
    ReadIndex(u64),
    /// Response to [`Request::Propose`]: the entry that holds the writes, and the outcome of each.
    Propose(LogId, Vec<Outcome>),
    /// Response to [`Request::SnapshotOffer`]: how many bytes of each file the receiver already has.
    SnapshotProgress(Vec<u64>),
    /// Response to [`Request::SnapshotChunk`]: the chunk was written. A file is synced after its last chunk.
    ChunkWritten,
    /// Response to [`Request::SnapshotInstall`]: the receiver's vote. The snapshot was installed if this is still the
    /// leader's vote.
    Installed(Vote),
    /// An error response to any request.
    Refused(Refusal),
    /// Response to [`Request::ReadRange`]: the range or its first part. `None` if the responder cannot serve it.
    View(Option<RangeView>),
    /// Response to [`Request::AddressUpdate`].
    AddressUpdate(AddressUpdateResponse),
    /// Response to [`Request::Time`], in Unix milliseconds.
    Time {
        /// The responder's wall clock. If it does not know cluster time, the wall clock minus its saved offset. A
        /// leader that knows it gives cluster time minus its lead.
        wall_ms: u64,
        /// Cluster time, if the responder knows it.
        time_ms: Option<u64>,
    },
    /// Response to [`Request::DiskSpace`]: the largest write, in bytes, that the responder has disk space for.
    DiskSpace(u64),
    /// Response to [`Request::DiskHealth`].
    DiskHealth(DiskReport),
    /// Response to [`Request::Forward`]. The bytes are opaque to this crate.
    Forward(Bytes),
    /// Response to [`Request::Ping`]. The bytes are opaque to this crate.
    Ping(Bytes),
    /// Response to [`Request::LogSample`].
    LogSample(LogSample),
    /// Response to [`Request::VoterCount`].
    VoterCount(u64),
    /// Response to [`Request::Digest`]. `None` if the responder has missed the marker, or cannot read the range.
    Digest(Option<Digest>),
    /// Response to [`Request::Comparison`].
    Comparison,
}

fn get_key(r: &mut Reader<'_>) -> Option<Vec<u8>> {
    r.bytes().map(<[u8]>::to_vec)
}

fn put_range(out: &mut Vec<u8>, range: &KeyRange) {
    put_bytes(out, &range.start);
    put_option(out, range.end.as_ref(), |out, end| put_bytes(out, end));
    put_bool(out, range.end_exclusive);
}

fn get_range(r: &mut Reader<'_>) -> Option<KeyRange> {
    Some(KeyRange {
        start: get_key(r)?,
        end: get_option(r, get_key)?,
        end_exclusive: get_bool(r)?,
    })
}

fn put_time(out: &mut Vec<u8>, time_ms: &Option<u64>) {
    put_option(out, time_ms.as_ref(), |out, &time| {
        put_varint_u64(out, time);
    });
}

fn get_time(r: &mut Reader<'_>) -> Option<Option<u64>> {
    get_option(r, |r| r.varint_u64())
}

/// Encodes writes, each followed by its possibly empty list of TTLs.
fn put_writes_with_ttls(out: &mut Vec<u8>, writes: &[Write]) {
    put_varint_u64(out, writes.len() as u64);
    for write in writes {
        write.put(out, &[]);
        put_varint_u64(out, write.ttls().len() as u64);
        for ttl in write.ttls() {
            put_varint_u64(out, ttl.position as u64);
            put_varint_u64(out, ttl.ms);
        }
    }
}

fn get_writes_with_ttls(body: &Bytes, r: &mut Reader<'_>) -> Option<Vec<(Bytes, Vec<Ttl>)>> {
    let mut writes = Vec::new();
    for _ in 0..r.varint_u64()? {
        let bytes = slice_of(body, r.bytes()?);
        let mut ttls = Vec::new();
        for _ in 0..r.varint_u64()? {
            ttls.push(Ttl {
                position: usize::try_from(r.varint_u64()?).ok()?,
                ms: r.varint_u64()?,
            });
        }
        writes.push((bytes, ttls));
    }
    Some(writes)
}

fn put_view(out: &mut Vec<u8>, view: &RangeView) {
    put_range(out, &view.range);
    put_varint_u64(out, view.seqno.0);
    put_varint_u64(out, view.time_ms);
    put_option(out, view.next.as_ref(), |out, next| put_bytes(out, next));
    put_varint_u64(out, view.entries.len() as u64);
    for entry in &view.entries {
        put_bytes(out, &entry.key);
        put_varint_u64(out, entry.version.0);
        // Typed values exist only at format versions where every node understands the second flag bit.
        let flags = u8::from(entry.expires_at_ms.is_some()) | u8::from(entry.is_typed) << 1;
        put_u8(out, flags);
        if let Some(at) = entry.expires_at_ms {
            put_varint_u64(out, at);
        }
        put_bytes(out, &entry.value);
    }
}

fn get_view(r: &mut Reader<'_>) -> Option<RangeView> {
    let mut view = RangeView {
        range: get_range(r)?,
        seqno: SeqNo(r.varint_u64()?),
        time_ms: r.varint_u64()?,
        next: get_option(r, get_key)?,
        entries: Vec::new(),
    };
    for _ in 0..r.varint_u64()? {
        let (key, version) = (get_key(r)?, SeqNo(r.varint_u64()?));
        let flags = r.u8().filter(|flags| *flags <= 3)?;
        let expires_at_ms = match flags & 1 {
            0 => None,
            _ => Some(r.varint_u64()?),
        };
        view.entries.push(ViewEntry {
            key,
            version,
            expires_at_ms,
            value: get_key(r)?,
            is_typed: flags & 2 != 0,
        });
    }
    Some(view)
}

fn put_id(out: &mut Vec<u8>, id: &Option<LogId>) {
    put_option(out, id.as_ref(), |out, id| id.put(out));
}

fn get_id(r: &mut Reader<'_>) -> Option<Option<LogId>> {
    get_option(r, LogId::get)
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_bytes(out, text.as_bytes());
}

fn get_text(r: &mut Reader<'_>, max_bytes: usize) -> Option<String> {
    let bytes = r.bytes().filter(|bytes| bytes.len() <= max_bytes)?;
    Some(str::from_utf8(bytes).ok()?.to_owned())
}

/// Returns `bytes`, which must lie within `body`, as a shared slice of `body`.
fn slice_of(body: &Bytes, bytes: &[u8]) -> Bytes {
    body.slice_ref(bytes)
}

impl VoteRequest {
    fn put(&self, out: &mut Vec<u8>) {
        self.vote.put(out);
        put_id(out, &self.last);
        put_bool(out, self.transfer);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            vote: Vote::get(r)?,
            last: get_id(r)?,
            transfer: get_bool(r)?,
        })
    }
}

impl SnapshotMeta {
    /// Appends the encoded metadata to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        put_id(out, &self.last);
        put_id(out, &self.membership_id);
        self.membership.put(out);
    }

    /// Decodes the metadata. Returns `None` if it is malformed.
    pub fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            last: get_id(r)?,
            membership_id: get_id(r)?,
            membership: Membership::get(r)?,
        })
    }
}

fn begin(kind: u8) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    put_u8(&mut out, MESSAGE_VERSION);
    put_u8(&mut out, kind);
    put_u32(&mut out, GROUP);
    out
}

/// A message whose body has the standard encoding.
fn with_body(kind: u8, body: &impl firn_common::wire::Wire) -> Vec<u8> {
    let mut out = begin(kind);
    body.put(&mut out);
    out
}

fn get_body<T: firn_common::wire::Wire>(r: &mut Reader<'_>) -> Option<T> {
    T::get(r)
}

/// Validates the message header and returns the kind and the body.
fn split<'a>(what: &'static str, bytes: &'a [u8]) -> Result<(u8, &'a [u8]), DecodeError> {
    let error = |detail| DecodeError { what, detail };
    let mut r = Reader::new(bytes);
    let version = r.u8().ok_or(error("empty input"))?;
    if version != MESSAGE_VERSION {
        return Err(error("its version is not supported by this build"));
    }
    let (kind, group) = r
        .u8()
        .zip(r.u32())
        .ok_or(error("the header is truncated"))?;
    if group != GROUP {
        return Err(error("unknown group"));
    }
    Ok((kind, r.rest()))
}

impl Request {
    /// Encodes the request.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Append(append) => {
                let kind = if append.waives_lease {
                    KIND_APPEND_WITHOUT_LEASE
                } else {
                    1
                };
                let mut out = begin(kind);
                append.vote.put(&mut out);
                put_id(&mut out, &append.previous);
                put_id(&mut out, &append.committed);
                put_varint_u64(&mut out, append.entries.len() as u64);
                for entry in &append.entries {
                    let (header, body) = entry.encode();
                    put_varint_u64(&mut out, (header.len() + body.len()) as u64);
                    out.extend_from_slice(&header);
                    out.extend_from_slice(&body);
                }
                out
            }
            Self::Vote(request) => {
                let mut out = begin(2);
                request.put(&mut out);
                out
            }
            Self::PreVote(request) => {
                let mut out = begin(3);
                request.put(&mut out);
                out
            }
            Self::Transfer(request) => {
                let mut out = begin(4);
                request.from.put(&mut out);
                put_varint_u64(&mut out, request.to);
                put_id(&mut out, &request.last);
                out
            }
            Self::VouchedReadIndex {
                from,
                term,
                is_probe,
            } => {
                let mut out = begin(KIND_VOUCHED_READ_INDEX);
                put_varint_u64(&mut out, *from);
                put_varint_u64(&mut out, *term);
                out.push(u8::from(*is_probe));
                out
            }
            Self::Ping => begin(KIND_PING),
            Self::VoterCount => begin(KIND_VOTER_COUNT),
            Self::LogSample(indexes) => with_body(KIND_LOG_SAMPLE, indexes),
            Self::Digest(request) => with_body(KIND_DIGEST, request),
            Self::Comparison(state) => with_body(KIND_COMPARISON, state),
            Self::DiskHealth(reference) => {
                let mut out = begin(KIND_DISK_HEALTH);
                put_option(&mut out, reference.as_ref(), put_micros);
                out
            }
            Self::Propose(writes) if !writes.is_empty() && writes.iter().all(|w| w.is_removal) => {
                let mut out = begin(KIND_PROPOSE_REMOVALS);
                put_writes_with_ttls(&mut out, writes);
                out
            }
            Self::Propose(writes) if writes.iter().any(|w| !w.ttls().is_empty()) => {
                let mut out = begin(13);
                put_writes_with_ttls(&mut out, writes);
                out
            }
            Self::Propose(writes) => {
                let mut out = begin(6);
                put_varint_u64(&mut out, writes.len() as u64);
                for write in writes {
                    write.put(&mut out, &[]);
                }
                out
            }
            Self::SnapshotOffer { vote, meta, files } => {
                let mut out = begin(7);
                vote.put(&mut out);
                meta.put(&mut out);
                put_varint_u64(&mut out, files.len() as u64);
                for file in files {
                    put_text(&mut out, &file.name);
                    put_varint_u64(&mut out, file.bytes);
                    put_u64(&mut out, file.checksum);
                }
                out
            }
            Self::SnapshotChunk(chunk) => {
                let mut out = begin(8);
                put_id(&mut out, &chunk.last);
                put_varint_u32(&mut out, chunk.file);
                put_varint_u64(&mut out, chunk.offset);
                put_u32(&mut out, chunk.crc);
                put_bytes(&mut out, &chunk.bytes);
                out
            }
            Self::SnapshotInstall { vote, last } => {
                let mut out = begin(9);
                vote.put(&mut out);
                put_id(&mut out, last);
                out
            }
            Self::ReadRange(read_range) => {
                let mut out = begin(10);
                put_varint_u32(&mut out, read_range.namespace.0);
                put_range(&mut out, &read_range.range);
                put_varint_u64(&mut out, read_range.at_least.0);
                out
            }
            Self::AddressUpdate(node, member) => {
                let mut out = begin(KIND_ADDRESS_UPDATE);
                put_varint_u64(&mut out, *node);
                member.put(&mut out);
                out
            }
            Self::Time(time_ms) => {
                let mut out = begin(14);
                put_time(&mut out, time_ms);
                out
            }
            Self::DiskSpace(bytes) => {
                let mut out = begin(12);
                put_varint_u64(&mut out, *bytes);
                out
            }
            Self::Forward(bytes) => {
                let mut out = begin(KIND_FORWARD);
                out.extend_from_slice(bytes);
                out
            }
        }
    }

    /// Returns the node ID in a request that a node may send only about itself. The transport must compare it with the
    /// sender's ID.
    pub fn claimed_sender(bytes: &Bytes) -> Option<NodeId> {
        let (KIND_ADDRESS_UPDATE | KIND_VOUCHED_READ_INDEX, body) = split("request", bytes).ok()?
        else {
            return None;
        };
        Reader::new(body).varint_u64()
    }

    /// Decodes a request. Entries, writes and chunks share `bytes`. Forwarded writes are validated. The commands in
    /// entries are not, because the leader has validated them.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        const WHAT: &str = "request";
        let (kind, body) = split(WHAT, bytes)?;
        match kind {
            1 | KIND_APPEND_WITHOUT_LEASE => decode_append(kind, bytes, body).map(Self::Append),
            2 => decode_all(WHAT, body, VoteRequest::get).map(Self::Vote),
            3 => decode_all(WHAT, body, VoteRequest::get).map(Self::PreVote),
            4 => decode_all(WHAT, body, |r| {
                Some(Self::Transfer(TransferRequest {
                    from: Vote::get(r)?,
                    to: r.varint_u64()?,
                    last: get_id(r)?,
                }))
            }),
            KIND_VOUCHED_READ_INDEX => decode_all(WHAT, body, |r| {
                Some(Self::VouchedReadIndex {
                    from: r.varint_u64()?,
                    term: r.varint_u64()?,
                    is_probe: r.u8().filter(|flag| *flag <= 1)? == 1,
                })
            }),
            6 => {
                let parts = decode_all(WHAT, body, |r| {
                    let mut parts = Vec::new();
                    for _ in 0..r.varint_u64()? {
                        parts.push(slice_of(bytes, r.bytes()?));
                    }
                    Some(parts)
                })?;
                let plain = |bytes| Write::from_bytes(bytes, Vec::new());
                let writes: Result<_, _> = parts.into_iter().map(plain).collect();
                Ok(Self::Propose(writes?))
            }
            7 => decode_all(WHAT, body, |r| {
                let (vote, meta) = (Vote::get(r)?, SnapshotMeta::get(r)?);
                let mut files = Vec::new();
                for _ in 0..r.varint_u64().filter(|&n| n <= MAX_SNAPSHOT_FILES as u64)? {
                    files.push(SnapshotFile {
                        name: get_text(r, MAX_FILE_NAME_BYTES)?,
                        bytes: r.varint_u64()?,
                        checksum: r.u64()?,
                    });
                }
                Some(Self::SnapshotOffer { vote, meta, files })
            }),
            8 => decode_all(WHAT, body, |r| {
                Some(Self::SnapshotChunk(SnapshotChunk {
                    last: get_id(r)?,
                    file: r.varint_u32()?,
                    offset: r.varint_u64()?,
                    crc: r.u32()?,
                    bytes: r
                        .bytes()
                        .filter(|bytes| bytes.len() <= MAX_CHUNK_BYTES)
                        .map(|part| slice_of(bytes, part))?,
                }))
            }),
            9 => decode_all(WHAT, body, |r| {
                Some(Self::SnapshotInstall {
                    vote: Vote::get(r)?,
                    last: get_id(r)?,
                })
            }),
            10 => decode_all(WHAT, body, |r| {
                Some(Self::ReadRange(ReadRangeRequest {
                    namespace: NamespaceId(r.varint_u32()?),
                    range: get_range(r)?,
                    at_least: SeqNo(r.varint_u64()?),
                }))
            }),
            KIND_ADDRESS_UPDATE => decode_all(WHAT, body, |r| {
                Some(Self::AddressUpdate(r.varint_u64()?, Member::get(r)?))
            }),
            13 | KIND_PROPOSE_REMOVALS => {
                let parts = decode_all(WHAT, body, |r| get_writes_with_ttls(bytes, r))?;
                let write = |(bytes, ttls)| {
                    let write = Write::from_bytes(bytes, ttls)?;
                    Ok(write.marked_as_removal(kind == KIND_PROPOSE_REMOVALS))
                };
                let writes: Result<_, _> = parts.into_iter().map(write).collect();
                Ok(Self::Propose(writes?))
            }
            14 => decode_all(WHAT, body, |r| Some(Self::Time(get_time(r)?))),
            12 => decode_all(WHAT, body, |r| r.varint_u64().map(Self::DiskSpace)),
            KIND_PING => decode_all(WHAT, body, |_| Some(Self::Ping)),
            KIND_VOTER_COUNT => decode_all(WHAT, body, |_| Some(Self::VoterCount)),
            KIND_DISK_HEALTH => decode_all(WHAT, body, |r| {
                get_option(r, get_micros).map(Self::DiskHealth)
            }),
            KIND_LOG_SAMPLE => decode_all(WHAT, body, get_body).map(Self::LogSample),
            KIND_DIGEST => decode_all(WHAT, body, get_body).map(Self::Digest),
            KIND_COMPARISON => decode_all(WHAT, body, get_body).map(Self::Comparison),
            KIND_FORWARD => Ok(Self::Forward(bytes.slice_ref(body))),
            _ => Err(DecodeError {
                what: WHAT,
                detail: "its kind is not supported by this build",
            }),
        }
    }
}

fn decode_append(kind: u8, bytes: &Bytes, body: &[u8]) -> Result<AppendRequest, DecodeError> {
    let mut parts = Vec::new();
    let mut append = decode_all("append request", body, |r| {
        let append = AppendRequest {
            vote: Vote::get(r)?,
            previous: get_id(r)?,
            committed: get_id(r)?,
            entries: Vec::new(),
            waives_lease: kind == KIND_APPEND_WITHOUT_LEASE,
        };
        for _ in 0..r.varint_u64()? {
            parts.push(slice_of(bytes, r.bytes()?));
        }
        Some(append)
    })?;
    let mut next = append.previous.map(|id| id.index + 1);
    for part in &parts {
        let entry = Entry::decode(part)?;
        if next.is_some_and(|next| entry.id.index != next) {
            return Err(DecodeError {
                what: "append request",
                detail: "its entries are not consecutive",
            });
        }
        next = Some(entry.id.index + 1);
        append.entries.push(entry);
    }
    Ok(append)
}

impl Response {
    /// Encodes the response.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Append(answer) => {
                let mut out = begin(1);
                match answer {
                    AppendResponse::Success => put_u8(&mut out, 0),
                    AppendResponse::PartialSuccess(id) => {
                        put_u8(&mut out, 1);
                        put_id(&mut out, id);
                    }
                    AppendResponse::Conflict => put_u8(&mut out, 2),
                    AppendResponse::HigherVote(vote) => {
                        put_u8(&mut out, 3);
                        vote.put(&mut out);
                    }
                }
                out
            }
            Self::Vote(answer) => {
                let mut out = begin(2);
                answer.vote.put(&mut out);
                put_bool(&mut out, answer.granted);
                put_id(&mut out, &answer.last);
                out
            }
            Self::Transfer(answer) => {
                let mut out = begin(3);
                match answer {
                    TransferResponse::Started => put_u8(&mut out, 0),
                    TransferResponse::VoteChanged(vote) => {
                        put_u8(&mut out, 1);
                        vote.put(&mut out);
                    }
                    TransferResponse::LogTooShort(id) => {
                        put_u8(&mut out, 2);
                        put_id(&mut out, id);
                    }
                }
                out
            }
            Self::ReadIndex(index) => {
                let mut out = begin(4);
                put_varint_u64(&mut out, *index);
                out
            }
            Self::Propose(id, outcomes) => {
                let mut out = begin(5);
                id.put(&mut out);
                put_varint_u64(&mut out, outcomes.len() as u64);
                for outcome in outcomes {
                    firn_common::wire::Wire::put(outcome, &mut out);
                }
                out
            }
            Self::SnapshotProgress(bytes) => {
                let mut out = begin(6);
                put_varint_u64(&mut out, bytes.len() as u64);
                for &bytes in bytes {
                    put_varint_u64(&mut out, bytes);
                }
                out
            }
            Self::ChunkWritten => begin(7),
            Self::Installed(vote) => {
                let mut out = begin(8);
                vote.put(&mut out);
                out
            }
            Self::Refused(refusal) => {
                let mut out = begin(9);
                match refusal {
                    Refusal::NotLeader(leader) => {
                        put_u8(&mut out, 1);
                        put_option(&mut out, leader.as_ref(), |out, &id| {
                            put_varint_u64(out, id);
                        });
                    }
                    Refusal::NoQuorum => put_u8(&mut out, 2),
                    Refusal::Unknown(text) => {
                        put_u8(&mut out, 3);
                        put_text(&mut out, text);
                    }
                    Refusal::Overloaded => put_u8(&mut out, 4),
                    Refusal::Malformed(text) => {
                        put_u8(&mut out, 5);
                        put_text(&mut out, text);
                    }
                    Refusal::Failed(text) => {
                        put_u8(&mut out, 6);
                        put_text(&mut out, text);
                    }
                }
                out
            }
            Self::View(view) => {
                let mut out = begin(10);
                put_option(&mut out, view.as_ref(), put_view);
                out
            }
            Self::AddressUpdate(answer) => {
                let mut out = begin(KIND_ADDRESS_UPDATE);
                match answer {
                    AddressUpdateResponse::UpToDate => put_u8(&mut out, 0),
                    AddressUpdateResponse::NotLeader => put_u8(&mut out, 1),
                    AddressUpdateResponse::Refused(text) => {
                        put_u8(&mut out, 2);
                        put_text(&mut out, text);
                    }
                    AddressUpdateResponse::NotMember => put_u8(&mut out, 3),
                }
                out
            }
            Self::Time { wall_ms, time_ms } => {
                let mut out = begin(13);
                put_varint_u64(&mut out, *wall_ms);
                put_time(&mut out, time_ms);
                out
            }
            Self::DiskSpace(bytes) => {
                let mut out = begin(12);
                put_varint_u64(&mut out, *bytes);
                out
            }
            Self::DiskHealth(report) => {
                let mut out = begin(KIND_DISK_HEALTH);
                put_micros(&mut out, &report.delay);
                put_bool(&mut out, report.is_sick);
                put_bool(&mut out, report.is_stalled);
                put_option(&mut out, report.sustainable_rate.as_ref(), |out, &rate| {
                    put_varint_u64(out, rate);
                });
                put_bool(&mut out, report.declines_lead);
                out
            }
            Self::LogSample(sample) => with_body(KIND_LOG_SAMPLE, sample),
            Self::VoterCount(count) => with_body(KIND_VOTER_COUNT, count),
            Self::Digest(digest) => with_body(KIND_DIGEST, digest),
            Self::Comparison => begin(KIND_COMPARISON),
            Self::Ping(bytes) => {
                let mut out = begin(KIND_PING);
                out.extend_from_slice(bytes);
                out
            }
            Self::Forward(bytes) => {
                let mut out = begin(KIND_FORWARD);
                out.extend_from_slice(bytes);
                out
            }
        }
    }

    /// Decodes a response.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "answer";
        const MAX_TEXT_BYTES: usize = 1 << 16;
        let (kind, body) = split(WHAT, bytes)?;
        decode_all(WHAT, body, |r| {
            Some(match kind {
                1 => Self::Append(match r.u8()? {
                    0 => AppendResponse::Success,
                    1 => AppendResponse::PartialSuccess(get_id(r)?),
                    2 => AppendResponse::Conflict,
                    3 => AppendResponse::HigherVote(Vote::get(r)?),
                    _ => return None,
                }),
                2 => Self::Vote(VoteResponse {
                    vote: Vote::get(r)?,
                    granted: get_bool(r)?,
                    last: get_id(r)?,
                }),
                3 => Self::Transfer(match r.u8()? {
                    0 => TransferResponse::Started,
                    1 => TransferResponse::VoteChanged(Vote::get(r)?),
                    2 => TransferResponse::LogTooShort(get_id(r)?),
                    _ => return None,
                }),
                4 => Self::ReadIndex(r.varint_u64()?),
                5 => {
                    let id = LogId::get(r)?;
                    let mut outcomes = Vec::new();
                    for _ in 0..r.varint_u64()? {
                        outcomes.push(firn_common::wire::Wire::get(r)?);
                    }
                    Self::Propose(id, outcomes)
                }
                6 => {
                    let mut have = Vec::new();
                    for _ in 0..r.varint_u64()? {
                        have.push(r.varint_u64()?);
                    }
                    Self::SnapshotProgress(have)
                }
                7 => Self::ChunkWritten,
                8 => Self::Installed(Vote::get(r)?),
                9 => Self::Refused(match r.u8()? {
                    1 => Refusal::NotLeader(get_option(r, |r| r.varint_u64())?),
                    2 => Refusal::NoQuorum,
                    3 => Refusal::Unknown(get_text(r, MAX_TEXT_BYTES)?),
                    4 => Refusal::Overloaded,
                    5 => Refusal::Malformed(get_text(r, MAX_TEXT_BYTES)?),
                    6 => Refusal::Failed(get_text(r, MAX_TEXT_BYTES)?),
                    _ => return None,
                }),
                10 => Self::View(get_option(r, get_view)?),
                KIND_ADDRESS_UPDATE => Self::AddressUpdate(match r.u8()? {
                    0 => AddressUpdateResponse::UpToDate,
                    1 => AddressUpdateResponse::NotLeader,
                    2 => AddressUpdateResponse::Refused(get_text(r, MAX_TEXT_BYTES)?),
                    3 => AddressUpdateResponse::NotMember,
                    _ => return None,
                }),
                13 => Self::Time {
                    wall_ms: r.varint_u64()?,
                    time_ms: get_time(r)?,
                },
                12 => Self::DiskSpace(r.varint_u64()?),
                KIND_DISK_HEALTH => Self::DiskHealth(DiskReport {
                    delay: get_micros(r)?,
                    is_sick: get_bool(r)?,
                    is_stalled: get_bool(r)?,
                    sustainable_rate: get_option(r, |r| r.varint_u64())?,
                    declines_lead: get_bool(r)?,
                }),
                KIND_LOG_SAMPLE => Self::LogSample(get_body(r)?),
                KIND_VOTER_COUNT => Self::VoterCount(get_body(r)?),
                KIND_DIGEST => Self::Digest(get_body(r)?),
                KIND_COMPARISON => Self::Comparison,
                KIND_PING => Self::Ping(Bytes::copy_from_slice(r.take(r.remaining())?)),
                KIND_FORWARD => Self::Forward(Bytes::copy_from_slice(r.take(r.remaining())?)),
                _ => return None,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option::of;
    use proptest::prelude::*;

    use super::*;
    use crate::command::tests::{any_outcome, any_write};
    use crate::types::tests::{any_entry, any_log_id, any_member, any_membership, any_vote};

    fn any_append() -> impl Strategy<Value = AppendRequest> {
        (
            any_vote(),
            of(any_log_id()),
            vec(any_entry(), 0..4),
            0..1000_u64,
            any::<bool>(),
        )
            .prop_map(|(vote, committed, mut entries, first, waives_lease)| {
                for (at, entry) in entries.iter_mut().enumerate() {
                    entry.id.index = first + at as u64;
                }
                let previous = first.checked_sub(1).map(|index| LogId { term: 1, index });
                AppendRequest {
                    vote,
                    previous,
                    committed,
                    entries,
                    waives_lease,
                }
            })
    }

    fn any_vote_request() -> impl Strategy<Value = VoteRequest> {
        (any_vote(), of(any_log_id()), any::<bool>()).prop_map(|(vote, last, transfer)| {
            VoteRequest {
                vote,
                last,
                transfer,
            }
        })
    }

    fn any_request() -> impl Strategy<Value = Request> {
        let meta = (of(any_log_id()), of(any_log_id()), any_membership()).prop_map(
            |(last, membership_id, membership)| SnapshotMeta {
                last,
                membership_id,
                membership,
            },
        );
        let file =
            ("[a-z0-9.]{1,20}", any::<u64>(), any::<u64>()).prop_map(|(name, bytes, checksum)| {
                SnapshotFile {
                    name,
                    bytes,
                    checksum,
                }
            });
        prop_oneof![
            any_append().prop_map(Request::Append),
            any_vote_request().prop_map(Request::Vote),
            any_vote_request().prop_map(Request::PreVote),
            (any_vote(), any::<u64>(), of(any_log_id()))
                .prop_map(|(from, to, last)| Request::Transfer(TransferRequest { from, to, last })),
            any::<(u64, u64, bool)>().prop_map(|(from, term, is_probe)| {
                Request::VouchedReadIndex {
                    from,
                    term,
                    is_probe,
                }
            }),
            (vec(any_write(), 0..4), any::<bool>()).prop_map(|(writes, is_removal)| {
                let mark = |write: Write| write.marked_as_removal(is_removal);
                Request::Propose(writes.into_iter().map(mark).collect())
            }),
            (any_vote(), meta, vec(file, 0..4))
                .prop_map(|(vote, meta, files)| Request::SnapshotOffer { vote, meta, files }),
            (
                of(any_log_id()),
                any::<u32>(),
                any::<u64>(),
                vec(any::<u8>(), 0..20)
            )
                .prop_map(|(last, file, offset, bytes)| Request::SnapshotChunk(
                    SnapshotChunk {
                        last,
                        file,
                        offset,
                        crc: 7,
                        bytes: bytes.into(),
                    }
                )),
            (any_vote(), of(any_log_id()))
                .prop_map(|(vote, last)| Request::SnapshotInstall { vote, last }),
            (any::<u32>(), any_range(), any::<u64>()).prop_map(|(namespace, range, at_least)| {
                Request::ReadRange(ReadRangeRequest {
                    namespace: NamespaceId(namespace),
                    range,
                    at_least: SeqNo(at_least),
                })
            }),
            (any::<u64>(), any_member())
                .prop_map(|(node, member)| Request::AddressUpdate(node, member)),
            of(any::<u64>()).prop_map(Request::Time),
            any::<u64>().prop_map(Request::DiskSpace),
            Just(Request::Ping),
            Just(Request::VoterCount),
            vec(any::<u64>(), 0..3).prop_map(Request::LogSample),
            any::<Option<u64>>().prop_map(|it| Request::DiskHealth(it.map(Duration::from_micros))),
            vec(any::<u8>(), 0..20).prop_map(|bytes| Request::Forward(bytes.into())),
        ]
    }

    fn any_key() -> impl Strategy<Value = Vec<u8>> {
        vec(any::<u8>(), 0..5)
    }

    fn any_range() -> impl Strategy<Value = KeyRange> {
        (any_key(), of(any_key()), any::<bool>()).prop_map(|(start, end, end_exclusive)| KeyRange {
            start,
            end,
            end_exclusive,
        })
    }

    fn any_view() -> impl Strategy<Value = RangeView> {
        let value = (any_key(), any::<bool>());
        let entry = (any_key(), any::<u64>(), of(any::<u64>()), value);
        let entry = entry.prop_map(
            |(key, version, expires_at_ms, (value, is_typed))| ViewEntry {
                is_typed,
                key,
                version: SeqNo(version),
                expires_at_ms,
                value,
            },
        );
        let at = (any::<u64>(), any::<u64>());
        let view = (any_range(), at, vec(entry, 0..4), of(any_key()));
        view.prop_map(|(range, (seqno, time_ms), entries, next)| RangeView {
            range,
            seqno: SeqNo(seqno),
            time_ms,
            entries,
            next,
        })
    }

    fn any_answer() -> impl Strategy<Value = Response> {
        prop_oneof![
            of(any_log_id()).prop_map(|id| Response::Append(AppendResponse::PartialSuccess(id))),
            any_vote().prop_map(|vote| Response::Append(AppendResponse::HigherVote(vote))),
            Just(Response::Append(AppendResponse::Success)),
            Just(Response::Append(AppendResponse::Conflict)),
            (any_vote(), any::<bool>(), of(any_log_id())).prop_map(|(vote, granted, last)| {
                Response::Vote(VoteResponse {
                    vote,
                    granted,
                    last,
                })
            }),
            Just(Response::Transfer(TransferResponse::Started)),
            any_vote().prop_map(|vote| Response::Transfer(TransferResponse::VoteChanged(vote))),
            of(any_log_id()).prop_map(|id| Response::Transfer(TransferResponse::LogTooShort(id))),
            any::<u64>().prop_map(Response::ReadIndex),
            (any_log_id(), vec(any_outcome(), 0..5))
                .prop_map(|(id, outcomes)| Response::Propose(id, outcomes)),
            vec(any::<u64>(), 0..5).prop_map(Response::SnapshotProgress),
            Just(Response::ChunkWritten),
            any_vote().prop_map(Response::Installed),
            of(any::<u64>()).prop_map(|id| Response::Refused(Refusal::NotLeader(id))),
            Just(Response::Refused(Refusal::NoQuorum)),
            Just(Response::Refused(Refusal::Overloaded)),
            ".{0,9}".prop_map(|text| Response::Refused(Refusal::Unknown(text))),
            ".{0,9}".prop_map(|text| Response::Refused(Refusal::Malformed(text))),
            ".{0,9}".prop_map(|text| Response::Refused(Refusal::Failed(text))),
            of(any_view()).prop_map(Response::View),
            Just(Response::AddressUpdate(AddressUpdateResponse::UpToDate)),
            Just(Response::AddressUpdate(AddressUpdateResponse::NotLeader)),
            Just(Response::AddressUpdate(AddressUpdateResponse::NotMember)),
            ".{0,9}".prop_map(|text| Response::AddressUpdate(AddressUpdateResponse::Refused(text))),
            (any::<u64>(), of(any::<u64>()))
                .prop_map(|(wall_ms, time_ms)| Response::Time { wall_ms, time_ms }),
            any::<u64>().prop_map(Response::DiskSpace),
            any::<u64>().prop_map(Response::VoterCount),
            any::<(u64, bool, bool, Option<u64>, bool)>().prop_map(
                |(micros, is_sick, is_stalled, rate, declines_lead)| {
                    Response::DiskHealth(DiskReport {
                        delay: Duration::from_micros(micros),
                        is_sick,
                        is_stalled,
                        sustainable_rate: rate,
                        declines_lead,
                    })
                }
            ),
            vec(any::<u8>(), 0..20).prop_map(|bytes| Response::Ping(bytes.into())),
            vec(any::<u8>(), 0..20).prop_map(|bytes| Response::Forward(bytes.into())),
        ]
    }

    #[test]
    fn golden_bytes() {
        let vote = Vote {
            term: 3,
            node: 2,
            committed: true,
        };
        let request = Request::Vote(VoteRequest {
            vote,
            last: Some(LogId {
                term: 1,
                index: 200,
            }),
            transfer: false,
        });
        let want = [1, 2, 0, 0, 0, 0, 3, 2, 1, 1, 1, 0xc8, 1, 0];
        assert_eq!(request.encode(), want);
        for (waives_lease, kind) in [(false, 1), (true, 26)] {
            let heartbeat = Request::Append(AppendRequest {
                vote,
                previous: None,
                committed: None,
                entries: Vec::new(),
                waives_lease,
            });
            assert_eq!(heartbeat.encode(), [1, kind, 0, 0, 0, 0, 3, 2, 1, 0, 0, 0]);
        }
        let answer = Response::Append(AppendResponse::HigherVote(vote));
        assert_eq!(answer.encode(), [1, 1, 0, 0, 0, 0, 3, 3, 2, 1]);
        let range = KeyRange {
            start: b"a".to_vec(),
            end: Some(b"b".to_vec()),
            end_exclusive: true,
        };
        let request = Request::ReadRange(ReadRangeRequest {
            namespace: NamespaceId(1),
            range: range.clone(),
            at_least: SeqNo(200),
        });
        let want = b"\x01\x0a\0\0\0\0\x01\x01a\x01\x01b\x01\xc8\x01";
        assert_eq!(request.encode(), want);
        let view = RangeView {
            range,
            seqno: SeqNo(201),
            time_ms: 9,
            entries: vec![ViewEntry {
                key: b"ab".to_vec(),
                version: SeqNo(7),
                expires_at_ms: Some(5),
                value: b"v".to_vec(),
                is_typed: false,
            }],
            next: None,
        };
        let want =
            b"\x01\x0a\0\0\0\0\x01\x01a\x01\x01b\x01\xc9\x01\x09\0\x01\x02ab\x07\x01\x05\x01v";
        assert_eq!(Response::View(Some(view)).encode(), want);
        let member = Member {
            address: "a:1".into(),
            http: "a:2".into(),
            resp: String::new(),
        };
        let request = Bytes::from(Request::AddressUpdate(200, member).encode());
        assert_eq!(request, &b"\x01\x0b\0\0\0\0\xc8\x01\x03a:1\x03a:2\0"[..]);
        assert_eq!(Request::claimed_sender(&request), Some(200));
        let request = Bytes::from(
            Request::VouchedReadIndex {
                from: 200,
                term: 7,
                is_probe: true,
            }
            .encode(),
        );
        assert_eq!(request, &b"\x01\x18\0\0\0\0\xc8\x01\x07\x01"[..]);
        assert_eq!(Request::claimed_sender(&request), Some(200));
        assert_eq!(
            Request::claimed_sender(&Request::Ping.encode().into()),
            None
        );
        let answer = Response::AddressUpdate(AddressUpdateResponse::Refused("no".into()));
        assert_eq!(answer.encode(), b"\x01\x0b\0\0\0\0\x02\x02no");
        let time = Response::Time {
            wall_ms: 200,
            time_ms: Some(9),
        };
        assert_eq!(time.encode(), b"\x01\x0d\0\0\0\0\xc8\x01\x01\x09");
        assert_eq!(Request::Time(None).encode(), b"\x01\x0e\0\0\0\0\0");
    }

    #[test]
    fn writes_with_ttls_have_their_own_kind() {
        let mut batch = firn_engine::WriteBatch::new();
        let ns = NamespaceId(0);
        batch.put_living(ns, b"k", b"v", (300, 2)).unwrap();
        let write = Write::batch(&mut batch);
        let bytes = b"\x01\0\0\0\0\0\0\0\0\x01\x02\0\x01k\x09\x02\0\0\0\0\0\0\0v";
        let as_old = [b"\x01\x06\0\0\0\0\x01\x18".as_slice(), bytes].concat();
        let with_expiry_times = Request::Propose(vec![write.with_expiry_times(0)]).encode();
        assert_eq!(with_expiry_times.len(), as_old.len());
        assert_eq!(with_expiry_times[..8], as_old[..8]);
        let want = [b"\x01\x0d\0\0\0\0\x01\x18", &bytes[..], b"\x01\x0f\xac\x02"];
        assert_eq!(Request::Propose(vec![write]).encode(), want.concat());
        let want = [1, 12, 0, 0, 0, 0, 0xac, 2];
        assert_eq!(Request::DiskSpace(300).encode(), want);
        assert_eq!(Response::DiskSpace(300).encode(), want);
        assert_eq!(Request::VoterCount.encode(), [1, 25, 0, 0, 0, 0]);
        assert_eq!(Response::VoterCount(3).encode(), [1, 25, 0, 0, 0, 0, 3]);
    }

    /// Decodes the fuzz seeds, which were written from the documented layouts, without using the encoders.
    #[test]
    fn bytes_written_from_the_specification_are_accepted() {
        macro_rules! seed {
            ($name:literal) => {
                include_bytes!(concat!("../../../fuzz/corpus/", $name)).as_slice()
            };
        }
        for bytes in [
            seed!("replica_message/append"),
            seed!("replica_message/vote"),
            seed!("replica_message/read_index"),
        ] {
            let request = Request::decode(&Bytes::from_static(bytes)).unwrap();
            assert_eq!(request.encode(), bytes);
        }
        for bytes in [
            seed!("replica_message/higher"),
            seed!("replica_message/done"),
        ] {
            assert_eq!(Response::decode(bytes).unwrap().encode(), bytes);
        }
        let command = crate::command::Command::decode(seed!("replica_command/two")).unwrap();
        assert_eq!(command.with_changes(|changes| changes.len()), Ok(2));
        let entry = Bytes::from_static(seed!("replica_entry/members"));
        assert_eq!(Entry::decode(&entry).unwrap().to_bytes(), entry);
    }

    #[test]
    fn entries_with_a_gap_are_refused() {
        let blank = |index| Entry {
            id: LogId { term: 1, index },
            payload: crate::types::Payload::Blank,
        };
        let append = |previous, entries| {
            let vote = Vote {
                term: 1,
                node: 1,
                committed: true,
            };
            let request = Request::Append(AppendRequest {
                vote,
                previous,
                committed: None,
                entries,
                waives_lease: false,
            });
            Request::decode(&request.encode().into())
        };
        assert!(append(None, vec![blank(0), blank(1)]).is_ok());
        assert!(append(None, vec![blank(0), blank(2)]).is_err());
        assert!(append(Some(LogId { term: 1, index: 4 }), vec![blank(6)]).is_err());
    }

    proptest! {
        #[test]
        fn requests_are_decoded_as_encoded(request in any_request()) {
            prop_assert_eq!(Request::decode(&request.encode().into()), Ok(request));
        }

        #[test]
        fn answers_are_decoded_as_encoded(answer in any_answer()) {
            prop_assert_eq!(Response::decode(&answer.encode()), Ok(answer));
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in vec(any::<u8>(), 0..80), kind in 0..16_u8) {
            for _ in 0..2 {
                let _ = Request::decode(&bytes.clone().into());
                let _ = Response::decode(&bytes);
                if bytes.len() > 6 {
                    bytes[..6].copy_from_slice(&[1, kind, 0, 0, 0, 0]);
                }
            }
        }

        #[test]
        fn no_flipped_bit_panics(request in any_request(), at: usize, bit in 0..8) {
            let mut bytes = request.encode();
            let at = at % bytes.len();
            bytes[at] ^= 1_u8 << bit;
            let _ = Request::decode(&bytes.into());
        }
    }
}
