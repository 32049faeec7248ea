//! Typed descriptions of a database directory and its files, for debugging tools. Inspection is read-only and takes no
//! lock.
//!
//! [`inspect`] returns a summary: for a directory, the manifest's state and all files; for a file, its header, footer
//! or properties. [`walk`] visits the parts of a file in order: manifest edits; an SSTable's blocks, entries and range
//! tombstones; the records of a blob file or WAL segment. Damage is reported as an item, not as an error, and the walk
//! continues where possible.
//!
//! Files are recognized by name (see `filenames`). The numbers of blob files, manifests and WAL segments are part of
//! their checksums, so a renamed file appears damaged.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use firn_io::Env;
use firn_io::fs::OpenMode;
use firn_io::wal::{self, Lsn};

use crate::base::batch::{BatchReader, Operation};
use crate::base::error::{Error, Result};
use crate::base::filenames::{self, FileKind};
use crate::base::key::{FileId, Kind, NamespaceId, SeqNo};
use crate::core::RECORD_BATCH;
use crate::integrity::verify::{ManifestState, Problem, live_files, no_purger};
use crate::table::blob::BlobFile;
use crate::table::range_del::RangeTombstone;
use crate::table::sstable::Properties;
use crate::table::sstable::salvage::{SalvageIter, SalvagedTable};
use crate::tree::version::edit::{Applied, VersionEdit};
use crate::tree::version::manifest;
use crate::tree::version::set::VersionSet;
use crate::tree::version::{BlobMeta, FileMeta};

/// A description of a directory or file.
#[derive(Clone, Debug)]
pub enum Inspection {
    /// A database directory.
    Directory(Directory),
    /// A CURRENT file: the manifest that it names.
    Current(FileId),
    /// A manifest.
    Manifest(Manifest),
    /// An SSTable.
    Sstable(Box<Sstable>),
    /// A blob file.
    Blob(BlobMeta),
    /// A segment of the log.
    LogSegment(LogSegment),
}

/// A database directory.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    /// The manifest that CURRENT names, if it can be read.
    pub manifest: Option<FileId>,
    /// The namespaces, by number.
    pub namespaces: Vec<NamespaceFiles>,
    /// Upper bound of the sequence numbers in SSTables.
    pub last_seqno: SeqNo,
    /// The lowest log position that recovery needs.
    pub log_start: Option<Lsn>,
    /// The last Raft entry reflected in the SSTables.
    pub applied: Option<Applied>,
    /// All files in the directory and in the WAL directory, sorted by path.
    pub files: Vec<FileInfo>,
    /// Problems that left this description incomplete.
    pub problems: Vec<Problem>,
}

/// The files of a namespace according to the manifest.
#[derive(Clone, Debug)]
pub struct NamespaceFiles {
    /// The namespace ID.
    pub id: NamespaceId,
    /// The namespace name.
    pub name: String,
    /// All operations up to this sequence number are in SSTables.
    pub flushed: SeqNo,
    /// The SSTables of each level: L0 newest first, others by key.
    pub levels: Vec<Vec<FileMeta>>,
    /// The blob files.
    pub blobs: Vec<BlobMeta>,
}

/// A file in a database directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileInfo {
    /// The file's path.
    pub path: PathBuf,
    /// The file's role, derived from its name.
    pub role: FileRole,
    /// The file size in bytes.
    pub bytes: u64,
    /// Whether the database needs the file. If not, the next open may remove it.
    pub in_use: bool,
}

/// The role of a file in a database directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileRole {
    /// `CURRENT` or `CURRENT.tmp`.
    Current,
    /// A manifest.
    Manifest,
    /// An SSTable.
    Sstable,
    /// A blob file.
    Blob,
    /// A segment of the log.
    LogSegment,
    /// A spare WAL segment, kept for reuse.
    LogSpare,
    /// The lock file.
    Lock,
    /// Reserved space.
    Ballast,
    /// Any other file.
    Other,
}

impl FileRole {
    /// The role's name in command output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::Manifest => "manifest",
            Self::Sstable => "sstable",
            Self::Blob => "blob",
            Self::LogSegment => "log",
            Self::LogSpare => "log-spare",
            Self::Lock => "lock",
            Self::Ballast => "ballast",
            Self::Other => "other",
        }
    }
}

/// A summary of a manifest. [`walk`] lists its edits.
#[derive(Clone, Debug, Default)]
pub struct Manifest {
    /// The file number.
    pub id: FileId,
    /// The file size in bytes.
    pub file_bytes: u64,
    /// The number of edits.
    pub edits: u64,
    /// The offset at which the last edit ends.
    pub end: u64,
    /// Bytes after the last edit: a write torn by a power loss.
    pub torn_bytes: u64,
    /// Damage found in the file.
    pub problems: Vec<Problem>,
}

/// A summary of an SSTable. [`walk`] lists its blocks, range tombstones and entries.
#[derive(Clone, Debug, Default)]
pub struct Sstable {
    /// The file number.
    pub id: FileId,
    /// The file size in bytes.
    pub file_bytes: u64,
    /// The table properties, if readable.
    pub properties: Option<Properties>,
    /// Data blocks.
    pub data: ByteRange,
    /// The filter, if there is one.
    pub filter: Option<ByteRange>,
    /// The range tombstones, if there are any.
    pub range_tombstones: Option<ByteRange>,
    /// The index.
    pub index: Option<ByteRange>,
    /// Damage found outside the data blocks.
    pub problems: Vec<Problem>,
}

/// A byte range in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByteRange {
    /// The start offset.
    pub offset: u64,
    /// The stored length in bytes.
    pub bytes: u64,
}

/// A summary of a WAL segment. [`walk`] lists its records.
#[derive(Clone, Debug, Default)]
pub struct LogSegment {
    /// The segment number.
    pub number: u32,
    /// The file size in bytes.
    pub file_bytes: u64,
    /// The number of records.
    pub records: u64,
    /// The number of operations in all batches.
    pub operations: u64,
    /// The lowest and the highest sequence number.
    pub seqnos: Option<(SeqNo, SeqNo)>,
    /// Damage found in the file.
    pub problems: Vec<Problem>,
}

/// A part of a file, as visited by [`walk`].
#[derive(Clone, Debug)]
pub enum Item<'a> {
    /// An edit of a manifest.
    Edit {
        /// The offset of the edit's frame.
        offset: u64,
        /// The decoded edit.
        edit: VersionEdit,
    },
    /// A range tombstone of an SSTable. They come before the entries.
    RangeTombstone(RangeTombstone),
    /// A data block of an SSTable. Its entries follow.
    Block {
        /// The block's index, from 0.
        number: u64,
        /// The block's offset.
        offset: u64,
    },
    /// An entry of an SSTable.
    Entry {
        /// The user key.
        key: &'a [u8],
        /// The sequence number.
        seqno: SeqNo,
        /// The entry kind.
        kind: Kind,
        /// The stored value, encoded according to `kind`.
        value: &'a [u8],
    },
    /// A record of a blob file.
    BlobRecord {
        /// The record's offset.
        offset: u64,
        /// The user key.
        key: &'a [u8],
        /// Bytes of the value as stored.
        stored_bytes: u64,
        /// Bytes of the uncompressed value.
        value_bytes: u64,
        /// The numeric compression type (see [`crate::base::options::Compression`]).
        compression: u8,
    },
    /// A record of a log segment. If it is a batch, its operations follow.
    LogRecord {
        /// The record's position in the WAL.
        start: Lsn,
        /// The numeric record kind.
        kind: u8,
        /// The payload size in bytes.
        bytes: u64,
    },
    /// An operation of a batch in the log.
    Operation {
        /// The operation's sequence number.
        seqno: SeqNo,
        /// The decoded operation.
        operation: Operation<'a>,
    },
    /// Damage found at this point.
    Problem(Problem),
}

/// Whether a walk continues.
pub type Flow = std::ops::ControlFlow<()>;

/// The file type and number parsed from a path.
enum Target {
    Current,
    Manifest(FileId),
    Sstable(FileId),
    Blob(FileId),
    LogSegment(u32),
}

fn target(path: &Path) -> Result<Target> {
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    if name == filenames::CURRENT {
        return Ok(Target::Current);
    }
    if let Some(number) = segment_number(name) {
        return Ok(Target::LogSegment(number));
    }
    match filenames::parse(name) {
        Some(FileKind::Manifest(id)) => Ok(Target::Manifest(id)),
        Some(FileKind::Sstable(id)) => Ok(Target::Sstable(id)),
        Some(FileKind::Blob(id)) => Ok(Target::Blob(id)),
        None => {
            let what = path.display();
            Err(Error::InvalidArgument(format!(
                "{what} does not have the name of a database file"
            )))
        }
    }
}

/// Parses the file name of a WAL segment.
fn segment_number(name: &str) -> Option<u32> {
    let digits = name
        .strip_suffix(".wal")
        .filter(|digits| digits.len() == 16)?;
    u32::try_from(u64::from_str_radix(digits, 16).ok()?).ok()
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Describes a database directory or one of its files.
///
/// Errors: the path does not exist, is not part of a database or cannot be read; a blob file or CURRENT is entirely
/// unreadable. Other damage is listed in the description.
pub fn inspect(env: &Env, path: &Path) -> Result<Inspection> {
    if let Ok(listing) = env.fs.list(path) {
        crate::integrity::verify::check_is_database(&listing, path)?;
        return directory(env, path).map(Inspection::Directory);
    }
    Ok(match target(path)? {
        Target::Current => Inspection::Current(manifest::read_current(&*env.fs, parent(path))?),
        Target::Manifest(id) => Inspection::Manifest(describe_manifest(env, path, id)?),
        Target::Sstable(id) => Inspection::Sstable(Box::new(describe_table(env, path, id)?)),
        Target::Blob(id) => {
            let blob = BlobFile::open(env.fs.open(path, OpenMode::Read)?, id)?;
            let summary = blob.summary();
            Inspection::Blob(BlobMeta {
                id,
                file_bytes: summary.file_bytes,
                value_count: summary.count,
                value_bytes: summary.record_bytes,
            })
        }
        Target::LogSegment(number) => Inspection::LogSegment(describe_segment(env, path, number)?),
    })
}

/// Calls `each` with the parts of a file in order, until it returns `Break`.
///
/// Errors: the path is not a database file, or cannot be opened.
pub fn walk(env: &Env, path: &Path, each: &mut dyn FnMut(Item<'_>) -> Flow) -> Result<()> {
    // The caller already knows whether `each` stopped the walk.
    let _ = match target(path)? {
        Target::Current => {
            let detail = "CURRENT has no parts: it names a manifest".to_string();
            return Err(Error::InvalidArgument(detail));
        }
        Target::Manifest(id) => walk_manifest(env, path, id, each)?,
        Target::Sstable(id) => walk_table(env, path, id, each)?,
        Target::Blob(id) => walk_blob(env, path, id, each)?,
        Target::LogSegment(number) => walk_segment(env, path, number, each)?,
    };
    Ok(())
}

fn directory(env: &Env, dir: &Path) -> Result<Directory> {
    let mut out = Directory::default();
    let mut live: Option<BTreeSet<FileId>> = None;
    match manifest::read_current(&*env.fs, dir) {
        Ok(id) => {
            out.manifest = Some(id);
            let versions = VersionSet::recover_manifest(env.clone(), dir, id, no_purger());
            match versions {
                Ok(versions) => {
                    let state = ManifestState::of(&versions);
                    live = Some(live_files(&state));
                    out.last_seqno = state.last_seqno;
                    out.log_start = state.log_start;
                    out.applied = state.applied;
                    let mut trees = state.trees.into_iter();
                    out.namespaces = state
                        .names
                        .into_iter()
                        .filter_map(|(id, name)| {
                            let tree = trees.next()?;
                            let flushed = state.flushed.get(&id).copied().unwrap_or_default();
                            let (levels, blobs) = (tree.levels, tree.blobs);
                            Some(NamespaceFiles {
                                id,
                                name,
                                flushed,
                                levels,
                                blobs,
                            })
                        })
                        .collect();
                }
                Err(error) => {
                    let path = dir.join(filenames::manifest_name(id));
                    out.problems.push(Problem::of(error, &path));
                }
            }
        }
        Err(error) => out
            .problems
            .push(Problem::of(error, &dir.join(filenames::CURRENT))),
    }
    for entry in env.fs.list(dir)?.into_iter().filter(|entry| !entry.is_dir) {
        let is_live = |id: &FileId| live.as_ref().is_none_or(|live| live.contains(id));
        let (role, in_use) = match (filenames::parse(&entry.name), entry.name.as_str()) {
            (Some(FileKind::Sstable(id)), _) => (FileRole::Sstable, is_live(&id)),
            (Some(FileKind::Blob(id)), _) => (FileRole::Blob, is_live(&id)),
            (Some(FileKind::Manifest(id)), _) => (FileRole::Manifest, out.manifest == Some(id)),
            (None, filenames::CURRENT) => (FileRole::Current, true),
            (None, filenames::CURRENT_TMP) => (FileRole::Current, false),
            (None, filenames::LOCK) => (FileRole::Lock, true),
            (None, filenames::BALLAST) => (FileRole::Ballast, true),
            (None, _) => (FileRole::Other, false),
        };
        out.files.push(FileInfo {
            path: dir.join(&entry.name),
            role,
            bytes: entry.len,
            in_use,
        });
    }
    let wal = dir.join(filenames::WAL_DIR);
    if env.fs.exists(&wal)? {
        for entry in env.fs.list(&wal)? {
            let (role, in_use) = match segment_number(&entry.name) {
                Some(number) => {
                    let first = out.log_start.map_or(0, Lsn::segment);
                    (FileRole::LogSegment, number >= first)
                }
                None if entry.name.ends_with(".spare") => (FileRole::LogSpare, true),
                None => (FileRole::Other, false),
            };
            let path = wal.join(&entry.name);
            out.files.push(FileInfo {
                path,
                role,
                bytes: entry.len,
                in_use,
            });
        }
    }
    out.files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(out)
}

// ---- manifests ----------------------------------------------------------------------------------

fn describe_manifest(env: &Env, path: &Path, id: FileId) -> Result<Manifest> {
    let file_bytes = env.fs.open(path, OpenMode::Read)?.len()?;
    let mut out = Manifest {
        id,
        file_bytes,
        ..Manifest::default()
    };
    let mut edits = 0;
    let read = manifest::read(&*env.fs, parent(path), id, |_, _| {
        edits += 1;
        Ok(())
    });
    match read {
        Ok(report) => {
            out.end = report.end;
            out.torn_bytes = report.torn_bytes;
        }
        Err(error) => out.problems.push(Problem::of(error, path)),
    }
    out.edits = edits;
    Ok(out)
}

fn walk_manifest(
    env: &Env,
    path: &Path,
    id: FileId,
    each: &mut dyn FnMut(Item<'_>) -> Flow,
) -> Result<Flow> {
    env.fs.open(path, OpenMode::Read)?;
    let mut flow = Flow::Continue(());
    let read = manifest::read(&*env.fs, parent(path), id, |offset, edit| {
        flow = each(Item::Edit { offset, edit });
        if flow.is_break() {
            Err(walk_stopped())
        } else {
            Ok(())
        }
    });
    match read {
        Err(error) if flow.is_continue() => Ok(each(Item::Problem(Problem::of(error, path)))),
        _ => Ok(flow),
    }
}

/// The error used to stop a reader that has no other way to stop early.
fn walk_stopped() -> Error {
    Error::Closed("the caller stopped the walk")
}

// ---- SSTables -----------------------------------------------------------------------------------

fn open_parts(env: &Env, path: &Path, id: FileId) -> Result<SalvagedTable> {
    SalvagedTable::read(env.fs.open(path, OpenMode::Read)?, id)
}

fn describe_table(env: &Env, path: &Path, id: FileId) -> Result<Sstable> {
    let mut parts = open_parts(env, path, id)?;
    let mut out = Sstable {
        id,
        file_bytes: parts.file_bytes,
        ..Sstable::default()
    };
    if let Some(footer) = &parts.footer {
        let part = |handle: crate::table::sstable::footer::Handle| ByteRange {
            offset: handle.offset,
            bytes: handle.len,
        };
        out.data = ByteRange {
            offset: 0,
            bytes: footer.data_bytes(),
        };
        out.filter = footer.filter.map(part);
        out.range_tombstones = footer.range_tombstones.map(part);
        out.index = Some(part(footer.index));
    } else if let Some(&(offset, len)) = parts.blocks.last() {
        out.data = ByteRange {
            offset: 0,
            bytes: offset + len as u64,
        };
    }
    let damage = std::mem::take(&mut parts.errors);
    out.problems = damage
        .into_iter()
        .map(|error| Problem::of(error, path))
        .collect();
    out.properties = parts.properties;
    Ok(out)
}

fn walk_table(
    env: &Env,
    path: &Path,
    id: FileId,
    each: &mut dyn FnMut(Item<'_>) -> Flow,
) -> Result<Flow> {
    let mut parts = open_parts(env, path, id)?;
    let mut flow = Flow::Continue(());
    for error in std::mem::take(&mut parts.errors) {
        if flow.is_continue() {
            flow = each(Item::Problem(Problem::of(error, path)));
        }
    }
    let tombstones = parts.range_tombstones.clone().unwrap_or_default();
    for tombstone in tombstones.iter_raw() {
        if flow.is_continue() {
            flow = each(Item::RangeTombstone(tombstone.to_owned()));
        }
    }
    let mut iter = SalvageIter::new(parts);
    let mut block = None;
    while flow.is_continue() {
        let mut damage = Vec::new();
        let more = iter.next(&mut |error| damage.push(error));
        for error in damage {
            if flow.is_continue() {
                flow = each(Item::Problem(Problem::of(error, path)));
            }
        }
        if !more || flow.is_break() {
            break;
        }
        if block != Some(iter.offset()) {
            block = Some(iter.offset());
            flow = each(Item::Block {
                number: iter.number(),
                offset: iter.offset(),
            });
        }
        if let Some(kind) = iter.trailer().kind()
            && flow.is_continue()
        {
            let seqno = iter.trailer().seqno();
            flow = each(Item::Entry {
                key: iter.key(),
                seqno,
                kind,
                value: iter.value(),
            });
        }
    }
    Ok(flow)
}

// ---- blob files ---------------------------------------------------------------------------------

fn walk_blob(
    env: &Env,
    path: &Path,
    id: FileId,
    each: &mut dyn FnMut(Item<'_>) -> Flow,
) -> Result<Flow> {
    let file = env.fs.open(path, OpenMode::Read)?;
    if let Err(error) = BlobFile::open(file.clone(), id)
        && each(Item::Problem(Problem::of(error, path))).is_break()
    {
        return Ok(Flow::Break(()));
    }
    let blob = BlobFile::salvage(file, id)?;
    let mut records = blob.records();
    loop {
        let flow = match records.next() {
            Ok(Some(record)) => each(Item::BlobRecord {
                offset: record.offset,
                key: record.key,
                stored_bytes: record.stored.len() as u64,
                value_bytes: u64::from(record.value_len),
                compression: record.compression,
            }),
            Ok(None) => return Ok(Flow::Continue(())),
            // The start of the next record is unknown, so the walk ends.
            Err(error) => return Ok(each(Item::Problem(Problem::of(error, path)))),
        };
        if flow.is_break() {
            return Ok(flow);
        }
    }
}

// ---- the log ------------------------------------------------------------------------------------

/// Reads the records of one segment. Later segments are read only to distinguish damage from the end of the WAL.
fn read_segment(
    env: &Env,
    path: &Path,
    number: u32,
    mut each: impl FnMut(&wal::Record<'_>) -> Flow,
) -> Result<Vec<Problem>> {
    env.fs.open(path, OpenMode::Read)?;
    let from = Some(Lsn::new(number, 0));
    let mut is_stopped = false;
    let report = wal::reader::verify::<Error>(&*env.fs, parent(path), from, |record| {
        if !is_stopped && record.start.segment() == number && each(&record).is_break() {
            is_stopped = true;
        }
        Ok(())
    })?;
    let problems = report
        .problems
        .into_iter()
        .map(|error| Problem::of(error.into(), path));
    Ok(problems.filter(|problem| problem.path == path).collect())
}

fn describe_segment(env: &Env, path: &Path, number: u32) -> Result<LogSegment> {
    let file_bytes = env.fs.open(path, OpenMode::Read)?.len()?;
    let mut out = LogSegment {
        number,
        file_bytes,
        ..LogSegment::default()
    };
    let problems = read_segment(env, path, number, |record| {
        out.records += 1;
        if record.kind == RECORD_BATCH
            && let Ok(batch) = BatchReader::new(record.payload)
            && batch.count > 0
        {
            let last = SeqNo(batch.base.0 + u64::from(batch.count) - 1);
            out.operations += u64::from(batch.count);
            let (first, before) = out.seqnos.unwrap_or((batch.base, last));
            out.seqnos = Some((first.min(batch.base), before.max(last)));
        }
        Flow::Continue(())
    })?;
    out.problems = problems;
    Ok(out)
}

fn walk_segment(
    env: &Env,
    path: &Path,
    number: u32,
    each: &mut dyn FnMut(Item<'_>) -> Flow,
) -> Result<Flow> {
    let mut flow = Flow::Continue(());
    let problems = read_segment(env, path, number, |record| {
        flow = walk_record(path, record, each);
        flow
    })?;
    for problem in problems {
        if flow.is_continue() {
            flow = each(Item::Problem(problem));
        }
    }
    Ok(flow)
}

fn walk_record(
    path: &Path,
    record: &wal::Record<'_>,
    each: &mut dyn FnMut(Item<'_>) -> Flow,
) -> Flow {
    let bytes = record.payload.len() as u64;
    each(Item::LogRecord {
        start: record.start,
        kind: record.kind,
        bytes,
    })?;
    if record.kind != RECORD_BATCH {
        return Flow::Continue(());
    }
    let problem = |detail: &str| {
        let offset = Some(u64::from(record.start.offset()));
        Item::Problem(Problem {
            path: path.to_path_buf(),
            offset,
            detail: detail.to_string(),
        })
    };
    let batch = match BatchReader::new(record.payload) {
        Ok(batch) => batch,
        Err(detail) => return each(problem(detail)),
    };
    let mut seqno = batch.base;
    for operation in batch.operations() {
        match operation {
            Ok(operation) => each(Item::Operation { seqno, operation })?,
            Err(detail) => return each(problem(detail)),
        }
        seqno.0 += 1;
    }
    Flow::Continue(())
}
