//! Simulates operators who copy, restore, clone, recover, remove and revive nodes at random, on a few reused addresses.
//!
//! The simulation tests *fencing*: a node must stop serving when it is a stale copy or its cluster was replaced, and
//! must not stop otherwise. A *drill* is a trial restore beside a store that is still in use.
//!
//! | Part | In this simulation |
//! |---|---|
//! | `decide`, the rules of replacements, the commands' changes of the state, new IDs | real: `firn-cluster` |
//! | the state file | real, on a disk in memory |
//! | Raft | a model: in each tick, the best log with a quorum of votes leads, and commits at once |
//! | gathering evidence, joining, backups, the catalog and the repair of two shards | a model of the server's tasks |
//! | the network | two sides that may be cut off from each other; no delays |
//!
//! The checker in `judge` knows what the operator intended with each command, which no node does.

mod gather;
mod judge;
mod operator;
mod world;

pub use self::operator::{Counts, run};
