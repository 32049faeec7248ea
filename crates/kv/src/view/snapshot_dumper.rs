//! Reads collections and segmented strings from a snapshot, for scans.

use std::sync::Arc;

use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use firn_common::wire::Wire as _;
use firn_rdb::Object;
use firn_rdb::part::Part;
use firn_store::access::Caller;
use firn_store::backend::ScopedNamespace;
use firn_store::budget::Usage;
use firn_store::error::Error;
use firn_store::store::read::CollectionSnapshot;
use firn_store::txn::job::Upkeep;
use firn_store::txn::write_set::WriteSet;

use crate::error::CommandError;
use crate::object::by_type::descriptor::PartRead;
use crate::object::dump::{read_part, whole_payload};
use crate::object::part::{NextPart, Position};
use crate::state::Kv;
use crate::txn::Transaction;

/// A type name and a value: a collection's `DUMP` payload, a document's text, or a string's bytes. A string has no type
/// name.
pub type Dumped = (Option<&'static str>, Vec<u8>);

/// Reads the typed values of a namespace from a snapshot. The value read last counts against the memory budget.
#[derive(Debug)]
pub struct SnapshotDumper(Box<Transaction>);

/// The error for a value that cannot be read. It names the key, because the user of a scan does not know it.
fn unreadable(key: &[u8], failure: Option<CommandError>) -> Error {
    let key = key.escape_ascii();
    match failure {
        Some(CommandError::Failed(error)) if error.code == Code::InvalidArgument => Error {
            detail: format!(
                "the key \"{key}\" cannot be read whole, because {}; `firn export` reads it in parts",
                error.detail
            ),
            ..*error
        },
        Some(CommandError::Failed(error)) => *error,
        _ => Error::new(
            Code::Corruption,
            format!("the collection or large string \"{key}\" cannot be read: verify the store"),
        ),
    }
}

impl SnapshotDumper {
    /// Creates a reader for a namespace at a snapshot.
    pub fn new(
        kv: &Arc<Kv>,
        caller: &Caller,
        scoped: &ScopedNamespace,
        snapshot: CollectionSnapshot,
    ) -> Self {
        let mut txn = Transaction::new(Arc::clone(kv), caller.clone());
        txn.ns = scoped.clone();
        if let Some(time_ms) = snapshot.field_time_ms() {
            txn.set_time_ms(time_ms);
        }
        txn.snapshot = Some(snapshot);
        txn.may_block = true;
        txn.expired_fields.upkeep = Upkeep::Skipped;
        Self(Box::new(txn))
    }

    /// Makes the reader see these writes on top of its snapshot.
    pub fn with_writes(mut self, writes: WriteSet) -> Self {
        self.0.use_write_set(writes);
        self
    }

    fn read(&mut self, key: &[u8], from: Option<Position>) -> Result<PartRead, Error> {
        self.0.meter.release(Usage::Intermediate);
        let read = read_part(&mut self.0, key, from);
        let read = read.map_err(|failure| unreadable(key, Some(failure)))?;
        read.ok_or_else(|| unreadable(key, None))
    }

    /// Reads the typed value at `key`. A collection becomes a `DUMP` payload.
    ///
    /// # Errors
    /// The key has expired, or the value is damaged or does not fit in the memory budget.
    pub fn dump(&mut self, key: &[u8]) -> Result<Dumped, Error> {
        let first = self.read(key, None)?;
        match first.0 {
            Object::String(value) => return Ok((None, value)),
            Object::Json(text) => return Ok((Some(DOCUMENT_TYPE), text)),
            _ => {}
        }
        let kind = first.0.type_name();
        let payload = whole_payload(&mut self.0, key, first);
        let payload = payload.map_err(|failure| unreadable(key, Some(failure)))?;
        Ok((Some(kind), payload.ok_or_else(|| unreadable(key, None))?))
    }

    /// Like [`SnapshotDumper::dump`], but of a large collection it reads only the part `from`, or else the first.
    ///
    /// # Errors
    /// The key has expired, or the value is damaged.
    pub fn dump_part(&mut self, key: &[u8], from: Option<&NextPart>) -> Result<Dumped, Error> {
        let position = from.map(|from| {
            Position::from_bytes(&from.position).ok_or_else(|| Error::invalid("an invalid part"))
        });
        let (object, next) = self.read(key, position.transpose()?)?;
        match object {
            Object::String(value) => return Ok((None, value)),
            Object::Json(text) => return Ok((Some(DOCUMENT_TYPE), text)),
            _ => {}
        }
        let next = next.map(|next| next.to_bytes()).unwrap_or_default();
        let part = Part {
            number: from.map_or(0, |from| from.number),
            next: &next,
        };
        let payload = part.encode(&object);
        let kind = object.type_name();
        drop(object);
        self.0.memory().set(Usage::Intermediate, payload.len())?;
        Ok((Some(kind), payload))
    }
}
