//! The text of each request, and the check of its reply. Both follow from the request's number.

use std::time::Duration;

use super::matrix::{Request, Setup};
use super::reply::Reply;
use super::tally::Outcome;
use crate::bench::library::{self, Call};
use crate::bench::session::{VALUE_BYTES, batch_body, check, key, value};
use crate::client::scatter;
use crate::{Result, http};

pub(super) const KEYS: u64 = 20_000;
/// By default, a page would end before a long range does.
const LONG_PAGE: &str = "&max_bytes=2097152";
/// The statuses with which a server or a proxy says that it is too busy.
const REFUSALS: [u16; 5] = [408, 429, 502, 503, 504];

pub(super) struct Calls {
    setup: Setup,
    request: Request,
    client_id: u64,
}

impl Calls {
    pub(super) fn new(setup: Setup, request: Request) -> Self {
        Self {
            setup,
            request,
            client_id: library::random(),
        }
    }

    fn first_key(&self, number: u64) -> u64 {
        scatter(number, KEYS - self.request.keys())
    }

    fn plain(&self, first: u64) -> http::Request {
        let start = key(first);
        match self.request {
            Request::Get => ("GET", format!("/v1/keys/{start}"), String::new()),
            Request::Put => ("PUT", format!("/v1/keys/{start}"), value(first)),
            Request::ShortRange | Request::LongRange => {
                let limit = self.request.keys();
                let end = key(first + limit);
                (
                    "GET",
                    format!("/v1/range?start={start}&end={end}&limit={limit}"),
                    String::new(),
                )
            }
        }
    }

    fn of_library(&self, first: u64) -> Call {
        match self.request {
            Request::Get => Call::get(&key(first)),
            Request::Put => Call::batch(batch_body([(key(first), value(first))])),
            Request::ShortRange | Request::LongRange => {
                let limit = self.request.keys();
                Call::range(&key(first), &key(first + limit), limit)
            }
        }
    }

    /// The client will still wait for the time `left`.
    pub(super) fn encode(&self, number: u64, left: Duration) -> String {
        let first = self.first_key(number);
        let (headers, mut request) = match self.setup {
            Setup::Haproxy | Setup::Queue => {
                let call = self.of_library(first);
                (call.headers(self.client_id, number, left), call.request)
            }
            Setup::Timeout => (library::timeout_header(left), self.plain(first)),
            _ => (String::new(), self.plain(first)),
        };
        if self.request == Request::LongRange {
            let (_, target, _) = &mut request;
            target.push_str(LONG_PAGE);
        }
        http::encode(&request, &headers)
    }

    /// Fails if the reply is wrong. Checks only its size and its last value, because the client must stay cheap.
    pub(super) fn judge(&self, number: u64, reply: &Reply) -> Result<Outcome> {
        let status = reply.head.status;
        if REFUSALS.contains(&status) {
            return Ok(Outcome::Refused);
        }
        if !reply.is_success() {
            return Err(
                format!("status {status}: {}", String::from_utf8_lossy(&reply.tail)).into(),
            );
        }
        if self.request != Request::Put {
            let keys = self.request.keys();
            if reply.head.body_bytes < keys as usize * VALUE_BYTES {
                return Err(format!("a reply has only {} bytes", reply.head.body_bytes).into());
            }
            check(&reply.tail, [value(self.first_key(number) + keys - 1)])?;
        }
        Ok(Outcome::Timely)
    }
}
