//! What the commands of Redis mean: on which values they work, what they answer, what is atomic.
//!
//! A door parses arguments and sends replies. A [`DataCommand`] runs on a [`Context`]; several of them that are one
//! transaction are a [`Program`]. On a node of a cluster, commands that read and decide run where the cluster is led: a
//! [`Call`] carries them there.
//!
//! | Module | Owns |
//! |---|---|
//! | [`args`], [`reply`], [`stop`], [`event`] | what a command takes, answers, waits for, and tells others |
//! | [`glob`], [`number`] | patterns, decimal fractions |
//! | [`dump`], [`rdb`], `objects` | the form of `DUMP`, values of all types in it, and between it and the store |
//! | [`databases`], [`ahead`] | numbered databases; `GET`s looked up together |
//! | [`context`] | what commands run on |
//! | [`command`] | what a command is, and how it is found |
//! | `page` | the options of scans |
//! | `repeats` | the size limit of replies to requests that repeat a name |
//! | [`overlay`] | what a transaction has written |
//! | [`waiting`] | who waits for a key |
//! | `sweep`, `fade` | collections whose head is gone; fields that have expired |
//! | `renew` | a store that was made from a backup |
//! | [`wrote`] | the versions of what one client wrote |
//! | `encoding` | how Redis would keep a value |
//! | `collection` | values that are no strings: where their elements are |
//! | `strings`, `bits`, `hyperloglog`, `lcs`, `keys`, `own` | the commands on strings and on keys of all types |
//! | `hash`, `hash_expiry`, `list`, `set`, `zset`, `geo`, `stream`, `sort` | those on collections |
//! | [`table`] | the one table of them |
//! | [`script`] | scripts in Lua |
//! | [`program`], [`call`] | transactions, and where they run |
//! | [`answer`] | commands for doors that do not speak the protocol of Redis |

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
