//! Lists.

use firn_rdb::Object;

use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::object::by_type::descriptor::{BAD_DATA, DataType, PartRead, Sample, Target};
use crate::object::part::{PartSize, Position};
use crate::state::parameters::Parameter;
use crate::storage::Collection;
use crate::storage::list::{End, List};
use crate::syntax::args::integer;

/// The bytes of a listpack without elements.
const EMPTY_LISTPACK_BYTES: u64 = 7;
/// The size of a list's listpack for the values -1 to -5 of `list-max-listpack-size`.
const LIST_BYTES: [u64; 5] = [4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];
/// Its size if that parameter is a number of elements.
const COUNTED_LIST_BYTES: u64 = 8 << 10;

/// The bytes of an element in a listpack: its header and content, and then their length in groups of seven bits.
fn listpack_bytes(element: &[u8]) -> u64 {
    let len = element.len() as u64;
    let bytes = match integer(element) {
        Some(0..=127) => 1,
        Some(-0x1000..0x1000) => 2,
        Some(-0x8000..0x8000) => 3,
        Some(-0x80_0000..0x80_0000) => 4,
        Some(-0x8000_0000..0x8000_0000) => 5,
        Some(_) => 9,
        None if len < 64 => 1 + len,
        None if len < 4_096 => 2 + len,
        None => 5 + len,
    };
    bytes + u64::from(bytes.ilog2() / 7 + 1)
}

pub(super) struct ListType;

impl DataType for ListType {
    fn read_part(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        from: Option<Position>,
        mut size: PartSize,
    ) -> Result<Option<PartRead>, CommandError> {
        let Some(list) = List::view(context, &found.key)? else {
            return Ok(None);
        };
        let first = match from {
            Some(Position::Index { index }) => index,
            _ => 0,
        };
        let mut elements = Vec::new();
        let mut next = None;
        if first < list.len() {
            list.each(context, first, list.len() - 1, |element| {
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

    fn write(&self, context: &mut Context, target: Target<'_>, object: &Object) -> CommandResult {
        let Object::List(elements) = object else {
            return Err(BAD_DATA);
        };
        let found = if target.is_continuation {
            List::fetch(context, target.key)?
        } else {
            None
        };
        let mut list = found.unwrap_or_else(|| List::new(target.key));
        list.collection.expiry = target.expiry;
        for element in elements {
            list.push(context, End::Right, element)?;
        }
        list.store(context)
    }

    fn subkey_bytes(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        mut sample: Sample,
    ) -> Result<u64, CommandError> {
        let Some(list) = List::view(context, &found.key)? else {
            return Ok(0);
        };
        if let Some(last) = list.len().min(sample.wanted).checked_sub(1) {
            list.each(context, 0, last, |element| Ok(sample.add(element.len())))?;
        }
        Ok(sample.scaled_to(list.len()))
    }

    fn encoding(
        &self,
        context: &mut Context,
        found: Box<Collection>,
    ) -> Result<&'static str, CommandError> {
        let size = context.redis().parameters().value(Parameter::ListSize);
        let (max_len, max_bytes) = if size < 0 {
            let level = size.unsigned_abs().min(LIST_BYTES.len() as u64) as usize;
            (u64::MAX, LIST_BYTES[level - 1])
        } else {
            (size.unsigned_abs().max(1), COUNTED_LIST_BYTES)
        };
        let mut bytes = EMPTY_LISTPACK_BYTES;
        if let Some(list) = List::view(context, &found.key)?
            && let Some(last) = list.len().checked_sub(1)
        {
            // Each element takes at least one byte.
            if list.len() > max_len.min(max_bytes) {
                return Ok("quicklist");
            }
            list.each(context, 0, last, |element| {
                bytes += listpack_bytes(element);
                Ok(bytes <= max_bytes)
            })?;
        }
        Ok(if bytes <= max_bytes {
            "listpack"
        } else {
            "quicklist"
        })
    }
}
