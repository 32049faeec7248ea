//! Copies of the database whose files somebody fetches, to back them up.
//!
//! A copy is a checkpoint in a scratch directory. It takes space only for what is deleted meanwhile, and
//! is removed when it was not asked for in [`IDLE`]. What a crash leaves goes at the next start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use firn_api::copy::CopyReply;
use firn_io::fs::Fs;
use firn_io::fs::scratch::ScratchDir;
use parking_lot::Mutex;

/// After which time without a request a copy is removed.
pub(crate) const IDLE: Duration = Duration::from_secs(600);
/// What the directories of copies begin with.
const PREFIX: &str = ".copy-";

/// A copy.
#[derive(Clone, Debug)]
pub(crate) struct Copied {
    /// The checkpoint, inside `scratch`.
    pub(crate) dir: PathBuf,
    pub(crate) scratch: Arc<ScratchDir>,
    pub(crate) reply: CopyReply,
    /// When it was last asked for, by the monotonic clock.
    pub(crate) asked: Duration,
}

/// Those that there are, by name.
#[derive(Debug, Default)]
pub(crate) struct Copies(Mutex<BTreeMap<String, Copied>>);

/// The name of the scratch directory of a copy.
pub(crate) fn dir_of(checkpoints: &Path, name: &str) -> PathBuf {
    checkpoints.join(format!("{PREFIX}{name}"))
}

/// Removes the scratch directories that an earlier process left: of copies, checkpoints, backups and test restores.
pub(crate) fn clear(fs: &Arc<dyn Fs>, checkpoints: &Path) -> firn_io::error::Result<()> {
    if fs.exists(checkpoints)? {
        ScratchDir::remove_abandoned(fs, checkpoints)?;
    }
    Ok(())
}

impl Copies {
    pub(crate) fn add(&self, copied: Copied) {
        let name = copied.reply.copy.clone();
        self.0.lock().insert(name, copied);
    }

    /// The copy of this name, which is used now.
    pub(crate) fn get(&self, name: &str, now: Duration) -> Option<Copied> {
        let mut copies = self.0.lock();
        let copied = copies.get_mut(name)?;
        copied.asked = now;
        Some(copied.clone())
    }

    pub(crate) fn take(&self, name: &str) -> Option<Copied> {
        self.0.lock().remove(name)
    }

    /// Takes those out that nobody asks for any more.
    pub(crate) fn idle(&self, now: Duration) -> Vec<Copied> {
        let mut copies = self.0.lock();
        let is_idle = |copied: &Copied| now.saturating_sub(copied.asked) > IDLE;
        let idle = copies.extract_if(.., |_, copied| is_idle(copied));
        idle.map(|(_, copied)| copied).collect()
    }
}
