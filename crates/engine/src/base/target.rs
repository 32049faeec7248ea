//! Identifies the namespace that an operation of a batch was meant for.
//!
//! Every database numbers its namespaces from 0, so an ID alone cannot show that a handle came from another database. A
//! [`Target`] adds a hash of the name, which the commit path compares with the namespace that has the ID.
//!
//! The methods of a batch take `impl Into<NamespaceId>`, and an ID is a public tuple of one number. So the name cannot
//! pass through the argument. Instead the conversion of a handle leaves its target in a thread-local cell, which
//! [`Target::of`] empties before the conversion and reads after it.

use std::cell::Cell;

use crate::base::key::NamespaceId;

/// A namespace as a caller named it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) id: NamespaceId,
    /// The hash of the name; `None` if the caller passed only an ID.
    pub(crate) name_hash: Option<u64>,
}

thread_local! {
    /// The target of the handle that this thread converted last.
    static CONVERTED: Cell<Option<Target>> = const { Cell::new(None) };
}

impl Target {
    /// The target of a handle or an ID.
    #[inline]
    pub(crate) fn of(namespace: impl Into<NamespaceId>) -> Self {
        CONVERTED.set(None);
        let id = namespace.into();
        let of_handle = CONVERTED.get().filter(|target| target.id == id);
        of_handle.unwrap_or(Self {
            id,
            name_hash: None,
        })
    }

    /// Converts a handle's target to its ID, and lets an enclosing [`Target::of`] see all of it.
    #[inline]
    pub(crate) fn into_id(self) -> NamespaceId {
        CONVERTED.set(Some(self));
        self.id
    }
}
