//! Reads the hash or JSON document at a key, in order to index it or to evaluate a query on it.

use firn_api::code::Code;
use firn_json::Need;
use firn_kv::storage::document::Document;
use firn_kv::storage::field::value_of;
use firn_kv::storage::hash::{Fields, expiry_of};
use firn_kv::storage::{Collection, Type};
use firn_search::stored::Stored;
use firn_search::{Content, Field, KeyType, Schema};
use firn_store::budget::Usage;
use firn_store::error::Error;

use crate::context::Context;
use crate::error::CommandError;

/// The most memory that the words and values of a document need, for each of its bytes.
const MEMORY_PER_BYTE: usize = 8;
/// The memory for a document of fewer bytes than this is not charged to the memory budget.
const MIN_COUNTED_BYTES: usize = 16 << 10;

/// Treats a key of another type as missing.
fn unless_wrong_type<T>(read: Result<Option<T>, CommandError>) -> Result<Option<T>, CommandError> {
    match read {
        Err(error) if error.is_wrong_type() => Ok(None),
        other => other,
    }
}

fn field_of(name: &[u8], stored: &[u8], now_ms: u64) -> Option<Field> {
    Some(Field {
        name: name.to_vec(),
        value: value_of(stored, now_ms)?.to_vec(),
        expires: expiry_of(stored).is_some(),
    })
}

impl Context {
    fn read_fields(
        &mut self,
        hash: &Fields,
        names: Option<&[&[u8]]>,
        now_ms: u64,
    ) -> Result<Vec<Field>, CommandError> {
        let mut fields = Vec::new();
        if let Some(names) = names.filter(|_| hash.0.external().is_some()) {
            for name in names {
                fields.extend(
                    hash.get(self, name)?
                        .and_then(|stored| field_of(name, &stored, now_ms)),
                );
            }
            return Ok(fields);
        }
        let memory = hash.0.external().map(|_| self.memory());
        hash.each(self, |name, stored| {
            if let Some(memory) = &memory {
                memory.add_element(size_of::<Field>() + name.len() + stored.len())?;
            }
            if names.is_none_or(|names| names.binary_search(&name).is_ok()) {
                fields.extend(field_of(name, stored, now_ms));
            }
            Ok(true)
        })?;
        Ok(fields)
    }

    /// Reads a key of the selected database, and returns its content and its deadline in Unix milliseconds. `None` if
    /// the key is missing or does not have the schema's type.
    ///
    /// For a hash, reads the fields in `names` (all fields if `None`) that have not expired by `now_ms`. For a large
    /// JSON document, `Some` in `names` reads only the parts that the schema's paths need.
    pub(crate) fn read_content(
        &mut self,
        schema: &Schema,
        key: &[u8],
        names: Option<&[&[u8]]>,
        now_ms: u64,
    ) -> Result<Option<(Content, Option<u64>)>, CommandError> {
        if schema.key_type == KeyType::Json {
            let paths = names.map_or(&[][..], |_| &schema.paths);
            let found = unless_wrong_type(Document::view_for(self, key, paths, Need::Whole))?;
            return Ok(found.map(|document| {
                let deadline_ms = document.expiry.map(|expiry| expiry.at_ms);
                (Content::Json(document.into_text()), deadline_ms)
            }));
        }
        let Some(hash) = unless_wrong_type(Collection::view(self, key, Type::Hash))?.map(Fields)
        else {
            return Ok(None);
        };
        let fields = self.read_fields(&hash, names, now_ms)?;
        let is_alive = |stored: &[u8]| value_of(stored, now_ms).is_some();
        let exists = !fields.is_empty() || !hash.may_expire() || hash.any(self, is_alive)?;
        Ok(exists.then_some((
            Content::Hash(fields),
            hash.0.expiry.map(|expiry| expiry.at_ms),
        )))
    }

    /// Counts the memory for the words and values of a document.
    pub(super) fn charge_content(&self, content: &Content) -> Result<(), Error> {
        let bytes = content.bytes();
        if bytes < MIN_COUNTED_BYTES {
            return Ok(());
        }
        // Cap the charge at half of the budget. Any document that could be stored can then be searched, if few other
        // requests are in flight.
        let most = usize::try_from(self.store().limits().inflight_bytes / 2).unwrap_or(usize::MAX);
        self.memory()
            .raise(Usage::Intermediate, most.min(MEMORY_PER_BYTE * bytes))
    }

    /// Reads the document at `key` for indexing. Its memory stays charged until the next call.
    pub(super) fn read_to_index(
        &mut self,
        schema: &Schema,
        key: &[u8],
    ) -> Result<Option<Stored>, Error> {
        self.meter.release(Usage::Intermediate);
        match self.read_stored(schema, key) {
            Ok(stored) => Ok(stored),
            Err(CommandError::Failed(error))
                if error.code != Code::Corruption && !self.exceeds_budget(&error) =>
            {
                Err(*error)
            }
            // The key is damaged or too large, so every retry would fail too and block all other keys. Index the key
            // without content instead, which makes each search read it.
            Err(_) => {
                let expiry = self.view(key).ok().flatten().and_then(|found| found.expiry);
                Ok(Some(Stored {
                    deadline_ms: expiry.map(|expiry| expiry.at_ms),
                    ..Stored::default()
                }))
            }
        }
    }

    fn read_stored(&mut self, schema: &Schema, key: &[u8]) -> Result<Option<Stored>, CommandError> {
        let Some((content, deadline_ms)) =
            self.read_content(schema, key, Some(&schema.fields()), 0)?
        else {
            return Ok(None);
        };
        self.charge_content(&content)?;
        let field_deadline_ms = match &content {
            Content::Hash(fields)
                if fields.is_empty() || fields.iter().any(|field| field.expires) =>
            {
                self.field_deadline(key, fields)?
            }
            _ => None,
        };
        Ok(Some(Stored {
            content: Some(content),
            deadline_ms,
            field_deadline_ms,
        }))
    }

    /// The earliest deadline among `fields` of the hash at `key`, in Unix milliseconds. If `fields` is empty, the
    /// deadline of the hash's first field, until which the hash is sure to exist.
    fn field_deadline(
        &mut self,
        key: &[u8],
        fields: &[Field],
    ) -> Result<Option<u64>, CommandError> {
        let Some(hash) = Collection::view(self, key, Type::Hash)?
            .map(Fields)
            .filter(Fields::may_expire)
        else {
            return Ok(None);
        };
        let mut deadlines = Vec::new();
        for field in fields.iter().filter(|field| field.expires) {
            deadlines.extend(hash.get(self, &field.name)?.as_deref().and_then(expiry_of));
        }
        if fields.is_empty() {
            hash.each(self, |_, stored| {
                deadlines.extend(expiry_of(stored));
                Ok(false)
            })?;
        }
        Ok(deadlines.into_iter().min())
    }

    fn exceeds_budget(&self, error: &Error) -> bool {
        error.code == Code::InvalidArgument
            && error.limit == Some(self.store().limits().inflight_bytes)
    }
}
