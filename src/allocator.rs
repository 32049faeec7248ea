//! Allocator setup: the C library's allocator with a few tuning parameters, or jemalloc behind a feature.
//!
//! **The problem.** glibc maps new pages for each large buffer, and returns them when it is freed. The kernel then
//! faults in and clears every page, which is most of the cost of a large reply. Left alone, glibc learns to keep such
//! buffers, but up to 64 MiB in each of its *arenas*, of which every thread may get one. That defeats the budget.
//!
//! So the thresholds are fixed. A server sets them by its budget: with 512 MiB and two CPUs, each of 8 arenas may keep
//! 16 MiB of free memory, and reuses buffers of up to 8 MiB.
#![allow(
    unsafe_code,
    reason = "the C library's allocator can only be tuned through FFI"
)]

use std::num::NonZero;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// An arena may always keep this much free memory, and never more than the most that glibc allows.
const MIN_KEPT_BYTES: u64 = 512 << 10;
const MAX_KEPT_BYTES: u64 = 64 << 20;
/// All arenas of a server together may keep the setting `memory` divided by this.
const KEPT_DIVISOR: u64 = 4;
/// Enough for the threads that run at the same time. Those that wait for the disk share them.
const ARENAS_PER_CPU: u64 = 4;

/// Makes the allocator return nearly all freed memory to the OS.
pub(crate) fn tune() {
    keep_in_each_arena(MIN_KEPT_BYTES, None);
}

/// Lets a server with this much `memory` reuse its large buffers. Call it before the server starts its threads.
pub(crate) fn tune_for_server(memory_bytes: u64) {
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    let arenas = cpus as u64 * ARENAS_PER_CPU;
    let kept_bytes = memory_bytes / KEPT_DIVISOR / arenas;
    keep_in_each_arena(
        kept_bytes.clamp(MIN_KEPT_BYTES, MAX_KEPT_BYTES),
        Some(arenas),
    );
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn keep_in_each_arena(bytes: u64, arenas: Option<u64>) {
    let set = |parameter, value: u64| {
        // SAFETY: `mallopt` only sets a parameter of the allocator, under the allocator's lock.
        unsafe { libc::mallopt(parameter, value as libc::c_int) };
    };
    set(libc::M_TRIM_THRESHOLD, bytes);
    // A request often has two large buffers, such as a value and its reply.
    set(libc::M_MMAP_THRESHOLD, bytes / 2);
    if let Some(arenas) = arenas {
        set(libc::M_ARENA_MAX, arenas);
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn keep_in_each_arena(_: u64, _: Option<u64>) {}
