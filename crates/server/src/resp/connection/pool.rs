//! Runs a connection's commands on the blocking pool.

use std::io;

use super::{Connection, Next, Socket};

/// Moves the connection to the blocking pool until it has to wait again.
pub(super) async fn run(
    mut connection: Box<Connection>,
    _socket: &mut Socket,
) -> io::Result<(Box<Connection>, Next)> {
    let moved = tokio::task::spawn_blocking(move || {
        connection.session.may_block = true;
        // Do not count the thread switch as command time.
        connection.session.start_clock();
        let next = connection.run();
        connection.session.may_block = false;
        (connection, next)
    });
    moved.await.map_err(io::Error::other)
}
