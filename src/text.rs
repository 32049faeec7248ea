//! Human-readable forms of bytes and numbers. The JSON forms are in `firn_api`.

use firn_api::text::{base64_decode, base64url_decode};
use firn_client::tuple::{Element, unpack};
use firn_import::text::hex_decode;
pub(crate) use firn_import::text::{count, escape, json_error};

use crate::exit::{Failure, Result};
use crate::tuple_text;

/// The byte that follows a zero within an element of a tuple. No element begins with it.
const TUPLE_ESCAPE: u8 = 0xff;

/// Encodings of keys on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum KeyEncoding {
    /// The bytes of the argument
    Text,
    /// Two hexadecimal digits per byte
    Hex,
    /// Base64, standard or URL-safe
    Base64,
    /// As `firn scan` prints keys, such as a\x00b
    Escaped,
    /// As `firn scan --tuples` prints keys, such as ("order", 9)
    Tuple,
}

impl KeyEncoding {
    /// Decodes a command-line argument.
    pub(crate) fn decode(self, argument: &[u8]) -> Result<Vec<u8>> {
        self.parse(argument).map_err(Failure::usage)
    }

    /// Like [`Self::decode`], for a caller that adds to the message.
    pub(crate) fn parse(self, argument: &[u8]) -> std::result::Result<Vec<u8>, String> {
        let invalid =
            |detail: &str| format!("{} is not {detail}", String::from_utf8_lossy(argument));
        match self {
            Self::Text => Ok(argument.to_vec()),
            Self::Hex => {
                if !argument.len().is_multiple_of(2) {
                    return Err(invalid("an even number of hexadecimal digits"));
                }
                hex_decode(argument).ok_or_else(|| invalid("hexadecimal"))
            }
            Self::Base64 => std::str::from_utf8(argument)
                .ok()
                .and_then(|text| base64_decode(text).or_else(|_| base64url_decode(text)).ok())
                .ok_or_else(|| invalid("base64")),
            Self::Tuple if argument.starts_with(b"(") => tuple_text::parse(argument)
                .ok_or_else(|| invalid(r#"a tuple such as ("order", 9)"#)),
            Self::Escaped | Self::Tuple => Ok(firn_import::text::unescape(argument)?),
        }
    }

    /// If `argument` is a tuple with the bytes `prefix`, returns the end of the keys that it selects as a prefix.
    ///
    /// As in the clients, `("a",)` does not select `("a\0b",)`, and the empty tuple is an empty prefix.
    pub(crate) fn tuple_prefix_end(self, argument: &[u8], prefix: &[u8]) -> Option<Vec<u8>> {
        if self != Self::Tuple || !argument.starts_with(b"(") || prefix.is_empty() {
            return None;
        }
        Some([prefix, &[TUPLE_ESCAPE]].concat())
    }
}

/// The inverse of [`escape`].
pub(crate) fn unescape(argument: &[u8]) -> Result<Vec<u8>> {
    firn_import::text::unescape(argument).map_err(Failure::usage)
}

/// Shows a key that is a tuple by its elements, and any other like [`escape`]. [`KeyEncoding::Tuple`] reads the result.
///
/// Nothing marks a key as a tuple, and some text is also a valid one: `&` is `(false,)`. So visible text stays text.
pub(crate) fn readable_key(key: &[u8]) -> String {
    let is_invisible =
        |character: char| character.is_control() && !matches!(character, '\n' | '\t');
    let is_text = str::from_utf8(key).is_ok_and(|text| !text.contains(is_invisible));
    if !is_text && let Ok(elements) = unpack(key) {
        let tuple = Element::Nested(elements).to_string();
        // The elements do not always tell the bytes. For example, a float may have 32 bits.
        if tuple_text::parse(tuple.as_bytes()).as_deref() == Some(key) {
            return tuple;
        }
    }
    let escaped = escape(key);
    match escaped.strip_prefix('(') {
        Some(rest) => format!("\\x28{rest}"),
        None => escaped,
    }
}

/// If an argument looks like a printed key, returns the name of the encoding that reads it, and that key.
pub(crate) fn as_printed_key(argument: &[u8]) -> Option<(&'static str, Vec<u8>)> {
    if let Some(key) = tuple_text::parse(argument) {
        return Some(("tuple", key));
    }
    let has_hex_escape = argument.array_windows().any(|pair| pair == b"\\x");
    let key = unescape(argument)
        .ok()
        .filter(|key| has_hex_escape && escape(key).as_bytes() == argument)?;
    Some(("escaped", key))
}

/// Formats a byte count, such as `1.5 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 {
        format!("{bytes} B")
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_round_trip() {
        let all: Vec<u8> = (0..=255).collect();
        for bytes in [
            &b""[..],
            b"plain",
            b"a\tb\nc\\",
            "gr\u{fc}n \u{85}".as_bytes(),
            &all,
        ] {
            let line = escape(bytes);
            assert!(!line.chars().any(char::is_control), "{line:?}");
            assert_eq!(unescape(line.as_bytes()).unwrap(), bytes);
        }
        assert!(unescape(b"\\x1").is_err());
        assert!(unescape(b"\\q").is_err());
        assert!(unescape(b"\\").is_err());
    }

    #[test]
    fn keys_decode() {
        assert_eq!(KeyEncoding::Hex.decode(b"00fF").unwrap(), [0, 255]);
        assert!(KeyEncoding::Hex.decode(b"0").is_err());
        assert!(KeyEncoding::Hex.decode(b"0g").is_err());
        assert_eq!(KeyEncoding::Base64.decode(b"AP8=").unwrap(), [0, 255]);
        assert_eq!(KeyEncoding::Base64.decode(b"_w").unwrap(), [255]);
        assert!(KeyEncoding::Base64.decode(b"!").is_err());
    }

    #[test]
    fn a_printed_key_is_read_as_that_key() {
        let float_of_32_bits = b"\x02a\0\x20\xbf\xc0\0\0";
        for key in [
            &b"plain"[..],
            b"a\\b",
            b"\xfe",
            b"\x02a\0\x15\x09",
            b"(\"a\",)",
            b"(",
            float_of_32_bits,
        ] {
            let decode =
                |encoding: KeyEncoding, text: String| encoding.decode(text.as_bytes()).unwrap();
            assert_eq!(decode(KeyEncoding::Escaped, escape(key)), key);
            assert_eq!(decode(KeyEncoding::Tuple, readable_key(key)), key);
        }
    }

    #[test]
    fn human_readable_numbers() {
        assert_eq!(count(0), "0");
        assert_eq!(count(999), "999");
        assert_eq!(count(1_234_567), "1,234,567");
        assert_eq!(size(1023), "1023 B");
        assert_eq!(size(1536), "1.5 KiB");
    }
}
