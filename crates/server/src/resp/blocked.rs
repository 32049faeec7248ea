//! Blocking commands, such as `BLPOP` and `XREAD BLOCK`.
//!
//! The service runs them without blocking, and replies null if there is no data. The connection then registers as
//! blocked ([`firn_service::redis::blocking`]) and retries the command: once when no further change can be missed, and
//! again whenever a key changes, until it finds data or times out. Commands do not block inside a transaction.

use std::time::Duration;

use firn_service::redis::CommandList;
use firn_service::redis::args::ArgBuffer;
use firn_service::redis::blocking::BlockedClient;
use firn_service::redis::error::{CommandError, CommandResult};
use firn_service::redis::reply::Proto;
use tokio::time::Instant;

use crate::resp::command::Command;
use crate::resp::parse::Args;
use crate::resp::session::{Session, Wait, command_error};

/// The state of a blocked command.
#[derive(Debug)]
pub struct Blocked {
    /// The client's registration in the queues of its keys.
    pub waiting: BlockedClient,
    /// The deadline, if any.
    pub until: Option<Instant>,
    /// The phase of the wait.
    pub phase: Phase,
    /// The command with each `$` replaced by the stream's last ID at the time it blocked.
    pub fixed: Option<CommandList>,
}

/// The phase of a blocked command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Just registered. A change may have been missed.
    Registered,
    /// Woken, and no change can be missed any more.
    Woken,
    /// Timed out.
    TimedOut,
    /// Ended by `CLIENT UNBLOCK`. The flag says whether to reply with an error.
    Unblocked(bool),
}

/// Longer timeouts are capped to this value.
const MAX_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The timeout of a command: `Some(None)` blocks forever, and `None` does not block.
fn timeout(command: &Command, args: Args<'_>) -> Option<Option<Duration>> {
    let number = |at: usize| std::str::from_utf8(args.get(at)).ok()?.parse::<f64>().ok();
    let seconds = match command.name {
        "xread" | "xreadgroup" => {
            let mut options = (1..args.len()).take_while(|at| !is(args, *at, b"streams"));
            let at = options.find(|at| is(args, *at, b"block"))?;
            number(at + 1)? / 1_000.0
        }
        "blmpop" | "bzmpop" => number(1)?,
        _ => number(args.len() - 1)?,
    };
    if seconds <= 0.0 {
        return Some(None);
    }
    // The command itself rejects an invalid timeout.
    let time = Duration::try_from_secs_f64(seconds.max(0.001)).ok()?;
    Some(Some(time.min(MAX_TIMEOUT)))
}

fn is(args: Args<'_>, at: usize, word: &[u8]) -> bool {
    args.get(at).eq_ignore_ascii_case(word)
}

fn moves(command: &Command) -> bool {
    matches!(command.name, "brpoplpush" | "blmove")
}

fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// The command with the last id of each stream in place of `$`.
fn fixed(
    s: &mut Session,
    command: &Command,
    args: Args<'_>,
) -> Result<Option<CommandList>, CommandError> {
    if command.name != "xread" || !args.iter().any(|arg| arg == b"$") {
        return Ok(None);
    }
    let keys: Vec<usize> = command.key_positions(args).collect();
    let mut joined = ArgBuffer::default();
    for at in 0..args.len() {
        // Each ID is `keys.len()` positions after its key.
        let key = at.checked_sub(keys.len()).filter(|key| keys.contains(key));
        match key.filter(|_| args.get(at) == b"$") {
            Some(key) => joined.push(s.last_stream_id(args.get(key))?.as_bytes()),
            None => joined.push(args.get(at)),
        }
    }
    Ok(Some(CommandList::of(0, joined.args())))
}

/// Runs a command that may block.
pub(crate) fn run(
    s: &mut Session,
    command: &Command,
    args: Args<'_>,
    run: impl FnOnce(&mut Session, Args<'_>) -> CommandResult,
) -> CommandResult {
    let fixed_before = s.blocked.as_mut().and_then(|blocked| blocked.fixed.take());
    let done = run_with(s, command, args, fixed_before.as_ref(), run);
    if let Some(blocked) = &mut s.blocked
        && blocked.fixed.is_none()
    {
        blocked.fixed = fixed_before;
    }
    done
}

fn run_with(
    s: &mut Session,
    command: &Command,
    args: Args<'_>,
    fixed_before: Option<&CommandList>,
    run: impl FnOnce(&mut Session, Args<'_>) -> CommandResult,
) -> CommandResult {
    let args = fixed_before
        .and_then(|program| program.rows().next())
        .map_or(args, |(_, args)| args);
    if let Some(Blocked {
        phase: Phase::Unblocked(true),
        ..
    }) = &s.blocked
    {
        s.blocked = None;
        return Err(command_error(
            "UNBLOCKED client unblocked via CLIENT UNBLOCK",
        ));
    }
    let before = s.out.bytes.len();
    let keys = || command.key_positions(args).map(|at| args.get(at));
    // A new client must not overtake clients that are already blocked.
    let is_late = s.blocked.is_none()
        && !s.is_in_exec
        && command.flags.writes
        && timeout(command, args).is_some()
        && s.service().is_waited_for(&s.ns, keys());
    let done = match is_late && s.is_acked() {
        true => {
            s.out.null_array();
            Ok(())
        }
        false => run(s, args),
    };
    let was_blocked = s.blocked.is_some();
    let first_key = command.key_positions(args).next().unwrap_or(0);
    let finds_nothing = match &done {
        Ok(()) => is_null(&s.out.bytes[before..]),
        // The stream may have been deleted, or replaced by a value of another type.
        Err(CommandError::Error(text)) if was_blocked && command.name == "xreadgroup" => {
            if !text.starts_with("WRONGTYPE") && s.holds(args.get(first_key), "stream")? {
                return done;
            }
            return Err(command_error("UNBLOCKED the stream key no longer exists"));
        }
        Err(CommandError::Error(text)) if was_blocked && text.starts_with("WRONGTYPE") => {
            // Keep waiting if the source has another type, but fail if the destination has.
            !(moves(command) && s.holds(args.get(1), "list")?)
        }
        Err(CommandError::Hold(_)) => return done,
        Err(_) => false,
    };
    let Some(timeout) = timeout(command, args).filter(|_| finds_nothing && !s.is_in_exec) else {
        s.blocked = None;
        return done;
    };
    s.out.bytes.truncate(before);
    if let Some(blocked) = &mut s.blocked {
        if matches!(blocked.phase, Phase::TimedOut | Phase::Unblocked(_)) {
            s.blocked = None;
            match command.name {
                _ if moves(command) && s.out.proto == Proto::V2 => s.out.null(),
                _ => s.out.null_array(),
            }
            return Ok(());
        }
        if done.is_err() {
            blocked.waiting.pass_on();
        }
        return Err(Wait::FrontEnd.into());
    }
    let keys = command.key_positions(args).map(|at| args.get(at).to_vec());
    let keys = match command.name {
        // The second key is the destination.
        _ if moves(command) => keys.take(1).collect(),
        _ => keys.collect(),
    };
    let shares = command.name.starts_with('x');
    let fixed = fixed(s, command, args)?;
    s.blocked = Some(Blocked {
        waiting: s.service().wait_for(&s.ns, keys, shares),
        until: timeout.map(|timeout| Instant::now() + timeout),
        phase: Phase::Registered,
        fixed,
    });
    Err(Wait::FrontEnd.into())
}
