//! `firn put`: stores a value under a key, with an optional condition and TTL.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use firn_engine::options::MAX_VALUE_BYTES;

use crate::exit::Result;
use crate::flags::parse::{parse_duration, path};
use crate::flags::{DurabilityArgs, KeyArgs, StoreArgs};
use crate::host;
use crate::output;
use crate::store::{Access, Batch, Expiry, Op, Precondition, Store};

/// Store a value under a key
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn put greeting 'hello, world'\n  firn put logo.png --file logo.png\n  date | firn put now -\n  firn put lock me --if-absent --ttl 30s"
)]
pub(crate) struct PutArgs {
    /// Key to write
    #[arg(value_name = "KEY")]
    pub(crate) key: OsString,
    /// Value to store; `-` reads stdin
    #[arg(
        value_name = "VALUE",
        required_unless_present = "file",
        conflicts_with = "file"
    )]
    pub(crate) value: Option<OsString>,
    /// File to read the value from
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) file: Option<PathBuf>,
    /// Time to live, such as 30s, 5m or 24h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    /// Condition: the key must not exist (otherwise exit code 1)
    #[arg(long, conflicts_with_all = ["if_exists", "if_version"])]
    pub(crate) if_absent: bool,
    /// Condition: the key must exist (otherwise exit code 1)
    #[arg(long, conflicts_with = "if_version")]
    pub(crate) if_exists: bool,
    /// Condition: the key must have this version (otherwise exit code 1)
    #[arg(long, value_name = "VERSION")]
    pub(crate) if_version: Option<u64>,
    /// Print the version of the write
    #[arg(long)]
    pub(crate) print_version: bool,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

pub(crate) fn run(args: PutArgs) -> Result<()> {
    let key = super::key_bytes(&args.key, args.keys)?;
    let value = match (args.file, args.value) {
        (Some(file), _) => host::read_input(&file, MAX_VALUE_BYTES)?,
        (None, Some(value)) if value != "-" => value.into_vec(),
        (None, _) => host::read_input(Path::new("-"), MAX_VALUE_BYTES)?,
    };
    let require = if args.if_absent {
        Some(Precondition::Absent)
    } else if args.if_exists {
        Some(Precondition::Exists)
    } else {
        args.if_version.map(Precondition::Version)
    };
    let batch = Batch {
        requires: require
            .map(|require| (key.clone(), require))
            .into_iter()
            .collect(),
        ops: vec![Op::Put {
            key,
            value,
            expiry: args.ttl.map(Expiry::After),
        }],
    };
    let store = Store::open_retrying(&args.store, Access::Create)?;
    let version = store.write(batch, args.durability.durability)?;
    if args.print_version {
        let mut out = output::stdout();
        writeln!(out, "{version}")?;
        out.flush()?;
    }
    store.close()
}
