//! Lua scripts: `EVAL`, `SCRIPT`, and function libraries.
//!
//! **A script is one transaction.** It runs against an overlay, like the commands between `MULTI` and `EXEC`. Its
//! writes become one batch, on the condition that everything it read is unchanged. The log gets the writes, never the
//! script. A script that fails writes nothing. After a conflict it runs again, with the same time and random numbers.
//!
//! **Other clients do not wait for a script.** It starts on the thread of its connection. If it needs more time or
//! memory than a shared thread allows, it restarts on the blocking pool, in the end without latches (`limits`).
//!
//! **A script cannot leave its sandbox**, which [`prelude.lua`](prelude.lua) builds. Each thread reuses its
//! interpreter, and a script can change nothing that the next one sees.
//!
//! | Module | Contents |
//! |---|---|
//! | `vm` | the interpreter of a thread; running a script |
//! | `limits` | time and memory limits |
//! | `interpreter` | the hook, the parser and argument checks, on Lua's C API |
//! | `flags`, `state` | the flags that a script declares; the settings that it changes while it runs |
//! | `call` | `redis.call` |
//! | `natives` | library functions in Rust |
//! | `pattern`, `json`, `msgpack`, `struct_pack`, `number` | their implementations |
//! | `reply` | conversion between replies and Lua values |
//! | `library` | `FUNCTION`, `FCALL` |

mod call;
mod flags;
mod interpreter;
mod json;
pub(crate) mod library;
pub(crate) mod limits;
mod msgpack;
mod natives;
mod number;
mod pattern;
mod reply;
mod state;
mod struct_pack;
mod vm;

use std::ops::Bound;
use std::sync::Arc;

use crate::access::Right;
use crate::redis::args::Args;
use crate::redis::commands::keys::scan_range;
use crate::redis::commands::strings::int;
use crate::redis::context::Context;
use crate::redis::error::{CommandError, CommandResult, OUT_OF_MEMORY, SYNTAX, command_error};
use crate::redis::script::flags::{Allowed, Flags};
use crate::redis::script::natives::hex_sha1;
pub use crate::redis::script::vm::function_names;
use crate::redis::script::vm::{Code, Task, Vm};
use crate::scripts::Kind;
use crate::store::ScopedNamespace;

const NO_SCRIPT: CommandError = command_error("NOSCRIPT No matching script. Please use EVAL.");

/// Splits the arguments after `numkeys` into keys and other arguments.
fn keys_of<'a>(args: Args<'a>, bad: CommandError) -> Result<(Args<'a>, Args<'a>), CommandError> {
    let count = int(args.get(2)).map_err(|_| bad)?;
    let rest = args.from(3);
    let Ok(count) = usize::try_from(count) else {
        return Err(command_error("ERR Number of keys can't be negative"));
    };
    match count > rest.len() {
        true => Err(command_error(
            "ERR Number of keys can't be greater than number of args",
        )),
        false => Ok((rest.to(count), rest.from(count))),
    }
}

fn run(
    s: &mut Context,
    args: Args<'_>,
    source: &Arc<[u8]>,
    name: String,
    writes: bool,
) -> CommandResult {
    let (keys, rest) = keys_of(args, crate::redis::error::NOT_AN_INTEGER)?;
    let mut allowed = match Flags::of_script(source)? {
        Some(flags) => flags.allowed(s)?,
        None => Allowed {
            write: true,
            grow: !s.service().is_full(),
        },
    };
    allowed.write &= writes;
    vm::run(
        s,
        Task {
            code: Code::Script(Arc::clone(source)),
            name,
            keys,
            args: rest,
            allowed,
        },
    )
}

fn eval_source(s: &mut Context, args: Args<'_>, writes: bool) -> CommandResult {
    let name = hex_sha1(args.get(1));
    let known = s.service().scripts().get(&name);
    let source = known.unwrap_or_else(|| Arc::from(args.get(1)));
    run(s, args, &source, name.clone(), writes)?;
    s.service().scripts().add(&name, &source);
    Ok(())
}

pub(crate) fn eval(s: &mut Context, args: Args<'_>) -> CommandResult {
    eval_source(s, args, true)
}

pub(crate) fn eval_ro(s: &mut Context, args: Args<'_>) -> CommandResult {
    eval_source(s, args, false)
}

/// The hidden namespace of `SCRIPT LOAD`, which maps SHA-1 to source.
const SCRIPTS: &str = "\u{1}scripts";

/// The source of a script that ran on this server or was loaded on any node.
fn known(s: &Context, name: &str) -> Result<Option<Arc<[u8]>>, CommandError> {
    let core = s.service();
    if let Some(source) = core.scripts().get(name) {
        return Ok(Some(source));
    }
    let Some(place) = core.system_place(SCRIPTS) else {
        return Ok(None);
    };
    let Some(entry) = core.row(&place, name.as_bytes())? else {
        return Ok(None);
    };
    let source = Arc::from(&*entry.value);
    core.scripts().add(name, &source);
    Ok(Some(source))
}

fn eval_known(s: &mut Context, args: Args<'_>, writes: bool) -> CommandResult {
    // Not NOSCRIPT, which would make the client send the source.
    s.service().scripts().need_enabled()?;
    let name = String::from_utf8_lossy(args.get(1)).to_ascii_lowercase();
    let source = known(s, &name)?.ok_or(NO_SCRIPT)?;
    run(s, args, &source, name, writes)
}

pub(crate) fn evalsha(s: &mut Context, args: Args<'_>) -> CommandResult {
    eval_known(s, args, true)
}

pub(crate) fn evalsha_ro(s: &mut Context, args: Args<'_>) -> CommandResult {
    eval_known(s, args, false)
}

// ---- SCRIPT -------------------------------------------------------------------------------------

/// A caller who may write no key can store a script only while all stored scripts stay within these limits.
const READ_ONLY_MAX_BYTES: usize = 16 << 20;
const READ_ONLY_MAX_SCRIPTS: usize = 10_000;
const READ_ONLY_FULL: CommandError = command_error(
    "OOM without write permission, SCRIPT LOAD works only up to 16 MiB or 10000 stored scripts; use EVAL_RO, or have \
     an administrator run SCRIPT FLUSH",
);

/// Refuses a new script of `len` bytes that the store has no room for, or that its caller may not add.
fn need_room(s: &mut Context, place: &ScopedNamespace, len: usize) -> CommandResult {
    if s.service().is_full() {
        return Err(OUT_OF_MEMORY);
    }
    if s.service().caller().has_anywhere(Right::Write) {
        return Ok(());
    }
    let (mut bytes, mut count) = (len, 1);
    let fits = |bytes, count| bytes <= READ_ONLY_MAX_BYTES && count <= READ_ONLY_MAX_SCRIPTS;
    scan_range(
        s,
        place,
        (Bound::Unbounded, Bound::Unbounded),
        false,
        false,
        |met| {
            bytes += met.value.map_or(0, <[u8]>::len);
            count += 1;
            Ok(fits(bytes, count))
        },
    )?;
    match fits(bytes, count) {
        true => Ok(()),
        false => Err(READ_ONLY_FULL),
    }
}

pub(crate) fn load(s: &mut Context, args: Args<'_>) -> CommandResult {
    let source: Arc<[u8]> = Arc::from(args.get(2));
    Flags::of_script(&source)?;
    Vm::with(s, Kind::Script, |vm, _| vm.compile(&source).map(drop))?;
    let name = hex_sha1(&source);
    let place = s.service().make_system_place(SCRIPTS)?;
    // Clients load their scripts at every start, also when the store is full.
    if s.service().row(&place, name.as_bytes())?.is_none() {
        need_room(s, &place, source.len())?;
        s.batch.put(&place, name.as_bytes(), &source, None)?;
    }
    s.service().scripts().add(&name, &source);
    s.out.bulk(name.as_bytes());
    Ok(())
}

pub(crate) fn exists(s: &mut Context, args: Args<'_>) -> CommandResult {
    let names = args.from(2);
    s.out.array(names.len());
    for name in names.iter() {
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        let is_known = known(s, &name)?.is_some();
        s.out.int(i64::from(is_known));
    }
    Ok(())
}

pub(crate) fn flush(s: &mut Context, args: Args<'_>) -> CommandResult {
    match args.get(2).to_ascii_lowercase().as_slice() {
        b"sync" | b"async" if args.len() == 3 => {}
        _ if args.len() == 2 => {}
        _ => {
            return Err(command_error(
                "ERR SCRIPT FLUSH only support SYNC|ASYNC option",
            ));
        }
    }
    if let Some(place) = s.service().system_place(SCRIPTS) {
        s.batch.delete_range(&place, &[], None)?;
    }
    s.service().scripts().clear();
    s.out.ok();
    Ok(())
}

fn kill_running(s: &mut Context, kind: Kind) -> CommandResult {
    if !s.service().scripts().kill(kind) {
        return Err(command_error("NOTBUSY No scripts in execution right now."));
    }
    s.out.ok();
    Ok(())
}

pub(crate) fn kill(s: &mut Context, _: Args<'_>) -> CommandResult {
    kill_running(s, Kind::Script)
}

pub(crate) fn kill_function(s: &mut Context, _: Args<'_>) -> CommandResult {
    kill_running(s, Kind::Function)
}

pub(crate) fn debug(s: &mut Context, args: Args<'_>) -> CommandResult {
    match args.get(2).to_ascii_lowercase().as_slice() {
        b"no" => {
            s.out.ok();
            Ok(())
        }
        b"yes" | b"sync" => Err(command_error(
            "ERR there is no debugger for scripts: use redis.log",
        )),
        _ => Err(SYNTAX),
    }
}
