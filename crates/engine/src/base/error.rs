//! The engine's errors, and how callers should respond to each.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

/// The result of an operation on the engine.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed operation. Each variant calls for a different response from the caller; the message has the details.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
/// use firn_engine::Error;
///
/// match db.put(b"a", b"1") {
///     Ok(version) => println!("written as version {version}"),
///     Err(Error::DiskFull(_)) => println!("delete something, then try again"),
///     Err(error) if error.is_outcome_unknown() => println!("open it again, and look"),
///     Err(error) => return Err(error),
/// }
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub enum Error {
    /// The call is invalid, for example because of an empty range or an unknown option. Do not retry.
    InvalidArgument(String),
    /// A size limit was exceeded. Do not retry.
    LimitExceeded {
        /// The name of the limit, as in the options and the documentation, such as `key_bytes` or `value_bytes`.
        limit: &'static str,
        /// The maximum allowed value.
        max: u64,
        /// The requested value.
        actual: u64,
    },
    /// A condition of a batch did not hold; nothing was written. Read the key again before retrying.
    ConditionFailed {
        /// The position of the failed condition in the batch.
        index: usize,
        /// The version that the key has now; `None` if it does not exist.
        actual: Option<u64>,
    },
    /// Something that a transaction or a batch's [`ReadSet`](crate::ReadSet) read has since been written or has
    /// expired; nothing was written. Run it again, starting with the reads.
    Conflict,
    /// Every attempt of [`Db::transact`](crate::Db::transact) ended in a conflict; nothing was written. Make the
    /// transaction shorter or let it read less, or try again later.
    TooManyConflicts {
        /// How often the transaction ran.
        attempts: u32,
    },
    /// No namespace has this name.
    NamespaceNotFound(String),
    /// A namespace with this name already exists.
    NamespaceExists(String),
    /// Stored data is corrupt. Verify the database, then restore or repair it.
    Corruption {
        /// The damaged file.
        path: PathBuf,
        /// The byte offset of the damage.
        offset: u64,
        /// A description of the damage.
        detail: String,
    },
    /// The files have a format version that this build does not support. Use a newer build.
    UnsupportedFormat(String),
    /// The operation needs a newer format version than the database has (see [`crate::base::formats`]); nothing was
    /// written. Upgrade the cluster's format version.
    #[doc(hidden)]
    FormatLevel {
        /// The required format version.
        needs: u16,
        /// The database's format version.
        has: u16,
    },
    /// An I/O operation failed. If that leaves the durability of a write in doubt, the engine is poisoned.
    Io(firn_io::Error),
    /// The disk is full: the write was rejected and nothing was lost. Delete data or add space. Deletes are still
    /// accepted, and other writes resume automatically.
    DiskFull(String),
    /// A WAL write or fsync failed, or a background job panicked, so all further writes are rejected. Reads still work.
    /// Fix the cause and restart the process. For writes that were in flight at a failure of the WAL,
    /// [`is_outcome_unknown`](Self::is_outcome_unknown) is true.
    Poisoned(String),
    /// Writes arrive faster than the disk can absorb them; nothing was written. Retry after the delay.
    Overloaded {
        /// The suggested delay before a retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// A watch requested versions that are no longer retained. Read the current state with a scan or a checkpoint, and
    /// watch from there.
    WatchTooOld {
        /// The requested version.
        wanted: u64,
        /// The oldest version that a watch can begin at.
        oldest: u64,
    },
    /// The directory is open elsewhere, in this process or another. It can have one writer or any number of read-only
    /// opens, because a writer removes files that a reader would need. Close the other one, or read a checkpoint.
    Locked(PathBuf),
    /// The database was closed, or was opened for reading only.
    Closed(&'static str),
    /// The call would have waited for the disk, and the thread holds a [`NoWait`](firn_io::nowait::NoWait) guard.
    /// Nothing was written. Repeat the call on a thread that may wait; a scan must be opened again.
    WouldWait,
}

/// Prefix of the [`Error::Poisoned`] detail for a write that was in flight when the WAL failed.
const OUTCOME_UNKNOWN: &str = "this write may or may not be present after a restart: ";

impl Error {
    /// Whether the write may or may not have taken effect. If so, read the key after a restart or retry with a
    /// condition. Otherwise a failed write has not been applied and never will be.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Poisoned(detail) if detail.starts_with(OUTCOME_UNKNOWN))
    }

    /// Marks a WAL failure as having an unknown outcome, for writes that had already reached the WAL.
    #[must_use]
    pub(crate) fn with_unknown_outcome(self) -> Self {
        match self {
            Self::Poisoned(detail) if !detail.starts_with(OUTCOME_UNKNOWN) => {
                Self::Poisoned(format!("{OUTCOME_UNKNOWN}{detail}"))
            }
            other => other,
        }
    }

    /// Whether the operation failed because too many files are open. This error is transient.
    pub fn is_out_of_files(&self) -> bool {
        matches!(self, Self::Io(error) if error.is_out_of_files())
    }

    /// Creates a corruption error for `offset` in the file `path`.
    #[doc(hidden)]
    pub fn corruption(path: impl Into<PathBuf>, offset: u64, detail: impl Into<String>) -> Self {
        Self::Corruption {
            path: path.into(),
            offset,
            detail: detail.into(),
        }
    }

    /// Whether stored data was found to be corrupt.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corruption { .. })
    }

    /// Whether the disk is full.
    pub fn is_out_of_space(&self) -> bool {
        match self {
            Self::DiskFull(_) => true,
            Self::Io(e) => e.is_out_of_space(),
            _ => false,
        }
    }

    /// Copies the error, so that one failure can be reported to several waiters.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        match self {
            Self::InvalidArgument(s) => Self::InvalidArgument(s.clone()),
            Self::LimitExceeded { limit, max, actual } => Self::LimitExceeded {
                limit,
                max: *max,
                actual: *actual,
            },
            Self::ConditionFailed { index, actual } => Self::ConditionFailed {
                index: *index,
                actual: *actual,
            },
            Self::NamespaceNotFound(s) => Self::NamespaceNotFound(s.clone()),
            Self::NamespaceExists(s) => Self::NamespaceExists(s.clone()),
            Self::Corruption {
                path,
                offset,
                detail,
            } => Self::Corruption {
                path: path.clone(),
                offset: *offset,
                detail: detail.clone(),
            },
            Self::UnsupportedFormat(s) => Self::UnsupportedFormat(s.clone()),
            Self::FormatLevel { needs, has } => Self::FormatLevel {
                needs: *needs,
                has: *has,
            },
            Self::Io(e) => Self::Io(e.duplicate()),
            Self::DiskFull(s) => Self::DiskFull(s.clone()),
            Self::Poisoned(s) => Self::Poisoned(s.clone()),
            Self::Overloaded { retry_after_ms } => Self::Overloaded {
                retry_after_ms: *retry_after_ms,
            },
            Self::WatchTooOld { wanted, oldest } => Self::WatchTooOld {
                wanted: *wanted,
                oldest: *oldest,
            },
            Self::Locked(p) => Self::Locked(p.clone()),
            Self::Closed(s) => Self::Closed(s),
            Self::WouldWait => Self::WouldWait,
            Self::Conflict => Self::Conflict,
            Self::TooManyConflicts { attempts } => Self::TooManyConflicts {
                attempts: *attempts,
            },
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidArgument(detail) => write!(f, "invalid argument: {detail}"),
            Self::LimitExceeded { limit, max, actual } => {
                write!(f, "limit {limit} exceeded: at most {max}, got {actual}")
            }
            Self::ConditionFailed {
                index,
                actual: Some(version),
            } => {
                write!(f, "condition {index} failed: the key has version {version}")
            }
            Self::ConditionFailed {
                index,
                actual: None,
            } => {
                write!(f, "condition {index} failed: the key does not exist")
            }
            Self::Conflict => f.write_str(
                "conflict: data that the transaction read has changed or expired. Nothing was \
                 written: run it again",
            ),
            Self::TooManyConflicts { attempts } => write!(
                f,
                "the transaction conflicted in all {attempts} attempts (max_attempts). Nothing was \
                 written: make it shorter or let it read less, or try again later"
            ),
            Self::NamespaceNotFound(name) => write!(f, "namespace {name:?} does not exist"),
            Self::NamespaceExists(name) => write!(f, "namespace {name:?} already exists"),
            Self::Corruption {
                path,
                offset,
                detail,
            } => {
                write!(
                    f,
                    "corruption in {} at offset {offset}: {detail}",
                    path.display()
                )
            }
            Self::UnsupportedFormat(detail) => write!(f, "unsupported format: {detail}"),
            Self::FormatLevel { needs, has } => write!(
                f,
                "this operation requires format version {needs} and the cluster is at {has}: install \
                 this build on every node, then run `firn cluster upgrade`"
            ),
            Self::Io(e) => write!(f, "{e}"),
            Self::DiskFull(detail) => write!(f, "disk full: {detail}"),
            Self::Poisoned(detail) if self.is_outcome_unknown() => f.write_str(detail),
            Self::Poisoned(detail) => write!(f, "writes are refused because {detail}"),
            Self::Overloaded { retry_after_ms } => {
                write!(f, "overloaded: try again in {retry_after_ms} ms")
            }
            Self::WatchTooOld { wanted, oldest } => write!(
                f,
                "the changefeed no longer has version {wanted}; the oldest available version is \
                 {oldest}"
            ),
            Self::Locked(path) => write!(
                f,
                "{} is held open by another process or handle, and a writer cannot share it, even \
                 with a reader: close the other one first",
                path.display()
            ),
            Self::Closed(detail) => write!(f, "{detail}"),
            Self::WouldWait => {
                f.write_str("the data is not in memory, and this thread must not wait")
            }
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io(e) => Some(e),
            _ => None,
        }
    }
}

impl From<firn_io::Error> for Error {
    fn from(e: firn_io::Error) -> Self {
        if e.is_corruption() {
            let offset = e.offset.unwrap_or(0);
            Self::Corruption {
                path: e.path,
                offset,
                detail: e.source.to_string(),
            }
        } else {
            Self::Io(e)
        }
    }
}

/// Converts to the closest `io::ErrorKind`. `io::Error::downcast` recovers the original error.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Io(cause) => cause.source.kind(),
            Error::InvalidArgument(_) | Error::LimitExceeded { .. } => ErrorKind::InvalidInput,
            Error::NamespaceNotFound(_) => ErrorKind::NotFound,
            Error::NamespaceExists(_) => ErrorKind::AlreadyExists,
            Error::Corruption { .. } => ErrorKind::InvalidData,
            Error::UnsupportedFormat(_) | Error::FormatLevel { .. } => ErrorKind::Unsupported,
            Error::DiskFull(_) => ErrorKind::StorageFull,
            Error::Locked(_) | Error::Overloaded { .. } => ErrorKind::ResourceBusy,
            Error::WouldWait => ErrorKind::WouldBlock,
            Error::ConditionFailed { .. }
            | Error::Conflict
            | Error::TooManyConflicts { .. }
            | Error::Poisoned(_)
            | Error::WatchTooOld { .. }
            | Error::Closed(_) => ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}
