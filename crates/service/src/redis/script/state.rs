//! What a script chooses for itself through library functions. Reset before each script.

use std::cell::{Cell, RefCell};

use mlua::Table;

use crate::redis::context::Context;
use crate::redis::script::json;
use crate::redis::spec::{DataHandler, Table as Commands};
use crate::service::Service;

/// Shared by an interpreter and its library functions.
#[derive(Default)]
pub(crate) struct State {
    /// The caller of the running script and the command table, for `redis.acl_check_cmd`.
    pub(crate) caller: RefCell<Option<(Service, &'static Commands<DataHandler>)>>,
    /// The globals that scripts see. Set once.
    pub(crate) environment: RefCell<Option<Table>>,
    /// Passed first to `redis.call` when the arguments follow in a table. Scripts cannot reach it. Set once.
    pub(crate) packed: RefCell<Option<Table>>,
    pub(crate) json: Cell<json::Options>,
    /// State of `math.random`.
    pub(crate) seed: Cell<u64>,
    /// Whether the script called `redis.setresp(3)`.
    pub(crate) is_v3: Cell<bool>,
    /// Calls of `redis.log` so far.
    pub(crate) log_lines: Cell<u32>,
}

impl State {
    pub(crate) fn reset(&self, context: &Context) {
        self.caller
            .replace(Some((context.service().clone(), context.commands)));
        self.json.set(json::Options::default());
        self.seed.set(context.seed.unwrap_or(0));
        self.is_v3.set(false);
        self.log_lines.set(0);
    }
}
