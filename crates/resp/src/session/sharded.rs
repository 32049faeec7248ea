//! What a connection does differently in a sharded store.
//!
//! A read of keys that this node's shard owns runs on the connection, as without shards. Every other read joins the
//! pipeline, which the service routes like the commands that write.

use firn_service::redis::Watched;
use firn_service::redis::args::ArgBuffer;
use firn_service::redis::multi_get::MAX_KEYS;
use firn_service::redis::spec::ExecMode;

use super::Session;
use crate::command::{Command, CommandHandler};
use crate::parse::{Args, peek_get_keys};
use crate::wait::{Stop, WaitResult};

/// With this many runs of keys of this shard and of others, the service answers `GET`s with one multi-get.
const MIN_ALTERNATING_RUNS: usize = 4;

impl Session {
    /// Whether the `GET`s in `rest`, the remaining input, will be one multi-get. The current one then saves its own
    /// read barrier by joining them.
    pub(super) fn are_gets_alternating(&mut self, rest: &[u8]) -> bool {
        let needs_barrier = self.request.is_empty()
            && !self.consistency.has_read_barrier
            && !self.consistency.stale;
        if rest.is_empty()
            || !needs_barrier
            || self.multi.queue.is_some()
            || !self.store().is_sharded()
        {
            return false;
        }
        let Some(row) = self.table.find(b"get") else {
            return false;
        };
        let get = &self.table.rows[usize::from(row)];
        let mut keys = Vec::with_capacity(MAX_KEYS);
        peek_get_keys(rest, MAX_KEYS, &mut keys);
        self.load_fence();
        let mut are_own = Vec::with_capacity(keys.len());
        for key in keys {
            let words: ArgBuffer = [get.name.as_bytes(), key].into_iter().collect();
            are_own.push(self.check_declared_keys(get, words.args()).is_ok());
        }
        are_own.dedup();
        are_own.len() >= MIN_ALTERNATING_RUNS
    }

    /// Prepares a read on a cluster node. Returns `false` if the command must join the pipeline instead.
    #[inline]
    pub(super) fn prepare_read(&mut self, command: &Command, args: Args<'_>) -> Result<bool, Stop> {
        if command.name == "watch" {
            return Ok(true);
        }
        // A lagging node learns during the barrier that the store is sharded, and is then called again.
        self.load_fence();
        if self.service().store().is_sharded() && matches!(command.run, CommandHandler::Data(_)) {
            // Another shard's keys need no barrier here. `Context::run` checks the keys again.
            let is_routed = match command.exec_mode {
                ExecMode::BlockingPool => command.group != "scripting",
                _ if std::mem::take(&mut self.current.begins_multi_get) => true,
                _ => {
                    !self.consistency.has_read_barrier
                        && self.check_declared_keys(command, args).is_err()
                }
            };
            if is_routed && !command.flags.blocks {
                return Ok(false);
            }
        }
        self.require_barrier().map(|()| true)
    }

    /// Records a write whose log index is unknown or belongs to another shard.
    pub(super) fn record_unindexed_write(&mut self) {
        self.consistency.has_unindexed_write = true;
        self.consistency.has_read_barrier = false;
    }

    /// The versions that `WATCH` must note. `None`: the store is not sharded, and this node may read them.
    pub(crate) fn versions_in_shards(
        &mut self,
        keys: Args<'_>,
    ) -> Result<Option<Vec<Watched>>, Stop> {
        if !self.service().store().is_sharded() {
            self.require_barrier()?;
            return Ok(None);
        }
        if let Some(WaitResult::Versions(versions)) = self.current.wait_result.take() {
            return Ok(Some(versions?));
        }
        let keys = keys.iter().map(<[u8]>::to_vec).collect();
        let service = self.service().clone();
        let ns = self.ns.clone();
        // The transaction must not see an older state than these versions.
        self.consistency.has_read_barrier = false;
        Err(Stop::look_up(async move {
            WaitResult::Versions(service.coordinator().watch_over_shards(&ns, keys).await)
        }))
    }
}
