//! JSON documents.

use firn_json::Text;
use firn_rdb::Object;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{BAD_DATA, DataType, PartRead, Sample, Target};
use crate::object::part::{PartSize, Position};
use crate::storage::Collection;
use crate::storage::document::meter::JsonMeter;
use crate::storage::document::{Document, Metadata};
use crate::txn::Transaction;

pub(super) struct DocumentType;

impl DataType for DocumentType {
    fn read_part(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        _: Option<Position>,
        _: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let document = Document::view(txn, &found.key)?;
        Ok(document.map(|document| (Object::Json(document.into_text()), None)))
    }

    fn write(&self, txn: &mut Transaction, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::Json(input) = object else {
            return Err(BAD_DATA);
        };
        if target.is_continuation {
            return Err(BAD_DATA);
        }
        let text = JsonMeter::default().run(txn, |meter| Text::parse(input, meter))?;
        Document::create(txn, target.key, text.as_bytes(), target.expiry)
    }

    fn subkey_bytes(
        &self,
        _: &mut Transaction,
        found: Box<Collection>,
        _: Sample,
    ) -> Result<u64, CommandError> {
        Ok(Metadata::of(found).map_or(0, |metadata| metadata.len() as u64))
    }
}
