//! Answers "which key, and which caller?" for the requests of all protocols. Nothing here is stored.
//!
//! | Module | Contents |
//! |---|---|
//! | `slow_log` | the latest slow requests |
//! | `conflicts` | the keys on which conditions fail most often |
//! | `load` | the requests and their time, by user and namespace |
//! | `recent` | limits counts to the last one to two minutes |

pub mod conflicts;
pub mod load;
mod recent;
pub mod slow_log;

use crate::traffic::conflicts::Conflicts;
use crate::traffic::load::Loads;
use crate::traffic::slow_log::SlowLog;

/// What this node has seen of its requests.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The latest slow requests.
    pub slow_log: SlowLog,
    /// The keys with the most conflicts.
    pub conflicts: Conflicts,
    /// The load by user and namespace.
    pub loads: Loads,
}
