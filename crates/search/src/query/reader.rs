//! Reads the small parts of a query: signs, words, quoted text and parameters.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;

use crate::error::{Error, Result, invalid, shown};
use crate::text::{is_separator, length_until, separator_len, term_len, unescape, word_len};
use crate::words::number;

/// The bytes that have a meaning in a query. Other punctuation separates words, like a space.
const SYNTAX: &[u8] = b"()[]{}|-~*%@$\":;";
const MAX_PARAMETER_BYTES: usize = 4 << 20;
/// An error shows this much of the text at its position.
const SHOWN_BYTES: usize = 16;

/// A position in a query.
pub(super) struct Reader<'a> {
    pub(super) source: &'a [u8],
    pub(super) at: usize,
    /// The arguments of `PARAMS`: alternating names and values.
    pub(super) parameters: &'a [&'a [u8]],
    /// The total bytes of the parameter values substituted so far. A parameter counts each time that it is used.
    pub(super) parameter_bytes: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn rest(&self) -> &'a [u8] {
        &self.source[self.at..]
    }

    /// The error for a query that lacks `expected` here.
    pub(super) fn error(&self, expected: impl Display) -> Error {
        let near = shown(&self.rest()[..self.rest().len().min(SHOWN_BYTES)]);
        let at = self.at;
        invalid(format!(
            "Syntax error at offset {at} near '{near}': expected {expected}"
        ))
    }

    pub(super) fn skip_spaces(&mut self) {
        self.at = self.source.len() - self.rest().trim_ascii_start().len();
    }

    /// Skips what separates words, and returns the next byte.
    pub(super) fn peek(&mut self) -> Option<u8> {
        loop {
            let byte = *self.rest().first()?;
            match separator_len(self.rest()) {
                Some(len) if !SYNTAX.contains(&byte) && !self.rest().starts_with(b"=>") => {
                    self.at += len
                }
                _ => return Some(byte),
            }
        }
    }

    /// Reads a term of a text, with its escapes.
    pub(super) fn term(&mut self) -> Result<&'a [u8]> {
        let term = &self.rest()[..term_len(self.rest())];
        self.at += term.len();
        if unescape(term).is_empty() {
            return Err(self.error("a word"));
        }
        Ok(term)
    }

    /// Call after a word. Consumes a hyphen that joins the word to the next one, as in `e-mail`. That hyphen is not a
    /// negation.
    pub(super) fn take_hyphen(&mut self) -> bool {
        let is_joining = match self.rest() {
            [b'-', next @ ..] => word_len(next) > 0,
            _ => false,
        };
        is_joining && self.take_adjacent("-")
    }

    /// Reads `sign` if it follows directly.
    pub(super) fn take_adjacent(&mut self, sign: &str) -> bool {
        let is_next = self.rest().starts_with(sign.as_bytes());
        if is_next {
            self.at += sign.len();
        }
        is_next
    }

    /// Reads `sign` if it follows after any spaces.
    pub(super) fn take(&mut self, sign: &str) -> bool {
        self.skip_spaces();
        self.take_adjacent(sign)
    }

    /// Consumes all of `signs`, with optional spaces between them. If one is missing, consumes nothing and returns
    /// `false`.
    pub(super) fn take_all(&mut self, signs: &[&str]) -> bool {
        let start = self.at;
        let are_next = signs.iter().all(|sign| self.take(sign));
        if !are_next {
            self.at = start;
        }
        are_next
    }

    pub(super) fn expect(&mut self, sign: &str) -> Result<()> {
        if self.take(sign) {
            Ok(())
        } else {
            Err(self.error(format_args!("`{sign}`")))
        }
    }

    /// Reads up to the first byte that `is_end` and is not escaped. The result still has its escapes.
    pub(super) fn until(&mut self, is_end: impl Fn(u8) -> bool) -> &'a [u8] {
        let text = &self.rest()[..length_until(self.rest(), is_end)];
        self.at += text.len();
        text
    }

    /// Reads up to a closing quote, and that quote.
    pub(super) fn quoted(&mut self, quote: u8) -> Result<&'a [u8]> {
        let text = self.until(|byte| byte == quote);
        if self.rest().is_empty() {
            return Err(self.error("a closing quote"));
        }
        self.at += 1;
        Ok(text)
    }

    /// Reads a word or a name.
    pub(super) fn name(&mut self) -> Result<Cow<'a, [u8]>> {
        let name = unescape(self.until(is_separator));
        if name.is_empty() {
            return Err(self.error("a word"));
        }
        Ok(name)
    }

    /// The value of the parameter with this name.
    pub(super) fn value_of(&mut self, name: &[u8]) -> Result<&'a [u8]> {
        let mut pairs = self.parameters.as_chunks().0.iter();
        let found = pairs.find_map(|[own, value]| (*own == name).then_some(*value));
        let missing = || {
            invalid(format!(
                "No such parameter `{}`: add it to PARAMS",
                shown(name)
            ))
        };
        let value = found.ok_or_else(missing)?;
        self.parameter_bytes += value.len();
        if self.parameter_bytes > MAX_PARAMETER_BYTES {
            return Err(invalid(format!(
                "a query uses at most {MAX_PARAMETER_BYTES} bytes of parameters: split it"
            )));
        }
        Ok(value)
    }

    /// Reads the name after a `$`, and returns its value.
    pub(super) fn parameter(&mut self) -> Result<&'a [u8]> {
        let name = self.name()?;
        self.value_of(&name)
    }

    /// Reads a parameter, or text up to the next space or bracket.
    pub(super) fn argument(&mut self) -> Result<Cow<'a, [u8]>> {
        self.argument_before(b"()[]{};,|")
    }

    fn argument_before(&mut self, ends: &[u8]) -> Result<Cow<'a, [u8]>> {
        if self.take("$") {
            return Ok(self.parameter()?.into());
        }
        let text = self.until(|byte| byte.is_ascii_whitespace() || ends.contains(&byte));
        if text.is_empty() {
            return Err(self.error("a value"));
        }
        Ok(unescape(text))
    }

    pub(super) fn number<T: FromStr + PartialOrd>(&mut self) -> Result<T> {
        self.skip_spaces();
        let start = self.at;
        let mut text = Vec::new();
        if self.take_adjacent("-$") {
            text.push(b'-');
            text.extend_from_slice(self.parameter()?);
        } else {
            text.extend_from_slice(&self.argument_before(b"()[]{};,|=@")?);
        }
        let found = number(text.trim_prefix(b"--"));
        found.ok_or_else(|| {
            self.at = start;
            self.error("a number")
        })
    }
}
