//! Keeps a node from acting for a user that the cluster has revoked.
//!
//! **The problem.** A node checks logins against its own copy of the users, and the leader trusts it. That copy is old
//! if the node was stopped, paused or cut off. For example, a user is deleted while a follower is down. The follower
//! starts, still knows the user, and forwards its writes before it has replicated the deletion.
//!
//! **The technique** is a *lease* on the copy. A node *confirms* its users: it passes a read barrier, and reloads them.
//! It then trusts them until `USERS_LEASE` after the start of that barrier. A background task renews the lease, so a
//! request has to confirm the users itself only after an outage.
//!
//! # Invariants
//!
//! 1. A request that needs the leader begins only under users that were current at most `USERS_LEASE` earlier.
//! 2. A request that a node can answer alone, such as a stale read or its status, needs no lease.
//! 3. The lease is in memory, so a node starts without one.
//! 4. Pub/sub and the administration of one node must work without a quorum. They wait for the lease only for
//!    [a limited time](crate::access::absence), which a node that has just returned needs to find its leader.
//! 5. A request that waits for data can outlast any lease, on the way to the leader too. So a watch or a blocking
//!    command first reads its data, and then checks its caller against the users that are stored beside that data. The
//!    log orders both, so the data is older than any revocation that the check misses.
//!
//! The barrier is that of the node's own cluster. In a sharded store, the lease therefore covers only the changes that
//! its shard has copied from the catalog. A node whose lease has lapsed first tries to have them copied.
//!
//! A follower that passes no read barrier asks the leader whether its users are still current. The call is the byte
//! `USERS_CALL`. The answer is that byte and the version of the entry `changed`, as a u64. Any other answer means
//! "unknown".

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::BoxFuture;
use tokio::time::{sleep, timeout};

use crate::access::Caller;
use crate::access::absence::{LEADER_WAIT, UsersSource};
use crate::backend::Consistency;
use crate::backend::cold::try_read;
use crate::error::{Error, RETRY_SOON_MS, Result};
use crate::store::Store;

/// For how long a node trusts the users that it has confirmed.
pub const USERS_LEASE: Duration = Duration::from_secs(1);

/// The call that asks the leader for the version of the users, and the first byte of its answer.
pub const USERS_CALL: u8 = 0xf3;

/// The pause between two attempts to get the lease.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The detail of the error of [`Store::require_same_users`], by which the request's sender recognizes it.
pub const OTHER_USERS: &str = "the caller was checked against other users than this node has";

fn users_answer(version: u64) -> Vec<u8> {
    [&[USERS_CALL][..], &version.to_le_bytes()].concat()
}

impl Store {
    /// Whether this server has a copy of users that another node may have changed.
    #[inline]
    pub fn has_replicated_users(&self) -> bool {
        self.access().has_stored_users() && self.is_node()
    }

    /// Whether the users in effect are recent enough for a request that needs the leader.
    #[inline]
    pub fn has_recent_users(&self) -> bool {
        !self.has_replicated_users() || self.has_users_lease()
    }

    fn has_users_lease(&self) -> bool {
        let end_ms = self.access().lease_end_ms.load(Ordering::Acquire);
        self.clock().monotonic() < Duration::from_millis(end_ms)
    }

    /// Puts every change of users into effect that was acknowledged before this call, and renews the lease.
    ///
    /// # Errors
    /// There is no leader with a quorum, or the users cannot be read.
    pub fn confirm_users(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut lease_end = self.load_acknowledged_users().await?;
            if self.is_sharded() && !self.has_recent_users() {
                self.try_copy_users().await;
                lease_end = self.load_acknowledged_users().await?;
            }
            self.extend_users_lease(lease_end);
            Ok(())
        })
    }

    /// Loads the users after a read barrier, and returns until when they may be trusted.
    async fn load_acknowledged_users(self: &Arc<Self>) -> Result<Duration> {
        let lease_end = self.clock().monotonic() + USERS_LEASE;
        self.metadata_barrier().await?;
        self.reload_users().await?;
        Ok(lease_end)
    }

    /// Sets from where a shard copies its users. Only the first call has an effect.
    pub fn set_users_source(&self, source: Weak<dyn UsersSource>) {
        let _ = self.access().absences.source.set(source);
    }

    /// Gives the shard a limited time to copy the users from shard 0, because all its nodes may have been away.
    async fn try_copy_users(&self) {
        let absences = &self.access().absences;
        let lease_end_ms = self.access().lease_end_ms.load(Ordering::Acquire);
        let wait = absences.catalog_wait(lease_end_ms, self.clock().monotonic());
        if !wait.is_zero()
            && let Some(source) = absences.source.get().and_then(Weak::upgrade)
        {
            let _ = timeout(wait, source.copy_users()).await;
        }
    }

    /// Whether a caller is a stored user, and this node may have missed its revocation.
    #[inline]
    pub fn lacks_lease_for(&self, caller: &Caller) -> bool {
        caller.users_stamp().is_some() && !self.has_recent_users()
    }

    /// Tries to confirm the users until this node has the lease.
    pub fn wait_for_users_lease(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            while !self.has_recent_users() {
                if self.confirm_users().await.is_err() {
                    sleep(RETRY_INTERVAL).await;
                }
            }
        })
    }

    /// Confirms the users if a leader answers soon. Otherwise the last known users stay in effect.
    pub fn try_confirm_users(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        self.try_confirm_users_within(LEADER_WAIT)
    }

    /// Like [`Store::try_confirm_users`], before pub/sub. It waits only on a node that has just returned.
    pub fn try_confirm_users_after_return(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        let now = self.clock().monotonic();
        self.try_confirm_users_within(self.access().absences.relay_wait(now))
    }

    fn try_confirm_users_within(self: &Arc<Self>, wait: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if !wait.is_zero() {
                let _ = timeout(wait, self.wait_for_users_lease()).await;
            }
            // The background task reports users that cannot be read.
            let _ = self.load_applied_users().await;
        })
    }

    /// Whether other nodes have only just begun to call this one, after a silence or its start.
    pub fn has_just_returned(&self) -> bool {
        let now = self.clock().monotonic();
        !self.access().absences.relay_wait(now).is_zero()
    }

    /// Records that another node's relay has called. Call it before its messages are delivered.
    pub fn record_relay_call(&self) {
        if self.has_replicated_users() {
            self.access().absences.record_call(self.clock().monotonic());
        }
    }

    /// Puts every change of users into effect that this node has applied. It needs no leader.
    ///
    /// # Errors
    /// Corruption, I/O. The previous users stay in effect.
    pub async fn load_applied_users(self: &Arc<Self>) -> Result<()> {
        if !self.has_replicated_users() {
            return Ok(());
        }
        if matches!(try_read(|| self.has_current_users()), Some(Ok(true))) {
            return Ok(());
        }
        self.reload_users().await
    }

    /// Requires that a caller was read from the users that this node has stored. Any node may have read it. Blocks.
    ///
    /// # Errors
    /// [`OTHER_USERS`], corruption, I/O.
    pub fn require_same_users(&self, caller: &Caller) -> Result<()> {
        if self.is_node()
            && let Some(stamp) = caller.users_stamp()
            && stamp != self.stored_users_version()?.stamp
        {
            return Err(Error::new(Code::Unauthenticated, OTHER_USERS));
        }
        Ok(())
    }

    /// Like [`Store::confirm_login`], for the administration of this node. Without a quorum, the last known users
    /// decide.
    ///
    /// # Errors
    /// As [`Store::check_login`].
    pub fn confirm_administrator<'a>(
        self: &'a Arc<Self>,
        caller: &'a Caller,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.lacks_lease_for(caller) {
                self.try_confirm_users().await;
            }
            self.check_login(caller).await
        })
    }

    /// Checks a caller against the users that this node has applied. It needs no leader.
    ///
    /// # Errors
    /// `unauthenticated`: the login was revoked. `no_leader`: the caller's permissions have changed, so that the
    /// request must start again.
    pub fn check_login<'a>(self: &'a Arc<Self>, caller: &'a Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !self.is_node() || caller.users_stamp().is_none() {
                return Ok(());
            }
            // A node whose users cannot be read must still be administered.
            let _ = self.load_applied_users().await;
            self.require_same_permissions(caller)
        })
    }

    fn extend_users_lease(&self, end: Duration) {
        let lease_end_ms = &self.access().lease_end_ms;
        lease_end_ms.fetch_max(end.as_millis() as u64, Ordering::Release);
    }

    /// The background task's attempt to renew the lease. If it fails, the requests that need the lease try again, and
    /// report the error.
    pub fn renew_users_lease(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let confirmed = timeout(USERS_LEASE / 4, self.confirm_users()).await;
            if !matches!(confirmed, Ok(Ok(()))) {
                let _ = timeout(USERS_LEASE / 2, self.compare_users_with_leader()).await;
            }
        })
    }

    /// Renews the lease if the leader has the same users. A node that lags, or whose disk is full, passes no read
    /// barrier, but can still forward writes.
    async fn compare_users_with_leader(&self) {
        let Some(node) = self.backend.node() else {
            return;
        };
        let lease_end = self.clock().monotonic() + USERS_LEASE;
        let own = users_answer(self.access().loaded.load(Ordering::Acquire));
        let answer = node.forward(Bytes::from_static(&[USERS_CALL]), false).await;
        if answer.is_ok_and(|answer| answer.as_deref() == Some(&own[..])) {
            self.extend_users_lease(lease_end);
        }
    }

    /// Answers [`USERS_CALL`]. The answer is empty if this node cannot tell which users are current.
    pub fn answer_users_call(self: &Arc<Self>) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            match self.confirm_users().await {
                Ok(()) => users_answer(self.access().loaded.load(Ordering::Acquire)),
                Err(_) => Vec::new(),
            }
        })
    }

    /// Like [`Store::refresh_access`], on the blocking pool. All callers together use one thread of it.
    ///
    /// # Errors
    /// Corruption, I/O. The previous users stay in effect.
    pub fn reload_users(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let permit = self.access().refresh_queue.enter(()).await;
            let store = Arc::clone(self);
            let reload = move || {
                let _permit = permit;
                store.refresh_access().map(drop)
            };
            self.blocking(reload).await
        })
    }

    /// Like [`Store::confirm_login`], for a read. A stale one needs no leader.
    ///
    /// # Errors
    /// As [`Store::confirm_login`].
    #[inline]
    pub async fn confirm_reader(
        self: &Arc<Self>,
        caller: &Caller,
        level: Consistency,
    ) -> Result<()> {
        if level == Consistency::Stale || self.is_login_recent(caller) {
            return Ok(());
        }
        self.renew_login(caller).await
    }

    /// Checks a caller against recent users. Call it before a request that needs the leader.
    ///
    /// # Errors
    /// `unauthenticated`: the login was revoked. `no_leader`: the users cannot be confirmed, or the caller's
    /// permissions have changed, so that the request must start again.
    #[inline]
    pub async fn confirm_login(self: &Arc<Self>, caller: &Caller) -> Result<()> {
        if self.is_login_recent(caller) {
            return Ok(());
        }
        self.renew_login(caller).await
    }

    /// Like [`Store::confirm_login`], for a request that is under way. It keeps the permissions with which it began.
    ///
    /// # Errors
    /// The login was revoked, or the users cannot be confirmed.
    pub async fn confirm_credential(self: &Arc<Self>, caller: &Caller) -> Result<()> {
        if self.is_login_recent(caller) {
            return Ok(());
        }
        if !self.has_users_lease() {
            self.confirm_users().await?;
        }
        self.access().renewed(caller).map(drop)
    }

    #[inline]
    fn is_login_recent(&self, caller: &Caller) -> bool {
        // A caller without a login is not one of the users: it is the administrator, or another node has checked it.
        let Some(login) = caller.login() else {
            return true;
        };
        // The lease is renewed after the users, so it must be read before their generation.
        !self.has_replicated_users()
            || self.has_users_lease() && login.generation == self.access().generation()
    }

    #[cold]
    fn renew_login<'a>(self: &'a Arc<Self>, caller: &'a Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !self.has_users_lease() {
                self.confirm_users().await?;
            }
            self.require_same_permissions(caller)
        })
    }

    /// Refuses a caller that differs from its user as that is in effect now.
    fn require_same_permissions(&self, caller: &Caller) -> Result<()> {
        let Some(current) = self.access().renewed(caller)? else {
            return Ok(());
        };
        let is_same = |other: &Caller| other.covers(caller) && caller.covers(other);
        if is_same(&current) || is_same(&self.access().for_commands(current)) {
            return Ok(());
        }
        let detail = format!(
            "the permissions of {} have just changed on this node; nothing was done: send the request again",
            caller.name()
        );
        Err(Error {
            retry_after_ms: Some(RETRY_SOON_MS),
            ..Error::new(Code::NoLeader, detail)
        })
    }
}
