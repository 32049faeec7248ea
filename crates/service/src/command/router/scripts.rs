//! Scripts and functions in a sharded store.
//!
//! `SCRIPT LOAD` and the functions are part of the catalog. `EVAL` is not: the node that receives it keeps the source,
//! and sends a later `EVALSHA` as an `EVAL`, because the shard that runs it may never have seen the script.
//!
//! Loading a script that all shards are known to have changes nothing, so the client's node answers it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::tasks::join_all;
use firn_common::wire_enum;
use firn_redis::import::batch;
use firn_redis::reply::ReplyBuffer;
use firn_redis::state::script_registry::{Kind, ScriptId};
use firn_redis::syntax::args::{ArgBuffer, Args};
use firn_redis::table::COMMANDS;
use firn_redis::{CommandList, CommandRequest, CommandResponse, DataCommand, Form};
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::error::{Error, Result};
use tokio::time::timeout;

use crate::command::router::CommandRouter;

/// How long a node that does not answer delays a command that goes to all nodes.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Acts on the scripts in a node's memory. The reply says whether a script was killed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScriptsCall {
    KillScripts,
    KillFunctions,
    FlushCache,
}
wire_enum!(ScriptsCall { 1 => KillScripts {}, 2 => KillFunctions {}, 3 => FlushCache {} });

call! {
    impl ScriptsCall,
    kind: kind::SCRIPTS,
    reply: bool,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for ScriptsCall {
    type Server = CommandRouter;

    async fn serve(self, command_router: &Arc<CommandRouter>) -> Result<Self::Reply> {
        Ok(match self {
            Self::KillScripts => command_router.redis.scripts().kill(Kind::Script),
            Self::KillFunctions => command_router.redis.scripts().kill(Kind::Function),
            Self::FlushCache => {
                command_router
                    .redis
                    .scripts()
                    .flush(command_router.store.engine().last_seqno());
                false
            }
        })
    }
}

/// The scripts that a request loads.
fn loaded_scripts(request: &CommandRequest) -> Vec<ScriptId> {
    let is_load = |command: &DataCommand| command.name == "script|load";
    let commands = request.commands().commands();
    let loads = commands.filter(|(command, _)| command.is_some_and(is_load));
    loads.map(|(_, args)| ScriptId::of(args.get(2))).collect()
}

/// Whether a request changes the stored scripts or functions, itself or through a batch of an import.
pub(super) fn changes_stored_code(request: &CommandRequest) -> bool {
    let imports_functions = |(command, args): (Option<&DataCommand>, Args<'_>)| {
        let is_import = command.is_some_and(|command| command.name == "firn.import");
        is_import && args.len() > 2 && batch::changes_functions(args.get(2))
    };
    let commands = request.commands();
    commands.changes_catalog_among(commands.len()) || commands.commands().any(imports_functions)
}

impl CommandRouter {
    /// The response to a request that only loads scripts which all shards have. `None` for any other request.
    pub(super) async fn load_known_scripts(
        &self,
        request: &CommandRequest,
    ) -> Result<Option<CommandResponse>> {
        let ids = loaded_scripts(request);
        if ids.len() != request.commands().len() || !request.watched.is_empty() {
            return Ok(None);
        }
        self.redis.scripts().require_enabled()?;
        let mut reply = ReplyBuffer::new();
        let mut ends = Vec::new();
        for id in ids {
            if !self
                .catalog
                .all_shards_have_script(id.as_bytes().to_vec())
                .await?
            {
                return Ok(None);
            }
            reply.bulk(id.as_bytes());
            if request.form != Form::Single {
                ends.push(reply.bytes.len());
            }
        }
        Ok(Some(CommandResponse {
            reply: reply.bytes,
            ends,
            db: request.db,
            ..CommandResponse::default()
        }))
    }

    /// Sends a call to every node of every shard. Returns whether any answered `true`.
    pub(super) async fn call_all_nodes(&self, call: ScriptsCall) -> Result<bool> {
        let mut shards = self.members.other_shards()?;
        shards.push(self.members.shard_state()?.identity.shard);
        let mut peers = Vec::new();
        for shard in shards {
            peers.append(&mut self.rpc.members_of(shard)?);
        }
        let mut calls = Vec::with_capacity(peers.len());
        for peer in &peers {
            calls.push(timeout(NODE_TIMEOUT, self.rpc.call_node(peer, &call)));
        }
        let answers = join_all(calls).await;
        Ok(answers.iter().any(|answer| matches!(answer, Ok(Ok(true)))))
    }

    /// Waits until all shards have the changes that a request has made to the stored scripts and functions.
    pub(super) async fn spread_script_changes(&self, request: &CommandRequest) -> Result<()> {
        let published = self.catalog.publish().await;
        let is_flush = |command: &DataCommand| command.name == "script|flush";
        if request
            .commands()
            .commands()
            .any(|(command, _)| command.is_some_and(is_flush))
        {
            let flushed = self.call_all_nodes(ScriptsCall::FlushCache).await;
            flushed.map_err(Error::after_commit)?;
        }
        published?;
        let loaded = loaded_scripts(request);
        if !loaded.is_empty() {
            // Ignore a failure: the scripts are loaded either way. Without the record that all shards have them, the
            // next `SCRIPT LOAD` merely contacts all shards again.
            let ids = loaded
                .iter()
                .map(|id| Bytes::copy_from_slice(id.as_bytes()));
            let _ = self.catalog.write_script_receipts(ids.collect()).await;
        }
        Ok(())
    }

    /// A request with only the first `count` commands. If it `leaves_node`, each `EVALSHA` whose source this node has
    /// becomes an `EVAL`, because the receiver may not know the script.
    pub(super) fn run_of(
        &self,
        request: &Arc<CommandRequest>,
        count: usize,
        leaves_node: bool,
    ) -> Arc<CommandRequest> {
        let all = request.commands();
        let has_scripts = leaves_node && all.scripts_among(count).next().is_some();
        if count == all.len() && !has_scripts {
            return Arc::clone(request);
        }
        let mut commands = CommandList::default();
        for (row, args) in all.rows().take(count) {
            match has_scripts.then(|| self.with_source(row, args)).flatten() {
                Some((row, args)) => commands.push(row, args.args()),
                None => commands.push(row, args),
            }
        }
        Arc::new(request.with_commands(commands))
    }

    /// The `EVAL` that does the same as an `EVALSHA`, if this node has the source.
    fn with_source(&self, row: u16, args: Args<'_>) -> Option<(u16, ArgBuffer)> {
        let name: &[u8] = match COMMANDS.rows.get(usize::from(row))?.name {
            "evalsha" => b"eval",
            "evalsha_ro" => b"eval_ro",
            _ => return None,
        };
        let (source, _) = self.redis.scripts().get(&ScriptId::parse(args.get(1))?)?;
        let mut words: ArgBuffer = [name, &*source].into_iter().collect();
        args.from(2).iter().for_each(|arg| words.push(arg));
        Some((COMMANDS.find(name)?, words))
    }

    /// Keeps the source of each `EVAL` that has succeeded.
    pub(super) fn keep_sources(&self, request: &CommandRequest, response: &CommandResponse) {
        let starts = std::iter::once(0).chain(response.ends.iter().copied());
        for ((command, args), start) in request.commands().commands().zip(starts) {
            let is_eval = command.is_some_and(|command| matches!(command.name, "eval" | "eval_ro"));
            if is_eval && response.reply.get(start).is_some_and(|kind| *kind != b'-') {
                let id = ScriptId::of(args.get(1));
                if self.redis.scripts().get(&id).is_none() {
                    self.redis.scripts().add(id, args.get(1).into());
                }
            }
        }
    }
}
