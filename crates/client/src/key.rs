//! What the methods accept as a key: bytes, text or a [`Tuple`].
//!
//! A tuple is deliberately neither `AsRef<[u8]>` nor `Into<Vec<u8>>`. As a prefix, a tuple selects fewer keys than its
//! encoded bytes would, so the methods must be able to distinguish the two.

use crate::tuple::{Tuple, end_of_prefix};

/// A key that a method reads: a [`Tuple`], or anything that is `AsRef<[u8]>`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a key",
    note = "a key is text, bytes or a packed tuple: write `firn_client::tuple::pack((\"order\", 9))`"
)]
pub trait AsKey {
    /// Returns the bytes of the key.
    fn as_key(&self) -> &[u8];

    /// Returns the exclusive end of the range that this key selects as a prefix. `None` means all keys that begin with
    /// its bytes. A tuple selects fewer than those.
    #[doc(hidden)]
    fn prefix_end(&self) -> Option<Vec<u8>> {
        None
    }

    /// Returns whether the key is a [`Tuple`].
    #[doc(hidden)]
    fn is_tuple(&self) -> bool {
        false
    }
}

/// A key that a method keeps: a [`Tuple`], or anything that is `Into<Vec<u8>>`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a key",
    note = "a key is text, bytes or a packed tuple: write `firn_client::tuple::pack((\"order\", 9))`"
)]
pub trait IntoKey: Sized {
    /// Returns the bytes of the key.
    fn into_key(self) -> Vec<u8>;

    /// Returns the bytes of the key, and [`AsKey::prefix_end`].
    #[doc(hidden)]
    fn into_prefix(self) -> (Vec<u8>, Option<Vec<u8>>) {
        (self.into_key(), None)
    }
}

#[diagnostic::do_not_recommend]
impl<T: AsRef<[u8]> + ?Sized> AsKey for T {
    fn as_key(&self) -> &[u8] {
        self.as_ref()
    }
}

#[diagnostic::do_not_recommend]
impl<T: Into<Vec<u8>>> IntoKey for T {
    fn into_key(self) -> Vec<u8> {
        self.into()
    }
}

impl AsKey for Tuple {
    fn as_key(&self) -> &[u8] {
        self.as_bytes()
    }

    fn prefix_end(&self) -> Option<Vec<u8>> {
        // The empty tuple is the empty prefix.
        if self.as_bytes().is_empty() {
            return None;
        }
        Some(end_of_prefix(self.as_bytes()))
    }

    fn is_tuple(&self) -> bool {
        true
    }
}

impl AsKey for &Tuple {
    fn as_key(&self) -> &[u8] {
        self.as_bytes()
    }

    fn prefix_end(&self) -> Option<Vec<u8>> {
        Tuple::prefix_end(self)
    }

    fn is_tuple(&self) -> bool {
        true
    }
}

impl IntoKey for Tuple {
    fn into_key(self) -> Vec<u8> {
        self.into_bytes()
    }

    fn into_prefix(self) -> (Vec<u8>, Option<Vec<u8>>) {
        let end = self.prefix_end();
        (self.into_bytes(), end)
    }
}

impl IntoKey for &Tuple {
    fn into_key(self) -> Vec<u8> {
        self.as_bytes().to_vec()
    }

    fn into_prefix(self) -> (Vec<u8>, Option<Vec<u8>>) {
        self.clone().into_prefix()
    }
}

/// The earlier of two ends of a range, where `None` is no end.
pub(crate) fn earlier_end(one: Option<Vec<u8>>, other: Option<Vec<u8>>) -> Option<Vec<u8>> {
    one.into_iter().chain(other).min()
}
