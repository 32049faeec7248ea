//! The files that a flush or a compaction writes: SSTables cut at key boundaries, and blob files
//! for large values.
//!
//! [`Outputs::add`] takes surviving entries in internal key order. It starts a new SSTable when the current one reaches
//! its target size, always between two user keys, so that all versions of a key are in one file. Range tombstones are
//! clipped to the key range of their file, so the files of a run stay disjoint.
//!
//! Readers cannot see the files until the caller adds them to the manifest. Dropping [`Outputs`] without calling
//! [`Outputs::finish`] deletes them. After a crash they are orphans that the next open deletes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use firn_io::Env;
use firn_io::fs::OpenMode;

use crate::base::error::{Error, Result};
use crate::base::filenames;
use crate::base::key::{FileId, Kind, NamespaceId, Trailer};
use crate::base::options::Compression;
use crate::compaction::paced_file::{PacedFile, Pacing};
use crate::core::{Core, remove_quietly};
use crate::table::blob::{BlobFile, BlobPointer, BlobRecord, BlobWriter};
use crate::table::range_del::RangeTombstones;
use crate::table::sstable::training::Training;
use crate::table::sstable::{TableFormat, TableOptions, TableSummary, TableWriter};
use crate::tree::version::{BlobMeta, BlobRef, FileMeta};

/// A new blob file is started once the current one holds this many times the target SSTable size in values, and at
/// least [`MIN_FULL_BLOB_BYTES`].
const BLOB_TABLES: u64 = 4;
const MIN_FULL_BLOB_BYTES: u64 = 4 << 20;

/// How outputs are written.
#[derive(Clone, Debug)]
pub(crate) struct OutputOptions {
    /// SSTable format options.
    pub table: TableOptions,
    /// Target size of an SSTable in bytes; `u64::MAX` to write a single file.
    pub table_bytes: u64,
    /// Values of at least this size go to the blob file.
    pub min_blob_bytes: usize,
    /// The namespace that the files belong to.
    pub namespace: NamespaceId,
    /// The name of that namespace.
    pub namespace_name: Arc<str>,
}

/// Where output files are created and how they are numbered.
pub(crate) struct OutputContext<'a> {
    /// Access to the file system.
    pub env: &'a Env,
    /// The database directory.
    pub dir: &'a Path,
    /// Allocates file numbers.
    pub next_file: Box<dyn Fn() -> FileId + 'a>,
}

impl<'a> OutputContext<'a> {
    /// The output context of an open database.
    pub(crate) fn of(core: &'a Core) -> Self {
        Self {
            env: &core.env,
            dir: &core.dir,
            next_file: Box::new(|| core.next_file_id()),
        }
    }
}

/// An SSTable being written.
struct OpenTable {
    id: FileId,
    writer: TableWriter,
    progress: PacedFile,
    /// Start of the table's key range; `None` for the first table.
    start: Option<Vec<u8>>,
}

/// A blob file being written.
struct OpenBlob {
    id: FileId,
    writer: BlobWriter,
    progress: PacedFile,
    value_bytes: u64,
}

/// The files that a job wrote.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// The SSTables, in key order.
    pub tables: Vec<FileMeta>,
    /// The blob files.
    pub blobs: Vec<BlobMeta>,
    /// Total size of the files in bytes.
    pub bytes: u64,
    /// Bytes of the values that went to blob files.
    pub blob_value_bytes: u64,
}

/// Writes the files of one flush or compaction.
pub(crate) struct Outputs<'a> {
    context: OutputContext<'a>,
    options: OutputOptions,
    format: TableFormat,
    blob_compression: Compression,
    /// The compression dictionary's training state, carried from one finished table to the next.
    training: Option<Training>,
    /// All surviving range tombstones.
    tombstones: RangeTombstones,
    table: Option<OpenTable>,
    /// The key range of the next table starts here.
    next_start: Option<Vec<u8>>,
    last_key: Vec<u8>,
    blob: Option<OpenBlob>,
    /// Every file created so far, to delete on failure.
    paths: Vec<PathBuf>,
    written: Written,
    /// Reusable buffer for an encoded blob pointer.
    scratch: Vec<u8>,
    /// Whether the blob file's number is derived from its contents.
    blob_is_shared: bool,
    pacing: Pacing<'a>,
}

impl<'a> Outputs<'a> {
    /// Creates an empty set of outputs that will carry the range tombstones in `tombstones`.
    pub(crate) fn new(
        context: OutputContext<'a>,
        options: OutputOptions,
        tombstones: RangeTombstones,
    ) -> Self {
        Self {
            context,
            blob_compression: options.table.compression,
            options,
            format: TableFormat::Version1,
            training: None,
            tombstones,
            table: None,
            next_start: None,
            last_key: Vec::new(),
            blob: None,
            paths: Vec::new(),
            written: Written::default(),
            scratch: Vec::new(),
            blob_is_shared: false,
            pacing: Pacing::None,
        }
    }

    /// Like [`new`](Self::new), for a job of an open database. Writes the newest format that the database allows.
    pub(crate) fn of(
        core: &'a Core,
        mut options: OutputOptions,
        tombstones: RangeTombstones,
    ) -> Result<Self> {
        let format = core.table_format(options.table.compression)?;
        if format == TableFormat::Version1 && options.table.compression == Compression::Zstd {
            // Fall back to LZ4: other nodes may run a build without Zstandard, and may receive these files in a
            // snapshot.
            options.table.compression = Compression::Lz4;
        }
        let mut outputs = Self::new(OutputContext::of(core), options, tombstones);
        outputs.format = format;
        // A blob value is usually written once and not rewritten by compactions, so give it the last level's
        // compression from the start.
        if let Some(compression) = core.required_compression() {
            // Called for its side effect: it raises the format version for Zstandard, so that older builds refuse the
            // database.
            core.table_format(compression)?;
            outputs.blob_compression = compression;
        }
        Ok(outputs)
    }

    pub(super) fn set_pacing(&mut self, pacing: Pacing<'a>) {
        self.pacing = pacing;
    }

    /// Derives the blob file's number from its contents ([`FileId::from_contents`]), so that all replicas that write
    /// the same values produce the same file. Only valid for values that are written to a file for the first time.
    pub(crate) fn share_blob_file(&mut self) {
        self.blob_is_shared = true;
    }

    /// Adds an entry, storing a large value in the blob file. REQUIRES: entries arrive in internal key order.
    pub(crate) fn add(&mut self, key: &[u8], trailer: Trailer, value: &[u8]) -> Result<()> {
        let large = value.len() >= self.options.min_blob_bytes;
        if large && let Some(kind @ (Kind::Put | Kind::PutExpiring)) = trailer.kind() {
            let expiry = if kind == Kind::PutExpiring { 8 } else { 0 };
            let Some((expiry, user)) = value.split_at_checked(expiry) else {
                return self.add_plain(key, trailer, value);
            };
            if self.blob.is_none() && self.blob_is_shared {
                let id = FileId::from_contents(trailer.seqno());
                // A failed job may have left this file behind. In that case `write_blob` uses a fresh number.
                let path = filenames::blob_path(self.context.dir, id);
                if !self.context.env.fs.exists(&path)? {
                    self.begin_blob(id)?;
                }
            }
            let pointer = self.write_blob(key, user)?;
            return self.add_pointer(key, trailer, expiry, &pointer);
        }
        self.add_plain(key, trailer, value)
    }

    /// Adds an entry whose value is in a blob file. The kind in `trailer` is replaced by the matching blob kind.
    pub(crate) fn add_pointer(
        &mut self,
        key: &[u8],
        trailer: Trailer,
        expiry: &[u8],
        pointer: &BlobPointer,
    ) -> Result<()> {
        let kind = if expiry.is_empty() {
            Kind::BlobPut
        } else {
            Kind::BlobPutExpiring
        };
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        scratch.extend_from_slice(expiry);
        pointer.encode(&mut scratch);
        let result = self.add_plain(key, Trailer::new(trailer.seqno(), kind), &scratch);
        self.scratch = scratch;
        result?;
        if let Some(table) = &mut self.table {
            table
                .writer
                .add_blob_ref(pointer.file, pointer.record_bytes(key.len()));
        }
        Ok(())
    }

    /// Puts a value into the blob file.
    pub(crate) fn write_blob(&mut self, key: &[u8], value: &[u8]) -> Result<BlobPointer> {
        self.append_blob(value.len() as u64, |writer| writer.add(key, value))
    }

    /// Copies a record of `source` into the output blob file. The value is recompressed only if its compression differs
    /// from the output's.
    pub(crate) fn copy_blob(
        &mut self,
        source: &BlobFile,
        record: &BlobRecord<'_>,
    ) -> Result<BlobPointer> {
        if record.compression == self.blob_compression as u8 {
            self.append_blob(u64::from(record.value_len), |writer| {
                writer.add_record(record)
            })
        } else if record.compression == Compression::None as u8 {
            self.write_blob(record.key, record.stored)
        } else {
            self.write_blob(record.key, &source.value(record)?)
        }
    }

    fn append_blob(
        &mut self,
        value_bytes: u64,
        append: impl FnOnce(&mut BlobWriter) -> Result<BlobPointer>,
    ) -> Result<BlobPointer> {
        let full_bytes = self.options.table_bytes.saturating_mul(BLOB_TABLES);
        let is_full = |blob: &OpenBlob| blob.value_bytes >= full_bytes.max(MIN_FULL_BLOB_BYTES);
        if self.blob.as_ref().is_some_and(is_full) {
            self.end_blob()?;
        }
        if self.blob.is_none() {
            self.begin_blob((self.context.next_file)())?;
        }
        // Unreachable: the blob file was opened above.
        let Some(blob) = &mut self.blob else {
            return Err(crate::core::closing());
        };
        self.written.blob_value_bytes += value_bytes;
        blob.value_bytes += value_bytes;
        let pointer = append(&mut blob.writer)?;
        blob.progress.grow_to(self.pacing, blob.writer.bytes())?;
        Ok(pointer)
    }

    fn begin_blob(&mut self, id: FileId) -> Result<()> {
        let path = filenames::blob_path(self.context.dir, id);
        let file = self.context.env.fs.open(&path, OpenMode::CreateNew)?;
        // Record the path only after creating the file, so that cleanup never deletes an existing one.
        self.paths.push(path);
        let progress = PacedFile::of(&file);
        let writer = BlobWriter::new(file, id, self.blob_compression)?;
        self.blob = Some(OpenBlob {
            id,
            writer,
            progress,
            value_bytes: 0,
        });
        Ok(())
    }

    fn end_blob(&mut self) -> Result<()> {
        let Some(blob) = self.blob.take() else {
            return Ok(());
        };
        let bytes = blob.writer.bytes();
        let finish = || blob.writer.finish();
        let summary = blob.progress.timed(self.pacing, bytes, finish)?;
        self.written.bytes += summary.file_bytes;
        self.written.blobs.push(BlobMeta {
            id: blob.id,
            file_bytes: summary.file_bytes,
            value_count: summary.count,
            value_bytes: summary.record_bytes,
        });
        Ok(())
    }

    fn add_plain(&mut self, key: &[u8], trailer: Trailer, value: &[u8]) -> Result<()> {
        let full = self
            .table
            .as_ref()
            .is_some_and(|table| table.writer.estimated_bytes() >= self.options.table_bytes);
        if full && self.last_key != key {
            self.end_table(Some(key))?;
        }
        if self.table.is_none() {
            self.begin_table()?;
        }
        if let Some(table) = &mut self.table {
            table.writer.add(key, trailer, value)?;
            let bytes = table.writer.estimated_bytes();
            table.progress.grow_to(self.pacing, bytes)?;
        }
        if self.last_key != key {
            self.last_key.clear();
            self.last_key.extend_from_slice(key);
        }
        Ok(())
    }

    /// Whether the current table holds at least `bytes`.
    pub(crate) fn table_has(&self, bytes: u64) -> bool {
        self.table
            .as_ref()
            .is_some_and(|table| table.writer.estimated_bytes() >= bytes)
    }

    /// Finishes the current table before the next key, `key`, unless the table already holds a version of that key.
    pub(crate) fn cut_before(&mut self, key: &[u8]) -> Result<()> {
        if self.table.is_some() && self.last_key != key {
            self.end_table(Some(key))?;
        }
        Ok(())
    }

    fn begin_table(&mut self) -> Result<()> {
        let id = (self.context.next_file)();
        let path = filenames::sstable_path(self.context.dir, id);
        let file = self.context.env.fs.open(&path, OpenMode::CreateNew)?;
        self.paths.push(path);
        let progress = PacedFile::of(&file);
        let mut writer = TableWriter::with_format(file, self.options.table, self.format)?;
        if let Some(training) = self.training.take() {
            writer.continue_training(training);
        }
        writer.set_namespace(self.options.namespace, &self.options.namespace_name);
        self.table = Some(OpenTable {
            id,
            writer,
            progress,
            start: self.next_start.take(),
        });
        Ok(())
    }

    /// Finishes the current table, adding the range tombstones from its start key up to `next`.
    fn end_table(&mut self, next: Option<&[u8]>) -> Result<()> {
        let Some(mut table) = self.table.take() else {
            return Ok(());
        };
        if !self.tombstones.is_empty() {
            let clipped = self.tombstones.clip(table.start.as_deref(), next);
            for tombstone in clipped.iter_raw() {
                table.writer.add_range_tombstone(tombstone.to_owned())?;
            }
        }
        self.training = table.writer.take_training();
        let bytes = table.writer.estimated_bytes();
        let finish = || table.writer.finish();
        let summary = table.progress.timed(self.pacing, bytes, finish)?;
        self.written.bytes += summary.file_bytes;
        self.written.tables.push(file_meta(table.id, summary));
        self.next_start = next.map(<[u8]>::to_vec);
        Ok(())
    }

    /// Finishes all files, syncs them and the directory, and returns their metadata.
    pub(crate) fn finish(mut self) -> Result<Written> {
        if self.table.is_none() && !self.tombstones.is_empty() {
            let rest = self.tombstones.clip(self.next_start.as_deref(), None);
            if !rest.is_empty() {
                self.begin_table()?;
            }
        }
        self.end_table(None)?;
        self.end_blob()?;
        if !self.paths.is_empty() {
            self.context.env.fs.sync_dir(self.context.dir)?;
        }
        self.paths.clear();
        Ok(std::mem::take(&mut self.written))
    }
}

impl Drop for Outputs<'_> {
    fn drop(&mut self) {
        for path in &self.paths {
            remove_quietly(self.context.env, path);
        }
    }
}

/// Builds the manifest metadata of a finished table.
fn file_meta(id: FileId, summary: TableSummary) -> FileMeta {
    FileMeta {
        id,
        file_bytes: summary.file_bytes,
        entry_count: summary.entry_count,
        tombstone_count: summary.tombstone_count,
        range_tombstone_count: summary.range_tombstone_count,
        smallest: summary.smallest.into(),
        largest: summary.largest.into(),
        largest_exclusive: summary.largest_exclusive,
        min_seqno: summary.min_seqno,
        max_seqno: summary.max_seqno,
        raw_bytes: summary.raw_key_bytes + summary.raw_value_bytes,
        blob_refs: summary
            .blob_refs
            .into_iter()
            .map(|(file, count, bytes)| BlobRef { file, count, bytes })
            .collect(),
        expiry: Some(summary.expiry),
    }
}

/// The corruption error for a value whose encoding does not match its kind.
pub(crate) fn bad_value(core: &Core, what: &str) -> Error {
    Error::corruption(&core.dir, 0, format!("{what} in a compaction's input"))
}
