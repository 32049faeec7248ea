//! The source's side of one piece, from `Freeze` to `Accept`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::Span;
use firn_engine::key::NamespaceId;
use firn_replica::Outcome;
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::{Blocker, Piece, ShardId, Step};
use firn_store::backend::batch::Batch;
use firn_store::error::{Error, Result};
use futures_util::future::try_join;
use tokio::time::sleep;

use crate::catalog::jobs::{MoveProgress, NamespaceRef};
use crate::mover::Mover;
use crate::mover::read::{PieceReader, Source};
use crate::mover::receive::PieceCall;
use crate::mover::stage::Staged;
use crate::mover::state::OVERLOAD_PAUSE;

/// The size of a moved piece, and how long the move took.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moved {
    pub(super) progress: MoveProgress,
    /// The time from `Freeze` to `Accept`, during which writes to the piece were blocked.
    pub(super) frozen: Duration,
    /// The part of `frozen` in which the data was read and written.
    pub(super) copying: Duration,
}

/// Checks that a step was applied.
fn written(step: &str, outcome: Outcome) -> Result<()> {
    match outcome {
        Outcome::Written { .. } => Ok(()),
        other => {
            let detail = format!("the step {step} of a piece had the outcome {other:?}");
            Err(Error::new(Code::KeyLocked, detail))
        }
    }
}

impl Mover {
    /// Waits for the intents that lock a key of `span` now.
    pub(super) async fn wait_for_intents(&self, namespace: NamespaceId, span: &Span) -> Result<()> {
        let deadline = self.store.clock().monotonic() + self.frozen_timeout();
        let state = self.members.shard_state()?;
        let intents: Vec<_> = state.intents_in(namespace, span).cloned().collect();
        for intent in intents {
            let lock = Blocker::Intent(intent);
            self.committer.wait_for_unlock(&lock, deadline).await?;
        }
        Ok(())
    }

    /// Proposes a step once in this shard.
    async fn step_once(&self, name: &str, step: Step) -> Result<()> {
        let causes = self.committer.causes();
        let mut batch = Batch::default();
        written(
            name,
            self.committer
                .propose_step(&step, &causes, &mut batch)
                .await?,
        )
    }

    /// Moves a piece. Its `Freeze` also closes the previous piece, `closes`. The caller must later close this piece, or
    /// call `end_outgoing` after an error.
    ///
    /// `shift_ms` is added to the expiry times. `staged` is the advance copy of a large collection. If that collection
    /// is in the piece, the copy is taken out and sealed.
    pub(super) async fn move_piece(
        self: &Arc<Self>,
        namespace: &NamespaceRef,
        piece: &Piece,
        closes: Option<u64>,
        shift_ms: i64,
        staged: &mut Option<Staged>,
    ) -> Result<Moved> {
        let id = piece.id;
        let began = self.store.clock().monotonic();
        let freeze = Step::Freeze {
            piece: piece.clone(),
            closes,
        };
        self.step_once("Freeze", freeze).await?;
        let early = planted::is(Bug::CopyBeforeResolve).then(|| namespace.find(&self.members));
        self.wait_for_intents(piece.namespace, &piece.span).await?;
        // If the piece was thawed before this snapshot, its `Release` will be refused.
        let (view, keys) = early.unwrap_or_else(|| namespace.find(&self.members))?;
        let mut first = PieceCall {
            namespace: namespace.clone(),
            piece: Piece {
                peer: view.state.identity.shard,
                ..piece.clone()
            },
            opens_at: Some(view.snapshot.seqno()),
            causes: self.committer.causes(),
            batch: None,
        };
        let mut source = Source::new(view, keys, self.move_options().largest_move)?;
        let mut sealed = None;
        let is_in_piece = |staged: &Staged| piece.span.contains(&staged.key);
        if staged.as_ref().is_some_and(is_in_piece) {
            self.send_batch(piece.peer, &first).await?;
            first.opens_at = None;
        }
        if let Some(staged) = staged.take_if(|staged| is_in_piece(staged)) {
            let (frozen, copy) = Box::pin(self.seal(source, staged)).await?;
            source = frozen;
            sealed = Some(copy);
            first.causes = self.committer.causes();
        }
        let reader = PieceReader::new(source, piece.span.clone(), shift_ms, sealed);
        let copy_began = self.store.clock().monotonic();
        let reader = self.copy_piece(piece.peer, first, reader).await?;
        let copying = self.store.clock().monotonic() - copy_began;
        if planted::is(Bug::AcceptBeforeRelease) {
            self.committer.step(piece.peer, Step::Accept { id }).await?;
        }
        self.step_once("Release", Step::Release { id }).await?;
        if reader.first_deadline_ms <= self.store.time_ms() {
            self.agreement.wait_for_time_of(piece.peer, shift_ms).await;
        }
        // Ignore the outcome: `Refused` means that the target has already accepted the piece on its own.
        self.committer.step(piece.peer, Step::Accept { id }).await?;
        self.router.refresh_routes();
        Ok(Moved {
            progress: MoveProgress {
                pieces: 1,
                ..reader.read
            },
            frozen: self.store.clock().monotonic() - began,
            copying,
        })
    }

    /// Sends all batches of a piece. Reads each while the one before it is written.
    async fn copy_piece(
        self: &Arc<Self>,
        target: ShardId,
        mut call: PieceCall,
        mut reader: PieceReader,
    ) -> Result<PieceReader> {
        (reader, call.batch) = self.read_batch(reader).await?;
        loop {
            let next = try_join(self.send_batch(target, &call), self.read_batch(reader));
            ((), (reader, call.batch)) = next.await?;
            if call.batch.is_none() {
                return Ok(reader);
            }
            call.opens_at = None;
            call.causes = self.committer.causes();
        }
    }

    async fn read_batch(
        self: &Arc<Self>,
        mut reader: PieceReader,
    ) -> Result<(PieceReader, Option<Bytes>)> {
        if reader.is_at_end {
            return Ok((reader, None));
        }
        let mover = Arc::clone(self);
        let bytes = self.move_options().max_piece_bytes / 4;
        self.store
            .blocking(move || {
                let batch = reader.next_batch(&mover.store, bytes as usize)?;
                Ok((reader, batch))
            })
            .await
    }

    async fn send_batch(&self, target: ShardId, call: &PieceCall) -> Result<()> {
        let bytes = call.batch.as_ref().map_or(0, Bytes::len);
        let send = async {
            loop {
                match self.rpc.try_shard(target, call).await {
                    // `overloaded` means that the batch was not proposed, so it is safe to send again.
                    Err(error) if error.code == Code::Overloaded => sleep(OVERLOAD_PAUSE).await,
                    answer => return written("Copy", answer?.1),
                }
            }
        };
        self.while_frozen(target, bytes, send).await
    }
}
