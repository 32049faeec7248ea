//! Lists.

use firn_rdb::Object;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{BAD_DATA, DataType, PartRead, Sample, Target};
use crate::object::part::{PartSize, Position};
use crate::storage::Collection;
use crate::storage::list::{End, List};
use crate::txn::Transaction;

pub(super) struct ListType;

impl DataType for ListType {
    fn read_part(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let Some(list) = List::view(txn, &found.key)? else {
            return Ok(None);
        };
        let first = match from {
            Some(Position::Index { index }) => index,
            _ => 0,
        };
        let mut elements = Vec::new();
        let mut next = None;
        if first < list.len() {
            list.each(txn, first, list.len() - 1, |element| {
                if size.admit(element.len())? {
                    elements.push(element.to_vec());
                } else {
                    let index = first + elements.len() as u64;
                    next = Some(Position::Index { index });
                }
                Ok(next.is_none())
            })?;
        }
        Ok(Some((Object::List(elements), next)))
    }

    fn write(&self, txn: &mut Transaction, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::List(elements) = object else {
            return Err(BAD_DATA);
        };
        let found = if target.is_continuation {
            List::fetch(txn, target.key)?
        } else {
            None
        };
        let mut list = found.unwrap_or_else(|| List::new(target.key));
        list.collection.expiry = target.expiry;
        for element in elements {
            list.push(txn, End::Right, element)?;
        }
        list.store(txn)
    }

    fn subkey_bytes(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        mut sample: Sample,
    ) -> Result<u64, CommandError> {
        let Some(list) = List::view(txn, &found.key)? else {
            return Ok(0);
        };
        if let Some(last) = list.len().min(sample.wanted).checked_sub(1) {
            list.each(txn, 0, last, |element| Ok(sample.add(element.len())))?;
        }
        Ok(sample.scaled_to(list.len()))
    }
}
