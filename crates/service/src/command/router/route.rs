//! Chooses where a request runs, and tries again while its keys are locked or moving.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::{self, shielded};
use firn_kv::batch::KvBatch;
use firn_redis::context::wait::Unblock;
use firn_redis::error::{CommandError, FencedBy};
use firn_redis::spec::facts::Spread;
use firn_redis::syntax::args::Args;
use firn_redis::{CommandRequest, CommandResponse, DataCommand, Form, database_name};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, ShardState, results, rows};
use firn_shard::members::list::unavailable;
use firn_shard::routing::owners::Retry;
use firn_store::access::Caller;
use firn_store::backoff::Backoff;
use firn_store::error::{Error, Result, client_left};
use tokio::time::sleep;

use crate::command::router::CommandRouter;
use crate::command::router::remote::Sent;
use crate::command::router::scripts::changes_stored_code;
use crate::command::router::spread::{flushes, spread_of_keys, spread_without_keys};

/// The first and the longest pause before a command is sent again.
const MIN_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(50);

/// The name of a namespace, and a key in it.
type Position = (String, Vec<u8>);

/// Where the next attempt of a request runs.
enum Route {
    /// This node runs the first command over all shards.
    Spread(Spread),
    /// One shard runs this many commands.
    Shard(ShardId, usize),
    /// This shard coordinates this many commands as a transaction over shards.
    Coordinator(ShardId, usize),
}

/// What the earlier attempts of a request have found out about its keys.
#[derive(Default)]
struct Findings {
    /// The first key that the request uses, if that is not its first declared key.
    first_key: Option<Position>,
    /// The first command has keys in several shards.
    is_split: bool,
}

fn first_key<'a>((command, args): (Option<&DataCommand>, Args<'a>)) -> Option<&'a [u8]> {
    command?.key_positions(args).next().map(|at| args.get(at))
}

impl CommandRouter {
    /// Runs commands in the shards that own their keys. Only a put waits there, for its key to be free.
    pub(crate) async fn execute_over_shards(
        &self,
        caller: &Caller,
        request: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        let gets = self.alternating_gets(request);
        if let Some(count) = gets
            && let Ok(response) = Box::pin(self.multi_get(caller, request, count)).await
        {
            return Ok(response);
        }
        // If the multi-get failed, go shard by shard, so that a failing shard fails only its own commands.
        let mut response = self.run_at_first_owner(caller, request, unblock).await?;
        if response.is_aborted {
            response = Box::pin(self.run_after_moves(caller, request, unblock)).await?;
        }
        response.is_shard_by_shard = gets.is_some();
        Ok(response)
    }

    /// Runs an aborted transaction again, for as long as moves of its watched keys may be the only cause.
    async fn run_after_moves(
        &self,
        caller: &Caller,
        request: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        let mut request = Arc::clone(request);
        let mut retry = Retry::new(&self.router);
        loop {
            let followed = self.coordinator.follow_moves(&request.watched, &mut retry);
            let Some(watched) = followed.await? else {
                return Ok(CommandResponse::aborted());
            };
            retry.reroute(&self.router, Error::wrong_shard()).await?;
            Arc::make_mut(&mut request).watched = watched;
            let response = self.run_at_first_owner(caller, &request, unblock).await?;
            if !response.is_aborted {
                return Ok(response);
            }
        }
    }

    /// Runs the first step of a request, together with the following steps whose keys are in the same shard.
    async fn run_at_first_owner(
        &self,
        caller: &Caller,
        request: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        if request.commands().changes_catalog_among(1)
            && let Some(response) = Box::pin(self.load_known_scripts(request)).await?
        {
            return Ok(response);
        }
        if flushes(request, 1) {
            // A flush also drops search indexes. Catch up first, because this node may not know a new index yet.
            Box::pin(self.store.read_barrier(false, None)).await?;
        }
        let mut found = Findings::default();
        let began = self.store.clock().monotonic();
        let mut retry = None;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let mut failover = Backoff::for_failover();
        loop {
            let (shard, count, sent) = match self.route(request, &found) {
                Ok(Route::Spread(spread)) => {
                    let ran = Box::pin(self.run_spread(caller, spread, request)).await;
                    return ran.or_else(|error| fail_run(request, 1, error));
                }
                Ok(Route::Shard(shard, count)) => {
                    let sent = self
                        .run_in(caller, shard, false, request, count, unblock)
                        .await;
                    (Some(shard), count, sent)
                }
                Ok(Route::Coordinator(shard, count)) => {
                    let run = self.run_in(caller, shard, true, request, count, unblock);
                    match Box::pin(run).await {
                        // The coordinator has already tried until the timeout.
                        Sent::Answered(Err(error @ CommandError::Failed(_))) => {
                            return fail_run(request, count, error);
                        }
                        sent => (Some(shard), count, sent),
                    }
                }
                Err(error) => (
                    None,
                    request.first_step_len(),
                    Sent::Answered(Err(error.into())),
                ),
            };
            let is_unserved = matches!(sent, Sent::Unserved(_));
            let error = match sent {
                Sent::Answered(Ok(response)) => return Ok(response),
                Sent::Answered(Err(error)) if !error.is_fenced() => {
                    return fail_run(request, count, error);
                }
                Sent::Answered(Err(CommandError::Fenced(fenced))) => match fenced.by {
                    FencedBy::Boundary => {
                        found.is_split = true;
                        continue;
                    }
                    FencedBy::Owner => {
                        let key = (fenced.namespace, fenced.span.start);
                        let owner = self.owner_at(&*self.members.shard_state()?, &key.0, &key.1);
                        let is_first_miss = found.first_key.replace(key).is_none();
                        if is_first_miss && owner.is_ok_and(|owner| Some(owner) != shard) {
                            continue;
                        }
                        Error::wrong_shard()
                    }
                    FencedBy::Lock => {
                        let deadline = retry
                            .get_or_insert_with(|| Retry::new(&self.router))
                            .deadline;
                        let is_here = shard == Some(self.members.shard_state()?.identity.shard);
                        let waited = if is_here {
                            self.wait_for_keys(&fenced, deadline).await
                        } else {
                            Ok(false)
                        };
                        match waited {
                            Ok(true) if self.store.clock().monotonic() < deadline => continue,
                            Ok(_) => fenced.error(),
                            Err(error) => error,
                        }
                    }
                },
                Sent::Answered(Err(CommandError::Failed(error))) => *error,
                Sent::Answered(Err(error)) => return Err(error),
                Sent::Unserved(error) => {
                    // The shard may have given its keys away before it failed.
                    self.router.refresh_routes();
                    unavailable(shard.unwrap_or_default(), &error.detail)
                }
            };
            let retry = retry.get_or_insert_with(|| Retry::new(&self.router));
            let waited = match error.code {
                Code::WrongShard => retry.reroute(&self.router, error).await,
                _ if self.store.clock().monotonic() >= retry.deadline
                    || self.store.is_draining() =>
                {
                    Err(error)
                }
                _ => {
                    let delays = if is_unserved {
                        &mut failover
                    } else {
                        &mut backoff
                    };
                    sleep(delays.next_delay()).await;
                    Ok(())
                }
            };
            if let Err(error) = waited {
                return fail_run(request, count, error.into());
            }
            if is_unserved && request.writes() {
                self.rpc.cancel_if_client_left(began);
            }
        }
    }

    /// The shard that presumably owns a key. Returns this node's own shard if it does not know the namespace.
    fn owner_at(&self, state: &ShardState, name: &str, key: &[u8]) -> Result<ShardId> {
        match self.store.backend.namespace(name) {
            _ if name == rows::CATALOG_NAMESPACE => Ok(CATALOG_SHARD),
            Ok(namespace) => self.router.owner_of(state, &namespace, key),
            Err(_) => Ok(state.identity.shard),
        }
    }

    fn may_drop_indexes(&self, request: &CommandRequest, count: usize) -> bool {
        flushes(request, count) && self.redis.has_had_indexes()
    }

    fn route_batch(
        &self,
        state: &ShardState,
        request: &CommandRequest,
        batch: &KvBatch,
    ) -> Result<Route> {
        let own = state.identity.shard;
        let slot = request.result_slot.as_ref();
        let result = slot.and_then(|slot| results::position_of(&slot.row_key));
        let keys = batch.ops.iter().flat_map(|op| {
            let name = batch.namespace_of(op);
            op.positions().map(move |key| (name, key))
        });
        let mut only_owner = None;
        for (name, key) in keys.chain(result) {
            let owner = self.owner_at(state, name, key)?;
            if *only_owner.get_or_insert(owner) != owner {
                return Ok(Route::Coordinator(own, 0));
            }
        }
        let owner = only_owner.unwrap_or(own);
        // The owner may run a release that does not know the batch's operations.
        if owner != own && self.store.engine().format_level() < batch.format_version() {
            return Ok(Route::Coordinator(own, 0));
        }
        Ok(Route::Shard(owner, 0))
    }

    fn route(&self, request: &CommandRequest, found: &Findings) -> Result<Route> {
        let state = self.members.shard_state()?;
        if let Some(batch) = request.batch() {
            if found.is_split || found.first_key.is_some() {
                return Ok(Route::Coordinator(state.identity.shard, 0));
            }
            return self.route_batch(&state, request, batch);
        }
        let commands = request.commands();
        // Dropping indexes changes the catalog, which takes a transaction.
        if let Some(spread) =
            spread_without_keys(request).filter(|_| !self.may_drop_indexes(request, 1))
        {
            return Ok(Route::Spread(spread));
        }
        let name = request
            .namespace
            .clone()
            .unwrap_or_else(|| database_name(request.db));
        let namespace = self.store.backend.namespace(&name);
        let owner = |key: &[u8]| match &namespace {
            Ok(namespace) => self.router.owner_of(&state, namespace, key),
            Err(_) => Ok(state.identity.shard),
        };
        if let (Some(spread), (Some(command), args)) = (spread_of_keys(request), commands.get(0)) {
            let mut owners = command
                .key_positions(args)
                .map(|at| owner(args.get(at)).ok());
            let first = owners.next();
            if found.is_split || owners.any(|other| Some(other) != first) {
                return Ok(Route::Spread(spread));
            }
        }
        let step = request.first_step_len();
        if commands.scripts_among(step).next().is_some() {
            self.redis.scripts().require_enabled()?;
        }
        let changes_catalog = commands.changes_catalog_among(step);
        let declared = commands.commands().take(step).flat_map(|(command, args)| {
            let positions = command.map(|command| command.key_positions(args));
            positions.into_iter().flatten().map(move |at| args.get(at))
        });
        let watched = request
            .watched
            .iter()
            .map(|watched| self.owner_at(&state, watched.ns.name(), &watched.key));
        let mut owners = watched.chain(declared.map(owner)).flatten();
        let first_owner = owners.next();
        let is_catalog = |(name, _): &Position| name == rows::CATALOG_NAMESPACE;
        let coordinator = if changes_catalog || found.first_key.as_ref().is_some_and(is_catalog) {
            CATALOG_SHARD
        } else {
            state.identity.shard
        };
        if found.is_split || owners.any(|other| Some(other) != first_owner) {
            return Ok(Route::Coordinator(coordinator, step));
        }
        let shard = if let Some((name, key)) = &found.first_key {
            self.owner_at(&state, name, key)?
        } else if let Some(watched) = request.watched.first() {
            self.owner_at(&state, watched.ns.name(), &watched.key)?
        } else if changes_catalog {
            CATALOG_SHARD
        } else {
            let key = commands.commands().take(step).find_map(first_key);
            key.map_or(Ok(state.identity.shard), owner)?
        };
        // Only the shard that owned an absent key at `WATCH` can check that it has stayed absent. If that is another
        // shard, the transaction needs a coordinator.
        let is_watched_elsewhere = |watched| {
            let noted = self.coordinator.shard_of_absence(watched);
            noted.is_some_and(|noted| noted != shard)
        };
        if request.watched.iter().any(is_watched_elsewhere) {
            return Ok(Route::Coordinator(coordinator, step));
        }
        let may_run_scripts = self.redis.scripts().require_enabled().is_ok();
        let stays = |at| {
            let (command, args) = commands.get(at);
            first_key((command, args)).is_none_or(|key| owner(key).ok() == Some(shard))
                && (may_run_scripts || !command.is_some_and(DataCommand::runs_script))
        };
        let mut count = step;
        while count < commands.len() && (count..commands.step_end(count)).all(stays) {
            count = commands.step_end(count);
        }
        Ok(Route::Shard(shard, count))
    }

    /// Runs the first `count` commands in one shard, or has it coordinate them.
    async fn run_in(
        &self,
        caller: &Caller,
        shard: ShardId,
        coordinates: bool,
        request: &Arc<CommandRequest>,
        count: usize,
        unblock: &Unblock,
    ) -> Sent {
        let is_own = self
            .members
            .shard_identity()
            .is_some_and(|identity| identity.shard == shard);
        let run = self.run_of(request, count, !is_own || !self.store.backend.is_leader());
        let sent = if !is_own {
            tokio::select! {
                biased;
                sent = Box::pin(self.execute_in_shard(caller, shard, &run, coordinates)) => sent,
                // Dropping the call withdraws it.
                () = until_client_left(unblock), if run.may_wait() => Sent::Answered(Err(client_left().into())),
            }
        } else if coordinates {
            Sent::Answered(Box::pin(self.coordinator.run_over_shards(caller, &run, unblock)).await)
        } else {
            Sent::Answered(
                self.forwarder
                    .execute_in_cluster(caller, &run, unblock)
                    .await,
            )
        };
        match sent {
            Sent::Answered(Ok(response)) if !response.is_aborted => {
                self.keep_sources(request, &response);
                if (changes_stored_code(&run) || self.may_drop_indexes(&run, count))
                    && let Err(error) = shielded(Box::pin(self.spread_script_changes(&run))).await
                {
                    return Sent::Answered(Err(error.into()));
                }
                Sent::Answered(Ok(response))
            }
            other => other,
        }
    }
}

/// Resolves if a wait is ended because its client has left.
async fn until_client_left(unblock: &Unblock) {
    unblock.wait().await;
    if !cancellation::is_cancelled() {
        std::future::pending().await
    }
}

/// Fails the first `count` commands. The later commands of a pipeline belong to other shards, and still run.
fn fail_run(
    request: &CommandRequest,
    count: usize,
    error: CommandError,
) -> Result<CommandResponse, CommandError> {
    if request.form != Form::Pipeline
        || error.is_outcome_unknown()
        || error.is_for_first_command()
        || cancellation::is_cancelled()
    {
        return Err(error);
    }
    let mut response = CommandResponse {
        db: request.db,
        ..CommandResponse::default()
    };
    response.append_error(&error, count);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use firn_redis::CommandList;

    use super::*;

    fn request(form: Form, commands: &[&[&str]]) -> CommandRequest {
        let mut list = CommandList::default();
        for words in commands {
            list.add(words).unwrap();
        }
        CommandRequest {
            form,
            ..CommandRequest::of(list)
        }
    }

    fn three_gets(form: Form) -> CommandRequest {
        request(form, &[&["GET", "a"], &["GET", "b"], &["GET", "z"]])
    }

    #[test]
    fn a_shard_that_is_down_fails_only_its_own_commands_of_a_pipeline() {
        let error = unavailable(1, "no node answers");
        let response = fail_run(&three_gets(Form::Pipeline), 2, error.into()).unwrap();
        let [first_end, second_end] = response.ends[..] else {
            panic!("{response:?}");
        };
        let (first, second) = response.reply.split_at(first_end);
        assert_eq!(second_end, response.reply.len());
        assert_eq!(first, second);
        let text = String::from_utf8_lossy(first);
        assert!(text.starts_with('-') && text.contains("shard 1"), "{text}");
    }

    #[test]
    fn a_transaction_fails_as_a_whole() {
        let error = unavailable(1, "no node answers");
        assert!(fail_run(&three_gets(Form::Transaction), 3, error.into()).is_err());
    }

    /// An error reply would tell the client that nothing was written.
    #[test]
    fn an_unknown_outcome_is_never_a_reply() {
        let error = Error::new(Code::OutcomeUnknown, "the reply was lost");
        let failed = fail_run(&three_gets(Form::Pipeline), 2, error.into());
        assert!(
            matches!(failed, Err(CommandError::Failed(error)) if error.code == Code::OutcomeUnknown)
        );
    }

    /// Spreading a command of a transaction would commit it apart from the others.
    #[test]
    fn only_commands_outside_transactions_are_spread_over_shards() {
        let mset: &[&str] = &["MSET", "a", "1", "z", "2"];
        let keys: &[&str] = &["KEYS", "*"];
        assert!(spread_of_keys(&request(Form::Pipeline, &[mset, keys])).is_some());
        assert!(spread_without_keys(&request(Form::Pipeline, &[mset, keys])).is_none());
        assert!(spread_without_keys(&request(Form::Single, &[keys])).is_some());
        assert!(spread_of_keys(&request(Form::Transaction, &[mset, keys])).is_none());
        assert!(spread_without_keys(&request(Form::Transaction, &[keys, mset])).is_none());
    }
}
