//! Sets.

use firn_rdb::Object;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{
    BAD_DATA, DataType, PartRead, Sample, Target, read_names,
};
use crate::object::part::{PartSize, Position};
use crate::storage::hash::Fields;
use crate::storage::{Collection, Type};
use crate::txn::Transaction;

pub(super) struct SetType;

impl DataType for SetType {
    fn read_part(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let mut members = Vec::new();
        let next = read_names(txn, &Fields(found), from, |member, _| {
            let is_admitted = size.admit(member.len())?;
            if is_admitted {
                members.push(member.to_vec());
            }
            Ok(is_admitted)
        })?;
        Ok(Some((Object::Set(members), next)))
    }

    fn write(&self, txn: &mut Transaction, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::Set(members) = object else {
            return Err(BAD_DATA);
        };
        let mut set = Fields(target.open(txn, Type::Set)?);
        for member in members {
            set.put(txn, member, b"")?;
        }
        set.store(txn)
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
