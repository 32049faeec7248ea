//! One Lua interpreter per thread, and how a script runs in it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use mlua::state::{GcIncParams, GcMode};
use mlua::{Function, Lua, LuaOptions, MultiValue, StdLib, Table, Value};

use crate::redis::args::Args;
use crate::redis::context::{Context, ScriptClock, max_request};
use crate::redis::error::{CommandError, CommandResult, command_error_with};
use crate::redis::script::call::call;
use crate::redis::script::flags::Allowed;
use crate::redis::script::interpreter;
use crate::redis::script::json::lua_error;
use crate::redis::script::library;
use crate::redis::script::limits::{self, MAX_HEAP_BYTES};
use crate::redis::script::natives::natives;
use crate::redis::script::reply::{Encoder, error_text, one_line};
use crate::redis::script::state::State;
use crate::redis::spec::REDIS_VERSION;
use crate::scripts::Kind;
use crate::service::Core;

/// An interpreter whose heap is larger than this after a collection is dropped.
const MAX_IDLE_HEAP_BYTES: usize = 16 << 20;
/// Compiled scripts that an interpreter caches.
const MAX_COMPILED: usize = 1_000;

thread_local! {
    static VM: RefCell<Option<Vm>> = const { RefCell::new(None) };
}

/// What runs.
pub(crate) enum Code {
    Script(Arc<[u8]>),
    /// A function of a library.
    Function,
}

/// A script or function with its arguments.
pub(crate) struct Task<'a> {
    pub(crate) code: Code,
    /// The SHA-1 of the script, or the name of the function.
    pub(crate) name: String,
    pub(crate) keys: Args<'a>,
    pub(crate) args: Args<'a>,
    pub(crate) allowed: Allowed,
}

/// An interpreter.
pub(crate) struct Vm {
    pub(crate) lua: Lua,
    /// The real globals. Scripts see them through the read-only `environment`.
    globals: Table,
    natives: Table,
    environment: Table,
    library_environment: Table,
    run: Function,
    load: Function,
    state: Rc<State>,
    /// Whether `KEYS` and `ARGV` are set.
    has_arguments: Cell<bool>,
    compiled: HashMap<String, Function>,
    /// The libraries that this interpreter has loaded.
    pub(crate) libraries: library::Cache,
}

pub(crate) fn broken(error: &mlua::Error) -> CommandError {
    command_error_with(format!("ERR {}", lua_error(error)))
}

impl Vm {
    fn new() -> mlua::Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        interpreter::install_checks(&lua)?;
        let state = Rc::new(State::default());
        let natives = natives(&lua, &state, REDIS_VERSION)?;
        let globals = lua.globals();
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        type Prepared = (Table, Table, Function, Function);
        let (environment, library_environment, run, load): Prepared =
            prelude.call((&globals, &natives))?;
        state.environment.replace(Some(environment.clone()));
        interpreter::install_hook(&lua)?;
        // Most scripts leave little garbage, so rare collections cost least.
        lua.gc_set_mode(GcMode::Incremental(GcIncParams::default().pause(400)));
        Ok(Self {
            lua,
            globals,
            natives,
            environment,
            library_environment,
            run,
            load,
            state,
            has_arguments: Cell::new(false),
            compiled: HashMap::new(),
            libraries: library::Cache::default(),
        })
    }

    /// Runs `work` with this thread's interpreter, under the [`limits`] of the context. All Lua code runs in here.
    pub(crate) fn with<T>(
        s: &mut Context,
        kind: Kind,
        work: impl FnOnce(&mut Self, &mut Context) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let core = Core::clone(s.service());
        let running = core.scripts().begin(kind)?;
        let mut vm = match VM.with(RefCell::take) {
            Some(vm) => vm,
            None => Self::new().map_err(|error| broken(&error))?,
        };
        vm.state.reset(s);
        if let Some(supervisor) = &s.supervisor {
            supervisor.set_running(Some(running.flag()));
        }
        let max_heap_bytes = limits::begin(s, running.flag(), vm.lua.used_memory());
        let done = vm
            .limit_heap(max_heap_bytes)
            .and_then(|()| work(&mut vm, s));
        if let Err(CommandError::Error(message)) = &done {
            limits::report_error(message.as_bytes(), vm.lua.used_memory());
        }
        let cause = limits::end();
        if let Some(supervisor) = &s.supervisor {
            supervisor.set_running(None);
        }
        if vm.clean_up().is_ok() && vm.lua.used_memory() <= MAX_IDLE_HEAP_BYTES {
            VM.with(|kept| kept.replace(Some(vm)));
        }
        cause.map_or(done, Err)
    }

    fn limit_heap(&self, bytes: usize) -> CommandResult {
        let set = self.lua.set_memory_limit(bytes);
        set.map(drop).map_err(|error| broken(&error))
    }

    /// Removes what the next caller must not see, and frees a large heap.
    fn clean_up(&self) -> mlua::Result<()> {
        self.state.caller.replace(None);
        self.lua.set_memory_limit(MAX_HEAP_BYTES)?;
        if self.has_arguments.take() {
            self.globals.raw_set("KEYS", Value::Nil)?;
            self.globals.raw_set("ARGV", Value::Nil)?;
        }
        if self.lua.used_memory() > MAX_IDLE_HEAP_BYTES {
            self.lua.expire_registry_values();
            self.lua.gc_collect()?;
        }
        Ok(())
    }

    pub(crate) fn compile(&self, source: &[u8]) -> Result<Function, CommandError> {
        let source = without_shebang(source);
        interpreter::compile(&self.lua, source, b"@user_script", &self.environment).map_err(
            |message| {
                command_error_with(format!(
                    "ERR Error compiling script (new function): {message}"
                ))
            },
        )
    }

    fn function_of(&mut self, name: &str, source: &[u8]) -> Result<Function, CommandError> {
        if let Some(known) = self.compiled.get(name) {
            return Ok(known.clone());
        }
        let compiled = self.compile(source)?;
        if self.compiled.len() >= MAX_COMPILED {
            self.compiled.clear();
        }
        self.compiled.insert(name.to_owned(), compiled.clone());
        Ok(compiled)
    }

    /// Runs the code of a library, and returns the functions that it registers.
    pub(crate) fn load_library(&self, code: &[u8]) -> Result<Table, CommandError> {
        let (code, environment) = (without_shebang(code), &self.library_environment);
        let chunk = interpreter::compile(&self.lua, code, b"@user_function", environment).map_err(
            |message| command_error_with(format!("ERR Error compiling function: {message}")),
        )?;
        let loaded = self.load.call::<(bool, Value)>(chunk);
        match loaded.map_err(|error| broken(&error))? {
            (true, Value::Table(functions)) => Ok(functions),
            (_, wrong) => {
                let what = message_of(&wrong).0;
                Err(command_error_with(format!(
                    "ERR Error registering functions: {what}"
                )))
            }
        }
    }

    fn list(&self, args: Args<'_>) -> mlua::Result<Table> {
        let list = self.lua.create_table_with_capacity(args.len(), 0)?;
        for (at, arg) in args.iter().enumerate() {
            list.raw_set(at + 1, self.lua.create_string(arg)?)?;
        }
        Ok(list)
    }

    /// Runs a compiled script or function, and writes its result as the reply.
    fn run(&self, s: &mut Context, f: &Function, task: &Task<'_>) -> CommandResult {
        let (keys, args) = (self.list(task.keys), self.list(task.args));
        let lists = keys.and_then(|keys| Ok((keys, args?)));
        let (keys, args) = lists.map_err(|error| broken(&error))?;
        let given = match task.code {
            Code::Script(_) => {
                self.has_arguments.set(true);
                let set = self.globals.raw_set("KEYS", &keys);
                let set = set.and_then(|()| self.globals.raw_set("ARGV", &args));
                set.map_err(|error| broken(&error))?;
                MultiValue::new()
            }
            Code::Function => MultiValue::from_vec(vec![Value::Table(keys), Value::Table(args)]),
        };
        let database = (s.db, s.ns.clone());
        let outcome = self.lua.scope(|scope| {
            let context = &mut *s;
            let redis_call = scope.create_function_mut(move |lua, args: MultiValue| {
                call(lua, context, &self.state, task.allowed, args)
            })?;
            self.natives.raw_set("call", redis_call)?;
            let mut all = vec![Value::Function(f.clone())];
            all.extend(given);
            self.run.call::<(bool, Value)>(MultiValue::from_vec(all))
        });
        (s.db, s.ns) = database;
        let (is_ok, value) = outcome.map_err(|error| broken(&error))?;
        if !is_ok {
            return Err(self.failure(&value, task));
        }
        let max_bytes = max_request(s.service().limits());
        let mut encoder = Encoder::new(s.out.proto, self.state.is_v3.get(), max_bytes);
        encoder.value(&value, 0)?;
        s.out.bytes.append(&mut encoder.out.bytes);
        Ok(())
    }

    /// The reply to a script that raised an error.
    fn failure(&self, wrong: &Value, task: &Task<'_>) -> CommandError {
        let (what, line) = message_of(wrong);
        let source = match task.code {
            Code::Script(_) => "user_script",
            Code::Function => "user_function",
        };
        let found = || {
            let rest = what.split_once(&format!("{source}:"))?.1;
            rest.split(':').next()?.parse().ok()
        };
        let line: Option<i64> = line.or_else(found);
        let has_code = what.split(' ').next().is_some_and(|word| {
            !word.is_empty()
                && word
                    .bytes()
                    .all(|byte| byte.is_ascii_uppercase() || byte == b'_')
        });
        let code = if has_code { "" } else { "ERR " };
        let line = line.map_or_else(String::new, |line| format!(":{line}"));
        command_error_with(format!(
            "{code}{what} script: {}, on @{source}{line}.",
            task.name
        ))
    }
}

/// Removes a `#!` line, which is not Lua, but not its line break, so that lines keep their numbers.
fn without_shebang(source: &[u8]) -> &[u8] {
    match source.starts_with(b"#!") {
        true => memchr::memchr(b'\n', source).map_or(&[], |at| &source[at..]),
        false => source,
    }
}

/// The message of a Lua error value, and its line if the value has one.
fn message_of(wrong: &Value) -> (String, Option<i64>) {
    match wrong {
        Value::Table(table) => {
            let text = table
                .raw_get::<Option<mlua::LuaString>>("err")
                .ok()
                .flatten();
            let text =
                text.map_or_else(|| "unknown error".to_owned(), |t| error_text(&t.as_bytes()));
            (text, table.raw_get::<Option<i64>>("line").ok().flatten())
        }
        Value::String(text) => (one_line(&text.as_bytes()), None),
        Value::Error(error) => {
            let text = lua_error(error);
            (text.lines().next().unwrap_or_default().to_owned(), None)
        }
        other => (format!("the script threw a {}", other.type_name()), None),
    }
}

/// Runs a script or a function as a part of the transaction of `s`.
pub(crate) fn run(s: &mut Context, task: Task<'_>) -> CommandResult {
    let moment = match s.moment {
        Some(moment) => moment,
        None => ScriptClock {
            time_ms: s.time_ms(),
            seed: s.service().random(),
        },
    };
    s.moment = Some(moment);
    let kind = match task.code {
        Code::Script(_) => Kind::Script,
        Code::Function => Kind::Function,
    };
    s.seed = Some(moment.seed);
    let done = Vm::with(s, kind, |vm, s| {
        let f = match &task.code {
            Code::Script(source) => vm.function_of(&task.name, source)?,
            Code::Function => library::function(s, vm, &task.name)?,
        };
        vm.run(s, &f, &task)
    });
    s.seed = None;
    done
}

/// The names of all functions that a script can reach through globals, such as `string.rep`, for fuzzing.
///
/// # Errors
/// No interpreter can be created.
pub fn function_names() -> Result<Vec<String>, CommandError> {
    let list = || {
        let (vm, mut names) = (Vm::new()?, BTreeSet::new());
        for pair in vm.globals.pairs::<String, Value>() {
            match pair? {
                (name, Value::Function(_)) => drop(names.insert(name)),
                (library, Value::Table(proxy)) if library != "_G" => {
                    let Some(metatable) = proxy.metatable() else {
                        continue;
                    };
                    let real: Table = metatable.raw_get("__index")?;
                    for pair in real.pairs::<String, Value>() {
                        if let (name, Value::Function(_)) = pair? {
                            names.insert(format!("{library}.{name}"));
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(names.into_iter().collect())
    };
    list().map_err(|error| broken(&error))
}
