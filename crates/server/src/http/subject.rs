//! Which keys a request concerns, for the slow log. A request notes little, and only a slow one is put into words.

use firn_service::range::Range;
use firn_service::redis::table::COMMANDS;
use firn_service::traffic::slow_log::MAX_WORD_BYTES;
use http::Uri;

use crate::http::query::{Params, key_of};
use crate::http::route::Target;

/// The parameters that state a range.
const BOUNDS: [&str; 5] = ["start", "end", "include_end", "prefix", "key_enc"];

/// The keys of a request, each cut to the length that the slow log shows.
#[derive(Debug, Default)]
pub(crate) enum Keys {
    #[default]
    None,
    /// The path has the key, or the query has the bounds.
    InUri,
    /// The first key, and the number of keys or operations.
    Listed(Vec<u8>, usize),
    Range(Box<Range>),
    /// The name of a Redis command. A data command also has its first argument, which for `AUTH` would be a secret.
    Command(Vec<Vec<u8>>),
}

fn cut(key: &[u8]) -> Vec<u8> {
    key[..key.len().min(MAX_WORD_BYTES)].to_vec()
}

impl Keys {
    pub(crate) fn listed(first: Option<&[u8]>, count: usize) -> Self {
        first.map_or(Self::None, |first| Self::Listed(cut(first), count))
    }

    pub(crate) fn of_range(range: &Range) -> Self {
        Self::Range(Box::new(Range {
            start: range.start.as_deref().map(cut),
            end: range.end.as_deref().map(cut),
        }))
    }

    pub(crate) fn of_command(words: &[impl AsRef<[u8]>]) -> Self {
        let row = words.first().and_then(|name| COMMANDS.find(name.as_ref()));
        let shown = words.iter().take(1 + usize::from(row.is_some()));
        Self::Command(shown.map(|word| cut(word.as_ref())).collect())
    }

    fn of_uri(uri: &Uri) -> Option<Self> {
        let query = uri.query().unwrap_or_default();
        match Target::parse(uri.path())? {
            Target::Key { key, .. } => {
                let is_base64 = query.split('&').any(|pair| pair == "key_enc=base64url");
                Some(Self::listed(Some(&key_of(key, is_base64).ok()?), 1))
            }
            Target::Range { .. } => {
                let is_bound = |pair: &&str| {
                    BOUNDS
                        .iter()
                        .any(|name| pair.split('=').next() == Some(name))
                };
                let bounds = query
                    .split('&')
                    .filter(is_bound)
                    .collect::<Vec<_>>()
                    .join("&");
                let params = Params::parse(Some(&bounds), &BOUNDS).ok()?;
                Some(Self::of_range(&params.range().ok()?))
            }
            _ => None,
        }
    }

    /// The words for the slow log.
    pub(crate) fn into_words(self, uri: &Uri) -> Vec<Vec<u8>> {
        let named = |name: &str, key: Vec<u8>| [name.as_bytes(), b"=", &key].concat();
        match self {
            Self::None => Vec::new(),
            Self::InUri => match Self::of_uri(uri) {
                Some(keys) => keys.into_words(uri),
                None => vec![named("path", cut(uri.path().as_bytes()))],
            },
            Self::Listed(key, 1) => vec![named("key", key)],
            Self::Listed(key, count) => vec![named("key", key), format!("count={count}").into()],
            Self::Range(range) => {
                let start = range.start.map(|key| named("start", key));
                let end = range.end.map(|key| named("end", key));
                start.into_iter().chain(end).collect()
            }
            Self::Command(words) => words,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(uri: &'static str) -> String {
        let words = Keys::InUri.into_words(&Uri::from_static(uri));
        String::from_utf8(words.join(&b' ')).unwrap()
    }

    #[test]
    fn keys_and_bounds_are_decoded() {
        assert_eq!(words("/v1/keys/a%20b?ttl=5"), "key=a b");
        assert_eq!(words("/v1/ns/x/keys/YWI?key_enc=base64url"), "key=ab");
        assert_eq!(words("/v1/range?prefix=a/&limit=5"), "start=a/ end=a0");
        assert_eq!(
            words("/v1/range?start=YQ&key_enc=base64url&idempotency_key=k"),
            "start=a"
        );
        assert_eq!(words("/kv/a"), "path=/kv/a");
    }

    #[test]
    fn a_password_is_not_shown() {
        let shown = |command: &[&str]| Keys::of_command(command).into_words(&Uri::default());
        assert_eq!(shown(&["SET", "k", "v"]).concat(), b"SETk");
        assert_eq!(shown(&["AUTH", "secret"]).concat(), b"AUTH");
    }
}
