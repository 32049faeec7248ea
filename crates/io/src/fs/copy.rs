//! Copies files, by hard link where possible.

use std::path::Path;

use crate::error::Result;
use crate::fs::{Fs, OpenMode};

/// Hard-links a file, or copies it if linking fails (no hard link support, too many links). A copy's data is durable on
/// return. In both cases the caller must sync the directory.
///
/// # Errors
/// Both linking and copying failed. A partial copy is removed.
pub fn link_or_copy(fs: &dyn Fs, from: &Path, to: &Path) -> Result<()> {
    match fs.hard_link(from, to) {
        Ok(()) => Ok(()),
        Err(_) => copy((fs, from), (fs, to)),
    }
}

/// Copies a file to a new path, possibly on another file system. The data is durable on return, but the name is not.
///
/// # Errors
/// An I/O error, after which the partial copy is removed. An existing target is an error too, because it could be a
/// hard link to the source.
pub fn copy(from: (&dyn Fs, &Path), to: (&dyn Fs, &Path)) -> Result<()> {
    let source = from.0.open(from.1, OpenMode::Read)?;
    let target = to.0.open(to.1, OpenMode::CreateNew)?;
    let fill = || {
        let mut buffer = vec![0; 1 << 20];
        let mut offset = 0;
        loop {
            let read = source.read_at(&mut buffer, offset)?;
            if read == 0 {
                return target.sync_data();
            }
            target.write_at(&buffer[..read], offset)?;
            offset += read as u64;
        }
    };
    let filled = fill();
    if filled.is_err() {
        // Report the copy's error, not that of the cleanup.
        let _ = to.0.remove_file(to.1);
    }
    filled
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::sync::Arc;

    use super::*;
    use crate::fs::fault::{Fault, FaultFs, OpKind, Rule};
    use crate::fs::mem::{CrashMode, MemFs};

    #[test]
    fn a_file_is_copied_if_hard_links_are_unsupported() {
        let disk = MemFs::new();
        let bytes: Vec<u8> = (0..3 << 20).map(|at: u32| (at / 7) as u8).collect();
        disk.write_file("/old", &bytes).unwrap();
        let fs = FaultFs::new(Arc::new(disk.clone()), 1);
        fs.add_rule(Rule::new(Fault::Error(ErrorKind::Unsupported)).on(OpKind::Link));
        link_or_copy(&fs, Path::new("/old"), Path::new("/new")).unwrap();
        fs.sync_dir(Path::new("/")).unwrap();
        let left = disk.crash(1, CrashMode::DropUnsynced);
        assert_eq!(left.read_file("/new").unwrap(), bytes);
        let error = link_or_copy(&fs, Path::new("/old"), Path::new("/new")).unwrap_err();
        assert_eq!(error.source.kind(), ErrorKind::AlreadyExists);
        assert_eq!(disk.read_file("/new").unwrap(), bytes);
        fs.add_rule(Rule::new(Fault::NoSpace).on(OpKind::Write).skip(1));
        let error = link_or_copy(&fs, Path::new("/old"), Path::new("/third")).unwrap_err();
        assert!(error.is_out_of_space(), "{error}");
        assert!(!disk.exists(Path::new("/third")).unwrap());
    }
}
