//! Sorted sets.

use firn_rdb::Object;

use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{BAD_DATA, DataType, Listpack, PartRead, Sample, Target};
use crate::object::part::{PartSize, Position};
use crate::state::parameters::Parameter;
use crate::storage::zset::{MemberRange, SortedSet};
use crate::storage::{Collection, Type};

pub(super) struct SortedSetType;

impl DataType for SortedSetType {
    fn read_part(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let range = match from {
            Some(Position::Member { member, score_bits }) => {
                MemberRange::starting_with(&member, f64::from_bits(score_bits))
            }
            _ => MemberRange::All,
        };
        let mut members = Vec::new();
        let mut next = None;
        SortedSet(found).each(context, &range, false, u64::MAX, |member, score| {
            if size.admit(member.len())? {
                members.push((member.to_vec(), score));
            } else {
                next = Some(Position::Member {
                    member: member.to_vec(),
                    score_bits: score.to_bits(),
                });
            }
            Ok(next.is_none())
        })?;
        Ok(Some((Object::SortedSet(members), next)))
    }

    fn write(&self, context: &mut Context, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::SortedSet(members) = object else {
            return Err(BAD_DATA);
        };
        let mut set = SortedSet(target.open(context, Type::SortedSet)?);
        for (member, score) in members {
            let old = set.score(context, member)?;
            set.put(context, member, *score, old)?;
        }
        set.store(context)
    }

    fn subkey_bytes(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        mut sample: Sample,
    ) -> Result<u64, CommandError> {
        let set = SortedSet(found);
        set.each(
            context,
            &MemberRange::All,
            false,
            sample.wanted,
            |member, score| {
                // A member and its score are stored twice.
                Ok(sample.add(2 * (member.len() + size_of_val(&score))))
            },
        )?;
        Ok(sample.scaled_to(set.len()))
    }

    fn encoding(
        &self,
        context: &mut Context,
        found: Box<Collection>,
    ) -> Result<&'static str, CommandError> {
        let set = SortedSet(found);
        let count = set.len();
        let mut listpack = Listpack::new(
            context,
            count,
            Parameter::SortedSetEntries,
            Parameter::SortedSetValueBytes,
        );
        if listpack.fits {
            set.each(context, &MemberRange::All, false, count, |name, _| {
                Ok(listpack.add(name))
            })?;
        }
        Ok(if listpack.fits {
            "listpack"
        } else {
            "skiplist"
        })
    }
}
