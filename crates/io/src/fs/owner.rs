//! Distinguishes FirnDB's files from foreign ones by their first bytes. A name alone proves nothing.

use std::path::Path;

use crate::error::Result;
use crate::fs::{Fs, OpenMode};

/// The unit in which a power loss keeps or drops unsynced bytes.
const SECTOR_BYTES: usize = 512;

/// Reads the first `len` bytes of a file, or all of a shorter one.
///
/// # Errors
/// The file cannot be opened or read.
pub fn read_prefix(fs: &dyn Fs, path: &Path, len: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let read = fs.open(path, OpenMode::Read)?.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Whether a file starts with `magic`, or is what a crash leaves of such a file before its first sync: a part of
/// `magic`, possibly empty, followed only by zeros.
///
/// # Errors
/// The file cannot be opened or read.
pub fn has_magic_or_is_torn(fs: &dyn Fs, path: &Path, magic: &[u8]) -> Result<bool> {
    let bytes = read_prefix(fs, path, SECTOR_BYTES)?;
    let matching = bytes.iter().zip(magic).take_while(|(a, b)| a == b).count();
    Ok(matching == magic.len() || bytes[matching..].iter().all(|&byte| byte == 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::mem::MemFs;

    #[test]
    fn torn_files_are_distinguished_from_foreign_ones() {
        let disk = MemFs::new();
        for (bytes, is_ours) in [
            (&b"MAGIC and more"[..], true),
            (b"", true),
            (b"MA", true),
            (b"MA\0\0\0\0\0\0", true),
            (b"MAIL", false),
            (b"\0\0\0\0\0\0data", false),
        ] {
            disk.write_file("/file", bytes).unwrap();
            let found = has_magic_or_is_torn(&disk, Path::new("/file"), b"MAGIC");
            assert_eq!(found.unwrap(), is_ours, "{bytes:?}");
        }
    }
}
