//! Decodes the lines of the reply to `POST /v1/group`.

use std::time::Duration;

use bytes::Bytes;
use firn_api::http::Problem;
use firn_api::text::base64_decode;
use http::StatusCode;
use serde::Deserialize;

use crate::error::{Error, ErrorKind, Result};
use crate::key_types::{Durability, Entry, Written};
use crate::transport::AttemptError;

/// The prefix of an error's detail when the server runs an operation of a group as a batch of one.
const BATCH_PREFIX: &str = "operation 0: ";
/// Outside a group, a reply with one of these statuses always has the header `Retry-After`. A line of a group's reply
/// has no headers, so it gets a default.
const STATUSES_WITH_RETRY_AFTER: [StatusCode; 2] = [
    StatusCode::TOO_MANY_REQUESTS,
    StatusCode::SERVICE_UNAVAILABLE,
];
const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The result of a successful operation.
#[derive(Debug, Default)]
pub(crate) struct OpResult {
    /// For a get of a key that exists.
    pub(crate) entry: Option<Entry>,
    /// For a write.
    pub(crate) written: Option<Written>,
}

#[derive(Deserialize)]
pub(super) struct Line {
    /// The position of the operation in the request.
    pub(super) index: usize,
    version: Option<u64>,
    entry: Option<LineEntry>,
    error: Option<Box<Problem>>,
}

/// An entry without its key, which the caller has.
#[derive(Deserialize)]
struct LineEntry {
    value: Option<String>,
    value_b64: Option<String>,
    version: u64,
    expires_at_ms: Option<u64>,
}

impl Line {
    pub(super) fn parse(line: &[u8]) -> Result<Self> {
        serde_json::from_slice(line).map_err(|error| Error::new(ErrorKind::Protocol, error))
    }

    /// Converts the line into the operation's result or error. `durability` comes from the header of the group's reply.
    pub(super) fn into_result(
        self,
        durability: Option<Durability>,
    ) -> std::result::Result<OpResult, AttemptError> {
        if let Some(problem) = self.error {
            return Err(failure_of(*problem));
        }
        let mut result = OpResult::default();
        if let Some(entry) = self.entry {
            result.entry = Some(entry.decode()?);
        }
        if let (Some(version), Some(durability)) = (self.version, durability) {
            result.written = Some(Written {
                version,
                durability,
            });
        }
        Ok(result)
    }
}

impl LineEntry {
    fn decode(self) -> Result<Entry> {
        let value = match self.value_b64 {
            Some(text) => base64_decode(&text).map_err(|e| Error::new(ErrorKind::Protocol, e))?,
            None => self.value.unwrap_or_default().into_bytes(),
        };
        Ok(Entry {
            value: Bytes::from(value),
            version: self.version,
            expires_at_ms: self.expires_at_ms,
        })
    }
}

/// Converts the error of one operation. The server words it as an error in a batch, but the caller has sent no batch,
/// so the index and the prefix are removed.
fn failure_of(mut problem: Problem) -> AttemptError {
    problem.index = None;
    if let Some(detail) = problem.detail.strip_prefix(BATCH_PREFIX) {
        problem.detail = detail.to_owned();
    }
    let mut retry_after = problem.retry_after_ms.map(Duration::from_millis);
    if STATUSES_WITH_RETRY_AFTER
        .iter()
        .any(|status| *status == problem.status)
    {
        retry_after.get_or_insert(DEFAULT_RETRY_AFTER);
    }
    AttemptError {
        retry_after,
        is_of_one_op: true,
        is_gateway_refusal: false,
        error: Error::api(problem),
    }
}
