//! The entry point of Redis commands. It chooses between this cluster and the shards.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_redis::context::wait::Unblock;
use firn_redis::error::CommandError;
use firn_redis::request::drop_steps::position_of_drop;
use firn_redis::request::{CommandRequest, CommandResponse};
use firn_replica::cancellation::shielded;
use firn_replica::transport::BoxFuture;

use crate::service::{Core, Service};

impl Service {
    /// Runs commands, and returns when their writes are acknowledged.
    ///
    /// # Errors
    /// The error reply of a single command, or a read or write failure. The error code says if the outcome is unknown.
    pub async fn call(
        &self,
        request: Arc<CommandRequest>,
    ) -> Result<CommandResponse, CommandError> {
        let mut response = self.execute(&request, &Unblock::default()).await?;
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
        self.route_and_execute(request, unblock).await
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
