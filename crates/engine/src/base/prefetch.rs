//! CPU prefetch hints. Each cache line costs one instruction, which never waits for memory. No-ops except on x86-64.
#![allow(unsafe_code, reason = "there is no safe prefetch")]

/// Prefetches every `step`th cache line among the first eight of `value`.
#[inline]
pub(crate) fn prefetch_lines<T>(value: &T, step: usize) {
    let at = std::ptr::from_ref(value).cast::<u8>();
    for line in (0..size_of::<T>().div_ceil(64).min(8)).step_by(step) {
        prefetch(at.wrapping_add(64 * line));
    }
}

/// Prefetches the cache lines of `len` bytes starting at `at`. The address need not be valid.
#[inline]
pub(crate) fn prefetch_span(at: *const u8, len: usize) {
    let before = at.addr() % 64;
    for offset in (0..before + len).step_by(64) {
        prefetch(at.wrapping_sub(before).wrapping_add(offset));
    }
}

#[inline]
fn prefetch(at: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch has no observable effect and cannot fault, whatever the address. Miri does not support
        // prefetch, so it is compiled out there.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(at.cast()) };
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = at;
}
