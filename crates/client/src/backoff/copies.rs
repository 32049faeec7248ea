//! Tests with copies of this process. Like those that are restored from one snapshot, they all have the same ID.

#![allow(
    unsafe_code,
    reason = "the standard library neither forks, nor lets a process choose its ID"
)]

use std::io::{Read as _, Write as _, pipe};

use super::random_128;

/// Replaces the function of the C library in this test binary.
#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    1
}

fn random_of_a_copy() -> u128 {
    let (mut reader, mut writer) = pipe().unwrap();
    // SAFETY: the child only makes system calls. It takes no lock that another thread may have held.
    let child = unsafe { libc::fork() };
    assert!(child >= 0);
    if child == 0 {
        let written = writer.write_all(&random_128().to_le_bytes());
        // SAFETY: `_exit` has no preconditions.
        unsafe { libc::_exit(written.is_err().into()) };
    }
    drop(writer);
    let mut bytes = [0; size_of::<u128>()];
    reader.read_exact(&mut bytes).unwrap();
    // SAFETY: the pointer for the status may be null.
    unsafe { libc::waitpid(child, std::ptr::null_mut(), 0) };
    u128::from_le_bytes(bytes)
}

#[test]
fn copies_of_a_process_draw_different_numbers() {
    // This seeds any generator that the copies could inherit.
    random_128();
    assert_ne!(random_of_a_copy(), random_of_a_copy());
}
