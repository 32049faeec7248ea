//! What the server records and reports about itself.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`history`] | the last hour of metrics and events, for the console |
//! | [`logging`] | non-blocking logging to standard error |
//! | `log_quota` | the limit on warnings about slow requests |
//! | `data_disk` | the free space of the data directory |
//! | [`metrics`] | Prometheus metrics and `/metrics` |
//! | `migrations` | the unfinished migrations from Redis |
//! | [`health`] | liveness and readiness |
//! | `shard_health` | the health of the shards of a store |

pub(crate) mod data_disk;
pub mod health;
pub mod history;
mod log_quota;
pub mod logging;
pub mod metrics;
pub(crate) mod migrations;
pub(crate) mod shard_health;
