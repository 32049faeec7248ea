//! [Cancels](firn_common::cancellation) the requests of clients that have disconnected.
//!
//! A connection does not read while its request is running, so it would not notice a disconnect. Therefore all sockets
//! are polled while the node is [interrupted](Node::is_interrupted). After a freeze, even a request that the node has
//! just read may be old. A request that waits for another shard checks its own socket.
//!
//! A client's FIN arrives behind its data, so the disconnect is not seen if that data overflows the socket's receive
//! buffer.

use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use firn_common::cancellation::Cancellation;
use firn_io::hangup::have_peers_closed;
use firn_replica::Node;
use parking_lot::Mutex;
use tokio::time::sleep;

/// The interval between checks. A request is cancelled only if two checks in a row find its socket closed, so that a
/// brief interruption, such as a transfer of the leadership, cancels nothing.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Connection {
    socket: RawFd,
    /// Whether the last check found that the client had left.
    was_closed: bool,
    cancellation: Cancellation,
}

#[derive(Debug, Default)]
struct Connections {
    open: BTreeMap<u64, Connection>,
    next_id: u64,
}

/// The client connections of a server.
#[derive(Debug, Default)]
pub(crate) struct DisconnectMonitor(Mutex<Connections>);

/// Unregisters a connection, however it ends.
struct Registration(Arc<DisconnectMonitor>, u64);

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(connection) = self.0.0.lock().open.remove(&self.1) {
            // Cancel explicitly, because a request that runs in a task of its own can outlive the socket.
            connection.cancellation.cancel();
        }
    }
}

impl DisconnectMonitor {
    /// Runs `connection`, which serves `socket`.
    pub(crate) async fn serve(
        self: Arc<Self>,
        socket: RawFd,
        connection: impl Future<Output = ()>,
    ) {
        let cancellation = Cancellation::of_socket(socket);
        let _registration = self.register(Connection {
            socket,
            was_closed: false,
            cancellation: cancellation.clone(),
        });
        cancellation.scope(connection).await;
    }

    fn register(self: Arc<Self>, connection: Connection) -> Registration {
        let mut connections = self.0.lock();
        let id = connections.next_id;
        connections.next_id += 1;
        connections.open.insert(id, connection);
        drop(connections);
        Registration(self, id)
    }

    /// Cancels the connections that this check and the previous one have found closed.
    fn check(&self) {
        let open = &mut self.0.lock().open;
        let sockets: Vec<RawFd> = open.values().map(|it| it.socket).collect();
        for (connection, is_closed) in open.values_mut().zip(have_peers_closed(&sockets)) {
            if is_closed && connection.was_closed {
                connection.cancellation.cancel();
            }
            connection.was_closed = is_closed;
        }
    }

    /// Checks the connections whenever the node is interrupted. Never ends.
    pub(crate) async fn watch(&self, node: &Node) {
        loop {
            if node.is_interrupted() {
                self.check();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn only_a_connection_whose_client_has_left_is_cancelled() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let disconnects = Arc::new(DisconnectMonitor::default());
        let mut connections = Vec::new();
        for _ in 0..2 {
            let mut client = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            // The end of the input must be seen behind unread requests.
            client.write_all(b"SET key old\r\n").await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let socket = stream.as_raw_fd();
            let waiting = async move {
                let _stream = stream;
                while !Cancellation::current().is_cancelled() {
                    tokio::task::yield_now().await;
                }
            };
            let task = tokio::spawn(Arc::clone(&disconnects).serve(socket, waiting));
            connections.push((client, task));
        }
        let (client, task) = connections.remove(0);
        drop(client);
        while !task.is_finished() {
            disconnects.check();
            tokio::task::yield_now().await;
        }
        assert!(!connections[0].1.is_finished());
        assert_eq!(disconnects.0.lock().open.len(), 1);
    }
}
