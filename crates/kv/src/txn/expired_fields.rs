//! The expiry of a hash field is a write.
//!
//! A step that meets an expired field is rolled back. The field is then deleted in the same transaction, and the step
//! runs again, so that all of its commands agree. That changes the version of the hash. So a concurrent transaction
//! that saw the field alive conflicts and cannot bring it back, and `WATCH`, caches and notifications learn of it as of
//! any other write.
//!
//! One deletion is enough for that. So the second run only leaves out the expired fields that remain. For a step that
//! cannot write, see [`Upkeep`].

use std::collections::BTreeMap;

use firn_store::backend::ScopedNamespace;
use firn_store::txn::job::Upkeep;

/// One step deletes at most this many expired fields of a hash. The background task deletes the others.
pub const MAX_DELETED_FIELDS: usize = 1_000;

/// A hash in which a command has met expired fields.
#[derive(Debug)]
pub struct Met {
    /// The number of its database.
    pub db: usize,
    /// Its namespace.
    pub ns: ScopedNamespace,
    /// Empty if they must be searched for.
    pub fields: Vec<Vec<u8>>,
}

/// What the running step has met.
#[derive(Debug, Default)]
pub struct ExpiredFields {
    /// By the ID of the namespace and the key.
    pub hashes: BTreeMap<(u32, Vec<u8>), Met>,
    /// Whether steps may write for this reason. If it is skipped, fields are only left out. If it is refused, they
    /// stay alive for [`RETRY_LIMIT`](firn_store::backend::expiry::RETRY_LIMIT), because a renewal may be on its way.
    pub upkeep: Upkeep,
    /// Whether the running command is the one that deletes expired fields.
    pub is_deleting: bool,
}

impl ExpiredFields {
    /// Whether the step has met an expired field.
    #[inline]
    pub fn any(&self) -> bool {
        !self.hashes.is_empty()
    }

    /// Forgets them, before the next step.
    pub fn forget(&mut self) {
        self.hashes.clear();
    }
}
