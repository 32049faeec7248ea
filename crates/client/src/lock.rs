//! A lock with a time to live and a fencing token.
//!
//! A lock is a key whose value is a random ID of its holder. Its token is the version at which the key was created. The
//! holder is recognized by the value, because a move between shards raises the version.
//!
//! The holder counts the TTL from before its request, and gives up the last tenth. So it learns of a loss before the
//! key expires, also without a connection, and if the store's time runs a little fast.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::{pause_after, unique_id};
use crate::client::{Client, Condition, PutOptions};
use crate::error::{Error, ErrorKind, Result};
use crate::stopwatch::Stopwatch;
use crate::task::Task;
use crate::transaction::Transaction;
use crate::transport::Priority;

/// The waiting time from which the pauses between looks at a busy lock stop growing.
const SLOWEST_POLLING_AFTER: Duration = Duration::from_millis(500);
/// Timers stand still while the machine sleeps, so the wall clock is read this often.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RENEWALS_PER_TTL: u32 = 3;
/// The holder gives up one part in so many of the TTL.
const MARGIN_DIVISOR: u32 = 10;

/// The time for which the holder can rely on its lock.
#[derive(Clone, Copy, Debug)]
struct Lease {
    since: Stopwatch,
    /// Zero once the lock is lost or released.
    ttl: Duration,
}

impl Lease {
    fn starting_now(ttl: Duration) -> Self {
        Self {
            since: Stopwatch::start(),
            ttl,
        }
    }

    fn time_left(&self) -> Duration {
        (self.ttl - self.ttl / MARGIN_DIVISOR).saturating_sub(self.since.elapsed())
    }
}

/// A lock that was taken. It expires, unless it is extended or [renews itself](Lock::renewing). If it is dropped, it
/// stays taken until it expires.
#[derive(Debug)]
#[must_use = "a lock stays taken until it is released or expires"]
pub struct Lock {
    holder: Arc<Holder>,
    token: u64,
    runtime: Handle,
    _renewer: Option<Task>,
}

/// What a lock shares with the task that renews it.
#[derive(Debug)]
struct Holder {
    client: Client,
    key: Vec<u8>,
    id: String,
    /// Once it has run out, nothing prolongs it.
    lease: watch::Sender<Lease>,
    /// Held during an extension, so that the lease is that of the last one.
    extending: Mutex<()>,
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
        self.refuse_own_key()?;
        let key = key.as_ref().to_vec();
        let holder = unique_id();
        let options = PutOptions::default()
            .with_condition(Condition::Absent)
            .with_ttl(ttl);
        let started_at = Instant::now();
        loop {
            // Poll by reading, since the server stores the result of each failed write.
            if self.get(&key).await?.is_none() {
                let lease = Lease::starting_now(ttl);
                // The lease is running, so the put must not wait behind a burst.
                let client = self.following_up();
                match client.put_with(&key, holder.clone(), &options).await {
                    Ok(written) => {
                        let holder = Holder::new(self, key, holder, lease);
                        // A retry gets the first attempt's result, even if that lock has expired since.
                        if lease.time_left().is_zero() {
                            let lease = Lease::starting_now(ttl);
                            holder.rewrite(&holder.client, ttl).await?;
                            holder.lease.send_replace(lease);
                        }
                        return Ok(Lock {
                            holder: Arc::new(holder),
                            token: written.version,
                            runtime: Handle::current(),
                            _renewer: None,
                        });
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
            sleep(pause_after(started_at.elapsed().min(SLOWEST_POLLING_AFTER)).min(time_left))
                .await;
        }
    }
}

impl Lock {
    /// Returns the fencing token, which is higher for each later holder of the key.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Makes the lock extend itself after each third of its TTL, until it is lost, released or dropped.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # firn_testkit::example::server().run(async |client| {
    /// # let lead = async || ();
    /// let lock = client.lock("leader", Duration::from_secs(60), Duration::MAX).await?.renewing();
    /// tokio::select! {
    ///     () = lead() => lock.release().await?,
    ///     () = lock.lost() => println!("no longer the leader"),
    /// }
    /// # Ok(()) });
    /// ```
    pub fn renewing(mut self) -> Self {
        let holder = Arc::clone(&self.holder);
        self._renewer = Some(Task(self.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = holder.lost() => {}
                () = holder.keep_renewing() => {}
            }
        })));
        self
    }

    /// Returns whether the holder can still rely on the lock, without a request. That ends for good after nine tenths
    /// of the TTL without an extension, when a request finds the lock gone, and with [`Lock::release`].
    pub fn is_held(&self) -> bool {
        !self.holder.lease.borrow().time_left().is_zero()
    }

    /// Waits until [`Lock::is_held`] is `false`. Cancel safe.
    pub async fn lost(&self) {
        self.holder.lost().await;
    }

    /// Lets a transaction commit only while this lock is held.
    ///
    /// # Errors
    /// [`ErrorKind::LockLost`] if the lock has expired, or [`ErrorKind::Usage`] if the transaction is in another
    /// namespace. Otherwise fails like [`Client::get`].
    pub async fn check(&self, transaction: &Transaction) -> Result<()> {
        if transaction.client.namespace_name() != self.holder.client.namespace_name() {
            return Err(Error::new(
                ErrorKind::Usage,
                "the lock and the transaction are in different namespaces",
            ));
        }
        self.holder.check(transaction).await
    }

    /// Makes the lock expire after `ttl` from now. The token stays.
    ///
    /// # Errors
    /// [`ErrorKind::LockLost`] if the lock has expired. Otherwise fails like [`Client::put`].
    pub async fn extend(&self, ttl: Duration) -> Result<()> {
        let _extending = self.holder.extending.lock().await;
        self.holder.extend(&self.holder.client, ttl).await
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// Fails like [`Lock::extend`].
    pub async fn release(&self) -> Result<()> {
        self.holder.end_lease();
        let release = |transaction: Transaction| async move {
            self.check(&transaction).await?;
            transaction.delete(&self.holder.key);
            Ok(())
        };
        self.holder.client.transact(release).await
    }
}

impl Holder {
    fn new(client: &Client, key: Vec<u8>, id: String, lease: Lease) -> Self {
        let mut client = client.following_up();
        client.queue = None;
        client.transport.settings.gives_way = false;
        Self {
            client,
            key,
            id,
            lease: watch::Sender::new(lease),
            extending: Mutex::default(),
        }
    }

    fn end_lease(&self) {
        self.lease.send_modify(|lease| lease.ttl = Duration::ZERO);
    }

    async fn check(&self, transaction: &Transaction) -> Result<()> {
        if transaction
            .get_lock(&self.key)
            .await?
            .is_some_and(|entry| entry.value == self.id)
        {
            return Ok(());
        }
        // A snapshot may be older than the lock.
        if transaction.client.at.is_none() {
            self.end_lease();
        }
        let detail = format!("the lock {} is no longer held", self.key.escape_ascii());
        Err(Error::new(ErrorKind::LockLost, detail))
    }

    async fn rewrite(&self, client: &Client, ttl: Duration) -> Result<()> {
        let rewrite = |transaction: Transaction| async move {
            self.check(&transaction).await?;
            transaction.put_with_ttl(&self.key, self.id.clone(), ttl);
            Ok(())
        };
        client.transact(rewrite).await
    }

    async fn extend(&self, client: &Client, ttl: Duration) -> Result<()> {
        let new = Lease::starting_now(ttl);
        // A shorter TTL may apply even if no reply comes.
        self.lease.send_modify(|lease| {
            if new.time_left() < lease.time_left() {
                *lease = new;
            }
        });
        self.rewrite(client, ttl).await?;
        self.lease.send_modify(|lease| {
            if !lease.time_left().is_zero() {
                *lease = new;
            }
        });
        Ok(())
    }

    /// Waits until `time_left` of the lease, which may be replaced meanwhile, is zero.
    async fn wait_for(&self, time_left: fn(&Lease) -> Duration) {
        let mut lease = self.lease.subscribe();
        loop {
            let left = time_left(&lease.borrow_and_update());
            if left.is_zero() {
                return;
            }
            let _ = timeout(left.min(CLOCK_CHECK_INTERVAL), lease.changed()).await;
        }
    }

    async fn lost(&self) {
        self.wait_for(Lease::time_left).await;
    }

    async fn keep_renewing(&self) {
        loop {
            self.wait_for(|lease| {
                (lease.ttl / RENEWALS_PER_TTL).saturating_sub(lease.since.elapsed())
            })
            .await;
            let due_at = Instant::now();
            while self.renew().await.is_err() {
                sleep(pause_after(due_at.elapsed())).await;
            }
        }
    }

    async fn renew(&self) -> Result<()> {
        let _extending = self.extending.lock().await;
        let ttl = self.lease.borrow().ttl;
        // The deadline also sets how soon a silent node is left.
        let mut client = self
            .client
            .deadline(self.client.transport.settings.deadline.min(ttl / 2));
        client.transport.settings.priority = Priority::Urgent;
        self.extend(&client, ttl).await
    }
}
