//! Flags that describe keys and key ranges.

use std::ffi::OsString;

use clap::Args;

use crate::text::KeyEncoding;

/// The flag that selects the key encoding.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct KeyArgs {
    /// Encoding of the keys on this command line
    #[arg(long, value_enum, value_name = "ENC", default_value = "text")]
    pub(crate) key_encoding: KeyEncoding,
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
    /// Include the key of --end
    #[arg(long, requires = "end")]
    pub(crate) include_end: bool,
}
