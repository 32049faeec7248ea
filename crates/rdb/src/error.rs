//! The errors after which the input cannot be read any further.

use std::{fmt, io};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Why decoding stopped.
#[derive(Debug)]
pub enum Error {
    /// The input does not start like an RDB file.
    NotRdb,
    /// The input is damaged or cut short.
    Damaged {
        /// What is wrong.
        detail: &'static str,
        /// The number of bytes that had been read.
        offset: u64,
    },
    /// The input has a type or record of unknown length, probably from a newer server.
    Unknown(String),
    /// The [`Sink`](crate::decode::Sink) asked to stop.
    Stopped,
    /// Reading failed.
    Io(io::Error),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotRdb => f.write_str("not an RDB file: it does not begin with REDIS or VALKEY"),
            Self::Damaged { detail, offset } => write!(f, "{detail} at offset {offset}"),
            Self::Unknown(what) => write!(f, "cannot read {what}"),
            Self::Stopped => f.write_str("decoding was stopped"),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for Error {}
