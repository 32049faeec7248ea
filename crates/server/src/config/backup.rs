//! Backup settings.

use std::path::PathBuf;
use std::time::Duration;

/// See [`SETTINGS`](crate::config::SETTINGS) for each value's meaning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// `backup.to`. `None` disables backups.
    pub to: Option<String>,
    /// `backup.key_file`
    pub key_file: Option<PathBuf>,
    /// `backup.lag`
    pub lag: Duration,
    /// `backup.every`
    pub every: Duration,
    /// `backup.keep`. Zero keeps everything.
    pub keep: Duration,
    /// `backup.keep_count`
    pub keep_count: u64,
    /// `backup.rate`, in bytes per second. Zero means no limit.
    pub rate: u64,
    /// `backup.log_bytes`
    pub log_bytes: u64,
    /// `backup.rehearse`. Zero disables test restores.
    pub rehearse: Duration,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            to: None,
            key_file: None,
            lag: Duration::from_secs(10),
            every: Duration::from_secs(24 * 3_600),
            keep: Duration::from_secs(30 * 24 * 3_600),
            keep_count: 2,
            rate: 0,
            log_bytes: 1 << 30,
            rehearse: Duration::ZERO,
        }
    }
}
