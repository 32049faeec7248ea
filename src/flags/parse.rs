//! Parsers for flag values.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};

/// Parses a path and expands a leading `~`, because few shells expand it in `--data-dir=~/data`.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(crate::host::expand_home)
}

pub(crate) fn parse_size(text: &str) -> Result<usize, String> {
    let bytes = firn_api::size::parse(text)?;
    usize::try_from(bytes).map_err(|_| format!("{text} exceeds this machine's address space"))
}

pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match firn_api::duration::parse(text)? {
        Duration::ZERO => Err("the duration must be more than 0".into()),
        duration => Ok(duration),
    }
}
