//! Allocator setup: the C library's allocator with one tuning parameter, or jemalloc behind a feature.
#![allow(
    unsafe_code,
    reason = "the C library's allocator can only be tuned through FFI"
)]

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Makes the allocator return freed memory to the OS. Must be called before any thread starts.
///
/// By default, glibc raises its mmap threshold whenever a mapped block is freed. Memtable blocks then land on the heap
/// between small allocations and stay resident after the memtable is freed, which defeats the memory budget. A fixed
/// threshold prevents this. Importing 2 GiB of files with a budget of 128 MiB used 182 MiB without it and 106 MiB with
/// it, at the same speed.
pub(crate) fn tune() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(feature = "jemalloc")))]
    {
        const MMAP_THRESHOLD_BYTES: libc::c_int = 256 << 10;
        // SAFETY: `mallopt` only sets an allocator parameter, and no other thread exists yet.
        unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) };
    }
}
