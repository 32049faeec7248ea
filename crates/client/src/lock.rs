//! A distributed lock with a time to live (TTL) and a fencing token.
//!
//! A lock is a key whose value is a random ID of its holder. The fencing token is the version at which the key was
//! created. The holder is recognized by the value and not by the version, because a move between shards raises the
//! version.
//!
//! The holder counts the TTL from before it sent its request, and relies on only the first 90 % of it. So the holder
//! considers the lock lost before the key expires, even without a connection, or if the store's clock runs a little
//! fast.

mod waiter;

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::Consistency;
use crate::backoff::{pause_after, unique_id};
use crate::batch::Batch;
use crate::client::{Client, Condition, PutOptions};
use crate::error::{Error, ErrorKind, Result};
use crate::key::AsKey;
pub(crate) use crate::lock::waiter::Lines;
use crate::stopwatch::Stopwatch;
use crate::task::Task;
use crate::transaction::Transaction;
use crate::transport::Purpose;

/// How often a waiting task checks the wall clock. A timer alone is not enough, because it stops while the machine
/// sleeps.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RENEWALS_PER_TTL: u32 = 3;
/// The safety margin: the holder does not rely on the last `ttl / MARGIN_DIVISOR` of the lock's TTL.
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

    fn later_by(self, time: Duration) -> Self {
        Self {
            since: self.since.later_by(time),
            ..self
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
    /// The current lease. Once it has run out, it stays so, even if a late extension succeeds.
    lease: watch::Sender<Lease>,
    /// Serializes extensions, so that `lease` always matches the TTL that was written last.
    extending: Mutex<()>,
}

impl Client {
    /// Takes the lock `key` for the time `ttl`. Waits up to `wait` while another holder has it.
    ///
    /// Waiters get the lock in the order of their arrival, as soon as it is released or expires.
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
    pub async fn lock(&self, key: impl AsKey, ttl: Duration, wait: Duration) -> Result<Lock> {
        let key = key.as_key().to_vec();
        let taking = || Box::pin(self.take_lock(key, ttl, wait));
        self.span("lock").run(taking).await
    }

    async fn take_lock(&self, key: Vec<u8>, ttl: Duration, wait: Duration) -> Result<Lock> {
        self.refuse_own_key()?;
        let since = Instant::now();
        let time_left = || wait.saturating_sub(since.elapsed());
        let (holder, token, lease) = loop {
            let holder = Holder::new(self, key.clone());
            let taken = holder.take(ttl, time_left()).await?;
            if let Some(lease) = taken.lease.filter(|lease| !lease.time_left().is_zero()) {
                break (holder, taken.token, lease);
            }
            // The lock may have expired since it was taken, so check that it is still held, and extend it. If a
            // failover has outlasted it, the wait goes on.
            let lease = Lease::starting_now(ttl);
            let goes_on = taken.lease.is_none() && !time_left().is_zero();
            match holder.rewrite(&holder.client.untraced(), ttl).await {
                Ok(()) => break (holder, taken.token, lease),
                Err(error) if goes_on && matches!(error.kind, ErrorKind::LockLost) => {}
                Err(error) => return Err(error),
            }
        };
        holder.lease.send_replace(lease);
        Ok(Lock {
            holder: Arc::new(holder),
            token,
            runtime: Handle::current(),
            _renewer: None,
        })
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

    /// Returns whether the holder can still rely on the lock. Sends no request. The result becomes `false` for good
    /// once 90 % of the TTL has passed without an extension, a request finds the lock gone, or [`Lock::release`] is
    /// called.
    pub fn is_held(&self) -> bool {
        !self.holder.lease.borrow().time_left().is_zero()
    }

    /// Waits until [`Lock::is_held`] is `false`. Cancel safe.
    pub async fn lost(&self) {
        self.holder.lost().await;
    }

    /// Lets a transaction commit only while this lock is held. The lock may be in any namespace, and its renewals cause
    /// no conflict.
    ///
    /// # Errors
    /// [`ErrorKind::LockLost`] if the lock has expired. Otherwise fails like [`Client::get`].
    pub async fn check(&self, transaction: &Transaction) -> Result<()> {
        let holder = &self.holder;
        let view = transaction.namespace(holder.client.namespace_name());
        if view.check_holder(&holder.key, &holder.id).await? {
            return Ok(());
        }
        Err(holder.lose())
    }

    /// Makes the lock expire after `ttl` from now. The token stays.
    ///
    /// # Errors
    /// [`ErrorKind::LockLost`] if the lock has expired. Otherwise fails like [`Client::put`].
    pub async fn extend(&self, ttl: Duration) -> Result<()> {
        let _extending = self.holder.extending.lock().await;
        let client = self.holder.client.untraced();
        let span = self.holder.client.span("extend_lock");
        span.run(|| self.holder.extend(&client, ttl)).await
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// Fails like [`Lock::extend`].
    pub async fn release(&self) -> Result<()> {
        let holder = &self.holder;
        holder.end_lease();
        let client = holder.client.untraced();
        let release = || async {
            match client.batch(holder.release_batch()).await {
                Err(error) if error.code() == Some(Code::ConditionFailed) => Err(holder.lose()),
                outcome => outcome.map(drop),
            }
        };
        holder.client.span("release_lock").run(release).await
    }
}

impl Holder {
    /// Creates a holder that has no lease yet.
    fn new(client: &Client, key: Vec<u8>) -> Self {
        // A lease runs while a request is in a queue, so the requests of a lock do not queue behind new calls.
        let mut client = client.following_up().consistency(Consistency::Linearizable);
        client.transport.settings.gives_way = false;
        Self {
            client,
            key,
            id: unique_id(),
            lease: watch::Sender::new(Lease::starting_now(Duration::ZERO)),
            extending: Mutex::default(),
        }
    }

    fn release_batch(&self) -> Batch {
        let check = Batch::new().check_value(&self.key, &self.id);
        check.delete(&self.key)
    }

    fn end_lease(&self) {
        self.lease.send_modify(|lease| lease.ttl = Duration::ZERO);
    }

    /// Records that the key no longer has this holder, and returns the error that says so.
    fn lose(&self) -> Error {
        self.end_lease();
        let detail = format!("the lock {} is no longer held", self.key.escape_ascii());
        Error::new(ErrorKind::LockLost, detail)
    }

    /// A get and a put share groups. So the renewals of many locks on a dead shard do not take all connections.
    async fn rewrite(&self, client: &Client, ttl: Duration) -> Result<()> {
        while let Some(entry) = client.get(&self.key).await?
            && entry.value == self.id
        {
            let options = PutOptions::default()
                .with_condition(Condition::Version(entry.version))
                .with_ttl(ttl);
            match client.put_with(&self.key, self.id.clone(), &options).await {
                Err(error) if error.code() == Some(Code::ConditionFailed) => {}
                outcome => return outcome.map(drop),
            }
        }
        Err(self.lose())
    }

    async fn extend(&self, client: &Client, ttl: Duration) -> Result<()> {
        let new = Lease::starting_now(ttl);
        // If the new TTL ends sooner, shorten the lease first: the server may apply the write even if no reply comes.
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

    /// Waits until the function `time_left` returns zero for the current lease. An extension may replace the lease
    /// meanwhile.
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
        let mut client = self
            .client
            .untraced()
            .deadline(self.client.transport.settings.deadline.min(ttl / 2));
        client.transport.settings.purpose = Purpose::Renewal(ttl);
        self.extend(&client, ttl).await
    }
}
