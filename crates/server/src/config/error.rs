//! The error for an invalid setting.

/// An invalid setting and its source.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{origin}: {detail}")]
pub struct ConfigError {
    /// The file, variable or flag that contains the error.
    pub origin: String,
    /// Description of the error.
    pub detail: String,
}

impl std::error::Error for ConfigError {}

pub(super) fn refuse<T>(
    origin: impl Into<String>,
    detail: impl Into<String>,
) -> Result<T, ConfigError> {
    Err(ConfigError {
        origin: origin.into(),
        detail: detail.into(),
    })
}
