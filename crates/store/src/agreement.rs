//! The settings on which all nodes of a store must agree, and the code that compares them.
//!
//! Any node serves any key, and any node may become the leader and upload backups. So a single node without a login
//! requirement exposes the whole store, and a single node without backups can make it impossible to restore.
//!
//! * **A difference is reported,** but stops no node, because nodes differ for a while during a rolling change.
//! * **A loss is refused.** A *loss* means that a node lacks a login or backup setting that the store has. It is
//!   refused when it would become dangerous: on joining a cluster, adding a shard or moving keys.
//!
//! Nodes of different releases exchange these settings. A setting that either side does not report is not compared.

use std::collections::BTreeMap;

use firn_common::wire_struct;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Whether the node requires a login although no users are stored.
pub const ACCESS_CONTROL: &str = "access_control";
/// The users of the users file.
pub const USERS_FILE: &str = "users_file";
/// The password of the user `default`.
pub const PASSWORD_FILE: &str = "password_file";
/// The settings that decide who may log in.
pub const LOGIN_SETTINGS: [&str; 3] = [ACCESS_CONTROL, PASSWORD_FILE, USERS_FILE];
/// The destination of backups.
pub const BACKUP_TO: &str = "backup.to";
/// The key of backups.
pub const BACKUP_KEY: &str = "backup.key_file";
const PROTECTIONS: [&str; 4] = [USERS_FILE, ACCESS_CONTROL, BACKUP_TO, BACKUP_KEY];
/// The value of a setting that is not set.
const UNSET: &str = "";
/// What a fingerprint starts with.
const FINGERPRINT: char = '#';
/// The length of a setting's fingerprint. Three bytes tell two values apart, but are too few to confirm a guessed
/// secret.
const FINGERPRINT_BYTES: usize = 3;

/// The settings of one node. They hold no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSettings {
    values: BTreeMap<String, String>,
    /// Whether the store has users of its own, which require a login on every node.
    pub(crate) has_stored_users: bool,
}
wire_struct!(NodeSettings {
    values,
    has_stored_users
});

impl NodeSettings {
    /// Records a setting. `None` means that it is not set.
    pub fn set(&mut self, name: &str, value: Option<String>) {
        self.values
            .insert(name.to_owned(), value.unwrap_or_default());
    }

    /// Records a fingerprint of a setting that is long or secret.
    pub fn set_hidden(&mut self, name: &str, value: Option<&str>) {
        let fingerprint = |value: &str| {
            let digest = Sha256::digest(value.as_bytes());
            let digits = digest
                .iter()
                .take(FINGERPRINT_BYTES)
                .map(|byte| format!("{byte:02x}"));
            format!("{FINGERPRINT}{}", digits.collect::<String>())
        };
        self.set(name, value.map(fingerprint));
    }

    /// Clears `has_stored_users`, for a node whose stored users are about to be replaced.
    pub fn forget_stored_users(&mut self) {
        self.has_stored_users = false;
    }

    /// Whether a setting is known not to be set.
    pub fn lacks(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| value == UNSET)
    }

    /// Whether a setting is known to be set.
    pub fn has(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| value != UNSET)
    }

    /// The settings that differ in `other`, each with the value here and the value there.
    fn compare<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a str, &'a str, &'a str)> {
        let needs_login = self.has_stored_users || other.has_stored_users;
        self.values.iter().filter_map(move |(name, here)| {
            let there = other.values.get(name)?;
            let matters = !(name == ACCESS_CONTROL && needs_login);
            (matters && here != there).then_some((&**name, &**here, &**there))
        })
    }

    /// Describes each setting that differs between the node `own_name`, which has these, and the node `other_name`.
    pub fn differences(&self, own_name: &str, other: &Self, other_name: &str) -> Vec<String> {
        let describe = |(name, here, there): (&str, &str, &str)| {
            if there == UNSET {
                format!("{name} is set on {own_name}, but not on {other_name}")
            } else if here == UNSET {
                format!("{name} is set on {other_name}, but not on {own_name}")
            } else if here.starts_with(FINGERPRINT) {
                format!("{name} differs between {own_name} and {other_name}")
            } else {
                format!("{name} is {here} on {own_name}, but {there} on {other_name}")
            }
        };
        self.compare(other).map(describe).collect()
    }

    /// The names of the login and backup settings that are set here, but not in `other`.
    pub fn losses<'a>(&'a self, other: &'a Self) -> Vec<&'a str> {
        let lost = self
            .compare(other)
            .filter(|(name, _, there)| PROTECTIONS.contains(name) && *there == UNSET);
        lost.map(|(name, ..)| name).collect()
    }

    /// Like [`NodeSettings::losses`], where `other` belongs to a new shard. A different backup destination or key also
    /// counts as a loss, because a restore needs the same ones for all shards.
    pub fn losses_of_shard<'a>(&'a self, other: &'a Self) -> Vec<&'a str> {
        let is_lost = |&(name, here, there): &(&str, &str, &str)| {
            let is_backup = [BACKUP_TO, BACKUP_KEY].contains(&name);
            is_backup && here != UNSET || PROTECTIONS.contains(&name) && there == UNSET
        };
        self.compare(other)
            .filter(is_lost)
            .map(|(name, ..)| name)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(backup: Option<&str>, login: Option<&str>, limit: &str) -> NodeSettings {
        let mut settings = NodeSettings::default();
        settings.set_hidden(BACKUP_TO, backup);
        settings.set(ACCESS_CONTROL, login.map(str::to_owned));
        settings.set("limits.key_bytes", Some(limit.into()));
        settings
    }

    #[test]
    fn only_a_missing_protection_is_a_loss() {
        let store = settings(Some("s3://a"), Some("on"), "1KiB");
        let bare = settings(None, None, "1KiB");
        let elsewhere = settings(Some("s3://b"), Some("on"), "2KiB");
        assert_eq!(store.losses(&bare), [ACCESS_CONTROL, BACKUP_TO]);
        assert!(bare.losses(&store).is_empty() && bare.losses_of_shard(&store).is_empty());
        assert!(store.losses(&elsewhere).is_empty());
        assert_eq!(store.losses_of_shard(&elsewhere), [BACKUP_TO]);
        assert_eq!(
            store.differences("A", &elsewhere, "B"),
            [
                "backup.to differs between A and B",
                "limits.key_bytes is 1KiB on A, but 2KiB on B"
            ]
        );
        // An earlier release reports nothing.
        assert!(
            store
                .differences("A", &NodeSettings::default(), "B")
                .is_empty()
        );
        let with_users = NodeSettings {
            has_stored_users: true,
            ..store
        };
        assert_eq!(with_users.losses(&bare), [BACKUP_TO]);
    }
}
