//! Numbers: their syntax, order and arithmetic.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use crate::error::{Error, Result};

/// The integers that fit an `i64` or a `u64`.
const INTEGERS: RangeInclusive<i128> = i64::MIN as i128..=u64::MAX as i128;
/// A number without an exponent is finite as a double if it has no more characters than this.
const MAX_FINITE_CHARACTERS: usize = f64::MAX_10_EXP as usize;

/// The value of a number.
///
/// It is displayed as JSON. A double gets the fewest digits that round-trip, and always a fraction or an exponent.
#[derive(Clone, Copy, Debug, PartialEq, derive_more::Display)]
pub enum Number {
    /// A number written without a fraction or an exponent, which fits an `i128`.
    #[display("{_0}")]
    Integer(i128),
    /// Any other number.
    #[display("{_0:?}")]
    Float(f64),
}

/// The offset after the run of digits that starts at `at`. Fails if there is no digit.
#[inline]
fn digits_end(text: &[u8], at: usize) -> std::result::Result<usize, &'static str> {
    let digits = text[at..].iter().take_while(|byte| byte.is_ascii_digit());
    match digits.count() {
        0 => Err("invalid number"),
        count => Ok(at + count),
    }
}

/// The length of the number at the start of `text`, or what is wrong with it.
#[inline]
pub(crate) fn number_len(text: &[u8]) -> std::result::Result<usize, &'static str> {
    let first_digit = usize::from(text.starts_with(b"-"));
    let mut end = digits_end(text, first_digit)?;
    if text[first_digit] == b'0' && end > first_digit + 1 {
        return Err("a number has a leading zero");
    }
    if text.get(end) == Some(&b'.') {
        end = digits_end(text, end + 1)?;
    }
    let has_exponent = matches!(text.get(end), Some(b'e' | b'E'));
    if has_exponent {
        let has_sign = matches!(text.get(end + 1), Some(b'+' | b'-'));
        end = digits_end(text, end + 1 + usize::from(has_sign))?;
    }
    let may_be_infinite = has_exponent || end > MAX_FINITE_CHARACTERS;
    if may_be_infinite && !Number::of(&text[..end]).to_f64().is_finite() {
        return Err("a number exceeds the range of a double");
    }
    Ok(end)
}

/// Whether a valid number has neither a fraction nor an exponent.
pub(crate) fn is_integer(text: &[u8]) -> bool {
    !text.iter().any(|byte| matches!(byte, b'.' | b'e' | b'E'))
}

impl Number {
    /// The value of a valid number.
    pub(crate) fn of(text: &[u8]) -> Self {
        let text = std::str::from_utf8(text).unwrap_or_default();
        match text.parse() {
            Ok(integer) => Self::Integer(integer),
            Err(_) => Self::Float(text.parse().unwrap_or_default()),
        }
    }

    /// The nearest double.
    pub fn to_f64(self) -> f64 {
        match self {
            Self::Integer(integer) => integer as f64,
            Self::Float(float) => float,
        }
    }

    /// Compares the values. Two integers are compared exactly.
    pub(crate) fn compare(self, other: Self) -> Ordering {
        match (self, other) {
            (Self::Integer(left), Self::Integer(right)) => left.cmp(&right),
            // Adding zero turns -0 into 0.
            _ => (self.to_f64() + 0.0).total_cmp(&(other.to_f64() + 0.0)),
        }
    }

    /// The same value as an integer of 64 bits if it is one, and otherwise as a double.
    pub(crate) fn normalized(self) -> Self {
        let integer = match self {
            Self::Integer(integer) => Some(integer),
            Self::Float(float) => (float.fract() == 0.0).then_some(float as i128),
        };
        match integer {
            Some(integer) if INTEGERS.contains(&integer) => Self::Integer(integer),
            _ => Self::Float(self.to_f64()),
        }
    }

    /// The sum, which is exact if both are integers.
    pub fn plus(self, other: Self) -> Result<Self> {
        self.combine(other, i128::checked_add, |left, right| left + right)
    }

    /// The product, which is exact if both are integers.
    pub fn times(self, other: Self) -> Result<Self> {
        self.combine(other, i128::checked_mul, |left, right| left * right)
    }

    fn combine(
        self,
        other: Self,
        on_integers: fn(i128, i128) -> Option<i128>,
        on_floats: fn(f64, f64) -> f64,
    ) -> Result<Self> {
        if let (Self::Integer(left), Self::Integer(right)) = (self, other) {
            return match on_integers(left, right) {
                Some(result) if INTEGERS.contains(&result) => Ok(Self::Integer(result)),
                _ => Err(Error::IntegerOverflow),
            };
        }
        let result = on_floats(self.to_f64(), other.to_f64());
        if result.is_finite() {
            Ok(Self::Float(result))
        } else {
            Err(Error::FloatOverflow)
        }
    }
}
