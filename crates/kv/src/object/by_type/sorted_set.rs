//! Sorted sets.

use firn_rdb::Object;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{BAD_DATA, DataType, PartRead, Sample, Target};
use crate::object::part::{PartSize, Position};
use crate::storage::zset::{MemberRange, SortedSet};
use crate::storage::{Collection, Type};
use crate::txn::Transaction;

pub(super) struct SortedSetType;

impl DataType for SortedSetType {
    fn read_part(
        &self,
        txn: &mut Transaction,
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
        SortedSet(found).each(txn, &range, false, u64::MAX, |member, score| {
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

    fn write(&self, txn: &mut Transaction, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::SortedSet(members) = object else {
            return Err(BAD_DATA);
        };
        let mut set = SortedSet(target.open(txn, Type::SortedSet)?);
        for (member, score) in members {
            let old = set.score(txn, member)?;
            set.put(txn, member, *score, old)?;
        }
        set.store(txn)
    }

    fn subkey_bytes(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        mut sample: Sample,
    ) -> Result<u64, CommandError> {
        let set = SortedSet(found);
        set.each(
            txn,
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
}
