//! Blocking transactions and locks.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Runtime;

use crate::batch::BatchResults;
use crate::blocking::Client;
use crate::client::Entry;
use crate::error::{Error, Result};
use crate::key::AsKey;
use crate::scan::{ScanEntry, ScanOptions};
use crate::transaction::Runs;

impl Client {
    /// Blocking version of [`crate::Client::transact`].
    ///
    /// ```
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// client.put("draft", "Hello")?;
    /// client.transact(|tx| {
    ///     if let Some(draft) = tx.get("draft")? {
    ///         tx.put("published", draft.value);
    ///         tx.delete("draft");
    ///     }
    ///     Ok::<_, firn_client::Error>(())
    /// })?;
    /// assert_eq!(client.get("published")?.unwrap().value, "Hello");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn transact<T, E: From<Error>>(
        &self,
        function: impl FnMut(&Transaction) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        let (value, _) = self.transact_results(function)?;
        Ok(value)
    }

    /// Blocking version of [`crate::Client::transact_results`].
    ///
    /// ```
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// let (index, commit) = client.transact_results(|tx| Ok::<_, firn_client::Error>(tx.increment("orders", 1)))?;
    /// assert_eq!(commit.results[index].as_ref().unwrap().value, "1");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn transact_results<T, E: From<Error>>(
        &self,
        mut function: impl FnMut(&Transaction) -> std::result::Result<T, E>,
    ) -> std::result::Result<(T, BatchResults), E> {
        let mut runs = Runs::new(&self.inner)?;
        loop {
            let transaction = Transaction {
                inner: runs.begin(),
                runtime: Arc::clone(&self.runtime),
            };
            let outcome = runs.span.in_scope(|| function(&transaction));
            // Drop the handle before the commit, which would otherwise fail because the function seems to have kept it.
            drop(transaction);
            if let Some(results) = self.runtime.block_on(runs.finish(outcome.is_ok()))? {
                return Ok((outcome?, results));
            }
        }
    }

    /// Blocking version of [`crate::Client::lock`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// let ttl = Duration::from_secs(300);
    /// let lock = client.lock("lock/report", ttl, Duration::ZERO)?;
    /// assert!(client.lock("lock/report", ttl, Duration::ZERO).is_err());
    /// let token = lock.token();
    /// lock.release()?;
    /// assert!(client.lock("lock/report", ttl, Duration::ZERO)?.token() > token);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn lock(&self, key: impl AsKey, ttl: Duration, wait: Duration) -> Result<Lock> {
        Ok(Lock {
            inner: self.runtime.block_on(self.inner.lock(key, ttl, wait))?,
            runtime: Arc::clone(&self.runtime),
        })
    }
}

/// Blocking version of [`crate::Transaction`]. Writes are only buffered, so it shares those methods through `Deref`.
#[derive(Debug)]
pub struct Transaction {
    inner: crate::Transaction,
    runtime: Arc<Runtime>,
}

impl Transaction {
    /// Blocking version of [`crate::Transaction::get`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn get(&self, key: impl AsKey) -> Result<Option<Entry>> {
        self.runtime.block_on(self.inner.get(key))
    }

    /// Blocking version of [`crate::Transaction::range`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn range(&self, options: ScanOptions) -> Result<Vec<ScanEntry>> {
        self.runtime.block_on(self.inner.range(options))
    }

    /// Blocking version of [`crate::Transaction::multi_get`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn multi_get<K: AsKey>(&self, keys: &[K]) -> Result<Vec<Option<Entry>>> {
        self.runtime.block_on(self.inner.multi_get(keys))
    }

    /// Like [`crate::Transaction::namespace`].
    #[must_use]
    pub fn namespace(&self, name: &str) -> Self {
        Self {
            inner: self.inner.namespace(name),
            runtime: Arc::clone(&self.runtime),
        }
    }
}

impl Deref for Transaction {
    type Target = crate::Transaction;

    fn deref(&self) -> &crate::Transaction {
        &self.inner
    }
}

/// Blocking version of [`crate::Lock`].
#[derive(Debug)]
#[must_use = "a lock stays taken until it is released or expires"]
pub struct Lock {
    inner: crate::Lock,
    runtime: Arc<Runtime>,
}

impl Lock {
    /// Returns the fencing token, which is higher for each later holder of the key.
    pub fn token(&self) -> u64 {
        self.inner.token()
    }

    /// Like [`crate::Lock::renewing`]. The client's own thread renews the lock.
    pub fn renewing(self) -> Self {
        Self {
            inner: self.inner.renewing(),
            ..self
        }
    }

    /// Like [`crate::Lock::is_held`].
    pub fn is_held(&self) -> bool {
        self.inner.is_held()
    }

    /// Waits up to `limit` for [`crate::Lock::lost`]. Returns whether the lock is lost.
    pub fn wait_lost(&self, limit: Duration) -> bool {
        self.runtime
            .block_on(async { tokio::time::timeout(limit, self.inner.lost()).await.is_ok() })
    }

    /// Blocking version of [`crate::Lock::check`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn check(&self, transaction: &Transaction) -> Result<()> {
        self.runtime.block_on(self.inner.check(&transaction.inner))
    }

    /// Blocking version of [`crate::Lock::extend`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn extend(&self, ttl: Duration) -> Result<()> {
        self.runtime.block_on(self.inner.extend(ttl))
    }

    /// Blocking version of [`crate::Lock::release`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn release(&self) -> Result<()> {
        self.runtime.block_on(self.inner.release())
    }
}
