//! Redis commands, for front ends. They are implemented in [`firn_redis`].

pub use firn_kv::object::part;
pub use firn_kv::state::keyspace;
pub use firn_kv::view::snapshot_dumper::{self, Dumped};
pub use firn_kv::{databases, storage};
pub use firn_redis::commands::blocking;
pub use firn_redis::context::{multi_get, wait};
pub use firn_redis::execute::read_ahead;
pub use firn_redis::pubsub::{event, recent_writes};
pub use firn_redis::request::{self, multi};
pub use firn_redis::spec::{self, facts};
pub use firn_redis::state::parameters;
pub use firn_redis::syntax::{args, glob, hash_slot, number};
pub use firn_redis::{
    CommandList, CommandRequest, CommandResponse, DATABASES, DataCommand, DataHandler, Form,
    Watched, database_name, error, import, int, reclaim, reply, script, search, table,
};

pub use crate::request::command::connection::ConnectionContext as Context;
pub use crate::request::command::value;

/// The execution context of a connection's commands.
pub mod context {
    pub use firn_redis::context::*;

    pub use super::Context;
}
