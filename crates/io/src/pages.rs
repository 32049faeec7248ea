#![allow(
    unsafe_code,
    reason = "system calls that the standard library does not offer"
)]
//! Memory mapped directly from the operating system and unmapped on drop.
//!
//! The global allocator often retains freed memory because of fragmentation, especially when one thread allocates
//! megabyte blocks and another frees them. [`Pages`] is for large, long-lived memory that is freed all at once, such as
//! a memtable's, so that the resident size of the process follows its actual usage.
//!
//! On Linux the pages are prefaulted, which is much cheaper than faulting them in one by one. On platforms without
//! `mmap`, and under Miri for speed, the memory comes from the global allocator.

use std::fmt;
use std::ptr::NonNull;

/// The smallest page size: lengths are rounded up to it, and start addresses are aligned to it. A kernel with larger
/// pages rounds further, both when it maps and when it unmaps.
pub const PAGE_BYTES: usize = 4096;

/// An exclusively owned block of zero-initialized memory.
pub struct Pages {
    start: NonNull<u8>,
    len: usize,
}

// SAFETY: the memory is not tied to a thread, and this value is its only owner.
unsafe impl Send for Pages {}
// SAFETY: a shared `Pages` exposes only an address and a length, which never change.
unsafe impl Sync for Pages {}

impl Pages {
    /// Allocates at least `len` bytes. Returns `None` if memory is exhausted, or `len` is 0 or exceeds `isize::MAX`.
    pub fn new(len: usize) -> Option<Self> {
        let len = len.checked_next_multiple_of(PAGE_BYTES)?;
        if len == 0 || len > isize::MAX as usize {
            return None;
        }
        Some(Self {
            start: sys::map(len)?,
            len,
        })
    }

    /// The start address. It is aligned to [`PAGE_BYTES`] and valid for reads and writes of [`len`](Self::len) bytes
    /// until the value is dropped.
    pub fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// The length in bytes, a multiple of [`PAGE_BYTES`].
    pub fn len(&self) -> usize {
        self.len
    }

    /// Always `false`: there is at least one page.
    pub fn is_empty(&self) -> bool {
        false
    }
}

/// Asks the C allocator to return free memory to the OS. Useful after large jobs whose buffers were interleaved with
/// long-lived small allocations. Does nothing without glibc's `malloc_trim`.
pub fn trim_allocator() {
    sys::trim_allocator();
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: `start` came from `map` with this length and is released exactly once.
        unsafe { sys::unmap(self.start, self.len) }
    }
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages")
            .field("len", &self.len)
            .finish_non_exhaustive()
    }
}

#[cfg(all(unix, not(miri)))]
mod sys {
    use std::ptr::{self, NonNull};

    /// Maps `len` zeroed bytes. `len` must not be 0.
    pub(super) fn map(len: usize) -> Option<NonNull<u8>> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANON;
        #[cfg(target_os = "linux")]
        let flags = flags | libc::MAP_POPULATE;
        // SAFETY: a new mapping at an address of the kernel's choice touches no existing memory.
        let start = unsafe { libc::mmap(ptr::null_mut(), len, access, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return None;
        }
        NonNull::new(start.cast())
    }

    pub(super) fn trim_allocator() {
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        // SAFETY: the call takes no pointers and locks the C allocator itself. It is harmless if the program uses
        // another allocator.
        unsafe {
            libc::malloc_trim(0);
        }
    }

    /// # Safety
    ///
    /// `start` must come from `map` for the same `len`, and nothing may use the memory any more.
    pub(super) unsafe fn unmap(start: NonNull<u8>, len: usize) {
        // SAFETY: guaranteed by the caller. `munmap` cannot fail, because this exact range was mapped.
        let _ = unsafe { libc::munmap(start.as_ptr().cast(), len) };
    }
}

#[cfg(not(all(unix, not(miri))))]
mod sys {
    use std::alloc::{Layout, alloc_zeroed, dealloc};
    use std::ptr::NonNull;

    use crate::pages::PAGE_BYTES;

    pub(super) fn trim_allocator() {}

    /// Allocates `len` zeroed bytes. `len` must not be 0.
    pub(super) fn map(len: usize) -> Option<NonNull<u8>> {
        let layout = Layout::from_size_align(len, PAGE_BYTES).ok()?;
        // SAFETY: `len` is not 0.
        NonNull::new(unsafe { alloc_zeroed(layout) })
    }

    /// # Safety
    ///
    /// `start` must come from `map` for the same `len`, and nothing may use the memory any more.
    pub(super) unsafe fn unmap(start: NonNull<u8>, len: usize) {
        if let Ok(layout) = Layout::from_size_align(len, PAGE_BYTES) {
            // SAFETY: guaranteed by the caller.
            unsafe { dealloc(start.as_ptr(), layout) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_zeros_and_can_be_written() {
        let pages = Pages::new(PAGE_BYTES + 1).unwrap();
        assert_eq!(pages.len(), 2 * PAGE_BYTES);
        assert_eq!(pages.start().addr().get() % PAGE_BYTES, 0);
        assert!(!pages.is_empty());
        // SAFETY: this test exclusively owns the `len` bytes at `start`.
        let bytes = unsafe { std::slice::from_raw_parts_mut(pages.start().as_ptr(), pages.len()) };
        assert!(bytes.iter().all(|&byte| byte == 0));
        bytes.fill(7);
        // SAFETY: the offset is within the two pages that this test owns.
        assert_eq!(unsafe { *pages.start().as_ptr().add(PAGE_BYTES) }, 7);
    }

    #[test]
    fn invalid_requests_are_refused() {
        assert!(Pages::new(0).is_none());
        assert!(Pages::new(usize::MAX).is_none());
        assert!(Pages::new(isize::MAX as usize - PAGE_BYTES).is_none());
    }
}
