//! Calls into the embedding program: event listeners, acknowledgements and wake-ups of watches.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs a callback and stops its panic, which the panic hook has already reported. The calling thread may be in the
/// middle of a flush or an fsync that other threads wait for, and may have more callbacks to run.
pub(crate) fn contain(callback: impl FnOnce()) {
    // A callback has no access to the engine's state, so it cannot leave that half changed.
    let _ = catch_unwind(AssertUnwindSafe(callback));
}
