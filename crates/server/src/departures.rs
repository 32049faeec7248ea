//! Drops the requests of clients that have left.
//!
//! A server may hold a request for longer than its client waits. The client has then closed the connection, and may
//! have written a newer value. The old request must not follow it.
//!
//! A connection does not read while its request is running. So its socket is checked in two cases:
//!
//! * One of its writes has been [waiting](firn_service::waiting) for [`WAIT_BEFORE_CHECK`], whatever for.
//! * The node is [interrupted](Node::is_interrupted). After a freeze, even a request that it has just read may be old.
//!
//! At other times a client that has closed only its sending half gets its replies.
//!
//! A client's close arrives behind its data, so it is not seen if that data overflows the socket's receive buffer.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::os::fd::RawFd;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use firn_io::hangup::have_peers_closed;
use firn_replica::Node;
use firn_service::waiting;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The interval between checks. It takes two to drop a connection, so that a request that needs no leader is answered.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Longer than a write takes on a healthy server.
const WAIT_BEFORE_CHECK: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Connection {
    socket: RawFd,
    /// Whether the last check found that the client had left.
    was_closed: bool,
    /// Dropping this ends the connection.
    _keep: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
struct Connections {
    open: BTreeMap<u64, Connection>,
    next_id: u64,
}

/// The client connections of a server.
#[derive(Debug, Default)]
pub(crate) struct Departures(Mutex<Connections>);

/// Unregisters a connection, however it ends.
struct Registration(Arc<Departures>, u64);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.0.lock().open.remove(&self.1);
    }
}

impl Departures {
    /// Runs `connection`, which serves `socket`, until it ends or its client is found to have left.
    pub(crate) async fn serve(
        self: Arc<Self>,
        socket: RawFd,
        connection: impl Future<Output = ()>,
    ) {
        let (keep, dropped) = oneshot::channel();
        let _registration = self.register(Connection {
            socket,
            was_closed: false,
            _keep: keep,
        });
        let connection = pin!(connection);
        tokio::select! {
            biased;
            _ = dropped => tracing::debug!("dropped the requests of a client that has left"),
            () = until_write_is_abandoned(socket, connection) => {}
        }
    }

    fn register(self: Arc<Self>, connection: Connection) -> Registration {
        let mut connections = self.0.lock();
        let id = connections.next_id;
        connections.next_id += 1;
        connections.open.insert(id, connection);
        drop(connections);
        Registration(self, id)
    }

    /// Ends the connections that this check and the previous one have found closed.
    fn check(&self) {
        let open = &mut self.0.lock().open;
        let sockets: Vec<RawFd> = open.values().map(|it| it.socket).collect();
        let mut closed = have_peers_closed(&sockets).into_iter();
        open.retain(|_, connection| {
            let is_closed = closed.next().unwrap_or(false);
            let was_closed = std::mem::replace(&mut connection.was_closed, is_closed);
            !(is_closed && was_closed)
        });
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

/// Runs `connection` until it ends, or its client has left while a write waits.
pub(crate) async fn until_write_is_abandoned(
    socket: RawFd,
    mut connection: Pin<&mut impl Future<Output = ()>>,
) {
    // It is set again only after it has fired, and not for each write.
    let mut timer = pin!(sleep(WAIT_BEFORE_CHECK));
    poll_fn(|cx| {
        let (polled, waiting_since) = waiting::observe(|| connection.as_mut().poll(cx));
        let (Poll::Pending, Some(since)) = (polled, waiting_since) else {
            return polled;
        };
        loop {
            ready!(timer.as_mut().poll(cx));
            let now = Instant::now();
            let first_check = since + WAIT_BEFORE_CHECK;
            if now >= first_check && have_peers_closed(&[socket]) == [true] {
                tracing::debug!("dropped the waiting write of a client that has left");
                return Poll::Ready(());
            }
            timer.as_mut().reset(first_check.max(now + CHECK_INTERVAL));
        }
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn only_a_connection_whose_client_has_left_is_dropped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let departures = Arc::new(Departures::default());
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
                std::future::pending().await
            };
            let task = tokio::spawn(Arc::clone(&departures).serve(socket, waiting));
            connections.push((client, task));
        }
        let (client, task) = connections.remove(0);
        drop(client);
        while !task.is_finished() {
            departures.check();
            tokio::task::yield_now().await;
        }
        assert!(!connections[0].1.is_finished());
        assert_eq!(departures.0.lock().open.len(), 1);
    }
}
