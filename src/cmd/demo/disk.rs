//! Checks of the file system that a demo writes to.

use std::path::Path;

use firn_io::fs::Fs;
use firn_io::fs::os::OsFs;

use crate::exit::{Failure, Result};
use crate::output::note;
use crate::{host, text};

/// Fails unless there is room for `bytes` of data, and as much again for logs and compactions.
pub(super) fn require_space(dir: &Path, bytes: u64) -> Result<()> {
    let needed = bytes.saturating_mul(2);
    match OsFs::new().space(dir) {
        Ok(space) if space.available < needed => Err(Failure::usage(format!(
            "the demo needs {}, but only {} are free: lower --size, or set TMPDIR to a larger disk",
            text::size(needed),
            text::size(space.available)
        ))),
        _ => Ok(()),
    }
}

/// Whether files in `dir` can be dropped from the page cache. macOS and tmpfs keep them, without an error.
pub(super) fn can_evict(dir: &Path) -> bool {
    cfg!(target_os = "linux") && !is_in_memory(dir)
}

fn is_in_memory(dir: &Path) -> bool {
    let mounts = host::read_kernel_file("/proc/self/mounts").unwrap_or_default();
    let resolved = OsFs::new().resolve(dir);
    resolved.is_ok_and(|dir| file_system_of(&dir, &mounts) == Some("tmpfs"))
}

pub(super) fn warn_if_in_memory(dir: &Path) {
    if is_in_memory(dir) {
        note(format_args!(
            "the files are in memory (tmpfs), so these figures say nothing about a disk: try TMPDIR=/var/tmp"
        ));
    }
}

fn file_system_of<'a>(dir: &Path, mounts: &'a str) -> Option<&'a str> {
    let above = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let point = fields.nth(1)?;
        dir.starts_with(point)
            .then_some((point.len(), fields.next()?))
    });
    let (_, kind) = above.max_by_key(|(depth, _)| *depth)?;
    Some(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_memory_are_never_cold() {
        assert!(!can_evict("/dev/shm".as_ref()));
    }

    #[test]
    fn the_nearest_mount_counts() {
        let mounts = "none /scratch tmpfs rw 0 0\n/dev/sda / ext4 rw 0 0\n";
        assert_eq!(file_system_of("/scratch/a".as_ref(), mounts), Some("tmpfs"));
        assert_eq!(file_system_of("/scratchy".as_ref(), mounts), Some("ext4"));
    }
}
