//! Read-only verification of all checksums and invariants, for an open database ([`verify_open`]) or a closed one
//! ([`verify_dir`]).
//!
//! 1. CURRENT and its manifest: all edits and the resulting versions ([`Version::check`]).
//! 2. Each tree, with all levels merged into one stream, so that every SSTable is read once, sequentially. Per table:
//!    block checksums, entry order, separators, the filter, the counts and bounds in its properties and in the
//!    manifest, and that blob pointers resolve to records in the version's blob files. Across tables: for each key,
//!    upper levels are newer than deeper levels, including range tombstones.
//! 3. Each blob file: record checksums, decompression, and the counts in the footer and in the manifest.
//! 4. The WAL: record checksums, and that batches decode and are in sequence order.
//!
//! Verification records each problem and continues. Read errors count as problems. If the manifest is unusable, tables
//! and blob files are checked individually. Files missing from the manifest are not problems: a crash leaves such
//! orphans and the next open removes them. [`VerifyReport::notes`] lists them.
//!
//! Memory use: one read buffer and one index per L0 file and per level, one tree's range tombstones, and the file list.
//!
//! Concurrent writes do not interfere. The verified versions are pinned, and a WAL record counts only if it was
//! appended before the check and is still needed after it.

mod levels;
pub(crate) mod log;
pub(crate) mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use firn_io::Env;
use firn_io::fs::OpenMode;
use firn_io::wal::Lsn;

use crate::base::dir_lock;
use crate::base::error::{Error, Result};
use crate::base::filenames::{self, FileKind};
use crate::base::key::{FileId, NamespaceId, SeqNo};
use crate::core::Core;
use crate::integrity::verify::levels::{KeyVersions, Merge};
use crate::integrity::verify::log::{LogCheck, lsn_of};
use crate::integrity::verify::tables::{Source, TableFile};
use crate::table::blob::{BlobFile, BlobPointer};
use crate::table::sstable::salvage::show_key;
use crate::tree::version::edit::Applied;
use crate::tree::version::set::VersionSet;
use crate::tree::version::{BlobMeta, FileMeta, Purger, Version, manifest};

/// A problem found in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The file.
    pub path: PathBuf,
    /// The byte offset in the file, if known.
    pub offset: Option<u64>,
    /// A description of the problem.
    pub detail: String,
}

impl Problem {
    pub(crate) fn new(path: impl Into<PathBuf>, detail: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            offset: None,
            detail: detail.into(),
        }
    }

    /// Converts an error. `path` is used if the error names no file.
    pub(crate) fn of(error: Error, path: &Path) -> Self {
        match error {
            Error::Corruption {
                path,
                offset,
                detail,
            } => Self {
                path,
                offset: Some(offset),
                detail,
            },
            Error::Io(error) => {
                let detail = format!("cannot {}: {}", error.op, error.source);
                Self {
                    path: error.path,
                    offset: error.offset,
                    detail,
                }
            }
            other => Self::new(path, other.to_string()),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())?;
        if let Some(offset) = self.offset {
            write!(f, " at offset {offset}")?;
        }
        write!(f, ": {}", self.detail)
    }
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Files read.
    pub files: u64,
    /// Bytes read.
    pub bytes: u64,
    /// SSTable entries, including point tombstones but not range tombstones.
    pub entries: u64,
    /// Operations in the WAL. Those already flushed are also counted in `entries`.
    pub log_operations: u64,
    /// The problems found, at most 100 per file.
    pub problems: Vec<Problem>,
    /// Harmless findings, such as orphan files.
    pub notes: Vec<Problem>,
}

impl VerifyReport {
    /// Whether no problems were found.
    pub fn is_clean(&self) -> bool {
        self.problems.is_empty()
    }
}

/// The progress of a verification or repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerifyProgress {
    /// Files checked so far.
    pub files_done: u64,
    /// Total files to check.
    pub files_total: u64,
    /// Bytes checked so far.
    pub bytes_done: u64,
    /// Total bytes to check.
    pub bytes_total: u64,
}

/// Verifies a database while it is in use. Corruption is listed in the report, not returned as an error.
pub fn verify_open(core: &Arc<Core>) -> Result<VerifyReport> {
    let mut ignore = |_: &VerifyProgress| {};
    let mut checker = Checker::new(&core.env, &core.dir, &mut ignore);
    checker.check_manifest_in_use();
    let trees = core.trees.load_full();
    let pinned: Vec<_> = trees
        .iter()
        .map(|tree| Arc::clone(&tree.state().levels))
        .collect();
    let files: Vec<TreeFiles> = trees
        .iter()
        .zip(&pinned)
        .map(|(tree, levels)| TreeFiles::of(tree.id, levels))
        .collect();
    for tree in &files {
        checker.check_tree(tree);
    }
    for blob in files.iter().flat_map(|tree| &tree.blobs) {
        checker.check_blob(blob);
    }
    checker.check_log_in_use(core)?;
    Ok(checker.findings.report)
}

/// Verifies the files in `dir`, which no process may have open for writing. `progress` is called
/// after every few hundred kilobytes.
///
/// Errors: there is no database in `dir`, or it is open for writing.
pub fn verify_dir(
    env: &Env,
    dir: &Path,
    progress: &mut dyn FnMut(&VerifyProgress),
) -> Result<VerifyReport> {
    let dir = &env.fs.resolve(dir)?;
    let _lock = match dir_lock::shared(env, dir) {
        // Continue without the lock after an I/O error. The verification below reports what is missing or unreadable.
        Err(Error::Io(_)) => None,
        locked => locked?,
    };
    Ok(check_dir(env, dir, None, progress)?.report)
}

/// The verification report, plus the details that repair needs.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) report: VerifyReport,
    /// The state recovered from the manifest, if the manifest is usable.
    pub(crate) state: Option<ManifestState>,
    /// SSTables with any damage.
    pub(crate) bad_tables: BTreeSet<FileId>,
    /// The subset of `bad_tables` whose file holds a different table than the manifest describes.
    pub(crate) foreign_tables: BTreeSet<FileId>,
    /// Damaged blob files.
    pub(crate) bad_blobs: BTreeSet<FileId>,
    /// Trees in which older data is above newer data.
    pub(crate) misordered_trees: BTreeSet<NamespaceId>,
    /// The log cannot be replayed.
    pub(crate) bad_log: bool,
    /// Set if a file has an unsupported format, in which case repair must not run.
    pub(crate) unsupported: Option<Error>,
}

/// The database state recovered from a manifest.
#[derive(Debug)]
pub(crate) struct ManifestState {
    pub(crate) manifest_id: FileId,
    pub(crate) names: BTreeMap<NamespaceId, String>,
    pub(crate) trees: Vec<TreeFiles>,
    pub(crate) flushed: BTreeMap<NamespaceId, SeqNo>,
    pub(crate) last_seqno: SeqNo,
    pub(crate) log_start: Option<Lsn>,
    pub(crate) log_whole_from: Option<Lsn>,
    pub(crate) next_namespace: NamespaceId,
    pub(crate) applied: Option<Applied>,
    pub(crate) format_level: u16,
}

/// The files of one tree.
#[derive(Debug)]
pub(crate) struct TreeFiles {
    pub(crate) id: NamespaceId,
    pub(crate) levels: Vec<Vec<FileMeta>>,
    pub(crate) blobs: Vec<BlobMeta>,
}

impl TreeFiles {
    fn of<T, B>(id: NamespaceId, version: &Version<T, B>) -> Self {
        let files = |level: &Arc<crate::tree::version::Level<T>>| {
            level.files().iter().map(|file| file.meta.clone()).collect()
        };
        Self {
            id,
            levels: version.levels().iter().map(files).collect(),
            blobs: version
                .blobs()
                .iter()
                .map(|blob| blob.file.meta.clone())
                .collect(),
        }
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &FileMeta> {
        self.levels.iter().flatten()
    }
}

impl ManifestState {
    pub(crate) fn of(versions: &VersionSet<(), ()>) -> Self {
        let names: BTreeMap<_, _> = versions.namespaces().into_iter().collect();
        let ids = names.keys().copied();
        Self {
            manifest_id: versions.manifest_id(),
            trees: ids
                .clone()
                .map(|id| TreeFiles::of(id, &versions.current(id)))
                .collect(),
            flushed: ids.map(|id| (id, versions.flushed_seqno(id))).collect(),
            last_seqno: versions.last_seqno(),
            log_start: versions.log_start(),
            log_whole_from: versions.log_whole_from(),
            next_namespace: versions.next_namespace(),
            applied: versions.applied(),
            format_level: versions.format_level(),
            names,
        }
    }
}

/// A purger that removes no files, for read-only use.
pub(crate) fn no_purger() -> Purger {
    Arc::new(|_, _| {})
}

/// Fails if no entry of the directory has a database file name.
pub(crate) fn check_is_database(listing: &[firn_io::fs::DirEntry], dir: &Path) -> Result<()> {
    let is_ours = |name: &str| {
        name == filenames::CURRENT || name == filenames::WAL_DIR || filenames::parse(name).is_some()
    };
    if listing.iter().any(|entry| is_ours(&entry.name)) {
        return Ok(());
    }
    Err(Error::InvalidArgument(format!(
        "there is no database in {}",
        dir.display()
    )))
}

/// Verifies a directory against the given manifest, or by default the one named in CURRENT.
pub(crate) fn check_dir(
    env: &Env,
    dir: &Path,
    manifest: Option<FileId>,
    progress: &mut dyn FnMut(&VerifyProgress),
) -> Result<Findings> {
    let listing = env.fs.list(dir)?;
    check_is_database(&listing, dir)?;
    let mut checker = Checker::new(env, dir, progress);
    match manifest {
        Some(id) => checker.read_manifest(id, &listing),
        None => checker.read_state(&listing),
    }
    checker.count_work(&listing);
    match checker.findings.state.take() {
        Some(state) => {
            checker.check_state(&state, &listing);
            // A replica's writes are in the Raft log, not in the WAL.
            if state.applied.is_none() {
                checker.check_log(state.log_start);
            }
            checker.findings.state = Some(state);
        }
        None => {
            checker.check_files(&listing);
            checker.check_log(None);
        }
    }
    // Only the used part of each WAL segment is read, so the counters can fall short of the totals.
    checker.done.bytes_done = checker.done.bytes_total;
    checker.done.files_done = checker.done.files_total;
    checker.report_progress();
    Ok(checker.findings)
}

/// Maximum number of problems reported per file.
const MAX_PROBLEMS: usize = 100;
/// Blob files held open while pointers are checked.
const MAX_OPEN_BLOBS: usize = 64;
/// Bytes read between two progress callbacks.
const PROGRESS_BYTES: u64 = 256 << 10;
/// Maximum attempts to read a file that changes concurrently.
const MAX_ATTEMPTS: usize = 5;

struct Checker<'a> {
    env: &'a Env,
    dir: &'a Path,
    progress: &'a mut dyn FnMut(&VerifyProgress),
    done: VerifyProgress,
    reported_bytes: u64,
    findings: Findings,
    counts: BTreeMap<PathBuf, usize>,
    /// Open blob files of the current tree. `None` if opening failed.
    blobs: BTreeMap<FileId, Option<BlobFile>>,
    /// The blob files that the current tree may reference.
    allowed_blobs: BTreeSet<FileId>,
}

impl<'a> Checker<'a> {
    fn new(env: &'a Env, dir: &'a Path, progress: &'a mut dyn FnMut(&VerifyProgress)) -> Self {
        Self {
            env,
            dir,
            progress,
            done: VerifyProgress::default(),
            reported_bytes: 0,
            findings: Findings::default(),
            counts: BTreeMap::new(),
            blobs: BTreeMap::new(),
            allowed_blobs: BTreeSet::new(),
        }
    }

    // ---- the report -----------------------------------------------------------------------------

    fn problem(&mut self, problem: Problem) {
        let count = self.counts.entry(problem.path.clone()).or_default();
        *count += 1;
        if *count <= MAX_PROBLEMS {
            self.findings.report.problems.push(problem);
        }
    }

    fn error(&mut self, error: Error, path: &Path) {
        if matches!(error, Error::UnsupportedFormat(_)) {
            self.findings.unsupported.get_or_insert(error.duplicate());
        }
        self.problem(Problem::of(error, path));
    }

    fn table_error(&mut self, id: FileId, error: Error) {
        self.findings.bad_tables.insert(id);
        self.error(error, &filenames::sstable_path(self.dir, id));
    }

    fn table_problem(&mut self, id: FileId, offset: Option<u64>, detail: String) {
        self.findings.bad_tables.insert(id);
        self.problem(Problem {
            path: filenames::sstable_path(self.dir, id),
            offset,
            detail,
        });
    }

    fn add_note(&mut self, path: PathBuf, detail: &str) {
        self.findings.report.notes.push(Problem::new(path, detail));
    }

    fn read_bytes(&mut self, bytes: u64) {
        self.findings.report.bytes += bytes;
        self.done.bytes_done += bytes;
        self.done.bytes_total = self.done.bytes_total.max(self.done.bytes_done);
        if self.done.bytes_done - self.reported_bytes >= PROGRESS_BYTES {
            self.report_progress();
        }
    }

    fn file_done(&mut self) {
        self.findings.report.files += 1;
        self.done.files_done += 1;
        self.done.files_total = self.done.files_total.max(self.done.files_done);
    }

    fn report_progress(&mut self) {
        self.reported_bytes = self.done.bytes_done;
        (self.progress)(&self.done);
    }

    /// Computes the totals for progress reporting.
    fn count_work(&mut self, listing: &[firn_io::fs::DirEntry]) {
        let live = self.findings.state.as_ref().map(live_files);
        for entry in listing {
            let is_counted = match filenames::parse(&entry.name) {
                Some(FileKind::Sstable(id) | FileKind::Blob(id)) => {
                    live.as_ref().is_none_or(|live| live.contains(&id))
                }
                _ => false,
            };
            if is_counted {
                self.done.files_total += 1;
                self.done.bytes_total += entry.len;
            }
        }
        let log = self
            .env
            .fs
            .list(&self.dir.join(filenames::WAL_DIR))
            .unwrap_or_default();
        for entry in log.iter().filter(|entry| entry.name.ends_with(".wal")) {
            self.done.files_total += 1;
            self.done.bytes_total += entry.len;
        }
    }

    // ---- CURRENT and manifest -------------------------------------------------------------------

    /// Loads the state of a closed database through CURRENT.
    fn read_state(&mut self, listing: &[firn_io::fs::DirEntry]) {
        let current = self.dir.join(filenames::CURRENT);
        match self.env.fs.exists(&current) {
            Ok(true) => {}
            Ok(false) => {
                self.problem(Problem::new(current, "it is missing: run repair"));
                return;
            }
            Err(error) => {
                self.error(error.into(), &current);
                return;
            }
        }
        let id = match manifest::read_current(&*self.env.fs, self.dir) {
            Ok(id) => id,
            Err(error) => {
                self.error(error, &current);
                return;
            }
        };
        let name = filenames::manifest_name(id);
        if !listing.iter().any(|entry| entry.name == name) {
            self.problem(Problem::new(
                current,
                format!("it names {name}, which is missing"),
            ));
            return;
        }
        self.file_done();
        self.read_bytes(name.len() as u64 + 1);
        self.read_manifest(id, listing);
    }

    /// Loads the state from manifest `id`.
    fn read_manifest(&mut self, id: FileId, listing: &[firn_io::fs::DirEntry]) {
        let name = filenames::manifest_name(id);
        match VersionSet::recover_manifest(self.env.clone(), self.dir, id, no_purger()) {
            Ok(versions) => self.findings.state = Some(ManifestState::of(&versions)),
            Err(error) => self.error(error, &self.dir.join(&name)),
        }
        self.file_done();
        self.read_bytes(
            listing
                .iter()
                .find(|entry| entry.name == name)
                .map_or(0, |e| e.len),
        );
    }

    /// Reads CURRENT and the manifest while they may be written.
    fn check_manifest_in_use(&mut self) {
        let mut attempts = 0;
        let (result, id) = loop {
            let id = manifest::read_current(&*self.env.fs, self.dir);
            let versions: Result<VersionSet<(), ()>> =
                VersionSet::recover_read_only(self.env.clone(), self.dir, no_purger());
            attempts += 1;
            // Retry: an edit may be half written, or the manifest may just have been replaced.
            if versions.is_ok() || attempts == MAX_ATTEMPTS {
                break (versions.map(drop), id);
            }
        };
        if let Err(error) = result {
            self.error(error, &self.dir.join(filenames::CURRENT));
        }
        self.file_done();
        self.file_done();
        if let Ok(id) = id {
            let path = self.dir.join(filenames::manifest_name(id));
            let len = self
                .env
                .fs
                .open(&path, OpenMode::Read)
                .and_then(|file| file.len());
            self.read_bytes(len.unwrap_or(0));
        }
    }

    // ---- all files ------------------------------------------------------------------------------

    fn check_state(&mut self, state: &ManifestState, listing: &[firn_io::fs::DirEntry]) {
        let manifest = self.dir.join(filenames::manifest_name(state.manifest_id));
        for tree in &state.trees {
            for meta in tree.tables() {
                if meta.max_seqno > state.last_seqno {
                    let detail = format!(
                        "SSTable {} has sequence number {}, but the manifest's last is {}",
                        meta.id, meta.max_seqno, state.last_seqno
                    );
                    self.problem(Problem::new(&manifest, detail));
                }
            }
            self.check_tree(tree);
        }
        for blob in state.trees.iter().flat_map(|tree| &tree.blobs) {
            self.check_blob(blob);
        }
        let live = live_files(state);
        for entry in listing {
            let orphan = match filenames::parse(&entry.name) {
                Some(FileKind::Sstable(id) | FileKind::Blob(id)) => !live.contains(&id),
                Some(FileKind::Manifest(id)) => id != state.manifest_id,
                None => entry.name == filenames::CURRENT_TMP,
            };
            if orphan {
                let path = self.dir.join(&entry.name);
                self.add_note(path, "orphan file; the next open removes it");
            }
        }
    }

    /// Checks each file individually, for when no manifest says which files are live.
    fn check_files(&mut self, listing: &[firn_io::fs::DirEntry]) {
        let ids = |class: fn(FileKind) -> Option<FileId>| -> Vec<(FileId, u64)> {
            let numbered = listing
                .iter()
                .filter_map(|e| Some((class(filenames::parse(&e.name)?)?, e)));
            numbered.map(|(id, entry)| (id, entry.len)).collect()
        };
        let tables = ids(|kind| match kind {
            FileKind::Sstable(id) => Some(id),
            _ => None,
        });
        let blobs = ids(|kind| match kind {
            FileKind::Blob(id) => Some(id),
            _ => None,
        });
        self.allowed_blobs = blobs.iter().map(|&(id, _)| id).collect();
        self.blobs.clear();
        for (id, _) in tables {
            let mut source = Source::new(0, vec![TableFile { id, meta: None }], self.dir);
            while source.advance(self) {}
        }
        self.blobs.clear();
        for (id, file_bytes) in blobs {
            self.check_blob_file(id, file_bytes, None);
        }
    }

    // ---- trees ----------------------------------------------------------------------------------

    /// Reads all levels of a tree as one stream.
    fn check_tree(&mut self, tree: &TreeFiles) {
        self.allowed_blobs = tree.blobs.iter().map(|blob| blob.id).collect();
        self.blobs.clear();
        let table_file = |meta: &FileMeta| TableFile {
            id: meta.id,
            meta: Some(meta.clone()),
        };
        let mut sources = Vec::new();
        for (level, files) in tree
            .levels
            .iter()
            .enumerate()
            .filter(|(_, files)| !files.is_empty())
        {
            if level == 0 {
                let each = files
                    .iter()
                    .map(|meta| Source::new(0, vec![table_file(meta)], self.dir));
                sources.extend(each);
            } else {
                sources.push(Source::new(
                    level,
                    files.iter().map(table_file).collect(),
                    self.dir,
                ));
            }
        }
        let mut merge = Merge::default();
        for (rank, source) in sources.iter_mut().enumerate() {
            source.load_tombstones(self);
            if source.advance(self) {
                merge.order.push(rank);
            }
        }
        merge
            .order
            .sort_by(|&a, &b| Source::compare(&sources, a, b));
        let mut group = KeyVersions::default();
        while let Some(&rank) = merge.order.first() {
            let source = &sources[rank];
            let (key, trailer) = source.entry();
            if group.key != key || group.ranks.is_empty() {
                group.check_tombstones(self, tree.id, &sources);
                group.begin(key);
            }
            group.add(self, tree.id, &sources, rank, trailer);
            let more = sources[rank].advance(self);
            merge.moved(&sources, more);
        }
        group.check_tombstones(self, tree.id, &sources);
        self.blobs.clear();
    }

    /// Reports that a deeper level holds newer data for `key` than an upper level.
    fn report_misordered(&mut self, tree: NamespaceId, newer: &Source, older: &Source, key: &[u8]) {
        self.findings.misordered_trees.insert(tree);
        let detail = format!(
            "L{} has an entry for key {} that is newer than the one in L{} ({})",
            older.level,
            show_key(key),
            newer.level,
            newer.describe()
        );
        let path = older.path.clone();
        let offset = older.table.as_ref().map(|table| table.iter.offset());
        self.problem(Problem {
            path,
            offset,
            detail,
        });
    }

    /// Checks that a blob pointer resolves to a record. The error text describes the invalid target, and completes the
    /// message "key K points to ...".
    fn check_pointer(
        &mut self,
        key: &[u8],
        pointer: &BlobPointer,
    ) -> std::result::Result<(), String> {
        let id = pointer.file;
        if !self.allowed_blobs.contains(&id) {
            return Err(format!("blob file {id}, which does not belong to the tree"));
        }
        if !self.blobs.contains_key(&id) {
            if self.blobs.len() >= MAX_OPEN_BLOBS {
                self.blobs.pop_first();
            }
            let path = filenames::blob_path(self.dir, id);
            let file = self.env.fs.open(&path, OpenMode::Read).map_err(Error::from);
            let blob = file.and_then(|file| BlobFile::open(file, id));
            self.blobs.insert(id, blob.ok());
        }
        match self.blobs.get(&id) {
            Some(Some(blob)) => blob
                .check_pointer(pointer, key)
                .map_err(|error| format!("offset {} of blob file {id}: {error}", pointer.offset)),
            _ => Err(format!("blob file {id}, which cannot be read")),
        }
    }

    // ---- blob files -----------------------------------------------------------------------------

    fn check_blob(&mut self, meta: &BlobMeta) {
        self.check_blob_file(meta.id, meta.file_bytes, Some(meta));
    }

    fn check_blob_file(&mut self, id: FileId, file_bytes: u64, meta: Option<&BlobMeta>) {
        let path = filenames::blob_path(self.dir, id);
        let before = self.findings.report.bytes;
        let result = self.env.fs.open(&path, OpenMode::Read).map_err(Error::from).and_then(|file| {
            let blob = BlobFile::open(file, id)?;
            let summary = blob.summary();
            if let Some(meta) = meta
                && (meta.file_bytes, meta.value_count, meta.value_bytes)
                    != (summary.file_bytes, summary.count, summary.record_bytes)
            {
                let detail = format!(
                    "the manifest says {} bytes with {} values of {} bytes, the file says {}, {}, {}",
                    meta.file_bytes,
                    meta.value_count,
                    meta.value_bytes,
                    summary.file_bytes,
                    summary.count,
                    summary.record_bytes
                );
                return Err(Error::corruption(&path, summary.file_bytes, detail));
            }
            blob.verify(&mut |bytes| self.read_bytes(bytes))
        });
        if let Err(error) = result {
            self.findings.bad_blobs.insert(id);
            self.error(error, &path);
        }
        let read = self.findings.report.bytes - before;
        self.done.bytes_done += file_bytes.saturating_sub(read);
        self.file_done();
    }

    // ---- the log --------------------------------------------------------------------------------

    /// Checks the WAL of a closed database.
    fn check_log(&mut self, from: Option<Lsn>) {
        let dir = self.dir.join(filenames::WAL_DIR);
        if from.is_none() && matches!(self.env.fs.exists(&dir), Ok(false)) {
            return;
        }
        let found = LogCheck::read(self.env, &dir, from);
        match found {
            Ok(log) => {
                self.count_log(&log);
                for problem in log.problems {
                    self.findings.bad_log = true;
                    self.problem(problem);
                }
            }
            Err(error) => {
                self.findings.bad_log = true;
                self.error(error, &dir);
            }
        }
    }

    fn count_log(&mut self, log: &LogCheck) {
        self.findings.report.log_operations += log.operations;
        for _ in 0..log.report.segments {
            self.file_done();
        }
        self.read_bytes(log.report.bytes);
    }

    /// Checks the WAL during concurrent appends.
    fn check_log_in_use(&mut self, core: &Arc<Core>) -> Result<()> {
        if core.external.is_some() {
            return Ok(());
        }
        let Some(log) = &core.log else {
            self.check_log(core.versions.log_start());
            return Ok(());
        };
        let dir = self.dir.join(filenames::WAL_DIR);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let appended = log.appended();
            // Sync first, because batches that wait for a sync may still be in the log buffer instead of the file. If
            // the sync fails, the writers report that, and only the synced part is checked.
            let appended = match log.sync_to(appended) {
                Ok(()) => appended,
                Err(_) => log.synced(),
            };
            let from = core.log_needed_from(None)?;
            let found = LogCheck::read(self.env, &dir, Some(from));
            let needed = core.log_needed_from(None)?;
            let mut found = match found {
                Ok(found) => found,
                // A read can fail because an obsolete segment was removed meanwhile. So retry, and report only the last
                // attempt's error.
                Err(error) if attempts == MAX_ATTEMPTS => {
                    self.error(error, &dir);
                    return Ok(());
                }
                Err(_) => continue,
            };
            let is_relevant = |lsn: Lsn| lsn < appended && lsn.segment() >= needed.segment();
            found.problems.retain(|problem| match lsn_of(problem) {
                Some(lsn) => is_relevant(lsn),
                None => true,
            });
            let end = found.report.end;
            if found.problems.is_empty() && end < appended && is_relevant(end) {
                let detail = format!("the log ends at {end}, but was written up to {appended}");
                found.problems.push(Problem::new(&dir, detail));
            }
            self.count_log(&found);
            for problem in found.problems {
                self.problem(problem);
            }
            return Ok(());
        }
    }
}

/// SSTables and blob files of a state.
pub(crate) fn live_files(state: &ManifestState) -> BTreeSet<FileId> {
    let tables = state
        .trees
        .iter()
        .flat_map(TreeFiles::tables)
        .map(|meta| meta.id);
    let blobs = state
        .trees
        .iter()
        .flat_map(|tree| &tree.blobs)
        .map(|meta| meta.id);
    tables.chain(blobs).collect()
}
