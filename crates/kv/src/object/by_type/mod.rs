//! How a value of each type is dumped, restored and measured.
//!
//! A new type needs a row in [`crate::storage::kind`], a [`DataType`] here, its commands, and a variant of
//! [`firn_rdb::Object`].
//! Expiry, renaming, copying, moves between shards, backups and garbage collection work on its metadata and subkeys
//! without knowing it.

pub mod descriptor;
mod document;
mod hash;
mod list;
mod set;
mod sorted_set;
mod stream;
mod string;

use descriptor::DataType;

use crate::storage::Type;

/// The behaviour of a type.
pub fn of(kind: Type) -> &'static dyn DataType {
    match kind {
        Type::Hash => &hash::HashType,
        Type::List => &list::ListType,
        Type::Set => &set::SetType,
        Type::SortedSet => &sorted_set::SortedSetType,
        Type::Stream => &stream::StreamType,
        Type::String => &string::StringType,
        Type::Document => &document::DocumentType,
    }
}
