//! Command-line definitions. The help, manual pages, completions and `docs/cli.md` are generated from them.
//!
//! The flags of `serve` are generated from the server's settings table, so that the configuration file, the environment
//! and the flags always use the same names.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{
    Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, Parser, Subcommand, ValueEnum,
};
use firn_engine::WriteOptions;
use firn_server::config::SETTINGS;

use crate::exit::TABLE;
use crate::foreign::System;
use crate::output::{Format, ReportFormat};
use crate::text::KeyEncoding;

fn exit_codes() -> String {
    let mut help = String::from("Exit codes:\n");
    for (exit, meaning) in TABLE {
        help.push_str(&format!("  {}  {meaning}\n", exit as u8));
    }
    help.push_str("\nData goes to stdout, messages to stderr.");
    help
}

/// A persistent, ordered key/value store: the server, its client and its administration tools.
#[derive(Debug, Parser)]
#[command(name = "firn", version, after_help = exit_codes())]
pub(crate) struct Cli {
    /// Quiet mode: print only data and errors
    #[arg(long, short, global = true)]
    pub(crate) quiet: bool,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    Serve(ServeArgs),
    Get(GetArgs),
    #[command(visible_alias = "set")]
    Put(PutArgs),
    #[command(visible_aliases = ["rm", "delete"])]
    Del(DelArgs),
    #[command(visible_alias = "ls")]
    Scan(ScanArgs),
    Batch(BatchArgs),
    Import(ImportArgs),
    Export(ExportArgs),
    Ns(NsArgs),
    Cluster(ClusterArgs),
    User(UserArgs),
    Role(RoleArgs),
    Watch(WatchArgs),
    Bench(Box<BenchArgs>),
    Verify(VerifyArgs),
    Repair(RepairArgs),
    Checkpoint(CheckpointArgs),
    Backup(BackupArgs),
    Restore(RestoreArgs),
    Inspect(InspectArgs),
    Config(ConfigArgs),
    Doctor(DoctorArgs),
    Health(HealthArgs),
    Demo(DemoArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
    #[command(hide = true)]
    Reference(ReferenceArgs),
}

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
    /// File with the password of --user; `-` is stdin
    #[arg(long, value_name = "FILE", requires = "user", help_heading = "Store", value_parser = path())]
    pub(crate) password_file: Option<PathBuf>,
    /// File with the token to authenticate with [env: FIRN_TOKEN, the token itself]
    #[arg(long, value_name = "FILE", conflicts_with = "user", help_heading = "Store", value_parser = path())]
    pub(crate) token_file: Option<PathBuf>,
}

/// Flags that select a store and a namespace.
#[derive(Clone, Debug, Args)]
pub(crate) struct StoreArgs {
    /// Server address; use https://ADDR for TLS [env: FIRN_SERVER] [default: 127.0.0.1:8080]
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
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// The flag that selects the key encoding.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct KeyArgs {
    /// Encoding of the keys on this command line
    #[arg(long, value_enum, value_name = "ENC", default_value = "text")]
    pub(crate) key_encoding: KeyEncoding,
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

/// A range of keys.
#[derive(Clone, Debug, Args)]
pub(crate) struct RangeArgs {
    /// Key prefix
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    pub(crate) prefix: Option<OsString>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) start: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) end: Option<OsString>,
}

/// Run the server
///
/// Flags override FIRN_... environment variables, which override the configuration file. The server prints a `ready`
/// line on stdout once all listeners accept requests. SIGTERM starts a graceful shutdown; a second SIGTERM exits
/// immediately. SIGHUP reloads the certificates and users_file, if they are configured.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn serve --data-dir /var/lib/firn\n  firn serve --data-dir ./data --http 127.0.0.1:0\n  firn serve --config /etc/firn.toml"
)]
pub(crate) struct ServeArgs {
    #[command(flatten)]
    pub(crate) settings: SettingArgs,
}

/// The configuration file, and a flag for every setting of the server.
#[derive(Debug, Default)]
pub(crate) struct SettingArgs {
    pub(crate) config: Option<PathBuf>,
    pub(crate) flags: Vec<(String, String)>,
}

impl Args for SettingArgs {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new("config")
            .long("config")
            .value_name("FILE")
            .value_parser(path())
            .help("The configuration file (TOML) [env: FIRN_CONFIG]");
        SETTINGS
            .iter()
            .fold(command.arg(config), |command, setting| {
                let mut help = format!(
                    "{} [env: {}]",
                    setting.help.trim_end_matches('.'),
                    setting.env
                );
                if !setting.default.is_empty() {
                    help.push_str(&format!(" [default: {}]", setting.default));
                }
                let mut arg = Arg::new(setting.key)
                    .long(setting.flag.trim_start_matches('-'))
                    .value_name(setting.metavar)
                    .action(ArgAction::Set)
                    .help(help);
                if setting.key == "dialect" {
                    arg = arg.action(ArgAction::Append);
                }
                if setting.metavar == "BOOL" {
                    arg = arg
                        .num_args(0..=1)
                        .require_equals(true)
                        .default_missing_value("true")
                        .hide_possible_values(true);
                }
                command.arg(arg)
            })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.config = matches.get_one("config").cloned();
        self.flags = SETTINGS
            .iter()
            .filter_map(|setting| {
                // Only list settings can be repeated.
                let values = matches.get_many::<String>(setting.key)?;
                let value = values.cloned().collect::<Vec<_>>().join(",");
                Some((setting.key.to_owned(), value))
            })
            .collect();
        Ok(())
    }
}

/// Print the value of a key
///
/// Exits with code 1 if the key does not exist.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn get greeting\n  firn get logo.png > logo.png\n  firn get greeting --format json"
)]
pub(crate) struct GetArgs {
    #[arg(value_name = "KEY")]
    pub(crate) key: OsString,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "raw")]
    pub(crate) format: Format,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

/// Store a value under a key
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn put greeting 'hello, world'\n  firn put logo.png --file logo.png\n  date | firn put now -\n  firn put lock me --if-absent --ttl 30s"
)]
pub(crate) struct PutArgs {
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

/// Delete keys or a range of keys
///
/// Deleting a missing key is not an error. Deleting a range requires confirmation or --yes.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn del greeting logo.png\n  firn del --prefix tmp/ --dry-run\n  firn del --prefix tmp/ --yes"
)]
pub(crate) struct DelArgs {
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "start", "end"], conflicts_with_all = ["prefix", "start", "end"])]
    pub(crate) targets: Vec<OsString>,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Dry run: report what would be deleted
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

/// Print the entries of a range in key order
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn scan user/ --limit 10\n  firn scan --start a --end b --reverse\n  firn scan --values --separator '\\n'      every value, byte for byte, each followed by a newline\n  firn scan --format json | jq '.[].key'"
)]
pub(crate) struct ScanArgs {
    /// Key prefix, as an alternative to --prefix
    #[arg(value_name = "PREFIX", conflicts_with_all = ["prefix", "start", "end"])]
    pub(crate) begins: Option<OsString>,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Descending key order
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Maximum number of entries
    #[arg(long, value_name = "COUNT")]
    pub(crate) limit: Option<u64>,
    /// Keys only
    #[arg(long = "keys", visible_alias = "keys-only")]
    pub(crate) keys_only: bool,
    /// Raw values only
    #[arg(long, conflicts_with_all = ["keys_only", "format"])]
    pub(crate) values: bool,
    /// Number of entries only
    #[arg(long, conflicts_with_all = ["values", "keys_only", "format"])]
    pub(crate) count: bool,
    /// Separator after each entry with --values or --format raw; accepts the escapes \n \r \t \0 \\ \xHH
    #[arg(long, value_name = "TEXT")]
    pub(crate) separator: Option<OsString>,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "text")]
    pub(crate) format: Format,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

/// Output formats of `firn watch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WatchFormat {
    /// Columns: version, operation, namespace, key, value
    Text,
    /// One JSON object per line, as in the HTTP API
    Ndjson,
}

/// Print changes as they are committed, until interrupted
///
/// Only durable changes are printed. After a connection failure the command reconnects without missing or repeating a
/// change. On exit it prints the version to resume from on stderr. Earlier changes are available for as long as the
/// server retains them (changefeed.bytes, changefeed.age).
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn watch --prefix user/\n  firn watch --all-namespaces --format ndjson --from 1"
)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// First version to print [default: the next commit]
    #[arg(long, value_name = "VERSION")]
    pub(crate) from: Option<u64>,
    /// Number of changes after which to exit
    #[arg(long, value_name = "COUNT")]
    pub(crate) limit: Option<u64>,
    /// Keys only, without values
    #[arg(long = "keys", visible_alias = "keys-only")]
    pub(crate) keys_only: bool,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "text")]
    pub(crate) format: WatchFormat,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    /// Server address [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR", help_heading = "Store")]
    pub(crate) server: Option<String>,
    /// Namespace to watch
    #[arg(long, value_name = "NAME", default_value = crate::store::DEFAULT_NAMESPACE, help_heading = "Store")]
    pub(crate) ns: String,
    /// All namespaces
    #[arg(long, conflicts_with = "ns", help_heading = "Store")]
    pub(crate) all_namespaces: bool,
    /// Timeout for reconnecting to an unreachable server
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "60s", help_heading = "Store")]
    pub(crate) patience: Duration,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Apply a batch of operations atomically
///
/// Reads one JSON object per line, in the format of the HTTP API's batch operations:
/// {"op":"put","key":"a","value":"x"}, {"op":"delete","key":"b"},
/// {"op":"delete_range","start":"c","end":"d"}, {"op":"check","key":"e","if_version":7}.
/// Any operation on a key accepts if_absent, if_exists or if_version. Use key_b64 and value_b64 for binary data.
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  printf '%s\\n' '{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}' '{\"op\":\"delete\",\"key\":\"b\"}' | firn batch"
)]
pub(crate) struct BatchArgs {
    /// File with the operations; `-` is stdin
    #[arg(value_name = "FILE", default_value = "-")]
    pub(crate) file: PathBuf,
    /// Dry run: validate the input without writing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print the version of the last write
    #[arg(long)]
    pub(crate) print_version: bool,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

/// Input formats of `firn import`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Source {
    /// Stanzas of `Field: value` lines separated by blank lines, as printed by `apt-cache dumpavail`. The key is one
    /// field and the value is the stanza
    Deb822,
    /// Every file under a directory: the key is the path and the value is the content. Symbolic links to files are
    /// followed; links to directories are skipped
    Dir,
    /// One JSON object per line, as printed by `firn export` and `firn scan --format ndjson`. Also accepts the
    /// unconditional puts and deletes of `firn batch`
    Ndjson,
    /// One JSON document: an object of keys and values, an array of entries, or the output of `consul kv export` or
    /// `etcdctl get -w json`
    Json,
    /// CSV with a header row. If the only columns are `key` and `value`, they are stored as such; otherwise the value
    /// is the row as a JSON object
    Csv,
    /// Redis RDB file: all data types except module types, with expiry times
    Rdb,
    /// Output of LMDB's `mdb_dump`
    MdbDump,
    /// Output of `firn export --format dump`
    Dump,
    /// Tab-separated key and value on each line. A carriage return before the newline is part of the value, unless the
    /// first line ends in CRLF
    Lines,
    /// Data files of the legacy kv-json server
    #[value(alias = "000")]
    KvJson,
    /// Data files of the legacy put-read server
    #[value(alias = "001")]
    PutRead,
    /// Data files of the legacy v1-raw server (single node only)
    #[value(alias = "002")]
    V1Raw,
    /// Data files of the legacy query server
    #[value(alias = "003")]
    Query,
    /// Data files of the legacy kv-verbs server
    #[value(alias = "004")]
    KvVerbs,
}

impl Source {
    /// The legacy server that wrote this format, if any.
    pub(crate) fn system(self) -> Option<System> {
        Some(match self {
            Self::KvJson => System::KvJson,
            Self::PutRead => System::PutRead,
            Self::V1Raw => System::V1Raw,
            Self::Query => System::Query,
            Self::KvVerbs => System::KvVerbs,
            Self::Deb822
            | Self::Dir
            | Self::Ndjson
            | Self::Json
            | Self::Csv
            | Self::Rdb
            | Self::MdbDump
            | Self::Dump
            | Self::Lines => return None,
        })
    }

    /// Whether records have named fields, so that `--key` can select one as the key.
    pub(crate) fn has_fields(self) -> bool {
        matches!(self, Self::Deb822 | Self::Ndjson | Self::Json | Self::Csv)
    }

    /// The format's name on the command line.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// Import entries from a file, a directory or stdin
///
/// Entries are written in batches as they are read, so memory use is bounded. Repeating an import with the same input
/// gives the same result. If a key occurs more than once, the last entry wins. After an error or a signal, the command
/// reports how many entries were stored and the `--skip` value to resume with. Input may be compressed with gzip or
/// zstd, and text may be UTF-8 or UTF-16.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  apt-cache dumpavail | firn import --format deb822 -\n  firn import --format dir /usr/share/doc --prefix doc/\n  firn import people.csv --key id --prefix people/\n  firn import --from put-read /var/lib/old/data\n  firn export | firn import --format ndjson - --ns copy --server other:8080"
)]
pub(crate) struct ImportArgs {
    /// Input format [default: detected from the start of the file]
    #[arg(
        long = "format",
        visible_alias = "from",
        value_enum,
        value_name = "KIND"
    )]
    pub(crate) from: Option<Source>,
    /// Input file or directory; `-` is stdin
    #[arg(value_name = "PATH", default_value = "-")]
    pub(crate) path: PathBuf,
    /// Prefix to add to every key
    #[arg(long, value_name = "KEY", default_value = "")]
    pub(crate) prefix: OsString,
    /// Column or field to use as the key. For csv, json and ndjson, the value is the whole row or object. For deb822,
    /// the default is Package
    #[arg(long = "key", visible_alias = "key-field", value_name = "FIELD")]
    pub(crate) key_field: Option<String>,
    /// Redis database number (rdb only) [default: 0]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) db: Option<u64>,
    /// Number of copies to store, under PREFIX0000/, PREFIX0001/... (dir only)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) repeat: Option<u64>,
    /// Number of input entries to skip, to resume an interrupted import
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub(crate) skip: u64,
    /// Report and skip unreadable or oversized entries instead of stopping
    #[arg(long)]
    pub(crate) skip_bad: bool,
    /// Dry run: read and validate the input without writing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Batch size in bytes
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = parse_size)]
    pub(crate) batch_size: usize,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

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

/// List, create and drop namespaces
#[derive(Debug, Args)]
pub(crate) struct NsArgs {
    #[command(subcommand)]
    pub(crate) action: NsAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NsAction {
    /// List the namespaces
    List {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "text")]
        format: NsFormat,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Create a namespace (exit code 1 if it exists)
    Create {
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Drop a namespace and all of its keys
    Drop {
        #[arg(value_name = "NAME")]
        name: String,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        store: StoreArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NsFormat {
    /// One name per line
    Text,
    /// Names with estimated key counts
    Table,
    /// One JSON document
    Json,
}

/// Workloads of `firn bench`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mix {
    /// Puts every key once, in order
    Fillseq,
    /// Puts keys in random order
    Fillrandom,
    /// Overwrites existing keys
    Overwrite,
    /// Gets existing keys
    Readrandom,
    /// Gets missing keys
    Readmissing,
    /// Scans all keys forward
    Readseq,
    /// Scans all keys backward
    Readreverse,
    /// Seeks to a key and reads --scan-length entries
    Seek,
    /// Half gets, half puts
    Mixed,
    /// Deletes existing keys
    Deleterandom,
    /// 50 % read, 50 % update
    YcsbA,
    /// 95 % read, 5 % update
    YcsbB,
    /// Reads only
    YcsbC,
    /// 95 % read of recent keys, 5 % insert
    YcsbD,
    /// 95 % short scans, 5 % insert
    YcsbE,
    /// 50 % read, 50 % read-modify-write
    YcsbF,
}

/// Key distributions of `firn bench`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// A few hot keys (Zipf, exponent 0.99), spread over the whole range
    Zipf,
    /// The newest keys are hot
    Latest,
}

/// Benchmark an embedded store or a server
///
/// Without --server or --data-dir, the benchmark runs in a temporary directory and removes it afterwards. Latencies are
/// per operation. With --rate they are measured from the scheduled start of the operation, so they include the full
/// effect of a stall.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn bench\n  firn bench --mix fillrandom,readrandom --keys 10000000 --value-size 100 --durability buffered\n  firn bench --server 127.0.0.1:8080 --mix ycsb-a --threads 64 --duration 30s --rate 20000 --format json"
)]
pub(crate) struct BenchArgs {
    /// Workloads to run, in order
    #[arg(
        long,
        value_enum,
        value_name = "MIX",
        value_delimiter = ',',
        default_value = "fillrandom,readrandom,readseq"
    )]
    pub(crate) mix: Vec<Mix>,
    /// Number of distinct keys
    #[arg(long, value_name = "COUNT", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// Key size in bytes, at least 8
    #[arg(long, value_name = "SIZE", default_value = "16", value_parser = parse_size)]
    pub(crate) key_size: usize,
    /// Value size in bytes
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = parse_size)]
    pub(crate) value_size: usize,
    /// Incompressible fraction of each value
    #[arg(long, value_name = "RATIO", default_value_t = 0.5)]
    pub(crate) entropy: f64,
    /// Number of threads, each with one operation in flight
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=4096))]
    pub(crate) threads: u64,
    /// Operations per workload, across all threads [default: the number of keys]
    #[arg(long, value_name = "COUNT", conflicts_with = "duration")]
    pub(crate) ops: Option<u64>,
    /// Duration of each workload, instead of a number of operations
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) duration: Option<Duration>,
    /// Puts per batch
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) batch: u64,
    /// Entries per scan in the seek workload
    #[arg(long, value_name = "COUNT", default_value_t = 50)]
    pub(crate) scan_length: u64,
    /// Key distribution [default: uniform, or the YCSB workload's own]
    #[arg(long, value_enum, value_name = "KIND")]
    pub(crate) distribution: Option<Distribution>,
    /// Operations per second across all threads, whether or not the store keeps up
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rate: Option<u64>,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) seed: u64,
    /// Skip loading keys into an empty store before a workload that needs them
    #[arg(long)]
    pub(crate) no_load: bool,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
    /// Run a full compaction after filling and before measuring reads (embedded store only)
    #[arg(long)]
    pub(crate) compact: bool,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    /// Address of the server to benchmark
    #[arg(
        long,
        value_name = "ADDR",
        conflicts_with = "data_dir",
        help_heading = "Store"
    )]
    pub(crate) server: Option<String>,
    /// Data directory for an embedded store, which is kept afterwards
    #[arg(long, value_name = "DIR", help_heading = "Store", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// Namespace to use, which is kept afterwards [default: a temporary namespace]
    #[arg(long, value_name = "NAME", help_heading = "Store")]
    pub(crate) ns: Option<String>,
    /// Memory budget of the embedded store
    #[arg(long, value_name = "SIZE", value_parser = parse_size, conflicts_with = "server", help_heading = "Store")]
    pub(crate) memory: Option<usize>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Show and change cluster membership
///
/// `init`, `join` and `recover` work on the data directory of a stopped node. The other commands contact a server and
/// follow its redirect to the leader.
#[derive(Debug, Args)]
#[command(
    after_help = "Three nodes on one machine:\n  firn serve --data-dir d1 --peer-addr 127.0.0.1:7001 --init-cluster\n  firn serve --data-dir d2 --http 127.0.0.1:8082 --resp off --peer-addr 127.0.0.1:7002 --join 127.0.0.1:8080\n  firn serve --data-dir d3 --http 127.0.0.1:8083 --resp off --peer-addr 127.0.0.1:7003 --join 127.0.0.1:8080"
)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    pub(crate) action: ClusterAction,
}

/// Flags that select the cluster node to contact.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Address of any cluster node [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterAction {
    /// Bootstrap a new cluster from a data directory, keeping its data; accepts the flags of serve
    Init {
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Prepare an empty data directory as a node of the cluster given with --join; accepts the flags of serve
    Join {
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Print the cluster status as one node sees it
    Status {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// List the cluster members as the leader sees them
    Members {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Promote a learner that has caught up to a voter
    Promote {
        #[arg(value_name = "NODE")]
        node: u64,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Demote a voter to a learner
    Demote {
        #[arg(value_name = "NODE")]
        node: u64,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Remove a node permanently; its data directory must not be used again
    Remove {
        #[arg(value_name = "NODE")]
        node: u64,
        /// Remove the node even if the remaining reachable nodes do not form a quorum
        #[arg(long)]
        force: bool,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Transfer leadership to the given node, or to the most up-to-date one
    Transfer {
        #[arg(value_name = "NODE")]
        node: Option<u64>,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Raise the cluster's format version once every node supports it
    ///
    /// Until the upgrade, old and new builds work together. Afterwards, older builds are rejected, and the only way
    /// back is to restore a copy. If any nodes run an older build or are unreachable, the command fails and lists them.
    Upgrade {
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Turn a surviving node into a single-node cluster
    ///
    /// Use this only after a permanent loss of quorum. All entries in this node's log are kept, committed or not.
    /// Acknowledged writes that only the lost nodes had are lost. Never restart the other nodes with their old data:
    /// give them empty directories and let them join.
    Recover {
        /// Data directory; it must not be in use by a server
        #[arg(long, value_name = "DIR", value_parser = path())]
        data_dir: PathBuf,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
    },
}

/// Flags that select the server for `firn user` and `firn role`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AccessArgs {
    /// Server address; use https://ADDR for TLS [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Manage users and their permissions
///
/// Creating the first user turns on authentication for all clients. The permissions are read, write and admin. Append
/// :NAMESPACE or :NAMESPACE/PREFIX to limit the scope of a permission.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn user set ada --new-password-file secret.txt --grant read --grant write --grant admin\n  firn user set app --grant read:default/app: --grant write:default/app: --user ada --password-file secret.txt\n  firn user token app ci --user ada --password-file secret.txt"
)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    pub(crate) action: UserAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserAction {
    /// List the users and their permissions
    List {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Create or update a user; attributes that are not given stay unchanged
    Set {
        /// User name
        name: String,
        /// File with the new password; `-` is stdin
        #[arg(long, value_name = "FILE", value_parser = path())]
        new_password_file: Option<PathBuf>,
        /// Permission (repeatable); replaces the user's permissions, and `none` removes them all
        #[arg(long, value_name = "PERMISSION")]
        grant: Vec<String>,
        /// Role (repeatable); replaces the user's roles
        #[arg(long, value_name = "ROLE")]
        role: Vec<String>,
        /// Channel pattern for PUBLISH and SUBSCRIBE (repeatable); replaces the user's patterns
        #[arg(long, value_name = "PATTERN")]
        channel: Vec<String>,
        /// Whether the user may log in
        #[arg(long, value_name = "BOOL")]
        enabled: Option<bool>,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Create a token for a user and print it; the token is shown only once
    Token {
        /// User name
        name: String,
        /// Token label; an existing token with this label is revoked
        label: String,
        /// Revoke the token instead of creating it
        #[arg(long)]
        delete: bool,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Delete a user
    Delete {
        /// User name
        name: String,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Print the hash of a password for use in users_file
    Hash {
        /// File with the password; `-` is stdin
        #[arg(value_name = "FILE", default_value = "-", value_parser = path())]
        file: PathBuf,
    },
}

/// Manage roles, which are named sets of permissions
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  firn role set reader --grant read")]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    pub(crate) action: RoleAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleAction {
    /// List the roles and their permissions
    List {
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Create or replace a role
    Set {
        /// Role name
        name: String,
        /// Permission (repeatable)
        #[arg(long, value_name = "PERMISSION", required = true)]
        grant: Vec<String>,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Delete a role
    Delete {
        /// Role name
        name: String,
        #[command(flatten)]
        access: AccessArgs,
    },
}

/// Read all data and verify every checksum and invariant
///
/// Exits with code 5 if any data is damaged.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Data directory; it must not be in use by a server
    #[arg(value_name = "DIR", value_parser = path())]
    pub(crate) dir: Option<PathBuf>,
    /// Data directory, as an alternative to DIR
    #[arg(long, value_name = "DIR", conflicts_with = "dir", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// Address of a running server to verify [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["dir", "data_dir"])]
    pub(crate) server: Option<String>,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Repair a damaged data directory, keeping all readable data
///
/// Unusable data is moved to lost/ and reported. Copy the directory first. Prefer an intact backup to a repair, which
/// may lose acknowledged writes. Exits with code 5 if data was lost.
#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    /// Data directory
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub(crate) data_dir: PathBuf,
    /// Dry run: verify and report without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
}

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

/// Flags for the backup location, encryption key and rate limit.
#[derive(Clone, Debug, Args)]
pub(crate) struct PlaceArgs {
    /// Backup location: a directory, s3://bucket/path, gs://bucket/path or az://container/path [env: FIRN_BACKUP_TO]
    #[arg(value_name = "PLACE")]
    pub(crate) place: Option<String>,
    /// File with the backup encryption key [env: FIRN_BACKUP_KEY_FILE]
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) key_file: Option<PathBuf>,
    /// Maximum transfer rate in bytes per second, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) rate: Option<usize>,
}

/// Create and manage backups
///
/// Backups are incremental: only data that the backup location lacks is uploaded. After a failure, run the command
/// again to resume. A server with the setting backup.to takes backups automatically and also uploads its log, which
/// allows point-in-time restore.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  firn backup /mnt/backups\n  firn backup s3://bucket/shop --server db:8080\n  firn backup list /mnt/backups"
)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    pub(crate) action: Option<BackupAction>,
    #[command(flatten)]
    pub(crate) place: PlaceArgs,
    /// Address of a running server to back up [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(
        long,
        value_name = "ADDR",
        conflicts_with = "data_dir",
        help_heading = "Store"
    )]
    pub(crate) server: Option<String>,
    /// Data directory to back up; it must not be in use by a server
    #[arg(long, value_name = "DIR", help_heading = "Store", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupAction {
    /// List the backups and the latest time that their logs cover
    List {
        #[command(flatten)]
        place: PlaceArgs,
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
    },
    /// Read all backups and verify every checksum (exit code 5 if any data is damaged)
    Verify {
        #[command(flatten)]
        place: PlaceArgs,
    },
    /// Remove backups that are older than the retention period
    Prune {
        #[command(flatten)]
        place: PlaceArgs,
        /// Retention period for point-in-time restore, such as 30d
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        keep: Duration,
        /// Number of newest backups to keep regardless of age
        #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
        keep_count: u64,
        /// Dry run: report what would be removed
        #[arg(long)]
        dry_run: bool,
    },
}

/// Restore a store from backups, optionally to a point in time
///
/// With DIR, creates a data directory for `firn serve`. With --server or --data-dir, writes the entries of one
/// namespace into an existing store, overwriting entries with the same keys; the whole backup is first restored into
/// the system's temporary directory. Keys keep the remaining time to live that they had at the restore point.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn restore /mnt/backups ./data\n  firn restore s3://bucket/shop ./data --at '2026-12-20 14:05'\n  firn restore /mnt/backups --from-ns shop --prefix user/ --server db:8080 --ns rescued"
)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(crate) place: PlaceArgs,
    /// Data directory to create
    #[arg(value_name = "DIR", value_parser = path(), conflicts_with_all = ["server", "data_dir"])]
    pub(crate) target: Option<PathBuf>,
    /// Restore point: '2026-12-20 14:05:30' (local time; append Z for UTC), 14:05 (today) or 10m (ten minutes ago)
    /// [default: the last write in the backups]
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,
    /// Chain to restore, as shown by `firn backup list`, if several stores share the backup location
    #[arg(long, value_name = "NAME")]
    pub(crate) chain: Option<String>,
    /// Include users and roles
    #[arg(long, conflicts_with_all = ["server", "data_dir"])]
    pub(crate) with_users: bool,
    /// Address of a server to write the entries to, instead of creating a directory
    #[arg(
        long,
        value_name = "ADDR",
        conflicts_with = "data_dir",
        help_heading = "Store"
    )]
    pub(crate) server: Option<String>,
    /// Existing data directory to write the entries to; it must not be in use by a server
    #[arg(long, value_name = "DIR", help_heading = "Store", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// Target namespace, created if it does not exist [default: default]
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "target",
        help_heading = "Store"
    )]
    pub(crate) ns: Option<String>,
    /// Source namespace in the backup [default: default]
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "target",
        help_heading = "Store"
    )]
    pub(crate) from_ns: Option<String>,
    /// Prefix of the keys to restore
    #[arg(
        long,
        value_name = "KEY",
        conflicts_with = "target",
        help_heading = "Store"
    )]
    pub(crate) prefix: Option<OsString>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Show a store's files, levels, log and namespaces
#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Data directory, opened read-only
    #[arg(value_name = "DIR", value_parser = path())]
    pub(crate) dir: Option<PathBuf>,
    /// Data directory, as an alternative to DIR
    #[arg(long, value_name = "DIR", conflicts_with = "dir", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// Address of a running server to inspect [env: FIRN_SERVER] [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["dir", "data_dir"])]
    pub(crate) server: Option<String>,
    /// List every file
    #[arg(long)]
    pub(crate) files: bool,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Check or print the configuration
#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) action: ConfigAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigAction {
    /// Validate the configuration file, environment and flags (exit code 2 if invalid)
    Check {
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Print the default configuration, or with --effective the one that `firn serve` would use
    Print {
        /// Effective configuration, including the file, the environment and the flags
        #[arg(long)]
        effective: bool,
        #[command(flatten)]
        settings: SettingArgs,
    },
}

/// Check this machine for problems that affect the server
///
/// Measures fdatasync latency and checks free space, resource limits, the clock, memory and kernel settings. Exits with
/// code 1 if it recommends a change.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Existing or planned data directory
    #[arg(long, value_name = "DIR", default_value = ".", value_parser = path())]
    pub(crate) data_dir: PathBuf,
    /// Planned memory budget of the store
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "512MiB")]
    pub(crate) memory: usize,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
}

/// Check whether a server is ready (for container health checks)
///
/// Without --server or FIRN_SERVER, uses the address that `firn serve` would listen on, given the same environment and
/// the file in FIRN_CONFIG.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Server address [env: FIRN_SERVER]
    #[arg(long, value_name = "ADDR")]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

/// Demonstrate failover: kill the leader of a three-node cluster under load
///
/// Starts three servers on this machine and writes to them from several clients. The leader is killed with SIGKILL and
/// restarted later. Finally, every acknowledged write is read back; the command exits with code 5 if one is lost. All
/// files are removed afterwards.
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Number of writing clients
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub(crate) clients: u64,
    /// Duration of the write load
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "10s")]
    pub(crate) time: Duration,
    /// Election timeout, passed to `firn serve`
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "500ms")]
    pub(crate) cluster_election_timeout: Duration,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
}

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  mkdir -p ~/.local/share/bash-completion/completions\n  firn completions bash > ~/.local/share/bash-completion/completions/firn"
)]
pub(crate) struct CompletionsArgs {
    #[arg(value_enum, value_name = "SHELL")]
    pub(crate) shell: clap_complete::Shell,
}

/// Print the command-line reference in Markdown
#[derive(Debug, Args)]
pub(crate) struct ReferenceArgs {
    /// Settings reference instead of the command-line reference
    #[arg(long)]
    pub(crate) settings: bool,
}

/// Write the manual pages
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Output directory
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub(crate) dir: PathBuf,
}

/// Parses a path and expands a leading `~`, because few shells expand it in `--data-dir=~/data`.
fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(crate::host::at_home)
}

fn parse_size(text: &str) -> Result<usize, String> {
    let bytes = firn_api::size::parse(text)?;
    usize::try_from(bytes).map_err(|_| format!("{text} exceeds this machine's address space"))
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    match firn_api::duration::parse(text)? {
        Duration::ZERO => Err("the duration must be more than 0".into()),
        duration => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_table_is_consistent() {
        super::Cli::command().debug_assert();
    }
}
