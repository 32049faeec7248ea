//! What a command reads under a key, be it stored or written by the running transaction.

use firn_engine::{Entry, EntryPart, Value};

use crate::expiry::Expiry;

/// The entry that a read found under a key.
#[derive(Clone, Debug)]
pub struct KeyEntry {
    /// Its value.
    pub value: Bytes,
    /// Whether the value is a collection rather than a string.
    pub is_typed: bool,
    /// When it expires.
    pub expiry: Option<Expiry>,
    /// Its version; 0 if a transaction has written it and not yet submitted.
    pub version: u64,
}

/// An entry with a part of its value.
#[derive(Debug)]
pub struct KeyPart {
    /// The entry. A typed value is always whole.
    pub entry: KeyEntry,
    /// The offset of `entry.value` in the whole value.
    pub offset: usize,
    /// The length of the whole value.
    pub len: usize,
}

impl From<EntryPart> for KeyPart {
    fn from(EntryPart { entry, offset, len }: EntryPart) -> Self {
        let entry = entry.into();
        Self { entry, offset, len }
    }
}

impl From<KeyEntry> for KeyPart {
    fn from(entry: KeyEntry) -> Self {
        let offset = 0;
        let len = entry.value.len();
        Self { entry, offset, len }
    }
}

/// A value from the engine, or from a transaction.
#[derive(Clone, Debug)]
pub enum Bytes {
    /// Read from the engine.
    Stored(Value),
    /// Written by the transaction.
    Written(Vec<u8>),
}

impl std::ops::Deref for Bytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Stored(value) => value,
            Self::Written(bytes) => bytes,
        }
    }
}

impl Bytes {
    /// Converts to a `Vec`, copying only if necessary.
    #[inline]
    pub fn into_vec(self) -> Vec<u8> {
        match self {
            Self::Stored(value) => value.into_vec(),
            Self::Written(bytes) => bytes,
        }
    }
}

impl From<Entry> for KeyEntry {
    #[inline]
    fn from(entry: Entry) -> Self {
        Self {
            is_typed: entry.value.is_typed(),
            value: Bytes::Stored(entry.value),
            expiry: entry.expires_at_ms.map(Expiry::at),
            version: entry.version.0,
        }
    }
}
