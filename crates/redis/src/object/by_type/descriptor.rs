//! The interface of a data type, and what its implementations share.

use firn_rdb::Object;
use firn_store::expiry::Expiry;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error};
use crate::object::part::{PartSize, Position};
use crate::state::parameters::Parameter;
use crate::storage::hash::Fields;
use crate::storage::{Collection, Type};

pub(crate) const BAD_DATA: CommandError = command_error("ERR Bad data format");
/// Approximate bytes that the engine stores for an entry besides its key and value.
pub(crate) const ENTRY_OVERHEAD_BYTES: u64 = 24;

/// A value or a part of it, and where the next part begins.
pub(crate) type PartRead = (Object, Option<Position>);

/// What differs between the types for commands that take keys of any type. `found` is always of the type.
pub(crate) trait DataType {
    /// Reads the part that begins at `from`, or else the first one. `None` if the key has expired meanwhile.
    fn read_part(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        from: Option<Position>,
        size: PartSize,
    ) -> Result<Option<PartRead>, CommandError>;

    /// Stores an object of this type.
    fn write(&self, context: &mut Context, target: Target<'_>, object: &Object) -> CommandResult;

    /// Estimates the bytes of the subkeys of an external value.
    fn subkey_bytes(
        &self,
        context: &mut Context,
        found: Box<Collection>,
        sample: Sample,
    ) -> Result<u64, CommandError>;

    /// The encoding that Redis 7.4 would use, with the thresholds that `CONFIG SET` can change.
    fn encoding(
        &self,
        context: &mut Context,
        found: Box<Collection>,
    ) -> Result<&'static str, CommandError>;
}

/// Where an object is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) expiry: Option<Expiry>,
    /// Whether the object is added to the value that is there. Otherwise the key is not read.
    pub(crate) is_continuation: bool,
}

impl Target<'_> {
    /// The collection to which the elements are added.
    pub(super) fn open(
        self,
        context: &mut Context,
        kind: Type,
    ) -> Result<Box<Collection>, CommandError> {
        let found = if self.is_continuation {
            Collection::fetch(context, self.key, kind)?
        } else {
            None
        };
        let mut collection = found.unwrap_or_else(|| Collection::new(self.key, kind));
        collection.expiry = self.expiry;
        Ok(collection)
    }
}

/// The sizes of the first elements of a collection.
#[derive(Debug)]
pub(crate) struct Sample {
    /// How many elements to measure.
    pub(super) wanted: u64,
    seen: u64,
    bytes: u64,
}

impl Sample {
    pub(crate) fn new(wanted: u64) -> Self {
        Self {
            wanted,
            seen: 0,
            bytes: 0,
        }
    }

    /// Adds an element. Returns whether more are wanted.
    pub(super) fn add(&mut self, len: usize) -> bool {
        self.seen += 1;
        self.bytes += len as u64 + ENTRY_OVERHEAD_BYTES;
        self.seen < self.wanted
    }

    /// The estimated bytes of `count` elements.
    pub(super) fn scaled_to(&self, count: u64) -> u64 {
        let bytes = u128::from(self.bytes) * u128::from(count) / u128::from(self.seen.max(1));
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// The estimated bytes of a hash or a set.
    pub(super) fn of_fields(
        mut self,
        context: &mut Context,
        fields: &Fields,
    ) -> Result<u64, CommandError> {
        fields.each_paged(context, |_, name, value| {
            Ok(self.add(name.len() + value.len()))
        })?;
        Ok(self.scaled_to(fields.len()))
    }
}

/// Finds out whether a collection fits a listpack.
pub(super) struct Listpack {
    max_element_bytes: u64,
    pub(super) fits: bool,
}

impl Listpack {
    /// For a collection of `count` elements, and the parameters that limit their number and size.
    pub(super) fn new(context: &Context, count: u64, entries: Parameter, bytes: Parameter) -> Self {
        let parameters = context.redis().parameters();
        Self {
            max_element_bytes: parameters.limit(bytes),
            fits: count <= parameters.limit(entries),
        }
    }

    /// Returns whether the collection still fits.
    pub(super) fn add(&mut self, element: &[u8]) -> bool {
        self.fits &= element.len() as u64 <= self.max_element_bytes;
        self.fits
    }
}

/// Visits the elements of a hash or a set until `admit` returns `false`, and returns the position of that element.
pub(super) fn read_names(
    context: &mut Context,
    fields: &Fields,
    from: Option<Position>,
    mut admit: impl FnMut(&[u8], &[u8]) -> Result<bool, CommandError>,
) -> Result<Option<Position>, CommandError> {
    let mut next = None;
    let visit = |name: &[u8], stored: &[u8]| {
        if !admit(name, stored)? {
            let name = name.to_vec();
            next = Some(Position::Name { name });
        }
        Ok(next.is_none())
    };
    match from {
        Some(Position::Name { name }) => fields.each_from(context, &name, visit)?,
        _ => fields.each(context, visit)?,
    }
    Ok(next)
}
