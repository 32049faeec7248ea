//! Keeps a command of a sharded store to the keys whose stored values are current: those that this shard owns, and
//! that no intent or move holds. Any other access stops the command with [`CommandError::Fenced`].
//!
//! In the executor these checks only find the offending step early. The safety of an attempt comes from the shard's
//! fence, which judges its batch. A read in a connection's own context has no batch, so it confirms after each access
//! to the store that the shard's state is still the one that it checked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use firn_replica::shard::{Blocker, ShardState, Span};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::range::{Bounds, span_of};

use super::Context;
use crate::error::{CommandError, CommandResult, Fenced, FencedBy};
use crate::spec::Command;
use crate::syntax::args::Args;

/// The state of the shard against which one step is checked.
#[derive(Debug, Default)]
pub(super) struct Fence {
    /// `None` if the store is not sharded.
    state: Option<Arc<ShardState>>,
    /// Whether a frozen piece stops reads too, because the fence refuses conditions on its keys in a batch that writes.
    pub(super) is_strict: bool,
    /// Whether the step has used a key of this shard.
    has_own_key: AtomicBool,
}

impl Fence {
    fn refuse(&self, ns: &ScopedNamespace, span: Span, blocker: &Blocker) -> CommandError {
        let pieces = self
            .state
            .iter()
            .flat_map(|state| [&state.outgoing, &state.incoming]);
        let is_moving = pieces.flatten().any(|moving| {
            moving.piece.namespace == ns.namespace.id() && moving.piece.span.overlaps(&span)
        });
        let by = match blocker {
            Blocker::WrongShard if !self.has_own_key.load(Ordering::Relaxed) => FencedBy::Owner,
            // The keys may be in one shard again when the piece has arrived.
            Blocker::WrongShard if !is_moving => FencedBy::Boundary,
            _ => FencedBy::Lock,
        };
        let namespace = ns.name().to_owned();
        CommandError::Fenced(Box::new(Fenced {
            namespace,
            span,
            by,
        }))
    }

    /// The lock of the frozen piece, if it stops this access to the keys for which `is_inside` holds.
    fn check_frozen(
        &self,
        state: &ShardState,
        ns: &ScopedNamespace,
        right: Right,
        is_inside: impl FnOnce(&Span) -> bool,
    ) -> Result<(), Blocker> {
        let frozen = state
            .frozen()
            .filter(|_| right == Right::Write || self.is_strict);
        match frozen {
            Some(piece) if piece.namespace == ns.namespace.id() && is_inside(&piece.span) => {
                Err(Blocker::Frozen(piece.id))
            }
            _ => Ok(()),
        }
    }

    #[inline]
    pub(super) fn check_key(
        &self,
        ns: &ScopedNamespace,
        key: &[u8],
        right: Right,
    ) -> CommandResult {
        let Some(state) = self.state.as_ref().filter(|_| !ns.is_system()) else {
            return Ok(());
        };
        state
            .check_read(ns.namespace.id(), key)
            .and_then(|()| self.check_frozen(state, ns, right, |piece| piece.contains(key)))
            .map_err(|blocker| self.refuse(ns, Span::of_key(key), &blocker))?;
        self.has_own_key.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn check_span_in(
        &self,
        state: &ShardState,
        ns: &ScopedNamespace,
        span: &Span,
        right: Right,
    ) -> CommandResult {
        if state
            .ranges(ns.namespace.id())
            .within(span)
            .next()
            .is_some()
        {
            self.has_own_key.store(true, Ordering::Relaxed);
        }
        state
            .check_read_span(ns.namespace.id(), span)
            .and_then(|()| self.check_frozen(state, ns, right, |piece| piece.overlaps(span)))
            .map_err(|blocker| self.refuse(ns, span.clone(), &blocker))
    }

    pub(super) fn check_range_delete(
        &self,
        ns: &ScopedNamespace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> CommandResult {
        match self.state.as_ref().filter(|_| !ns.is_system()) {
            Some(state) => self.check_span_in(state, ns, &Span::new(start, end), Right::Write),
            None => Ok(()),
        }
    }
}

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
