//! The flags of `firn export`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::flags::parse::path;
use crate::flags::{KeyArgs, RangeArgs, StoreArgs};

/// Output formats of `firn export`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExportFormat {
    /// One JSON object per line, followed by a trailer
    Ndjson,
    /// Length-prefixed, checksummed records
    Dump,
}

/// Export a range to a file or stdout, in a format that `firn import` restores exactly
///
/// The export is a consistent snapshot, even during concurrent writes. An export from a server fails if the connection
/// breaks, and cannot be resumed.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn export --format dump --output backup.firn\n  firn export --prefix user/ | gzip > users.ndjson.gz"
)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "ndjson")]
    pub(crate) format: ExportFormat,
    /// Output file, which appears only when the export is complete [default: stdout]
    #[arg(long, short, value_name = "FILE", value_parser = path())]
    pub(crate) output: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}
