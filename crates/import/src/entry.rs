//! The entries that readers produce.

use std::time::Duration;

use firn_api::http::Ttl;
use firn_io::clock::Clock;

use crate::error::Result;

/// An input entry.
#[derive(Debug)]
pub struct Entry {
    /// The key, without the prefix that the caller may add.
    pub key: Vec<u8>,
    /// The value. It is empty if the entry deletes its key.
    pub value: Vec<u8>,
    /// Whether `value` is the `DUMP` payload of a hash, list or other non-string type.
    pub is_typed: bool,
    /// Whether the entry deletes its key.
    pub deleted: bool,
    /// When the entry expires, if it does.
    pub expiry: Option<Expiry>,
    /// The number of input bytes consumed.
    pub read: u64,
}

impl Entry {
    /// A string entry without expiry.
    pub fn of(key: Vec<u8>, value: Vec<u8>, read: u64) -> Self {
        Self {
            key,
            value,
            is_typed: false,
            deleted: false,
            expiry: None,
            read,
        }
    }
}

/// When an entry expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// A time to live, counted on the store's clock from when the store receives the write.
    After(Duration),
    /// An absolute time, in Unix milliseconds.
    AtMs(u64),
}

impl Expiry {
    /// Converts a JSON `ttl` field.
    pub fn after(ttl: &Ttl) -> std::result::Result<Self, String> {
        let ttl = match ttl {
            Ttl::Seconds(seconds) => Duration::from_secs(*seconds),
            Ttl::Text(text) => firn_api::duration::parse(text)?,
        };
        match ttl {
            Duration::ZERO => Err("ttl must be more than 0".into()),
            ttl => Ok(Self::After(ttl)),
        }
    }

    /// The expiry time in Unix milliseconds, by this machine's clock.
    pub fn at_ms(self) -> u64 {
        match self {
            Self::AtMs(at) => at,
            Self::After(ttl) => {
                let now = firn_io::clock::SystemClock::new().unix_ms();
                now.saturating_add(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
            }
        }
    }
}

/// Callback that receives an entry, or the error for an invalid one. An error that it returns stops the reader.
pub type OnEntry<'a> = dyn FnMut(Result<Entry>) -> Result<()> + 'a;
