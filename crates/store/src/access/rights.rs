//! Permissions: which operations on which keys of which namespaces.

use std::fmt;
use std::sync::Arc;

use firn_engine::key::prefix_end;

use crate::error::{Error, Result};

/// A kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}", self.name())]
pub enum Right {
    /// Reading keys: get, ranges, watches.
    Read,
    /// Writing and deleting keys.
    Write,
    /// Operations on a whole namespace or on the server: create, drop, compact, checkpoint, members, users.
    Admin,
}

impl Right {
    /// All rights.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// The name used in the text form of a grant.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

/// A right on a key prefix in one namespace, or in all namespaces.
///
/// Text form: `read` (everywhere), `write:orders` (namespace `orders`), `read:default/app:` (keys with the prefix
/// `app:`). Bytes outside printable ASCII, `%`, and `/` in a namespace name are escaped as `%XX`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    /// The permitted kind of operation.
    pub right: Right,
    /// The namespace. `None` means every namespace and the server.
    pub namespace: Option<String>,
    /// The key prefix. An empty prefix covers all keys.
    pub prefix: Vec<u8>,
}

impl Grant {
    /// A grant of `right` on the server and in every namespace.
    pub fn everywhere(right: Right) -> Self {
        let namespace = None;
        let prefix = Vec::new();
        Self {
            right,
            namespace,
            prefix,
        }
    }

    /// Parses the text form, as printed by [`fmt::Display`].
    ///
    /// # Errors
    /// A message that quotes the invalid text.
    pub fn parse(text: &str) -> std::result::Result<Self, String> {
        let (name, target) = match text.split_once(':') {
            Some((name, target)) => (name, Some(target)),
            None => (text, None),
        };
        let Some(right) = Right::ALL.into_iter().find(|right| right.name() == name) else {
            return Err(format!(
                "{text:?} is not a valid permission: expected read, write or admin, optionally followed by \
                 :NAMESPACE or :NAMESPACE/PREFIX"
            ));
        };
        let Some(target) = target else {
            return Ok(Self::everywhere(right));
        };
        let decode = |part: &str| {
            firn_api::text::percent_decode(part).map_err(|error| format!("{text:?}: {error}"))
        };
        let (namespace, prefix) = target.split_once('/').unwrap_or((target, ""));
        let namespace = String::from_utf8(decode(namespace)?)
            .map_err(|_| format!("{text:?}: the namespace name is not valid UTF-8"))?;
        let prefix = decode(prefix)?;
        if namespace.is_empty() {
            return Err(format!("{text:?}: the namespace name is missing"));
        }
        if right == Right::Admin && !prefix.is_empty() {
            return Err(format!(
                "{text:?}: admin applies to a whole namespace and cannot have a key prefix"
            ));
        }
        Ok(Self {
            right,
            namespace: Some(namespace),
            prefix,
        })
    }
}

fn escape(f: &mut fmt::Formatter<'_>, bytes: &[u8], is_name: bool) -> fmt::Result {
    for &byte in bytes {
        if byte.is_ascii_graphic() && byte != b'%' && !(is_name && byte == b'/') {
            write!(f, "{}", char::from(byte))?;
        } else {
            write!(f, "%{byte:02X}")?;
        }
    }
    Ok(())
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.right.name())?;
        let Some(namespace) = &self.namespace else {
            return Ok(());
        };
        f.write_str(":")?;
        escape(f, namespace.as_bytes(), true)?;
        if !self.prefix.is_empty() {
            f.write_str("/")?;
            escape(f, &self.prefix, false)?;
        }
        Ok(())
    }
}

/// A set of keys in one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Keys {
    All,
    /// Keys with one of these prefixes. The list is sorted, and no entry is a prefix of another.
    WithPrefixes(Vec<Vec<u8>>),
}

impl Keys {
    fn of(mut prefixes: Vec<Vec<u8>>) -> Self {
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        if prefixes.first().is_some_and(Vec::is_empty) {
            return Self::All;
        }
        Self::WithPrefixes(prefixes)
    }

    /// The prefix in this set that covers `key`, if any.
    fn covering_prefix(&self, key: &[u8]) -> Option<&[u8]> {
        let prefixes = match self {
            Self::All => return Some(&[]),
            Self::WithPrefixes(prefixes) => prefixes,
        };
        // Only the greatest prefix that is <= `key` can match, because every key between a prefix and one of its
        // extensions also has that prefix.
        let after = prefixes.partition_point(|prefix| prefix.as_slice() <= key);
        let prefix = prefixes.get(after.checked_sub(1)?)?;
        key.starts_with(prefix).then_some(prefix)
    }

    /// Whether the set contains every key in `start..end`.
    fn contains_range(&self, start: &[u8], end: Option<&[u8]>) -> bool {
        if end.is_some_and(|end| end <= start) {
            return true;
        }
        let Some(prefix) = self.covering_prefix(start) else {
            return false;
        };
        match (prefix_end(prefix), end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(last), Some(end)) => end <= last.as_slice(),
        }
    }
}

/// The permissions of a restricted caller in one namespace.
#[derive(Debug, PartialEq, Eq)]
struct Rights {
    user_name: Arc<str>,
    namespace: String,
    read: Keys,
    write: Keys,
    admin: bool,
}

/// A caller's permissions in one namespace. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope(Option<Arc<Rights>>);

impl Scope {
    /// The unrestricted scope.
    pub const EVERYTHING: Self = Self(None);

    /// Computes the scope that `grants` give in `namespace`.
    pub(super) fn of(user_name: &Arc<str>, grants: &[Grant], namespace: &str) -> Self {
        let keys_for = |right| {
            let grants = grants.iter().filter(move |grant| {
                let applies = grant.namespace.as_deref().is_none_or(|ns| ns == namespace);
                applies && grant.right == right
            });
            grants.map(|grant| grant.prefix.clone()).collect::<Vec<_>>()
        };
        let read = Keys::of(keys_for(Right::Read));
        let write = Keys::of(keys_for(Right::Write));
        let admin = !keys_for(Right::Admin).is_empty();
        if admin && read == Keys::All && write == Keys::All {
            return Self::EVERYTHING;
        }
        Self(Some(Arc::new(Rights {
            user_name: Arc::clone(user_name),
            namespace: namespace.to_owned(),
            read,
            write,
            admin,
        })))
    }

    /// Whether every key may be read and written.
    #[inline]
    pub(crate) fn has_all_keys(&self) -> bool {
        let all = |keys: &Keys| matches!(keys, Keys::All);
        let rights = self.0.as_deref();
        rights.is_none_or(|rights| all(&rights.read) && all(&rights.write))
    }

    /// The prefixes of the keys on which the caller has `right`.
    pub fn prefixes(&self, right: Right) -> Vec<Vec<u8>> {
        match self.0.as_ref().map(|rights| rights.keys(right)) {
            None | Some(Some(Keys::All)) => vec![Vec::new()],
            Some(Some(Keys::WithPrefixes(prefixes))) => prefixes.clone(),
            Some(None) => Vec::new(),
        }
    }

    /// Checks that the caller has `right` on `key`.
    ///
    /// # Errors
    /// Permission denied.
    #[inline]
    pub fn need(&self, right: Right, key: &[u8]) -> Result<()> {
        match &self.0 {
            None => Ok(()),
            Some(rights) => rights.need(right, key),
        }
    }

    /// Checks that the caller has `right` on every key in `start..end`.
    ///
    /// # Errors
    /// Permission denied.
    pub fn need_range(&self, right: Right, start: &[u8], end: Option<&[u8]>) -> Result<()> {
        match &self.0 {
            None => Ok(()),
            Some(rights)
                if rights
                    .keys(right)
                    .is_some_and(|keys| keys.contains_range(start, end)) =>
            {
                Ok(())
            }
            Some(rights) => Err(rights.refuse_range(right)),
        }
    }

    /// Checks that the caller has `admin` on the namespace.
    ///
    /// # Errors
    /// Permission denied.
    pub fn need_admin(&self) -> Result<()> {
        match &self.0 {
            Some(rights) if !rights.admin => Err(Error::denied(format!(
                "{} may not administer the namespace {:?}",
                rights.user_name, rights.namespace
            ))),
            _ => Ok(()),
        }
    }

    /// Whether the caller has no permission at all in the namespace.
    #[inline]
    pub fn is_empty(&self) -> bool {
        let no_keys = Keys::WithPrefixes(Vec::new());
        self.0.as_ref().is_some_and(|rights| {
            !rights.admin && rights.read == no_keys && rights.write == no_keys
        })
    }
}

impl Rights {
    fn keys(&self, right: Right) -> Option<&Keys> {
        match right {
            Right::Read => Some(&self.read),
            Right::Write => Some(&self.write),
            Right::Admin => self.admin.then_some(&Keys::All),
        }
    }

    fn need(&self, right: Right, key: &[u8]) -> Result<()> {
        if self
            .keys(right)
            .and_then(|keys| keys.covering_prefix(key))
            .is_some()
        {
            return Ok(());
        }
        Err(Error::denied(format!(
            "{} may not {right} this key of the namespace {:?}",
            self.user_name, self.namespace
        )))
    }

    fn refuse_range(&self, right: Right) -> Error {
        let hint = match self.keys(right) {
            Some(Keys::WithPrefixes(prefixes)) if !prefixes.is_empty() => {
                let shown = prefixes
                    .iter()
                    .take(3)
                    .map(|p| format!("\"{}\"", p.escape_ascii()));
                let shown: Vec<_> = shown.collect();
                format!(", only keys that begin with {}", shown.join(" or "))
            }
            _ => String::new(),
        };
        Error::denied(format!(
            "{} may not {right} all keys of this range of the namespace {:?}{hint}",
            self.user_name, self.namespace
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(grants: &[&str], namespace: &str) -> Scope {
        let grants: Vec<_> = grants.iter().map(|g| Grant::parse(g).unwrap()).collect();
        Scope::of(&"ada".into(), &grants, namespace)
    }

    #[test]
    fn permissions_round_trip_as_text() {
        for text in [
            "read",
            "write:orders",
            "admin:a%2Fb",
            "read:default/app:",
            "write:x/%00%25/y",
        ] {
            assert_eq!(Grant::parse(text).unwrap().to_string(), text);
        }
        for bad in [
            "",
            "reed",
            "read:",
            "read:/x",
            "admin:a/b",
            "read:%zz",
            "read:%ff",
        ] {
            let error = Grant::parse(bad).unwrap_err();
            assert!(error.contains(bad), "{error}");
        }
    }

    #[test]
    fn keys_are_allowed_by_prefix() {
        let scope = scope(&["read:a/x", "read:a/xy", "read:a/q:", "write:a/x1"], "a");
        for (key, may_read, may_write) in [
            ("x", true, false),
            ("x1", true, true),
            ("xz", true, false),
            ("q:", true, false),
            ("q", false, false),
            ("w", false, false),
            ("y", false, false),
            ("", false, false),
        ] {
            assert_eq!(
                scope.need(Right::Read, key.as_bytes()).is_ok(),
                may_read,
                "{key}"
            );
            assert_eq!(
                scope.need(Right::Write, key.as_bytes()).is_ok(),
                may_write,
                "{key}"
            );
        }
        assert!(scope.need_admin().is_err());
    }

    #[test]
    fn a_range_must_be_allowed_entirely() {
        let some = scope(&["read:a/x"], "a");
        let allows = |scope: &Scope, start: &str, end: Option<&str>| {
            let end = end.map(str::as_bytes);
            scope.need_range(Right::Read, start.as_bytes(), end).is_ok()
        };
        assert!(allows(&some, "x", Some("y")) && allows(&some, "x1", Some("x2")));
        assert!(allows(&some, "z", Some("b")), "the range is empty");
        assert!(!allows(&some, "x", Some("y\0")) && !allows(&some, "x", None));
        assert!(!allows(&some, "w", Some("y")) && !allows(&some, "", None));
        let all = scope(&["read:a"], "a");
        assert!(allows(&all, "", None));
        // The prefix 0xff has no upper bound.
        let last = scope(&["read:a/%FF"], "a");
        assert!(last.need_range(Right::Read, b"\xff", None).is_ok());
    }

    #[test]
    fn a_namespace_has_its_own_permissions() {
        assert_eq!(scope(&["read", "write", "admin"], "a"), Scope::EVERYTHING);
        assert_eq!(
            scope(&["read", "write:a", "admin:a"], "a"),
            Scope::EVERYTHING
        );
        assert!(
            scope(&["read", "write:a"], "b")
                .need(Right::Write, b"k")
                .is_err()
        );
        assert!(scope(&["read:a"], "b").is_empty() && !scope(&["read:a"], "a").is_empty());
    }
}
