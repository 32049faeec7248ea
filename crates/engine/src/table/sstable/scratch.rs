//! Reusable buffers for reading and decoding one block.
//!
//! Every thread keeps small buffers. A server has many threads that read, so the large ones are shared: a new one would
//! have to be zeroed for each read, which takes a tenth of its time.

use std::cell::RefCell;

use parking_lot::Mutex;

use crate::table::sstable::block::BlockBuf;

/// The largest buffer that a thread keeps.
const MAX_LOCAL_BYTES: usize = 64 << 10;
/// The largest buffer that is kept at all, and how many pairs of them.
const MAX_SHARED_BYTES: usize = 1 << 20;
const MAX_SHARED: usize = 4;
/// A block of this stored size is likely to need a shared buffer.
const LARGE_BLOCK_BYTES: usize = 16 << 10;

static SHARED: Mutex<Vec<Scratch>> = Mutex::new(Vec::new());

thread_local! {
    static LOCAL: RefCell<Scratch> = RefCell::default();
}

#[derive(Default)]
struct Scratch {
    stored: Vec<u8>,
    decoded: BlockBuf,
}

impl Scratch {
    fn largest_bytes(&self) -> usize {
        self.stored.len().max(self.decoded.memory_bytes())
    }

    #[cold]
    fn share(self) {
        if self.largest_bytes() > MAX_SHARED_BYTES {
            return;
        }
        let mut shared = SHARED.lock();
        if shared.len() < MAX_SHARED {
            shared.push(self);
        }
    }
}

/// Calls `f` with a buffer of `stored_bytes`, and one for the decoded block.
#[inline]
pub(super) fn with_buffers<T>(
    stored_bytes: usize,
    f: impl FnOnce(&mut [u8], &mut BlockBuf) -> T,
) -> T {
    LOCAL.with_borrow_mut(|scratch| {
        if stored_bytes >= LARGE_BLOCK_BYTES
            && let Some(shared) = SHARED.lock().pop()
        {
            *scratch = shared;
        }
        if scratch.stored.len() < stored_bytes {
            scratch.stored.resize(stored_bytes, 0);
        }
        let result = f(&mut scratch.stored[..stored_bytes], &mut scratch.decoded);
        if scratch.largest_bytes() > MAX_LOCAL_BYTES {
            std::mem::take(scratch).share();
        }
        result
    })
}
