//! Backup errors.

/// A backup error, with a message for the operator.
#[derive(Debug, derive_more::Display, derive_more::From)]
#[non_exhaustive]
pub enum Error {
    /// The request or configuration is invalid, or the requested backup does not exist.
    Usage(String),
    /// The destination is unreachable or rejected a request. The failure may be temporary.
    Storage(String),
    /// An object is damaged, missing, or from a newer build.
    Damaged(String),
    /// The database or the local disk failed.
    #[from]
    Engine(firn_engine::Error),
    /// The operation was cancelled.
    #[display("the operation was cancelled")]
    Cancelled,
    /// An object is in an archive storage class, and cannot be read until the provider has restored it.
    Archived(String),
    /// A retention policy or a hold keeps an object from being deleted.
    Locked(String),
}

impl Error {
    /// Whether the destination has refused a write or a delete, and would refuse it again.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Self::Usage(_) | Self::Archived(_) | Self::Locked(_))
    }
}

/// Treats an archived object as a missing one. Only for objects that the caller can do without.
pub(crate) fn unless_archived<T>(read: Result<Option<T>>) -> Result<Option<T>> {
    match read {
        Err(Error::Archived(_)) => Ok(None),
        read => read,
    }
}

/// Returns whether the destination permitted a write or a delete that the caller can do without.
pub(crate) fn is_permitted<T>(outcome: Result<T>) -> Result<bool> {
    match outcome {
        Ok(_) => Ok(true),
        Err(error) if error.is_refusal() => Ok(false),
        Err(error) => Err(error),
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

/// For the local disk. A destination reports its own failures as [`Error::Storage`].
impl From<firn_io::error::Error> for Error {
    fn from(error: firn_io::error::Error) -> Self {
        Self::Engine(error.into())
    }
}

/// Result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;
