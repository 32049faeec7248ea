//! The replicated state of a shard: which key ranges it owns, and which keys transactions and moves hold.
//!
//! A cluster becomes a shard through a [step](step::Step) in its log. From then on the *fence* checks every write when
//! it is applied, before its conditions. `firn-service` decides which steps to propose; this module applies them.
//!
//! | Module | Contents |
//! |---|---|
//! | [`types`] | identities, transaction records and pieces |
//! | [`operations`] | copies operations between batches |
//! | [`intent`] | a prepared part of a write over several shards |
//! | [`results`] | which shard owns the result of an idempotent request |
//! | [`rows`] | the stored form of the state |
//! | [`state`] | the state in memory, and the checks of the fence |
//! | [`fence`] | publishes the state to readers |
//! | [`step`] | the writes that change the state |
//! | [`cut`] | chooses a consistent cut through the shards' logs, for a restore |
//! | `apply` | applies writes and steps |
//!
//! # Invariants
//!
//! 1. **The rows are the authority.** [`state::ShardState`] is a function of the rows and the list of namespaces, and
//!    is rebuilt from them at startup and after a snapshot.
//! 2. **A step is one batch,** whose first operation records the step's causes. So a crash, or a backup that ends at
//!    any batch, has a step entirely or not at all. A step that is refused writes nothing.
//! 3. **State and data are published together.** A [`fence::ShardView`] has both as of the same entry.
//! 4. **A key is changed only by its owner,** and only while no intent and no frozen piece holds it. The exceptions are
//!    the steps that finish the intent or copy the piece, and those of a repair.
//! 5. **Intents and records never move.** A piece is released only when no intent holds a key of it.
//! 6. **A suspended shard owns nothing,** but keeps what a repair needs: its ranges, intents and arriving piece.

pub(crate) mod apply;
pub mod cut;
pub mod fence;
pub mod intent;
pub mod operations;
pub mod results;
pub mod rows;
pub mod state;
pub mod step;
#[cfg(test)]
mod tests;
pub mod types;

pub use fence::{Fence, ShardView};
pub use intent::Intent;
pub use state::{Blocker, NamespaceKind, ShardState};
pub use step::Step;
pub use types::{Causes, Identity, Piece, PieceState, Record, ShardId, StoreId, TxnId};
