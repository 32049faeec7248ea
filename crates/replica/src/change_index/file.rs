//! A file of frames. Its name is its first version, in 16 hexadecimal digits, and it never changes.
//!
//! ```text
//! file  := length of the table u32 | checksum of the table u64 | table | the bodies of the frames
//! table := version u8 (1) | for each frame: its `Summary` | length of its body varint | checksum of its body u64
//! ```
//!
//! Checksums are XXH3, seeded with the incarnation of the node's directory. So a file of another node is invalid.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use firn_common::wire::Wire as _;
use firn_io::checksum::xxh3_64_seeded;
use firn_io::codec::{Reader, put_u32, put_u64, put_varint_u64};
use firn_io::fs::{Fs, OpenMode};
use firn_io::{Error, Result};

use super::frame::Summary;

const VERSION: u8 = 1;
const HEADER_BYTES: u64 = 12;

/// Where the body of a frame is.
#[derive(Clone, Debug)]
pub(super) struct Location {
    pub(super) path: Arc<Path>,
    offset: u64,
    len: u64,
    checksum: u64,
}

/// Reads and writes the files of one node.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) incarnation: u64,
}

fn decode_table(path: &Path, table: &[u8]) -> Option<Vec<(Summary, Location)>> {
    let path: Arc<Path> = path.into();
    let mut r = Reader::new(table.strip_prefix(&[VERSION])?);
    let mut offset = HEADER_BYTES + table.len() as u64;
    let mut frames = Vec::new();
    while !r.is_empty() {
        let summary = Summary::get(&mut r)?;
        let location = Location {
            path: Arc::clone(&path),
            offset,
            len: r.varint_u64()?,
            checksum: r.u64()?,
        };
        offset = offset.checked_add(location.len)?;
        frames.push((summary, location));
    }
    Some(frames)
}

impl Files {
    fn checksum(&self, bytes: &[u8]) -> u64 {
        xxh3_64_seeded(self.incarnation, bytes)
    }

    /// Durably writes a file of at least one frame.
    pub(super) fn write(
        &self,
        dir: &Path,
        frames: &[(Summary, Bytes)],
    ) -> Result<Vec<(Summary, Location)>> {
        let mut table = vec![VERSION];
        for (summary, body) in frames {
            summary.put(&mut table);
            put_varint_u64(&mut table, body.len() as u64);
            put_u64(&mut table, self.checksum(body));
        }
        let mut head = Vec::new();
        put_u32(&mut head, table.len() as u32);
        put_u64(&mut head, self.checksum(&table));
        head.extend_from_slice(&table);

        let path = dir.join(format!("{:016x}", frames[0].0.first));
        let file = self.fs.open(&path, OpenMode::Create)?;
        file.write_at(&head, 0)?;
        let located = decode_table(&path, &table).unwrap_or_default();
        for ((_, body), (_, location)) in frames.iter().zip(&located) {
            file.write_at(body, location.offset)?;
        }
        file.sync_data()?;
        self.fs.sync_dir(dir)?;
        Ok(located)
    }

    /// The frames of a file. `None` if its table is unreadable, damaged or of a later release.
    pub(super) fn read_table(&self, path: &Path) -> Option<Vec<(Summary, Location)>> {
        let file = self.fs.open(path, OpenMode::Read).ok()?;
        let mut header = [0; HEADER_BYTES as usize];
        file.read_exact_at(&mut header, 0).ok()?;
        let mut r = Reader::new(&header);
        let location = Location {
            path: path.into(),
            offset: HEADER_BYTES,
            len: r.u32()?.into(),
            checksum: r.u64()?,
        };
        decode_table(path, &self.read(&location).ok()?)
    }

    /// Reads and checks a part of a file.
    pub(super) fn read(&self, location: &Location) -> Result<Bytes> {
        let damaged = |detail| Error::corruption(&location.path, location.offset, detail);
        let file = self.fs.open(&location.path, OpenMode::Read)?;
        if location.offset + location.len > file.len()? {
            return Err(damaged("the file is too short"));
        }
        let mut bytes = vec![0; location.len as usize];
        file.read_exact_at(&mut bytes, location.offset)?;
        if self.checksum(&bytes) != location.checksum {
            return Err(damaged("the checksum is wrong"));
        }
        Ok(bytes.into())
    }
}
