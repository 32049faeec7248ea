//! The commands that work on the keys of several shards, outside transactions and scripts. The node that receives one
//! runs it.
//!
//! A command on keys runs its usual handler, on a write set that already holds the keys as they were at one instant.
//! Its writes become one batch over shards. Deletes remove only the metadata of collections: garbage collection in
//! each shard removes their subkeys.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Condition;
use firn_redis::context::{self, KeyEntry, WriteSet};
use firn_redis::error::{CommandError, CommandResult};
use firn_redis::pubsub::event::notify;
use firn_redis::script::NOT_BUSY;
use firn_redis::search::Task;
use firn_redis::spec::facts::Spread;
use firn_redis::table::COMMANDS;
use firn_redis::{CommandRequest, CommandResponse, Context, Form};
use firn_store::access::Caller;
use firn_store::backend::{Consistency, ScopedNamespace};
use firn_store::error::{Error, RETRY_SOON_MS, Result};
use firn_store::pool::WorkKind;

use crate::command::router::CommandRouter;
use crate::command::router::scripts::ScriptsCall;

/// How a request's first command runs over shards, unless it must be part of a transaction.
fn spread_of(request: &CommandRequest) -> Option<Spread> {
    if request.form == Form::Transaction || request.result_slot.is_some() {
        return None;
    }
    request.commands().get(0).0?.facts.spread
}

/// Like `spread_of`, only for commands with keys. Those run over shards if their keys have several owners.
pub(super) fn spread_of_keys(request: &CommandRequest) -> Option<Spread> {
    spread_of(request).filter(|spread| spread.has_keys())
}

/// Like `spread_of`, only for commands without keys. Those always run over shards.
pub(super) fn spread_without_keys(request: &CommandRequest) -> Option<Spread> {
    spread_of(request).filter(|spread| !spread.has_keys())
}

/// Whether one of the first `count` commands empties databases.
pub(super) fn flushes(request: &CommandRequest, count: usize) -> bool {
    let mut commands = request.commands().commands().take(count);
    commands.any(|(command, _)| command.is_some_and(|command| command.facts.is_flush))
}

/// Keys with what was found under them.
type Reads = Vec<(Bytes, Option<KeyEntry>)>;

/// Runs the handler of the request's first command, which may read only `reads`. Leaves its writes in the batch.
fn run_handler(context: &mut Context, request: &CommandRequest, reads: &Reads) -> CommandResult {
    let (Some(command), args) = request.commands().get(0) else {
        return Ok(());
    };
    context.is_spread = true;
    let mut writes = WriteSet::default();
    for (key, found) in reads {
        writes.record_read(&context.txn.ns, key, found);
    }
    context.txn.use_write_set(writes);
    context.run_step(|context| context.run(command.run, command, args))
}

impl CommandRouter {
    pub(super) fn context_for(
        &self,
        caller: &Caller,
        request: &CommandRequest,
    ) -> Result<Box<Context>, CommandError> {
        let mut context = Box::new(Context::new(
            Arc::clone(&self.redis),
            caller.clone(),
            &COMMANDS,
        ));
        context.out.proto = request.proto;
        context.notify_flags = request.notify_flags;
        context.may_block = true;
        match &request.namespace {
            Some(name) => context.select_namespace(name)?,
            None => context.select_existing(request.db)?,
        }
        Ok(context)
    }

    /// Runs the first command of a request.
    pub(super) async fn run_spread(
        &self,
        caller: &Caller,
        spread: Spread,
        request: &Arc<CommandRequest>,
    ) -> Result<CommandResponse, CommandError> {
        // This node may not know a new namespace yet.
        if matches!(spread, Spread::DeleteRange) || self.context_for(caller, request).is_err() {
            self.store.read_barrier(false, None).await?;
        }
        let mut context = self.context_for(caller, request)?;
        let (command, args) = request.commands().get(0);
        let ns = context.ns.clone();
        match spread {
            Spread::Get | Spread::Exists | Spread::Set | Spread::Delete | Spread::DeleteRange => {
                context = self.run_on_keys(caller, spread, request, &ns).await?;
            }
            Spread::Keys => self.keys_over_shards(caller, &mut context, args).await?,
            Spread::Scan => self.scan_over_shards(caller, &mut context, args).await?,
            Spread::Page => self.page_over_shards(caller, &mut context, args).await?,
            Spread::Search => context = self.search(context, request).await?,
            Spread::Count => {
                let count = self.key_counter.count_over_shards(&ns).await?;
                context.out.number(count);
            }
            Spread::Sample => {
                let key = self.key_counter.sample_over_shards(&ns).await?;
                context.out.bulk_or_null(key.as_deref());
            }
            Spread::KillScripts | Spread::KillFunctions => {
                let call = if spread == Spread::KillScripts {
                    ScriptsCall::KillScripts
                } else {
                    ScriptsCall::KillFunctions
                };
                command.map_or(Ok(()), |kill| kill.require_script_permission(caller))?;
                if self.call_all_nodes(call).await? {
                    context.out.ok()
                } else {
                    return Err(NOT_BUSY);
                }
            }
        }
        self.redis.add_job_lookups(&context.lookups);
        let reply = std::mem::take(&mut context.out.bytes);
        Ok(CommandResponse {
            ends: Vec::from_iter((request.form == Form::Pipeline).then_some(reply.len())),
            reply,
            events: context.take_events(),
            db: request.db,
            ..CommandResponse::default()
        })
    }

    /// Runs `FT.SEARCH` or `FT.INFO`. Returns the context with the reply.
    async fn search(
        &self,
        context: Box<Context>,
        request: &Arc<CommandRequest>,
    ) -> Result<Box<Context>, CommandError> {
        let is_stale = request.is_stale && request.at_least.is_none();
        let level = if is_stale {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        self.store.read_barrier(is_stale, None).await?;
        let request = Arc::clone(request);
        let look_up = move || Ok((Task::new(&context, request.commands().get(0).1), context));
        let (task, mut context) = self.store.queue(WorkKind::Small, look_up).await?;
        let task = task?;
        let outcome = self.search_over_shards(&task, level).await?;
        let reply = move || task.reply(&outcome, &mut context).map(|()| context);
        Ok(self.store.queue(WorkKind::Small, reply).await?)
    }

    /// Reads the command's keys, runs its handler and writes its batch. Returns the context with the reply.
    async fn run_on_keys(
        &self,
        caller: &Caller,
        spread: Spread,
        request: &Arc<CommandRequest>,
        ns: &ScopedNamespace,
    ) -> Result<Box<Context>, CommandError> {
        let deadline = self.store.clock().monotonic() + self.members.request_timeout();
        loop {
            let reads = self.read_for(spread, request, ns).await?;
            let mut context = self.context_for(caller, request)?;
            let request = Arc::clone(request);
            let run = self.store.queue(WorkKind::Small, move || {
                let done = run_handler(&mut context, &request, &reads);
                Ok(done.map(|()| (context, reads)))
            });
            let (mut context, reads) = run.await??;
            let mut batch = std::mem::take(&mut context.txn.batch);
            if batch.is_empty() {
                return Ok(context);
            }
            // Require only that each key still exists or is still absent, because the reply and the events depend on
            // nothing else.
            for (key, found) in &reads {
                let condition = found
                    .as_ref()
                    .map_or(Condition::Absent, |_| Condition::Exists);
                batch.require(ns, key, condition)?;
            }
            match self.committer.write_to_shards(batch).await {
                Err(error) if error.code == Code::ConditionFailed => {}
                written => return Ok(written.map(|_| context)?),
            }
            if self.store.clock().monotonic() >= deadline {
                let detail = "other clients keep creating and deleting these keys of several shards; nothing was \
                              written. Try again, or name fewer keys at a time";
                return Err(Error::overloaded(detail, RETRY_SOON_MS).into());
            }
        }
    }

    /// Checks the permissions on the command's keys, and reads as much of them as its handler needs.
    async fn read_for(
        &self,
        spread: Spread,
        request: &CommandRequest,
        ns: &ScopedNamespace,
    ) -> Result<Reads> {
        let (Some(command), args) = request.commands().get(0) else {
            return Ok(Vec::new());
        };
        let mut keys = Vec::new();
        for (right, key) in command.uses(args) {
            ns.need(right, key)?;
            self.store.check_size(key, 0)?;
            keys.push(Bytes::copy_from_slice(key));
        }
        keys.sort_unstable();
        keys.dedup();
        let level = if request.is_stale && request.at_least.is_none() && !command.flags.writes {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        let name = ns.name();
        let wanted = keys.clone();
        let found = match spread {
            Spread::DeleteRange => return Ok(Vec::new()),
            Spread::Set if request.notify_flags & notify::NEW == 0 => return Ok(Vec::new()),
            Spread::Get => {
                self.scanner
                    .read_keys_over_shards(name, wanted, level)
                    .await?
            }
            _ => {
                self.scanner
                    .read_metadata_over_shards(name, wanted, level)
                    .await?
            }
        };
        // A collection counts as missing for `MGET`, and as a string for the others.
        let entries = found.into_iter().map(|found| {
            let found =
                found.filter(|found| found.kind.is_none() || !matches!(spread, Spread::Get))?;
            Some(KeyEntry {
                value: context::Bytes::Written(found.value),
                is_typed: false,
                expiry: None,
                version: found.version,
            })
        });
        Ok(keys.into_iter().zip(entries).collect())
    }
}
