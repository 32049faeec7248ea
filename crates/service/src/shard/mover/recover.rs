//! Ends the pieces that a crash, a change of leader or a failed call has left behind.
//!
//! Each step here names its piece and has no effect on another. So a node may act on a state that is out of date.

use firn_replica::planted::{self, Bug};
use firn_replica::shard::{PieceState, Step};
use firn_replica::transport::BoxFuture;
use firn_replica::wire_struct;

use crate::error::Result;
use crate::service::Core;
use crate::shard::member::Phase;
use crate::shard::message::{Call, kind};

/// A target asks the source about a piece that has been arriving for this long.
const INCOMING_CHECK_AFTER_MS: u64 = 500;

/// Reads a shard's outgoing piece linearizably.
#[derive(Clone, Debug)]
pub(crate) struct OutgoingCall {}
wire_struct!(OutgoingCall {});

impl Call for OutgoingCall {
    const KIND: u8 = kind::MOVE_OUTGOING;
    type Reply = Option<PieceState>;

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Self::Reply>> {
        Box::pin(async move {
            core.inner.store.read_barrier(false, None).await?;
            Ok(core.shard_state()?.outgoing.clone())
        })
    }
}

impl Core {
    /// Ends an outgoing piece that this process is not moving. Runs periodically on every node.
    pub(crate) async fn recover_outgoing(&self) -> Result<()> {
        let outgoing = self.shard_state()?.outgoing.clone();
        let is_sending = self.inner.shards.moves.sending.lock().is_active;
        match outgoing {
            Some(outgoing) if !is_sending && self.inner.store.is_leader() => {
                self.end_outgoing(outgoing.piece.id).await
            }
            _ => Ok(()),
        }
    }

    /// Thaws the outgoing piece with this ID if it is frozen, and completes its move if it is released.
    pub(super) async fn end_outgoing(&self, id: u64) -> Result<()> {
        let own = self.shard_state()?.identity.shard;
        // This also orders the next look after a `Release` whose outcome is unknown.
        self.step(own, Step::Thaw { id }).await?;
        let outgoing = self.shard_state()?.outgoing.clone();
        if let Some(released) = outgoing.filter(|out| out.piece.id == id && out.is_released) {
            let target = self.shard_info(released.piece.peer)?;
            // A shard retires only without an incoming piece.
            if target.is_none_or(|info| info.phase != Phase::Removed) {
                self.step(released.piece.peer, Step::Accept { id }).await?;
            }
            self.step(own, Step::Close { id }).await?;
        }
        Ok(())
    }

    /// Ends an incoming piece that its source has given up or released. Runs periodically on every node.
    pub(crate) async fn recover_incoming(&self) -> Result<()> {
        let incoming = self.shard_state()?.incoming.clone();
        let is_old =
            |piece: &PieceState| self.time_ms() >= piece.since_ms + INCOMING_CHECK_AFTER_MS;
        match incoming.filter(is_old) {
            Some(incoming) if self.inner.store.is_leader() => self.end_incoming(&incoming).await,
            _ => Ok(()),
        }
    }

    /// Accepts or discards an incoming piece, unless its source still has it frozen.
    pub(super) async fn end_incoming(&self, incoming: &PieceState) -> Result<()> {
        let (id, source) = (incoming.piece.id, incoming.piece.peer);
        // The piece may be the last copy of its keys. A repair decides.
        if self.is_lost(source)? {
            return Ok(());
        }
        // A shard retires only without an outgoing piece.
        let is_removed =
            (self.shard_info(source)?).is_some_and(|info| info.phase == Phase::Removed);
        let outgoing = match is_removed || planted::is(Bug::DiscardOnTimeout) {
            true => None,
            false => self.call_shard(source, &OutgoingCall {}).await?,
        };
        let step = match outgoing.filter(|outgoing| outgoing.piece.id == id) {
            Some(outgoing) if outgoing.is_released => Step::Accept { id },
            Some(_) => return Ok(()),
            None => Step::Discard { id },
        };
        let own = self.shard_state()?.identity.shard;
        self.step(own, step).await.map(drop)
    }
}
