//! Streams.

use firn_rdb::Object;

use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{BAD_DATA, DataType, PartRead, Sample, Target};
use crate::object::part::{PartSize, Position};
use crate::storage::stream::Stream;
use crate::storage::{Collection, Type};
use crate::txn::Transaction;

/// Approximate bytes of the two subkeys of a pending entry.
const PENDING_BYTES: u64 = 128;

pub(super) struct StreamType;

impl DataType for StreamType {
    fn read_part(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let from = match from {
            Some(Position::Stream { at }) => Some(at),
            _ => None,
        };
        let (part, next) = Stream::of(found).read_part(txn, from, &mut size)?;
        let next = next.map(|at| Position::Stream { at });
        Ok(Some((Object::Stream(Box::new(part)), next)))
    }

    fn write(&self, txn: &mut Transaction, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::Stream(stream) = object else {
            return Err(BAD_DATA);
        };
        Stream::of(target.open(txn, Type::Stream)?).add_object(txn, stream, target.expiry)
    }

    fn subkey_bytes(
        &self,
        txn: &mut Transaction,
        found: Box<Collection>,
        mut sample: Sample,
    ) -> Result<u64, CommandError> {
        let stream = Stream::of(found);
        stream.each_size(txn, sample.wanted, |len| Ok(sample.add(len)))?;
        let mut pending = 0;
        for group in stream.groups(txn)? {
            pending += stream.pending_count(txn, &group)?;
        }
        Ok(sample
            .scaled_to(stream.len)
            .saturating_add(PENDING_BYTES * pending))
    }
}
