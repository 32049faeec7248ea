//! `redis.call` and `redis.pcall`.

use mlua::{Lua, MultiValue, Value};

use crate::access::Caller;
use crate::message::Message;
use crate::redis::args::{ArgBuffer, Args};
use crate::redis::context::{CallOutcome, Context, max_request};
use crate::redis::error::{CommandError, CommandResult, OUT_OF_MEMORY, command_error};
use crate::redis::event::{Event, notify};
use crate::redis::glob;
use crate::redis::reply::Proto;
use crate::redis::script::flags::Allowed;
use crate::redis::script::limits::{self, STOPPED};
use crate::redis::script::number::general;
use crate::redis::script::reply::to_lua;
use crate::redis::script::state::State;
use crate::redis::spec::{Command, DataCommand, ExecMode, Flags, KeyAccess};

/// The work of a command, in the units of [`limits::charge`].
const COMMAND_WORK: usize = 10;

const NO_PERMISSION: CommandError =
    command_error("ERR The user executing the script can't run this command or subcommand");
const UNKNOWN: CommandError = command_error("ERR Unknown Redis command called from script");
const NOT_ALLOWED: CommandError =
    command_error("ERR This Redis command is not allowed from script");
const WRONG_ARITY: CommandError =
    command_error("ERR Wrong number of args calling Redis command from script");
const READ_ONLY: CommandError =
    command_error("ERR Write commands are not allowed from read-only scripts.");

/// Connection and server commands that scripts cannot call.
const CONNECTION_COMMANDS: [&str; 27] = [
    "acl",
    "auth",
    "bgrewriteaof",
    "bgsave",
    "client",
    "cluster",
    "command",
    "config",
    "debug",
    "discard",
    "exec",
    "hello",
    "latency",
    "monitor",
    "multi",
    "psubscribe",
    "punsubscribe",
    "quit",
    "reset",
    "save",
    "shutdown",
    "slowlog",
    "ssubscribe",
    "subscribe",
    "unsubscribe",
    "unwatch",
    "watch",
];

/// Commands of the RESP front end that need no connection. The flags and groups decide their ACL categories.
static STANDALONE: [Command<()>; 5] = [
    standalone("ping", "fast", "connection"),
    standalone("echo", "fast", "connection"),
    standalone("time", "fast", "server"),
    standalone("publish", "pubsub fast", "pubsub"),
    standalone("spublish", "pubsub fast", "pubsub"),
];

const fn standalone(name: &'static str, flags: &'static str, group: &'static str) -> Command<()> {
    Command {
        name,
        arity: -1,
        flags: Flags::of(flags),
        how: ExecMode::Direct,
        tells: KeyAccess::Nothing,
        keys: (0, 0, 0),
        group,
        since: "",
        syntax: "",
        summary: "",
        run: (),
    }
}

fn find_standalone(name: &[u8]) -> Option<&'static Command<()>> {
    let is_it = |command: &&Command<()>| name.eq_ignore_ascii_case(command.name.as_bytes());
    STANDALONE.iter().find(is_it)
}

fn may_publish(caller: &Caller, channel: &[u8]) -> bool {
    let user = caller.user().filter(|_| !caller.is_unrestricted());
    user.is_none_or(|user| {
        let mut channels = user.channels.iter();
        channels.any(|allowed| glob::matches(allowed.as_bytes(), channel))
    })
}

fn run_standalone(
    s: &mut Context,
    command: &Command<()>,
    args: Args<'_>,
    may: Allowed,
) -> CommandResult {
    if !command.is_allowed_to(s.service().caller()) {
        return Err(NO_PERMISSION);
    }
    let name = command.name.as_bytes();
    match name {
        b"ping" if args.len() <= 2 => match args.len() {
            1 => s.out.simple("PONG"),
            _ => s.out.bulk(args.get(1)),
        },
        b"echo" if args.len() == 2 => s.out.bulk(args.get(1)),
        b"time" if args.len() == 1 => {
            let ms = s.time_ms();
            s.out.array(2);
            s.out.bulk((ms / 1_000).to_string().as_bytes());
            s.out.bulk((ms % 1_000 * 1_000).to_string().as_bytes());
        }
        b"publish" | b"spublish" if args.len() == 3 => {
            if !may.write {
                return Err(READ_ONLY);
            }
            if !may_publish(s.service().caller(), args.get(1)) {
                return Err(command_error(
                    "NOPERM No permissions to access a channel used by the script",
                ));
            }
            if !s.charge_event(args.get(1).len() + args.get(2).len(), true) {
                return Err(command_error("ERR a script publishes at most 16 MiB"));
            }
            s.events.push(Event::of_message(Message {
                channel: args.get(1),
                text: args.get(2),
                is_sharded: name == b"spublish",
            }));
            s.out.int(0);
        }
        _ => return Err(WRONG_ARITY),
    }
    Ok(())
}

fn run(s: &mut Context, args: Args<'_>, may: Allowed) -> CommandResult {
    if let Some(command) = find_standalone(args.get(0)) {
        return run_standalone(s, command, args, may);
    }
    let Some(row) = s.commands.row_of(args) else {
        let is_known = CONNECTION_COMMANDS
            .iter()
            .any(|known| args.get(0).eq_ignore_ascii_case(known.as_bytes()));
        return Err(if is_known { NOT_ALLOWED } else { UNKNOWN });
    };
    let command = &s.commands.rows[usize::from(row)];
    if let Err(refused) = may_run(s, command, args, may) {
        s.record_call(row, CallOutcome::Rejected);
        return Err(refused);
    }
    let done = s.run(command.run, command, args);
    match &done {
        Ok(()) => s.record_call(row, CallOutcome::Ok),
        Err(CommandError::Hold(_)) => {}
        Err(_) => s.record_call(row, CallOutcome::Failed),
    }
    done
}

fn may_run(s: &Context, command: &DataCommand, args: Args<'_>, may: Allowed) -> CommandResult {
    let refused = if command.is("noscript") {
        NOT_ALLOWED
    } else if !command.accepts_arity(args.len()) {
        WRONG_ARITY
    } else if command.flags.writes && !may.write {
        READ_ONLY
    } else if !may.grow && command.is("denyoom") {
        OUT_OF_MEMORY
    } else if !command.is_allowed_to(s.service().caller()) {
        NO_PERMISSION
    } else {
        return Ok(());
    };
    Err(refused)
}

/// Adds an argument of a command. The error is the reply.
fn push_argument(joined: &mut ArgBuffer, arg: &Value, max_bytes: usize) -> Result<(), String> {
    let mut push = |bytes: &[u8]| {
        if joined.args().size() + bytes.len() > max_bytes {
            return Err(format!(
                "ERR the arguments of a command have at most {max_bytes} bytes; send less, or raise limits.body_bytes"
            ));
        }
        if !limits::charge_bytes(bytes.len()) {
            return Err(STOPPED.to_owned());
        }
        joined.push(bytes);
        Ok(())
    };
    match arg {
        Value::String(text) => push(&text.as_bytes()),
        Value::Integer(number) => push(number.to_string().as_bytes()),
        Value::Number(number) => push(general(*number, 17).as_bytes()),
        _ => Err("ERR Lua redis lib command arguments must be strings or integers".to_owned()),
    }
}

/// `redis.acl_check_cmd`: whether the caller of the script may run a command.
pub(crate) fn is_permitted(state: &State, args: &MultiValue) -> Result<bool, String> {
    let Some((service, commands)) = state.caller.borrow().clone() else {
        return Ok(false);
    };
    let (mut joined, max_bytes) = (ArgBuffer::default(), max_request(service.limits()));
    for arg in args {
        push_argument(&mut joined, arg, max_bytes)?;
    }
    let (args, caller) = (joined.args(), service.caller());
    if let Some(command) = find_standalone(args.get(0)) {
        let has_channel = command.group != "pubsub" || may_publish(caller, args.get(1));
        return Ok(has_channel && command.is_allowed_to(caller));
    }
    let row = commands.row_of(args);
    let row = row.ok_or("Invalid command passed to redis.acl_check_cmd()")?;
    let command = &commands.rows[usize::from(row)];
    if !command.accepts_arity(args.len()) {
        return Err("Wrong number of args for redis.acl_check_cmd()".to_owned());
    }
    let namespace = service.default_place();
    let may_use = command
        .uses(args)
        .all(|(right, key)| namespace.need(right, key).is_ok());
    Ok(may_use && command.is_allowed_to(caller))
}

/// The line of the script that called `redis.call`.
fn line(lua: &Lua) -> Option<usize> {
    let is_script = |level| {
        lua.inspect_stack(level, |debug| {
            let source = debug.source();
            let is_it = source
                .short_src
                .is_some_and(|name| name.starts_with("user_"));
            debug.current_line().filter(|_| is_it)
        })
        .flatten()
    };
    (1..6).find_map(is_script)
}

/// Runs a command. Returns whether it succeeded, and its reply.
pub(crate) fn call(
    lua: &Lua,
    s: &mut Context,
    state: &State,
    may: Allowed,
    args: MultiValue,
) -> mlua::Result<(bool, Value)> {
    let failed = |text: &str| {
        let error = lua.create_table()?;
        error.raw_set("err", lua.create_string(text)?)?;
        error.raw_set("source", "@user_script")?;
        error.raw_set("line", line(lua))?;
        error.raw_set("ignore_error_stats_update", false)?;
        Ok((false, Value::Table(error)))
    };
    let (mut joined, max_bytes) = (ArgBuffer::default(), max_request(s.service().limits()));
    let mut push = |arg: &Value| push_argument(&mut joined, arg, max_bytes);
    let pushed = match (args.front(), args.get(1)) {
        (Some(Value::Table(mark)), Some(Value::Table(all)))
            if state.packed.borrow().as_ref() == Some(mark) =>
        {
            let mut pushed = Ok(());
            for at in 1..=all.raw_get::<usize>("n")? {
                let arg = all.raw_get(at)?;
                pushed = pushed.and_then(|()| push(&arg));
            }
            pushed
        }
        (Some(_), _) => args.iter().try_for_each(push),
        (None, _) => {
            Err("ERR Please specify at least one argument for this redis.call() call".to_owned())
        }
    };
    // A command may be slow, so the clock is read before each one.
    if !limits::charge_up_to(COMMAND_WORK, usize::MAX / 2) {
        return Err(mlua::Error::runtime(STOPPED));
    }
    if let Err(message) = pushed {
        return failed(&message);
    }
    let own = std::mem::take(&mut s.out);
    s.out.proto = if state.is_v3.get() {
        Proto::V3
    } else {
        Proto::V2
    };
    let bytes = || joined.args().iter().map(<[u8]>::len).sum();
    if s.notify_flags & notify::COMMAND != 0 && s.charge_event(bytes(), false) {
        s.events.push(Event::of_command(s.db, joined.args()));
    }
    let events = s.events.len();
    let done = run(s, joined.args(), may);
    let reply = std::mem::replace(&mut s.out, own).bytes;
    match done {
        Ok(()) => {
            let value = to_lua(lua, &reply, &mut 0)?;
            Ok((reply.first() != Some(&b'-'), value))
        }
        Err(CommandError::Error(text)) => {
            s.events.truncate(events);
            s.record_error(&text);
            failed(&text)
        }
        Err(CommandError::Failed(error)) if error.code.http_status() < 500 => {
            s.events.truncate(events);
            let text = format!("{} {}", error.code.resp_prefix(), error.detail);
            s.record_error(&text);
            failed(&text)
        }
        // The script must not see this: it restarts or fails as a whole.
        Err(stop) => {
            limits::stop(stop);
            Err(mlua::Error::runtime(STOPPED))
        }
    }
}
