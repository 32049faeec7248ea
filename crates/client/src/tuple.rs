//! Keys that sort as people mean them.
//!
//! A store orders keys by their bytes, so `order/10` comes before `order/9`. A [`Tuple`] is a key made of several
//! elements, in an order-preserving encoding: its bytes sort by the first element, then by the second, and so on.
//!
//! ```
//! use firn_client::ScanOptions;
//! use firn_client::tuple::pack;
//! # firn_testkit::example::server().run(async |client| {
//! client.put(pack(("order", 10)), "pears").await?;
//! client.put(pack(("order", 9)), "apples").await?;
//! let orders = client.read_range(ScanOptions::prefix(pack(("order",)))).await?;
//! let (_, number): (String, u64) = orders.entries[0].key_tuple()?;
//! assert_eq!(number, 9);
//! # Ok(()) });
//! ```
//!
//! The encoding is that of [FoundationDB's tuple layer][layer], so other languages have a library for it. Elements of
//! different types sort by their type, in the order of the variants of [`Element`]. So the integer 2 comes before the
//! float 1.5: use one type for each position.
//!
//! As a prefix, a tuple selects itself and the tuples that extend it. `("a",)` selects `("a", 1)`, but not `("ab",)`.
//!
//! [layer]: https://github.com/apple/foundationdb/blob/main/design/tuple.md

mod convert;
mod element;
mod encoding;
#[cfg(test)]
mod tests;

use std::fmt;

use bytes::Bytes;

use crate::error::{Error, ErrorKind, Result};
pub use crate::tuple::convert::{FromElement, FromElements, IntoElements};
pub use crate::tuple::element::{Element, Uuid};

/// An encoded tuple, which every method accepts as a key, a bound or a prefix. Tuples compare as their keys do.
///
/// `Display` writes the elements:
///
/// ```
/// let key = firn_client::tuple::pack(("order", 9, b"\xff", 1.5, true));
/// assert_eq!(key.to_string(), r#"("order", 9, b"\xff", 1.5, true)"#);
/// ```
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tuple(Vec<u8>);

/// Encodes a Rust tuple of up to 12 elements, or a list of [`Element`]s.
///
/// ```
/// assert_eq!(firn_client::tuple::pack(("a", 1)).as_bytes(), b"\x02a\x00\x15\x01");
/// ```
pub fn pack(elements: impl IntoElements) -> Tuple {
    let mut bytes = Vec::new();
    for element in elements.into_elements() {
        encoding::encode(&element, &mut bytes);
    }
    Tuple(bytes)
}

/// Encodes a prefix whose last element is only the beginning of a text or of bytes.
///
/// ```
/// use firn_client::tuple::{pack, pack_partial};
/// assert!(pack(("users", "Alice")).as_bytes().starts_with(&pack_partial(("users", "Al"))?));
/// # Ok::<_, firn_client::Error>(())
/// ```
///
/// # Errors
/// [`ErrorKind::Usage`] if the last element is neither text nor bytes.
pub fn pack_partial(elements: impl IntoElements) -> Result<Vec<u8>> {
    let elements = elements.into_elements();
    if !matches!(elements.last(), Some(Element::Text(_) | Element::Bytes(_))) {
        let detail = "the last element of a partial tuple must be text or bytes";
        return Err(Error::new(ErrorKind::Usage, detail));
    }
    let mut bytes = pack(elements).into_bytes();
    // Remove the terminator.
    bytes.pop();
    Ok(bytes)
}

/// Decodes a tuple into a Rust tuple, or into a `Vec<Element>` if its types are not known.
///
/// ```
/// use firn_client::tuple::unpack;
/// let (name, number): (String, u8) = unpack(b"\x02a\x00\x15\x01")?;
/// assert_eq!((name.as_str(), number), ("a", 1));
/// assert!(unpack::<(String,)>(b"plain text").is_err());
/// # Ok::<_, firn_client::Error>(())
/// ```
///
/// # Errors
/// [`ErrorKind::Usage`] if the bytes are no tuple, nest more than 100 deep, have an integer
/// that does not fit an `i128`, or do not have the elements of `T`.
pub fn unpack<T: FromElements>(bytes: &[u8]) -> Result<T> {
    T::from_elements(encoding::decode(bytes)?)
}

impl Tuple {
    /// Returns this tuple with one more element.
    ///
    /// ```
    /// use firn_client::tuple::pack;
    /// let orders = pack(("order",));
    /// assert_eq!(orders.with(9), pack(("order", 9)));
    /// ```
    #[must_use]
    pub fn with(&self, element: impl Into<Element>) -> Self {
        let mut bytes = self.0.clone();
        encoding::encode(&element.into(), &mut bytes);
        Self(bytes)
    }

    /// Returns the encoding.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the encoding, for example for [`ScanOptions::start`](crate::ScanOptions::start).
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }
}

/// Lets a tuple be a value, as in an index that points to a key.
impl From<Tuple> for Bytes {
    fn from(tuple: Tuple) -> Self {
        tuple.0.into()
    }
}

impl fmt::Display for Tuple {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match encoding::decode(&self.0) {
            Ok(elements) => Element::Nested(elements).fmt(f),
            // The tuple is nested too deeply to decode, so show its bytes.
            Err(_) => Element::Bytes(self.0.clone()).fmt(f),
        }
    }
}

impl fmt::Debug for Tuple {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the exclusive end of the range of the tuples that extend the encoded tuple `prefix`.
///
/// A plain byte prefix would select too much. The encoding of `("a\0b",)` also begins with that of `("a",)`, but
/// continues with the escape byte `ff`. So the range ends at `prefix` plus `ff`.
pub(crate) fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    [prefix, &[encoding::ESCAPE]].concat()
}
