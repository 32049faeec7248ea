//! Sets.

use firn_rdb::Object;

use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{
    BAD_DATA, DataType, Listpack, PartRead, Sample, Target, read_names,
};
use crate::object::part::{PartSize, Position};
use crate::state::parameters::Parameter;
use crate::storage::hash::Fields;
use crate::storage::{Collection, Type};
use crate::syntax::args::integer;

pub(super) struct SetType;

impl DataType for SetType {
    fn read_part(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let mut members = Vec::new();
        let next = read_names(context, &Fields(found), from, |member, _| {
            let is_admitted = size.admit(member.len())?;
            if is_admitted {
                members.push(member.to_vec());
            }
            Ok(is_admitted)
        })?;
        Ok(Some((Object::Set(members), next)))
    }

    fn write(&self, context: &mut Context, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::Set(members) = object else {
            return Err(BAD_DATA);
        };
        let mut set = Fields(target.open(context, Type::Set)?);
        for member in members {
            set.put(context, member, b"")?;
        }
        set.store(context)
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
        let set = Fields(found);
        let mut is_intset =
            set.len() <= context.redis().parameters().limit(Parameter::IntsetEntries);
        if is_intset {
            set.each(context, |name, _| {
                is_intset = integer(name).is_some();
                Ok(is_intset)
            })?;
        }
        if is_intset {
            return Ok("intset");
        }
        let mut listpack = Listpack::new(
            context,
            set.len(),
            Parameter::SetEntries,
            Parameter::SetValueBytes,
        );
        if listpack.fits {
            set.each(context, |name, _| Ok(listpack.add(name)))?;
        }
        Ok(if listpack.fits {
            "listpack"
        } else {
            "hashtable"
        })
    }
}
