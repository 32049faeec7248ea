//! Runs the steps of a pipeline as the members of one group, so that they share their fetches and their commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use firn_redis::context::wait::Unblock;
use firn_redis::execute::detached::Coordinated;
use firn_redis::request::AttemptResult;
use firn_redis::{CommandRequest, CommandResponse};
use firn_replica::shard::ShardId;
use firn_store::access::Caller;

use crate::command::coordinator::Coordinator;
use crate::command::coordinator::fetch::MAX_STOPS;
use crate::command::coordinator::run::Group;

impl Coordinator {
    /// Runs the first `count` commands, which are several steps on the keys of `shards`. The response may cover fewer.
    /// `None` if nothing was written.
    ///
    /// # Errors
    /// The outcome is unknown.
    pub(crate) async fn run_in_order(
        self: &Arc<Self>,
        caller: &Caller,
        request: &CommandRequest,
        count: usize,
        shards: BTreeSet<ShardId>,
        unblock: &Unblock,
    ) -> AttemptResult {
        let steps = request
            .commands
            .steps()
            .take_while(|step| step.end <= count);
        // One restart can then fetch what each of them lacks.
        let members = steps.take(MAX_STOPS).map(|step| Coordinated {
            caller: caller.clone(),
            request: Arc::new(request.with_commands(request.commands.slice(step))),
            seed: self.store.random(),
            is_ordered: true,
        });
        let group = Group {
            members: members.collect(),
            clients: Vec::new(),
            shards,
        };
        let answers = self.run_tries(&group, unblock, || ()).await;
        let mut response = CommandResponse {
            db: request.db,
            ..CommandResponse::default()
        };
        let mut has_run = false;
        for (member, answer) in group.members.iter().zip(answers) {
            match answer {
                None => break,
                Some(Ok(next)) => {
                    response.append(next);
                    has_run = true;
                }
                Some(Err(error)) if error.is_outcome_unknown() => return Err(error),
                Some(Err(error)) => response.append_error(&error, member.request.commands.len()),
            }
        }
        Ok(has_run.then_some(response))
    }
}
