//! Marks a chain as that of a shard.
//!
//! The shards of a store share the folders `chains` and `data`, like any stores with one destination. So they share
//! the key and the chunks, and the rules for claiming and pruning stay the same. A cluster that becomes a shard
//! continues its chain, and adds the object `shard` before it uploads the first write that it made as a shard.
//!
//! ```text
//! chains/C/shard       := version u8, 1 | ID of the sharded store u64 | shard varint | first version as a shard u64
//! chains/C/joined/N    := empty; shard N, other than 0, has joined and may own keys; only in shard 0's chains
//! chains/C/removed/N   := time u64, Unix milliseconds, by which shard N had left the store; only in shard 0's chains
//! ```
//!
//! All are written once. Every node derives the same `shard` from the replicated state. A store whose sharding was
//! disabled keeps its tag, because it keeps its ID if sharding is enabled again.
//!
//! A shard's bases and log segments have format version 5, which earlier releases refuse. Only `verify` needs
//! `joined/N`.

use std::collections::{BTreeMap, BTreeSet};

use firn_engine::{Db, Error as EngineError, SeqNo};
use firn_io::codec::{Reader, put_u8, put_u64, put_varint_u64};
use firn_replica::shard::rows::{self, SelfRow};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, StoreId};

use crate::error::{Error, Result};
use crate::names;
use crate::repository::Repository;

const VERSION: u8 = 1;

/// A restore reads the logs from this long before its cut, so pruning keeps them. The clocks of two shards may differ
/// by half of it.
pub(crate) const CUT_MARGIN_MS: u64 = 60_000;

/// Which shard a chain belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardTag {
    /// The sharded store. Each of its shards also has a [store ID](crate::records::StoreId) of its own.
    pub store: StoreId,
    /// The shard.
    pub shard: ShardId,
    /// Earlier versions in the chain are from before the cluster was a shard.
    pub since: SeqNo,
}

impl ShardTag {
    /// The tag of a database, or `None` if it is not a shard's.
    ///
    /// # Errors
    /// The database cannot be read.
    pub fn of(db: &Db) -> Result<Option<Self>> {
        let namespace = match db.namespace(rows::NAMESPACE) {
            Err(EngineError::NamespaceNotFound(_)) => return Ok(None),
            namespace => namespace?,
        };
        let Some(entry) = db.get_entry(&namespace, rows::SELF.as_bytes())? else {
            return Ok(None);
        };
        let row: SelfRow = rows::decode(&entry.value).ok_or_else(|| {
            Error::Damaged(
                "the shard's identity has an unsupported format: use a newer build".into(),
            )
        })?;
        Ok(Some(Self {
            store: row.identity.store,
            shard: row.identity.shard,
            since: entry.version,
        }))
    }

    /// Whether the shard holds the catalog.
    pub(crate) fn is_catalog_shard(&self) -> bool {
        self.shard == CATALOG_SHARD
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_u8(&mut out, VERSION);
        put_u64(&mut out, self.store);
        put_varint_u64(&mut out, self.shard.into());
        put_u64(&mut out, self.since.0);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut r = Reader::new(bytes.strip_prefix(&[VERSION])?);
        let tag = Self {
            store: r.u64()?,
            shard: r.varint_u64()?.try_into().ok()?,
            since: SeqNo(r.u64()?),
        };
        r.is_empty().then_some(tag)
    }

    /// Reads the tag of `chain`. An object that fails its checksum counts as missing.
    pub(crate) fn load(repository: &Repository, chain: &str) -> Result<Option<Self>> {
        let name = names::shard(chain);
        let unknown = || Error::Damaged(format!("{name}: unsupported format: use a newer build"));
        let bytes = repository.get_authentic(&name)?;
        bytes
            .map(|bytes| Self::decode(&bytes).ok_or_else(unknown))
            .transpose()
    }
}

/// Reads the shards that `chain` records as joined. They may have been removed since.
pub(crate) fn joined_shards(repository: &Repository, chain: &str) -> Result<BTreeSet<ShardId>> {
    let mut listed = Vec::new();
    let storage = repository.storage();
    storage.list(&names::joined_shards(chain), None, &mut |object| {
        listed.extend(names::parse_joined_shard(&object.name));
        Ok(true)
    })?;
    let mut joined = BTreeSet::new();
    for shard in listed {
        let body = repository.get_authentic(&names::joined_shard(chain, shard))?;
        joined.extend(body.map(|_| shard));
    }
    Ok(joined)
}

/// Reads the shards that `chain` records as removed, with the times by which they were.
pub(crate) fn removed_shards(
    repository: &Repository,
    chain: &str,
) -> Result<BTreeMap<ShardId, u64>> {
    let mut listed = Vec::new();
    let storage = repository.storage();
    storage.list(&names::removed_shards(chain), None, &mut |object| {
        listed.extend(names::parse_removed_shard(&object.name));
        Ok(true)
    })?;
    let mut removed = BTreeMap::new();
    for shard in listed {
        let body = repository.get_authentic(&names::removed_shard(chain, shard))?;
        let time_ms = body.and_then(|body| Reader::new(&body).u64());
        removed.extend(time_ms.map(|time_ms| (shard, time_ms)));
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let tag = ShardTag {
            store: 7,
            shard: 300,
            since: SeqNo(9),
        };
        let golden = [1, 7, 0, 0, 0, 0, 0, 0, 0, 0xac, 2, 9, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(tag.encode(), golden);
        assert_eq!(ShardTag::decode(&golden), Some(tag));
        assert!((0..golden.len()).all(|len| ShardTag::decode(&golden[..len]).is_none()));
    }
}
