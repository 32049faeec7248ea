//! Hashes a bounded part of a database, so that replicas can be compared piece by piece.
//!
//! A digest covers the entries from a [`Cursor`] on, until a budget of bytes is used. Equal replicas therefore stop at
//! the same key without being told where. **Different releases compare digests: never change what is hashed.**

use std::ops::Bound;

use firn_common::wire_struct;
use firn_engine::{PinnedView, Result, Scan, ScanOptions};
use xxhash_rust::xxh3::Xxh3;

/// Each entry and namespace counts this many extra bytes toward the budget, because small entries cost CPU time even
/// though they need little I/O.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// A position in the order of namespace IDs and keys. The default is the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The ID of a namespace, which need not exist.
    pub namespace: u32,
    /// The last key of that namespace that has been hashed. `None` at the start of the namespace.
    pub after: Option<Vec<u8>>,
}
wire_struct!(Cursor { namespace, after });

/// The hash of a range of entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Covers the names and IDs of namespaces, and the keys, values, kinds, versions and expiry times.
    pub hash: u64,
    /// The number of entries.
    pub entries: u64,
    /// The bytes hashed, including the overhead that each entry counts toward the budget.
    pub bytes: u64,
    /// Where the next range starts. `None` at the end of the database.
    pub next: Option<Cursor>,
}
wire_struct!(Digest {
    hash,
    entries,
    bytes,
    next
});

/// Computes a [`Digest`] in slices, between which the caller may pause.
pub(crate) struct Hasher {
    view: PinnedView,
    cursor: Cursor,
    /// The scan of the cursor's namespace, once it is open.
    scan: Option<Scan>,
    is_at_end: bool,
    hash: Xxh3,
    entries: u64,
    bytes: u64,
}

impl Hasher {
    pub(crate) fn new(view: PinnedView, from: Cursor) -> Self {
        Self {
            view,
            cursor: from,
            scan: None,
            is_at_end: false,
            hash: Xxh3::new(),
            entries: 0,
            bytes: 0,
        }
    }

    /// The bytes hashed so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.is_at_end
    }

    /// Hashes entries until [`Hasher::bytes`] reaches `bytes`, or the database ends. Blocks.
    pub(crate) fn advance_to(&mut self, bytes: u64) -> Result<()> {
        while self.bytes < bytes && !self.is_at_end {
            let Some(scan) = &mut self.scan else {
                self.open_namespace()?;
                continue;
            };
            if !scan.next()? {
                self.scan = None;
                self.cursor.after = None;
                match self.cursor.namespace.checked_add(1) {
                    Some(next) => self.cursor.namespace = next,
                    None => self.is_at_end = true,
                }
                continue;
            }
            put_bytes(&mut self.hash, scan.key());
            put_bytes(&mut self.hash, scan.value());
            self.hash.update(&[u8::from(scan.is_typed())]);
            self.hash.update(&scan.version().0.to_le_bytes());
            let expires_at_ms = scan.expires_at_ms().unwrap_or(0);
            self.hash.update(&expires_at_ms.to_le_bytes());
            self.entries += 1;
            self.bytes += (scan.key().len() + scan.value().len()) as u64 + ENTRY_OVERHEAD_BYTES;
            let after = self.cursor.after.get_or_insert_default();
            after.clear();
            after.extend_from_slice(scan.key());
        }
        Ok(())
    }

    /// Opens the first namespace that is not before the cursor.
    fn open_namespace(&mut self) -> Result<()> {
        let mut namespaces = self.view.namespaces().iter();
        let Some(namespace) = namespaces.find(|it| it.id().0 >= self.cursor.namespace) else {
            self.is_at_end = true;
            return Ok(());
        };
        if namespace.id().0 != self.cursor.namespace {
            self.cursor = Cursor {
                namespace: namespace.id().0,
                after: None,
            };
        }
        let after = self.cursor.after.clone();
        let options = ScanOptions {
            start: after.map_or(Bound::Unbounded, Bound::Excluded),
            ..ScanOptions::all()
        };
        self.scan = Some(self.view.scan(namespace, options)?);
        self.hash.update(&namespace.id().0.to_le_bytes());
        put_bytes(&mut self.hash, namespace.name().as_bytes());
        self.bytes += ENTRY_OVERHEAD_BYTES;
        Ok(())
    }

    pub(crate) fn finish(self) -> Digest {
        Digest {
            hash: self.hash.digest(),
            entries: self.entries,
            bytes: self.bytes,
            next: (!self.is_at_end).then_some(self.cursor),
        }
    }
}

fn put_bytes(hash: &mut Xxh3, bytes: &[u8]) {
    hash.update(&(bytes.len() as u64).to_le_bytes());
    hash.update(bytes);
}
