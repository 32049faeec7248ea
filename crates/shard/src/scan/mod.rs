//! Scans and multi-gets over several shards. Unless it is `stale`, each request sees all shards as of one instant.
//!
//! # The problem
//!
//! Each shard is a Raft group with its own version counter, and there is no global timestamp to read at. Snapshots that
//! are taken one after the other could show half of a transaction, or show a moving key twice or not at all.
//!
//! # The technique
//!
//! A *double collect* (James Aspnes's course notes, "AtomicSnapshots", section 2): read everything twice, and if no
//! version has changed, all values were current at once between the two rounds. On its own that fails as long as writes
//! keep coming, so here each leader also *holds* (delays) its writes between the rounds. The result is a *cut*: one
//! *pin* for each shard, which is a snapshot that a node keeps for a reader.
//!
//! 1. **`Mark`.** Each leader holds its writes and pins a snapshot. It reports the ranges that it owns, its *intents*
//!    (the prepared writes of two-phase commits), and its commit records. A transaction's commit record is stored in
//!    one shard, its *home*.
//! 2. **`Confirm`,** sent after all marks were answered. Each leader asks a quorum for the read index (ReadIndex),
//!    checks that its last version is still that of the pin, and resumes writes. If a version has changed, the round is
//!    repeated.
//! 3. The reader reads the pins in key order, and releases them. Writes are no longer held at this point.
//!
//! If the read meets an intent whose home is not in the cut, the round is repeated with that shard too. A node's reads
//! that wait for the same shards share a round. If a hold has delayed writes, the shard gets a break before the next
//! one: four times the hold's duration, up to 250 ms.
//!
//! Some reads need no cut. If a single shard has all the keys and the read meets no intent, it is an ordinary read of
//! that shard: it waits until the node is up to date (the *read barrier*), and reads a snapshot. A multi-get first
//! tries a double collect of its keys without holds. A `stale` read pins a snapshot on any node of each shard, without
//! a barrier or a hold, and ignores intents.
//!
//! # Example
//!
//! Transaction T writes `a` in shard 0, its home, and `b` in shard 1. T has committed, but `b` is still an intent.
//!
//! ```text
//! 0 ms  Mark shard 0     holds writes, pins version 70; reports the commit record of T
//! 1 ms  Mark shard 1     holds writes, pins version 900; reports the intent of T
//!       <- the instant of the cut
//! 3 ms  Confirm shard 0  still at version 70; resumes writes
//! 3 ms  Confirm shard 1  still at version 900; resumes writes
//! 4 ms  the reader gets a from the first pin, and b from T's intent in the second pin, because T has committed
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! 1. **Every pin of a confirmed cut was its shard's current state between the last `Mark` and the first `Confirm`.**
//!    That follows from the comparison of versions alone. The hold only makes it likely to succeed.
//! 2. **Each key is read from the shard that owns it in the cut.** Keys that a move is still copying to a shard are
//!    invisible there. A cut in which a key has no owner is discarded.
//! 3. **An intent counts as written only if its home's pin in the same cut has a commit record.** A commit record
//!    outlives its intents, so an intent without one was not committed at that instant.
//! 4. **A read that loses a pin fails or starts again.** It never continues in another snapshot.
//!
//! Nothing here is stored. If a reader crashes, its holds end after 100 ms and its pins after a minute.
//!
//! # Modules
//!
//! * Requests: `get` (one key), `quick` (many independent keys), `keys` (multi-gets), `range` (pages and streams),
//!   `snapshot` (one snapshot for all pages of a range) and `query` (searches of secondary indexes).
//! * The reader's side: `cut` runs the rounds above, and `permits` limits the large replies in flight from a shard.
//! * The owner's side: `point` reads keys, `mark` takes and renews pins, `read` reads them, `kept` keeps one for
//!   several pages, `overlay` applies committed intents, and `overdue` handles keys whose expiry time has passed.
//!   `pins` has the state of both sides.

mod cut;
pub(crate) mod get;
pub(super) mod kept;
pub(super) mod keys;
pub(super) mod mark;
mod overdue;
mod overlay;
mod permits;
pub(crate) mod pins;
pub mod point;
pub mod query;
pub mod quick;
pub mod range;
pub mod read;
pub mod snapshot;

use std::sync::Arc;

use firn_kv::Kv;
use firn_store::Store;
use firn_store::backend::cold::ColdReaders;

use crate::commit::Committer;
use crate::members::Members;
use crate::routing::Router;
use crate::rpc::Rpc;
use crate::scan::permits::ReadPermits;
use crate::scan::pins::Pins;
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
    permits: Arc<ReadPermits>,
    cold_readers: ColdReaders,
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
            permits: ReadPermits::new(rpc.store.parts.exec.threads()),
            cold_readers: ColdReaders::default(),
        })
    }
}
