//! Runs a connection's commands on the blocking pool, and sends the replies that they stream from there.

use std::io;

use tokio::sync::mpsc;

use super::{Connection, Next, Socket};

/// Moves the connection to the blocking pool until it has to wait again.
pub(super) async fn run(
    mut connection: Box<Connection>,
    socket: &mut Socket,
) -> io::Result<(Box<Connection>, Next)> {
    let (sink, mut parts) = mpsc::channel(1);
    let moved = tokio::task::spawn_blocking(move || {
        connection.session.may_block = true;
        connection.session.out.sink = Some(sink);
        // Do not count the thread switch as command time.
        connection.session.start_clock();
        let next = connection.run();
        connection.session.may_block = false;
        // Closing the channel here would wake the connection's task a second time.
        let sink = connection.session.out.sink.take();
        (connection, next, sink)
    });
    let mut moved = std::pin::pin!(moved);
    loop {
        tokio::select! {
            biased;
            // If the write fails, `parts` is dropped, and the command fails at its next part.
            Some(part) = parts.recv() => socket.write_bytes(&part, true).await?,
            done = &mut moved => {
                let (connection, next, _sink) = done.map_err(io::Error::other)?;
                while let Ok(part) = parts.try_recv() {
                    socket.write_bytes(&part, true).await?;
                }
                return Ok((connection, next));
            }
        }
    }
}
