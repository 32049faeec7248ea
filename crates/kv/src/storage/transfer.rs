//! What a move between shards needs to know about a collection, outside of any command.

use std::ops::Deref;

use crate::storage::external::Location;
use crate::storage::short_bytes::concat;
use crate::storage::{Collection, Elements, External, Type, ordered};

/// Whether this metadata is all that its collection stores: it has neither subkeys nor TTL index entries.
#[inline]
pub fn is_self_contained(metadata: &[u8]) -> bool {
    matches!(metadata, [kind, 0, meta_len, ..] if *kind != Type::Hash as u8 || *meta_len == 0)
}

/// Whether this is the metadata of a hash in which a field has had an expiry.
pub fn has_expiring_fields(metadata: &[u8]) -> bool {
    metadata.first() == Some(&(Type::Hash as u8))
        && !is_self_contained(metadata)
        && Collection::from_metadata(&[], metadata).is_some_and(|hash| hash.has_expiring_fields())
}

impl Collection {
    /// Decodes the metadata stored under `key`, without its expiry.
    pub fn from_metadata(key: &[u8], metadata: &[u8]) -> Option<Self> {
        Self::decode_value(key, metadata, None, 0).map(|collection| *collection)
    }

    /// Makes a paged collection inline. `read` reads a subkey. Returns `false` if a page is missing or damaged.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn inline_pages<B: Deref<Target = [u8]>, E>(
        &mut self,
        read: impl FnMut(&[u8]) -> Result<Option<B>, E>,
    ) -> Result<bool, E> {
        let is_read = self.read_pages_with(read)?;
        self.pages = None;
        Ok(is_read)
    }

    /// The encoded metadata.
    pub fn metadata(&self) -> Vec<u8> {
        self.encode()
    }

    /// The common prefix of the subkeys, which is also the key of the marker. `None` for an inline collection.
    pub fn subkey_prefix(&self) -> Option<&[u8]> {
        self.external().map(External::prefix)
    }

    /// Gives an external collection another id. Only the metadata and the prefix contain the id.
    pub fn change_id(&mut self, id: u64) {
        if let Elements::External(external) = &mut self.rows {
            let owner = &external.prefix()[..external.prefix().len() - size_of::<u64>()];
            let prefix = concat([owner, &ordered(id)]);
            external.location = Location { id, prefix };
        }
    }

    /// Whether this is a hash.
    pub fn is_hash(&self) -> bool {
        self.kind == Type::Hash
    }

    /// Whether this is a hash that may have fields in the TTL index.
    pub fn has_expiring_fields(&self) -> bool {
        self.kind == Type::Hash && !self.meta.is_empty()
    }
}
