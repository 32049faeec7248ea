//! The commands that scripts call: their arguments, checks and dispatch.

use firn_store::access::Caller;
use mlua::{MultiValue, Value};

use crate::commands::blocking::{replica_wait_args, sync_wait_args};
use crate::context::{CallOutcome, Context, max_request};
use crate::error::{
    CommandError, CommandResult, OUT_OF_MEMORY, command_error, command_error_with, text_of,
};
use crate::pubsub::event::{Event, RedisEvent, notify};
use crate::pubsub::message::{Message, RESERVED_MESSAGE};
use crate::reply::{Proto, ReplyBuffer, double_text};
use crate::script::flags::{self, Allowed};
use crate::script::limits::{self, STOPPED};
use crate::spec::facts::Facts;
use crate::spec::{Command, DataCommand, ExecMode, Flags, KeyAccess};
use crate::state::script_registry::ScriptId;
use crate::syntax::args::{Args, Span};
use crate::syntax::glob;

/// The work of a command, in the units of [`limits::charge`].
const COMMAND_WORK: usize = 10;
/// Buffers that have grown beyond this are freed when their script ends.
const MAX_IDLE_BUFFER_BYTES: usize = 64 << 10;

const UNKNOWN: CommandError = command_error("ERR Unknown Redis command called from script");
const NOT_ALLOWED: CommandError =
    command_error("ERR This Redis command is not allowed from script");
const WRONG_ARITY: CommandError =
    command_error("ERR Wrong number of args calling Redis command from script");
const READ_ONLY: CommandError =
    command_error("ERR Write commands are not allowed from read-only scripts.");

/// Connection and server commands that scripts cannot call.
const CONNECTION_COMMANDS: [&str; 28] = [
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
    "sentinel",
    "shutdown",
    "slowlog",
    "ssubscribe",
    "subscribe",
    "unsubscribe",
    "unwatch",
    "watch",
];

/// Commands of the RESP front end that need no connection. The flags and groups decide their ACL categories.
static STANDALONE: [Command<()>; 7] = [
    standalone("ping", "fast", "connection"),
    standalone("echo", "fast", "connection"),
    standalone("time", "fast", "server"),
    standalone("wait", "", "generic"),
    standalone("waitaof", "", "generic"),
    standalone("publish", "pubsub fast", "pubsub"),
    standalone("spublish", "pubsub fast", "pubsub"),
];

const fn standalone(name: &'static str, flags: &'static str, group: &'static str) -> Command<()> {
    Command {
        name,
        arity: -1,
        flags: Flags::of(flags),
        exec_mode: ExecMode::Direct,
        key_access: KeyAccess::Nothing,
        keys: (0, 0, 0),
        group,
        since: "",
        syntax: "",
        summary: "",
        facts: Facts::NONE,
        run: (),
    }
}

fn find_standalone(name: &[u8]) -> Option<&'static Command<()>> {
    let is_match = |command: &&Command<()>| name.eq_ignore_ascii_case(command.name.as_bytes());
    STANDALONE.iter().find(is_match)
}

fn may_publish(caller: &Caller, channel: &[u8]) -> bool {
    let user = caller.user().filter(|_| !caller.has_all_channels());
    user.is_none_or(|user| {
        let mut channels = user.channels.iter();
        channels.any(|allowed| glob::matches(allowed.as_bytes(), channel))
    })
}

#[cold]
fn no_permission(caller: &Caller, command: &str) -> CommandError {
    let user = caller.name();
    command_error_with(format!(
        "ERR ACL failure in script: User {user} has no permissions to run the '{command}' command"
    ))
}

fn run_standalone(
    s: &mut Context,
    command: &Command<()>,
    args: Args<'_>,
    allowed: Allowed,
) -> CommandResult {
    if !command.is_allowed_to(s.caller()) {
        return Err(no_permission(s.caller(), command.name));
    }
    let name = command.name.as_bytes();
    match name {
        b"ping" if args.len() <= 2 => match args.len() {
            1 => s.out.simple("PONG"),
            _ => s.out.bulk(args.get(1)),
        },
        b"echo" if args.len() == 2 => s.out.bulk(args.get(1)),
        b"time" if args.len() == 1 => {
            let micros = s.unique_time_micros();
            s.out.time(micros);
        }
        // `WAIT` and `WAITAOF` reply 0 at once: a script never waits, and its writes reach no log before it ends.
        b"wait" if args.len() == 3 => {
            replica_wait_args(args)?;
            s.out.int(0);
        }
        b"waitaof" if args.len() == 4 => {
            sync_wait_args(args)?;
            s.out.array(2);
            s.out.int(0);
            s.out.int(0);
        }
        b"publish" | b"spublish" if args.len() == 3 => {
            if !allowed.write {
                return Err(READ_ONLY);
            }
            if !may_publish(s.caller(), args.get(1)) {
                return Err(command_error(
                    "NOPERM No permissions to access a channel used by the script",
                ));
            }
            if !s
                .scripts
                .charge_event(args.get(1).len() + args.get(2).len(), true)
            {
                return Err(command_error("ERR a script publishes at most 16 MiB"));
            }
            let message = Message {
                channel: args.get(1),
                text: args.get(2),
                is_sharded: name == b"spublish",
            };
            let subscribers = s.redis().subscribers.get();
            if subscribers.is_some_and(|subscribers| subscribers.is_reserved(message)) {
                return Err(command_error(RESERVED_MESSAGE));
            }
            let receivers = subscribers.map_or(0, |subscribers| subscribers.count(message));
            s.events.push(Event::of_message(message));
            s.out.count(receivers);
        }
        _ => return Err(WRONG_ARITY),
    }
    Ok(())
}

fn run(s: &mut Context, args: Args<'_>, allowed: Allowed) -> CommandResult {
    if let Some(command) = find_standalone(args.get(0)) {
        return run_standalone(s, command, args, allowed);
    }
    let Some(row) = s.commands.row_of(args) else {
        let is_connection_command = CONNECTION_COMMANDS
            .iter()
            .any(|known| args.get(0).eq_ignore_ascii_case(known.as_bytes()));
        return Err(if is_connection_command {
            NOT_ALLOWED
        } else {
            UNKNOWN
        });
    };
    let command = &s.commands.rows[usize::from(row)];
    if let Err(refused) = may_run(s, command, args, allowed) {
        s.scripts.record_call(row, CallOutcome::Rejected);
        return Err(refused);
    }
    let done = s.run(command.run, command, args);
    match &done {
        Ok(()) => s.scripts.record_call(row, CallOutcome::Ok),
        Err(CommandError::Wait(_) | CommandError::Fenced(_)) => {}
        Err(_) => s.scripts.record_call(row, CallOutcome::Failed),
    }
    done
}

fn may_run(s: &Context, command: &DataCommand, args: Args<'_>, allowed: Allowed) -> CommandResult {
    // Test for the substring first, because that is much cheaper than the whole-word search of `is`.
    let refused = if command.flags.text.contains("noscript") && command.is("noscript") {
        NOT_ALLOWED
    } else if !command.accepts_arity(args.len()) {
        WRONG_ARITY
    } else if command.flags.writes && !allowed.write {
        READ_ONLY
    } else if !allowed.grow && command.flags.adds_data {
        OUT_OF_MEMORY
    } else if !command.is_allowed_to(s.caller()) {
        no_permission(s.caller(), command.name)
    } else {
        return Ok(());
    };
    Err(refused)
}

impl Context {
    /// Whether `args` are an `EVAL` or `EVALSHA` of a script with the flag `no-writes`. `false` for a script that this
    /// server does not have in memory.
    pub fn is_no_writes_script(&self, args: Args<'_>) -> bool {
        let has_flag = |source: &[u8]| matches!(flags::Flags::of_script(source), Ok(Some(flags)) if !flags.writes);
        let name = args.get(0);
        if name.eq_ignore_ascii_case(b"evalsha") {
            let id = ScriptId::parse(args.get(1));
            let cached = id.and_then(|id| self.redis().scripts().get(&id));
            return cached.is_some_and(|(source, _)| has_flag(&source));
        }
        name.eq_ignore_ascii_case(b"eval") && has_flag(args.get(1))
    }
}

/// A Lua value that a script passes to a command.
#[derive(Clone, Copy)]
pub(crate) enum Argument<'a> {
    Text(&'a [u8]),
    Number(f64),
    Other,
}

/// The arguments of a command.
#[derive(Default)]
pub(crate) struct Arguments {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl Arguments {
    /// Replaces the contents by the arguments of `redis.call`. The error is the reply.
    pub(crate) fn fill<'a>(
        &mut self,
        arguments: impl Iterator<Item = Argument<'a>>,
        max_bytes: usize,
    ) -> Result<(), String> {
        self.bytes.clear();
        self.spans.clear();
        for argument in arguments {
            self.push(argument, max_bytes)?;
        }
        if self.spans.is_empty() {
            Err("ERR Please specify at least one argument for this redis.call() call".to_owned())
        } else {
            Ok(())
        }
    }

    #[inline]
    fn push(&mut self, argument: Argument<'_>, max_bytes: usize) -> Result<(), String> {
        let from = self.bytes.len();
        // Append a number directly, because it is short. Append text only after checking the size limit.
        let text = match argument {
            Argument::Text(text) => text,
            Argument::Number(number) => {
                write_number(&mut self.bytes, number);
                &[]
            }
            Argument::Other => {
                return Err(
                    "ERR Lua redis lib command arguments must be strings or integers".to_owned(),
                );
            }
        };
        let to = self.bytes.len() + text.len();
        if to > max_bytes {
            return Err(format!(
                "ERR the arguments of a command have at most {max_bytes} bytes; send less, or raise limits.body_bytes"
            ));
        }
        if !limits::charge_bytes(text.len()) {
            return Err(STOPPED.to_owned());
        }
        self.bytes.extend_from_slice(text);
        self.spans.push((from as u32, to as u32));
        Ok(())
    }

    fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }
}

/// Writes a whole number that fits 64 bits with all of its digits, and any other in its shortest form.
fn write_number(out: &mut Vec<u8>, number: f64) {
    // The cast saturates, so `i64::MAX` means overflow: no double has exactly that value.
    let integer = number as i64;
    if number.fract() == 0.0 && number >= i64::MIN as f64 && integer != i64::MAX {
        out.extend_from_slice(itoa::Buffer::new().format(integer).as_bytes());
    } else {
        out.extend_from_slice(double_text(number).as_bytes());
    }
}

/// The memory that an interpreter reuses for each command and each result.
#[derive(Default)]
pub(crate) struct Buffers {
    pub(crate) args: Arguments,
    pub(crate) reply: ReplyBuffer,
}

impl Buffers {
    /// Frees the buffers if they are large.
    pub(crate) fn shrink(&mut self) {
        let spans = self.args.spans.capacity() * size_of::<Span>();
        if self.args.bytes.capacity() + spans + self.reply.bytes.capacity() > MAX_IDLE_BUFFER_BYTES
        {
            *self = Self::default();
        }
    }
}

/// `redis.acl_check_cmd`: whether the caller of the script may run a command.
pub(crate) fn is_permitted(s: &Context, args: &MultiValue) -> Result<bool, String> {
    let redis = s.redis();
    let commands = s.commands;
    let mut joined = Arguments::default();
    let max_bytes = max_request(redis.store.limits());
    for arg in args {
        match arg {
            Value::String(text) => joined.push(Argument::Text(&text.as_bytes()), max_bytes),
            Value::Integer(number) => joined.push(Argument::Number(*number as f64), max_bytes),
            Value::Number(number) => joined.push(Argument::Number(*number), max_bytes),
            _ => joined.push(Argument::Other, max_bytes),
        }?;
    }
    let args = joined.args();
    let caller = s.caller();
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
    let namespace = redis.store.default_namespace(caller);
    let may_use = command
        .uses(args)
        .all(|(right, key)| namespace.need(right, key).is_ok());
    Ok(may_use && command.is_allowed_to(caller))
}

/// Reports the keys that a read-only command is about to read, for a client that caches the reply.
#[cold]
pub(crate) fn report_reads(s: &mut Context, args: Args<'_>) {
    let table = s.commands;
    let db = s.db;
    let command = table.row_of(args).map(|row| &table.rows[usize::from(row)]);
    let Some(command) = command.filter(|c| !c.flags.writes && c.accepts_arity(args.len())) else {
        return;
    };
    s.lookups.skip_command();
    for key in command.key_positions(args).map(|at| args.get(at)) {
        if !s.scripts.charge_event(key.len(), false) {
            let too_many = Event::of_read(db, None);
            if s.events.last() != Some(&too_many) {
                s.events.push(too_many);
            }
            return;
        }
        // If the read fails, the command itself reports the error. Record `u64::MAX`, a version that no key has, so
        // that the client's cached copy is invalidated.
        let found = s.fetch_metadata(key);
        let version = match found {
            Ok(None) => 0,
            // A write of this transaction has no version yet.
            Ok(Some(found)) if found.version != 0 => found.version,
            _ => u64::MAX,
        };
        s.events.push(Event::of_read(db, Some((key, version))));
    }
}

/// How a command ended, and what [`Buffers::reply`] holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The reply, in RESP.
    Replied,
    /// The text of an error.
    Failed,
    /// Nothing, because the script is stopped.
    Stopped,
}

/// Runs the command in `buffers`. `args_result` is the result of [`Arguments::fill`].
pub(crate) fn call(
    s: &mut Context,
    buffers: &mut Buffers,
    args_result: Result<(), String>,
    allowed: Allowed,
    proto: Proto,
) -> Outcome {
    let args = buffers.args.args();
    let reply = &mut buffers.reply;
    let failed = |reply: &mut ReplyBuffer, text: &str| {
        text.as_bytes().clone_into(&mut reply.bytes);
        Outcome::Failed
    };
    // A command may be slow, so the clock is read before each one.
    if !limits::charge_up_to(COMMAND_WORK, usize::MAX / 2) {
        return Outcome::Stopped;
    }
    if let Err(message) = args_result {
        return failed(reply, &message);
    }
    let bytes = || args.iter().map(<[u8]>::len).sum();
    if s.notify_flags & notify::COMMAND != 0 && s.scripts.charge_event(bytes(), false) {
        s.txn.events.push(Event::of_command(s.txn.db, args));
    }
    if s.notify_flags & notify::READ != 0 {
        report_reads(s, args);
    }
    let events = s.events.len();
    reply.bytes.clear();
    reply.proto = proto;
    std::mem::swap(&mut s.out, reply);
    let done = run(s, args, allowed);
    std::mem::swap(&mut s.out, reply);
    let text = match done {
        Ok(()) => return Outcome::Replied,
        Err(CommandError::Error(text)) => text,
        Err(CommandError::Data(error)) => text_of(&error),
        Err(CommandError::Failed(error)) if !error.is_server_error() => {
            format!("{} {}", error.code.resp_prefix(), error.detail).into()
        }
        // Do not pass this error to the script, which could catch it. The whole script must restart or fail.
        Err(stop) => {
            limits::stop(stop);
            return Outcome::Stopped;
        }
    };
    s.events.truncate(events);
    s.scripts.record_error(&text);
    failed(reply, &text)
}
