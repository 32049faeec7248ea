//! Connection commands and the `CLIENT` subcommands.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_service::access::{Credentials, DEFAULT_USER};
use firn_service::redis::blocking::timeout_ms;
use firn_service::redis::reply::Proto;
use firn_service::redis::spec::REDIS_VERSION;

use crate::clients::{Client, ClientMessage};
use crate::parse::{Args, integer};
use crate::pause::Until;
use crate::pubsub;
use crate::session::{
    CommandError, NOT_AN_INTEGER, ReplyMode, SYNTAX, Session, command_error, command_error_with,
};
use crate::shared::Shared;
use crate::view::reported_master;
use crate::wait::SessionResult;

type CommandResult = Result<(), CommandError>;

/// Connection and library names appear in space-separated lines, so only printable ASCII without spaces is valid.
fn is_name(text: &[u8]) -> bool {
    text.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

const MAX_NAME_BYTES: usize = 1_024;

fn name(bytes: &[u8], label: &str) -> Result<String, CommandError> {
    if !is_name(bytes) || bytes.len() > MAX_NAME_BYTES {
        return Err(command_error_with(format!(
            "ERR {label} cannot contain spaces, newlines or special characters."
        )));
    }
    Ok(text(bytes))
}

// ---- the connection itself ----------------------------------------------------------------------

pub(crate) fn ping(s: &mut Session, args: Args<'_>) -> CommandResult {
    if args.len() > 2 {
        return Err(command_error(
            "ERR wrong number of arguments for 'ping' command",
        ));
    }
    if s.out.proto == Proto::V2 && s.subscriptions.any() {
        s.out.array(2);
        s.out.bulk(b"pong");
        s.out.bulk(args.get(1));
    } else if args.len() == 2 {
        s.out.bulk(args.get(1));
    } else {
        s.out.simple("PONG");
    }
    Ok(())
}

pub(crate) fn echo(s: &mut Session, args: Args<'_>) -> CommandResult {
    s.out.bulk(args.get(1));
    Ok(())
}

pub(crate) fn quit(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.closing = true;
    s.out.ok();
    Ok(())
}

pub(crate) fn reset(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.discard_transaction();
    stop_listening(s);
    s.reset_caller();
    s.select(0);
    s.durability = s.service().store().default_durability();
    s.consistency.stale = false;
    s.reply_mode = ReplyMode::On;
    s.client.names.lock().name.clear();
    set_proto(s, Proto::V2);
    s.out.simple("RESET");
    Ok(())
}

/// Ends the connection's subscriptions, monitoring and tracking.
pub(crate) fn stop_listening(s: &mut Session) {
    if s.subscriptions.any() {
        pubsub::leave_all(s);
    }
    s.shared.monitors.leave(&s.client);
    s.stop_tracking();
}

fn set_proto(s: &mut Session, proto: Proto) {
    s.out.proto = proto;
    s.client.v3.store(proto == Proto::V3, Ordering::Relaxed);
}

/// Authenticates the client. With access control off, only `default` exists, as in Redis without a password.
fn log_in(s: &mut Session, user: &[u8], password: &[u8]) -> SessionResult {
    if s.shared.core.store().access().is_on() {
        return s.log_in(Credentials::Password {
            user: text(user),
            password: password.to_vec(),
        });
    }
    if user == DEFAULT_USER.as_bytes() {
        return Ok(());
    }
    Err(command_error("WRONGPASS invalid username-password pair or user is disabled.").into())
}

pub(crate) fn auth(s: &mut Session, args: Args<'_>) -> SessionResult {
    match args.len() {
        2 if !s.shared.core.store().access().is_on() => Err(command_error(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
        ).into()),
        2 | 3 => {
            let user = match args.len() {
                2 => DEFAULT_USER.as_bytes(),
                _ => args.get(1),
            };
            log_in(s, user, args.get(args.len() - 1))?;
            s.out.ok();
            Ok(())
        }
        _ => Err(SYNTAX.into()),
    }
}

pub(crate) fn hello(s: &mut Session, args: Args<'_>) -> SessionResult {
    let mut proto = s.out.proto;
    if args.len() > 1 {
        let Some(version) = integer(args.get(1)) else {
            return Err(
                command_error("ERR Protocol version is not an integer or out of range").into(),
            );
        };
        proto = match version {
            2 => Proto::V2,
            3 => Proto::V3,
            _ => return Err(command_error("NOPROTO unsupported protocol version").into()),
        };
    }
    let mut at = 2;
    let mut new_name = None;
    let mut credentials = None;
    while at < args.len() {
        let left = args.len() - at - 1;
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"auth" if left >= 2 => {
                credentials = Some((args.get(at + 1), args.get(at + 2)));
                at += 2;
            }
            b"setname" if left >= 1 => {
                new_name = Some(name(args.get(at + 1), "Client names")?);
                at += 1;
            }
            _ => {
                // With access control on, do not echo the argument: it may be a misplaced password.
                let option = if s.shared.core.store().access().is_on() {
                    format!("(argument {at})")
                } else {
                    text(args.get(at))
                };
                return Err(command_error_with(format!(
                    "ERR Syntax error in HELLO option '{option}'"
                ))
                .into());
            }
        }
        at += 1;
    }
    if let Some((user, password)) = credentials {
        log_in(s, user, password)?;
    }
    if s.service().caller().is_unauthenticated() && !s.shared.is_open_sentinel() {
        return Err(command_error(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        ).into());
    }
    if let Some(new_name) = new_name {
        s.client.names.lock().name = new_name;
    }
    set_proto(s, proto);
    let has_role = s.shared.sentinel().is_none();
    s.out.map(7 + usize::from(has_role));
    let id = i64::try_from(s.client.id).unwrap_or(i64::MAX);
    let field = |s: &mut Session, name: &str, value: &str| {
        s.out.bulk(name.as_bytes());
        s.out.bulk(value.as_bytes());
    };
    field(s, "server", "redis");
    field(s, "version", REDIS_VERSION);
    s.out.bulk(b"proto");
    s.out.int(if proto == Proto::V3 { 3 } else { 2 });
    s.out.bulk(b"id");
    s.out.int(id);
    field(s, "mode", s.shared.role.redis_mode());
    if has_role {
        let master = reported_master(&s.shared, &s.client);
        field(s, "role", master.map_or("master", |_| "replica"));
    }
    s.out.bulk(b"modules");
    s.out.array(0);
    field(s, "firn_version", env!("CARGO_PKG_VERSION"));
    Ok(())
}

// ---- CLIENT -------------------------------------------------------------------------------------

pub(crate) fn id(s: &mut Session, _: Args<'_>) -> CommandResult {
    let id = s.client.id;
    s.out.int(i64::try_from(id).unwrap_or(i64::MAX));
    Ok(())
}

pub(crate) fn getname(s: &mut Session, _: Args<'_>) -> CommandResult {
    let name = s.client.name();
    if name.is_empty() {
        s.out.null();
    } else {
        s.out.bulk(name.as_bytes());
    }
    Ok(())
}

pub(crate) fn setname(s: &mut Session, args: Args<'_>) -> CommandResult {
    let name = name(args.get(2), "Client names")?;
    s.client.names.lock().name = name;
    s.out.ok();
    Ok(())
}

pub(crate) fn setinfo(s: &mut Session, args: Args<'_>) -> CommandResult {
    let option = args.get(2).to_ascii_lowercase();
    match option.as_slice() {
        b"lib-name" => s.client.names.lock().library = name(args.get(3), "lib-name")?,
        b"lib-ver" => s.client.names.lock().library_version = name(args.get(3), "lib-ver")?,
        _ => {
            let option = text(args.get(2));
            return Err(command_error_with(format!(
                "ERR Unrecognized option '{option}'"
            )));
        }
    }
    s.out.ok();
    Ok(())
}

pub(crate) fn info(s: &mut Session, _: Args<'_>) -> CommandResult {
    let line = s
        .client
        .line(s.service().store().clock().monotonic(), &s.shared.names);
    s.out.verbatim(&line);
    Ok(())
}

fn client_type(name: &str) -> Result<String, CommandError> {
    let lower = name.to_lowercase();
    match lower.as_str() {
        "normal" | "master" | "replica" | "slave" | "pubsub" => Ok(lower),
        _ => Err(command_error_with(format!(
            "ERR Unknown client type '{name}'"
        ))),
    }
}

pub(crate) fn list(s: &mut Session, args: Args<'_>) -> CommandResult {
    let mut kind = None;
    let mut ids = None;
    match (args.len(), args.get(2).to_ascii_lowercase().as_slice()) {
        (2, _) => {}
        (4, b"type") => {
            kind = Some(client_type(&text(args.get(3)))?);
        }
        (4.., b"id") => {
            let list: Option<Vec<i64>> = args.from(3).iter().map(integer).collect();
            ids = Some(list.ok_or(command_error("ERR Invalid client ID"))?);
        }
        _ => return Err(SYNTAX),
    }
    let now = s.service().store().clock().monotonic();
    let mut page = String::new();
    for client in s.shared.clients.lock().values() {
        let wanted = kind.as_deref().is_none_or(|kind| kind == client.kind())
            && ids
                .as_ref()
                .is_none_or(|ids| ids.contains(&(client.id as i64)));
        if wanted {
            let _ = page.write_str(&client.line(now, &s.shared.names));
        }
    }
    s.out.verbatim(&page);
    Ok(())
}

/// Closes another connection now, or this one after its reply.
fn close(s: &mut Session, client: &Arc<Client>) {
    if client.id == s.client.id {
        s.closing = true;
    } else {
        client.send(ClientMessage::Close);
    }
}

pub(crate) fn kill(s: &mut Session, args: Args<'_>) -> CommandResult {
    let clients: Vec<_> = s.shared.clients.lock().values().cloned().collect();
    if args.len() == 3 {
        let address = text(args.get(2));
        let Some(client) = clients.iter().find(|c| c.address == address) else {
            return Err(command_error("ERR No such client"));
        };
        close(s, client);
        s.out.ok();
        return Ok(());
    }
    if args.len() % 2 == 1 {
        return Err(SYNTAX);
    }
    let mut chosen = clients;
    let mut skip_me = true;
    for at in (2..args.len()).step_by(2) {
        let value = text(args.get(at + 1));
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"id" => {
                let id = integer(args.get(at + 1)).filter(|&id| id > 0);
                let id = id.ok_or(command_error("ERR client-id should be greater than 0"))?;
                chosen.retain(|c| c.id == id as u64);
            }
            b"addr" => chosen.retain(|c| c.address == value),
            b"laddr" => chosen.retain(|c| c.local == value),
            b"type" => {
                let kind = client_type(&value)?;
                chosen.retain(|c| c.kind() == kind);
            }
            b"user" if s.shared.core.store().access().is_on() => {
                chosen.retain(|c| c.user() == value)
            }
            b"user" if value == DEFAULT_USER => {}
            b"user" => return Err(command_error_with(format!("ERR No such user '{value}'"))),
            b"maxage" => {
                let age = integer(args.get(at + 1)).ok_or(NOT_AN_INTEGER)?;
                if age <= 0 {
                    return Err(command_error("ERR maxage should be greater than 0"));
                }
                let now = s.service().store().clock().monotonic();
                chosen.retain(|c| now.saturating_sub(c.since).as_secs() as i64 >= age);
            }
            b"skipme" => match value.to_lowercase().as_str() {
                "yes" => skip_me = true,
                "no" => skip_me = false,
                _ => return Err(SYNTAX),
            },
            _ => return Err(SYNTAX),
        }
    }
    chosen.retain(|c| !skip_me || c.id != s.client.id);
    for client in &chosen {
        close(s, client);
    }
    s.out.count(chosen.len());
    Ok(())
}

pub(crate) fn unblock(s: &mut Session, args: Args<'_>) -> CommandResult {
    let id = integer(args.get(2)).ok_or(NOT_AN_INTEGER)?;
    let with_error = match args.get(3).to_ascii_lowercase().as_slice() {
        b"timeout" => false,
        b"error" => true,
        _ if args.len() == 3 => false,
        _ => {
            return Err(command_error(
                "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR",
            ));
        }
    };
    let clients = s.shared.clients.lock();
    let client = u64::try_from(id)
        .ok()
        .and_then(|id| clients.get(&id))
        .cloned();
    drop(clients);
    let client = client.filter(|client| client.is_blocked());
    if let Some(client) = &client {
        client.send(ClientMessage::Unblock(with_error));
    }
    s.out.int(i64::from(client.is_some()));
    Ok(())
}

pub(crate) fn reply(s: &mut Session, args: Args<'_>) -> CommandResult {
    match args.get(2).to_ascii_lowercase().as_slice() {
        b"on" => {
            s.reply_mode = ReplyMode::On;
            s.out.ok();
        }
        b"off" => s.reply_mode = ReplyMode::Off,
        b"skip" if s.reply_mode == ReplyMode::On => s.reply_mode = ReplyMode::SkipNext,
        b"skip" => {}
        _ => return Err(SYNTAX),
    }
    Ok(())
}

pub(crate) fn pause(s: &mut Session, args: Args<'_>) -> CommandResult {
    let time = Duration::from_millis(timeout_ms(args.get(2))?);
    let pauses_reads = match args.get(3).to_ascii_lowercase().as_slice() {
        _ if args.len() > 4 => return Err(SYNTAX),
        _ if args.len() == 3 => true,
        b"all" => true,
        b"write" => false,
        _ => return Err(command_error("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let time = s.service().store().clock().monotonic().saturating_add(time);
    s.shared.pause.set(Some(Until { time, pauses_reads }));
    // Wake blocked clients, so that they leave their queues.
    s.shared
        .clients
        .lock()
        .values()
        .for_each(|client| client.send(ClientMessage::CheckLogin));
    s.out.ok();
    Ok(())
}

pub(crate) fn unpause(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.shared.pause.set(None);
    s.out.ok();
    Ok(())
}

pub(crate) fn monitor(s: &mut Session, _: Args<'_>) -> CommandResult {
    if s.multi.is_in_exec {
        return Err(command_error(
            "ERR MONITOR isn't allowed for DENY BLOCKING client",
        ));
    }
    s.shared.monitors.join(&s.client);
    s.out.ok();
    Ok(())
}

pub(crate) fn on_off(s: &mut Session, args: Args<'_>) -> CommandResult {
    match args.get(2).to_ascii_lowercase().as_slice() {
        b"on" | b"off" => {
            s.out.ok();
            Ok(())
        }
        _ => Err(SYNTAX),
    }
}

/// Closes each connection once it is idle, or immediately if `is_abort` is set.
pub(crate) fn drain_all(shared: &Shared, is_abort: bool) {
    for client in shared.clients.lock().values() {
        client.send(if is_abort {
            ClientMessage::Close
        } else {
            ClientMessage::Drain
        });
    }
}
