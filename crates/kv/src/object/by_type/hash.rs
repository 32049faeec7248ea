//! Hashes.

use firn_rdb::Object;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{
    BAD_DATA, DataType, PartRead, Sample, Target, read_names,
};
use crate::object::part::{PartSize, Position};
use crate::storage::field::{self, value_of};
use crate::storage::hash::{Fields, expiry_of};
use crate::storage::{Collection, Type};
use crate::txn::Transaction;

pub(super) struct HashType;

impl DataType for HashType {
    fn read_part(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let hash = Fields(found);
        let now = txn.field_time_ms();
        let lead = txn.lead();
        let mut fields = Vec::new();
        let mut has_expired_fields = false;
        let next = read_names(txn, &hash, from, |field, stored| {
            let Some(value) = value_of(stored, now) else {
                has_expired_fields = true;
                return Ok(true);
            };
            let is_admitted = size.admit(field.len() + value.len())?;
            if is_admitted {
                let expires_at_ms = lead.show(expiry_of(stored));
                fields.push((field.to_vec(), value.to_vec(), expires_at_ms));
            }
            Ok(is_admitted)
        })?;
        if has_expired_fields {
            txn.meet_expired_field(&hash.0.key, None);
        }
        Ok(Some((Object::HashWithExpiry(fields), next)))
    }

    fn write(&self, txn: &mut Transaction, target: Target<'_>, object: &Object) -> CommandResult {
        let mut fields = Fields(target.open(txn, Type::Hash)?);
        match object {
            Object::Hash(all) => {
                for (field, value) in all {
                    field::put(txn, &mut fields, field, value)?;
                }
            }
            Object::HashWithExpiry(all) => {
                for field in all {
                    field::put_expiring(txn, &mut fields, field)?;
                }
            }
            _ => return Err(BAD_DATA),
        }
        fields.store(txn)
    }

    fn subkey_bytes(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        sample: Sample,
    ) -> Result<u64, CommandError> {
        sample.of_fields(txn, &Fields(found))
    }
}
