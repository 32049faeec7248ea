#![allow(
    unsafe_code,
    reason = "a system call that the standard library does not offer"
)]
//! OS scheduling priority of threads.

/// Lowers the calling thread's priority. On Linux this adds 10 to its nice value, which leaves it about a tenth of a
/// contended CPU. Does nothing on other platforms or if the call fails.
pub(crate) fn lower() {
    sys::lower();
}

#[cfg(all(target_os = "linux", not(miri)))]
mod sys {
    /// Increment of the nice value.
    const NICE_INCREMENT: libc::c_int = 10;
    /// The maximum nice value.
    const MAX_NICE: libc::c_int = 19;

    pub(super) fn lower() {
        // SAFETY: the calls take no pointers. On Linux, id 0 means the calling thread, not the whole process.
        unsafe {
            let nice = libc::getpriority(libc::PRIO_PROCESS, 0);
            let _ = libc::setpriority(libc::PRIO_PROCESS, 0, (nice + NICE_INCREMENT).min(MAX_NICE));
        }
    }
}

#[cfg(not(all(target_os = "linux", not(miri))))]
mod sys {
    pub(super) fn lower() {}
}
