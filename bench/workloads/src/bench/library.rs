//! The HTTP requests that FirnDB's client libraries send by default, without the libraries' own CPU time.
//!
//! Each request names its call and its timeout, each write has a random idempotency key, and each range asks for a
//! snapshot. A small put is a batch of one, as in Python and TypeScript.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use crate::Result;
use crate::http::{Connection, Request};

const NAMESPACE: &str = "/v1/ns/default";
const TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const PAGE_KEYS: u64 = 1_000;

pub(super) fn random() -> u64 {
    RandomState::new().hash_one(0_u8)
}

/// The header that says how long the client will still wait.
pub(super) fn timeout_header(left: Duration) -> String {
    format!("KV-Timeout: {}\r\n", left.as_millis().max(1))
}

pub(super) struct Call {
    pub(super) request: Request,
    own_headers: &'static str,
}

impl Call {
    pub(super) fn get(key: &str) -> Self {
        Self {
            request: ("GET", format!("{NAMESPACE}/keys/{key}"), String::new()),
            own_headers: "",
        }
    }

    pub(super) fn batch(body: String) -> Self {
        let target = format!(
            "{NAMESPACE}/batch?idempotency_key={:016x}{:016x}",
            random(),
            random()
        );
        Self {
            request: ("POST", target, body),
            own_headers: "Content-Type: application/json\r\n",
        }
    }

    pub(super) fn range(start: &str, end: &str, limit: u64) -> Self {
        let target =
            format!("{NAMESPACE}/range?start={start}&end={end}&snapshot=true&limit={limit}");
        Self {
            request: ("GET", target, String::new()),
            own_headers: "Prefer: no-watch-token\r\n",
        }
    }

    pub(super) fn headers(&self, client_id: u64, number: u64, left: Duration) -> String {
        let timeout = timeout_header(left);
        format!(
            "KV-Call: {client_id:016x}-{number}\r\n{timeout}{}",
            self.own_headers
        )
    }
}

pub(super) struct Library {
    http: Connection,
    id: u64,
    calls: u64,
}

impl Library {
    pub(super) fn new(http: Connection) -> Self {
        Self {
            http,
            id: random(),
            calls: 0,
        }
    }

    fn call(&mut self, call: &Call) -> Result<Vec<u8>> {
        self.calls += 1;
        let headers = call.headers(self.id, self.calls, TIMEOUT);
        self.http.send_with(&call.request, &headers)
    }

    pub(super) fn get(&mut self, key: &str) -> Result<Vec<u8>> {
        self.call(&Call::get(key))
    }

    pub(super) fn batch(&mut self, body: String) -> Result<Vec<u8>> {
        self.call(&Call::batch(body))
    }

    /// Reads a range that fits in one page.
    pub(super) fn range(&mut self, start: &str, end: &str) -> Result<Vec<u8>> {
        self.call(&Call::range(start, end, PAGE_KEYS))
    }
}
