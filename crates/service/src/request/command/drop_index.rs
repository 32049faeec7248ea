//! Drops an index with more documents than one transaction can delete.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::shielded;
use firn_redis::context::wait::Unblock;
use firn_redis::error::CommandError;
use firn_redis::request::drop_steps::{is_too_large, next_step};
use firn_redis::request::multi::CommandList;
use firn_redis::request::{CommandRequest, CommandResponse};
use firn_store::error::Error;

use crate::service::Service;

/// The maximum number of events that dropping an index publishes. Events are buffered until the reply, so further ones
/// are discarded.
const MAX_EVENTS: usize = 20_000;

impl Service {
    /// Runs the commands before the one at index `at`, which drops a search index. If `at` is 0, runs only that
    /// command, in several transactions if it has too many documents for one.
    pub(super) fn execute_up_to_drop<'a>(
        &'a self,
        request: &'a CommandRequest,
        at: usize,
        unblock: &'a Unblock,
    ) -> BoxFuture<'a, Result<CommandResponse, CommandError>> {
        Box::pin(async move {
            let commands = request.commands().slice(0..at.max(1));
            let answer = self.execute_part(request, commands, unblock).await;
            if at > 0 || !is_too_large(&answer) {
                return answer;
            }
            let mut response = CommandResponse::default();
            while let Some(step) = next_step(request, &response.reply) {
                let mut events = response.events;
                response = match shielded(self.execute_part(request, step, unblock)).await {
                    Err(CommandError::Failed(error)) if !response.reply.is_empty() => {
                        let detail = format!(
                            "some documents were deleted, so send the command again. The next step failed: {}",
                            error.detail
                        );
                        return Err(Error::new(Code::OutcomeUnknown, detail).into());
                    }
                    answer => answer?,
                };
                events.append(&mut response.events);
                events.truncate(MAX_EVENTS);
                response.events = events;
            }
            Ok(response)
        })
    }

    async fn execute_part(
        &self,
        request: &CommandRequest,
        commands: CommandList,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        let part = Arc::new(request.with_commands(commands));
        self.route_and_execute(&part, unblock).await
    }
}
