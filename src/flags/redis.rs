//! Flags for a connection to a Redis or Valkey server.

use std::path::PathBuf;

use clap::Args;
use firn_import::redis::connection::{Secrets, Source};
use firn_import::redis::rdb::Databases;

use crate::exit::{Failure, Result};
use crate::flags::StoreArgs;
use crate::flags::parse::path;
use crate::host;

/// Maximum size of a password or PEM file.
const MAX_FILE_BYTES: usize = 1 << 20;

/// Credentials for the source, and what it may be.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Source")]
pub(crate) struct SourceArgs {
    /// File with the password for the Redis server, if its URL has none [env: REDISCLI_AUTH, the password itself]
    #[arg(long, value_name = "FILE", value_parser = path())]
    source_password_file: Option<PathBuf>,
    /// CA bundle (PEM) for verifying a rediss:// server [default: the system's CA certificates]
    #[arg(long, value_name = "FILE", value_parser = path())]
    source_ca: Option<PathBuf>,
    /// Client certificate (PEM) for a rediss:// server
    #[arg(long, value_name = "FILE", value_parser = path())]
    source_cert: Option<PathBuf>,
    /// Private key file for --source-cert [default: the file given with --source-cert]
    #[arg(long, value_name = "FILE", requires = "source_cert", value_parser = path())]
    source_cert_key: Option<PathBuf>,
    /// Use only the keys of this node of a Redis Cluster, instead of all primaries
    #[arg(long)]
    one_shard: bool,
}

impl SourceArgs {
    /// The server at `url`, and the databases that `--db` or the URL select. The default is all of them.
    pub(crate) fn source(
        &self,
        url: &str,
        db: Option<Databases>,
        store: &StoreArgs,
    ) -> Result<(Source, Databases)> {
        let read = |file: Option<&PathBuf>| {
            file.map(|file| host::read_input(file, MAX_FILE_BYTES))
                .transpose()
        };
        let password = match read(self.source_password_file.as_ref())? {
            Some(bytes) => Some(firn_api::text::decode_saved(&bytes).map_err(Failure::usage)?),
            None => host::env_var("REDISCLI_AUTH"),
        };
        let key = read(self.source_cert_key.as_ref().or(self.source_cert.as_ref()))?;
        let secrets = Secrets {
            password: password.map(|text| text.trim_end_matches(['\r', '\n']).into()),
            ca: read(self.source_ca.as_ref())?,
            identity: read(self.source_cert.as_ref())?.zip(key),
        };
        let mut source = Source::new(url, secrets)?;
        if self.one_shard {
            source.accept_shard();
        }
        let databases = db
            .or(source.db.map(Databases::One))
            .unwrap_or(Databases::All);
        check_databases(databases, store)?;
        Ok((source, databases))
    }
}

/// Refuses to put several databases into one namespace.
pub(crate) fn check_databases(databases: Databases, store: &StoreArgs) -> Result<()> {
    if databases == Databases::All && store.ns != firn_service::DEFAULT_NAMESPACE {
        Err(Failure::usage(
            "--ns requires one database, as in --db 0: with all databases, database N has the namespace dbN",
        ))
    } else {
        Ok(())
    }
}
