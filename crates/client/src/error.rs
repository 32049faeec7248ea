//! Client errors, and whether a failed write may have been applied.

use std::{fmt, io};

use firn_api::code::Code;
use firn_api::http::Problem;

/// The codes, and parts of the messages or paths, with which a server before 0.1.6 refuses what that release has added.
const REFUSALS_OF_OLD_SERVERS: [(Code, &str); 5] = [
    (Code::UnknownParameter, "\"wait\" is not"),
    (Code::UnknownParameter, "\"both_ways\" is not"),
    (Code::InvalidJson, "unknown field `if_value"),
    (Code::InvalidJson, "unknown field `encoding`"),
    (Code::RouteNotFound, "/v1/admin/top"),
];

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed call.
#[derive(Clone, Debug)]
pub struct Error {
    /// The category of the error.
    pub kind: ErrorKind,
    /// A human-readable description.
    pub detail: String,
}

/// Error categories. Each needs different handling by the caller.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The server responded with an error.
    Api(Box<Problem>),
    /// Connecting failed, or the connection closed before the request was sent. The request was not executed.
    Unreachable,
    /// TLS failed: the server does not use TLS, its certificate is not trusted, or it rejected the client certificate.
    /// The request was not executed, and retrying does not help.
    Tls,
    /// The call timed out. A write may have been applied.
    Deadline,
    /// The connection broke before the response. A write may have been applied.
    Unknown,
    /// The client cannot parse the response.
    Protocol,
    /// The address or an argument is not valid. Nothing was sent.
    Usage,
    /// Another holder has the lock.
    LockBusy,
    /// The lock has expired, and another holder may have taken it.
    LockLost,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, detail: impl fmt::Display) -> Self {
        Self {
            kind,
            detail: detail.to_string(),
        }
    }

    pub(crate) fn api(mut problem: Problem) -> Self {
        let is_refusal = |(code, text): &(Code, &str)| {
            problem.code == code.name()
                && (problem.detail.contains(text) || problem.instance == *text)
        };
        if REFUSALS_OF_OLD_SERVERS.iter().any(is_refusal) {
            let need = "this call needs a server of release 0.1.6 or later: ";
            problem.detail.insert_str(0, need);
        }
        Self {
            detail: problem.detail.clone(),
            kind: ErrorKind::Api(Box::new(problem)),
        }
    }

    /// Returns the server's error code, if the server responded with a code that this client knows.
    pub fn code(&self) -> Option<Code> {
        self.problem()
            .and_then(|problem| Code::from_name(&problem.code))
    }

    /// Returns the server's problem document, if the server responded.
    pub fn problem(&self) -> Option<&Problem> {
        match &self.kind {
            ErrorKind::Api(problem) => Some(problem),
            _ => None,
        }
    }

    /// Returns whether a write may have been applied despite the error.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        match self.kind {
            ErrorKind::Unknown | ErrorKind::Deadline | ErrorKind::Protocol => true,
            ErrorKind::Api(_) => matches!(
                self.code(),
                Some(Code::OutcomeUnknown | Code::DeadlineExceeded)
            ),
            _ => false,
        }
    }

    /// Returns the process exit code that the CLI uses for this error.
    pub fn exit_code(&self) -> u8 {
        match &self.kind {
            ErrorKind::Api(problem) => match (self.code(), problem.status) {
                (Some(code), _) => code.exit_code(),
                // No known code, as in a proxy's response: use the HTTP status.
                (None, 413 | 414 | 429 | 431) => 4,
                (None, 400..500) => 2,
                _ => 3,
            },
            ErrorKind::Usage | ErrorKind::Tls => 2,
            ErrorKind::LockBusy | ErrorKind::LockLost => 1,
            _ => 3,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detail = &self.detail;
        match &self.kind {
            // Errors from proxies have no code.
            ErrorKind::Api(problem) if problem.code.is_empty() => f.write_str(detail),
            ErrorKind::Api(problem) => write!(f, "{detail} ({})", problem.code),
            ErrorKind::Unreachable => write!(f, "the server cannot be reached: {detail}"),
            ErrorKind::Tls => write!(f, "TLS connection failed: {detail}"),
            ErrorKind::Deadline => write!(f, "request timed out: {detail}"),
            ErrorKind::Unknown => write!(f, "connection lost before the response: {detail}"),
            ErrorKind::Protocol => write!(f, "invalid response: {detail}"),
            ErrorKind::Usage | ErrorKind::LockBusy | ErrorKind::LockLost => f.write_str(detail),
        }
    }
}

impl std::error::Error for Error {}

/// Picks the nearest kind. `io::Error::downcast` returns the original.
///
/// ```
/// let error = std::io::Error::from(firn_client::Client::connect("not an address").unwrap_err());
/// assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);
/// ```
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match error.kind {
            ErrorKind::Unreachable => io::ErrorKind::NotConnected,
            ErrorKind::Deadline => io::ErrorKind::TimedOut,
            ErrorKind::Unknown => io::ErrorKind::ConnectionAborted,
            ErrorKind::Protocol => io::ErrorKind::InvalidData,
            ErrorKind::Usage => io::ErrorKind::InvalidInput,
            ErrorKind::LockBusy => io::ErrorKind::ResourceBusy,
            ErrorKind::Api(_) | ErrorKind::Tls | ErrorKind::LockLost => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_refusal_of_a_new_feature_names_the_release() {
        for (parameter, is_new) in [("wait", true), ("first_attempt", false)] {
            let detail = format!("{parameter:?} is not a parameter of this route");
            let error = Error::api(Problem::new(Code::UnknownParameter, detail));
            assert_eq!(error.detail.contains("release 0.1.6"), is_new);
        }
    }
}
