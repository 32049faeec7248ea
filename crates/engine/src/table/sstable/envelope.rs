//! The envelope of every block in an SSTable: compression and checksum.
//!
//! ```text
//! payload | compression u8 | crc32c u32
//!
//! payload, if the compression byte is 0:   the block's bytes
//!          otherwise:                      uncompressed length u32 | compressed bytes
//! compression: 1 LZ4, 2 Zstandard, 3 Zstandard with the table's dictionary
//! ```
//!
//! The checksum covers the block's file offset (u64), the payload and the compression byte, and is stored masked.
//! Including the offset detects misdirected reads and writes. A block is stored uncompressed if compression saves less
//! than an eighth, which would not be worth the cost of decompressing it.

use firn_io::checksum::{crc32c, crc32c_append, mask};
use firn_io::codec::get_u32;
use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};

use crate::base::error::{Error, Result};
use crate::base::options::Compression;
use crate::table::sstable::lz4;
use crate::table::sstable::zstandard::{self, Dictionary};

/// Bytes of the envelope after the payload.
pub(crate) const ENVELOPE_BYTES: usize = 5;
/// The compression byte of a block that needs its table's dictionary. **Stored on disk.**
pub(crate) const WITH_DICTIONARY: u8 = 3;
/// Maximum LZ4 expansion ratio: a length byte of 255 adds 255 bytes of output.
const MAX_LZ4_RATIO: u64 = 255;

/// A compressor that reuses its tables and buffers across calls.
pub(crate) struct Compressor {
    compression: Compression,
    table: CompressTable,
    out: Vec<u8>,
    zstd: zstandard::Encoder,
    has_dictionary: bool,
    /// Whether a block has been stored that needs the dictionary.
    used_dictionary: bool,
}

impl Compressor {
    /// Fails if this build does not support the compression.
    pub(crate) fn new(compression: Compression) -> Result<Self> {
        check_supported(compression)?;
        Ok(Self {
            compression,
            table: CompressTable::default(),
            out: Vec::new(),
            zstd: zstandard::Encoder::default(),
            has_dictionary: false,
            used_dictionary: false,
        })
    }

    /// Makes [`store`](Self::store) use this Zstandard dictionary from now on.
    pub(crate) fn set_dictionary(&mut self, dictionary: &[u8]) {
        self.has_dictionary = self.zstd.set_dictionary(dictionary);
    }

    /// Whether a block has been stored that needs the dictionary.
    pub(crate) fn used_dictionary(&self) -> bool {
        self.used_dictionary
    }

    /// Compresses `bytes`. Returns `None` if compression is off or saves too little.
    pub(crate) fn compress(&mut self, bytes: &[u8]) -> Option<(Compression, &[u8])> {
        let max_len = bytes.len() - bytes.len() / 8;
        let len = match self.compression {
            Compression::None => return None,
            Compression::Lz4 => {
                let max_output_len = get_maximum_output_size(bytes.len());
                if self.out.len() < max_output_len {
                    self.out.resize(max_output_len, 0);
                }
                compress_into_with_table(bytes, &mut self.out, &mut self.table).ok()?
            }
            Compression::Zstd => self.zstd.compress(bytes, &mut self.out)?,
        };
        (len + 4 < max_len).then_some((self.compression, &self.out[..len]))
    }

    /// Appends the stored form of `bytes` to `out` and returns its length. `offset` is the block's file offset.
    pub(crate) fn store(&mut self, bytes: &[u8], offset: u64, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        let compression = match self.compress(bytes) {
            Some((compression, compressed)) => {
                // A block is shorter than 4 GiB: see `block::MAX_BLOCK_BYTES`.
                out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
                out.extend_from_slice(compressed);
                compression
            }
            None => {
                out.extend_from_slice(bytes);
                Compression::None
            }
        };
        if compression == Compression::Zstd && self.has_dictionary {
            self.used_dictionary = true;
            return seal(out, start, WITH_DICTIONARY, offset);
        }
        seal(out, start, compression as u8, offset)
    }
}

/// Checks that this build supports the compression.
pub(crate) fn check_supported(compression: Compression) -> Result<()> {
    if compression == Compression::Zstd && !zstandard::IS_SUPPORTED {
        let detail = "zstd compression, which this build does not support";
        return Err(Error::UnsupportedFormat(detail.into()));
    }
    Ok(())
}

/// Returns the envelope bytes that follow an uncompressed block stored at `offset`.
pub(crate) fn seal_raw(bytes: &[u8], offset: u64) -> [u8; ENVELOPE_BYTES] {
    let compression = Compression::None as u8;
    let crc = mask(crc32c_append(
        crc32c_append(crc32c(&offset.to_le_bytes()), bytes),
        &[compression],
    ));
    let [a, b, c, d] = crc.to_le_bytes();
    [compression, a, b, c, d]
}

fn seal(out: &mut Vec<u8>, start: usize, compression: u8, offset: u64) -> usize {
    out.push(compression);
    let crc = checksum(&out[start..], offset);
    out.extend_from_slice(&crc.to_le_bytes());
    out.len() - start
}

/// The masked checksum of `bytes` stored at file offset `offset`.
#[inline]
pub(crate) fn checksum(bytes: &[u8], offset: u64) -> u32 {
    mask(crc32c_append(crc32c(&offset.to_le_bytes()), bytes))
}

/// Why stored bytes cannot be used.
#[derive(Debug)]
pub(crate) enum BlockError {
    Corrupt(&'static str),
    #[cfg_attr(
        feature = "zstd",
        allow(dead_code, reason = "this build supports every compression type")
    )]
    Unsupported(&'static str),
}

/// Checks a stored block that was read from `offset`; returns its payload and compression byte.
pub(crate) fn open(stored: &[u8], offset: u64) -> std::result::Result<(&[u8], u8), BlockError> {
    let (checked, crc) = stored
        .split_last_chunk::<4>()
        .ok_or(BlockError::Corrupt("the block is too short"))?;
    if u32::from_le_bytes(*crc) != checksum(checked, offset) {
        return Err(BlockError::Corrupt("checksum mismatch"));
    }
    let (&compression, payload) = checked
        .split_last()
        .ok_or(BlockError::Corrupt("the block is too short"))?;
    Ok((payload, compression))
}

/// Returns a payload's uncompressed length. Fails if it exceeds `max_bytes`.
pub(crate) fn uncompressed_len(
    payload: &[u8],
    compression: u8,
    max_bytes: usize,
) -> std::result::Result<usize, BlockError> {
    let len = if compression == Compression::None as u8 {
        payload.len()
    } else {
        let len =
            get_u32(payload, 0).ok_or(BlockError::Corrupt("the compressed block is too short"))?;
        check_len(payload.len() - 4, compression, len as usize)?;
        len as usize
    };
    if len > max_bytes {
        return Err(BlockError::Corrupt(TOO_LARGE));
    }
    Ok(len)
}

/// Decompresses a payload to `out`, which has exactly its [`uncompressed_len`].
#[inline]
pub(crate) fn decode_payload_into(
    payload: &[u8],
    compression: u8,
    dictionary: Option<&Dictionary>,
    out: &mut [u8],
) -> std::result::Result<(), BlockError> {
    if compression == Compression::None as u8 {
        out.copy_from_slice(payload);
        return Ok(());
    }
    let compressed = payload.get(4..).ok_or(BlockError::Corrupt(UNREADABLE))?;
    decompress_into(compressed, compression, dictionary, out)
}

/// Decompresses a payload, replacing the contents of `out`. Fails if the result would exceed `max_bytes`.
pub(crate) fn decode_payload(
    payload: &[u8],
    compression: u8,
    max_bytes: usize,
    out: &mut Vec<u8>,
) -> std::result::Result<(), BlockError> {
    out.clear();
    out.resize(uncompressed_len(payload, compression, max_bytes)?, 0);
    decode_payload_into(payload, compression, None, out)
}

/// Decompresses a payload incrementally, if its compression type supports that.
pub(crate) struct PartialDecoder<'a>(State<'a>);

enum State<'a> {
    Whole(&'a [u8]),
    Lz4 {
        compressed: &'a [u8],
        out: &'a mut [u8],
        reached: lz4::Progress,
    },
}

impl<'a> PartialDecoder<'a> {
    /// `out` has exactly the payload's [`uncompressed_len`].
    #[inline]
    pub(crate) fn new(
        payload: &'a [u8],
        compression: u8,
        out: &'a mut [u8],
    ) -> std::result::Result<Self, BlockError> {
        Ok(Self(if compression == Compression::None as u8 {
            State::Whole(payload)
        } else if compression == Compression::Lz4 as u8 {
            State::Lz4 {
                compressed: payload.get(4..).ok_or(BlockError::Corrupt(UNREADABLE))?,
                out,
                reached: lz4::Progress::default(),
            }
        } else {
            decode_payload_into(payload, compression, None, out)?;
            State::Whole(out)
        }))
    }

    /// Returns at least the first `len` uncompressed bytes.
    pub(crate) fn at_least(&mut self, len: usize) -> std::result::Result<&[u8], BlockError> {
        let bytes = match &mut self.0 {
            State::Whole(bytes) => *bytes,
            State::Lz4 {
                compressed,
                out,
                reached,
            } => {
                *reached = lz4::decompress_until(compressed, out, *reached, len)
                    .ok_or(BlockError::Corrupt(UNREADABLE))?;
                &out[..reached.end]
            }
        };
        if bytes.len() < len {
            return Err(BlockError::Corrupt(UNREADABLE));
        }
        Ok(bytes)
    }

    /// Returns the bytes decompressed so far.
    #[inline]
    pub(crate) fn into_bytes(self) -> &'a [u8] {
        match self.0 {
            State::Whole(bytes) => bytes,
            State::Lz4 { out, reached, .. } => &out[..reached.end],
        }
    }
}

const UNREADABLE: &str = "the compressed block cannot be decompressed";
const TOO_LARGE: &str = "the block exceeds the maximum size";

/// Rejects an uncompressed length that is impossible for this input size, before memory is allocated for it.
fn check_len(
    compressed: usize,
    compression: u8,
    len: usize,
) -> std::result::Result<(), BlockError> {
    if compression == Compression::Lz4 as u8 {
        if len as u64 > (compressed as u64).saturating_mul(MAX_LZ4_RATIO) + 64 {
            return Err(BlockError::Corrupt(UNREADABLE));
        }
    } else if compression != Compression::Zstd as u8 && compression != WITH_DICTIONARY {
        return Err(BlockError::Corrupt("unknown compression type"));
    }
    Ok(())
}

/// Decompresses bytes of known uncompressed length `len`, replacing the contents of `out`.
pub(crate) fn decompress(
    compressed: &[u8],
    compression: u8,
    len: usize,
    max_bytes: usize,
    out: &mut Vec<u8>,
) -> std::result::Result<(), BlockError> {
    if len > max_bytes {
        return Err(BlockError::Corrupt(TOO_LARGE));
    }
    check_len(compressed.len(), compression, len)?;
    out.clear();
    out.resize(len, 0);
    decompress_into(compressed, compression, None, out)
}

#[inline]
fn decompress_into(
    compressed: &[u8],
    compression: u8,
    dictionary: Option<&Dictionary>,
    out: &mut [u8],
) -> std::result::Result<(), BlockError> {
    let written = if compression == Compression::Lz4 as u8 {
        lz4::decompress(compressed, out)
    } else if compression == Compression::Zstd as u8 {
        zstandard::decompress(compressed, None, out)?
    } else if compression == WITH_DICTIONARY {
        let missing = BlockError::Corrupt("the block needs a dictionary that cannot be read");
        zstandard::decompress(compressed, Some(dictionary.ok_or(missing)?), out)?
    } else {
        None
    };
    if written == Some(out.len()) {
        Ok(())
    } else {
        Err(BlockError::Corrupt(UNREADABLE))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX: usize = 1 << 20;

    fn read(stored: &[u8], offset: u64) -> std::result::Result<Vec<u8>, BlockError> {
        let (payload, compression) = open(stored, offset)?;
        let mut out = Vec::new();
        decode_payload(payload, compression, MAX, &mut out)?;
        Ok(out)
    }

    #[test]
    fn golden_bytes() {
        let mut out = b"abc".to_vec();
        out.extend_from_slice(&seal_raw(b"abc", 0));
        let crc = mask(crc32c(b"\0\0\0\0\0\0\0\0abc\0"));
        assert_eq!(out, [&b"abc\0"[..], &crc.to_le_bytes()].concat());
        assert_eq!(out, [b'a', b'b', b'c', 0, out[4], out[5], out[6], out[7]]);
    }

    #[test]
    fn poorly_compressible_blocks_are_stored_raw() {
        let zeros = vec![0; 4096];
        let noise: Vec<u8> = (0..4096_u64)
            .map(|i| firn_io::checksum::xxh3_64(&i.to_le_bytes()) as u8)
            .collect();
        for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
            let Ok(mut compressor) = Compressor::new(compression) else {
                continue;
            };
            for bytes in [&zeros, &noise, &Vec::new()] {
                let mut out = b"before".to_vec();
                let len = compressor.store(bytes, 77, &mut out);
                let stored = &out[6..];
                assert_eq!(stored.len(), len);
                assert_eq!(&read(stored, 77).unwrap(), bytes);
                let worth = bytes == &zeros && compression != Compression::None;
                assert_eq!(stored[len - 5], if worth { compression as u8 } else { 0 });
                assert!(worth == (len < bytes.len()));
                // A block read from the wrong offset is rejected.
                assert!(matches!(read(stored, 78), Err(BlockError::Corrupt(_))));
            }
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(bytes: Vec<u8>, compression in 0_u8..4, len in 0_usize..3000) {
            let mut out = Vec::new();
            let _ = open(&bytes, 5);
            let _ = decode_payload(&bytes, compression, MAX, &mut out);
            let _ = decompress(&bytes, compression, len, MAX, &mut out);
            prop_assert!(out.len() <= MAX);
        }
    }
}
