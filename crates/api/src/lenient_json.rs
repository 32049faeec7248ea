//! A lenient pull parser for JSON, used by the dialects that emulate other key/value servers. Its memory use is bounded
//! by the size of the body, however deeply the body nests or repeats values.
//!
//! A JSON library does not fit: clients of those servers send invalid UTF-8, lone surrogates, trailing text and field
//! names in any case, and each server handled them differently. [`Utf8`] selects the string handling. The caller
//! decides how to treat field names and trailing text.

/// How to handle invalid UTF-8 and lone surrogates in strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Utf8 {
    /// Replace each invalid byte with U+FFFD.
    EachByte,
    /// Replace each maximal invalid sequence with one U+FFFD, as browsers do.
    Longest,
    /// Return an error.
    Refuse,
}

/// A JSON syntax error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// Byte offset of the error.
    pub at: usize,
    /// Description of the error.
    pub what: &'static str,
}

impl std::fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at offset {}", self.what, self.at)
    }
}

type Result<T> = std::result::Result<T, SyntaxError>;

/// Maximum nesting depth of objects and arrays.
const MAX_DEPTH: u32 = 200;

/// The type of a JSON value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `null`
    Null,
    /// `true` or `false`
    Bool,
    /// A number
    Number,
    /// A string
    String,
    /// `[...]`
    Array,
    /// `{...}`
    Object,
}

/// A pull parser at a position in a JSON text.
#[derive(Debug)]
pub struct Json<'a> {
    bytes: &'a [u8],
    at: usize,
    depth: u32,
    utf8: Utf8,
}

impl<'a> Json<'a> {
    /// Creates a parser at the start of `bytes`, skipping a UTF-8 byte order mark.
    pub fn new(bytes: &'a [u8], utf8: Utf8) -> Self {
        Self {
            bytes,
            at: bytes.len() - crate::text::without_mark(bytes).len(),
            depth: 0,
            utf8,
        }
    }

    fn error<T>(&self, what: &'static str) -> Result<T> {
        Err(SyntaxError { at: self.at, what })
    }

    fn byte(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    fn skip_whitespace(&mut self) {
        while matches!(self.byte(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
    }

    fn eat(&mut self, byte: u8) -> bool {
        let found = self.byte() == Some(byte);
        self.at += usize::from(found);
        found
    }

    /// Returns the type of the next value, based on its first byte, without consuming the value.
    ///
    /// # Errors
    /// No JSON value starts here.
    pub fn kind(&mut self) -> Result<Kind> {
        self.skip_whitespace();
        Ok(match self.byte() {
            Some(b'n') => Kind::Null,
            Some(b't' | b'f') => Kind::Bool,
            Some(b'-' | b'0'..=b'9') => Kind::Number,
            Some(b'"') => Kind::String,
            Some(b'[') => Kind::Array,
            Some(b'{') => Kind::Object,
            Some(_) => return self.error("expected a value"),
            None => return self.error("unexpected end of input, expected a value"),
        })
    }

    /// Checks that only whitespace remains.
    ///
    /// # Errors
    /// Other text follows.
    pub fn end(&mut self) -> Result<()> {
        self.skip_whitespace();
        match self.byte() {
            None => Ok(()),
            Some(_) => self.error("trailing characters after the value"),
        }
    }

    /// Skips the next value, of any type.
    ///
    /// # Errors
    /// The value is not valid JSON.
    pub fn skip(&mut self) -> Result<()> {
        match self.kind()? {
            Kind::Null => self.word(b"null"),
            Kind::Bool if self.byte() == Some(b't') => self.word(b"true"),
            Kind::Bool => self.word(b"false"),
            Kind::Number => self.number(),
            Kind::String => self.string().map(drop),
            Kind::Array => self.array(&mut Self::skip),
            Kind::Object => self.object(&mut |json, _| json.skip()),
        }
    }

    /// Skips the next value and returns its source text.
    ///
    /// # Errors
    /// The value is not valid JSON.
    pub fn source(&mut self) -> Result<&'a [u8]> {
        self.skip_whitespace();
        let from = self.at;
        self.skip()?;
        Ok(&self.bytes[from..self.at])
    }

    /// Reads the next value if it is a string. Otherwise skips it and returns its type.
    ///
    /// # Errors
    /// The value is not valid JSON.
    pub fn string_or_kind(&mut self) -> Result<std::result::Result<String, Kind>> {
        let kind = self.kind()?;
        if kind == Kind::String {
            return self.string().map(Ok);
        }
        self.skip().map(|()| Err(kind))
    }

    fn word(&mut self, word: &[u8]) -> Result<()> {
        if !self.bytes[self.at..].starts_with(word) {
            return self.error("expected a value");
        }
        self.at += word.len();
        Ok(())
    }

    fn digits(&mut self) -> Result<()> {
        let from = self.at;
        while matches!(self.byte(), Some(b'0'..=b'9')) {
            self.at += 1;
        }
        if self.at == from {
            return self.error("expected a digit");
        }
        Ok(())
    }

    fn number(&mut self) -> Result<()> {
        self.eat(b'-');
        if !self.eat(b'0') {
            self.digits()?;
        }
        if self.eat(b'.') {
            self.digits()?;
        }
        if self.eat(b'e') || self.eat(b'E') {
            if !self.eat(b'+') {
                self.eat(b'-');
            }
            self.digits()?;
        }
        Ok(())
    }

    fn enter(&mut self) -> Result<()> {
        self.depth += 1;
        self.at += 1;
        if self.depth > MAX_DEPTH {
            return self.error("objects and arrays are nested more than 200 levels deep");
        }
        Ok(())
    }

    /// Parses an array and calls `element` for each element. The callback must consume the element.
    ///
    /// # Errors
    /// The next value is not a valid array, or the callback failed.
    pub fn array(&mut self, element: &mut dyn FnMut(&mut Self) -> Result<()>) -> Result<()> {
        if self.kind()? != Kind::Array {
            return self.error("expected an array");
        }
        self.enter()?;
        self.skip_whitespace();
        if !self.eat(b']') {
            loop {
                element(self)?;
                self.skip_whitespace();
                if self.eat(b']') {
                    break;
                }
                if !self.eat(b',') {
                    return self.error("expected a comma or ]");
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    /// Parses an object and calls `member` with each member's name. The callback must consume the value.
    ///
    /// # Errors
    /// The next value is not a valid object, or the callback failed.
    pub fn object(
        &mut self,
        member: &mut dyn FnMut(&mut Self, String) -> Result<()>,
    ) -> Result<()> {
        if self.kind()? != Kind::Object {
            return self.error("expected an object");
        }
        self.enter()?;
        self.skip_whitespace();
        if !self.eat(b'}') {
            loop {
                self.skip_whitespace();
                if self.byte() != Some(b'"') {
                    return self.error("expected a quoted field name");
                }
                let name = self.string()?;
                self.skip_whitespace();
                if !self.eat(b':') {
                    return self.error("expected a colon");
                }
                member(self, name)?;
                self.skip_whitespace();
                if self.eat(b'}') {
                    break;
                }
                if !self.eat(b',') {
                    return self.error("expected a comma or }");
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn string(&mut self) -> Result<String> {
        self.at += 1;
        let mut out = String::new();
        loop {
            let from = self.at;
            while matches!(self.byte(), Some(b) if b >= 0x20 && b != b'"' && b != b'\\') {
                self.at += 1;
            }
            self.push_text(&mut out, from)?;
            match self.byte() {
                Some(b'"') => {
                    self.at += 1;
                    return Ok(out);
                }
                Some(b'\\') => {
                    self.at += 1;
                    self.escape(&mut out)?;
                }
                Some(_) => return self.error("control character in a string"),
                None => return self.error("unterminated string"),
            }
        }
    }

    fn push_text(&self, out: &mut String, from: usize) -> Result<()> {
        let mut rest = &self.bytes[from..self.at];
        loop {
            let error = match std::str::from_utf8(rest) {
                Ok(text) => {
                    out.push_str(text);
                    return Ok(());
                }
                Err(error) => error,
            };
            let (good, bad) = rest.split_at(error.valid_up_to());
            if self.utf8 == Utf8::Refuse {
                let at = self.at - bad.len();
                let what = "invalid UTF-8 in a string";
                return Err(SyntaxError { at, what });
            }
            // `good` is valid UTF-8, so the lossy conversion changes nothing.
            out.push_str(&String::from_utf8_lossy(good));
            out.push(char::REPLACEMENT_CHARACTER);
            let width = match self.utf8 {
                Utf8::Longest => error.error_len().unwrap_or(bad.len()),
                _ => 1,
            };
            rest = &bad[width..];
        }
    }

    fn escape(&mut self, out: &mut String) -> Result<()> {
        let Some(byte) = self.byte() else {
            return self.error("unterminated string");
        };
        self.at += 1;
        out.push(match byte {
            b'"' | b'\\' | b'/' => char::from(byte),
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => {
                let unit = self.hex()?;
                match char::from_u32(unit) {
                    Some(c) => c,
                    None => self.surrogate(unit)?,
                }
            }
            _ => {
                self.at -= 1;
                return self.error("invalid escape sequence");
            }
        });
        Ok(())
    }

    /// Decodes the surrogate `high` together with the low surrogate that should follow it.
    fn surrogate(&mut self, high: u32) -> Result<char> {
        let rest = &self.bytes[self.at..];
        if high < 0xdc00 && rest.starts_with(b"\\u") {
            let back = self.at;
            self.at += 2;
            let low = self.hex()?;
            if (0xdc00..0xe000).contains(&low) {
                let c = 0x1_0000 + ((high - 0xd800) << 10) + (low - 0xdc00);
                return Ok(char::from_u32(c).unwrap_or(char::REPLACEMENT_CHARACTER));
            }
            // The second escape is not a low surrogate, so parse it separately.
            self.at = back;
        }
        if self.utf8 == Utf8::Refuse {
            return self.error("unpaired surrogate");
        }
        Ok(char::REPLACEMENT_CHARACTER)
    }

    fn hex(&mut self) -> Result<u32> {
        let mut unit = 0;
        for _ in 0..4 {
            let digit = self.byte().and_then(|b| char::from(b).to_digit(16));
            let Some(digit) = digit else {
                return self.error("expected four hexadecimal digits");
            };
            unit = unit << 4 | digit;
            self.at += 1;
        }
        Ok(unit)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn one(text: &[u8], utf8: Utf8) -> Result<String> {
        let mut json = Json::new(text, utf8);
        let string = json.string_or_kind()?;
        json.end()?;
        Ok(string.expect("a string"))
    }

    #[test]
    fn strings_are_parsed_as_each_dialect_requires() {
        assert_eq!(
            one(br#""a\n\u00e9\ud83d\ude00\/""#, Utf8::Refuse).unwrap(),
            "a\n\u{e9}\u{1f600}/"
        );
        // The first three bytes of a four-byte character.
        let cut = b"\"\xf0\x9f\x98x\"";
        assert_eq!(
            one(cut, Utf8::EachByte).unwrap(),
            "\u{fffd}\u{fffd}\u{fffd}x"
        );
        assert_eq!(one(cut, Utf8::Longest).unwrap(), "\u{fffd}x");
        assert_eq!(one(cut, Utf8::Refuse).unwrap_err().at, 1);
        let lone_surrogate = br#""\ud800\u0041""#;
        assert_eq!(one(lone_surrogate, Utf8::EachByte).unwrap(), "\u{fffd}A");
        assert!(one(lone_surrogate, Utf8::Refuse).is_err());
        for bad in [
            &b"\"\x00\""[..],
            b"\"\\x\"",
            b"\"\\u12g4\"",
            b"\"",
            b"\"\\",
            b"",
        ] {
            assert!(one(bad, Utf8::EachByte).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn source_text_is_preserved() {
        let text = b" {\"a\" : 1.0e400 } x";
        let mut json = Json::new(text, Utf8::Longest);
        assert_eq!(json.source().unwrap(), b"{\"a\" : 1.0e400 }");
        assert!(json.end().is_err());
        assert!(Json::new(b"[1,", Utf8::Longest).source().is_err());
    }

    #[test]
    fn deep_nesting_is_refused() {
        let deep = vec![b'['; 100_000];
        assert!(Json::new(&deep, Utf8::Longest).skip().is_err());
        let within_limit = [vec![b'['; 200], vec![b']'; 200]].concat();
        assert!(Json::new(&within_limit, Utf8::Longest).skip().is_ok());
    }

    proptest! {
        #[test]
        fn validity_matches_serde_json(text in "[\\[\\]{}:,\"a0-9.eE+\\- \\\\tfnulrs]{0,12}") {
            let mut json = Json::new(text.as_bytes(), Utf8::Refuse);
            let ours = json.skip().and_then(|()| json.end()).is_ok();
            // The library refuses numbers that a double cannot hold.
            let serde_accepts = serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok();
            prop_assert_eq!(ours, serde_accepts, "{}", text);
        }

        #[test]
        fn parsing_arbitrary_bytes_terminates(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            for utf8 in [Utf8::EachByte, Utf8::Longest, Utf8::Refuse] {
                let _ = Json::new(&bytes, utf8).skip();
            }
        }

        #[test]
        fn strings_round_trip(text in any::<String>()) {
            let mut out = Vec::new();
            crate::text::push_json_string(&mut out, &text);
            prop_assert_eq!(one(&out, Utf8::Refuse).unwrap(), text);
        }
    }
}
