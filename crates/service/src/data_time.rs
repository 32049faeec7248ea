//! The file that records when a checkpoint's data was current. Without it, a later backup of an old checkpoint would
//! look like a backup of new data.
//!
//! ```text
//! DATA-TIME := the checkpoint's last version | " " | Unix milliseconds | "\n"
//! ```
//!
//! The file is not part of the database, and is ignored once the database's last version differs from the recorded one.

use std::path::Path;

use firn_engine::Db;
use firn_io::fs::Fs;
use firn_io::fs::owner::read_prefix;
use firn_io::lead::Lead;
use firn_io::stable_clock;

const FILE: &str = "DATA-TIME";
const MAX_BYTES: usize = 64;

/// Creates a checkpoint of `db`, whose data is that of `time_ms`. If the store has a `lead`, the checkpoint gets it
/// too, or its keys would live that much longer. Blocks.
///
/// # Errors
/// `dir` exists; I/O.
pub fn checkpoint(
    fs: &dyn Fs,
    db: &Db,
    dir: &Path,
    time_ms: u64,
    lead: Lead,
) -> firn_engine::Result<()> {
    let version = db.checkpoint_version(dir)?.0;
    if lead.ms() > 0 {
        stable_clock::save(fs, dir, db.clock().unix_ms(), lead.ms())?;
    }
    Ok(fs.write_whole(&dir.join(FILE), format!("{version} {time_ms}\n").as_bytes())?)
}

/// The time of the data of `db`, which is open in `dir`, if it is an unchanged checkpoint. Blocks.
pub fn read(fs: &dyn Fs, db: &Db, dir: &Path) -> Option<u64> {
    let bytes = read_prefix(fs, &dir.join(FILE), MAX_BYTES).ok()?;
    let (version, time_ms) = str::from_utf8(&bytes).ok()?.trim_end().split_once(' ')?;
    if version.parse() != Ok(db.last_seqno().0) {
        return None;
    }
    time_ms.parse().ok()
}

/// What the server knows about a checkpoint that is about to be made.
#[derive(Debug)]
pub struct CheckpointOrigin {
    /// The time of the data, in Unix milliseconds.
    pub time_ms: u64,
    /// The name and content of a file to add to a temporary checkpoint.
    pub file: Option<(&'static str, Vec<u8>)>,
}
