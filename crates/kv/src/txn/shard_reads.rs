//! The reads of a transaction over shards. Its commands are the usual ones, but all stored data of users comes from a
//! [`ShardReads`] and none from this node's database.

use std::fmt::Debug;
use std::sync::Arc;

use firn_common::Span;
use firn_engine::SelectPart;
use firn_engine::key::prefix_end;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::Batch;
use firn_store::error::Error;
use firn_store::range::EntryRef;
use firn_store::txn::scans::Examined;

use super::{Bytes, KeyPart};
use crate::chunk::EntryChunk;
use crate::error::{CommandError, CommandResult};

/// All stored entries within a span.
#[derive(Debug)]
pub struct Page {
    /// The keys that the page covers.
    pub span: Span,
    chunk: EntryChunk,
    /// The offsets of the entries in `chunk`, in key order.
    offsets: Vec<usize>,
}

impl Page {
    /// A page of the first entries of a scan of `span`. Unless `is_complete`, the page covers `span` only up to the
    /// last of those entries.
    pub fn new(
        mut span: Span,
        chunk: EntryChunk,
        reverse: bool,
        is_complete: bool,
    ) -> Result<Self, Error> {
        let mut offsets = vec![0];
        let mut next = 0;
        let mut last = None;
        while let Some(entry) = chunk.read(&mut next)? {
            offsets.push(next);
            last = Some(entry.key);
        }
        offsets.pop();
        match last.filter(|_| !is_complete) {
            Some(key) if reverse => span.start = key.to_vec(),
            Some(key) => span.end = Span::of_key(key).end,
            None => {}
        }
        if reverse {
            offsets.reverse();
        }
        Ok(Self {
            span,
            chunk,
            offsets,
        })
    }

    /// The size of the entries.
    pub fn bytes(&self) -> usize {
        self.chunk.encoded_bytes()
    }

    fn at(&self, mut offset: usize) -> Option<EntryRef<'_>> {
        self.chunk.read(&mut offset).ok()?
    }

    /// The entries within a span, in key order.
    pub fn within(&self, span: &Span) -> impl DoubleEndedIterator<Item = EntryRef<'_>> {
        let key = |offset: &usize| self.at(*offset).map_or(&[][..], |entry| entry.key);
        let end = self.offsets.partition_point(|at| span.ends_after(key(at)));
        let start = self.offsets[..end].partition_point(|at| *key(at) < *span.start);
        self.offsets[start..end]
            .iter()
            .filter_map(|at| self.at(*at))
    }
}

/// A scan of users' keys.
#[derive(Clone, Debug)]
pub struct KeyScan {
    /// The namespace to scan.
    pub ns: ScopedNamespace,
    /// The keys to scan.
    pub span: Span,
    /// Whether the order is descending.
    pub reverse: bool,
    /// Whether values are left out.
    pub keys_only: bool,
}

/// The source of stored data for one round of a cross-shard transaction. Any method may stop the attempt with
/// [`CommandError::Fenced`]. The callers check permissions.
pub trait ShardReads: Debug + Send + Sync {
    /// The entry of a key, with at least the selected part of its value.
    fn entry(
        &self,
        ns: &ScopedNamespace,
        key: &[u8],
        select: SelectPart<'_>,
    ) -> Result<Option<KeyPart>, CommandError>;

    /// Announces keys that the transaction is about to read, so that they can be fetched together.
    fn prefetch(&self, _ns: &ScopedNamespace, _keys: &[Vec<u8>]) -> CommandResult {
        Ok(())
    }

    /// The page with which a scan of `span` begins. The span lies within the subkeys of the collection with this ID.
    /// `None` if the transaction has created the collection, so that nothing of it is stored.
    fn subkeys(
        &self,
        id: u64,
        span: &Span,
        reverse: bool,
    ) -> Result<Option<Arc<Page>>, CommandError>;

    /// The first keys of a scan, as of one instant.
    fn keys(&self, scan: &KeyScan) -> Result<Arc<Page>, CommandError>;

    /// Adds a finished scan to what the transaction has read.
    fn add_scan(&self, ns: &ScopedNamespace, scan: Examined);

    /// Stops the attempt. In the next one, [`ShardReads::keys`] returns more keys.
    fn request_more_keys(&self, scan: KeyScan) -> CommandError;

    /// The number of keys in a namespace.
    fn count(&self, ns: &ScopedNamespace) -> Result<u64, CommandError>;

    /// Whether the collection with this ID has subkeys in another shard than the owner of `key`.
    fn is_apart(&self, id: u64, ns: &ScopedNamespace, key: &[u8]) -> Result<bool, CommandError>;

    /// Writes subkeys of the new collection with this ID to the owner of its key, ahead of the transaction.
    fn write_chunk(
        &self,
        id: u64,
        key: (&ScopedNamespace, &[u8]),
        batch: &mut Batch,
    ) -> CommandResult;
}

/// The subkeys of the collection with this prefix.
pub fn span_of_prefix(prefix: &[u8]) -> Span {
    Span::new(prefix, prefix_end(prefix).as_deref())
}

/// The stored value of a subkey of the collection with this ID.
pub(crate) fn read_subkey(
    reads: &dyn ShardReads,
    id: u64,
    subkey: &[u8],
) -> Result<Option<Bytes>, CommandError> {
    let span = Span::of_key(subkey);
    let page = reads.subkeys(id, &span, false)?;
    let value = page
        .as_ref()
        .and_then(|page| page.within(&span).next()?.value);
    Ok(value.map(|value| Bytes::Written(value.to_vec())))
}
