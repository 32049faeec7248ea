//! A lock with a time to live and a fencing token.
//!
//! A lock is a key whose value is a random ID of its holder. Its token is the version at which the key was created. The
//! holder is recognized by the value, because a move between shards raises the version.

use std::time::Duration;

use firn_api::code::Code;
use tokio::time::{Instant, sleep};

use crate::backoff::{Backoff, unique_id};
use crate::client::{Client, Condition, Entry, PutOptions};
use crate::error::{Error, ErrorKind, Result};
use crate::stopwatch::Stopwatch;
use crate::transaction::Transaction;

/// A lock that was taken. It does not extend itself, and if it is dropped, it stays taken until it expires.
#[derive(Debug)]
#[must_use = "a lock stays taken until it is released or expires"]
pub struct Lock {
    client: Client,
    key: Vec<u8>,
    holder: String,
    token: u64,
}

impl Client {
    /// Takes the lock `key` for the time `ttl`. Waits up to `wait` while another holder has it.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # firn_testkit::example::server().run(async |client| {
    /// let ttl = Duration::from_secs(300);
    /// let lock = client.lock("lock/report", ttl, Duration::ZERO).await?;
    /// assert!(client.lock("lock/report", ttl, Duration::ZERO).await.is_err());
    /// let token = lock.token();
    /// lock.release().await?;
    /// assert!(client.lock("lock/report", ttl, Duration::ZERO).await?.token() > token);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::LockBusy`] after `wait`, or [`ErrorKind::LockLost`] if the lock has expired before the reply
    /// arrived. Otherwise fails like [`Client::put`].
    pub async fn lock(&self, key: impl AsRef<[u8]>, ttl: Duration, wait: Duration) -> Result<Lock> {
        let key = key.as_ref().to_vec();
        let holder = unique_id();
        let options = PutOptions::default()
            .with_condition(Condition::Absent)
            .with_ttl(ttl);
        let started_at = Instant::now();
        let mut backoff = Backoff::CONTENTION;
        loop {
            // Poll by reading, since the server stores the result of each failed write.
            if self.get(&key).await?.is_none() {
                let stopwatch = Stopwatch::start();
                match self.put_with(&key, holder.clone(), &options).await {
                    Ok(written) => {
                        let lock = Lock {
                            client: self.clone(),
                            key,
                            holder,
                            token: written.version,
                        };
                        // A retry gets the first attempt's result, even if that lock has expired since.
                        if stopwatch.elapsed() >= ttl {
                            lock.check_holder(self.get(&lock.key).await?)?;
                        }
                        return Ok(lock);
                    }
                    Err(error) if error.code() == Some(Code::ConditionFailed) => {}
                    Err(error) => return Err(error),
                }
            }
            let time_left = wait.saturating_sub(started_at.elapsed());
            if time_left.is_zero() {
                let detail = format!("another holder has the lock {}", key.escape_ascii());
                return Err(Error::new(ErrorKind::LockBusy, detail));
            }
            sleep(backoff.next_wait().min(time_left)).await;
        }
    }
}

impl Lock {
    /// Returns the fencing token, which is higher for each later holder of the key.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Lets a transaction commit only while this lock is held.
    ///
    /// # Errors
    /// [`ErrorKind::LockLost`] if the lock has expired, or [`ErrorKind::Usage`] if the transaction is in another
    /// namespace. Otherwise fails like [`Client::get`].
    pub async fn check(&self, transaction: &Transaction) -> Result<()> {
        if transaction.client.namespace_name() != self.client.namespace_name() {
            return Err(Error::new(
                ErrorKind::Usage,
                "the lock and the transaction are in different namespaces",
            ));
        }
        self.check_holder(transaction.get(&self.key).await?)
    }

    fn check_holder(&self, entry: Option<Entry>) -> Result<()> {
        if entry.is_some_and(|entry| entry.value == self.holder) {
            return Ok(());
        }
        let detail = format!("the lock {} is no longer held", self.key.escape_ascii());
        Err(Error::new(ErrorKind::LockLost, detail))
    }

    /// Makes the lock expire after `ttl` from now. The token stays.
    ///
    /// # Errors
    /// [`ErrorKind::LockLost`] if the lock has expired. Otherwise fails like [`Client::put`].
    pub async fn extend(&self, ttl: Duration) -> Result<()> {
        let extend = |transaction: Transaction| async move {
            self.check(&transaction).await?;
            transaction.put_with_ttl(&self.key, self.holder.clone(), ttl);
            Ok(())
        };
        self.client.transact(extend).await
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// Fails like [`Lock::extend`].
    pub async fn release(&self) -> Result<()> {
        let release = |transaction: Transaction| async move {
            self.check(&transaction).await?;
            transaction.delete(&self.key);
            Ok(())
        };
        self.client.transact(release).await
    }
}
