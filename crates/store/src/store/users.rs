//! Loads the stored users and roles, and puts them into effect.

use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::{Entry, ScanOptions};

use crate::access::caller::UsersStamp;
use crate::access::credential::{MARKER_PREFIX, Markers};
use crate::access::user::decode;
use crate::access::{Role, USERS, User, UserSet};
use crate::backend::read_error;
use crate::error::{Error, RETRY_LATER_MS, Result};
use crate::store::Store;

/// The key that every change of a user or role rewrites.
pub const CHANGED: &[u8] = b"changed";

/// The prefix of the keys of users.
pub const USER: &str = "user/";

/// The prefix of the keys of roles.
pub const ROLE: &str = "role/";

/// How long a client waits for the node to load its users.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The value of `Access::loaded` on a node of a removed shard.
const RETIRED: u64 = u64::MAX - 1;

/// A prepared change of users or roles.
#[derive(Debug)]
pub struct UserEdits {
    /// The entry `changed` as it was before the users were read.
    pub base: Option<Entry>,
    /// The entries to write, and without a value those to delete.
    pub rows: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// How many of the records existed.
    pub existed: usize,
}

/// Identifies a state of the stored users, by their entry `changed`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsersVersion {
    /// The entry's version, which differs between shards.
    pub version: u64,
    /// The entry's value, which each change draws at random.
    pub stamp: UsersStamp,
}

impl UsersVersion {
    fn of(changed: Option<Entry>) -> Self {
        let Some(changed) = changed else {
            return Self::default();
        };
        let stamp = changed.value.first_chunk().copied().unwrap_or_default();
        Self {
            version: changed.version.0,
            stamp: UsersStamp::from_le_bytes(stamp),
        }
    }
}

/// Whether users and roles were reloaded.
type WasReloaded = bool;

impl Store {
    /// Waits until the users are loaded. A new cluster node must first replicate them.
    ///
    /// # Errors
    /// The wait timed out, or the server is shutting down.
    pub fn wait_for_users(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let started_at = self.clock().monotonic();
            while !self.access().is_loaded() {
                if self.clock().monotonic().saturating_sub(started_at) > LOAD_TIMEOUT
                    || self.is_draining()
                {
                    let detail =
                        "this node has not loaded its users yet; retry when it has caught up";
                    return Err(Error {
                        retry_after_ms: Some(RETRY_LATER_MS),
                        ..Error::new(Code::NoLeader, detail)
                    });
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
    }

    /// Reads the users from the local store, with their version and the credential markers.
    pub fn stored_users(&self) -> Result<(UsersVersion, UserSet, Markers)> {
        let db = self.engine();
        let namespace = match db.namespace(USERS) {
            Ok(namespace) => namespace,
            Err(firn_engine::Error::NamespaceNotFound(_)) => return Ok(Default::default()),
            Err(error) => return Err(read_error(error)),
        };
        let changed = db.get_entry(&namespace, CHANGED).map_err(read_error)?;
        let mut user_set = UserSet::default();
        let mut markers = Markers::new();
        let mut scan = db
            .scan(&namespace, ScanOptions::default())
            .map_err(read_error)?;
        while scan.next()? {
            let key = String::from_utf8_lossy(scan.key()).into_owned();
            let log_undecodable = |detail: String| {
                tracing::error!("cannot decode {key}, so it grants no access: {detail}");
            };
            if let Some(name) = key.strip_prefix(USER) {
                match decode::<User>(scan.value()) {
                    Ok(user) => drop(user_set.user.insert(name.to_owned(), user)),
                    Err(detail) => {
                        log_undecodable(detail);
                        // Load an unreadable user as disabled. Skipping it could leave no users, which would turn
                        // authentication off.
                        let enabled = false;
                        let user = User {
                            enabled,
                            ..User::default()
                        };
                        user_set.user.insert(name.to_owned(), user);
                    }
                }
            } else if let Some(name) = key.strip_prefix(ROLE) {
                match decode::<Role>(scan.value()) {
                    Ok(role) => drop(user_set.role.insert(name.to_owned(), role)),
                    Err(detail) => log_undecodable(detail),
                }
            } else if key.starts_with(MARKER_PREFIX) {
                markers.insert(key, scan.version().0);
            }
        }
        Ok((UsersVersion::of(changed), user_set, markers))
    }

    /// The version of the users in the local store.
    pub(crate) fn stored_users_version(&self) -> Result<UsersVersion> {
        self.system_entry(USERS, CHANGED).map(UsersVersion::of)
    }

    /// Whether the users in effect are those of the local store.
    pub fn has_current_users(&self) -> Result<bool> {
        let access = self.access();
        let stored_version = if self.is_retired() {
            RETIRED
        } else {
            self.stored_users_version()?.version
        };
        Ok(access.is_from_file() || stored_version == access.loaded.load(Ordering::Acquire))
    }

    /// Reloads users and roles if they have changed. Blocks.
    ///
    /// # Errors
    /// Corruption, I/O. The previous users stay in effect.
    pub fn refresh_access(&self) -> Result<WasReloaded> {
        let access = self.access();
        if access.is_from_file() {
            return Ok(false);
        }
        // Serialize reloads, so that an older read cannot overwrite a newer one.
        let _guard = access.refreshing.lock();
        if self.has_current_users()? {
            return Ok(false);
        }
        if self.is_retired() {
            // This shard was removed from the store, so its copy of the users misses revocations. None of them may log
            // in.
            access.set_locked(!self.stored_users()?.1.user.is_empty());
            access.loaded.store(RETIRED, Ordering::Release);
            return Ok(true);
        }
        let (stored, user_set, markers) = self.stored_users()?;
        access.set_with_markers(user_set, &markers, Some(stored.stamp));
        access.loaded.store(stored.version, Ordering::Release);
        Ok(true)
    }

    /// Whether this node's shard has left its store.
    #[inline]
    pub fn is_retired(&self) -> bool {
        let state = self.backend.node().and_then(|node| node.fence().state());
        state.is_some_and(|state| state.is_retired)
    }
}
