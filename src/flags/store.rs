//! Flags that select a store, authenticate to it and set the durability of writes.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use firn_engine::WriteOptions;

use crate::flags::parse::{parse_size, path};

/// TLS and authentication flags for connections to a server.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct TlsArgs {
    /// CA bundle (PEM) for verifying an https:// server [env: FIRN_CA] [default: the system's CA certificates]
    #[arg(long, value_name = "FILE", help_heading = "Store", value_parser = path())]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate (PEM) for an https:// server
    #[arg(long, value_name = "FILE", help_heading = "Store", value_parser = path())]
    pub(crate) cert: Option<PathBuf>,
    /// Private key file for --cert [default: the file given with --cert]
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = "Store", value_parser = path())]
    pub(crate) cert_key: Option<PathBuf>,
    /// User to authenticate as; the password comes from --password-file or FIRN_PASSWORD
    #[arg(long, value_name = "NAME", help_heading = "Store")]
    pub(crate) user: Option<String>,
    /// File with the password of --user, or else of the user default; `-` is stdin
    #[arg(long, value_name = "FILE", conflicts_with = "token_file", help_heading = "Store", value_parser = path())]
    pub(crate) password_file: Option<PathBuf>,
    /// File with the token to authenticate with [env: FIRN_TOKEN, the token itself]
    #[arg(long, value_name = "FILE", conflicts_with = "user", help_heading = "Store", value_parser = path())]
    pub(crate) token_file: Option<PathBuf>,
}

/// Flags that select a store and a namespace.
#[derive(Clone, Debug, Args)]
pub(crate) struct StoreArgs {
    /// Server address, or several nodes separated by commas; use https://ADDR for TLS [env: FIRN_SERVER]
    /// [default: 127.0.0.1:8080]
    #[arg(
        long,
        value_name = "ADDR",
        conflicts_with = "data_dir",
        help_heading = "Store"
    )]
    pub(crate) server: Option<String>,
    /// Data directory to open directly; it must not be in use by a server
    #[arg(long, value_name = "DIR", help_heading = "Store", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// Namespace; a write creates it if it does not exist
    #[arg(long, value_name = "NAME", default_value = crate::store::DEFAULT_NAMESPACE, help_heading = "Store")]
    pub(crate) ns: String,
    /// Memory budget for the store opened with --data-dir, such as 512MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "data_dir", help_heading = "Store")]
    pub(crate) memory: Option<usize>,
    /// Send all requests to --server, also those whose keys another shard owns
    #[arg(long, conflicts_with = "data_dir", help_heading = "Store")]
    pub(crate) no_direct_routing: bool,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    /// Acknowledge a write once it survives power loss
    Sync,
    /// Acknowledge a write once it survives a process crash
    Buffered,
}

impl Durability {
    pub(crate) fn options(self) -> WriteOptions {
        match self {
            Self::Sync => WriteOptions::sync(),
            Self::Buffered => WriteOptions::buffered(),
        }
    }

    pub(crate) fn remote(self) -> firn_client::Durability {
        match self {
            Self::Sync => firn_client::Durability::Sync,
            Self::Buffered => firn_client::Durability::Buffered,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Buffered => "buffered",
        }
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DurabilityArgs {
    /// Durability level of writes
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "sync")]
    pub(crate) durability: Durability,
}
