//! The acceptor on real sockets. Its clock is paused, so that only the test lets connections start.

use std::net::Shutdown;
use std::sync::mpsc::{Receiver, channel};

use firn_engine::Db;
use firn_io::Env;
use socket2::{Domain, Socket, Type};
use tokio::task::yield_now;

use super::*;
use crate::dialect::loopback::Loopback;

const REFUSAL: &str = "busy";
const LIMIT: u64 = 100;
/// More than any gap between two starts.
const LONG_GAP: Duration = Duration::from_secs(10);

struct Fixture {
    acceptor: Acceptor,
    address: SocketAddr,
    started: Receiver<Accepted>,
}

impl Fixture {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let settings = Settings {
            proto: "http",
            inspect: |head| FirstRequest {
                is_urgent: head == b"probe",
                timeout: (head == b"hasty").then_some(LONG_GAP / 2),
            },
            refusal: Some(REFUSAL.into()),
            max_connections: LIMIT,
            metrics: Loopback::new(Db::in_memory().unwrap(), &Env::os(1)).metrics(),
        };
        let (start, started) = channel();
        let serve = Box::new(move |accepted, _| start.send(accepted).unwrap());
        Self {
            acceptor: Acceptor::new(vec![listener], settings, serve).unwrap(),
            address,
            started,
        }
    }

    /// Lets no connection start until the clock advances: clients are leaving, and the event loops are behind.
    fn close(&self) {
        let mut pacer = self.acceptor.pace.pacer.lock();
        let now = Instant::now();
        pacer.record_cost(LONG_GAP);
        for _ in 0..LIMIT {
            pacer.record_departure(now);
        }
        while pacer.delay(now, 1) <= Pacer::MAX_SLEEP {
            pacer.begin_start(now);
        }
    }

    fn send(&self, request: &str) -> TcpStream {
        let mut client = TcpStream::connect(self.address).unwrap();
        client.write_all(request.as_bytes()).unwrap();
        client
    }

    /// Lets the acceptor do all that it can do now. Returns the connections that it has started.
    async fn run(&mut self) -> Vec<Accepted> {
        for _ in 0..2 * LIMIT {
            yield_now().await;
            self.acceptor.accept_batch().await;
            self.acceptor.serve_lane();
        }
        self.started.try_iter().collect()
    }
}

#[track_caller]
fn assert_started<'a>(started: &[Accepted], clients: impl IntoIterator<Item = &'a TcpStream>) {
    let started: Vec<_> = started.iter().map(|accepted| accepted.peer).collect();
    let address = |client: &TcpStream| client.local_addr().unwrap();
    assert_eq!(started, Vec::from_iter(clients.into_iter().map(address)));
}

#[track_caller]
fn assert_refused(client: &mut TcpStream) {
    let mut reply = String::new();
    client.set_read_timeout(Some(LONG_GAP)).unwrap();
    client.read_to_string(&mut reply).unwrap();
    assert_eq!(reply, REFUSAL);
}

/// Closes the sending half, once the kernel has had the request for long enough that this means giving up.
#[allow(clippy::disallowed_methods, reason = "the kernel's clock is real")]
fn give_up(clients: &[&TcpStream]) {
    std::thread::sleep(Duration::from_millis(200));
    for client in clients {
        client.shutdown(Shutdown::Write).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_gave_up_in_the_backlog_is_refused_and_one_that_closed_at_once_is_not() {
    let mut fixture = Fixture::new();
    let served = [fixture.send("put"), fixture.send("get")];
    served[0].shutdown(Shutdown::Write).unwrap();
    let mut late = fixture.send("put");
    give_up(&[&late]);
    assert_started(&fixture.run().await, &served);
    assert_refused(&mut late);
}

#[tokio::test(start_paused = true)]
async fn a_probe_passes_those_that_wait() {
    let mut fixture = Fixture::new();
    fixture.close();
    let waiting = [fixture.send("get"), fixture.send("")];
    let probe = fixture.send("probe");
    let mut slow_probe = fixture.send("");
    assert_started(&fixture.run().await, [&probe]);
    slow_probe.write_all(b"probe").unwrap();
    tokio::time::advance(Pacer::MAX_SLEEP).await;
    assert_started(&fixture.run().await, [&slow_probe]);
    tokio::time::advance(LONG_GAP).await;
    assert_started(&fixture.run().await, &waiting);
}

#[tokio::test(start_paused = true)]
async fn waiting_connections_are_refused_at_their_deadline_or_when_their_client_gives_up() {
    let mut fixture = Fixture::new();
    fixture.close();
    let mut hasty = fixture.send("hasty");
    let mut leaving = fixture.send(&"put".repeat(HEAD_BYTES));
    let patient = fixture.send("get");
    assert_started(&fixture.run().await, []);
    give_up(&[&leaving]);
    tokio::time::advance(LONG_GAP).await;
    let mut started = fixture.run().await;
    // Those refusals have closed the pace again.
    tokio::time::advance(LONG_GAP).await;
    started.extend(fixture.run().await);
    assert_started(&started, [&patient]);
    drop(started);
    assert_refused(&mut hasty);
    assert_refused(&mut leaving);
    let metrics = &fixture.acceptor.settings.metrics;
    assert_eq!(metrics.requests_of("http", "other", "overloaded").get(), 2);
    assert_eq!(metrics.connections.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn waiting_connections_count_against_the_limit_and_keep_no_probe_out() {
    let mut fixture = Fixture::new();
    fixture.close();
    let clients: Vec<_> = (0..LIMIT + 1).map(|_| fixture.send("get")).collect();
    let started = fixture.run().await;
    assert_started(&started, clients.last());
    assert!(matches!(started[0].admission, Admission::BeyondLimit(_)));
    tokio::time::advance(LONG_GAP).await;
    let started = fixture.run().await;
    assert_eq!(started.len(), LIMIT as usize);
}

#[tokio::test(start_paused = true)]
async fn the_backlog_is_short_for_a_while_after_a_flood_of_clients_that_gave_up() {
    let beyond_short = SHORT_BACKLOG as usize + BATCH;
    let mut fixture = Fixture::new();
    let stale = fixture.send("get");
    give_up(&[&stale]);
    fixture.acceptor.is_flooded = true;
    assert_started(&fixture.run().await, []);

    let address = fixture.address;
    let begin_connecting = |_| {
        let client = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        client.set_nonblocking(true).unwrap();
        // The result is "in progress", whether or not the backlog has room.
        drop(client.connect(&address.into()));
        client
    };
    let flood: Vec<_> = (0..beyond_short).map(begin_connecting).collect();
    assert!(flood.iter().any(|client| client.peer_addr().is_err()));
    drop(flood);
    while fixture.acceptor.listeners[0].get_ref().accept().is_ok() {}

    tokio::time::advance(Pacer::LEAVING_PERIOD).await;
    fixture.run().await;
    let connect = |_| TcpStream::connect_timeout(&address, LONG_GAP);
    let burst: io::Result<Vec<_>> = (0..beyond_short).map(connect).collect();
    assert_eq!(burst.unwrap().len(), beyond_short);
}
