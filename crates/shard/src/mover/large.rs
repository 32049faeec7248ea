//! Sends the chunks of a [staged copy](super::stage), and decides what becomes of a collection whose copy fails.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::Span;
use firn_replica::shard::ShardId;
use firn_store::error::{Error, Result};
use tokio::time::sleep;

use crate::agreement::clock::MAX_IGNORED_DIFFERENCE_MS;
use crate::catalog::jobs::Order;
use crate::commit::owner::ChunkCall;
use crate::mover::Mover;
use crate::mover::read::{Sealed, Source, show};
use crate::mover::stage::{Chunk, Setback, Staged};
use crate::mover::state::{LargeCollections, OVERLOAD_PAUSE};

/// A job leaves a collection in its source after this many copies of it have failed with `Setback::Overtaken`.
const MAX_COPIES: u32 = 3;

/// One round of the copy of a large collection.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) key: Vec<u8>,
    /// The keys that stay if the collection cannot move.
    pub(super) span: Span,
    /// How far the target's time is ahead of this shard's, in milliseconds.
    pub(super) shift_ms: i64,
    /// How many bytes the scan may add. With 0, the round only replays new writes.
    pub(super) scan_bytes: usize,
}

impl LargeCollections {
    /// The key of the collection that is being copied.
    pub(super) fn staged_key(&self) -> Option<&[u8]> {
        self.staged.as_ref().map(|staged| &staged.key[..])
    }

    /// Whether the collection at `key` can move in the next piece.
    pub(super) fn is_ready(&self, key: &[u8]) -> bool {
        let staged = self.staged.as_ref();
        staged.is_some_and(|staged| staged.key == key && staged.is_ready())
    }

    /// Abandons the current copy if it was made for another target, or with another shift of its expiry times.
    pub(super) fn check_target(&mut self, target: ShardId, shift_ms: i64) {
        self.staged.take_if(|staged| {
            staged.target != target || !staged.has_shift(shift_ms, MAX_IGNORED_DIFFERENCE_MS)
        });
    }

    /// Records why the copy of a collection failed. Leaves the collection in its source, unless another copy may
    /// succeed.
    fn record_setback(&mut self, key: &[u8], span: Span, setback: Setback) -> Result<()> {
        let cause = match setback {
            Setback::Failed(error) => return Err(error),
            Setback::TooLarge(cause) => cause,
            Setback::Overtaken(cause) => {
                let earlier = self.overtaken.take().filter(|(last, _)| last == key);
                let copies = earlier.map_or(1, |(_, copies)| copies + 1);
                if copies < MAX_COPIES {
                    tracing::debug!(key = show(key), cause, "a collection is copied again");
                    self.overtaken = Some((key.to_vec(), copies));
                    return Ok(());
                }
                format!("{MAX_COPIES} copies of it have failed, the last because {cause}")
            }
        };
        let reason = format!("the collection {} has not moved: {cause}", show(key));
        tracing::warn!("{reason}");
        self.left_behind.insert(span, ());
        self.first_reason.get_or_insert(reason);
        Ok(())
    }

    /// The job's failure message, if it had to leave a collection behind.
    pub(super) fn failure(&self) -> Option<String> {
        let reason = self.first_reason.as_ref()?;
        let others = match self.left_behind.spans().len() {
            0 | 1 => "The other keys of this shard have moved".to_owned(),
            count => format!(
                "In all, {count} collections have stayed, and the log of the shard's leader names them"
            ),
        };
        Some(format!(
            "{reason}. {others}; repeat the command to try again"
        ))
    }
}

impl Mover {
    fn chunk_bytes(&self) -> usize {
        (self.move_options().max_piece_bytes / 4) as usize
    }

    /// Begins or continues the copy of a collection. Returns the bytes that the scan has added.
    pub(super) async fn stage_round(
        self: &Arc<Self>,
        order: &Order,
        large: &mut LargeCollections,
        round: Round,
    ) -> Result<u64> {
        let (view, keys) = order.namespace.find(&self.members)?;
        let source = Source::new(view, keys, self.move_options().largest_move)?;
        // Take the copy out of `large`, and put it back only once the target has the chunk. Any failure in between
        // abandons the copy.
        let staged = large.staged.take().filter(|staged| staged.key == round.key);
        let key = round.key.clone();
        let span = round.span.clone();
        let target = order.to;
        let new_id = self.store.random();
        let max_bytes = self.chunk_bytes();
        let scan_bytes = round.scan_bytes.min(max_bytes);
        let shift_ms = round.shift_ms;
        let read = move || -> Result<(Staged, Chunk), Setback> {
            let mut staged = match staged {
                Some(staged) => staged,
                None => Staged::begin(&source, &key, span, target, new_id, shift_ms)?,
            };
            let chunk = staged.next_chunk(&source, max_bytes, scan_bytes)?;
            Ok((staged, chunk))
        };
        let (mut staged, mut chunk) = match self.store.pool().run(read).await? {
            Ok(read) => read,
            Err(setback) => {
                return large
                    .record_setback(&round.key, round.span, setback)
                    .map(|()| 0);
            }
        };
        staged.keep_alive(&mut chunk, self.store.clock().monotonic());
        let scanned_bytes = chunk.scanned_bytes as u64;
        self.send_chunk(&staged, chunk).await?;
        large.staged = Some(staged);
        Ok(scanned_bytes)
    }

    /// Completes a copy from a snapshot in which its collection is frozen. The target must have opened the piece.
    pub(super) async fn seal(
        self: &Arc<Self>,
        mut source: Source,
        mut staged: Staged,
    ) -> Result<(Source, Sealed)> {
        let max_bytes = self.chunk_bytes();
        loop {
            let read = self.store.blocking(move || {
                let chunk = staged.next_frozen_chunk(&source, max_bytes);
                let chunk = chunk.map_err(|setback| setback.into_error(&staged.key))?;
                Ok((source, staged, chunk))
            });
            let chunk;
            (source, staged, chunk) = read.await?;
            let bytes = chunk.bytes;
            self.while_frozen(staged.target, bytes, self.send_chunk(&staged, chunk))
                .await?;
            if staged.is_ready() {
                return Ok((source, staged.into_sealed()));
            }
        }
    }

    async fn send_chunk(&self, staged: &Staged, chunk: Chunk) -> Result<()> {
        if chunk.bytes == 0 {
            return Ok(());
        }
        let call = ChunkCall {
            id: staged.id,
            part: chunk.part,
        };
        let target = staged.target;
        let deadline = self.store.clock().monotonic() + self.members.request_timeout();
        loop {
            let Err(error) = self.rpc.call_shard(target, &call).await else {
                return Ok(());
            };
            match error.code {
                // `overloaded` means that the chunk was not written, so it is safe to send again.
                Code::Overloaded if self.store.clock().monotonic() < deadline => {
                    sleep(OVERLOAD_PAUSE).await;
                }
                Code::ConditionFailed => {
                    let key = show(&staged.key);
                    let detail = format!(
                        "shard {target} has lost the unfinished copy of the collection {key}, which starts again"
                    );
                    return Err(Error::new(Code::KeyLocked, detail));
                }
                _ => return Err(error),
            }
        }
    }
}
