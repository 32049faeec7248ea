//! Injects corruption into files at rest.

use std::cmp::Ordering;
use std::path::{Path, PathBuf};

use firn_io::fs::Fs;
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::Rng;
use firn_io::wal::reader::scan;
use firn_io::wal::{Lsn, Record};

use crate::cluster::ROOT;

/// The kind of file to corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Segments of the log.
    Log,
    /// Tables and blobs.
    Tables,
    /// The manifest, CURRENT, HOME.
    Metadata,
}

/// Lists the files of one kind, excluding snapshots.
pub fn files(disk: &MemFs, target: Target) -> Vec<PathBuf> {
    let ends = |path: &Path, end: &str| path.to_string_lossy().ends_with(end);
    let name = |path: &Path| path.file_name().map(|n| n.to_string_lossy().into_owned());
    let in_snapshot = |path: &Path| path.to_string_lossy().contains("/snapshots/");
    let all = disk.files().into_iter().filter(|path| !in_snapshot(path));
    let found = all.filter(|path| match target {
        Target::Log => ends(path, ".wal"),
        Target::Tables => ends(path, ".sst") || ends(path, ".blob"),
        Target::Metadata => name(path).is_some_and(|name| {
            name == "HOME" || name == "CURRENT" || name.starts_with("MANIFEST")
        }),
    });
    found.collect()
}

/// Returns the synced position that the log would record after a power loss now. Corruption after it cannot be told
/// from a torn tail (see `firn_io::wal::reader`). Returns `None` if the log is missing or already corrupt.
fn recorded_sync_lsn(disk: &MemFs) -> Option<Lsn> {
    let left = disk.crash(0, CrashMode::DropUnsynced);
    let segments = files(&left, Target::Log);
    let dir = segments.first()?.parent()?;
    let nothing = |_: Record<'_>| Ok::<(), firn_io::Error>(());
    let report = scan(&left, dir, None, nothing).ok()?;
    Some(report.stated)
}

/// Lists the files of one kind, each with the offset up to which corruption must be detected.
fn detectable_ranges(disk: &MemFs, target: Target) -> Option<Vec<(PathBuf, u64)>> {
    let files = files(disk, target).into_iter();
    if target != Target::Log {
        return Some(files.map(|path| (path, u64::MAX)).collect());
    }
    let recorded_sync_lsn = recorded_sync_lsn(disk)?;
    let limit = |path: &Path| {
        let number = u64::from_str_radix(path.file_stem()?.to_str()?, 16).ok()?;
        match number.cmp(&u64::from(recorded_sync_lsn.segment())) {
            Ordering::Less => Some(u64::MAX),
            Ordering::Equal => Some(u64::from(recorded_sync_lsn.offset())),
            Ordering::Greater => None,
        }
    };
    Some(
        files
            .filter_map(|path| limit(&path).map(|end| (path, end)))
            .collect(),
    )
}

/// Flips a bit or overwrites one page of a file with another. Returns a description, or `None` if there is no such
/// file.
pub fn flip_random_bit(disk: &MemFs, target: Target, rng: &mut Rng) -> Option<String> {
    let files = detectable_ranges(disk, target)?;
    let (path, end) = files.get(rng.index(files.len()))?;
    let bytes = disk.read_file(path).ok()?;
    let used = bytes.iter().rposition(|&byte| byte != 0)? as u64 + 1;
    let used = used.min(*end);
    let display_name = path
        .strip_prefix(ROOT)
        .unwrap_or(path)
        .display()
        .to_string();
    let pages = used.div_ceil(4096);
    if pages > 1 && rng.one_in(3) {
        let (from, to) = (rng.below(pages - 1), rng.below(pages - 1));
        disk.misdirect(path, from * 4096, to * 4096, 4096).ok()?;
        return Some(format!("{display_name}: copied page {from} over page {to}"));
    }
    let at = rng.below(used);
    disk.flip_bit(path, at, rng.below(8) as u8).ok()?;
    Some(format!("{display_name}: flipped a bit at offset {at}"))
}

/// Corrupts the last record of the log so that it looks like a torn tail. Requires that the record is a Raft entry and
/// that no later frame records it as synced. Returns the file and offset of the flipped bit.
pub fn shorten(disk: &MemFs) -> Option<(PathBuf, u64)> {
    /// The record kind of a Raft entry in `firn_replica::log_store`.
    const ENTRY: u8 = 16;
    let segments = files(disk, Target::Log);
    let dir = segments.first()?.parent()?;
    let mut last = None;
    let on_record = |record: Record<'_>| {
        last = Some((record.start, record.kind));
        Ok::<(), firn_io::Error>(())
    };
    let report = scan(disk, dir, None, on_record).ok()?;
    let (start, kind) = last.filter(|(start, _)| *start >= report.stated)?;
    if kind != ENTRY {
        return None;
    }
    let path = dir.join(format!("{:016x}.wal", start.segment()));
    // An offset in the payload, past the frame header.
    let at = u64::from(start.offset()) + 20;
    disk.flip_bit(&path, at, 3).ok()?;
    Some((path, at))
}

/// Whether the disk has no node directory.
pub fn is_empty(disk: &MemFs) -> bool {
    !disk.exists(Path::new(ROOT)).unwrap_or(false)
}
