//! The blocking bulk writer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Runtime;

use crate::blocking::Client;
use crate::bulk::{BulkError, BulkFailure, Callback};
use crate::key::AsKey;

impl Client {
    /// Blocking version of [`crate::Client::bulk_writer`]. The client's own thread sends the batches while the caller
    /// fills the next one.
    ///
    /// ```
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// let mut writer = client.bulk_writer().on_failure(|failure| eprintln!("{failure}"));
    /// for number in 0..2_000 {
    ///     writer.put(format!("item/{number}"), "new")?;
    /// }
    /// writer.close()?;
    /// assert_eq!(client.count(firn_client::ScanOptions::prefix("item/"))?, 2_000);
    /// # Ok(()) });
    /// ```
    pub fn bulk_writer(&self) -> BulkWriter {
        BulkWriter {
            inner: self.inner.bulk_writer(),
            on_failure: None,
            runtime: Arc::clone(&self.runtime),
        }
    }
}

/// Blocking version of [`crate::BulkWriter`]. Dropping it flushes it. Failures then go to
/// [`on_failure`](Self::on_failure), or else cause a warning on stderr.
#[must_use = "a bulk writer reports its last failures only if it is closed"]
pub struct BulkWriter {
    inner: crate::BulkWriter,
    /// The failure callback. It is kept here and not in `inner`, which would call it inside the runtime, where a
    /// callback that uses a blocking client would panic.
    on_failure: Option<Callback>,
    runtime: Arc<Runtime>,
}

impl std::fmt::Debug for BulkWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl BulkWriter {
    /// Like [`crate::BulkWriter::on_failure`].
    pub fn on_failure(mut self, callback: impl FnMut(BulkFailure) + Send + 'static) -> Self {
        self.on_failure = Some(Box::new(callback));
        self
    }

    /// Like [`crate::BulkWriter::put`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn put(&mut self, key: impl AsKey, value: impl Into<Bytes>) -> Result<(), BulkError> {
        let outcome = self.runtime.block_on(self.inner.put(key, value));
        self.report(outcome)
    }

    /// Like [`crate::BulkWriter::put_with_ttl`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn put_with_ttl(
        &mut self,
        key: impl AsKey,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<(), BulkError> {
        let outcome = self
            .runtime
            .block_on(self.inner.put_with_ttl(key, value, ttl));
        self.report(outcome)
    }

    /// Like [`crate::BulkWriter::delete`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn delete(&mut self, key: impl AsKey) -> Result<(), BulkError> {
        let outcome = self.runtime.block_on(self.inner.delete(key));
        self.report(outcome)
    }

    /// Like [`crate::BulkWriter::flush`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn flush(&mut self) -> Result<(), BulkError> {
        let outcome = self.runtime.block_on(self.inner.flush());
        self.report(outcome)
    }

    /// Like [`crate::BulkWriter::close`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn close(mut self) -> Result<(), BulkError> {
        self.flush()
    }

    /// Passes the failures to the callback, if there is one.
    fn report(&mut self, outcome: Result<(), BulkError>) -> Result<(), BulkError> {
        let Some(callback) = &mut self.on_failure else {
            return outcome;
        };
        if let Err(error) = outcome {
            error.failures.into_iter().for_each(callback);
        }
        Ok(())
    }
}

impl Drop for BulkWriter {
    fn drop(&mut self) {
        if let Err(error) = self.flush() {
            error.warn();
        }
    }
}
