//! Background work: flushes write memtables to SSTables, and compactions merge SSTables and drop obsolete entries.
//!
//! Policy is separate from execution. [`pick`] chooses files, [`pacing`] throttles writers and [`mod@drop`] decides
//! which entries are obsolete, all without I/O. [`scheduler`] schedules the jobs that [`flush`] and [`run`] execute.
//!
//! The engine adapts to the load by itself:
//!
//! | Module | Effect |
//! |---|---|
//! | `pick` | A read-heavy store soon has one sorted run per key range. A write-heavy one gets no extra compactions. |
//! | `survey` | The space of overwritten and deleted data comes back without further writes. |
//! | `pacing` | When compaction falls behind, writers are slowed gradually instead of stalled. |
//! | `disk_share` | On a slow disk, flushes and compactions leave room for the syncs of the log. |
//! | `warm` | A compaction does not empty the block cache. |
//! | `idle_log` | A store with few writes shortens its log. |

mod bisect;
mod disk_share;
pub(crate) mod drop;
pub(crate) mod flush;
pub mod idle_log;
mod merge;
pub(crate) mod output;
mod paced_file;
pub(crate) mod pacing;
pub(crate) mod parts;
pub(crate) mod pick;
pub(crate) mod reclaim;
mod relocate;
pub(crate) mod run;
pub(crate) mod scheduler;
pub(crate) mod set_aside;
pub(crate) mod split;
pub(crate) mod survey;
pub(crate) mod warm;
