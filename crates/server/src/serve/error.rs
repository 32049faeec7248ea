//! The errors of a server, and their exit codes.

use std::{fmt, io};

use firn_cluster::FENCED;

use crate::config::ConfigError;
use crate::denied;

/// Why a server failed to start, run or shut down cleanly.
#[derive(Debug, derive_more::From)]
#[non_exhaustive]
pub enum ServeError {
    /// The configuration is invalid.
    Config(ConfigError),
    /// The address cannot be listened on.
    Bind {
        /// The setting that names the address.
        setting: &'static str,
        /// The configured address.
        address: String,
        /// The operating system's error.
        cause: io::Error,
    },
    /// The storage engine failed.
    #[from]
    Engine(firn_engine::Error),
    /// The cluster node failed to start or close.
    Replica(firn_replica::Error),
    /// The cluster node failed while running, for the given reason.
    NodeFailed(String),
    /// The data directory was moved or replaced while the server was running, as described.
    DirectoryReplaced(String),
    /// An I/O error in the runtime or on standard output.
    #[from]
    Io(io::Error),
}

impl fmt::Display for ServeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(error) => write!(f, "{error}"),
            Self::Bind {
                setting,
                address,
                cause,
            } if cause.kind() == io::ErrorKind::AddrInUse => {
                write!(
                    f,
                    "{setting}: {address} is in use; choose another with --{setting} (port 0 picks a \
                     free one)"
                )
            }
            Self::Bind {
                setting,
                address,
                cause,
            } if cause.kind() == io::ErrorKind::PermissionDenied => {
                write!(
                    f,
                    "{setting}: the user {} may not listen on {address}; choose a port from 1024 on with \
                     --{setting}, or grant the server CAP_NET_BIND_SERVICE",
                    denied::user()
                )
            }
            Self::Bind {
                setting,
                address,
                cause,
            } => {
                write!(
                    f,
                    "{setting}: cannot listen on {address} (see --{setting}): {cause}"
                )
            }
            Self::Engine(error) => write!(f, "{error}"),
            Self::Replica(error) => write!(f, "{error}"),
            Self::NodeFailed(reason) if reason.starts_with(FENCED) => f.write_str(reason),
            Self::NodeFailed(reason) => write!(f, "this node has failed, start it again: {reason}"),
            Self::DirectoryReplaced(reason) => f.write_str(reason),
            Self::Io(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for ServeError {}

impl From<firn_replica::Error> for ServeError {
    fn from(error: firn_replica::Error) -> Self {
        match error {
            firn_replica::Error::Engine(error) => Self::Engine(error),
            firn_replica::Error::Io(error) => Self::Engine(error.into()),
            error => Self::Replica(error),
        }
    }
}

impl ServeError {
    /// Returns the process exit code: 2 for a usage error, 3 if the server cannot serve, 4 if the database cannot be
    /// opened (locked by another process, or a disk error), 5 for corruption, 6 if the cluster node failed while
    /// running.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) => 2,
            Self::Engine(error) if error.is_corruption() => 5,
            Self::Engine(_) | Self::Replica(_) => 4,
            // Use the code for which a supervisor does not restart the server. A restart would create an empty store at
            // the old path.
            Self::DirectoryReplaced(_) => 2,
            Self::Bind { .. } | Self::Io(_) => 3,
            Self::NodeFailed(_) => 6,
        }
    }
}

pub(super) fn misconfigured(setting: &str, detail: String) -> ServeError {
    ServeError::Config(ConfigError {
        origin: setting.into(),
        detail,
    })
}
