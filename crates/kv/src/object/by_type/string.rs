//! Strings. Only a segmented string has metadata, but an object is always stored whole.

use firn_rdb::Object;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{BAD_DATA, DataType, PartRead, Sample, Target};
use crate::object::part::{PartSize, Position};
use crate::storage::Collection;
use crate::txn::Transaction;

pub(super) struct StringType;

impl DataType for StringType {
    fn read_part(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        _: Option<Position>,
        _: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let string = txn.view_string(&found.key)?;
        Ok(string.map(|string| (Object::String(string.value.into_vec()), None)))
    }

    fn write(&self, txn: &mut Transaction, target: Target<'_>, object: &Object) -> CommandResult {
        match object {
            Object::String(value) if !target.is_continuation => {
                txn.put(target.key, value, target.expiry)
            }
            _ => Err(BAD_DATA),
        }
    }

    fn subkey_bytes(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        _: Sample,
    ) -> Result<u64, CommandError> {
        Ok(txn.string_len(&found.key)? as u64)
    }
}
