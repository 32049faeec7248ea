//! The service's error type: a protocol-independent code, and details that the front ends report.

use firn_api::code::Code;
use firn_common::wire::{Reader, Wire};
use firn_engine::Error as EngineError;

/// The `retry_after_ms` of a condition that passes quickly, such as a busy key.
pub const RETRY_SOON_MS: u64 = 100;
/// The `retry_after_ms` of a condition that takes longer, such as an election.
pub const RETRY_LATER_MS: u64 = 1_000;

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A rejected or failed request. Each front end maps [`Error::code`] to a status of its protocol.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{code}: {detail}")]
pub struct Error {
    /// The error code.
    pub code: Code,
    /// A human-readable description.
    pub detail: String,
    /// The value of the exceeded limit.
    pub limit: Option<u64>,
    /// The value that exceeded the limit.
    pub actual: Option<u64>,
    /// The version that the key has now, if a condition failed and the key exists.
    pub version: Option<u64>,
    /// Index of the failed operation in its batch.
    pub index: Option<u32>,
    /// The oldest version that a watch can begin at.
    pub oldest_version: Option<u64>,
    /// Suggested delay before a retry, in milliseconds.
    pub retry_after_ms: Option<u64>,
}

impl Error {
    /// Creates an error with a code and a description.
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        let limit = None;
        let actual = None;
        let version = None;
        let index = None;
        let retry_after_ms = None;
        Self {
            code,
            detail: detail.into(),
            limit,
            actual,
            version,
            index,
            oldest_version: None,
            retry_after_ms,
        }
    }

    /// An invalid-argument error.
    pub fn invalid(detail: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, detail)
    }

    /// The limit called `name` was exceeded.
    pub fn limit(code: Code, name: &str, limit: u64, actual: u64) -> Self {
        let detail = format!("{name} is {limit}, got {actual}");
        Self {
            limit: Some(limit),
            actual: Some(actual),
            ..Self::new(code, detail)
        }
    }

    /// A permission-denied error.
    pub fn denied(detail: impl Into<String>) -> Self {
        Self::new(Code::PermissionDenied, detail)
    }

    /// The server is shutting down.
    pub fn shutting_down() -> Self {
        let detail = "the server is shutting down";
        Self {
            retry_after_ms: Some(RETRY_LATER_MS),
            ..Self::new(Code::ShuttingDown, detail)
        }
    }

    /// The server is overloaded, and the client should retry after the given delay.
    pub fn overloaded(detail: impl Into<String>, retry_after_ms: u64) -> Self {
        Self {
            retry_after_ms: Some(retry_after_ms),
            ..Self::new(Code::Overloaded, detail)
        }
    }

    /// This shard does not own a key of the request.
    pub fn wrong_shard() -> Self {
        let detail = "a key of the request is moving between shards; nothing was written";
        Self {
            retry_after_ms: Some(RETRY_SOON_MS),
            ..Self::new(Code::WrongShard, detail)
        }
    }

    /// A key of the request is locked by a two-phase commit or by a move between shards.
    pub fn key_locked() -> Self {
        let detail =
            "a move or a write over several shards holds a key of the request; nothing was written";
        Self {
            retry_after_ms: Some(RETRY_SOON_MS),
            ..Self::new(Code::KeyLocked, detail)
        }
    }

    /// A transaction has read something that has changed since. It runs again.
    pub fn conflict() -> Self {
        Self::new(
            Code::ConditionFailed,
            "a key of the transaction has changed",
        )
    }

    /// Turns an error that occurred after a commit into `OutcomeUnknown`. Most other codes would tell the client that
    /// nothing was written.
    pub fn after_commit(self) -> Self {
        let cause = self.detail.trim_end_matches("; nothing was written");
        let detail = format!(
            "the change may have taken effect, but this node could not confirm it: {cause}"
        );
        Self::new(Code::OutcomeUnknown, detail)
    }

    /// Whether a shard's fence refused the request, so that it wrote nothing and can be routed again.
    pub fn is_fenced(&self) -> bool {
        matches!(self.code, Code::WrongShard | Code::KeyLocked)
    }

    /// Logs errors that concern the operator: denied permissions, and internal, I/O and corruption errors.
    pub fn log(&self, context: &str) {
        if self.code == Code::PermissionDenied {
            tracing::warn!(target: "audit", detail = self.detail, "refused");
        }
        if matches!(self.code, Code::Internal | Code::IoError | Code::Corruption) {
            tracing::error!(code = self.code.name(), detail = self.detail, "{context}");
        }
    }

    /// Prefixes the description with the name of an argument.
    #[must_use]
    pub fn about(self, name: &str) -> Self {
        Self {
            detail: format!("{name}: {}", self.detail),
            ..self
        }
    }

    /// Attributes the error to the operation at `index` of a batch.
    #[must_use]
    pub fn at(self, index: usize) -> Self {
        Self {
            index: Some(position(index)),
            detail: format!("operation {index}: {}", self.detail),
            ..self
        }
    }

    /// Undoes [`Error::at`].
    #[must_use]
    pub fn without_index(mut self) -> Self {
        if let Some(index) = self.index.take() {
            self.detail = self.detail.replacen(&format!("operation {index}: "), "", 1);
        }
        self
    }

    /// Whether the server caused the error, and not the request.
    pub fn is_server_error(&self) -> bool {
        const FIRST_SERVER_ERROR_STATUS: u16 = 500;
        self.code.http_status() >= FIRST_SERVER_ERROR_STATUS
    }
}

/// Converts a batch index. A batch that fits in memory has fewer than `u32::MAX` operations.
fn position(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}

/// The refusal of a request that was [cancelled](firn_common::cancellation) before it started.
pub fn client_left() -> Error {
    let detail = "the client closed its connection while the request waited; nothing was written. Send it again, and \
                  keep the connection open until the reply";
    Error::new(Code::NoLeader, detail)
}

/// The error for a batch that reached the log but was not acknowledged. It may or may not have been written.
pub fn unacknowledged(error: Option<EngineError>) -> Error {
    match error {
        Some(error) if error.is_outcome_unknown() => error.into(),
        _ => Error::new(
            Code::OutcomeUnknown,
            "the server stopped before the write was acknowledged",
        ),
    }
}

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        let detail = error.to_string();
        match error {
            EngineError::InvalidArgument(detail) => Self::invalid(detail),
            EngineError::LimitExceeded { limit, max, actual } => {
                let code = match limit {
                    "key_bytes" => Code::KeyTooLarge,
                    "value_bytes" => Code::ValueTooLarge,
                    _ => Code::LimitExceeded,
                };
                Self::limit(code, limit, max, actual)
            }
            EngineError::ConditionFailed { index, actual } => Self {
                version: actual,
                index: Some(position(index)),
                ..Self::new(Code::ConditionFailed, detail)
            },
            EngineError::Conflict => Self::new(Code::ConditionFailed, detail),
            EngineError::NamespaceNotFound(_) => Self::new(Code::NamespaceNotFound, detail),
            EngineError::NamespaceExists(_) => Self::new(Code::NamespaceExists, detail),
            EngineError::Corruption { .. } => Self::new(Code::Corruption, detail),
            EngineError::DiskFull(_) => Self::new(Code::DiskFull, detail),
            // After a sync fails for lack of space, the contents of the file are unknown.
            EngineError::Io(ref cause) if cause.is_out_of_space() && cause.op != "sync" => {
                Self::new(Code::DiskFull, detail)
            }
            // File descriptors are likely to be freed soon.
            EngineError::Io(ref cause) if cause.is_out_of_files() => {
                Self::overloaded(detail, RETRY_SOON_MS)
            }
            EngineError::Io(_) => Self::new(Code::IoError, detail),
            EngineError::Poisoned(_) if error.is_outcome_unknown() => {
                Self::new(Code::OutcomeUnknown, detail)
            }
            // The time until the disk is repaired is unknown. One minute keeps clients from retrying in a tight loop.
            EngineError::Poisoned(_) => Self {
                retry_after_ms: Some(60_000),
                ..Self::new(Code::LogPoisoned, detail)
            },
            EngineError::Overloaded { retry_after_ms } => Self::overloaded(detail, retry_after_ms),
            EngineError::WatchTooOld { oldest, .. } => Self {
                oldest_version: Some(oldest),
                ..Self::new(Code::VersionTooOld, detail)
            },
            EngineError::FormatLevel { .. } => Self::new(Code::Unsupported, detail),
            EngineError::Closed(_) => Self::shutting_down(),
            _ => Self::new(Code::Internal, detail),
        }
    }
}

/// The form in which shards send errors to each other. A code that this build does not know becomes `internal`.
impl Wire for Error {
    fn put(&self, out: &mut Vec<u8>) {
        self.code.name().to_owned().put(out);
        self.detail.put(out);
        ((self.limit, self.actual), (self.version, self.index)).put(out);
        (self.oldest_version, self.retry_after_ms).put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            code: Code::from_name(&String::get(r)?).unwrap_or(Code::Internal),
            detail: Wire::get(r)?,
            limit: Wire::get(r)?,
            actual: Wire::get(r)?,
            version: Wire::get(r)?,
            index: Wire::get(r)?,
            oldest_version: Wire::get(r)?,
            retry_after_ms: Wire::get(r)?,
        })
    }
}

impl std::error::Error for Error {}
