//! Scans and multi-gets over shards. Both see one instant of the whole store.
//!
//! A read that one shard can answer, and that meets no intent, passes that shard's read barrier and reads a snapshot.
//! Any other read needs a *cut*, snapshots of several shards at a common instant:
//!
//! 1. **Mark.** Each leader holds its writes, pins a snapshot, and reports its ranges, intents and committed records.
//! 2. **Confirm,** sent after all marks were answered. Each leader asks a quorum for the read index, checks that its
//!    last version is still that of the pin, and resumes writes.
//! 3. The reader reads the pins in key order, and releases them.
//!
//! | Module | Contents |
//! |---|---|
//! | `get` | point reads |
//! | `pins` | the snapshots that this node keeps or uses |
//! | `mark` | the owner's side of a pin: `Mark`, `Confirm`, renewal and expiry |
//! | `overdue` | waits for the overdue keys of a pin |
//! | `overlay` | the writes of committed intents, laid over a snapshot |
//! | `turns` | limits the large replies that are asked of a shard at a time |
//! | `read` | the owner's side of reading ranges |
//! | `cut` | the reader's side of the steps above: shared and paced rounds, and their retries |
//! | `range` | pages and streams |
//! | `kept` | the owner's side of a pin that serves several pages |
//! | `snapshot` | the snapshot of all pages of a range, with or without shards |
//! | `keys` | multi-gets |
//! | `search` | searches of secondary indexes |
//!
//! # Invariants
//!
//! 1. **Every pin of a confirmed cut was its shard's current state between the last `Mark` and the first `Confirm`.**
//!    That follows from the comparison of versions alone. The hold only makes it likely to succeed.
//! 2. **Each key is read from the shard that owns it in the cut.** Keys of an arriving piece stay invisible. A cut in
//!    which a key has no owner is discarded.
//! 3. **An intent is judged by its home's pin in the same cut.** A committed record outlives its intents, so an intent
//!    without one was not committed at that instant.
//! 4. **A read that loses a pin fails or starts again.** It never continues in another snapshot.
//!
//! A `stale` read pins a snapshot on any node of each shard, without a barrier or a hold, and ignores intents.
//!
//! Nothing here is stored. If a reader crashes, its holds lapse after 100 ms and its pins after a minute.

mod cut;
pub(crate) mod get;
pub(super) mod kept;
pub(super) mod keys;
pub(super) mod mark;
mod overdue;
mod overlay;
pub(crate) mod pins;
pub mod query;
pub mod range;
pub mod read;
pub mod snapshot;
mod turns;

use std::sync::Arc;

use firn_kv::Kv;
use firn_store::Store;

use crate::commit::Committer;
use crate::members::Members;
use crate::routing::Router;
use crate::rpc::Rpc;
use crate::scan::pins::Pins;
use crate::scan::turns::Turns;
use crate::stats::Stats;

/// Reads keys and ranges from the shards that own them.
#[derive(Debug)]
pub struct Scanner {
    store: Arc<Store>,
    kv: Arc<Kv>,
    stats: Arc<Stats>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    committer: Arc<Committer>,
    pub(crate) pins: Pins,
    turns: Arc<Turns>,
}

impl Scanner {
    pub(crate) fn new(
        kv: &Arc<Kv>,
        rpc: &Arc<Rpc>,
        router: &Arc<Router>,
        committer: &Arc<Committer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&rpc.store),
            kv: Arc::clone(kv),
            stats: Arc::clone(&rpc.stats),
            members: Arc::clone(&rpc.members),
            rpc: Arc::clone(rpc),
            router: Arc::clone(router),
            committer: Arc::clone(committer),
            pins: Pins::default(),
            turns: Turns::new(rpc.store.parts.exec.threads()),
        })
    }
}
