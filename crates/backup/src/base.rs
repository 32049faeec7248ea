//! The file list of a base backup: the database files and the chunks of each.
//!
//! ```text
//! list := version u8, 1 | newest write varint | time u64, Unix milliseconds | format version varint
//!       | chunk bytes varint | n varint | n * file
//! file := name bytes | length varint | modification time u64, nanoseconds (0: unknown) | chunk IDs, 32 bytes each
//! ```
//!
//! An SSTable never changes, and a store never reuses its number. Two stores may use the same number, so a file is
//! identified by its name, length and modification time.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use firn_engine::SeqNo;
use firn_io::codec::{Reader, put_bytes, put_u8, put_u64, put_varint_u64};

use crate::archive;
use crate::error::{Error, Result};
use crate::names;
use crate::repository::{ChunkId, Repository};

/// Maximum size of a chunk in bytes.
pub const CHUNK_BYTES: u64 = 16 << 20;
const VERSION: u8 = 1;

/// Identifies a database file.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FileId {
    /// File name, without a directory.
    pub name: String,
    /// Length in bytes.
    pub len: u64,
    /// Modification time in nanoseconds, or 0 if unknown.
    pub modified_ns: u64,
}

/// A file and its chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The file's identity.
    pub file: FileId,
    /// Chunk IDs in file order.
    pub chunks: Vec<ChunkId>,
}

/// The file list of a base backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base {
    /// Version of the newest write in the base.
    pub version: SeqNo,
    /// Time of that version, in Unix milliseconds.
    pub time_ms: u64,
    /// Format version of the database.
    pub format_version: u16,
    /// The database files.
    pub files: Vec<File>,
}

impl Base {
    /// Serializes the file list.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u8(&mut out, VERSION);
        put_varint_u64(&mut out, self.version.0);
        put_u64(&mut out, self.time_ms);
        put_varint_u64(&mut out, self.format_version.into());
        put_varint_u64(&mut out, CHUNK_BYTES);
        put_varint_u64(&mut out, self.files.len() as u64);
        for File {
            file,
            chunks: chunk_ids,
        } in &self.files
        {
            put_bytes(&mut out, file.name.as_bytes());
            put_varint_u64(&mut out, file.len);
            put_u64(&mut out, file.modified_ns);
            chunk_ids
                .iter()
                .for_each(|chunk_id| out.extend_from_slice(&chunk_id.0));
        }
        out
    }

    /// Parses a file list.
    ///
    /// # Errors
    /// A newer build wrote the bytes, or they are not a file list.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let mut r = Reader::new(bytes);
        if r.u8() != Some(VERSION) {
            return Err("unsupported format: use a newer build");
        }
        Self::read(&mut r).ok_or("not a valid file list")
    }

    fn read(r: &mut Reader<'_>) -> Option<Self> {
        let mut base = Self {
            version: SeqNo(r.varint_u64()?),
            time_ms: r.u64()?,
            format_version: u16::try_from(r.varint_u64()?).ok()?,
            files: Vec::new(),
        };
        let chunk_bytes = r.varint_u64()?.max(1);
        for _ in 0..r.varint_u64()? {
            let name = std::str::from_utf8(r.bytes()?).ok()?.to_owned();
            // A restore creates a file with this name, so the name must not escape the target directory.
            if Path::new(&name).file_name() != Some(name.as_ref()) {
                return None;
            }
            let (len, modified_ns) = (r.varint_u64()?, r.u64()?);
            let count = len.div_ceil(chunk_bytes);
            let mut chunk_ids = Vec::new();
            for _ in 0..count {
                chunk_ids.push(ChunkId(r.array()?));
            }
            let file = FileId {
                name,
                len,
                modified_ns,
            };
            base.files.push(File {
                file,
                chunks: chunk_ids,
            });
        }
        r.is_empty().then_some(base)
    }

    /// Total size of the files in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.file.len).sum()
    }
}

/// Reads a chunk and checks its content against its ID.
///
/// # Errors
/// The chunk is missing, damaged or archived, or the destination failed.
pub fn read_chunk(repository: &Repository, chunk_id: ChunkId) -> Result<Vec<u8>> {
    let mut name = names::chunk(chunk_id);
    let content = match repository.get_required(&name) {
        Err(error @ Error::Archived(_)) => {
            name = archive::newest_copy(repository, chunk_id)?.ok_or(error)?;
            repository.get_required(&name)?
        }
        read => read?,
    };
    if repository.chunk_id(&content) != chunk_id {
        let detail = format!("{name}: the content does not match the chunk's hash");
        return Err(Error::Damaged(detail));
    }
    Ok(content)
}

/// Files and chunks that the destination already has.
#[derive(Debug, Default)]
pub struct Uploaded {
    files: HashMap<FileId, Vec<ChunkId>>,
    chunk_ids: HashSet<ChunkId>,
    /// Lengths of objects that have a chunk's name but are in none of the added file lists.
    unlisted: HashMap<ChunkId, u64>,
}

impl Uploaded {
    /// Adds the files and chunks of `base`.
    pub fn add(&mut self, base: &Base) {
        for File {
            file,
            chunks: chunk_ids,
        } in &base.files
        {
            self.chunk_ids.extend(chunk_ids);
            if file.modified_ns != 0 {
                self.files.insert(file.clone(), chunk_ids.clone());
            }
        }
    }

    /// Forgets the chunks that are not in `stored_chunks`, and the files that need them. `stored_chunks` has the length
    /// of each object in the destination that has a chunk's name.
    pub fn keep_only(&mut self, mut stored_chunks: HashMap<ChunkId, u64>) {
        self.chunk_ids
            .retain(|chunk_id| stored_chunks.contains_key(chunk_id));
        self.files.retain(|_, chunk_ids| {
            chunk_ids
                .iter()
                .all(|chunk_id| stored_chunks.contains_key(chunk_id))
        });
        stored_chunks.retain(|chunk_id, _| !self.chunk_ids.contains(chunk_id));
        self.unlisted = stored_chunks;
    }

    /// The known chunks, sorted.
    pub(crate) fn chunk_ids(&self) -> Vec<ChunkId> {
        let mut chunk_ids: Vec<_> = self.chunk_ids.iter().copied().collect();
        chunk_ids.sort_unstable_by_key(|chunk_id| chunk_id.0);
        chunk_ids
    }

    /// Length of the existing object that an upload of this chunk would replace.
    pub fn replaced_len(&self, chunk_id: ChunkId) -> Option<u64> {
        self.unlisted.get(&chunk_id).copied()
    }

    /// The chunks of an already uploaded file, which need not be read again.
    pub fn file(&self, file: &FileId) -> Option<&Vec<ChunkId>> {
        self.files.get(file)
    }

    /// Records a chunk. Returns whether it is new.
    pub fn insert_chunk(&mut self, chunk_id: ChunkId) -> bool {
        self.chunk_ids.insert(chunk_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn base() -> Base {
        let file = |name: &str, len, modified_ns, chunk_ids: &[u8]| File {
            file: FileId {
                name: name.into(),
                len,
                modified_ns,
            },
            chunks: chunk_ids.iter().map(|&byte| ChunkId([byte; 32])).collect(),
        };
        Base {
            version: SeqNo(300),
            time_ms: 5,
            format_version: 3,
            files: vec![
                file("CURRENT", 16, 0, &[1]),
                file("000012.sst", CHUNK_BYTES + 1, 7, &[2, 3]),
                file("empty", 0, 9, &[]),
            ],
        }
    }

    #[test]
    fn golden_bytes() {
        let bytes = base().encode();
        let mut golden = vec![
            1, 0xac, 2, 5, 0, 0, 0, 0, 0, 0, 0, 3, 0x80, 0x80, 0x80, 8, 3,
        ];
        golden.extend_from_slice(b"\x07CURRENT\x10\0\0\0\0\0\0\0\0");
        golden.extend_from_slice(&[1; 32]);
        assert_eq!(bytes[..golden.len()], golden);
        assert_eq!(Base::decode(&bytes), Ok(base()));
        for len in 0..bytes.len() {
            assert!(Base::decode(&bytes[..len]).is_err(), "{len}");
        }
        assert!(Base::decode(&[2]).unwrap_err().contains("newer build"));
    }

    #[test]
    fn a_name_that_leaves_the_directory_is_refused() {
        for name in ["../CURRENT", "/CURRENT", "a/b", "a/", "..", ".", ""] {
            let mut base = base();
            base.files[0].file.name = name.into();
            assert!(Base::decode(&base.encode()).is_err(), "{name}");
        }
    }

    #[test]
    fn files_are_identified_by_name_length_and_time() {
        let mut uploaded = Uploaded::default();
        uploaded.add(&base());
        let mut file = base().files[1].file.clone();
        assert_eq!(uploaded.file(&file).map(Vec::len), Some(2));
        file.modified_ns += 1;
        assert_eq!(uploaded.file(&file), None);
        assert_eq!(
            uploaded.file(&base().files[0].file),
            None,
            "its modification time is unknown"
        );
        assert!(
            !uploaded.insert_chunk(ChunkId([3; 32])) && uploaded.insert_chunk(ChunkId([4; 32]))
        );
    }
}
