//! A client that keeps writing and reading while a page runs, through one server and without retries.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use firn_client::{Client, blocking};

const PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Load {
    stop: Sender<()>,
    thread: JoinHandle<u64>,
}

impl Load {
    /// With the certificate of a CA, it uses TLS.
    pub(super) fn start(address: String, ca: Option<Vec<u8>>) -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let builder = match ca {
                Some(ca) => Client::builder(&format!("https://{address}")).ca(ca),
                None => Client::builder(&address),
            };
            let client = blocking::Client::build(builder.retries(0).direct_routing(false)).unwrap();
            let mut writes = 0;
            loop {
                writes += 1;
                let value = format!("{writes}").into_bytes();
                client.put("load", value.clone()).unwrap();
                let is_last = stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout);
                assert_eq!(client.get("load").unwrap().unwrap().value, value);
                if is_last {
                    return writes;
                }
            }
        });
        Self { stop, thread }
    }

    /// Panics if a request has failed, or a read has missed the last write.
    pub(super) fn finish(self) {
        drop(self.stop);
        assert!(self.thread.join().unwrap() > 1);
    }
}
