//! Runs in its own process, because it replaces the library's `SIGBUS` handler.
#![cfg(target_os = "linux")]
#![allow(unsafe_code, reason = "signals")]

use firn_io::fs::os::OsFs;
use firn_io::fs::{Fs, OpenMode};

/// Without its handler the library must not read through mappings, because a failed read would kill the process.
#[test]
fn nothing_is_mapped_if_the_program_has_its_own_signal_handler() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a");
    let file = OsFs::new().open(&path, OpenMode::CreateNew).unwrap();
    file.write_at(&[7; 10_000], 0).unwrap();
    let map = file.map_to_read().unwrap();
    let mut buf = [0; 5000];
    map.check();
    assert!(map.read(&mut buf, 5000) && buf == [7; 5000]);
    // SAFETY: no other thread in this process uses the signal.
    unsafe { libc::signal(libc::SIGBUS, libc::SIG_DFL) };
    map.check();
    assert!(!map.read(&mut buf, 0));
    assert!(file.map_to_read().is_none());
}
