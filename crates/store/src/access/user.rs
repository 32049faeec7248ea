//! User and role records, as kept in the store and in the users file.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::access::rights::{Grant, Right};
use crate::access::secret;

/// Format version of stored records.
const VERSION: u8 = 1;

/// The longest name of a user or role.
const MAX_NAME_BYTES: usize = 128;

/// A channel pattern that matches nothing, which `resetchannels` stores. A user who has it needs channel patterns even
/// with every permission. It is not a field of its own, because earlier releases disable a user with an unknown field.
const NO_CHANNEL: &str = "[]";

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct User {
    /// Whether the user may log in.
    pub enabled: bool,
    /// Whether the user can log in with any password, or without one.
    #[serde(skip_serializing_if = "is_false")]
    pub nopass: bool,
    /// Password hashes. A password that matches any of them is accepted. See [`secret::hash`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub passwords: Vec<String>,
    /// SHA-256 digests of tokens, by label.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<String, String>,
    /// Roles whose grants the user inherits.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
    /// The user's own grants.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<Grant>,
    /// Key patterns, in the syntax of `ACL SETUSER`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Command rules, in the syntax of `ACL SETUSER`. If empty, only the grants restrict commands.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<String>,
    /// Channel patterns.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub channels: Vec<String>,
    /// Grants derived from `keys` for Redis commands, where `commands` is checked too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub over_resp: Vec<Grant>,
    /// Grants derived from `keys` and `commands` for all other requests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<Grant>,
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde requires this signature"
)]
fn is_false(flag: &bool) -> bool {
    !flag
}

impl Default for User {
    fn default() -> Self {
        Self {
            enabled: true,
            nopass: false,
            passwords: Vec::new(),
            tokens: BTreeMap::new(),
            roles: Vec::new(),
            grants: Vec::new(),
            keys: Vec::new(),
            commands: Vec::new(),
            channels: Vec::new(),
            over_resp: Vec::new(),
            elsewhere: Vec::new(),
        }
    }
}

impl User {
    /// Whether the command rules remove the whole category of a right, as `-@write` does. The user's grants and roles
    /// then give that right only to the Redis commands that later rules add.
    ///
    /// `-@admin` counts only after `-@all`. By itself it is the usual way to keep administration off the Redis port.
    pub fn is_banned_from(&self, right: Right) -> bool {
        if right == Right::Admin && self.commands.first().is_none_or(|rule| rule != "-@all") {
            return false;
        }
        let decides = |rule: &&String| match rule.split_at_checked(2) {
            Some(("+@" | "-@", category)) if category == right.name() => true,
            _ => *rule == "+@all",
        };
        let last = self.commands.iter().rfind(decides);
        last.is_some_and(|rule| rule.starts_with('-'))
    }

    /// Removes all channel patterns, and the access to all channels that comes with having every permission.
    pub fn reset_channels(&mut self) {
        self.channels = vec![NO_CHANNEL.to_owned()];
    }

    /// Whether the channels were reset, so that only patterns give access to them.
    pub fn has_reset_channels(&self) -> bool {
        self.channels.iter().any(|pattern| pattern == NO_CHANNEL)
    }

    /// The channel patterns, as they are shown.
    pub fn channel_patterns(&self) -> impl Iterator<Item = &String> {
        self.channels
            .iter()
            .filter(|pattern| *pattern != NO_CHANNEL)
    }

    /// Whether the user is enabled and has a password, a token or `nopass`.
    pub(crate) fn can_log_in(&self) -> bool {
        let has_secret = !self.passwords.is_empty() || !self.tokens.is_empty();
        self.enabled && (self.nopass || has_secret)
    }
}

/// A named set of grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Role {
    /// The grants of the role.
    pub grants: Vec<Grant>,
}

impl Serialize for Grant {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Grant {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).map_err(serde::de::Error::custom)
    }
}

/// Users and roles by name. This is also the schema of the users file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UserSet {
    /// `[user.NAME]`
    pub user: BTreeMap<String, User>,
    /// `[role.NAME]`
    pub role: BTreeMap<String, Role>,
}

impl UserSet {
    /// Whether at least one user can log in and manage users.
    pub fn has_admin(&self) -> bool {
        let global_admin = Grant::everywhere(Right::Admin);
        self.user.values().any(|user| {
            let roles = user.roles.iter().filter_map(|role| self.role.get(role));
            let role_grants = roles.flat_map(|role| &role.grants);
            let mut all = user.grants.iter().chain(&user.elsewhere).chain(role_grants);
            let may_act = user.can_log_in() && !user.is_banned_from(Right::Admin);
            may_act && all.any(|grant| *grant == global_admin)
        })
    }

    /// Validates names, hashes, token digests and role references.
    ///
    /// # Errors
    /// A message that names the user and the problem.
    pub fn check(&self) -> Result<(), String> {
        for (name, user) in &self.user {
            check_name(name).map_err(|detail| format!("user {name:?}: {detail}"))?;
            if let Some(at) = user
                .passwords
                .iter()
                .position(|stored_hash| !secret::is_hash(stored_hash))
            {
                return Err(format!(
                    "user {name:?}: passwords[{at}] is not a password hash; create one with `firn user hash`"
                ));
            }
            if let Some((label, _)) = user
                .tokens
                .iter()
                .find(|(_, stored_hash)| secret::Digest::parse(stored_hash).is_none())
            {
                return Err(format!(
                    "user {name:?}: tokens.{label} is not the SHA-256 of a token; expected 64 hexadecimal digits"
                ));
            }
            if let Some(role) = user
                .roles
                .iter()
                .find(|role| !self.role.contains_key(*role))
            {
                return Err(format!("user {name:?}: there is no role {role:?}"));
            }
        }
        Ok(())
    }
}

/// Rejects names that a protocol cannot carry, or that would be unreadable in a log.
///
/// # Errors
/// A message that states the rule.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |c: char| !c.is_control() && !c.is_whitespace() && c != ':' && c != '/';
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(is_plain) {
        return Err(
            "a name must have 1 to 128 bytes and cannot contain spaces, colons or slashes".into(),
        );
    }
    Ok(())
}

/// Encodes a record as a version byte followed by JSON.
pub fn encode(record: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    // Cannot fail: records hold only strings, booleans, lists and maps with string keys.
    let _ = serde_json::to_writer(&mut bytes, record);
    bytes
}

/// Decodes the output of [`encode`].
pub fn decode<T: for<'de> Deserialize<'de>>(bytes: &[u8]) -> Result<T, String> {
    match bytes.split_first() {
        Some((&VERSION, json)) => serde_json::from_slice(json).map_err(|error| error.to_string()),
        Some((version, _)) => Err(format!(
            "record version is {version}, but this build supports {VERSION}"
        )),
        None => Err("the record is empty".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_format_is_stable() {
        let grants = ["read:default/app:", "write:default/app:"];
        let user = User {
            tokens: [("ci".to_owned(), "00".repeat(32))].into(),
            grants: grants.iter().map(|g| Grant::parse(g).unwrap()).collect(),
            channels: vec!["news".into()],
            ..User::default()
        };
        let golden = format!(
            "\u{1}{{\"enabled\":true,\"tokens\":{{\"ci\":\"{}\"}},\"grants\":[\"read:default/app:\",\
             \"write:default/app:\"],\"channels\":[\"news\"]}}",
            "00".repeat(32)
        );
        assert_eq!(String::from_utf8(encode(&user)).unwrap(), golden);
        assert_eq!(decode::<User>(golden.as_bytes()).unwrap(), user);
        for (bad, expected) in [
            ("", "empty"),
            ("\u{2}{}", "record version is 2"),
            ("\u{1}{\"grant\":[]}", "unknown field `grant`"),
            (
                "\u{1}{\"grants\":[\"eat\"]}",
                "\"eat\" is not a valid permission",
            ),
        ] {
            let error = decode::<User>(bad.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn an_administrator_without_any_command_cannot_manage_users() {
        let has_admin = |rules: &str| {
            let user = User {
                nopass: true,
                grants: vec![Grant::everywhere(Right::Admin)],
                commands: rules.split(' ').map(str::to_owned).collect(),
                ..User::default()
            };
            let user_set = UserSet {
                user: [("ada".to_owned(), user)].into(),
                ..UserSet::default()
            };
            user_set.has_admin()
        };
        assert!(has_admin("+@all -@admin"));
        assert!(!has_admin("-@all -@admin"));
    }

    #[test]
    fn errors_in_the_users_file_are_named() {
        let user = |user: User| UserSet {
            user: [("ada".to_owned(), user)].into(),
            ..UserSet::default()
        };
        assert_eq!(user(User::default()).check(), Ok(()));
        for (wrong, expected) in [
            (
                User {
                    passwords: vec!["secret".into()],
                    ..User::default()
                },
                "passwords[0]",
            ),
            (
                User {
                    roles: vec!["boss".into()],
                    ..User::default()
                },
                "no role \"boss\"",
            ),
            (
                User {
                    tokens: [("ci".to_owned(), "x".to_owned())].into(),
                    ..User::default()
                },
                "tokens.ci",
            ),
        ] {
            let error = user(wrong).check().unwrap_err();
            assert!(error.contains(expected) && error.contains("ada"), "{error}");
        }
        assert!(check_name("a b").is_err() && check_name("a:b").is_err());
        assert!(check_name("ada@example.com").is_ok());
    }
}
