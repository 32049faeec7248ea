//! Runs a connection's commands on the blocking pool, and sends the replies that they stream from there.

use std::io;
use std::pin::pin;

use firn_service::line::Class;
use firn_service::pool::WorkKind;
use firn_service::redis::CommandList;
use firn_service::redis::read_ahead::MAX_COMMANDS;
use firn_service::redis::reply::{FLUSH_BYTES, ReplyStream};
use firn_service::redis::spec::ExecMode;
use tokio::sync::mpsc;

use super::socket::Socket;
use super::{Connection, Next, OUT_BYTES};
use crate::parse::{Args, ParseStatus, Parser};
use crate::session::{ReplyMode, Wait};

// A connection must flush after a streamed reply. The stream forces that by leaving more than `FLUSH_BYTES` in the
// buffer, which works only if the flush threshold `OUT_BYTES` is not higher.
const _: () = assert!(OUT_BYTES <= FLUSH_BYTES);

/// Read-ahead looks at no more than this many bytes of buffered input.
const MAX_READ_AHEAD_BYTES: usize = 256 << 10;
/// A command with at most this many arguments makes few reads: its name, a key, an element and one more argument.
const MAX_ARGS_WITH_FEW_READS: usize = 4;

/// Whether [`read_ahead`] would find little to read together: the current command is short, and no other follows it.
pub(super) fn has_few_reads(connection: &Connection) -> bool {
    let Connection { parser, buffer, .. } = connection;
    parser.consumed() == buffer.len() && parser.args(buffer).len() <= MAX_ARGS_WITH_FEW_READS
}

/// Prefetches what the current command and those received after it will read. Blocks.
fn read_ahead(connection: &Connection) {
    let Connection {
        session,
        parser,
        buffer,
        ..
    } = connection;
    let mut commands = CommandList::default();
    let mut add = |args: Args<'_>| {
        if let Some(row) = session.table.find(args.get(0))
            && session.table.rows[usize::from(row)].accepts_arity(args.len())
        {
            commands.push(row, args);
        }
    };
    add(parser.args(buffer));
    let rest = &buffer[parser.consumed()..];
    let rest = &rest[..rest.len().min(MAX_READ_AHEAD_BYTES)];
    let mut parser = Parser::new(session.shared.max_bulk, session.shared.max_request);
    for _ in 1..MAX_COMMANDS {
        if parser.next(rest) != Ok(ParseStatus::Request) {
            break;
        }
        add(parser.args(rest));
    }
    let rows = commands.rows();
    let commands: Vec<_> = rows
        .map(|(row, args)| (&session.table.rows[usize::from(row)], args))
        .collect();
    session.read_ahead(commands.iter().copied());
}

/// How the connection's next commands enter the work queue.
fn kind_of_work(connection: &Connection, reason: Wait) -> WorkKind {
    let Connection {
        session,
        parser,
        buffer,
        ..
    } = connection;
    if reason == Wait::Disk {
        return WorkKind::Small;
    }
    if !connection.has_command || !session.request.is_empty() {
        return WorkKind::Other(Class::named("pipeline"));
    }
    let Some(row) = session.table.find(parser.args(buffer).get(0)) else {
        return WorkKind::Other(Class::named("pipeline"));
    };
    let command = &session.table.rows[usize::from(row)];
    // Operators need `INFO` and `CONFIG` most when the queue is long.
    if matches!(command.group, "server" | "connection") {
        return WorkKind::Small;
    }
    if command.flags.writes {
        return WorkKind::Write;
    }
    // The queue may cancel a `Read`, which closes its connection. So a read counts as one only if no other command or
    // reply is pending on the connection.
    let is_alone =
        parser.consumed() == buffer.len() && session.out.bytes.is_empty() && session.is_acked();
    if is_alone
        && command.is("readonly")
        && matches!(command.exec_mode, ExecMode::Read | ExecMode::BlockingPool)
    {
        WorkKind::Read(Class::named(command.name))
    } else {
        WorkKind::Other(Class::named(command.name))
    }
}

/// Moves the connection to the blocking pool until it has to wait again. Only the first command may stream its reply. A
/// later command that needs to stream requests another move to the pool.
pub(super) async fn run(
    mut connection: Box<Connection>,
    socket: &mut Socket,
    reason: Wait,
) -> io::Result<(Box<Connection>, Next)> {
    let (sink, mut parts) = mpsc::channel(1);
    let has_reply = if connection.session.request.is_empty() {
        connection.has_command && connection.session.reply_mode == ReplyMode::On
    } else {
        connection.session.request.has_returned_read && !connection.session.request.is_silent
    };
    let session = &mut connection.session;
    let store = session.store().clone();
    // Do not stream in a simulation. Its pool runs on the node's only thread, which must not block on the client.
    let may_stream = has_reply && !store.parts.exec.is_stepped();
    session.out.stream = may_stream.then(|| ReplyStream::new(sink, session.replies));
    if session.is_acked() {
        // Publish pending events now, so that subscribers do not wait while this client reads a streamed reply.
        session.acked();
    }
    let kind = kind_of_work(&connection, reason);
    let work = move || {
        let session = &connection.session;
        let has_begun = !session.request.is_empty() || session.current.blocked.is_some();
        if session.cancellation.is_cancelled() && !has_begun {
            return (connection, Next::Close);
        }
        connection.session.may_block = true;
        // Do not count the thread switch as command time.
        connection.session.start_clock();
        if reason == Wait::Disk {
            read_ahead(&connection);
        }
        let next = connection.run();
        connection.session.may_block = false;
        (connection, next)
    };
    let mut pool_task = pin!(store.pool().queue(kind, work));
    let mut has_sent_part = false;
    let done = loop {
        tokio::select! {
            biased;
            // If the write fails, `parts` is dropped, and the command fails at its next part.
            Some(part) = parts.recv() => {
                has_sent_part = true;
                socket.write_bytes(&part, true).await?;
            }
            done = &mut pool_task => break done,
        }
    };
    let (mut connection, next) = match done {
        Ok(done) => done,
        Err(error) => {
            // Send the error before closing. A client that has closed only its sending side would otherwise mistake the
            // end of the stream for an empty reply.
            if matches!(kind, WorkKind::Read(_)) && has_reply && !has_sent_part {
                let line = format!("-{} {}\r\n", error.code.resp_prefix(), error.detail);
                socket.write_bytes(line.as_bytes(), true).await?;
            }
            return Err(io::Error::other(error));
        }
    };
    while let Ok(part) = parts.try_recv() {
        socket.write_bytes(&part, true).await?;
    }
    let out = &mut connection.session.out;
    if out.stream.take().is_none_or(|stream| stream.finish(out)) {
        Ok((connection, next))
    } else {
        Err(io::Error::other(
            "a command failed after a part of its reply was sent",
        ))
    }
}
