//! The entry point of Redis commands. It chooses between this cluster and the shards.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::shielded;
use firn_redis::context::wait::Unblock;
use firn_redis::error::CommandError;
use firn_redis::request::drop_steps::position_of_drop;
use firn_redis::request::{Blocked, Blocking, CommandRequest, CommandResponse};
use firn_store::error::Error;
use firn_store::store::recent_users::OTHER_USERS;
use tokio::time::{Instant, sleep};

use crate::service::{Core, Service};

/// The pause before a blocking command is sent again to a shard that has other users than this node.
const OTHER_USERS_PAUSE: Duration = Duration::from_millis(20);
/// How long such a command is sent again. Shards that reach shard 0 copy a change of users well within this time.
const OTHER_USERS_TIMEOUT: Duration = Duration::from_secs(10);

impl Service {
    /// Runs commands, and returns when their writes are acknowledged.
    ///
    /// # Errors
    /// The error reply of a single command, or a read or write failure. The error code says if the outcome is unknown.
    pub async fn call(
        &self,
        request: Arc<CommandRequest>,
    ) -> Result<CommandResponse, CommandError> {
        self.call_until(request, &Unblock::default()).await
    }

    /// Like [`Service::call`], with the signal that ends a wait.
    pub(crate) async fn call_until(
        &self,
        request: Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        let mut response = self.execute(&request, unblock).await?;
        if let Some(ticket) = response.ack.take().filter(|ticket| !ticket.is_acked()) {
            ticket.acked().await?;
        }
        Ok(response)
    }

    /// Runs commands. Later commands see their writes, but the caller must wait for [`CommandResponse::ack`].
    ///
    /// # Errors
    /// As [`Service::call`].
    pub async fn execute(
        &self,
        request: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        if self.precedence().is_any_reserved() {
            self.precedence().admit_commands(request).await;
        }
        if let Some(at) = position_of_drop(request) {
            return self.execute_up_to_drop(request, at, unblock).await;
        }
        if let Some(blocking) = request.blocking
            && self.caller().users_stamp().is_some()
        {
            return self.execute_blocking(request, blocking, unblock).await;
        }
        self.route_and_execute(request, unblock).await
    }

    /// Runs a blocking command of a stored user. A node that has data for it, but other users, refuses it. This node
    /// then catches up, and reports the command as still blocked, so that the front end checks it again.
    fn execute_blocking<'a>(
        &'a self,
        request: &'a Arc<CommandRequest>,
        blocking: Blocking,
        unblock: &'a Unblock,
    ) -> BoxFuture<'a, Result<CommandResponse, CommandError>> {
        Box::pin(async move {
            let store = self.store();
            let since_ms = blocking.since_ms.unwrap_or_else(|| store.time_ms());
            let mut deadline = None;
            loop {
                match self.route_and_execute(request, unblock).await {
                    Err(CommandError::Failed(error)) if error.detail == OTHER_USERS => {}
                    answer => return answer,
                }
                let deadline = *deadline.get_or_insert(Instant::now() + OTHER_USERS_TIMEOUT);
                // A blocked client keeps waiting through an outage.
                let _ = store.confirm_users().await;
                let is_current = matches!(store.access().renewed(self.caller()), Ok(None));
                if !is_current || unblock.is_set() {
                    let timeout = Duration::MAX;
                    return Ok(CommandResponse {
                        blocked: Some(Blocked { since_ms, timeout }),
                        db: request.db,
                        ..CommandResponse::default()
                    });
                }
                if Instant::now() >= deadline {
                    let detail = "this node and the owner of the keys have different users, because one has missed a \
                                  change; nothing was done: try another node";
                    return Err(Error::new(Code::NoLeader, detail).into());
                }
                sleep(OTHER_USERS_PAUSE).await;
            }
        })
    }

    pub(super) async fn route_and_execute(
        &self,
        request: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        if !self.store().is_sharded() {
            match self
                .inner
                .forwarder
                .execute_in_cluster(self.caller(), request, unblock)
                .await
            {
                // This node has not applied the entry that made the store sharded.
                Err(error) if error.is_fenced() => {
                    Box::pin(self.store().read_barrier(false, None)).await?
                }
                answer => return answer,
            }
        }
        self.execute_sharded(request, unblock).await
    }

    fn execute_sharded<'a>(
        &'a self,
        request: &'a Arc<CommandRequest>,
        unblock: &'a Unblock,
    ) -> BoxFuture<'a, Result<CommandResponse, CommandError>> {
        Box::pin(async move {
            let caller = self.caller();
            let waiters = &self.inner.waiters;
            if let Some(blocking) = request.blocking
                && let (Some(command), args) = request.commands().get(0)
                && request.may_wait()
            {
                let tries =
                    waiters.try_until_served(caller, request, command, args, blocking, unblock);
                return Box::pin(tries).await;
            }
            let shortened = waiters.up_to_awaited_write(request);
            let request = shortened.as_ref().unwrap_or(request);
            let announced = waiters.before_writes(request).await;
            let router = &self.inner.command_router;
            let response = router.execute_over_shards(caller, request, unblock).await?;
            shielded(waiters.after_writes(request, &response, announced)).await;
            Ok(response)
        })
    }
}

impl Core {
    /// The number of commands that wait for data on this server, for clients of any node.
    pub fn waiting_commands(&self) -> usize {
        let over_shards = &self.inner.waiters.blocked;
        self.store().executor().blocked_jobs() + over_shards.load(Ordering::Relaxed)
    }
}
