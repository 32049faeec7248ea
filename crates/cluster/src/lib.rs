//! What a node of FirnDB may do: its identity, its membership, and the clones and replacements of its cluster.
//!
//! ```text
//!  State (the state file) ──┐
//!  Settings ────────────────┼──► decide ──► Decision: serving, waiting or fenced; votes; the next State
//!  Evidence (Raft, peers) ──┘
//! ```
//!
//! [`decide()`] has no I/O and no clock. The server and the simulator gather its inputs, and carry out its result.
//!
//! # Invariants
//!
//! 1. **An address says where to try, not who is there.** Only a [`Replacement`] lets one cluster fence another.
//! 2. **A replacement is refused while its original has a quorum within reach,** unless it is forced. The original is
//!    asked when the replacement is made, and again before it first runs. A failure to ask proves nothing.
//! 3. **A fence outlasts its evidence,** because the witness may stop. Only what the other shards say is not stored,
//!    since a shard asks them at every start.
//! 4. **A fenced node keeps its data,** which may be the only copy. A command resumes it, and another lets it rejoin.
//! 5. **A fenced node exits only if its vote would do harm.** Any other keeps explaining itself.
//!
//! Module order, bottom first (a module uses only modules before it in this list): `cluster_id`, `identity`,
//! `progress`, `replacement`, `fence`, `state`, `markers`, `state_file`, `evidence`, `verdict`, `decide`.
#![deny(missing_docs)]

mod cluster_id;
mod decide;
pub mod evidence;
mod fence;
pub mod identity;
mod markers;
pub mod progress;
pub mod replacement;
mod state;
mod state_file;
mod verdict;

pub use crate::cluster_id::ClusterId;
pub use crate::decide::{Settings, decide};
pub use crate::evidence::Evidence;
pub use crate::fence::{FENCED, Fence, Reason};
pub use crate::identity::{FIRST_NODE, Identity};
pub use crate::replacement::{Intent, Replacement, Roster};
pub use crate::state::{NEVER, State};
pub use crate::state_file::StateFile;
pub use crate::verdict::{Decision, Verdict, Wait};
