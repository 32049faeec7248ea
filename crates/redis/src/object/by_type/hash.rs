//! Hashes.

use firn_rdb::Object;

use crate::commands::hash::{self, expiry_of, value_of};
use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{
    BAD_DATA, DataType, Listpack, PartRead, Sample, Target, read_names,
};
use crate::object::part::{PartSize, Position};
use crate::state::parameters::Parameter;
use crate::storage::hash::Fields;
use crate::storage::{Collection, Type};

pub(super) struct HashType;

impl DataType for HashType {
    fn read_part(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let hash = Fields(found);
        let now = context.field_time_ms();
        let mut fields = Vec::new();
        let mut has_expired_fields = false;
        let next = read_names(context, &hash, from, |field, stored| {
            let Some(value) = value_of(stored, now) else {
                has_expired_fields = true;
                return Ok(true);
            };
            let is_admitted = size.admit(field.len() + value.len())?;
            if is_admitted {
                fields.push((field.to_vec(), value.to_vec(), expiry_of(stored)));
            }
            Ok(is_admitted)
        })?;
        if has_expired_fields {
            context.meet_expired_field(&hash.0.key, None);
        }
        Ok(Some((Object::HashWithExpiry(fields), next)))
    }

    fn write(&self, context: &mut Context, target: Target<'_>, object: &Object) -> CommandResult {
        let mut fields = Fields(target.open(context, Type::Hash)?);
        match object {
            Object::Hash(all) => {
                for (field, value) in all {
                    hash::put(context, &mut fields, field, value)?;
                }
            }
            Object::HashWithExpiry(all) => {
                for field in all {
                    hash::put_expiring(context, &mut fields, field)?;
                }
            }
            _ => return Err(BAD_DATA),
        }
        fields.store(context)
    }

    fn subkey_bytes(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        sample: Sample,
    ) -> Result<u64, CommandError> {
        sample.of_fields(context, &Fields(found))
    }

    fn encoding(
        &self,
        context: &mut Context,
        found: Box<Collection>,
    ) -> Result<&'static str, CommandError> {
        let hash = Fields(found);
        let mut listpack = Listpack::new(
            context,
            hash.len(),
            Parameter::HashEntries,
            Parameter::HashValueBytes,
        );
        let mut has_expiry = false;
        if listpack.fits {
            hash.each(context, |name, stored| {
                has_expiry |= expiry_of(stored).is_some();
                // At time 0 no field has expired.
                let value = value_of(stored, 0).unwrap_or_default();
                Ok(listpack.add(name) && listpack.add(value))
            })?;
        }
        Ok(match (listpack.fits, has_expiry) {
            (true, true) => "listpackex",
            (true, false) => "listpack",
            (false, _) => "hashtable",
        })
    }
}
