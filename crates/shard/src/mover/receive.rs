//! The target's side of a move: says whether it can take pieces, and writes their batches.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::wire_struct;
use firn_engine::batch::{BatchReader, Operation};
use firn_engine::key::NamespaceId;
use firn_engine::{SeqNo, WriteBatch};
use firn_io::fs::Space;
use firn_replica::Outcome;
use firn_replica::shard::operations::append;
use firn_replica::shard::{Causes, Piece, Step, results};
use firn_store::backend::batch::Batch;
use firn_store::error::{Error, Result};
use firn_store::store::system::subkey_namespace_name;

use crate::catalog::jobs::NamespaceRef;
use crate::mover::Mover;
use crate::mover::read::{KEYS, RESULTS, SUBKEYS};
use crate::mover::state::MoveGate;
use crate::rpc::message::{Serve, call, kind};

/// A shard takes no pieces while its leader's disk is fuller than this, unless it has ample space.
const MAX_DISK_PERCENT: u64 = 85;
/// `MAX_DISK_PERCENT` does not apply while this many bytes are free, and at least the size of the shard's data. Quotas
/// and reserved blocks count as used, so a large disk can look full although a compaction of everything would fit.
const AMPLE_BYTES: u64 = 4 << 30;
const STILL_INDEXING: &str = "it is still indexing the keys that have arrived";

call! {
    /// Asks a shard whether it can take pieces. The shard first ends an incoming piece that an earlier attempt has
    /// left.
    pub(crate) struct ProbeCall {
        pub(super) namespace: NamespaceRef,
    }
    kind: kind::MOVE_PROBE,
    reply: ProbeReply,
    is_repeatable: true,
    needs_leader: true,
}

#[derive(Debug)]
pub(crate) struct ProbeReply {
    /// The shard's cluster time.
    pub(super) time_ms: u64,
    /// How many milliseconds after the call's arrival `time_ms` was read.
    pub(super) after_ms: u64,
    /// Why the shard takes no pieces for now.
    pub(super) obstacle: Option<String>,
}
wire_struct!(ProbeReply {
    time_ms,
    after_ms,
    obstacle
});

impl Serve for ProbeCall {
    type Server = Mover;

    async fn serve(self, mover: &Arc<Mover>) -> Result<Self::Reply> {
        let began = mover.store.clock().monotonic();
        // The barrier proves that this leader has a quorum. Otherwise the source would freeze a piece in vain.
        mover.store.backend.read_barrier(false, None).await?;
        self.namespace.find(&mover.members)?;
        if let Some(incoming) = &mover.members.shard_state()?.incoming {
            mover.end_incoming(incoming).await?;
        }
        if let Some(incoming) = &mover.members.shard_state()?.incoming {
            let source = incoming.piece.peer;
            let detail = format!("the target is still receiving keys from shard {source}");
            return Err(Error::new(Code::KeyLocked, detail));
        }
        let blocking = mover.clone();
        let mut obstacle = mover
            .store
            .blocking(move || Ok(blocking.move_obstacle()))
            .await?;
        if obstacle.is_none() && !mover.indexes.wait_to_move().await {
            obstacle = Some(STILL_INDEXING.to_owned());
        }
        Ok(ProbeReply {
            after_ms: (mover.store.clock().monotonic() - began).as_millis() as u64,
            time_ms: mover.store.time_ms(),
            obstacle,
        })
    }
}

call! {
    /// Writes a batch of a piece, as [`Step::Open`] or [`Step::Copy`].
    pub(crate) struct PieceCall {
        pub(super) namespace: NamespaceRef,
        /// The piece, with the source shard as its `peer`. The receiver replaces the namespace ID by its own.
        pub(super) piece: Piece,
        /// Set in the first batch: the version of the source's snapshot.
        pub(super) opens_at: Option<SeqNo>,
        pub(super) causes: Causes,
        /// `None` if the piece is empty.
        pub(super) batch: Option<Bytes>,
    }
    kind: kind::MOVE_COPY,
    reply: Outcome,
    is_repeatable: false,
    needs_leader: true,
}

impl Serve for PieceCall {
    type Server = Mover;

    async fn serve(self, mover: &Arc<Mover>) -> Result<Self::Reply> {
        let namespace = self.namespace.find(&mover.members)?.1.id();
        let mut batch = match self.batch {
            Some(sent) => mover.local_batch(sent, namespace).await?,
            None => Batch::default(),
        };
        let piece = Piece {
            namespace,
            ..self.piece
        };
        let step = match self.opens_at {
            Some(least_version) => Step::Open {
                piece,
                least_version,
            },
            None => Step::Copy { id: piece.id },
        };
        let outcome = mover
            .committer
            .propose_step(&step, &self.causes, &mut batch)
            .await?;
        // Look up the namespace again. The first lookup may have raced with a log entry that replaces the namespace,
        // and that entry is applied by now.
        self.namespace.find(&mover.members)?;
        Ok(outcome)
    }
}

/// The namespaces of this shard that a piece writes to. `None` for one that does not exist yet.
#[derive(Clone, Copy)]
struct LocalIds {
    keys: NamespaceId,
    subkeys: Option<NamespaceId>,
    results: Option<NamespaceId>,
}

enum Translated {
    Batch(Batch),
    NeedsSubkeys,
    NeedsResults,
}

/// Gives a batch of a piece the namespace IDs of this shard.
fn translate(sent: &[u8], ids: LocalIds) -> Result<Translated> {
    let malformed = || Error::invalid("another shard sent a malformed piece");
    let mut batch = WriteBatch::with_capacity(sent.len());
    for operation in BatchReader::new(sent)
        .map_err(|_| malformed())?
        .operations()
    {
        let operation = operation.map_err(|_| malformed())?;
        let namespace = match (operation.namespace, ids.subkeys, ids.results) {
            (KEYS, ..) => ids.keys,
            (SUBKEYS, Some(id), _) | (RESULTS, _, Some(id)) => id,
            (SUBKEYS, ..) => return Ok(Translated::NeedsSubkeys),
            (RESULTS, ..) => return Ok(Translated::NeedsResults),
            _ => return Err(malformed()),
        };
        let local = Operation {
            namespace,
            ..operation
        };
        append(&mut batch, local, None)?;
    }
    Ok(Translated::Batch(Batch(batch)))
}

fn is_full(space: Space, data_bytes: u64) -> bool {
    let used = space.total.saturating_sub(space.available);
    u128::from(used) * 100 > u128::from(space.total) * u128::from(MAX_DISK_PERCENT)
        && space.available < AMPLE_BYTES.max(data_bytes)
}

impl Mover {
    /// Registers a check that pauses moves to this node's shard while it returns a reason. It is called on the
    /// shard's leader about once a second during a move, and may block. Only the first call has an effect.
    pub fn set_move_gate(&self, gate: impl Fn() -> Option<String> + Send + Sync + 'static) {
        let _ = self.gate.set(MoveGate(Box::new(gate)));
    }

    /// Why this shard should take no pieces for now. Blocks.
    pub(crate) fn move_obstacle(&self) -> Option<String> {
        let space = self.store.parts.fs.space(self.store.engine().dir()).ok();
        if space.is_some_and(|space| is_full(space, self.store.engine().stats().disk_bytes)) {
            Some(format!(
                "its disk is more than {MAX_DISK_PERCENT} % full; free some space"
            ))
        } else {
            (self.gate.get()?.0)()
        }
    }

    /// Translates a batch of a piece, and creates the system namespaces that it needs.
    async fn local_batch(&self, sent: Bytes, keys: NamespaceId) -> Result<Batch> {
        let subkeys = subkey_namespace_name(keys.0);
        let id_of = |name| -> Result<_> {
            let found = self.store.system_namespace(name)?;
            Ok(found.map(|found| found.namespace.id()))
        };
        loop {
            let bytes = sent.clone();
            let ids = LocalIds {
                keys,
                subkeys: id_of(&subkeys)?,
                results: id_of(results::NAMESPACE)?,
            };
            let translated = self
                .store
                .inline_or_blocking(sent.len(), move || translate(&bytes, ids));
            let missing = match translated.await? {
                Translated::Batch(batch) => return Ok(batch),
                Translated::NeedsSubkeys => &subkeys,
                Translated::NeedsResults => results::NAMESPACE,
            };
            self.store.ensure_system_namespace(missing).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_above_the_percentage_unless_it_has_ample_space() {
        let is_full_at = |available: u64, total: u64, data: u64| {
            let available = available << 30;
            let total = total << 30;
            is_full(Space { available, total }, data << 30)
        };
        assert!(!is_full_at(15, 100, 85) && is_full_at(14, 100, 86));
        assert!(!is_full_at(14, 100, 1) && is_full_at(3, 100, 1));
        assert!(!is_full_at(0, 0, 1), "the file system does not tell");
    }
}
