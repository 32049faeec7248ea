//! [`futures_core::Stream`] adapters for scans and watches.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;

use crate::error::Result;
use crate::scan::{Scan, ScanEntry};
use crate::watch::{TypedEvent, Watch, WatchEvent};

type Next<S, T> = Pin<Box<dyn Future<Output = (S, Option<Result<T>>)> + Send>>;

/// The stream returned by [`Scan::into_stream`] and [`Watch::into_stream`].
pub struct Items<S, T> {
    source: Option<S>,
    next: Option<Next<S, T>>,
    fetch_next: fn(S) -> Next<S, T>,
}

impl<S, T> std::fmt::Debug for Items<S, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Items").finish_non_exhaustive()
    }
}

impl<S: Unpin, T> Stream for Items<S, T> {
    type Item = Result<T>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<T>>> {
        let this = &mut *self;
        if this.next.is_none() {
            this.next = this.source.take().map(this.fetch_next);
        }
        let Some(next) = &mut this.next else {
            return Poll::Ready(None);
        };
        let Poll::Ready((source, item)) = next.as_mut().poll(cx) else {
            return Poll::Pending;
        };
        this.next = None;
        this.source = Some(source);
        Poll::Ready(item)
    }
}

impl Items<Scan, ScanEntry> {
    /// Returns [`Scan::watch_token`], once the stream has yielded an item or has ended, and while it awaits no other.
    pub fn watch_token(&self) -> Option<&str> {
        self.source.as_ref()?.watch_token()
    }
}

impl Scan {
    /// Converts the scan into a stream. Polling after an error calls [`Scan::next`] again.
    pub fn into_stream(self) -> Items<Scan, ScanEntry> {
        Items {
            source: Some(self),
            next: None,
            fetch_next: |mut scan| {
                Box::pin(async move {
                    let item = scan.next().await.transpose();
                    (scan, item)
                })
            },
        }
    }
}

impl Watch {
    /// Converts the watch into an endless stream. Polling after an error resumes at the same position, which helps only
    /// with transient errors.
    pub fn into_stream(self) -> Items<Watch, WatchEvent> {
        Items {
            source: Some(self),
            next: None,
            fetch_next: |mut watch| {
                Box::pin(async move {
                    let item = watch.next().await;
                    (watch, Some(item))
                })
            },
        }
    }

    /// Like [`Watch::into_stream`], with the items of [`Watch::next_typed`].
    pub fn into_typed_stream(self) -> Items<Watch, TypedEvent> {
        Items {
            source: Some(self),
            next: None,
            fetch_next: |mut watch| {
                Box::pin(async move {
                    let item = watch.next_typed().await;
                    (watch, Some(item))
                })
            },
        }
    }
}
