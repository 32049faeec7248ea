//! Command errors, and the reasons for which a command must be rerun.

use std::borrow::Cow;

use firn_api::code::Code;
use firn_common::{Span, wire_enum, wire_struct};
use firn_replica::shard::rows;
use firn_store::backend::cold::try_read;
use firn_store::error::Error;

use crate::data_error::DataError;

/// The result of a command. On success the command has written its reply.
pub type CommandResult = Result<(), CommandError>;

/// Why a command did not write a reply.
#[derive(Debug, derive_more::From)]
pub enum CommandError {
    /// An error reply that a front end has worded itself. This crate only passes it on.
    Error(Cow<'static, str>),
    /// The stored data does not allow the operation.
    #[from]
    Data(DataError),
    /// An error from the service.
    #[from]
    Failed(Box<Error>),
    /// The command must be rerun by the executor.
    NeedsTransaction,
    /// The command must be rerun after a wait.
    #[from]
    Wait(Wait),
    /// This shard cannot run the command now. It has changed nothing, and must be routed again.
    Fenced(Box<Fenced>),
}

/// The access that stopped a command of a sharded store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fenced {
    /// The name of the namespace.
    pub namespace: String,
    /// The keys of the access.
    pub span: Span,
    /// What stopped it.
    pub by: FencedBy,
}
wire_struct!(Fenced {
    namespace,
    span,
    by
});

/// What stopped the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencedBy {
    /// The shard owns neither these keys nor any that the command used before.
    Owner,
    /// The keys are locked by a two-phase commit or by a move between shards.
    Lock,
    /// The command needs keys of this shard and of another.
    Boundary,
}
wire_enum!(FencedBy { 1 => Owner {}, 2 => Lock {}, 3 => Boundary {} });

impl Fenced {
    /// The error for a command that would change the catalog, but runs in a shard that does not hold it. `has_own_key`
    /// says whether the command has already used a key of this shard.
    pub fn catalog(has_own_key: bool) -> CommandError {
        CommandError::Fenced(Box::new(Self {
            namespace: rows::CATALOG_NAMESPACE.to_owned(),
            span: Span::ALL,
            by: if has_own_key {
                FencedBy::Boundary
            } else {
                FencedBy::Owner
            },
        }))
    }

    /// The error for a read during which the shard's state changed. It names no keys, so the command is retried without
    /// waiting for a lock.
    pub fn outdated(namespace: &str) -> CommandError {
        CommandError::Fenced(Box::new(Self {
            namespace: namespace.to_owned(),
            span: Span::new(&[], Some(&[])),
            by: FencedBy::Lock,
        }))
    }

    /// The error for the client, if the command is not tried again.
    pub fn error(&self) -> Error {
        match self.by {
            FencedBy::Owner | FencedBy::Boundary => Error::wrong_shard(),
            FencedBy::Lock => Error::key_locked(),
        }
    }
}

/// The event that a command must wait for before it can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A move to the blocking pool.
    BlockingPool,
    /// The command must move to the blocking pool, because data is not in memory. Its other reads are prefetched there.
    Disk,
    /// Acknowledgement of the connection's writes.
    Ack,
    /// A slow script must restart on a thread of its own, without latches. This occurs only in the executor.
    OwnThread,
}

/// Runs `read`, which must be safe to repeat. Unless it `may_wait`, it fails with [`Wait::Disk`] if it needs the disk.
#[inline]
pub fn read_or_stop<T>(
    may_wait: bool,
    read: impl FnOnce() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    if may_wait {
        return read();
    }
    try_read(read).unwrap_or_else(|| Err(Wait::Disk.into()))
}

/// The code of an error, if the server is responsible for it.
pub fn fault_of(error: &Error) -> Option<Code> {
    error.is_server_error().then_some(error.code)
}

impl CommandError {
    /// Whether the command has run, and this error is its result. Any other error means that it could not run.
    pub fn is_result(&self) -> bool {
        matches!(self, Self::Error(_) | Self::Data(_))
    }

    /// Whether a key holds another type than the command works on.
    pub fn is_wrong_type(&self) -> bool {
        matches!(self, Self::Data(DataError::WrongType))
    }

    /// The code of this error, if the server is responsible for it.
    pub fn fault(&self) -> Option<Code> {
        match self {
            Self::Failed(error) => fault_of(error),
            Self::Fenced(fenced) => fault_of(&fenced.error()),
            Self::Error(_) | Self::Data(_) | Self::NeedsTransaction | Self::Wait(_) => None,
        }
    }

    /// Whether the command may have been applied. Such an error must not become a reply.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Failed(error) if error.code == Code::OutcomeUnknown)
    }

    /// Whether a shard refused the command, so that it has changed nothing.
    pub fn is_fenced(&self) -> bool {
        match self {
            Self::Failed(error) => error.is_fenced(),
            other => matches!(other, Self::Fenced(_)),
        }
    }

    /// Whether this error of a pipeline concerns only its first step. Otherwise it concerns all.
    pub fn is_for_first_command(&self) -> bool {
        match self {
            Self::Failed(error) => firn_store::txn::executor::is_caused_by_content(error),
            _ => true,
        }
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        Self::Failed(Box::new(error))
    }
}

impl From<firn_engine::Error> for CommandError {
    fn from(error: firn_engine::Error) -> Self {
        Error::from(error).into()
    }
}

/// The error for a key that holds another type.
pub const WRONG_TYPE: CommandError = CommandError::Data(DataError::WrongType);
