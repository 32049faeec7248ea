//! How a bulk writer reports the writes that have failed.

use std::fmt;
use std::io::Write as _;
use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, ErrorKind};

/// The message of a [`BulkError`] names at most so many writes.
const MAX_NAMED_FAILURES: usize = 3;

/// What a failed write was meant to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteKind {
    /// Write the key.
    Put,
    /// Delete the key.
    Delete,
}

/// A write of a bulk writer that has failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BulkFailure {
    /// The key of the write.
    pub key: Bytes,
    /// Whether it was a put or a delete.
    pub kind: WriteKind,
    /// The value of a put.
    pub value: Option<Bytes>,
    /// The time to live of a put that has one.
    pub ttl: Option<Duration>,
    /// Why the write failed. The [`ErrorKind`] shows whether the write may have been applied nonetheless.
    pub error: Error,
}

impl fmt::Display for BulkFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.kind {
            WriteKind::Put => "put",
            WriteKind::Delete => "delete",
        };
        write!(f, "{verb} {}: {}", self.key.escape_ascii(), self.error)
    }
}

/// The writes of a bulk writer that have failed since its last error.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BulkError {
    /// The failed writes, at least one. Failures of the same key are in the order in which the writes were made.
    pub failures: Vec<BulkFailure>,
}

impl BulkError {
    /// Says on stderr how many writes of a dropped writer have failed, since nobody can receive this error.
    pub(crate) fn warn(&self) {
        let lost = self.failures.len();
        let _ = writeln!(
            std::io::stderr(),
            "firn-client: a bulk writer was not closed, and {lost} writes may be lost"
        );
    }
}

impl fmt::Display for BulkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of the bulk writer's writes failed",
            self.failures.len()
        )?;
        for failure in self.failures.iter().take(MAX_NAMED_FAILURES) {
            write!(f, "; {failure}")?;
        }
        if self.failures.len() > MAX_NAMED_FAILURES {
            f.write_str("; ...")?;
        }
        Ok(())
    }
}

impl std::error::Error for BulkError {}

/// Keeps the message. If any write has an unknown outcome, the result has that error's kind. Otherwise it has the kind
/// of the first failure.
impl From<BulkError> for Error {
    fn from(bulk: BulkError) -> Self {
        let mut errors = bulk.failures.iter().map(|failure| &failure.error);
        let first = errors.clone().next();
        let chosen = errors.find(|error| error.is_outcome_unknown()).or(first);
        let kind = chosen.map_or(ErrorKind::Usage, |error| error.kind.clone());
        Self::new(kind, bulk)
    }
}
