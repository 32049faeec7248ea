//! Settings of HTTP listeners: dialect, namespace and address.

use std::fmt;
use std::time::Duration;

use firn_engine::DEFAULT_NAMESPACE;

/// An HTTP dialect that imitates an older store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// `kv-json`
    KvJson,
    /// `put-read`
    PutRead,
    /// `v1-raw`
    V1Raw,
    /// `query`
    Query,
    /// `kv-verbs`
    KvVerbs,
    /// `auto`
    Auto,
}

impl Dialect {
    /// Every dialect with its name and alias.
    pub const ALL: &'static [(Self, &'static str, &'static str)] = &[
        (Self::KvJson, "kv-json", "000"),
        (Self::PutRead, "put-read", "001"),
        (Self::V1Raw, "v1-raw", "002"),
        (Self::Query, "query", "003"),
        (Self::KvVerbs, "kv-verbs", "004"),
        (Self::Auto, "auto", "auto"),
    ];

    /// Looks up a dialect by name or alias.
    pub fn parse(text: &str) -> Option<Self> {
        let mut all = Self::ALL.iter();
        all.find(|(_, name, alias)| text == *name || text == *alias)
            .map(|row| row.0)
    }

    /// Returns the dialect's name.
    pub fn name(self) -> &'static str {
        let mut all = Self::ALL.iter();
        all.find(|row| row.0 == self).map_or("", |row| row.1)
    }
}

/// The API that a listener serves, and its namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerApi {
    /// `None` for the native API, which takes the namespace from the path.
    pub dialect: Option<Dialect>,
    /// The dialect's namespace. It is created if it does not exist.
    pub namespace: String,
}

impl Default for ListenerApi {
    fn default() -> Self {
        let namespace = DEFAULT_NAMESPACE.into();
        Self {
            dialect: None,
            namespace,
        }
    }
}

impl ListenerApi {
    /// Parses `NAME` or `NAME/NAMESPACE`.
    ///
    /// # Errors
    /// The dialect is unknown, or the namespace is empty or not allowed.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (name, namespace) = match text.split_once('/') {
            Some((name, namespace)) => (name, namespace),
            None => (text, DEFAULT_NAMESPACE),
        };
        let dialect = match Dialect::parse(name) {
            None if name == "native" => None,
            None => {
                let rows = Dialect::ALL.iter();
                let known: Vec<_> = rows.map(|(_, name, _)| *name).collect();
                let known = known.join(", ");
                return Err(format!(
                    "unknown dialect {name:?}; expected one of: native, {known}"
                ));
            }
            known => known,
        };
        if namespace.is_empty() || dialect.is_none() && namespace != DEFAULT_NAMESPACE {
            return Err(format!(
                "{text:?}: only a dialect has a namespace, and the namespace cannot be empty"
            ));
        }
        Ok(Self {
            dialect,
            namespace: namespace.into(),
        })
    }
}

impl fmt::Display for ListenerApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.dialect.map_or("native", Dialect::name))?;
        match self.namespace.as_str() {
            DEFAULT_NAMESPACE => Ok(()),
            namespace => write!(f, "/{namespace}"),
        }
    }
}

/// An additional HTTP listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// The API that the listener serves.
    pub api: ListenerApi,
    /// Host and port.
    pub address: String,
}

/// Configurable limits of the dialects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialectLimits {
    /// `kv-json`: requests per connection and window; 0 means no limit.
    pub rate_requests: u64,
    /// `kv-json`: length of the rate limit window.
    pub rate_window: Duration,
    /// `v1-raw`: maximum key size in bytes.
    pub key_bytes: u64,
    /// `v1-raw`: maximum value size in bytes.
    pub value_bytes: u64,
}

impl Default for DialectLimits {
    fn default() -> Self {
        Self {
            rate_requests: 10,
            rate_window: Duration::from_secs(5),
            key_bytes: 1_024,
            value_bytes: 1_024,
        }
    }
}
