#![allow(
    clippy::disallowed_methods,
    reason = "certificates and users are the operator's files, and no part of the store"
)]
//! Reloads the certificates and the users file when they change, and on SIGHUP.
//!
//! The files are polled and compared by content. That also sees a swapped symbolic link, as in a mounted Kubernetes
//! secret, and works on any file system.
//!
//! * A change is loaded once two polls in a row have read the same, so that a file is not read while it is written,
//!   nor a certificate before its key.
//! * A users file without users is loaded only on SIGHUP. It is probably half written, and would lock all out.
//! * After a failure the previous files stay in use, and each poll tries again: a certificate may not be valid yet.
//!   The task counts as failing meanwhile.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_common::tasks;
use firn_peer::Tls;
use firn_service::Core;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::credentials;
use crate::task_health::Task;

/// Interval between two reads of the files.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// What a group of files configures.
#[derive(Clone, Debug)]
enum Subject {
    Users(PathBuf),
    ClientCertificates,
    PeerCertificates,
}

/// The parts of a running server that use the files.
#[derive(Debug)]
pub(super) struct Targets {
    pub(super) core: Core,
    pub(super) client_tls: Weak<Tls>,
    pub(super) cluster: Weak<Cluster>,
}

impl Targets {
    /// Reloads the files of `subject`. Blocks.
    fn reload(&self, subject: &Subject, is_requested: bool) -> Result<(), String> {
        match subject {
            Subject::Users(path) => {
                let users = credentials::load_users(path).map_err(|error| error.to_string())?;
                if users.user.is_empty() && !is_requested {
                    return Err(format!(
                        "{} has no user; if that is intended, send SIGHUP",
                        path.display()
                    ));
                }
                self.core.store().access().set(users);
                Ok(())
            }
            Subject::ClientCertificates => match self.client_tls.upgrade() {
                Some(tls) => tls.reload().map_err(|error| error.to_string()),
                None => Ok(()),
            },
            Subject::PeerCertificates => match self.cluster.upgrade() {
                Some(cluster) => cluster.network().reload_tls(),
                None => Ok(()),
            },
        }
    }
}

impl Subject {
    fn name(&self) -> &'static str {
        match self {
            Self::Users(_) => "users",
            Self::ClientCertificates => "certificates for clients",
            Self::PeerCertificates => "certificates for other nodes",
        }
    }
}

/// Files that are loaded together.
#[derive(Debug)]
struct FileSet {
    subject: Subject,
    paths: Vec<PathBuf>,
    /// The fingerprint of the files that are in use.
    loaded: u64,
    /// The fingerprint at the last poll.
    seen: u64,
    /// Why the last reload failed, if it did.
    error: Option<String>,
}

/// Hashes the contents of the files. Blocks.
fn fingerprint(paths: &[PathBuf]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for path in paths {
        // Skip anything but regular files: a pipe can be read only once, and the server did that at its start.
        if path.is_file() {
            std::fs::read(path).ok().hash(&mut hasher);
        }
    }
    hasher.finish()
}

impl FileSet {
    fn new(subject: Subject, paths: Vec<PathBuf>) -> Self {
        let loaded = fingerprint(&paths);
        Self {
            subject,
            paths,
            loaded,
            seen: loaded,
            error: None,
        }
    }

    /// Reloads the files if they have changed, or if that `is_requested`. Blocks.
    fn poll(&mut self, is_requested: bool, reload: impl FnOnce(&Subject) -> Result<(), String>) {
        let current = fingerprint(&self.paths);
        let is_stable = current == self.seen;
        self.seen = current;
        let is_outdated = current != self.loaded || self.error.is_some();
        let is_due = is_requested || (is_stable && is_outdated);
        if !is_due {
            return;
        }
        let name = self.subject.name();
        match reload(&self.subject) {
            Ok(()) => {
                tracing::info!("reloaded {name}");
                self.loaded = current;
                self.error = None;
            }
            Err(cause) => {
                let error = format!("cannot reload {name}, keeping the previous ones: {cause}");
                // Log a repeated failure only after SIGHUP, whose sender is waiting for the result.
                if is_requested || self.error.is_none() {
                    tracing::error!("{error}");
                }
                self.error = Some(error);
            }
        }
    }
}

/// Watches the files of a server.
#[derive(Debug)]
pub(super) struct Reloader {
    groups: Vec<FileSet>,
    hangups: Signal,
}

impl Reloader {
    /// Call this before the server reads the files, so that a change or a signal during its start is handled
    /// afterwards. Returns `None` if there is nothing to reload; SIGHUP then keeps its default action.
    pub(super) fn new(config: &Config) -> io::Result<Option<Self>> {
        let mut groups = Vec::new();
        if let Some(path) = &config.users_file {
            groups.push(FileSet::new(
                Subject::Users(path.clone()),
                vec![path.clone()],
            ));
        }
        if let Some(files) = config.client_tls() {
            let mut paths = vec![files.cert, files.key];
            paths.extend(files.client_ca);
            paths.extend(files.server_ca.unwrap_or_default());
            groups.push(FileSet::new(Subject::ClientCertificates, paths));
        }
        if let Some(files) = config.peer_tls() {
            let paths = vec![files.cert, files.key, files.ca];
            groups.push(FileSet::new(Subject::PeerCertificates, paths));
        }
        if groups.is_empty() {
            return Ok(None);
        }
        let hangups = signal(SignalKind::hangup())?;
        Ok(Some(Self { groups, hangups }))
    }

    /// Runs until the server shuts down.
    pub(super) async fn run(mut self, targets: Targets, task: Task) {
        let targets = Arc::new(targets);
        while !targets.core.store().is_draining() {
            let is_requested = timeout(POLL_INTERVAL, self.hangups.recv()).await.is_ok();
            task.start();
            let mut groups = std::mem::take(&mut self.groups);
            let targets = Arc::clone(&targets);
            let polling = tasks::spawn_blocking(move || {
                for group in &mut groups {
                    group.poll(is_requested, |subject| {
                        targets.reload(subject, is_requested)
                    });
                }
                groups
            });
            match polling.await {
                Ok(groups) => self.groups = groups,
                Err(error) => return task.fail(error),
            }
            let errors = self.groups.iter().filter_map(|group| group.error.clone());
            let errors: Vec<String> = errors.collect();
            if errors.is_empty() {
                task.skip();
            } else {
                task.fail_logged(errors.join("; "));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls once, with a reload that has this result. Returns whether the group reloaded.
    fn reloads(group: &mut FileSet, result: Result<(), &str>) -> bool {
        let mut has_reloaded = false;
        group.poll(false, |_| {
            has_reloaded = true;
            result.map_err(str::to_owned)
        });
        has_reloaded
    }

    #[test]
    fn files_are_loaded_once_they_stop_changing_and_again_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["cert", "key"].map(|name| dir.path().join(name));
        for path in &paths {
            std::fs::write(path, "old").unwrap();
        }
        let mut group = FileSet::new(Subject::ClientCertificates, paths.to_vec());
        assert!(!reloads(&mut group, Ok(())), "nothing has changed");
        for path in &paths {
            std::fs::write(path, "new").unwrap();
            assert!(!reloads(&mut group, Ok(())), "the files are still changing");
        }
        assert!(reloads(&mut group, Err("not valid yet")));
        assert!(group.error.as_ref().unwrap().contains("not valid yet"));
        assert!(reloads(&mut group, Ok(())));
        assert_eq!(group.error, None);
        assert!(!reloads(&mut group, Ok(())), "the files are in use");
    }
}
