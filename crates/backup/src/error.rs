//! Backup errors.

use std::fmt;

/// A backup error, with a message for the operator.
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// The request or configuration is invalid, or the requested backup does not exist.
    Usage(String),
    /// The destination is unreachable or rejected a request. The failure may be temporary.
    Storage(String),
    /// An object is damaged, missing, or from a newer build.
    Damaged(String),
    /// The database or the local disk failed.
    Engine(firn_engine::Error),
    /// The operation was cancelled.
    Cancelled,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(detail) | Self::Storage(detail) | Self::Damaged(detail) => {
                f.write_str(detail)
            }
            Self::Engine(error) => write!(f, "{error}"),
            Self::Cancelled => f.write_str("the operation was cancelled"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Engine(error) => Some(error),
            _ => None,
        }
    }
}

impl From<firn_engine::Error> for Error {
    fn from(error: firn_engine::Error) -> Self {
        Self::Engine(error)
    }
}

/// For the local disk. A destination reports its own failures as [`Error::Storage`].
impl From<firn_io::error::Error> for Error {
    fn from(error: firn_io::error::Error) -> Self {
        Self::Engine(error.into())
    }
}

/// Result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
