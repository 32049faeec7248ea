//! Restricts a command in a sharded store to keys whose stored values are current: keys that this shard owns, and that
//! no two-phase commit or move has locked. Any other access stops the command with [`CommandError::Fenced`].
//!
//! In the executor, these checks only identify the offending step early. Safety comes from the shard, which checks the
//! batch again when it applies it. A read outside the executor has no batch, so it confirms after each access to the
//! store that the shard's state has not changed since the check.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use firn_common::Span;
use firn_replica::shard::{Blocker, ShardState};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;

use crate::error::{CommandError, CommandResult, Fenced, FencedBy};

/// The state of the shard against which one step is checked.
#[derive(Debug, Default)]
pub(super) struct Fence {
    /// `None` if the store is not sharded.
    pub(super) state: Option<Arc<ShardState>>,
    /// Whether keys that are frozen for a move may not even be read. It is set after the shard has rejected a batch,
    /// because a batch that writes may have no conditions on such keys.
    pub(super) is_strict: bool,
    /// Whether the step has used a key of this shard.
    pub(super) has_own_key: AtomicBool,
}

impl Fence {
    pub(super) fn refuse(
        &self,
        ns: &ScopedNamespace,
        span: Span,
        blocker: &Blocker,
    ) -> CommandError {
        let pieces = self
            .state
            .iter()
            .flat_map(|state| [&state.outgoing, &state.incoming]);
        let is_moving = pieces.flatten().any(|moving| {
            moving.piece.namespace == ns.namespace.id() && moving.piece.span.overlaps(&span)
        });
        let by = match blocker {
            Blocker::WrongShard if !self.has_own_key.load(Ordering::Relaxed) => FencedBy::Owner,
            // Report a shard boundary only if the keys are not being moved. After a move, they may be in one shard
            // again.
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

    /// Fails if a key range is frozen for a move, `is_inside` says that the access touches it, and the access is a
    /// write or `is_strict` is set.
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

    pub(super) fn check_span_in(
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
