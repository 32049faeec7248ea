//! The stored form of a shard's state: rows of the system namespace [`NAMESPACE`].
//!
//! A value is a version byte (1), followed by the [encoding](firn_common::wire) of its type.
//!
//! | Key | Value |
//! |---|---|
//! | `self` | [`SelfRow`] |
//! | `disabled` | nothing; the row exists while sharding is disabled |
//! | `suspended` | the catalog's version when the shard was suspended; the row exists until it resumes |
//! | `catalog` | [`CatalogVersion`](crate::shard::types::CatalogVersion) |
//! | `ranges/ID` | the owned spans of the namespace with this decimal ID, each with its epoch |
//! | `out`, `in` | the [`PieceState`](crate::shard::types::PieceState) that is leaving or arriving |
//! | `intent/TXN` | [`Intent`](crate::shard::intent::Intent); `TXN` is 32 hexadecimal digits |
//! | `record/TXN` | [`Record`](crate::shard::types::Record) |
//! | `accepted` | the last [`Piece`](crate::shard::types::Piece) that has arrived. Only watches use it. |
//! | `step` | [`StepRow`] of the latest step. Only the changefeed's readers use it. |
//!
//! Without a row `ranges/ID`, the catalog shard owns the whole namespace, and other shards own nothing of it.

use firn_common::wire::Wire;
use firn_common::wire_struct;
use firn_engine::key::NamespaceId;

use crate::index_marks;
use crate::shard::types::{Causes, Identity, TxnId};

/// The system namespace of the rows. It exists only in a shard.
pub const NAMESPACE: &str = "\u{1}shard";
/// The system namespace that lists the shards and the move jobs.
pub const CATALOG_NAMESPACE: &str = "\u{1}catalog";
/// The system namespace that stores users and roles.
pub const USERS_NAMESPACE: &str = "\u{1}access";
/// The system namespaces that only the catalog shard may change, and that the other shards copy.
pub const COPIED_NAMESPACES: [&str; 5] = [
    index_marks::DEFINITIONS,
    CATALOG_NAMESPACE,
    USERS_NAMESPACE,
    "\u{1}functions",
    "\u{1}scripts",
];

/// Whether `name` is that of a system namespace. Clients can neither create nor see one, because their namespace names
/// cannot contain control characters.
#[inline]
pub fn is_system(name: &str) -> bool {
    name.starts_with(char::is_control)
}

const VERSION: u8 = 1;

/// The key of the [`SelfRow`].
pub const SELF: &str = "self";
/// The key of the row that ends sharding.
pub const DISABLED: &str = "disabled";
/// The key of the row that suspends the shard.
pub const SUSPENDED: &str = "suspended";
/// The key of the catalog's version.
pub const CATALOG: &str = "catalog";
/// The key of the piece that is leaving.
pub const OUTGOING: &str = "out";
/// The key of the piece that is arriving.
pub const INCOMING: &str = "in";
/// The key of the last piece that has arrived.
pub const ACCEPTED: &str = "accepted";
/// The key of the [`StepRow`].
pub const STEP: &str = "step";

/// The key of a namespace's owned ranges.
pub fn ranges(namespace: NamespaceId) -> String {
    format!("ranges/{}", namespace.0)
}

/// The key of an intent.
pub fn intent(id: TxnId) -> String {
    format!("intent/{id}")
}

/// The key of a transaction's record.
pub fn record(id: TxnId) -> String {
    format!("record/{id}")
}

/// Which shard this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SelfRow {
    /// The store and the shard.
    pub identity: Identity,
    /// Whether the shard has left the store. It then accepts no piece and decides no transaction.
    pub is_retired: bool,
}
wire_struct!(SelfRow {
    identity,
    is_retired
});

/// Marks a batch of the changefeed as a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepRow {
    /// The tag of the [step](crate::shard::step::Step), or 0 if the state machine wrote the batch on its own.
    pub kind: u16,
    /// The versions of other shards that the step depends on.
    pub causes: Causes,
}
wire_struct!(StepRow { kind, causes });

/// Encodes the value of a row.
pub fn encode(value: &impl Wire) -> Vec<u8> {
    let mut out = vec![VERSION];
    value.put(&mut out);
    out
}

/// Decodes the value of a row.
pub fn decode<T: Wire>(bytes: &[u8]) -> Option<T> {
    T::from_bytes(bytes.strip_prefix(&[VERSION])?)
}
