//! Moves key ranges between shards while the store runs.
//!
//! A *job* is a row of the catalog that names a range and a target. The leader of the catalog shard runs the jobs: it
//! asks the leader of each owner in turn, the *source*, to send its part. The source sends one *piece* at a time, for
//! as long as the requests renew its lease. Writes to a piece wait while it is copied. So the elements of a
//! collection above `shards.largest_move` are copied ahead of its piece.
//!
//! | Module | Contents |
//! |---|---|
//! | `read` | chooses the bounds of a piece, and reads it in batches |
//! | `stage` | reads a large collection and the writes to it, ahead of its piece |
//! | `state` | what a node remembers about moves |
//! | `large` | sends that copy, and leaves behind a collection that cannot move |
//! | `recover` | ends the pieces that a failure has left behind |
//! | `receive` | the target's side of a piece |
//! | `piece` | the source's side of a piece |
//! | `send` | the source's loop over pieces: their size, the rate and the pauses |
//! | `schedule` | runs the jobs |
//! | `targets` | chooses the targets of a drain |
//! | `admin` | starts, cancels and lists jobs |
//!
//! # The steps of a piece
//!
//! | Step | Shard | A crash or an error after it |
//! |---|---|---|
//! | `Freeze`, then wait for the intents in the piece and take a snapshot | source | The source thaws. |
//! | `Open`, with the first batch | target | The source thaws. The target sees that, and discards. |
//! | `Copy`, for each other batch | target | The same. |
//! | `Release`: **this decides the move** | source | Either shard sends `Accept`. |
//! | `Accept` | target | The source repeats `Accept`, without effect. |
//! | `Close`, alone or with the next `Freeze` | source | Nothing is left. |
//!
//! # Invariants
//!
//! 1. **Jobs and leases provide no safety.** Two nodes that send pieces at once only refuse each other's steps.
//! 2. **`Freeze`, `Open` and `Copy` are sent once.** After any failure the next try has a new piece ID.
//! 3. **`Release` follows the acknowledgement of every batch,** and `Close` follows the answer to `Accept`. So a target
//!    whose source no longer has the piece, read linearizably, may discard it. A timeout never discards.
//! 4. **A collection arrives under a new ID,** so the garbage collection of subkeys that it once left in the target
//!    cannot touch it. Its metadata precedes its subkeys, unless they are staged. The source's garbage collection
//!    deletes the old subkeys.
//! 5. **Calls name a namespace together with its ID in the catalog shard,** so no piece enters a later namespace of
//!    the same name.
//! 6. **Jobs whose ranges overlap run in the order of their numbers.**
//! 7. **An operator's job cancels that of the balancer.**
//! 8. **A key that expires in a frozen piece stays gone.** Readers have seen that, so `Accept` waits until the target's
//!    time has reached that of the `Release`.

mod admin;
mod large;
mod piece;
pub(crate) mod read;
pub(crate) mod receive;
pub(crate) mod recover;
pub(crate) mod schedule;
pub(crate) mod send;
mod stage;
pub(crate) mod state;
pub(crate) mod targets;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use firn_api::code::Code;
use firn_kv::indexes::Indexes;
use firn_replica::shard::ShardId;
use firn_store::Store;
use firn_store::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::agreement::Agreement;
use crate::catalog::Catalog;
use crate::commit::Committer;
use crate::members::Members;
use crate::mover::state::{MoveGate, Scheduled, Sending};
use crate::options::ShardOptions;
use crate::routing::Router;
use crate::rpc::Rpc;
use crate::stats::Stats;

/// A batch may take one more millisecond for each this many bytes.
const MIN_BYTES_PER_MS: usize = 4 << 10;

/// Runs move jobs, and sends and receives their pieces.
#[derive(Debug)]
pub struct Mover {
    store: Arc<Store>,
    indexes: Arc<dyn Indexes>,
    stats: Arc<Stats>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    agreement: Arc<Agreement>,
    committer: Arc<Committer>,
    catalog: Arc<Catalog>,
    /// Set when the background tasks start.
    pub(crate) options: OnceLock<ShardOptions>,
    sending: Mutex<Sending>,
    sending_ended: Notify,
    /// By job number. Used by the leader of the catalog shard.
    scheduled: Mutex<BTreeMap<u64, Scheduled>>,
    /// Wakes the scheduler.
    jobs_changed: Notify,
    gate: OnceLock<MoveGate>,
}

impl Mover {
    pub(crate) fn new(
        indexes: &Arc<dyn Indexes>,
        rpc: &Arc<Rpc>,
        router: &Arc<Router>,
        agreement: &Arc<Agreement>,
        committer: &Arc<Committer>,
        catalog: &Arc<Catalog>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&rpc.store),
            indexes: Arc::clone(indexes),
            stats: Arc::clone(&rpc.stats),
            members: Arc::clone(&rpc.members),
            rpc: Arc::clone(rpc),
            router: Arc::clone(router),
            agreement: Arc::clone(agreement),
            committer: Arc::clone(committer),
            catalog: Arc::clone(catalog),
            options: OnceLock::default(),
            sending: Mutex::default(),
            sending_ended: Notify::default(),
            scheduled: Mutex::default(),
            jobs_changed: Notify::default(),
            gate: OnceLock::default(),
        })
    }

    /// The settings of moves.
    pub(crate) fn move_options(&self) -> ShardOptions {
        self.options.get().copied().unwrap_or_default()
    }

    /// The longest wait for one thing while a piece is frozen. Writes to the piece must not time out.
    fn frozen_timeout(&self) -> Duration {
        self.members.request_timeout() / 4
    }

    /// Limits the time in which the target of a frozen piece may write `bytes`.
    async fn while_frozen(
        &self,
        target: ShardId,
        bytes: usize,
        write: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let limit =
            self.frozen_timeout() + Duration::from_millis((bytes / MIN_BYTES_PER_MS) as u64);
        timeout(limit, write).await.unwrap_or_else(|_| {
            let detail = format!("shard {target} did not write a batch in time");
            Err(Error::new(Code::OutcomeUnknown, detail))
        })
    }
}
