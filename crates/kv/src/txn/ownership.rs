//! Loads the [fence](super::fence) for a step, and checks declared keys, reads and snapshots against it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_common::Span;
use firn_replica::shard::{ShardState, results};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::range::{Bounds, span_of};

use super::Transaction;
use crate::error::{CommandError, CommandResult, Fenced, FencedBy};

impl Transaction {
    fn current_shard_state(&self) -> Option<Arc<ShardState>> {
        self.kv.store.backend.node()?.fence().state()
    }

    /// Checks the next command against the shard's current state, if the store is sharded. Call it after the read
    /// barrier.
    #[inline]
    pub fn load_fence(&mut self) {
        // A transaction over shards may use any key.
        self.fence.state = self
            .current_shard_state()
            .filter(|_| self.shard_reads.is_none());
        *self.fence.has_own_key.get_mut() = false;
    }

    /// Whether the transaction may use only keys of this shard.
    #[inline]
    pub fn has_fence(&self) -> bool {
        self.fence.state.is_some()
    }

    /// Checks that this shard may use a key of the selected namespace now.
    #[inline]
    pub fn check_fence(&self, key: &[u8], right: Right) -> CommandResult {
        self.fence.check_key(&self.ns, key, right)
    }

    /// Checks that this shard may read and write a row of the namespace of [results].
    pub fn check_result_row(&self, rows: &ScopedNamespace, row_key: &[u8]) -> CommandResult {
        let (Some(state), Some((name, position))) =
            (&self.fence.state, results::position_of(row_key))
        else {
            return Ok(());
        };
        let ns = self.kv.store.scoped_namespace(&self.caller, name)?;
        self.fence.check_key(&ns, position, Right::Write)?;
        let checked = state.check_read(rows.namespace.id(), row_key);
        checked.map_err(|lock| self.fence.refuse(&ns, Span::of_key(position), &lock))
    }

    /// Fails unless this is the catalog's shard. The command is then routed there, and that shard runs or coordinates
    /// it, whichever shards own its keys.
    pub fn require_catalog_shard(&self) -> CommandResult {
        let has_own_key = self.fence.has_own_key.swap(true, Ordering::Relaxed);
        match self.current_shard_state() {
            Some(state) if !state.is_catalog_shard() => Err(Fenced::catalog(has_own_key)),
            _ => Ok(()),
        }
    }

    /// Stops a transaction in a shard's executor, so that the client's node runs it.
    pub fn require_clients_node(&self) -> CommandResult {
        if self.fence.state.is_some() && self.write_set.is_some() {
            Err(CommandError::Fenced(Box::new(Fenced {
                namespace: self.ns.name().to_owned(),
                span: Span::ALL,
                by: FencedBy::Boundary,
            })))
        } else {
            Ok(())
        }
    }

    /// After a read or a snapshot outside the executor, checks that the shard's state has not changed since it was
    /// loaded.
    #[inline]
    pub(crate) fn confirm_fence(&self) -> CommandResult {
        match &self.fence.state {
            Some(state) => self.confirm_state(state, &self.ns),
            None => Ok(()),
        }
    }

    fn confirm_state(&self, state: &Arc<ShardState>, ns: &ScopedNamespace) -> CommandResult {
        match self.current_shard_state() {
            Some(now) if Arc::ptr_eq(&now, state) => Ok(()),
            _ => Err(Fenced::outdated(ns.name())),
        }
    }

    /// Calls `open`, which takes a snapshot of the keys within `bounds`, and checks that the shard owned all of them at
    /// that moment. The batch has no condition that would check this later.
    pub fn open_fenced<T>(
        &self,
        ns: &ScopedNamespace,
        bounds: Bounds,
        open: impl FnOnce(Bounds) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let state = match &self.fence.state {
            Some(_) if ns.is_system() => None,
            Some(state) if self.snapshot.is_some() => Some(Arc::clone(state)),
            Some(_) => self.current_shard_state(),
            None => None,
        };
        let Some(state) = state else {
            return open(bounds);
        };
        let span = span_of(&bounds);
        let opened = open(bounds)?;
        if !span.is_empty() {
            self.fence.check_span_in(&state, ns, &span, Right::Read)?;
        }
        if self.snapshot.is_none() {
            self.confirm_state(&state, ns)?;
        }
        Ok(opened)
    }
}
