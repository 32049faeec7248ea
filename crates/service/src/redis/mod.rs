//! Semantics of the Redis commands: the data types, the replies, and atomicity.
//!
//! A front end parses arguments and sends replies. A [`DataCommand`] runs on a [`Context`]. Commands that
//! read and then write go to the executor ([`crate::txn`]) as a [`CommandRequest`], in a cluster to the leader's.
//!
//! | Module | Contents |
//! |---|---|
//! | [`args`], [`reply`], [`error`], [`event`] | arguments, replies, errors and waits, keyspace notifications |
//! | [`glob`], [`number`] | glob patterns, floating-point numbers |
//! | `objects` | `DUMP` and `RESTORE`; conversion between stored values and those of `firn-rdb` |
//! | [`import`] | `FIRN.IMPORT`: batches of `firn import`, and the state of its follower |
//! | [`databases`], [`prefetch`] | numbered databases; prefetching for pipelined `GET`s |
//! | [`read_ahead`] | the keys and subkeys that commands will read, for overlapping disk reads |
//! | [`keyspace`] | the statistics about keys that `INFO` reports |
//! | `meter` | the work and memory of a command |
//! | [`context`] | the execution context of commands |
//! | [`spec`] | command specifications and lookup |
//! | `scan_options` | the options of scans |
//! | `reply_limit` | the size limit of replies to requests that repeat a name |
//! | [`wait`], [`blocking`] | the waits of blocking commands |
//! | `gc`, `field_expiry` | garbage collection of orphaned subkeys; deletion of expired hash fields |
//! | `post_restore` | fix-ups after a restore from backup |
//! | [`recent_writes`] | the versions that one client wrote |
//! | `encoding` | `OBJECT ENCODING` |
//! | `types` | storage of collections |
//! | `string_value` | reads and changes of strings, whole or in parts |
//! | `commands` | the commands, one module per group |
//! | [`table`] | the command table |
//! | [`script`] | Lua scripts |
//! | [`multi`], [`request`] | lists of commands; requests to run them, and their results |
//! | `job`, `local` | a request as a job of the executor; running it on this server |
//! | `detached` | an attempt of a job on the data of all shards |
//! | `wire`, `forward`, `serve_forwarded` | messages between nodes; the follower's side and the leader's |
//! | [`value`] | commands for front ends other than RESP |

pub mod args;
pub mod blocking;
pub(crate) mod commands;
pub mod context;
pub mod databases;
pub(crate) mod detached;
pub(crate) mod encoding;
pub mod error;
pub mod event;
pub(crate) mod field_expiry;
mod forward;
pub(crate) mod gc;
pub mod glob;
pub mod import;
mod job;
pub mod keyspace;
pub(crate) mod local;
pub(crate) mod meter;
pub mod multi;
pub mod number;
pub(crate) mod objects;
pub(crate) mod post_restore;
pub mod prefetch;
pub mod read_ahead;
pub mod recent_writes;
pub mod reply;
pub(crate) mod reply_limit;
pub mod request;
pub(crate) mod scan_options;
pub mod script;
mod serve_forwarded;
pub mod spec;
pub(crate) mod string_value;
mod supervisor;
pub mod table;
pub(crate) mod types;
pub mod value;
pub mod wait;
pub(crate) mod wire;

pub use commands::strings::int;
pub use context::{Context, Watched};
pub use databases::{DATABASES, database_name};
pub use multi::CommandList;
pub use objects::Dumped;
pub use request::{CommandRequest, CommandResponse, Form};
pub use spec::{DataCommand, DataHandler};
pub use wire::encode_published;
