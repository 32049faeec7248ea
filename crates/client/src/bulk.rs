//! The bulk writer, which makes one sequential producer fast.
//!
//! A loop that awaits each put pays a round trip and a sync for each. The writer collects the puts and deletes in
//! batches instead, and has several of them in flight while the producer fills the next (pipelining).
//!
//! # Invariants
//!
//! 1. A batch is not sent while an earlier one that has any of its keys is unfinished. For example, if batch 1 puts `a`
//!    and batch 2 deletes it, batch 2 waits for the reply to batch 1. So the writes of one key keep their order.
//! 2. The writer holds at most [`MAX_IN_FLIGHT`] batches, and the one that it is filling.
//! 3. Each write is either applied or reported as a [`BulkFailure`].

mod batch;
mod failure;
mod send;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::bulk::batch::{Batch, Offer};
pub use crate::bulk::failure::{BulkError, BulkFailure, WriteKind};
use crate::bulk::send::{MIN_LONE_VALUE_BYTES, Write, failures_of};
use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::key::AsKey;

const MAX_IN_FLIGHT: usize = 4;

pub(crate) type Callback = Box<dyn FnMut(BulkFailure) + Send>;

/// Collects puts and deletes, and sends them in batches. [`Client::bulk_writer`] creates it.
///
/// A write is certain only after [`flush`](Self::flush) or [`close`](Self::close). The writes of one key are applied
/// in order, except that one whose outcome is unknown may be applied late. Those of different keys have no order, and
/// are not atomic.
///
/// A writer that is dropped sends its remaining writes in the background, for as long as the runtime lives. Their
/// failures go to [`on_failure`](Self::on_failure), or else cause a warning on stderr.
#[must_use = "a bulk writer reports its last failures only if it is closed"]
pub struct BulkWriter {
    client: Client,
    hasher: RandomState,
    /// The oldest comes first. Only the last one can be open.
    batches: VecDeque<Batch>,
    in_flight: Arc<Semaphore>,
    /// The failures that the writer's next call will return.
    failures: Vec<BulkFailure>,
    on_failure: Option<Callback>,
    /// Whether this is the background writer that finishes the writes of a dropped one. If it is dropped too, the
    /// runtime is shutting down.
    is_in_background: bool,
}

impl std::fmt::Debug for BulkWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BulkWriter")
            .field("batches", &self.batches.len())
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a writer for many puts and deletes from one loop, in this client's namespace. It sends them in batches
    /// of 1,000 writes or 512 KiB, up to four at once. A batch that is not full is sent after a second.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let mut writer = client.bulk_writer();
    /// for number in 0..2_000 {
    ///     writer.put(format!("item/{number}"), "new").await?;
    /// }
    /// writer.delete("item/7").await?;
    /// writer.close().await?;
    /// assert_eq!(client.count(firn_client::ScanOptions::prefix("item/")).await?, 1_999);
    /// # Ok(()) });
    /// ```
    pub fn bulk_writer(&self) -> BulkWriter {
        BulkWriter {
            client: self.clone(),
            hasher: RandomState::new(),
            batches: VecDeque::new(),
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            failures: Vec::new(),
            on_failure: None,
            is_in_background: false,
        }
    }
}

impl BulkWriter {
    /// Passes each failed write to `callback`, during a later call of the writer. Those calls then return no errors.
    pub fn on_failure(mut self, callback: impl FnMut(BulkFailure) + Send + 'static) -> Self {
        self.on_failure = Some(Box::new(callback));
        self
    }

    /// Adds a put. Waits only while the writer is full. If the future is dropped, the put may still be applied.
    ///
    /// # Errors
    /// Earlier writes have failed. This one was added all the same, and the writer remains usable.
    pub async fn put(&mut self, key: impl AsKey, value: impl Into<Bytes>) -> Result<(), BulkError> {
        self.add(Write::put(key.as_key(), value.into(), None)).await
    }

    /// Adds a put with a time to live, which counts from when its batch is written.
    ///
    /// # Errors
    /// Fails like [`BulkWriter::put`].
    pub async fn put_with_ttl(
        &mut self,
        key: impl AsKey,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<(), BulkError> {
        self.add(Write::put(key.as_key(), value.into(), Some(ttl)))
            .await
    }

    /// Adds a delete.
    ///
    /// # Errors
    /// Fails like [`BulkWriter::put`].
    pub async fn delete(&mut self, key: impl AsKey) -> Result<(), BulkError> {
        self.add(Write::delete(key.as_key())).await
    }

    /// Sends all writes, and waits until each is applied or has failed. Cancel safe.
    ///
    /// # Errors
    /// Lists the writes that have failed since the last error. The writer remains usable.
    pub async fn flush(&mut self) -> Result<(), BulkError> {
        self.finish_all().await;
        self.take_failures()
    }

    /// Flushes the writer, and ends it.
    ///
    /// # Errors
    /// Fails like [`BulkWriter::flush`].
    pub async fn close(mut self) -> Result<(), BulkError> {
        self.flush().await
    }

    async fn add(&mut self, write: Write) -> Result<(), BulkError> {
        let key_hash = self.hasher.hash_one(&write.key);
        let is_large = write.value_bytes() >= MIN_LONE_VALUE_BYTES;
        let offer = match self.batches.back() {
            Some(last) if !is_large => last.offer(write, key_hash),
            _ => Offer::Refused(write),
        };
        let has_sealed = is_large || matches!(offer, Offer::Filled);
        if let Offer::Refused(write) = offer {
            self.open_batch(write, key_hash).await;
        }
        if has_sealed {
            self.seal();
            // Yield to the sending task. On a single-threaded runtime, that task would otherwise not run until the
            // writer is full.
            tokio::task::yield_now().await;
        }
        while let Some(index) = self.batches.iter().position(|it| it.task.is_finished()) {
            self.finish_batch(index).await;
        }
        self.take_failures()
    }

    /// Waits until there is room for another batch, and opens it. Cancel safe.
    async fn open_batch(&mut self, write: Write, key_hash: u64) {
        self.seal();
        if self.batches.len() > MAX_IN_FLIGHT {
            self.finish_batch(0).await;
        }
        let in_flight = Arc::clone(&self.in_flight);
        let batch = Batch::open(
            &self.client,
            write,
            key_hash,
            self.batches.iter(),
            in_flight,
        );
        self.batches.push_back(batch);
    }

    fn seal(&self) {
        if let Some(last) = self.batches.back() {
            last.seal();
        }
    }

    /// Cancel safe.
    async fn finish_all(&mut self) {
        self.seal();
        while !self.batches.is_empty() {
            self.finish_batch(0).await;
        }
    }

    /// Waits for a batch, and reports its failures. Cancel safe.
    async fn finish_batch(&mut self, index: usize) {
        let batch = &mut self.batches[index];
        let outcome = (&mut batch.task).await;
        let failures = outcome.unwrap_or_else(|_| failures_without_runtime(batch));
        self.batches.remove(index);
        self.report(failures);
    }

    fn report(&mut self, failures: Vec<BulkFailure>) {
        match &mut self.on_failure {
            Some(callback) => failures.into_iter().for_each(callback),
            None => self.failures.extend(failures),
        }
    }

    fn take_failures(&mut self) -> Result<(), BulkError> {
        if self.failures.is_empty() {
            return Ok(());
        }
        Err(BulkError {
            failures: std::mem::take(&mut self.failures),
        })
    }
}

fn failures_without_runtime(batch: &Batch) -> Vec<BulkFailure> {
    let detail = "the bulk writer has no runtime that could finish its writes";
    failures_of(batch.seal(), &Error::new(ErrorKind::Unknown, detail))
}

impl Drop for BulkWriter {
    fn drop(&mut self) {
        self.seal();
        if !self.batches.is_empty()
            && !self.is_in_background
            && let Ok(runtime) = Handle::try_current()
        {
            let mut successor = self.client.bulk_writer();
            std::mem::swap(self, &mut successor);
            successor.is_in_background = true;
            runtime.spawn(async move { successor.finish_all().await });
            return;
        }
        while let Some(mut batch) = self.batches.pop_front() {
            let outcome = Pin::new(&mut batch.task).poll(&mut Context::from_waker(Waker::noop()));
            match outcome {
                Poll::Ready(Ok(failures)) => self.report(failures),
                _ => self.report(failures_without_runtime(&batch)),
            }
        }
        if let Err(error) = self.take_failures() {
            error.warn();
        }
    }
}
