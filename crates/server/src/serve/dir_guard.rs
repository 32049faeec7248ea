//! Stops the server when its data directory is moved, removed or replaced. [`GuardedFs`] keeps it from writing there.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use firn_common::tasks;
use firn_io::fs::Fs;
use firn_io::fs::guard::GuardedFs;

/// Interval between checks of an idle server.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Watches the data directory.
#[derive(Debug)]
pub(super) struct DirGuard {
    /// The file system that the store must use.
    pub(super) fs: Arc<GuardedFs>,
    dir: PathBuf,
}

impl DirGuard {
    /// Wraps `inner`. Nothing is checked before [`GuardedFs::arm`].
    pub(super) fn new(inner: Arc<dyn Fs>, dir: &Path) -> Arc<Self> {
        Arc::new(Self {
            fs: GuardedFs::new(inner, dir),
            dir: dir.to_owned(),
        })
    }

    fn reason(&self) -> String {
        format!(
            "the data directory {} was moved, removed or replaced while the server was running. The server has \
             changed nothing there since. If the original directory was moved, it has all acknowledged writes. Start \
             the server again once the right directory is in place",
            self.dir.display()
        )
    }

    /// Returns the reason if the directory has been replaced.
    pub(super) fn failure(&self) -> Option<String> {
        self.fs.is_replaced().then(|| self.reason())
    }

    /// Resolves with the reason when the directory has been replaced.
    pub(super) async fn replaced(self: Arc<Self>) -> String {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // The check may block on a network file system.
            let this = Arc::clone(&self);
            if let Ok(Some(reason)) = tasks::spawn_blocking(move || this.failure()).await {
                return reason;
            }
        }
    }
}
