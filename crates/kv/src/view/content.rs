//! Reads the content of strings and documents without a command, for the other protocols and for watches.
//!
//! A segmented string and a document are typed values, but unlike a collection each has a content: one byte string.

use std::ops::Bound;

use firn_api::code::Code;
use firn_engine::{Db, Entry, Namespace, Scan, ScanOptions, SeqNo, Snapshot};
use firn_store::backend::{find_namespace, read_error};
use firn_store::error::Error;
use firn_store::pool::spend;
use firn_store::store::system::subkey_namespace_name;

use crate::storage::document::{self, is_document, whole_text};
use crate::storage::segments::{Segmented, is_segmented};

/// The minimum CPU time charged for assembling a string or a document from its subkeys, in nanoseconds.
const SUBKEY_CONTENT_NANOS: usize = 10_000;

/// What a read finds under a key.
#[derive(Clone, Debug)]
pub struct Content {
    /// The entry. Its value is a string's bytes, a document's text, or a collection's metadata.
    pub entry: Entry,
    /// Whether the value is the text of a JSON document.
    pub is_document: bool,
}

impl From<Entry> for Content {
    /// Wraps the entry of a plain string or of a collection.
    #[inline]
    fn from(entry: Entry) -> Self {
        Self {
            entry,
            is_document: false,
        }
    }
}

/// Whether a typed value is a segmented string or a document, and so can be read as one byte string.
#[inline]
pub fn has_content(value: &[u8]) -> bool {
    is_segmented(value, true) || is_document(value, true)
}

/// Whether reading the content of a typed value needs its subkeys.
pub fn has_content_in_subkeys(value: &[u8]) -> bool {
    has_content(value) && whole_text(value).is_none()
}

/// Reads the content of a typed value. `open` scans the subkeys. `None` if some are missing.
fn assemble(
    key: &[u8],
    metadata: &[u8],
    open: impl FnOnce(ScanOptions) -> firn_engine::Result<Scan>,
) -> firn_engine::Result<Option<Vec<u8>>> {
    if let Some(document) = document::Metadata::decode(key, metadata) {
        return document.assemble(open);
    }
    match Segmented::decode(key, metadata, None) {
        Some(string) => string.assemble(open),
        None => Ok(None),
    }
}

/// Converts an entry to its `Content`. `None` if the string or document must be assembled from subkeys.
#[inline]
pub fn content_of(entry: Entry) -> Option<Content> {
    if !entry.value.is_typed() || !has_content(&entry.value) {
        return Some(entry.into());
    }
    let value = entry.value[whole_text(&entry.value)?].to_vec().into();
    Some(Content {
        entry: Entry { value, ..entry },
        is_document: true,
    })
}

/// Reads a key from a snapshot.
pub fn get_content(
    db: &Db,
    snapshot: &Snapshot,
    namespace: &Namespace,
    key: &[u8],
) -> Result<Option<Content>, Error> {
    let entry = match snapshot.get_entry(namespace, key)? {
        Some(entry) if entry.value.is_typed() && has_content_in_subkeys(&entry.value) => entry,
        other => return Ok(other.and_then(content_of)),
    };
    spend(SUBKEY_CONTENT_NANOS)?;
    let value = match find_namespace(db, &subkey_namespace_name(namespace.id().0))? {
        Some(subkeys) => assemble(key, &entry.value, |range| snapshot.scan(&subkeys, range))?,
        None => None,
    };
    let is_document = is_document(&entry.value, true);
    let Some(value) = value else {
        let what = if is_document {
            "JSON document"
        } else {
            "string"
        };
        let detail =
            format!("a part of the {what} is missing: verify the store, or write the key again");
        return Err(Error::new(Code::Corruption, detail));
    };
    let value = value.into();
    Ok(Some(Content {
        entry: Entry { value, ..entry },
        is_document,
    }))
}

/// The string or document as it was after the write of `metadata` at `version`. For a value in subkeys, returns `None`
/// if the key has expired, or if it was overwritten and compaction has dropped that version.
pub fn content_at(
    db: &Db,
    (namespace, key): (&str, &[u8]),
    metadata: &[u8],
    version: SeqNo,
) -> Result<Option<Vec<u8>>, Error> {
    if let Some(text) = whole_text(metadata) {
        return Ok(Some(metadata[text].to_vec()));
    }
    let Some(namespace) = find_namespace(db, namespace)? else {
        return Ok(None);
    };
    let Some(subkeys) = find_namespace(db, &subkey_namespace_name(namespace.id().0))? else {
        return Ok(None);
    };
    let read = || {
        // If the engine has dropped the metadata of this version, it has probably dropped subkeys too. That is much
        // cheaper to find out than by reading them all.
        let only_key = ScanOptions {
            start: Bound::Included(key.to_vec()),
            end: Bound::Included(key.to_vec()),
            ..ScanOptions::all().keys_only()
        };
        let mut scan = db.scan_unpinned(&namespace, version, only_key)?;
        if scan.next()? && scan.version() == version {
            assemble(key, metadata, |range| {
                db.scan_unpinned(&subkeys, version, range)
            })
        } else {
            Ok(None)
        }
    };
    match read() {
        Err(firn_engine::Error::NamespaceNotFound(_)) => Ok(None),
        value => value.map_err(read_error),
    }
}
