//! The input formats. Their doc comments are the help of `firn import --format`.

use clap::ValueEnum;

use crate::legacy::LegacyFormat;

/// Input formats of `firn import`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ImportFormat {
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
    /// RDB file of Redis or Valkey: keys with their expiry times, and function libraries
    Rdb,
    /// Append-only file of Redis or Valkey, or the directory that has its manifest
    Aof,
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

impl ImportFormat {
    /// The legacy server that wrote this format, if any.
    pub fn legacy_format(self) -> Option<LegacyFormat> {
        Some(match self {
            Self::KvJson => LegacyFormat::KvJson,
            Self::PutRead => LegacyFormat::PutRead,
            Self::V1Raw => LegacyFormat::V1Raw,
            Self::Query => LegacyFormat::Query,
            Self::KvVerbs => LegacyFormat::KvVerbs,
            Self::Deb822
            | Self::Dir
            | Self::Ndjson
            | Self::Json
            | Self::Csv
            | Self::Rdb
            | Self::Aof
            | Self::MdbDump
            | Self::Dump
            | Self::Lines => return None,
        })
    }

    /// Whether records have named fields, so that `--key` can select one as the key.
    pub fn has_fields(self) -> bool {
        matches!(self, Self::Deb822 | Self::Ndjson | Self::Json | Self::Csv)
    }

    /// The format's name on the command line.
    pub fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}
