//! Renders the next chunk of a streamed range, while the connection sends the one before.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use firn_common::tasks;
use firn_service::error::{Error, Result};
use firn_service::request::scan::{RangeScan, Sink};
use tokio::task::JoinHandle;

use crate::http::request::Request;

/// A scan and the result of rendering its latest chunk, or an error if the scan was lost.
pub(crate) type RenderedChunk<S> = Result<(Box<RangeScan<S>>, Result<()>)>;

/// A chunk that is being rendered. Dropping it stops the scan.
#[derive(Debug)]
pub(crate) enum Filling<S> {
    Ready(Option<Box<RenderedChunk<S>>>),
    Task(JoinHandle<RenderedChunk<S>>),
}

impl<S: Sink> Filling<S> {
    /// Starts to render the next chunk: inline if possible, and otherwise in the work queue. In that case the time
    /// counts as processing time of `request`.
    pub(crate) fn start(
        mut scan: Box<RangeScan<S>>,
        chunk_bytes: usize,
        request: Option<&Arc<Request>>,
    ) -> Self {
        if let Some(outcome) = scan.try_fill(chunk_bytes) {
            return Self::Ready(Some(Box::new(Ok((scan, outcome)))));
        }
        let request = request.cloned();
        Self::Task(tasks::spawn(async move {
            let filling = scan.fill_async(chunk_bytes);
            match request {
                Some(request) => request.time_processing(filling).await,
                None => filling.await,
            }
        }))
    }
}

impl<S> Future for Filling<S> {
    type Output = RenderedChunk<S>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let rendered = match self.get_mut() {
            Self::Ready(rendered) => Poll::Ready(rendered.take().map(|rendered| *rendered)),
            Self::Task(task) => Pin::new(task).poll(cx).map(Result::ok),
        };
        // If the task was cancelled while it is still awaited, the runtime must be shutting down.
        rendered.map(|rendered| rendered.unwrap_or_else(|| Err(Error::shutting_down())))
    }
}

impl<S> Drop for Filling<S> {
    fn drop(&mut self) {
        if let Self::Task(task) = self {
            task.abort();
        }
    }
}
