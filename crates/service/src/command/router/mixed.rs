//! Pipelines that alternate between shards.
//!
//! Going from shard to shard would wait for each in turn, and sending each its part at once would break the order of
//! the connection. So the steps take effect at one instant: `GET`s as one multi-get, and others in one commit over
//! shards. If that fails and has written nothing, they go shard by shard, so that a failure hits only its own steps.

use std::collections::BTreeSet;

use bytes::Bytes;
use firn_redis::context::wait::Unblock;
use firn_redis::error::{CommandError, WRONG_TYPE};
use firn_redis::reply::FLUSH_BYTES;
use firn_redis::{CommandRequest, CommandResponse, DataCommand, Form, database_name};
use firn_replica::shard::ShardId;
use firn_store::access::{Caller, Right};
use firn_store::backend::Consistency;

use crate::command::router::CommandRouter;

/// With fewer changes of the owner, going shard by shard takes fewer round trips.
const MIN_OWNER_CHANGES: usize = 3;
/// After a response to fewer commands, the values are too large to fetch all of them again for the next few.
const MIN_USEFUL_COMMANDS: usize = 32;

type Filter = fn(&DataCommand) -> bool;

/// The commands that a run may include: at first all that can, and after a failure only those that are never slow.
pub(super) const CANDIDATES: [Filter; 2] = [DataCommand::can_share_commit, is_never_slow];

fn is_never_slow(command: &DataCommand) -> bool {
    command.can_share_commit() && !command.runs_script() && !command.is_unbounded_read()
}

/// The first steps of a pipeline, which run together.
pub(super) struct MixedRun {
    /// The number of their commands.
    pub(super) count: usize,
    /// The owners of their keys.
    shards: BTreeSet<ShardId>,
}

impl CommandRouter {
    /// The steps that should run together, if there are any.
    pub(super) fn mixed_run(
        &self,
        request: &CommandRequest,
        is_included: Filter,
    ) -> Option<MixedRun> {
        let commands = &request.commands;
        let has_several_steps =
            request.form == Form::Pipeline && request.first_step_len() < commands.len();
        if !has_several_steps || request.is_shard_by_shard || request.namespace.is_some() {
            return None;
        }
        let state = self.members.shard_state().ok()?;
        let namespace = self
            .store
            .backend
            .namespace(&database_name(request.db))
            .ok()?;
        let can_share = |at| commands.get(at).0.is_none_or(is_included);
        let count = commands
            .steps()
            .take_while(|step| step.clone().all(can_share))
            .last()?
            .end;
        let mut owners = Vec::new();
        for (command, args) in commands.commands().take(count) {
            for at in command
                .into_iter()
                .flat_map(|command| command.key_positions(args))
            {
                owners.push(
                    self.router
                        .owner_of(&state, &namespace, args.get(at))
                        .ok()?,
                );
            }
        }
        owners.dedup();
        if owners.len() <= MIN_OWNER_CHANGES || count == request.first_step_len() {
            return None;
        }
        let shards = BTreeSet::from_iter(owners);
        let is_any_down = shards.iter().any(|shard| self.rpc.seems_down(*shard));
        (!is_any_down).then_some(MixedRun { count, shards })
    }

    /// Runs the steps, or the first few. `None` if nothing was written, and they must go shard by shard.
    ///
    /// # Errors
    /// Their outcome is unknown.
    pub(super) async fn run_mixed(
        &self,
        caller: &Caller,
        request: &CommandRequest,
        run: &MixedRun,
        unblock: &Unblock,
    ) -> Result<Option<CommandResponse>, CommandError> {
        let is_get = |at| {
            request
                .commands
                .get(at)
                .0
                .is_some_and(|command| command.name == "get")
        };
        let response = if (0..run.count).all(is_get) {
            self.multi_get(caller, request, run.count).await.ok()
        } else {
            let shards = run.shards.clone();
            self.coordinator
                .run_in_order(caller, request, run.count, shards, unblock)
                .await?
        };
        let Some(mut response) = response else {
            return Ok(None);
        };
        self.keep_sources(request, &response);
        response.is_shard_by_shard = response.ends.len() < run.count.min(MIN_USEFUL_COMMANDS);
        Ok(Some(response))
    }

    /// Answers `count` `GET`s, or the first few if their values are large.
    async fn multi_get(
        &self,
        caller: &Caller,
        request: &CommandRequest,
        count: usize,
    ) -> Result<CommandResponse, CommandError> {
        let mut context = self.context_for(caller, request)?;
        let mut keys = Vec::with_capacity(count);
        for key in request.commands.keys().take(count) {
            context.ns.need(Right::Read, key)?;
            context.check_size(key, 0)?;
            keys.push(Bytes::copy_from_slice(key));
        }
        let name = context.ns.name().to_owned();
        let entries = self
            .scanner
            .read_keys_over_shards(&name, keys, Consistency::Linearizable)
            .await?;
        let mut ends = Vec::with_capacity(count);
        for entry in entries {
            context.lookups.hits += u64::from(entry.is_some());
            context.lookups.misses += u64::from(entry.is_none());
            match entry {
                Some(entry) if entry.kind.is_some() => context.write_error(WRONG_TYPE),
                Some(entry) => context.out.bulk(&entry.value),
                None => context.out.null(),
            }
            ends.push(context.out.bytes.len());
            if context.out.bytes.len() >= FLUSH_BYTES {
                break;
            }
        }
        self.redis.add_job_lookups(&context.lookups);
        Ok(CommandResponse {
            reply: std::mem::take(&mut context.out.bytes),
            ends,
            db: request.db,
            ..CommandResponse::default()
        })
    }
}
