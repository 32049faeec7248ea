//! The result of applying one write of a log entry.

use firn_common::wire::{Reader, Wire};
use firn_engine::SeqNo;
use firn_engine::key::NamespaceId;

/// The result of a write. It extends [`firn_engine::Outcome`] with the results that only shards have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The batch was written. For an empty batch, both versions are that of the last preceding operation.
    Written {
        /// Version of the first operation.
        first: SeqNo,
        /// Version of the last operation.
        last: SeqNo,
    },
    /// A condition did not hold; nothing was written.
    ConditionFailed {
        /// Index of the failed condition.
        index: u32,
        /// The version that the key has; `None` if it does not exist.
        actual: Option<SeqNo>,
    },
    /// The write refers to a namespace that does not exist; nothing was written.
    NamespaceNotFound,
    /// A namespace with this name already exists, with the given id.
    NamespaceExists(NamespaceId),
    /// The namespace was created with the given id.
    Created(NamespaceId),
    /// The namespace was dropped.
    Dropped,
    /// The name is invalid, the namespace cannot be dropped, or the precondition of a shard's step does not hold.
    Refused,
    /// The shard does not own a key of the write; nothing was written.
    WrongShard,
    /// An intent or a move holds a key of the write; nothing was written.
    Locked,
    /// The transaction has a committed record.
    Committed,
    /// The transaction has an aborted record.
    Aborted,
    /// The transaction has no record, and its deadline has passed. It can no longer commit.
    Expired,
    /// The attempt was [settled](crate::receipts) before it was applied. It has written nothing, and never will.
    Withdrawn,
    /// The outcome of the attempt to be settled is unknown: it has no receipt, but it may have been applied.
    Forgotten,
}

impl From<firn_engine::Outcome> for Outcome {
    fn from(outcome: firn_engine::Outcome) -> Self {
        use firn_engine::Outcome as Engine;
        match outcome {
            Engine::Written { first, last } => Self::Written { first, last },
            Engine::ConditionFailed { index, actual } => Self::ConditionFailed { index, actual },
            Engine::NamespaceNotFound => Self::NamespaceNotFound,
            Engine::NamespaceExists(id) => Self::NamespaceExists(id),
            Engine::Created(id) => Self::Created(id),
            Engine::Dropped => Self::Dropped,
            Engine::Refused => Self::Refused,
        }
    }
}

/// **Sent between nodes: never change or reuse a tag.** Tags from 8 on need format version 5, and from 13 on version 9.
impl Wire for Outcome {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Written { first, last } => {
                out.push(1);
                (*first, *last).put(out);
            }
            Self::ConditionFailed { index, actual } => {
                out.push(2);
                (*index, *actual).put(out);
            }
            Self::NamespaceNotFound => out.push(3),
            Self::NamespaceExists(id) => {
                out.push(4);
                id.put(out);
            }
            Self::Created(id) => {
                out.push(5);
                id.put(out);
            }
            Self::Dropped => out.push(6),
            Self::Refused => out.push(7),
            Self::WrongShard => out.push(8),
            Self::Locked => out.push(9),
            Self::Committed => out.push(10),
            Self::Aborted => out.push(11),
            Self::Expired => out.push(12),
            Self::Withdrawn => out.push(13),
            Self::Forgotten => out.push(14),
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(match r.u8()? {
            1 => Self::Written {
                first: SeqNo(Wire::get(r)?),
                last: SeqNo(Wire::get(r)?),
            },
            2 => Self::ConditionFailed {
                index: Wire::get(r)?,
                actual: Option::<u64>::get(r)?.map(SeqNo),
            },
            3 => Self::NamespaceNotFound,
            4 => Self::NamespaceExists(Wire::get(r)?),
            5 => Self::Created(Wire::get(r)?),
            6 => Self::Dropped,
            7 => Self::Refused,
            8 => Self::WrongShard,
            9 => Self::Locked,
            10 => Self::Committed,
            11 => Self::Aborted,
            12 => Self::Expired,
            13 => Self::Withdrawn,
            14 => Self::Forgotten,
            _ => return None,
        })
    }
}
