//! Runs a connection's commands on the blocking pool, and sends the replies that they stream from there.

use std::io;

use firn_service::redis::reply::{FLUSH_BYTES, ReplyStream};
use tokio::sync::mpsc;

use super::{Connection, Next, OUT_BYTES, Socket};
use crate::resp::session::ReplyMode;

// The connection must flush after a streamed reply, which forces that by leaving more than `FLUSH_BYTES` in the buffer.
const _: () = assert!(OUT_BYTES <= FLUSH_BYTES);

/// Moves the connection to the blocking pool until it has to wait again. Only the first command may stream its reply. A
/// later command that needs to stream requests another move to the pool.
pub(super) async fn run(
    mut connection: Box<Connection>,
    socket: &mut Socket,
) -> io::Result<(Box<Connection>, Next)> {
    let (sink, mut parts) = mpsc::channel(1);
    // Stream only if the first command is sure to reply, which `CLIENT REPLY` is not. Otherwise the next command's
    // reply would be mistaken for the first.
    let has_reply = connection.has_request
        && connection.session.reply_mode == ReplyMode::On
        && !(connection.parser.args(&connection.buffer).get(0)).eq_ignore_ascii_case(b"client");
    let session = &mut connection.session;
    session.out.stream = has_reply.then(|| ReplyStream::new(sink, session.replies));
    if session.is_acked() && session.plain_bytes().is_none() {
        // Publish pending events now, so that subscribers do not wait while this client reads a streamed reply.
        session.acked();
    }
    let mut pool_task = tokio::task::spawn_blocking(move || {
        connection.session.may_block = true;
        // Do not count the thread switch as command time.
        connection.session.start_clock();
        let next = connection.run();
        connection.session.may_block = false;
        (connection, next)
    });
    let (mut connection, next) = loop {
        tokio::select! {
            biased;
            // If the write fails, `parts` is dropped, and the command fails at its next part.
            Some(part) = parts.recv() => socket.write_bytes(&part, true).await?,
            done = &mut pool_task => break done.map_err(io::Error::other)?,
        }
    };
    while let Ok(part) = parts.try_recv() {
        socket.write_bytes(&part, true).await?;
    }
    let out = &mut connection.session.out;
    match out.stream.take().is_none_or(|stream| stream.finish(out)) {
        true => Ok((connection, next)),
        false => Err(io::Error::other(
            "a command failed after a part of its reply was sent",
        )),
    }
}
