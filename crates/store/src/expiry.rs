//! Expiry times of values.
//!
//! A TTL counts from the time of the write. In a cluster the leader assigns that time, so it receives the TTL. The
//! absolute time computed on this node is used when a connection reads its own transaction.

use firn_engine::key::NamespaceId;
use firn_engine::{Result as EngineResult, WriteBatch};

use crate::error::{Error, Result};

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The expiry time, in Unix milliseconds.
    pub at_ms: u64,
    /// The TTL in milliseconds, if the client gave a TTL instead of an absolute time.
    pub ttl_ms: Option<u64>,
}
firn_common::wire_struct!(Expiry { at_ms, ttl_ms });

impl Expiry {
    /// Expiry at an absolute time, in Unix milliseconds.
    #[inline]
    pub fn at(at_ms: u64) -> Self {
        let ttl_ms = None;
        Self { at_ms, ttl_ms }
    }

    /// Expiry `ttl_ms` milliseconds after the write, which happens at about `now_ms`.
    #[inline]
    pub fn after(ttl_ms: u64, now_ms: u64) -> Self {
        Self {
            at_ms: now_ms.saturating_add(ttl_ms),
            ttl_ms: Some(ttl_ms),
        }
    }

    /// Adds a write to a batch.
    pub(crate) fn put(
        expiry: Option<Self>,
        batch: &mut WriteBatch,
        namespace: impl Into<NamespaceId>,
        key: &[u8],
        value: &[u8],
    ) -> EngineResult<()> {
        match expiry {
            None => batch.put(namespace, key, value)?,
            Some(Self {
                at_ms,
                ttl_ms: None,
            }) => batch.put_expiring(namespace, key, value, at_ms)?,
            Some(Self {
                at_ms,
                ttl_ms: Some(ttl_ms),
            }) => batch.put_living(namespace, key, value, (ttl_ms, at_ms))?,
        };
        Ok(())
    }

    /// Adds a write of a collection's metadata to a batch.
    pub(crate) fn put_typed(
        expiry: Option<Self>,
        batch: &mut WriteBatch,
        namespace: impl Into<NamespaceId>,
        key: &[u8],
        value: &[u8],
    ) -> EngineResult<()> {
        let expiry = expiry.map(|expiry| (expiry.ttl_ms, expiry.at_ms));
        batch.put_typed(namespace, key, value, expiry)?;
        Ok(())
    }
}

/// Rejects an expiry after the year 9999, which indicates a wrong unit.
///
/// # Errors
/// Invalid argument.
pub fn checked_expiry(unix_ms: u64) -> Result<Expiry> {
    const YEAR_10000_MS: u64 = 253_402_300_800_000;
    if unix_ms >= YEAR_10000_MS {
        return Err(Error::invalid(
            "the expiry is after the year 9999: check its unit",
        ));
    }
    Ok(Expiry::at(unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_in_the_wrong_unit_is_refused() {
        assert!(checked_expiry(1_800_000_000_000).is_ok());
        assert!(checked_expiry(1_800_000_000_000_000).is_err());
    }
}
