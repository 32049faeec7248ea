//! Validates JSON, and makes it compact.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::error::{Error, MAX_DEPTH, Result};
use crate::meter::{Meter, cost, reserve};
use crate::number::number_len;
use crate::skip::plain_end;
use crate::string::{push_character, read_escape};
use crate::value::Value;

/// Editors on Windows put this before a file.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const TOO_DEEP: &str = "more than 128 levels of arrays and objects";
/// To find duplicates, up to this many member names are compared pairwise. More names are sorted instead.
const MAX_UNSORTED_NAMES: usize = 16;
/// The memory for each member of an object from which a repeated name is removed.
const INDEX_BYTES_PER_MEMBER: usize = 128;

/// A valid document in compact form. The [crate](crate) lists its invariants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text {
    bytes: Vec<u8>,
    /// An upper bound on the nesting depth of arrays and objects.
    depth: usize,
}

impl Text {
    /// Validates a document and makes it compact. If a name occurs twice in an object, the member keeps its first
    /// position and gets its last value.
    pub fn parse(input: &[u8], meter: &mut dyn Meter) -> Result<Self> {
        let input = input.trim_prefix(BYTE_ORDER_MARK);
        meter.spend(cost::parsing(input.len()))?;
        meter.allocate(input.len())?;
        if let Err(error) = std::str::from_utf8(input) {
            return Err(Error::syntax(input, error.valid_up_to(), "invalid UTF-8"));
        }
        let mut parser = Parser {
            input,
            at: 0,
            out: Vec::with_capacity(input.len()),
            names: Vec::new(),
            deepest: 0,
            meter,
        };
        parser.value(0)?;
        if parser.peek().is_some() {
            return Err(parser.error("unexpected text after the value"));
        }
        Ok(Self {
            bytes: parser.out,
            depth: parser.deepest,
        })
    }

    /// The JSON text.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The whole document.
    pub fn root(&self) -> Value<'_> {
        Value::root(&self.bytes)
    }

    /// Fails if the document cannot be put inside `depth` arrays and objects.
    pub(crate) fn require_room_at(&self, depth: usize) -> Result<()> {
        if depth + self.depth > MAX_DEPTH {
            return Err(Error::TooDeep);
        }
        Ok(())
    }
}

/// The name of a member in the parser's output.
struct Name {
    /// The name's length and three of its bytes. It differs for most names, and is cheaper to compute than a hash.
    fingerprint: u32,
    span: Range<usize>,
}

impl Name {
    #[inline]
    fn new(out: &[u8], start: usize) -> Self {
        let name = &out[start..];
        let len = name.len();
        let samples = [len as u8, name[1], name[len / 2], name[len - 2]];
        Self {
            fingerprint: u32::from_le_bytes(samples),
            span: start..out.len(),
        }
    }

    #[inline]
    fn sort_key<'a>(&self, out: &'a [u8]) -> (u32, &'a [u8]) {
        (self.fingerprint, &out[self.span.clone()])
    }

    #[inline]
    fn equals(&self, other: &Self, out: &[u8]) -> bool {
        self.fingerprint == other.fingerprint && self.sort_key(out) == other.sort_key(out)
    }
}

fn has_repeated_name(names: &mut [Name], out: &[u8]) -> bool {
    if names.len() > MAX_UNSORTED_NAMES {
        names.sort_unstable_by(|left, right| left.sort_key(out).cmp(&right.sort_key(out)));
        return names.windows(2).any(|pair| pair[0].equals(&pair[1], out));
    }
    for (index, name) in names.iter().enumerate() {
        if names[..index].iter().any(|other| other.equals(name, out)) {
            return true;
        }
    }
    false
}

/// Removes the repeated names of an object. Each name keeps its first position and gets its last value.
#[cold]
fn without_repeated_names(object: &[u8]) -> Vec<u8> {
    let members = Value::root(object).children();
    let named = members.clone().map(|member| (member.quoted_name(), member));
    let mut last_values = BTreeMap::new();
    last_values.extend(named);
    let mut out = vec![b'{'];
    for member in members {
        let Some(last) = last_values.remove(member.quoted_name()) else {
            continue;
        };
        if out.len() > 1 {
            out.push(b',');
        }
        out.extend_from_slice(member.quoted_name());
        out.push(b':');
        out.extend_from_slice(last.text());
    }
    out.push(b'}');
    out
}

struct Parser<'a> {
    input: &'a [u8],
    at: usize,
    out: Vec<u8>,
    /// The names so far of all objects that are open.
    names: Vec<Name>,
    deepest: usize,
    meter: &'a mut dyn Meter,
}

impl Parser<'_> {
    fn error(&self, problem: &'static str) -> Error {
        let problem = if self.at < self.input.len() {
            problem
        } else {
            "unexpected end"
        };
        Error::syntax(self.input, self.at, problem)
    }

    /// Skips whitespace, and returns the next byte.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.input.get(self.at)? {
                b' ' | b'\n' | b'\r' | b'\t' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    /// Copies the next byte if it is this one.
    #[inline]
    fn accept(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        if is_next {
            self.out.push(byte);
            self.at += 1;
        }
        is_next
    }

    #[inline]
    fn copy(&mut self, len: usize) {
        self.out
            .extend_from_slice(&self.input[self.at..self.at + len]);
        self.at += len;
    }

    /// Reads a value inside `depth` arrays and objects.
    fn value(&mut self, depth: usize) -> Result<()> {
        match self.peek() {
            Some(b'"') => self.string(),
            Some(b'[' | b'{') if depth == MAX_DEPTH => Err(self.error(TOO_DEEP)),
            Some(b'[') => self.array(depth + 1),
            Some(b'{') => self.object(depth + 1),
            Some(b'-' | b'0'..=b'9') => {
                let len = number_len(&self.input[self.at..]);
                self.copy(len.map_err(|problem| self.error(problem))?);
                Ok(())
            }
            _ => self.literal(),
        }
    }

    fn literal(&mut self) -> Result<()> {
        for literal in ["true", "false", "null"] {
            if self.input[self.at..].starts_with(literal.as_bytes()) {
                self.copy(literal.len());
                return Ok(());
            }
        }
        Err(self.error("expected a value (a string needs double quotes)"))
    }

    #[inline]
    fn string(&mut self) -> Result<()> {
        let mut end = plain_end(self.input, self.at + 1);
        while self.input.get(end) != Some(&b'"') {
            self.copy(end - self.at);
            if self.input.get(end) != Some(&b'\\') {
                return Err(self.error("a control character in a string needs an escape"));
            }
            let escape = read_escape(&self.input[end..]);
            let (character, len) = escape.map_err(|problem| self.error(problem))?;
            push_character(&mut self.out, character);
            self.at += len;
            end = plain_end(self.input, self.at);
        }
        self.copy(end + 1 - self.at);
        Ok(())
    }

    fn array(&mut self, depth: usize) -> Result<()> {
        self.deepest = self.deepest.max(depth);
        self.accept(b'[');
        if self.accept(b']') {
            return Ok(());
        }
        self.value(depth)?;
        while self.accept(b',') {
            self.value(depth)?;
        }
        if !self.accept(b']') {
            return Err(self.error("expected `,` or `]`"));
        }
        Ok(())
    }

    fn object(&mut self, depth: usize) -> Result<()> {
        self.deepest = self.deepest.max(depth);
        let start = self.out.len();
        let outer_names = self.names.len();
        self.accept(b'{');
        if self.accept(b'}') {
            return Ok(());
        }
        self.member(depth)?;
        while self.accept(b',') {
            self.member(depth)?;
        }
        if !self.accept(b'}') {
            return Err(self.error("expected `,` or `}`"));
        }
        let names = &mut self.names[outer_names..];
        if has_repeated_name(names, &self.out) {
            self.meter.spend(cost::parsing(self.out.len() - start))?;
            self.meter.allocate(names.len() * INDEX_BYTES_PER_MEMBER)?;
            let object = self.out.split_off(start);
            self.out.append(&mut without_repeated_names(&object));
        }
        self.names.truncate(outer_names);
        Ok(())
    }

    #[inline]
    fn member(&mut self, depth: usize) -> Result<()> {
        if self.peek() != Some(b'"') {
            return Err(self.error("expected a name in double quotes"));
        }
        let start = self.out.len();
        self.string()?;
        reserve(&mut self.names, 1, self.meter)?;
        self.names.push(Name::new(&self.out, start));
        if !self.accept(b':') {
            return Err(self.error("expected `:`"));
        }
        self.value(depth)
    }
}
