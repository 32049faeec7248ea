//! The list of a base: the files of a copy of the database, and the pieces of each.
//!
//! ```text
//! list := version u8, 1 | newest write varint | time u64, Unix milliseconds | level of formats varint
//!       | piece bytes varint | n varint | n * file
//! file := name bytes | length varint | last written u64, nanoseconds (0: not known) | pieces, 32 bytes each
//! ```
//!
//! An SSTable never changes, and its number is never given again within a store. Two stores may give the same number:
//! so a file is known again by its name, its length and the moment of its last write.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use firn_engine::SeqNo;
use firn_io::codec::{Reader, put_bytes, put_u8, put_u64, put_varint_u64};

use crate::error::{Error, Result};
use crate::names;
use crate::vault::{PieceId, Vault};

/// Bytes of a piece.
pub const PIECE_BYTES: u64 = 16 << 20;
const VERSION: u8 = 1;

/// A file of the database.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FileName {
    /// Its name.
    pub name: String,
    /// Bytes.
    pub len: u64,
    /// When it was last written to, in nanoseconds; 0: not known.
    pub modified_ns: u64,
}

/// A file with its pieces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// Which.
    pub file: FileName,
    /// In order.
    pub pieces: Vec<PieceId>,
}

/// See the module's page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Base {
    /// The newest write in it.
    pub version: SeqNo,
    /// When that was, in Unix milliseconds.
    pub time_ms: u64,
    /// The level of formats of the database.
    pub level: u16,
    /// The files.
    pub files: Vec<File>,
}

impl Base {
    /// Its bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u8(&mut out, VERSION);
        put_varint_u64(&mut out, self.version.0);
        put_u64(&mut out, self.time_ms);
        put_varint_u64(&mut out, self.level.into());
        put_varint_u64(&mut out, PIECE_BYTES);
        put_varint_u64(&mut out, self.files.len() as u64);
        for File { file, pieces } in &self.files {
            put_bytes(&mut out, file.name.as_bytes());
            put_varint_u64(&mut out, file.len);
            put_u64(&mut out, file.modified_ns);
            pieces
                .iter()
                .for_each(|piece| out.extend_from_slice(&piece.0));
        }
        out
    }

    /// Reads them; says what is wrong.
    ///
    /// # Errors
    /// They are of a newer build, or no list.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let mut r = Reader::new(bytes);
        if r.u8() != Some(VERSION) {
            return Err("unsupported format: use a newer build");
        }
        Self::read(&mut r).ok_or("it is no list of files")
    }

    fn read(r: &mut Reader<'_>) -> Option<Self> {
        let mut base = Self {
            version: SeqNo(r.varint_u64()?),
            time_ms: r.u64()?,
            level: u16::try_from(r.varint_u64()?).ok()?,
            files: Vec::new(),
        };
        let piece_bytes = r.varint_u64()?.max(1);
        for _ in 0..r.varint_u64()? {
            let name = std::str::from_utf8(r.bytes()?).ok()?.to_owned();
            // A restore writes a file of this name, which must stay in its directory.
            if Path::new(&name).file_name() != Some(name.as_ref()) {
                return None;
            }
            let (len, modified_ns) = (r.varint_u64()?, r.u64()?);
            let count = len.div_ceil(piece_bytes);
            let mut pieces = Vec::new();
            for _ in 0..count {
                pieces.push(PieceId(r.array()?));
            }
            let file = FileName {
                name,
                len,
                modified_ns,
            };
            base.files.push(File { file, pieces });
        }
        r.is_empty().then_some(base)
    }

    /// Bytes of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.file.len).sum()
    }
}

/// The content of a piece, which its name confirms.
///
/// # Errors
/// It is missing or damaged; the place.
pub fn need_piece(vault: &Vault, piece: PieceId) -> Result<Vec<u8>> {
    let name = names::piece(piece);
    let content = vault.need(&name)?;
    if vault.piece(&content) != piece {
        let detail = format!("{name}: its content has another name");
        return Err(Error::Damaged(detail));
    }
    Ok(content)
}

/// Files and pieces that a place has.
#[derive(Debug, Default)]
pub struct Known {
    files: HashMap<FileName, Vec<PieceId>>,
    pieces: HashSet<PieceId>,
    /// The lengths of objects that have the name of a piece and are in none of the lists.
    unlisted: HashMap<PieceId, u64>,
}

impl Known {
    /// Those of a list, too.
    pub fn add(&mut self, base: &Base) {
        for File { file, pieces } in &base.files {
            self.pieces.extend(pieces);
            if file.modified_ns != 0 {
                self.files.insert(file.clone(), pieces.clone());
            }
        }
    }

    /// Takes the lengths of the objects that exist under names of pieces. Forgets all other pieces, and the files that
    /// need them.
    pub fn keep_only(&mut self, mut there: HashMap<PieceId, u64>) {
        self.pieces.retain(|piece| there.contains_key(piece));
        self.files
            .retain(|_, pieces| pieces.iter().all(|piece| there.contains_key(piece)));
        there.retain(|piece, _| !self.pieces.contains(piece));
        self.unlisted = there;
    }

    /// The length of the object that sending a new piece would replace.
    pub fn replaced_len(&self, piece: PieceId) -> Option<u64> {
        self.unlisted.get(&piece).copied()
    }

    /// The pieces of a file that need not be read.
    pub fn file(&self, file: &FileName) -> Option<&Vec<PieceId>> {
        self.files.get(file)
    }

    /// Notes a piece; whether it is new.
    pub fn note(&mut self, piece: PieceId) -> bool {
        self.pieces.insert(piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn base() -> Base {
        let file = |name: &str, len, modified_ns, pieces: &[u8]| File {
            file: FileName {
                name: name.into(),
                len,
                modified_ns,
            },
            pieces: pieces.iter().map(|&byte| PieceId([byte; 32])).collect(),
        };
        Base {
            version: SeqNo(300),
            time_ms: 5,
            level: 3,
            files: vec![
                file("CURRENT", 16, 0, &[1]),
                file("000012.sst", PIECE_BYTES + 1, 7, &[2, 3]),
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
        for cut in 0..bytes.len() {
            assert!(Base::decode(&bytes[..cut]).is_err(), "{cut}");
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
    fn a_file_is_known_by_name_length_and_time() {
        let mut known = Known::default();
        known.add(&base());
        let mut file = base().files[1].file.clone();
        assert_eq!(known.file(&file).map(Vec::len), Some(2));
        file.modified_ns += 1;
        assert_eq!(known.file(&file), None);
        assert_eq!(
            known.file(&base().files[0].file),
            None,
            "nobody knows when it was written"
        );
        assert!(!known.note(PieceId([3; 32])) && known.note(PieceId([4; 32])));
    }
}
