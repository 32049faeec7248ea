//! Range scans: pages, streams and counts.
//!
//! A stream reads one snapshot throughout. Each page reads its own, unless the client asks for one that is kept.
//!
//! | Module | Contents |
//! |---|---|
//! | `snapshot_table` | the snapshots that this node keeps between pages, and their limits |
//! | `snapshots` | takes such snapshots, and uses them on whichever node they are |
//! | `query` | the parameters of a scan, and its cursor |
//! | `scan` | a scan in progress |
//! | `short` | reads a short range outside the work queue |
//! | `reader` | opens scans |
//! | `backwards` | finds the page before another |

mod backwards;
mod memory;
mod query;
mod reader;
mod scan;
mod short;
mod snapshot_table;
pub(crate) mod snapshots;

pub use query::RangeQuery;
pub(crate) use reader::RangeReader;
pub use scan::{RangeScan, Sink};
