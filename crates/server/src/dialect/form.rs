//! Decodes paths and queries as the imitated stores did. They all ignore unknown parameters, but differ in how they
//! treat invalid percent escapes.

use std::borrow::Cow;

use firn_api::text::percent_decode;
use percent_encoding::percent_decode_str;

/// How to treat a `%` that is not followed by two hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadEscape {
    /// Keep the `%` literally.
    Keep,
    /// Drop the parameter.
    Drop,
}

/// Decodes percent escapes, and `+` as a space if `plus` is set. Returns `None` on an invalid escape.
pub(crate) fn decode(raw: &str, plus: bool) -> Option<Vec<u8>> {
    percent_decode(&with_spaces(raw, plus)).ok()
}

/// Like [`decode`], but keeps invalid escapes literally.
pub(crate) fn decode_lenient(raw: &str, plus: bool) -> Vec<u8> {
    percent_decode_str(&with_spaces(raw, plus)).collect()
}

/// Replaces each `+` with a space if `plus` is set.
fn with_spaces(raw: &str, plus: bool) -> Cow<'_, str> {
    if plus && raw.contains('+') {
        return raw.replace('+', " ").into();
    }
    raw.into()
}

/// The parameters of a query or of a form.
#[derive(Debug, Default)]
pub(crate) struct Params {
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Params {
    /// Parses a raw query. [`BadEscape::Drop`] also drops pairs that contain a `;`.
    pub(crate) fn parse(raw: &str, bad: BadEscape) -> Self {
        let mut pairs = Vec::new();
        for pair in raw.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if bad == BadEscape::Keep {
                pairs.push((decode_lenient(name, true), decode_lenient(value, true)));
            } else if !pair.contains(';')
                && let (Some(name), Some(value)) = (decode(name, true), decode(value, true))
            {
                pairs.push((name, value));
            }
        }
        Self { pairs }
    }

    /// Returns the first value of the parameter `name`.
    pub(crate) fn get(&self, name: &str) -> Option<&[u8]> {
        let mut found = self.pairs.iter().filter(|(n, _)| n == name.as_bytes());
        found.next().map(|(_, value)| value.as_slice())
    }

    /// Returns all values of `name`, matched case-insensitively and joined with commas.
    pub(crate) fn joined(&self, name: &str) -> Option<Vec<u8>> {
        let mut found = self
            .pairs
            .iter()
            .filter(|(n, _)| n.eq_ignore_ascii_case(name.as_bytes()))
            .map(|(_, value)| value.as_slice())
            .peekable();
        found.peek()?;
        Some(found.collect::<Vec<_>>().join(&b','))
    }

    /// Returns the number of values of `name`.
    pub(crate) fn count(&self, name: &str) -> usize {
        self.pairs
            .iter()
            .filter(|(n, _)| n == name.as_bytes())
            .count()
    }
}

/// Converts decoded bytes to a string, replacing invalid UTF-8.
pub(crate) fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parameters_are_decoded() {
        let params = Params::parse("a=b+c%2B&a=2&x&=y&e=%GG&s=1;t=2", BadEscape::Drop);
        assert_eq!(params.get("a"), Some(&b"b c+"[..]));
        assert_eq!(params.joined("A"), Some(b"b c+,2".to_vec()));
        assert_eq!(params.get("x"), Some(&b""[..]));
        assert_eq!(params.get("e"), None);
        assert_eq!(params.get("s"), None);
        let params = Params::parse("e=%GG%4&s=1;t=2", BadEscape::Keep);
        assert_eq!(params.get("e"), Some(&b"%GG%4"[..]));
        assert_eq!(params.get("s"), Some(&b"1;t=2"[..]));
        assert_eq!(decode("%C3%a9+", false), Some("\u{e9}+".into()));
    }

    proptest! {
        #[test]
        fn encoding_round_trips(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let text = firn_api::text::percent_encode(&bytes, false);
            prop_assert_eq!(decode(&text, true), Some(bytes.clone()));
            prop_assert_eq!(decode_lenient(&text, true), bytes);
        }

        #[test]
        fn arbitrary_queries_parse_without_panic(text in any::<String>()) {
            Params::parse(&text, BadEscape::Keep);
            Params::parse(&text, BadEscape::Drop);
        }
    }
}
