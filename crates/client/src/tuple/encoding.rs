//! The order-preserving encoding of FoundationDB's tuple layer.
//!
//! A tuple is the concatenation of its elements. Each is a type code, and bytes that sort as its values do:
//!
//! | Element | Bytes after the code | Example |
//! |---|---|---|
//! | bytes, text | the content and a zero. A zero in the content is followed by `ff`. | `"a\0"` is `02 61 00 ff 00` |
//! | nested tuple | its elements and a zero. A null in it is followed by `ff`. | `(null,)` is `05 00 ff 00` |
//! | integer | the big-endian magnitude, inverted if negative. The code has its length. | -1 is `13 fe` |
//! | long integer | the length and the magnitude, both inverted if negative | 2^64 is `1d 09 01 00 ..` |
//! | float | the big-endian bits, all inverted if negative, and otherwise only the sign | 1.5 is `21 bf f8 ..` |
//!
//! # Invariants
//!
//! 1. No type code is `ff`. So a zero that is followed by `ff` never ends an element.
//! 2. Decoding reads each byte once, and recurses at most [`MAX_DEPTH`] deep, whatever the input.
#![allow(
    clippy::big_endian_bytes,
    reason = "only big-endian numbers sort by their bytes"
)]

use std::fmt;

use crate::error::{Error, ErrorKind, Result};
use crate::tuple::element::{Element, Uuid};

const NULL: u8 = 0x00;
const BYTES: u8 = 0x01;
const TEXT: u8 = 0x02;
const NESTED: u8 = 0x05;
const LONG_NEGATIVE: u8 = 0x0b;
/// An integer of up to eight bytes has this code, plus or minus its length.
const ZERO: u8 = 0x14;
const LONG_POSITIVE: u8 = 0x1d;
const FLOAT: u8 = 0x20;
const DOUBLE: u8 = 0x21;
const FALSE: u8 = 0x26;
const TRUE: u8 = 0x27;
const UUID: u8 = 0x30;

/// Ends bytes, text and a nested tuple.
const END: u8 = 0x00;
/// Says that the zero before it is content.
pub(super) const ESCAPE: u8 = 0xff;
const SIGN_BIT: u8 = 0x80;
const MAX_SHORT_INTEGER_BYTES: u8 = 8;
pub(super) const MAX_DEPTH: usize = 100;

/// Appends an element of the outermost tuple.
pub(super) fn encode(element: &Element, out: &mut Vec<u8>) {
    match element {
        Element::Null => out.push(NULL),
        Element::Bytes(bytes) => encode_string(BYTES, bytes, out),
        Element::Text(text) => encode_string(TEXT, text.as_bytes(), out),
        Element::Nested(elements) => encode_nested(elements, out),
        Element::Integer(integer) => encode_integer(*integer, out),
        Element::Float(float) => encode_double(*float, out),
        Element::Bool(false) => out.push(FALSE),
        Element::Bool(true) => out.push(TRUE),
        Element::Uuid(uuid) => {
            out.push(UUID);
            out.extend(uuid.into_bytes());
        }
    }
}

fn encode_string(code: u8, content: &[u8], out: &mut Vec<u8>) {
    out.push(code);
    for &byte in content {
        out.push(byte);
        if byte == END {
            out.push(ESCAPE);
        }
    }
    out.push(END);
}

fn encode_nested(elements: &[Element], out: &mut Vec<u8>) {
    out.push(NESTED);
    for element in elements {
        encode(element, out);
        if *element == Element::Null {
            out.push(ESCAPE);
        }
    }
    out.push(END);
}

fn encode_integer(integer: i128, out: &mut Vec<u8>) {
    let is_negative = integer < 0;
    let magnitude = integer.unsigned_abs();
    let zero_bytes = magnitude.leading_zeros() / u8::BITS;
    let digits = &magnitude.to_be_bytes()[zero_bytes as usize..];
    let length = digits.len() as u8;
    match (length > MAX_SHORT_INTEGER_BYTES, is_negative) {
        (false, false) => out.push(ZERO + length),
        (false, true) => out.push(ZERO - length),
        (true, false) => out.extend([LONG_POSITIVE, length]),
        (true, true) => out.extend([LONG_NEGATIVE, !length]),
    }
    out.extend(digits.iter().map(|&digit| invert_if(is_negative, digit)));
}

fn encode_double(float: f64, out: &mut Vec<u8>) {
    out.push(DOUBLE);
    out.extend(flip_float(float.to_be_bytes(), float.is_sign_negative()));
}

fn invert_if(is_negative: bool, byte: u8) -> u8 {
    if is_negative { !byte } else { byte }
}

/// Turns the bytes of a float into its encoding, or back.
fn flip_float<const N: usize>(mut bytes: [u8; N], is_negative: bool) -> [u8; N] {
    if is_negative {
        return bytes.map(|byte| !byte);
    }
    bytes[0] ^= SIGN_BIT;
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Result<Vec<Element>> {
    let mut reader = Reader {
        rest: bytes,
        total_bytes: bytes.len(),
    };
    let mut elements = Vec::new();
    while !reader.rest.is_empty() {
        elements.push(reader.element(0)?);
    }
    Ok(elements)
}

struct Reader<'a> {
    rest: &'a [u8],
    total_bytes: usize,
}

impl Reader<'_> {
    /// `depth` counts the nested tuples around the element.
    fn element(&mut self, depth: usize) -> Result<Element> {
        let [code] = self.take()?;
        Ok(match code {
            NULL => Element::Null,
            BYTES => Element::Bytes(self.string()?),
            TEXT => Element::Text(self.text()?),
            NESTED => Element::Nested(self.nested(depth + 1)?),
            LONG_NEGATIVE..=LONG_POSITIVE => Element::Integer(self.integer(code)?),
            FLOAT => Element::Float(f32::from_be_bytes(self.float()?).into()),
            DOUBLE => Element::Float(f64::from_be_bytes(self.float()?)),
            FALSE => Element::Bool(false),
            TRUE => Element::Bool(true),
            UUID => Element::Uuid(Uuid::from_bytes(self.take()?)),
            _ => return Err(self.malformed(format!("0x{code:02x} is no known type code"))),
        })
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N]> {
        let Some((taken, rest)) = self.rest.split_first_chunk() else {
            return Err(self.malformed("the bytes end within an element"));
        };
        self.rest = rest;
        Ok(*taken)
    }

    /// Moves past `expected`, if that comes next.
    fn skip(&mut self, expected: &[u8]) -> bool {
        let Some(rest) = self.rest.strip_prefix(expected) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn string(&mut self) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        loop {
            let [byte] = self.take()?;
            if byte == END && !self.skip(&[ESCAPE]) {
                return Ok(content);
            }
            content.push(byte);
        }
    }

    fn text(&mut self) -> Result<String> {
        String::from_utf8(self.string()?).map_err(|_| self.malformed("a text is not UTF-8"))
    }

    fn nested(&mut self, depth: usize) -> Result<Vec<Element>> {
        if depth > MAX_DEPTH {
            return Err(self.malformed(format!("tuples nest more than {MAX_DEPTH} deep")));
        }
        let mut elements = Vec::new();
        loop {
            if self.skip(&[NULL, ESCAPE]) {
                elements.push(Element::Null);
            } else if self.skip(&[END]) {
                return Ok(elements);
            } else {
                elements.push(self.element(depth)?);
            }
        }
    }

    fn integer(&mut self, code: u8) -> Result<i128> {
        const TOO_LARGE: &str = "an integer does not fit 128 bits";
        const RADIX: u128 = 1 << u8::BITS;
        let is_negative = code < ZERO;
        let length = if code == LONG_NEGATIVE || code == LONG_POSITIVE {
            let [length] = self.take()?;
            invert_if(is_negative, length)
        } else {
            code.abs_diff(ZERO)
        };
        let mut magnitude = 0_u128;
        for _ in 0..length {
            let [digit] = self.take()?;
            let shifted = magnitude.checked_mul(RADIX);
            magnitude = shifted.ok_or_else(|| self.malformed(TOO_LARGE))?;
            magnitude += u128::from(invert_if(is_negative, digit));
        }
        let integer = if is_negative {
            0_i128.checked_sub_unsigned(magnitude)
        } else {
            i128::try_from(magnitude).ok()
        };
        integer.ok_or_else(|| self.malformed(TOO_LARGE))
    }

    /// Returns the big-endian bytes of a float.
    fn float<const N: usize>(&mut self) -> Result<[u8; N]> {
        let encoded: [u8; N] = self.take()?;
        let is_negative = encoded[0] & SIGN_BIT == 0;
        Ok(flip_float(encoded, is_negative))
    }

    fn malformed(&self, problem: impl fmt::Display) -> Error {
        let read_bytes = self.total_bytes - self.rest.len();
        let detail = format!(
            "cannot decode a tuple: {problem}, at byte {read_bytes} of {}. Use the bytes of such a key as they are",
            self.total_bytes
        );
        Error::new(ErrorKind::Usage, detail)
    }
}
