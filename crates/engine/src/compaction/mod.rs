//! Background work: flushes write memtables to SSTables, and compactions merge SSTables and drop obsolete entries.
//!
//! Policy is separate from execution. [`pick`] chooses files, [`pacing`] throttles writers and [`mod@drop`] decides
//! which entries are obsolete, all without I/O. [`work`] schedules the jobs that [`flush`] and [`run`] execute.

pub mod drop;
pub mod flush;
pub mod output;
pub mod pacing;
pub mod pick;
pub mod reclaim;
pub mod run;
pub mod warm;
pub mod work;
