//! Semantics of the Redis commands: the data types, the replies, and atomicity.
//!
//! A front end parses arguments and sends replies. A [`DataCommand`] runs on a [`Context`], and the commands of one
//! transaction form a [`Program`]. In a cluster, read-modify-write commands are forwarded to the leader as a [`Call`].
//!
//! | Module | Contents |
//! |---|---|
//! | [`args`], [`reply`], [`stop`], [`event`] | arguments, replies, errors and waits, keyspace notifications |
//! | [`glob`], [`number`] | glob patterns, floating-point numbers |
//! | [`dump`], [`rdb`], `objects` | the `DUMP` payload, RDB encodings, conversion to and from stored values |
//! | [`databases`], [`ahead`] | numbered databases; prefetching for pipelined `GET`s |
//! | [`context`] | the execution context of commands |
//! | [`command`] | command specifications and lookup |
//! | `page` | the options of scans |
//! | `repeats` | the size limit of replies to requests that repeat a name |
//! | [`overlay`] | the write set of a transaction |
//! | [`waiting`] | clients blocked on keys |
//! | `sweep`, `fade` | garbage collection of orphaned subkeys; deletion of expired hash fields |
//! | `renew` | fix-ups after a restore from backup |
//! | [`wrote`] | the versions that one client wrote |
//! | `encoding` | `OBJECT ENCODING` |
//! | `collection` | storage of collections |
//! | `strings`, `bits`, `hyperloglog`, `lcs`, `keys`, `own` | string, generic and `FIRN.*` commands |
//! | `hash`, `hash_expiry`, `list`, `set`, `zset`, `geo`, `stream`, `sort` | collection commands |
//! | [`table`] | the command table |
//! | [`script`] | Lua scripts |
//! | [`program`], [`call`] | transactions, and forwarding to the leader |
//! | [`answer`] | commands for front ends other than RESP |

pub mod ahead;
pub mod answer;
pub mod args;
pub(crate) mod bits;
pub mod call;
pub(crate) mod collection;
pub mod command;
pub mod context;
pub mod databases;
pub mod dump;
pub(crate) mod encoding;
pub mod event;
pub(crate) mod fade;
pub(crate) mod geo;
pub mod glob;
pub(crate) mod hash;
pub(crate) mod hash_expiry;
pub(crate) mod hyperloglog;
pub(crate) mod keys;
pub(crate) mod lcs;
pub(crate) mod list;
pub mod number;
pub(crate) mod objects;
pub mod overlay;
pub(crate) mod own;
pub(crate) mod page;
pub mod program;
pub mod rdb;
pub(crate) mod renew;
pub(crate) mod repeats;
pub mod reply;
pub mod script;
pub(crate) mod set;
pub(crate) mod sort;
pub mod stop;
pub(crate) mod stream;
pub(crate) mod strings;
mod supervisor;
pub(crate) mod sweep;
pub mod table;
pub mod waiting;
pub mod wrote;
pub(crate) mod zset;

pub use call::{Answer, Call};
pub use command::{DataCommand, Run};
pub use context::{Context, Verdict, Watched};
pub use databases::{DATABASES, database_name};
pub use program::Program;
pub use strings::int;
