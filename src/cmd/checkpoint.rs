//! `firn checkpoint`: creates a consistent copy, using hard links where possible.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use firn_backup::records::{self, Home};
use firn_io::Env;
use firn_io::lead::Lead;
use firn_service::data_time;

use crate::exit::Result;
use crate::flags::TlsArgs;
use crate::flags::parse::path;
use crate::host;
use crate::output;
use crate::store;

/// Create a consistent copy of the data directory, using hard links where possible
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn checkpoint --data-dir ./data ./copy\n  firn checkpoint before-upgrade"
)]
pub(crate) struct CheckpointArgs {
    /// Directory to create (with --data-dir), or name of the checkpoint on the server's disk
    #[arg(value_name = "TARGET")]
    pub(crate) target: String,
    /// Data directory to copy; it must not be in use by a server
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// Address of a running server to checkpoint [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR", conflicts_with = "data_dir")]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

pub(crate) fn run(args: &CheckpointArgs) -> Result<()> {
    let path = match &args.data_dir {
        Some(dir) => {
            let dir = store::existing_store(dir)?;
            let target = host::absolute(Path::new(&args.target));
            let (copy, db) = store::open_to_copy(&dir)?;
            store::require_whole_store(&db, &dir)?;
            let env = Env::os(1);
            let time_ms =
                store::data_time_ms(copy.as_ref(), &db, &dir).unwrap_or(env.clock.unix_ms());
            // Give the store an ID, so that backups of its checkpoints are recognized as one store. A failure is
            // ignored: the checkpoint works without an ID.
            let _ = records::ensure_identity(&db, &env, &Home::directory(&dir));
            data_time::checkpoint(&*env.fs, &db, &target, time_ms, Lead::of(db.clock()))?;
            db.close()?;
            target.display().to_string()
        }
        None => {
            let server = store::server(args.server.as_ref());
            let client = args.tls.connect(&server)?;
            let path = client.checkpoint(Some(&args.target))?;
            if let Some(trouble) = client.cluster().ok().and_then(|status| status.trouble) {
                output::warn(format_args!(
                    "warning: the node is not ready, so the checkpoint may lack writes of its cluster: {trouble}"
                ));
            }
            path
        }
    };
    let mut out = output::stdout();
    writeln!(out, "{path}")?;
    out.flush()?;
    Ok(())
}
