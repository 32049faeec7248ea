//! Reads a tuple as `firn scan --tuples` and the console print it, such as `("order", 9, b"\xff", 1.5, true, null)`.

use firn_client::tuple::{Element, Uuid, pack};
use firn_import::text::{hex_decode, unescape};

/// The clients decode no deeper tuples.
const MAX_DEPTH: usize = 100;

/// The key of the tuple that `text` spells. `None` if it spells none.
pub(crate) fn parse(text: &[u8]) -> Option<Vec<u8>> {
    let mut reader = Reader(text.strip_prefix(b"(")?);
    let elements = reader.elements(1)?;
    reader.0.is_empty().then(|| pack(elements).into_bytes())
}

/// The text that has not been read.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    /// Reads `token` and the spaces before it, if it comes next.
    fn take(&mut self, token: &str) -> bool {
        self.0 = self.0.trim_ascii_start();
        let Some(rest) = self.0.strip_prefix(token.as_bytes()) else {
            return false;
        };
        self.0 = rest;
        true
    }

    /// Reads the elements after an opening parenthesis, and the closing one.
    fn elements(&mut self, depth: usize) -> Option<Vec<Element>> {
        if depth > MAX_DEPTH {
            return None;
        }
        let mut elements = Vec::new();
        while !self.take(")") {
            elements.push(self.element(depth)?);
            if !self.take(",") {
                return self.take(")").then_some(elements);
            }
        }
        Some(elements)
    }

    fn element(&mut self, depth: usize) -> Option<Element> {
        if self.take("(") {
            self.elements(depth + 1).map(Element::Nested)
        } else if self.take("\"") {
            String::from_utf8(self.quoted()?).ok().map(Element::Text)
        } else if self.take("b\"") {
            self.quoted().map(Element::Bytes)
        } else if self.take("uuid\"") {
            let mut digits = self.quoted()?;
            digits.retain(|byte| *byte != b'-');
            let bytes = hex_decode(&digits)?.try_into().ok()?;
            Some(Element::Uuid(Uuid::from_bytes(bytes)))
        } else {
            self.word()
        }
    }

    /// Reads the bytes after an opening quote, and the closing one.
    fn quoted(&mut self) -> Option<Vec<u8>> {
        let mut len = 0;
        while *self.0.get(len)? != b'"' {
            len += if self.0[len] == b'\\' { 2 } else { 1 };
        }
        let bytes = unescape(&self.0[..len]).ok()?;
        self.0 = &self.0[len + 1..];
        Some(bytes)
    }

    /// Reads a number, a boolean or `null`.
    fn word(&mut self) -> Option<Element> {
        let len = self.0.iter().position(|byte| b",)".contains(byte))?;
        let word = str::from_utf8(self.0.split_off(..len)?.trim_ascii_end()).ok()?;
        let is_integer = word
            .trim_prefix('-')
            .bytes()
            .all(|byte| byte.is_ascii_digit());
        match word {
            "null" => Some(Element::Null),
            "true" => Some(Element::Bool(true)),
            "false" => Some(Element::Bool(false)),
            _ if is_integer => word.parse().ok().map(Element::Integer),
            _ => word.parse().ok().map(Element::Float),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_printed_is_read() {
        let all_bytes = Vec::from_iter(0..=u8::MAX);
        let nested = Element::Nested(vec![Element::Null, Element::Nested(Vec::new())]);
        for tuple in [
            pack(Vec::<Element>::new()),
            pack(("acme",)),
            pack(("a\"b\\, (c)\n\u{85}\u{e9}'", &all_bytes[..])),
            pack((0, -1, u64::MAX, i128::MIN)),
            pack((1.0, -0.0, 1e300, 1e-7, f64::NEG_INFINITY)),
            pack((true, false, Uuid::from_bytes([0xab; 16]))),
            pack(vec![nested, Element::Null]),
        ] {
            let text = tuple.to_string();
            assert_eq!(parse(text.as_bytes()), Some(tuple.into_bytes()), "{text}");
        }
    }

    #[test]
    fn spaces_and_the_last_comma_are_optional() {
        let key = Some(pack(("a", 1)).into_bytes());
        assert_eq!(parse(br#"("a",1)"#), key);
        assert_eq!(parse(br#"( "a" , 1 , )"#), key);
    }

    #[test]
    fn other_text_is_no_tuple() {
        let too_deep = "(".repeat(MAX_DEPTH + 1) + &")".repeat(MAX_DEPTH + 1);
        let too_large = format!("({}0,)", i128::MAX);
        for text in [
            "", "a", "(", "(a)", "(,)", "(1 2)", "(1,) ", "(\"a)", "(\"\\", &too_deep, &too_large,
        ] {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
    }
}
