//! Collections and segmented strings, as reads, scans and watches report them outside of Redis commands.

use std::sync::Arc;

use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use firn_common::wire_enum;
use firn_engine::{Db, Entry, SeqNo, WatchEvent};
use firn_store::access::Caller;
use firn_store::backend::ScopedNamespace;
use firn_store::error::{Error, Result};
use firn_store::range::EntryRef;
use firn_store::store::read::CollectionSnapshot;

use crate::chunk::KeyValue;
use crate::object::part::NextPart;
use crate::state::Kv;
use crate::storage::segments::is_segmented;
use crate::storage::type_name;
use crate::view::content::{Content, content_at, has_content};
use crate::view::snapshot_dumper::SnapshotDumper;

/// How much of each entry a scan reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Only the keys.
    Keys,
    /// The keys, and the types of collections.
    Types,
    /// The keys and values. A collection is read whole, as a `DUMP` payload, and a document as its text.
    Values,
    /// The values as they are stored: of a collection, only the metadata.
    Stored,
    /// Like `Values`, but a large collection is a sequence of entries with its [parts](firn_rdb::part).
    Parts,
}

/// Reads the values or types of the collections and segmented strings in a scan. The scan itself finds only their
/// metadata.
#[derive(Debug)]
pub struct TypedValues {
    /// `None` if the entries need no completion.
    snapshot: Option<CollectionSnapshot>,
    /// Set for [`Detail::Values`] and [`Detail::Parts`].
    reader: Option<(Arc<Kv>, Caller, ScopedNamespace)>,
    /// Created for the first collection.
    dumper: Option<SnapshotDumper>,
    has_parts: bool,
}

impl TypedValues {
    /// Completes entries from `snapshot`, as far as `detail` requires.
    pub fn new(
        kv: &Arc<Kv>,
        caller: &Caller,
        scoped: &ScopedNamespace,
        snapshot: CollectionSnapshot,
        detail: Detail,
    ) -> Self {
        let has_values = matches!(detail, Detail::Values | Detail::Parts);
        Self {
            has_parts: detail == Detail::Parts,
            reader: has_values.then(|| (Arc::clone(kv), caller.clone(), scoped.clone())),
            dumper: None,
            snapshot: (has_values || detail == Detail::Types).then_some(snapshot),
        }
    }

    /// Completes an entry, whose value may then be in `buffer`. Returns `None` if it has expired during the scan.
    /// With [`Detail::Parts`], the value is the part `from`, or else the first one.
    #[inline]
    pub fn resolve<'a>(
        &mut self,
        mut entry: EntryRef<'a>,
        from: Option<&NextPart>,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Option<EntryRef<'a>>> {
        let Some(snapshot) = self.snapshot.as_ref().filter(|_| entry.is_typed) else {
            return Ok(Some(entry));
        };
        if let Some((kv, caller, scoped)) = &self.reader {
            let dumper = self
                .dumper
                .get_or_insert_with(|| SnapshotDumper::new(kv, caller, scoped, snapshot.clone()));
            let dumped = if self.has_parts {
                dumper.dump_part(entry.key, from)
            } else {
                dumper.dump(entry.key)
            };
            (entry.kind, *buffer) = match dumped {
                Err(_) if snapshot.get(entry.key)?.is_none() => return Ok(None),
                dumped => dumped?,
            };
            entry.value = Some(buffer);
        } else {
            let Some(metadata) = snapshot.get(entry.key)? else {
                return Ok(None);
            };
            entry.kind =
                (!is_segmented(&metadata.value, true)).then(|| type_name(&metadata.value, true));
        }
        entry.is_typed = entry.kind.is_some();
        Ok(Some(entry))
    }
}

wire_enum!(Detail { 0 => Keys {}, 1 => Types {}, 2 => Values {}, 3 => Stored {}, 4 => Parts {} });

/// The value and the type name that a watch reports for the put of a typed value. A collection has a type name and no
/// value. A segmented string looks like a plain one, without a type name, unless its value was wanted and cannot be
/// read any more. Blocks.
pub fn typed_value(
    db: &Db,
    event: &WatchEvent<'_>,
    key: &[u8],
    stored: &[u8],
    has_values: bool,
) -> Result<(Vec<u8>, Option<&'static str>)> {
    let content = if has_values && has_content(stored) {
        content_at(db, (event.namespace, key), stored, event.version)?
    } else {
        None
    };
    let is_plain_string = is_segmented(stored, true) && (content.is_some() || !has_values);
    let kind = (!is_plain_string).then(|| type_name(stored, true));
    Ok((content.unwrap_or_default(), kind))
}

/// Rejects a collection: only the commands of its type can interpret its metadata.
pub fn require_content(found: Option<&Content>) -> Result<()> {
    match found.map(|found| &found.entry.value) {
        Some(value) if value.is_typed() => Err(wrong_type(type_name(value, true))),
        _ => Ok(()),
    }
}

/// Like [`require_content`], for the keys of a multi-get that other nodes have read.
///
/// # Errors
/// `wrong_type`, with the index of the first collection.
pub fn require_contents(fetched: Vec<Option<KeyValue>>) -> Result<Vec<Option<Content>>> {
    let content_of = |(index, found): (usize, Option<KeyValue>)| {
        let Some(found) = found else {
            return Ok(None);
        };
        if let Some(kind) = found.kind.as_ref().filter(|kind| *kind != DOCUMENT_TYPE) {
            return Err(wrong_type(kind).at(index));
        }
        let entry = Entry {
            value: found.value.into(),
            version: SeqNo(found.version),
            expires_at_ms: found.expires_at_ms,
        };
        let is_document = found.kind.is_some();
        Ok(Some(Content { entry, is_document }))
    };
    fetched.into_iter().enumerate().map(content_of).collect()
}

/// The error for a read of a string that finds a collection of this type.
pub fn wrong_type(kind: &str) -> Error {
    Error::new(Code::WrongType, format!("the key holds a {kind}"))
}
