//! The identity and permissions of the client that sent a request.

use std::sync::Arc;

use firn_io::codec::{Reader, put_bytes, put_u8, put_varint_u64};
use parking_lot::RwLock;

use crate::access::rights::{Grant, Right, Scope};
use crate::access::user::User;
use crate::error::{Error, Result};

/// Maximum number of cached scopes per caller. Without a limit, requests for nonexistent namespaces could exhaust
/// memory.
const MAX_CACHED_SCOPES: usize = 64;

/// Caller name of cluster nodes. It is not a valid user name.
const NODE: &str = "node:";

/// The first byte of an encoded caller.
const UNRESTRICTED_TAG: u8 = 0;
const USER_TAG: u8 = 1;
/// A user whose list of channels holds its stamp instead. Release 0.1.5 reads it like [`USER_TAG`].
const STAMPED_USER_TAG: u8 = 2;

/// Identifies one state of the stored users. It is the same on all nodes and shards that have that state.
pub type UsersStamp = u64;

/// A client's identity and permissions. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Caller({:?})", self.name())]
pub struct Caller(Option<Arc<Identity>>, Option<Login>);

/// Binds a caller to the credential that it presented.
#[derive(Clone, Copy, Debug)]
pub struct Login {
    /// Identifies the credential in this process. A credential that is removed and added again gets a new number.
    pub(crate) credential: u64,
    /// Generation of the user directory at the time when the caller's permissions were read from it.
    pub(crate) generation: u64,
}

struct Identity {
    name: Arc<str>,
    user: Arc<User>,
    grants: Vec<Grant>,
    has_all_rights: bool,
    is_admin: bool,
    users_stamp: Option<UsersStamp>,
    scopes: RwLock<Vec<(Box<str>, Scope)>>,
}

impl Caller {
    /// The caller when access control is off. It has every permission.
    pub const UNRESTRICTED: Self = Self(None, None);

    /// An unauthenticated caller. It has no permissions.
    pub fn unauthenticated() -> Self {
        let enabled = false;
        let user = User {
            enabled,
            ..User::default()
        };
        Self::of("", Arc::new(user), Vec::new())
    }

    /// A user with the given grants, which must include those of its roles.
    pub fn of(name: &str, user: Arc<User>, grants: Vec<Grant>) -> Self {
        Self::stamped(name, user, grants, None)
    }

    /// Like [`Caller::of`], with the stamp of the stored users from which it was read.
    pub(crate) fn stamped(
        name: &str,
        user: Arc<User>,
        grants: Vec<Grant>,
        users_stamp: Option<UsersStamp>,
    ) -> Self {
        let all = Right::ALL.map(Grant::everywhere);
        let has_all_rights = all.iter().all(|grant| grants.contains(grant));
        let identity = Identity {
            is_admin: grants.contains(&Grant::everywhere(Right::Admin)),
            name: name.into(),
            user,
            grants,
            has_all_rights,
            users_stamp,
            scopes: RwLock::default(),
        };
        Self(Some(Arc::new(identity)), None)
    }

    /// Returns a copy of this caller that is bound to a credential.
    pub(crate) fn with_login(&self, login: Login) -> Self {
        Self(self.0.clone(), Some(login))
    }

    /// The caller's credential binding. `None` unless the caller is a user from the store or from the users file.
    #[inline]
    pub fn login(&self) -> Option<Login> {
        self.1
    }

    /// The state of the users from which this caller was read. `None` unless it is a stored user.
    #[inline]
    pub fn users_stamp(&self) -> Option<UsersStamp> {
        self.0.as_ref()?.users_stamp
    }

    /// Whether the client still has to authenticate.
    #[inline]
    pub fn is_unauthenticated(&self) -> bool {
        self.user().is_some_and(|user| !user.enabled)
    }

    /// The user name, or `default` when access control is off, as in Redis.
    #[inline]
    pub fn name(&self) -> &str {
        self.0.as_ref().map_or("default", |identity| &identity.name)
    }

    /// Another node of the cluster, or a node that asks to join.
    #[inline]
    pub fn node() -> Self {
        Self::of(NODE, Arc::default(), Vec::new())
    }

    /// Whether the caller is a node; see [`Caller::node`].
    #[inline]
    pub fn is_node(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|identity| &*identity.name == NODE)
    }

    /// Encodes the name, grants, command rules and channel patterns for another node, which trusts this node.
    pub fn encode_with_rules(&self, out: &mut Vec<u8>) {
        let Some(identity) = &self.0 else {
            return put_u8(out, UNRESTRICTED_TAG);
        };
        put_u8(out, USER_TAG);
        identity.encode(out);
        put_texts(out, &identity.user.commands);
        put_texts(out, &identity.user.channels);
    }

    /// Like [`Caller::encode_with_rules`], for a blocking command. That uses no channels, so the stamp takes their
    /// place. A new field would make release 0.1.5 refuse the request.
    pub fn encode_with_stamp(&self, out: &mut Vec<u8>) {
        let (Some(identity), Some(stamp)) = (&self.0, self.users_stamp()) else {
            return self.encode_with_rules(out);
        };
        put_u8(out, STAMPED_USER_TAG);
        identity.encode(out);
        put_texts(out, &identity.user.commands);
        put_texts(out, &[stamp.to_string()]);
    }

    /// Reads what [`Caller::encode_with_rules`] or [`Caller::encode_with_stamp`] wrote.
    pub fn decode(r: &mut Reader<'_>) -> Option<Self> {
        let tag = r.u8()?;
        if tag == UNRESTRICTED_TAG {
            return Some(Self::UNRESTRICTED);
        }
        let name = std::str::from_utf8(r.bytes()?).ok()?;
        let grants = (0..r.varint_u64()?).map(|_| {
            let text = std::str::from_utf8(r.bytes()?).ok()?;
            Grant::parse(text).ok()
        });
        let grants = grants.collect::<Option<_>>()?;
        let mut user = User::default();
        for rules in [&mut user.commands, &mut user.channels] {
            for _ in 0..r.varint_u64()? {
                rules.push(std::str::from_utf8(r.bytes()?).ok()?.to_owned());
            }
        }
        let mut stamp = None;
        if tag == STAMPED_USER_TAG {
            stamp = Some(user.channels.pop()?.parse().ok()?);
        }
        Some(Self::stamped(name, Arc::new(user), grants, stamp))
    }

    /// The user's record, or `None` when access control is off.
    #[inline]
    pub fn user(&self) -> Option<&User> {
        self.0.as_ref().map(|identity| &*identity.user)
    }

    /// Whether the caller may use every channel without a pattern.
    #[inline]
    pub fn has_all_channels(&self) -> bool {
        self.is_unrestricted() && !self.user().is_some_and(User::has_reset_channels)
    }

    /// Whether this caller has every grant of `other`, and the same command rules.
    pub fn covers(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (None, _) => true,
            (Some(this), None) => this.has_all_rights && this.user.commands.is_empty(),
            (Some(this), Some(other)) => {
                let has = |grant| this.has_all_rights || this.grants.contains(grant);
                this.user.commands == other.user.commands && other.grants.iter().all(has)
            }
        }
    }

    /// Whether the caller has every permission in every namespace.
    #[inline]
    pub fn is_unrestricted(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|identity| identity.has_all_rights)
    }

    /// Whether the caller has this right on any key.
    #[inline]
    pub fn has_anywhere(&self, right: Right) -> bool {
        let has =
            |identity: &Arc<Identity>| identity.grants.iter().any(|grant| grant.right == right);
        self.0.as_ref().is_none_or(has)
    }

    /// Whether the caller has the permission `admin` everywhere.
    #[inline]
    pub fn is_admin(&self) -> bool {
        self.0.as_ref().is_none_or(|identity| identity.is_admin)
    }

    /// The caller's permissions in a namespace.
    #[inline]
    pub fn scope(&self, namespace: &str) -> Scope {
        match &self.0 {
            None => Scope::EVERYTHING,
            Some(identity) => identity.scope(namespace),
        }
    }

    /// Checks that the caller has `right` on the server and in every namespace.
    ///
    /// # Errors
    /// Permission denied.
    pub fn require_global(&self, right: Right) -> Result<()> {
        let Some(identity) = &self.0 else {
            return Ok(());
        };
        if identity.has_all_rights || identity.grants.contains(&Grant::everywhere(right)) {
            return Ok(());
        }
        let action = match right {
            Right::Admin => "administer the server".to_owned(),
            right => format!("{right} in every namespace"),
        };
        Err(Error::denied(format!("{} may not {action}", identity.name)))
    }
}

fn put_texts(out: &mut Vec<u8>, texts: &[String]) {
    put_varint_u64(out, texts.len() as u64);
    for text in texts {
        put_bytes(out, text.as_bytes());
    }
}

impl Identity {
    fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.name.as_bytes());
        put_varint_u64(out, self.grants.len() as u64);
        for grant in &self.grants {
            put_bytes(out, grant.to_string().as_bytes());
        }
    }

    fn scope(&self, namespace: &str) -> Scope {
        if self.has_all_rights {
            return Scope::EVERYTHING;
        }
        let of = |scopes: &[(Box<str>, Scope)]| {
            let found = scopes.iter().find(|(name, _)| **name == *namespace);
            found.map(|(_, scope)| scope.clone())
        };
        if let Some(scope) = of(&self.scopes.read()) {
            return scope;
        }
        let scope = Scope::of(&self.name, &self.grants, namespace);
        let mut scopes = self.scopes.write();
        if scopes.len() < MAX_CACHED_SCOPES && of(&scopes).is_none() {
            scopes.push((namespace.into(), scope.clone()));
        }
        scope
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_is_encoded_in_the_place_of_the_channels() {
        let user = User {
            commands: vec!["+blpop".into()],
            channels: vec!["news".into()],
            ..User::default()
        };
        let grants = vec![Grant::everywhere(Right::Read)];
        let caller = Caller::stamped("ada", Arc::new(user), grants, Some(42));
        let mut bytes = Vec::new();
        caller.encode_with_stamp(&mut bytes);
        assert_eq!(bytes, b"\x02\x03ada\x01\x04read\x01\x06+blpop\x01\x0242");
        let decoded = Caller::decode(&mut Reader::new(&bytes)).unwrap();
        assert_eq!(decoded.users_stamp(), Some(42));
        assert!(decoded.covers(&caller) && decoded.user().unwrap().channels.is_empty());
    }

    #[test]
    fn a_caller_has_the_granted_permissions() {
        let grants = ["read", "write:a/x", "admin:a"];
        let grants = grants.iter().map(|text| Grant::parse(text).unwrap());
        let caller = Caller::of("ada", Arc::default(), grants.collect());
        assert!(caller.require_global(Right::Read).is_ok());
        assert!(caller.require_global(Right::Write).is_err());
        let refused = caller.require_global(Right::Admin).unwrap_err();
        assert!(refused.detail.contains("ada may not"), "{refused}");
        // The second iteration uses the cached scopes.
        for _ in 0..2 {
            assert!(caller.scope("a").need(Right::Write, b"xy").is_ok());
            assert!(caller.scope("b").need(Right::Write, b"xy").is_err());
            assert!(caller.scope("a").need_admin().is_ok());
        }
        for n in 0..1_000 {
            caller.scope(&n.to_string());
        }
        assert!(caller.0.unwrap().scopes.read().len() <= MAX_CACHED_SCOPES);
        assert_eq!(Caller::UNRESTRICTED.scope("a"), Scope::EVERYTHING);
    }
}
