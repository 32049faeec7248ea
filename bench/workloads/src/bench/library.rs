//! The HTTP requests that FirnDB's client libraries send by default, without the libraries' own CPU time.
//!
//! Each request names its call, each write has a random idempotency key, and each range asks for a snapshot. A small
//! put is a batch of one, as in Python and TypeScript.

use std::hash::{BuildHasher as _, RandomState};

use crate::Result;
use crate::http::{Connection, Request};

const NAMESPACE: &str = "/v1/ns/default";
pub(super) const PAGE_KEYS: u64 = 1_000;

fn random() -> u64 {
    RandomState::new().hash_one(0_u8)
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

    fn call(&mut self, request: &Request, headers: &str) -> Result<Vec<u8>> {
        self.calls += 1;
        let headers = format!("KV-Call: {:016x}-{}\r\n{headers}", self.id, self.calls);
        self.http.send_with(request, &headers)
    }

    pub(super) fn get(&mut self, key: &str) -> Result<Vec<u8>> {
        self.call(
            &("GET", format!("{NAMESPACE}/keys/{key}"), String::new()),
            "",
        )
    }

    pub(super) fn batch(&mut self, body: String) -> Result<Vec<u8>> {
        let target = format!(
            "{NAMESPACE}/batch?idempotency_key={:016x}{:016x}",
            random(),
            random()
        );
        self.call(
            &("POST", target, body),
            "Content-Type: application/json\r\n",
        )
    }

    /// Reads a range that fits in one page.
    pub(super) fn range(&mut self, start: &str, end: &str) -> Result<Vec<u8>> {
        let target =
            format!("{NAMESPACE}/range?start={start}&end={end}&snapshot=true&limit={PAGE_KEYS}");
        self.call(
            &("GET", target, String::new()),
            "Prefer: no-watch-token\r\n",
        )
    }
}
