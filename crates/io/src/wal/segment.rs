//! Segment files: names, headers, creation, recycling and removal.
//!
//! ```text
//! 0000000000000007.wal     segment 7
//! 0000000000000003.spare   an allocated file, kept for reuse under a new number
//! 0000000000000008.tmp     a file being created; removed at the next open
//! ```
//!
//! The first 64 bytes of a segment are its header:
//!
//! ```text
//! +0   magic     8 bytes  "FIRNWAL\n"
//! +8   version   u32      1
//! +12  flags     u32      0
//! +16  number    u64      as in the name
//! +24  previous  u64      the number of the preceding segment, 0 for the first
//! +32  capacity  u64      file size in bytes, fully allocated
//! +40  salt      u64      random; part of every frame's checksum
//! +48  zeros
//! +60  crc       u32      masked CRC-32C of the preceding 60 bytes
//! ```
//!
//! A segment is created in this order: allocate the file, zero-fill it, write the header, sync the file, rename it to
//! its number, sync the directory. Zero-filling applies to new files when syncs are frequent, because the first sync of
//! a block that is only allocated must also write metadata. It is only an optimization, so it ends early if the segment
//! is needed or the disk is slow. Frames are written only after the last step. A file with a segment's name therefore
//! always has its full length and a valid header, and a power loss at any step leaves either no such file or an empty
//! segment. Anything else is corruption.
//!
//! A segment is retired by renaming it to a spare or removing it, then syncing the directory before the file is
//! modified again. Numbers are never reused: a new number exceeds the numbers in all file names.
//!
//! The last spare is the reserve. It is used only when the disk is full, and only by appends that request it.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::checksum;
use crate::codec;
use crate::error::{Error, Result};
use crate::fs::{Advice, File, Fs, MappedFile, OpenMode};
use crate::pages::PAGE_BYTES;
use crate::rng::Entropy;
use crate::wal::record::FrameKey;

/// Size of the segment header in bytes.
pub(crate) const SEGMENT_HEADER_BYTES: u64 = 64;
/// Bytes that appends leave free at the end of a segment: 24 for the end frame, and 8 because a filler frame that
/// recovery writes may end 8 bytes after the gap that it fills.
pub(crate) const END_RESERVE_BYTES: u64 = 32;
/// The size of the first segment and of a new reserve. Later segments grow by [`GROWTH`] up to the configured size, so
/// that a small database stays small and opens fast.
pub(crate) const FIRST_SEGMENT_BYTES: u64 = 1 << 20;
/// Maximum size ratio between a segment and its predecessor.
pub(crate) const GROWTH: u64 = 4;

const MAGIC: &[u8; 8] = b"FIRNWAL\n";
const VERSION: u32 = 1;
/// Bytes of zeros written between two syncs while zero-filling a file.
const ZERO_FILL_CHUNK_BYTES: u64 = 128 << 10;
/// A log's initial small segments, up to this size, are always zero-filled, because the sync rate is not known yet.
const ALWAYS_ZERO_FILL_BYTES: u64 = 1 << 20;

/// A segment that the log left with at most this many bytes unused still counts as fully written, and so needs no
/// zero-fill when it is recycled. Only the few syncs that reach the unwritten blocks are slower.
const UNFILLED_BYTES: u64 = 64 << 10;

/// The decoded header of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) number: u32,
    pub(crate) previous: u32,
    pub(crate) capacity: u64,
    pub(crate) salt: u64,
}

impl SegmentHeader {
    pub(crate) fn key(&self) -> FrameKey {
        FrameKey::new(self.number, self.salt)
    }

    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES as usize] {
        let mut out = [0; SEGMENT_HEADER_BYTES as usize];
        out[..8].copy_from_slice(MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[16..24].copy_from_slice(&u64::from(self.number).to_le_bytes());
        out[24..32].copy_from_slice(&u64::from(self.previous).to_le_bytes());
        out[32..40].copy_from_slice(&self.capacity.to_le_bytes());
        out[40..48].copy_from_slice(&self.salt.to_le_bytes());
        let crc = checksum::mask(checksum::crc32c(&out[..60]));
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(path: &Path, bytes: &[u8; SEGMENT_HEADER_BYTES as usize]) -> Result<Self> {
        let u32_at = |offset| codec::get_u32(bytes, offset).unwrap_or(0);
        let u64_at = |offset| codec::get_u64(bytes, offset).unwrap_or(0);
        if checksum::mask(checksum::crc32c(&bytes[..60])) != u32_at(60) {
            return Err(Error::corruption(
                path,
                0,
                "the segment header's checksum is wrong",
            ));
        }
        if bytes[..8] != *MAGIC {
            return Err(Error::corruption(path, 0, "this is not a log segment"));
        }
        if u32_at(8) != VERSION || u32_at(12) != 0 {
            let detail = format!("log format {} is not known to this version", u32_at(8));
            let source = std::io::Error::new(std::io::ErrorKind::Unsupported, detail);
            return Err(Error::at("decode", path, 8, source));
        }
        let number = |offset| {
            u32::try_from(u64_at(offset))
                .map_err(|_| Error::corruption(path, offset as u64, "segment number too large"))
        };
        let header = Self {
            number: number(16)?,
            previous: number(24)?,
            capacity: u64_at(32),
            salt: u64_at(40),
        };
        let sizes = SEGMENT_HEADER_BYTES + END_RESERVE_BYTES..=u64::from(u32::MAX);
        if !sizes.contains(&header.capacity) {
            return Err(Error::corruption(path, 32, "impossible segment size"));
        }
        Ok(header)
    }

    /// Reads and checks the header of segment `number`, and the length of its file.
    pub(crate) fn read(file: &dyn File, number: u32) -> Result<Self> {
        let path = file.path();
        let len = file.len()?;
        if len < SEGMENT_HEADER_BYTES {
            return Err(Error::corruption(
                path,
                len,
                "the segment ends inside of its header",
            ));
        }
        let mut bytes = [0; SEGMENT_HEADER_BYTES as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let header = Self::decode(path, &bytes)?;
        if header.number != number {
            let detail = format!(
                "the header of segment {number} has number {}",
                header.number
            );
            return Err(Error::corruption(path, 16, detail));
        }
        if len < header.capacity {
            // The full length was durable before the first frame was written, so this is not a torn tail.
            let detail = format!(
                "the segment ends here and should have {} bytes",
                header.capacity
            );
            return Err(Error::corruption(path, len, detail));
        }
        Ok(header)
    }
}

/// The kinds of files in a log's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileName {
    Segment(u32),
    Spare(u32),
    Temp(u32),
}

impl FileName {
    /// Parses a file name. Returns `None` for files that do not belong to the log.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (number, extension) = name.split_once('.')?;
        let is_number = number.len() == 16
            && number
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if !is_number {
            return None;
        }
        let number = u32::try_from(u64::from_str_radix(number, 16).ok()?).ok()?;
        match extension {
            "wal" => Some(Self::Segment(number)),
            "spare" => Some(Self::Spare(number)),
            "tmp" => Some(Self::Temp(number)),
            _ => None,
        }
    }

    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        dir.join(match self {
            Self::Segment(number) => format!("{number:016x}.wal"),
            Self::Spare(number) => format!("{number:016x}.spare"),
            Self::Temp(number) => format!("{number:016x}.tmp"),
        })
    }
}

/// Whether `name` is that of a segment, a spare segment or a segment in preparation.
pub fn is_log_file(name: &str) -> bool {
    FileName::parse(name).is_some()
}

/// Whether the file at `path` starts with the magic number of a segment.
///
/// # Errors
/// The file cannot be read.
pub fn has_magic(fs: &dyn Fs, path: &Path) -> Result<bool> {
    Ok(crate::fs::owner::read_prefix(fs, path, MAGIC.len())? == MAGIC)
}

/// The files in a log's directory.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// Segment number and file length, in ascending order of number.
    pub(crate) segments: Vec<(u32, u64)>,
    pub(crate) spares: Vec<(u32, u64)>,
    pub(crate) temps: Vec<u32>,
}

impl Listing {
    pub(crate) fn read(fs: &dyn Fs, dir: &Path) -> Result<Self> {
        let mut listing = Self::default();
        for entry in fs.list(dir)? {
            match FileName::parse(&entry.name) {
                Some(FileName::Segment(number)) => listing.segments.push((number, entry.len)),
                Some(FileName::Spare(number)) => listing.spares.push((number, entry.len)),
                Some(FileName::Temp(number)) => listing.temps.push(number),
                None => {}
            }
        }
        listing.segments.sort_unstable();
        Ok(listing)
    }

    pub(crate) fn has_segment(&self, number: u32) -> bool {
        self.segments
            .binary_search_by_key(&number, |segment| segment.0)
            .is_ok()
    }

    /// The highest number in any file name, or 0 if there are no files.
    pub(crate) fn last_number(&self) -> u32 {
        let numbers = self.segments.iter().chain(&self.spares).map(|file| file.0);
        numbers.chain(self.temps.iter().copied()).max().unwrap_or(0)
    }
}

/// Writes of at least this size use a system call even in a mapped segment, because a page fault per page costs more.
pub(crate) const MIN_SYSCALL_BYTES: usize = 8 << 10;

/// Bytes prefaulted at the start of a new mapped segment.
///
/// A segment switch triggers a sync of the previous segment. While the file system commits its journal for that sync,
/// the first write to a mapped page blocks for 2 to 4 ms. Prefaulted pages let a fast writer continue meanwhile.
///
/// Prefaulting is skipped if the log is synced often, because the next sync would write all these pages. It is also
/// skipped if appends use system calls, which do not benefit: with 64 KiB values it took a quarter of the writer's
/// time.
pub(crate) const PREFAULT_BYTES: u64 = 2 << 20;

/// An older segment or a spare file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentFile {
    pub(crate) number: u32,
    pub(crate) bytes: u64,
    /// All blocks of the file have been written before, as in [`Segment::is_written`].
    pub(crate) is_written: bool,
}

impl SegmentFile {
    /// Describes a file found when opening the log. Assumes that all its blocks were written, which is usually true. A
    /// wrong guess only makes syncs slower.
    pub(crate) fn found(&(number, bytes): &(u32, u64)) -> Self {
        Self {
            number,
            bytes,
            is_written: true,
        }
    }
}

/// An open segment: the current one, a prepared one, or a filled one that awaits a sync.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) header: SegmentHeader,
    pub(crate) key: FrameKey,
    pub(crate) file: Arc<dyn File>,
    map: Option<Arc<dyn MappedFile>>,
    /// See [`File::overwrites_in_place`].
    pub(crate) overwrites_in_place: bool,
    /// The segment was created from the reserve, the last spare file that is kept for a full disk. Only appends with
    /// `use_reserve` may write to it.
    pub(crate) is_reserve: bool,
    /// All blocks are known to have been written before, at least with zeros, so a sync writes no metadata.
    pub(crate) is_written: bool,
    /// Zero-filling this segment was cut short. The log then does not switch early to a zero-filled segment, because
    /// the next zero-fill would probably be cut short too.
    pub(crate) is_rushed: bool,
}

/// A callback that is called after each chunk of a zero-fill, with the bytes filled so far. Returns whether to
/// continue.
pub(crate) type KeepFilling<'a> = &'a dyn Fn(u64) -> bool;

/// How much of a new file was filled with zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ZeroFill {
    NotWanted,
    EndedEarly,
    Complete,
}

impl Segment {
    pub(crate) fn new(
        header: SegmentHeader,
        file: Arc<dyn File>,
        mapped: bool,
        is_reserve: bool,
    ) -> Result<Self> {
        let map: Option<Arc<dyn MappedFile>> = if mapped {
            file.map(header.capacity)?.map(Arc::from)
        } else {
            None
        };
        if let Some(map) = &map {
            // A first call of `release` stops writes from releasing pages themselves. A background job does that
            // instead (see `writer::upkeep`).
            map.release(0);
        }
        Ok(Self {
            header,
            key: header.key(),
            overwrites_in_place: file.overwrites_in_place(),
            file,
            map,
            is_reserve,
            is_written: false,
            is_rushed: false,
        })
    }

    /// Returns the `SegmentFile` for this segment once it is no longer the current one. `end` is the offset up to which
    /// it was written.
    pub(crate) fn to_segment_file(&self, end: u64) -> SegmentFile {
        let is_filled = end > SEGMENT_HEADER_BYTES && end + UNFILLED_BYTES >= self.header.capacity;
        SegmentFile {
            number: self.header.number,
            bytes: self.header.capacity,
            is_written: self.is_written || is_filled,
        }
    }

    pub(crate) fn is_mapped(&self) -> bool {
        self.map.is_some()
    }

    pub(crate) fn mapping(&self) -> Option<Arc<dyn MappedFile>> {
        self.map.clone()
    }

    /// Prefaults the first `bytes` of the mapping, if there is one.
    fn prepare(&self, bytes: u64) {
        if let Some(map) = &self.map {
            map.prepare(bytes);
        }
    }

    /// Returns the offset up to which a write of `range` should be padded with zeros. If a system call writes only part
    /// of an uncached page, the kernel first reads that page, which is slow on a busy disk. So a system call that
    /// reaches into a new page is padded to the end of that page.
    pub(crate) fn padded_end(&self, range: Range<u64>) -> u64 {
        let page_end = range.end.next_multiple_of(PAGE_BYTES as u64);
        let enters_page = page_end > range.start.next_multiple_of(PAGE_BYTES as u64);
        let is_syscall = !self.is_mapped() || range.end - range.start >= MIN_SYSCALL_BYTES as u64;
        if enters_page && is_syscall {
            page_end.min(self.header.capacity)
        } else {
            range.end
        }
    }

    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        write_to(&*self.file, self.map.as_deref(), offset, bytes)
    }

    pub(crate) fn writer(&self) -> SegmentWriter {
        SegmentWriter {
            file: Arc::clone(&self.file),
            map: self.mapping(),
        }
    }
}

/// Writes to a segment without borrowing it.
#[derive(Debug)]
pub(crate) struct SegmentWriter {
    file: Arc<dyn File>,
    map: Option<Arc<dyn MappedFile>>,
}

impl SegmentWriter {
    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        write_to(&*self.file, self.map.as_deref(), offset, bytes)
    }
}

#[inline]
fn write_to(
    file: &dyn File,
    map: Option<&dyn MappedFile>,
    offset: u64,
    bytes: &[u8],
) -> Result<()> {
    match map {
        Some(map) if bytes.len() < MIN_SYSCALL_BYTES && map.try_write(offset, bytes) => Ok(()),
        _ => file.write_at(bytes, offset),
    }
}

/// A failure to create a segment.
#[derive(Debug)]
pub(crate) struct PrepareError {
    pub(crate) error: Error,
    /// A sync failed. The state on disk is unknown, and a successful retry would prove nothing.
    pub(crate) is_fatal: bool,
}

/// Marks the error as retryable: a later attempt may succeed with another file.
impl From<Error> for PrepareError {
    fn from(error: Error) -> Self {
        Self {
            error,
            is_fatal: false,
        }
    }
}

fn sync_failed(error: Error) -> PrepareError {
    // A failed sync is fatal, with two exceptions that can be retried: a lack of disk space, and a lack of file
    // descriptors. In the second case the directory was never opened, so no sync was attempted.
    let is_fatal = !error.is_out_of_space() && !error.is_out_of_files();
    PrepareError { error, is_fatal }
}

/// Statistics of the spare files, readable without the pool lock, which is held during file creation.
#[derive(Debug, Default)]
pub(crate) struct SpareStats {
    /// Total size of the spares in bytes.
    pub(crate) bytes: AtomicU64,
    /// Size of the largest spare in bytes.
    pub(crate) largest: AtomicU64,
    /// The number of times that the disk was too full to create a segment for an append with `use_reserve`.
    pub(crate) shortages: AtomicU64,
}

/// Creates and retires segments. The owner holds its lock during every directory change.
#[derive(Debug)]
pub(crate) struct Pool {
    fs: Arc<dyn Fs>,
    entropy: Arc<dyn Entropy>,
    dir: PathBuf,
    segment_bytes: u64,
    mapped: bool,
    limits: SpareLimits,
    usage: Workload,
    /// The disk is full, so only one spare is kept.
    disk_full: bool,
    next_number: u32,
    spares: Vec<SegmentFile>,
    spare_stats: Arc<SpareStats>,
}

/// The log's current workload, which determines how new segments are prepared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    /// The log is synced often, so zero-filling and recycling files pay off.
    pub(crate) synced_often: bool,
    /// Whether small records are written through a memory mapping. False if the log is synced often, because one system
    /// call per record is then cheaper: each sync write-protects the dirty pages, which needs a TLB shootdown, and the
    /// next write to each page faults again.
    pub(crate) maps: bool,
    /// Records are large enough to be written with system calls.
    pub(crate) large_appends: bool,
}

impl Workload {
    /// The workload assumed for an empty log. Its first segment is small, so it is both zero-filled and mapped.
    pub(crate) const UNKNOWN: Self = Self {
        synced_often: true,
        maps: true,
        large_appends: false,
    };

    pub(crate) fn new(synced_often: bool, large_appends: bool) -> Self {
        Self {
            synced_often,
            maps: !synced_often,
            large_appends,
        }
    }
}

/// Maximum numbers of spares to keep. At least one is always allowed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpareLimits {
    /// The limit while the log is rarely synced.
    pub(crate) rarely_synced: usize,
    /// The limit while the log is synced often.
    pub(crate) frequently_synced: usize,
}

impl Pool {
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        entropy: Arc<dyn Entropy>,
        dir: &Path,
        segment_bytes: u64,
        mapped: bool,
        limits: SpareLimits,
        listing: &Listing,
    ) -> Result<Self> {
        let mut pool = Self {
            fs,
            entropy,
            dir: dir.to_path_buf(),
            segment_bytes,
            mapped,
            limits,
            usage: Workload::new(false, false),
            disk_full: false,
            next_number: listing.last_number() + 1,
            spares: Vec::new(),
            spare_stats: Arc::default(),
        };
        for &number in &listing.temps {
            pool.fs.remove_file(&FileName::Temp(number).path(dir))?;
        }
        for spare in listing.spares.iter().map(SegmentFile::found) {
            if pool.spares.len() < pool.spare_limit()
                && spare.bytes >= SEGMENT_HEADER_BYTES + END_RESERVE_BYTES
            {
                pool.spares.push(spare);
            } else {
                pool.fs
                    .remove_file(&FileName::Spare(spare.number).path(dir))?;
            }
        }
        pool.publish_spare_stats();
        Ok(pool)
    }

    /// While `is_scarce` is set, keeps at most one spare. Setting it deletes all spares but the largest.
    pub(crate) fn set_scarce(&mut self, is_scarce: bool) -> Result<()> {
        self.disk_full = is_scarce;
        if is_scarce {
            self.keep_only_largest()?;
        }
        Ok(())
    }

    /// Deletes all spares but the largest, and truncates that one to the size of a new reserve.
    pub(crate) fn keep_only_reserve(&mut self) -> Result<()> {
        self.keep_only_largest()?;
        // Do not truncate on a full disk: logging the deletes that free space may need the whole reserve.
        if !self.disk_full
            && let Some(spare) = self.spares.first_mut()
            && spare.bytes > FIRST_SEGMENT_BYTES
        {
            let path = FileName::Spare(spare.number).path(&self.dir);
            let file = self.fs.open(&path, OpenMode::ReadWrite)?;
            // Record the smaller size first. If `set_len` fails, the file's length is unknown, and the smaller size is
            // the safe assumption.
            spare.bytes = FIRST_SEGMENT_BYTES;
            self.publish_spare_stats();
            file.set_len(FIRST_SEGMENT_BYTES)?;
        }
        Ok(())
    }

    fn keep_only_largest(&mut self) -> Result<()> {
        self.spares
            .sort_by_key(|spare| std::cmp::Reverse(spare.bytes));
        while self.spares.len() > 1
            && let Some(spare) = self.spares.pop()
        {
            self.publish_spare_stats();
            let path = FileName::Spare(spare.number).path(&self.dir);
            self.fs.remove_file(&path)?;
        }
        Ok(())
    }

    fn spare_limit(&self) -> usize {
        if self.disk_full {
            return 1;
        }
        let SpareLimits {
            rarely_synced,
            frequently_synced,
        } = self.limits;
        if self.usage.synced_often {
            frequently_synced
        } else {
            rarely_synced
        }
        .max(1)
    }

    /// Updates the workload used to prepare segments.
    pub(crate) fn set_usage(&mut self, usage: Workload) {
        self.usage = usage;
    }

    /// Returns the shared statistics of the spares.
    pub(crate) fn spares(&self) -> Arc<SpareStats> {
        Arc::clone(&self.spare_stats)
    }

    fn publish_spare_stats(&self) {
        let sizes = self.spares.iter().map(|spare| spare.bytes);
        let stats = &self.spare_stats;
        stats.bytes.store(sizes.clone().sum(), Ordering::Relaxed);
        let largest = sizes.max().unwrap_or(0);
        stats.largest.store(largest, Ordering::Relaxed);
    }

    fn take_number(&mut self) -> Result<u32> {
        let number = self.next_number;
        self.next_number = number.checked_add(1).ok_or_else(|| {
            let source = std::io::Error::other("the log has no segment numbers left");
            Error::new("create", &self.dir, source)
        })?;
        Ok(number)
    }

    /// Creates a durable, empty segment that follows `previous`, with at least `required` bytes and preferably
    /// `wanted`. Falls back to the reserve if `use_reserve` is set and the disk is full.
    pub(crate) fn prepare(
        &mut self,
        previous: u32,
        required: u64,
        wanted: u64,
        use_reserve: bool,
        keep_filling: KeepFilling<'_>,
    ) -> std::result::Result<Segment, PrepareError> {
        let fits =
            |spare: &SegmentFile| spare.bytes >= required && spare.bytes <= u64::from(u32::MAX);
        let largest = |spares: &[SegmentFile], is_suitable: &dyn Fn(&SegmentFile) -> bool| {
            let fitting = spares.iter().enumerate();
            fitting
                .filter(|(_, spare)| fits(spare) && is_suitable(spare))
                .max_by_key(|(_, spare)| spare.bytes)
                .map(|(index, _)| index)
        };
        // In a frequently synced log, reuse only a spare whose blocks were all written before. Any other spare would
        // need zero-filling, which costs as much as creating a new file.
        let is_suitable: &dyn Fn(&SegmentFile) -> bool = if self.usage.synced_often {
            &|spare| spare.is_written && spare.bytes >= wanted
        } else {
            &|_| true
        };
        if self.spares.len() > 1
            && let Some(index) = largest(&self.spares, is_suitable)
        {
            return self.prepare_spare(index, previous, false);
        }
        // On a full disk, create only a small segment. The remaining space is needed by the work that frees space.
        let wanted = if self.disk_full {
            wanted.min(FIRST_SEGMENT_BYTES)
        } else {
            wanted
        };
        match self.prepare_fresh(previous, required.max(wanted), keep_filling) {
            Err(failed) if use_reserve && failed.error.is_out_of_space() => {
                self.spare_stats.shortages.fetch_add(1, Ordering::Relaxed);
                match largest(&self.spares, &|_| true) {
                    Some(index) => self.prepare_spare(index, previous, true),
                    None => Err(failed),
                }
            }
            result => result,
        }
    }

    fn prepare_spare(
        &mut self,
        index: usize,
        previous: u32,
        is_reserve: bool,
    ) -> std::result::Result<Segment, PrepareError> {
        let spare = self.spares[index];
        let path = FileName::Spare(spare.number).path(&self.dir);
        let file = self.fs.open(&path, OpenMode::ReadWrite)?;
        if self.mapped && self.usage.maps {
            // Read the file into the page cache ahead of time. Otherwise the first write to each mapped page would
            // block on a disk read.
            file.advise(0, spare.bytes, Advice::WillNeed);
        }
        let segment = self.finish(file, &path, previous, spare.bytes, is_reserve);
        let is_kept = segment.as_ref().is_err_and(|failed| !failed.is_fatal)
            && self.fs.exists(&path).unwrap_or(false);
        if !is_kept {
            // The file is no longer a spare. The next open cleans up anything left over.
            self.spares.remove(index);
            self.publish_spare_stats();
        }
        let mut segment = segment?;
        segment.is_written = spare.is_written;
        Ok(segment)
    }

    fn prepare_fresh(
        &mut self,
        previous: u32,
        capacity: u64,
        keep_filling: KeepFilling<'_>,
    ) -> std::result::Result<Segment, PrepareError> {
        let path = FileName::Temp(self.next_number).path(&self.dir);
        let created = self.make_file(&path, capacity, keep_filling);
        let created = created
            .map_err(PrepareError::from)
            .and_then(|(file, fill)| {
                let mut segment = self.finish(file, &path, previous, capacity, false)?;
                segment.is_written = fill == ZeroFill::Complete;
                segment.is_rushed = fill == ZeroFill::EndedEarly;
                Ok(segment)
            });
        if created.is_err() {
            // Best effort, to free the space. The next open tries again.
            let _ = self.fs.remove_file(&path);
        }
        created
    }

    /// Allocates a file, and fills it with zeros if the log is synced often or the file is small. That saves later
    /// syncs from writing metadata.
    fn make_file(
        &self,
        path: &Path,
        capacity: u64,
        keep_filling: KeepFilling<'_>,
    ) -> Result<(Arc<dyn File>, ZeroFill)> {
        let file = self.fs.open(path, OpenMode::Create)?;
        file.allocate(capacity)?;
        // An oversized segment holds one huge record and is written once, so zero-filling would double the work.
        let is_small = capacity <= ALWAYS_ZERO_FILL_BYTES && capacity < self.segment_bytes;
        let is_wanted = (self.usage.synced_often || is_small) && capacity <= self.segment_bytes;
        if !is_wanted {
            return Ok((file, ZeroFill::NotWanted));
        }
        let mut offset = 0;
        while offset < capacity {
            if offset > 0 && !keep_filling(offset) {
                return Ok((file, ZeroFill::EndedEarly));
            }
            let len = (capacity - offset).min(ZERO_FILL_CHUNK_BYTES);
            file.write_zeros(offset, len)?;
            offset += len;
            if offset < capacity {
                // Sync in chunks, so that a concurrent WAL fsync waits for at most one chunk. A failure only discards
                // this file, which holds no records.
                file.sync_data()?;
            }
        }
        Ok((file, ZeroFill::Complete))
    }

    fn finish(
        &mut self,
        file: Arc<dyn File>,
        path: &Path,
        previous: u32,
        capacity: u64,
        is_reserve: bool,
    ) -> std::result::Result<Segment, PrepareError> {
        let salt = self.entropy.next_u64();
        let header = SegmentHeader {
            number: self.take_number()?,
            previous,
            capacity,
            salt,
        };
        file.write_at(&header.encode(), 0)?;
        file.sync_data().map_err(sync_failed)?;
        let named = FileName::Segment(header.number).path(&self.dir);
        self.fs.rename(path, &named)?;
        let synced = self.fs.sync_dir(&self.dir).map_err(sync_failed);
        // Reopen the file, so that errors report its new name.
        let opened = synced.and_then(|()| {
            let file = self.fs.open(&named, OpenMode::ReadWrite)?;
            let mapped = self.mapped && self.usage.maps;
            Ok(Segment::new(header, file, mapped, is_reserve)?)
        });
        let segment = match opened {
            Ok(segment) => segment,
            Err(failed) => {
                // The file has no frames, so restore its old name. If that fails, the next open retires it.
                let _ = self.fs.rename(&named, path);
                return Err(failed);
            }
        };
        // Skip prefaulting for a new log's small segments: the writer may need them before prefaulting would finish.
        let is_full_size = capacity >= self.segment_bytes;
        if is_full_size && !self.usage.synced_often && !self.usage.large_appends {
            segment.prepare(PREFAULT_BYTES);
        }
        Ok(segment)
    }

    /// Retires a segment: renames it to a spare if one is needed, and otherwise deletes it. On success it no longer
    /// exists under its segment name, even after a crash.
    ///
    /// Reusing an unsynced file would first flush all its obsolete pages to disk, while deleting it writes nothing. So
    /// in a rarely synced log, an unsynced file is kept only as the reserve or to replace a smaller spare.
    pub(crate) fn retire(&mut self, segment: SegmentFile, is_synced: bool) -> Result<()> {
        let SegmentFile { number, bytes, .. } = segment;
        let path = FileName::Segment(number).path(&self.dir);
        let is_full_size = bytes == self.segment_bytes;
        let smaller = self
            .spares
            .iter()
            .position(|spare| spare.bytes < self.segment_bytes);
        let replaces = smaller.filter(|_| is_full_size && self.spares.len() >= self.spare_limit());
        let has_room = self.spares.len() < self.spare_limit();
        let is_wanted = is_synced || self.usage.synced_often || self.spares.is_empty();
        let is_useful = is_full_size || (self.spares.is_empty() && bytes <= self.segment_bytes);
        if replaces.is_some() || (is_wanted && has_room && is_useful) {
            self.fs
                .rename(&path, &FileName::Spare(number).path(&self.dir))?;
            self.fs.sync_dir(&self.dir)?;
            if let Some(index) = replaces {
                let old = self.spares.remove(index);
                self.spares.push(segment);
                self.fs
                    .remove_file(&FileName::Spare(old.number).path(&self.dir))?;
            } else {
                self.spares.push(segment);
            }
            self.publish_spare_stats();
            return Ok(());
        }
        self.fs.remove_file(&path)?;
        self.fs.sync_dir(&self.dir)
    }

    /// Creates the reserve if there is no spare. A full disk is not an error.
    pub(crate) fn ensure_reserve(&mut self, keep_filling: KeepFilling<'_>) -> Result<()> {
        if !self.spares.is_empty() {
            return Ok(());
        }
        let capacity = FIRST_SEGMENT_BYTES.min(self.segment_bytes);
        let number = self.take_number()?;
        let temp = FileName::Temp(number).path(&self.dir);
        let created = self
            .make_file(&temp, capacity, keep_filling)
            .and_then(|(file, fill)| {
                file.sync_data()?;
                self.fs
                    .rename(&temp, &FileName::Spare(number).path(&self.dir))?;
                self.fs.sync_dir(&self.dir)?;
                Ok(fill == ZeroFill::Complete)
            });
        match created {
            Ok(is_written) => {
                self.spares.push(SegmentFile {
                    number,
                    bytes: capacity,
                    is_written,
                });
                self.publish_spare_stats();
                Ok(())
            }
            Err(error) => {
                // Best effort, to free the space. The next open tries again.
                let _ = self.fs.remove_file(&temp);
                if error.is_out_of_space() {
                    Ok(())
                } else {
                    Err(error)
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_header() {
        let header = SegmentHeader {
            number: 7,
            previous: 5,
            capacity: 1 << 20,
            salt: 0x0102_0304,
        };
        let bytes = header.encode();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = concat!(
            "4649524e57414c0a010000000000000007000000000000000500000000000000",
            "00001000000000000403020100000000000000000000000000000000562ff64e"
        );
        assert_eq!(hex, golden);
        let path = Path::new("x");
        assert_eq!(SegmentHeader::decode(path, &bytes).unwrap(), header);
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(
                SegmentHeader::decode(path, &bad)
                    .unwrap_err()
                    .is_corruption()
            );
        }
    }

    #[test]
    fn names() {
        for name in [
            FileName::Segment(1),
            FileName::Spare(0xabcdef),
            FileName::Temp(u32::MAX),
        ] {
            let path = name.path(Path::new("d"));
            assert_eq!(
                FileName::parse(path.file_name().unwrap().to_str().unwrap()),
                Some(name)
            );
        }
        for name in [
            "",
            "LOCK",
            "1.wal",
            "000000000000000A.wal",
            "0000000000000001.sst",
        ] {
            assert_eq!(FileName::parse(name), None);
        }
        assert_eq!(FileName::parse("0000000100000000.wal"), None);
    }
}
