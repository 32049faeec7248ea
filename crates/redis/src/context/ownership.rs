//! Loads the [fence](super::fence) for a step, and checks declared keys, reads and snapshots against it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_replica::shard::{ShardState, Span, results};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::range::{Bounds, span_of};

use super::Context;
use crate::error::{CommandError, CommandResult, Fenced, FencedBy};
use crate::spec::Command;
use crate::syntax::args::Args;

impl Context {
    fn current_shard_state(&self) -> Option<Arc<ShardState>> {
        self.redis.store.backend.node()?.fence().state()
    }

    /// Checks the next command against the shard's current state, if the store is sharded. Call it after the read
    /// barrier.
    #[inline]
    pub fn load_fence(&mut self) {
        // A transaction over shards may use any key.
        self.fence.state = self
            .current_shard_state()
            .filter(|_| self.txn.shard_reads.is_none());
        *self.fence.has_own_key.get_mut() = false;
    }

    /// Checks the keys that a command declares, so that it fails the same way whichever of them it would use.
    ///
    /// # Errors
    /// [`CommandError::Fenced`].
    #[inline]
    pub fn check_declared_keys<R>(&self, command: &Command<R>, args: Args<'_>) -> CommandResult {
        let Some(state) = &self.fence.state else {
            return Ok(());
        };
        if command.changes_catalog() {
            let has_own_key = self.fence.has_own_key.swap(true, Ordering::Relaxed);
            return if state.is_catalog_shard() {
                Ok(())
            } else {
                Err(Fenced::catalog(has_own_key))
            };
        }
        let mut uses = command.uses(args);
        uses.try_for_each(|(right, key)| self.fence.check_key(&self.ns, key, right))
    }

    /// Checks that this shard may read and write a row of the namespace of [results].
    pub(crate) fn check_result_row(&self, rows: &ScopedNamespace, row_key: &[u8]) -> CommandResult {
        let (Some(state), Some((name, position))) =
            (&self.fence.state, results::position_of(row_key))
        else {
            return Ok(());
        };
        let ns = self.redis.store.scoped_namespace(&self.caller, name)?;
        self.fence.check_key(&ns, position, Right::Write)?;
        let checked = state.check_read(rows.namespace.id(), row_key);
        checked.map_err(|lock| self.fence.refuse(&ns, Span::of_key(position), &lock))
    }

    /// Keeps a command to the catalog shard, which then runs it or coordinates it, whichever shards own its keys.
    pub(crate) fn require_catalog_shard(&self) -> CommandResult {
        let has_own_key = self.fence.has_own_key.swap(true, Ordering::Relaxed);
        match self.current_shard_state() {
            Some(state) if !state.is_catalog_shard() => Err(Fenced::catalog(has_own_key)),
            _ => Ok(()),
        }
    }

    /// Stops a transaction in a shard's executor, so that the client's node runs it.
    pub(crate) fn require_clients_node(&self) -> CommandResult {
        if self.fence.state.is_some() && self.txn.write_set.is_some() {
            Err(CommandError::Fenced(Box::new(Fenced {
                namespace: self.ns.name().to_owned(),
                span: Span::ALL,
                by: FencedBy::Boundary,
            })))
        } else {
            Ok(())
        }
    }

    /// Confirms a read or a snapshot that was made outside a transaction.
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

    /// Calls `open`, which takes a snapshot of the keys within `bounds`. No condition covers those keys, so the shard
    /// must own all of them at that moment.
    pub(crate) fn open_fenced<T>(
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
