//! Tells a connection's task that one of its writes is waiting, so that it can look whether the client has left.
//!
//! **There is one way to cancel a request: drop its future.** That ends every wait and retry loop in it. A queue that
//! holds work for it skips that work, and a try that another node has is [withdrawn](crate::dedup).
//!
//! A connection does not read while its request runs, so it must be told when to look at its socket. Each entry point
//! of writes is wrapped in [`as_write`], which covers every wait below it.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;

use tokio::time::Instant;

thread_local! {
    /// Since when the oldest write has been waiting that the current poll has left pending.
    static WAITING_SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Whether the current poll has met a write that takes long because it is running.
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// Awaits a request that may write.
#[inline]
pub fn as_write<F: Future>(mut write: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let mut since = None;
    poll_fn(move |cx| {
        let polled = write.as_mut().poll(cx);
        if polled.is_pending() {
            let since = *since.get_or_insert_with(Instant::now);
            let oldest = WAITING_SINCE.get().map_or(since, |other| other.min(since));
            WAITING_SINCE.set(Some(oldest));
        }
        polled
    })
}

/// Awaits a part of a write that does not count as waiting.
pub fn as_running<F: Future>(mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        IS_RUNNING.set(true);
        work.as_mut().poll(cx)
    })
}

/// Calls `poll`. Also returns since when a write has been waiting, if it has left one pending.
#[inline]
pub fn observe<T>(poll: impl FnOnce() -> T) -> (T, Option<Instant>) {
    WAITING_SINCE.set(None);
    IS_RUNNING.set(false);
    let polled = poll();
    let since = if IS_RUNNING.get() {
        None
    } else {
        WAITING_SINCE.get()
    };
    (polled, since)
}
