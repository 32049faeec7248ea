//! Idle connections that look open, but no longer lead to the server, as after a restart of its machine.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::thread::{scope, spawn};
use std::time::Duration;

use firn_client::blocking::Client;
use firn_testkit::wait::{TIMEOUT, until};

const POOL_SIZE: usize = 4;
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\netag: \"7\"\r\ncontent-length: 0\r\n\r\n";

/// What a stale connection does with a request.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Close,
    Ignore,
}

/// A server on which a connection is stale once it has served the key `fill`.
struct Mock {
    fault: Fault,
    all_connected: Barrier,
    /// The stale connections that either side has closed.
    closed: AtomicUsize,
    /// The requests that have arrived on stale connections.
    lost: AtomicUsize,
}

impl Mock {
    /// Also returns a client whose idle connections are all stale.
    fn start(fault: Fault) -> (Arc<Self>, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mock = Arc::new(Self {
            fault,
            all_connected: Barrier::new(POOL_SIZE),
            closed: AtomicUsize::new(0),
            lost: AtomicUsize::new(0),
        });
        let shared = Arc::clone(&mock);
        spawn(move || {
            for stream in listener.incoming().flatten() {
                let mock = Arc::clone(&shared);
                spawn(move || mock.serve(&stream));
            }
        });
        // Without retries, a slow attempt is not repeated on a further connection.
        let builder = firn_client::Client::builder(&address).retries(0);
        let client = Client::build(builder).unwrap().deadline(TIMEOUT);
        scope(|threads| {
            for _ in 0..POOL_SIZE {
                threads.spawn(|| client.get("fill").unwrap());
            }
        });
        (mock, client)
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut is_stale = false;
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if !line.starts_with("GET ") {
                continue;
            }
            if is_stale {
                self.lost.fetch_add(1, Ordering::SeqCst);
                if self.fault == Fault::Close {
                    break;
                }
                continue;
            }
            if line.contains("fill") {
                self.all_connected.wait();
                is_stale = true;
            }
            stream.write_all(RESPONSE)?;
        }
        if is_stale {
            self.closed.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }
}

#[test]
fn the_attempt_after_a_stale_connection_takes_a_new_one() {
    let (mock, client) = Mock::start(Fault::Close);
    client.get("a").unwrap_err();
    client.get("a").unwrap();
    assert_eq!(mock.lost.load(Ordering::SeqCst), 1);
}

#[test]
fn a_call_that_times_out_closes_the_idle_connections() {
    let (mock, client) = Mock::start(Fault::Ignore);
    let hurried = client.deadline(Duration::from_millis(50));
    hurried.get("a").unwrap_err();
    until("stale connections stay in the pool", || {
        (mock.closed.load(Ordering::SeqCst) == POOL_SIZE).then_some(())
    });
}
