//! Text encodings of bytes: percent-encoding for paths and queries, base64 for binary data, and JSON strings written
//! directly into a buffer.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

/// The encoding of keys and values in JSON replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Enc {
    /// Text where it is valid UTF-8, else base64 under `key_b64` or `value_b64`.
    #[default]
    Auto,
    /// Always text. Invalid UTF-8 is an error.
    Utf8,
    /// Always base64.
    Base64,
}

impl Enc {
    /// Parses the `enc` query parameter.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "auto" => Self::Auto,
            "utf8" => Self::Utf8,
            "base64" => Self::Base64,
            _ => return None,
        })
    }
}

/// The UTF-8 byte order mark (BOM).
const BOM: &[u8] = b"\xef\xbb\xbf";

/// Strips a leading UTF-8 byte order mark.
pub fn without_mark(text: &[u8]) -> &[u8] {
    text.trim_prefix(BOM)
}

/// Returns the decoder of UTF-16 code units that matches the text's byte order mark, or `None` if it has no UTF-16
/// mark.
pub fn utf16_order(text: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match text {
        [0xff, 0xfe, ..] => Some(|[low, high]| u16::from(low) | u16::from(high) << 8),
        [0xfe, 0xff, ..] => Some(|[high, low]| u16::from(low) | u16::from(high) << 8),
        _ => None,
    }
}

/// Whether the text looks like UTF-16: it starts with a UTF-16 byte order mark, or one of its first two bytes is zero.
pub fn is_utf16(text: &[u8]) -> bool {
    utf16_order(text).is_some() || matches!(text, [0, 1..=255, ..] | [1..=255, 0, ..])
}

/// Decodes a text file: UTF-8 with or without a byte order mark, or UTF-16 with one.
///
/// # Errors
/// A message that describes the encoding problem and how to fix it.
pub fn decode_saved(text: &[u8]) -> Result<String, String> {
    let decoded = match text {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest),
        _ => {
            let text = without_mark(text);
            return str::from_utf8(text).map(Into::into).map_err(|error| {
                let line = text[..error.valid_up_to()]
                    .split(|&byte| byte == b'\n')
                    .count();
                format!("line {line} is not UTF-8: save it as UTF-8")
            });
        }
    };
    decoded.map_err(|_| "the text is invalid UTF-16: save it as UTF-8".into())
}

/// Decodes percent-encoding. Every byte outside a `%XX` escape is kept unchanged, including `/` and `+`.
///
/// # Errors
/// A message with the offset of the invalid escape.
pub fn percent_decode(text: &str) -> Result<Vec<u8>, String> {
    let bytes = text.as_bytes();
    if !bytes.contains(&b'%') {
        return Ok(bytes.to_vec());
    }
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        if byte != b'%' {
            out.push(byte);
            at += 1;
            continue;
        }
        let digit = |i: usize| bytes.get(i).and_then(|&b| char::from(b).to_digit(16));
        let (Some(high), Some(low)) = (digit(at + 1), digit(at + 2)) else {
            return Err(format!(
                "the % at offset {at} is not followed by two hexadecimal digits"
            ));
        };
        out.push((high << 4 | low) as u8);
        at += 3;
    }
    Ok(out)
}

/// Percent-encodes all bytes except the unreserved characters of RFC 3986 and, with `keep_slash`, `/`.
pub fn percent_encode(bytes: &[u8], keep_slash: bool) -> String {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    let mut out = String::with_capacity(bytes.len());
    for &b in bytes {
        let plain = b.is_ascii_alphanumeric() || b"-._~".contains(&b) || keep_slash && b == b'/';
        if plain {
            out.push(char::from(b));
        } else {
            out.push('%');
            out.push(char::from(HEX[usize::from(b >> 4)]));
            out.push(char::from(HEX[usize::from(b & 15)]));
        }
    }
    out
}

/// Decodes base64url, with or without padding.
///
/// # Errors
/// The text is not valid base64url.
pub fn base64url_decode(text: &str) -> Result<Vec<u8>, String> {
    let bare = text.trim_end_matches('=');
    URL_SAFE_NO_PAD
        .decode(bare)
        .map_err(|e| format!("not base64url: {e}"))
}

/// Encodes base64url without padding.
pub fn base64url_encode(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes standard padded base64, as used in JSON members that end in `_b64`.
///
/// # Errors
/// The text is not valid base64.
pub fn base64_decode(text: &str) -> Result<Vec<u8>, String> {
    STANDARD
        .decode(text)
        .map_err(|e| format!("not base64: {e}"))
}

/// Encodes standard padded base64, as used in JSON members that end in `_b64`.
pub fn base64_encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// The bytes are not valid UTF-8, and `enc=utf8` forbids base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotUtf8;

/// Appends `"name":"text"` or `"name_b64":"..."` to a JSON object.
///
/// # Errors
/// [`NotUtf8`] if `enc` requires text and the bytes are not UTF-8. `out` is then unchanged.
#[inline(always)]
pub fn push_member(out: &mut Vec<u8>, name: &str, bytes: &[u8], enc: Enc) -> Result<(), NotUtf8> {
    if !matches!(enc, Enc::Base64) && is_plain_ascii(bytes) {
        out.push(b'"');
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b"\":\"");
        out.extend_from_slice(bytes);
        out.push(b'"');
        return Ok(());
    }
    push_encoded_member(out, name, bytes, enc)
}

fn push_encoded_member(
    out: &mut Vec<u8>,
    name: &str,
    bytes: &[u8],
    enc: Enc,
) -> Result<(), NotUtf8> {
    let text = match enc {
        Enc::Base64 => None,
        Enc::Auto => std::str::from_utf8(bytes).ok(),
        Enc::Utf8 => Some(std::str::from_utf8(bytes).map_err(|_| NotUtf8)?),
    };
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    match text {
        Some(text) => {
            out.extend_from_slice(b"\":");
            push_json_string(out, text);
        }
        None => {
            out.extend_from_slice(b"_b64\":\"");
            out.extend_from_slice(STANDARD.encode(bytes).as_bytes());
            out.push(b'"');
        }
    }
    Ok(())
}

/// Whether all bytes are ASCII, and none needs an escape in JSON.
#[inline]
fn is_plain_ascii(bytes: &[u8]) -> bool {
    const BLOCK_BYTES: usize = 16;
    // Without branches, the compiler tests a whole block in a few instructions.
    let is_plain =
        |byte: &u8| (byte.cast_signed() >= b' '.cast_signed()) & (*byte != b'"') & (*byte != b'\\');
    let is_plain_block =
        |block: &[u8; BLOCK_BYTES]| block.iter().fold(true, |all, byte| all & is_plain(byte));
    match bytes.last_chunk() {
        Some(last) => bytes.as_chunks().0.iter().all(is_plain_block) && is_plain_block(last),
        None => bytes.iter().all(is_plain),
    }
}

/// The position of the next byte that a JSON string must escape. Tests eight bytes at a time.
#[inline]
fn next_escaped(bytes: &[u8], mut at: usize) -> Option<usize> {
    const ONES: u64 = u64::MAX / 0xff;
    const HIGH_BITS: u64 = ONES << 7;
    // Sets the high bit in the first byte of `word` that is below `limit`. Bits in later bytes may be set wrongly, so
    // only the lowest one counts.
    let below = |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit)) & !word;
    let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    let (words, rest) = bytes[at..].as_chunks();
    for word in words {
        let word = u64::from_le_bytes(*word);
        let found = (below(word, b' ') | equal(word, b'"') | equal(word, b'\\')) & HIGH_BITS;
        if found != 0 {
            return Some(at + (found.trailing_zeros() / u8::BITS) as usize);
        }
        at += size_of::<u64>();
    }
    let in_rest = rest
        .iter()
        .position(|byte| matches!(byte, ..b' ' | b'"' | b'\\'));
    Some(at + in_rest?)
}

/// Appends a JSON string with its quotes.
pub fn push_json_string(out: &mut Vec<u8>, text: &str) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    out.push(b'"');
    let bytes = text.as_bytes();
    let mut clean_from = 0;
    while let Some(at) = next_escaped(bytes, clean_from) {
        let byte = bytes[at];
        out.extend_from_slice(&bytes[clean_from..at]);
        clean_from = at + 1;
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            // Avoid `format!`, because a value may contain megabytes of control bytes.
            _ => {
                let (high, low) = (HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 15)]);
                out.extend_from_slice(&[b'\\', b'u', b'0', b'0', high, low]);
            }
        }
    }
    out.extend_from_slice(&bytes[clean_from..]);
    out.push(b'"');
}

/// Appends a decimal number.
pub fn push_number(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn each_character_is_escaped_at_each_position() {
        for character in '\0'..='\u{17f}' {
            for before in 0..18 {
                let text = format!("{}{character} #]{character}", "x".repeat(before));
                let mut json = Vec::new();
                push_json_string(&mut json, &text);
                assert_eq!(serde_json::from_slice::<String>(&json).unwrap(), text);
                let mut member = Vec::new();
                push_member(&mut member, "m", text.as_bytes(), Enc::Auto).unwrap();
                assert_eq!(member, [br#""m":"#, &json[..]].concat());
            }
        }
    }

    #[test]
    fn byte_order_marks_and_line_endings_are_accepted() {
        let text = "a = \"\u{e9}\u{1f600}\"\n";
        let utf16 = |order: fn(u16) -> [u8; 2]| {
            let units = std::iter::once(0xfeff).chain(text.encode_utf16());
            units.flat_map(order).collect::<Vec<u8>>()
        };
        let little_endian = utf16(|n| [n as u8, (n >> 8) as u8]);
        let big = utf16(|n| [(n >> 8) as u8, n as u8]);
        let marked = [BOM, text.as_bytes()].concat();
        for saved in [text.as_bytes(), &marked, &little_endian, &big] {
            assert_eq!(decode_saved(saved).as_deref(), Ok(text));
        }
        for (saved, part) in [
            (&b"a\nb = \"Z\xfcrich\"\n"[..], "line 2 is not UTF-8"),
            (&little_endian[2..], "line 1 is not UTF-8"),
            (&little_endian[..5], "invalid UTF-16"),
        ] {
            let error = decode_saved(saved).unwrap_err();
            assert!(error.contains(part) && error.contains("UTF-8"), "{error}");
        }
    }

    #[test]
    fn invalid_escapes_report_their_offset() {
        assert_eq!(percent_decode("a%2Fb/+%00"), Ok(b"a/b/+\0".to_vec()));
        for (text, at) in [("a%", 1), ("%4", 0), ("ab%zz", 2), ("%+1", 0), ("%%", 0)] {
            let error = percent_decode(text).unwrap_err();
            assert!(error.contains(&format!("offset {at} ")), "{text}: {error}");
        }
    }

    #[test]
    fn members_are_text_or_base64() {
        let member = |bytes: &[u8], enc| {
            let mut out = Vec::new();
            push_member(&mut out, "k", bytes, enc).map(|()| String::from_utf8(out).unwrap())
        };
        assert_eq!(
            member(b"a\"\n\x01", Enc::Auto).unwrap(),
            r#""k":"a\"\n\u0001""#
        );
        assert_eq!(member(b"\xff", Enc::Auto).unwrap(), r#""k_b64":"/w==""#);
        assert_eq!(member(b"a", Enc::Base64).unwrap(), r#""k_b64":"YQ==""#);
        assert_eq!(member(b"\xff", Enc::Utf8), Err(NotUtf8));
    }

    #[test]
    fn every_control_byte_has_its_escape() {
        let text: String = (0..0x21).map(char::from).collect();
        let mut out = Vec::new();
        push_json_string(&mut out, &text);
        let mut expected = String::from("\"");
        for byte in 0..0x20 {
            match byte {
                b'\t' => expected.push_str("\\t"),
                b'\n' => expected.push_str("\\n"),
                b'\r' => expected.push_str("\\r"),
                _ => expected.push_str(&format!("\\u{byte:04x}")),
            }
        }
        expected.push_str(" \"");
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    proptest! {
        #[test]
        fn percent_encoding_round_trips(bytes in proptest::collection::vec(any::<u8>(), 0..60),
                                       keep in any::<bool>()) {
            prop_assert_eq!(percent_decode(&percent_encode(&bytes, keep)), Ok(bytes));
        }

        #[test]
        fn json_strings_round_trip_through_serde(text in ".*", number in any::<u64>()) {
            let mut out = Vec::new();
            push_json_string(&mut out, &text);
            prop_assert_eq!(serde_json::from_slice::<String>(&out).unwrap(), text);
            out.clear();
            push_number(&mut out, number);
            prop_assert_eq!(out, number.to_string().into_bytes());
        }
    }
}
