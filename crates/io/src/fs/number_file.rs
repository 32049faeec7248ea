//! A file that holds one number.
//!
//! ```text
//! magic 8 bytes | version u32 (1) | number u64 | crc u32 (masked CRC-32C of the rest)
//! ```

use std::path::Path;

use crate::checksum;
use crate::codec::{Reader, put_u32, put_u64};
use crate::fs::Fs;
use crate::fs::owner::read_prefix;

const VERSION: u32 = 1;
/// The size of the file.
pub const BYTES: usize = 24;

/// The contents of the file.
pub fn encode(magic: &[u8; 8], number: u64) -> Vec<u8> {
    let mut out = magic.to_vec();
    put_u32(&mut out, VERSION);
    put_u64(&mut out, number);
    let crc = checksum::mask(checksum::crc32c(&out));
    put_u32(&mut out, crc);
    out
}

/// The number in the file. `None` if the file is missing, corrupt or from a newer build.
pub fn read(fs: &dyn Fs, path: &Path, magic: &[u8; 8]) -> Option<u64> {
    // Read more than the file has, so that a longer one is noticed.
    decode(&read_prefix(fs, path, BYTES + 1).ok()?, magic)
}

/// The number in the contents of such a file.
pub fn decode(bytes: &[u8], magic: &[u8; 8]) -> Option<u64> {
    let mut reader = Reader::new(bytes.strip_prefix(magic)?);
    let _version = reader.u32()?;
    let number = reader.u64()?;
    (bytes == encode(magic, number)).then_some(number)
}
