//! Calls without their types, so that sending and retrying are compiled once for all kinds of calls.

use std::any::Any;

use firn_api::code::Code;
use firn_common::wire::Wire;
use firn_replica::shard::ShardId;
use firn_store::error::{Error, Result};

use crate::rpc::message::{Call, encode_request};

/// A call or a reply of any type.
pub(super) type AnyValue = Box<dyn Any + Send>;

/// The kind of a call, and the results of the methods of [`Call`] that have these names.
#[derive(Clone, Copy, Debug)]
pub(super) struct Properties {
    pub(super) kind: u8,
    pub(super) is_repeatable: bool,
    pub(super) is_change: bool,
    pub(super) can_be_settled: bool,
    pub(super) needs_leader: bool,
    pub(super) is_served_while_stopping: bool,
}

/// What a sender needs of a [`Call`].
pub(super) trait AnyCall: Sync {
    fn properties(&self) -> Properties;

    /// A copy for this node, which serves it without encoding.
    fn to_value(&self) -> AnyValue;

    fn encode(&self, sender: ShardId) -> Vec<u8>;

    /// Decodes what follows the header of a response.
    fn decode_result(&self, bytes: &[u8]) -> Option<Result<AnyValue>>;
}

impl<C: Call> AnyCall for C {
    fn properties(&self) -> Properties {
        Properties {
            kind: C::KIND,
            is_repeatable: self.is_repeatable(),
            is_change: self.is_change(),
            can_be_settled: self.can_be_settled(),
            needs_leader: self.needs_leader(),
            is_served_while_stopping: self.is_served_while_stopping(),
        }
    }

    fn to_value(&self) -> AnyValue {
        Box::new(self.clone())
    }

    fn encode(&self, sender: ShardId) -> Vec<u8> {
        encode_request(sender, self)
    }

    fn decode_result(&self, bytes: &[u8]) -> Option<Result<AnyValue>> {
        match Result::<C::Reply>::from_bytes(bytes)? {
            Ok(reply) => Some(Ok(Box::new(reply))),
            Err(error) => Some(Err(error)),
        }
    }
}

/// Converts a type-erased call or reply back to its type.
///
/// # Errors
/// The value has another type, because two calls have the same kind.
pub(super) fn downcast<T: 'static>(value: AnyValue) -> Result<T> {
    match value.downcast() {
        Ok(value) => Ok(*value),
        Err(_) => Err(unknown_call()),
    }
}

/// The error for a kind of call that the receiver does not know. Senders recognize it by its text, so the text must not
/// change.
pub(super) fn unknown_call() -> Error {
    let detail =
        "a node of another shard runs a build that does not know this request; upgrade all shards";
    Error::new(Code::Unsupported, detail)
}
