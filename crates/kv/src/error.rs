//! Command errors, and the reasons for which a command must be rerun.

use std::borrow::Cow;

use firn_api::code::Code;
use firn_replica::shard::{Span, rows};
use firn_replica::{wire_enum, wire_struct};
use firn_store::backend::cold::try_read;
use firn_store::error::Error;

/// The result of a command. On success the command has written its reply.
pub type CommandResult = Result<(), CommandError>;

/// Why a command did not write a reply.
#[derive(Debug)]
pub enum CommandError {
    /// An error reply, whose first word is the code.
    Error(Cow<'static, str>),
    /// An error from the service.
    Failed(Box<Error>),
    /// The command must be rerun by the executor.
    NeedsTransaction,
    /// The command must be rerun after a wait.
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
    /// An intent or a move holds the keys.
    Lock,
    /// The command needs keys of this shard and of another.
    Boundary,
}
wire_enum!(FencedBy { 1 => Owner {}, 2 => Lock {}, 3 => Boundary {} });

impl Fenced {
    /// A command would change the catalog in another shard than the catalog's.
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

    /// The shard's state changed during a read. There is no lock to wait for.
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
    /// A move to the blocking pool, because data is not in memory. What else will be read is prefetched there.
    Disk,
    /// Acknowledgement of the connection's writes.
    Ack,
    /// Only in the executor: a thread without latches, for a slow script.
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
    /// The same error with a code, for front ends other than RESP.
    pub fn into_error(self) -> Error {
        let text = match self {
            Self::Failed(error) => return *error,
            Self::Fenced(fenced) => return fenced.error(),
            Self::Error(text) => text,
            Self::Wait(_) | Self::NeedsTransaction => {
                return Error::new(Code::Internal, "unexpected wait in a command");
            }
        };
        let (prefix, detail) = text.split_once(' ').unwrap_or(("", &text));
        let code = match prefix {
            "WRONGTYPE" => Code::WrongType,
            "NOPERM" => Code::PermissionDenied,
            _ => Code::InvalidArgument,
        };
        match prefix {
            "ERR" | "NOPERM" => Error::new(code, detail),
            _ => Error::new(code, text.into_owned()),
        }
    }

    /// The code of this error, if the server is responsible for it.
    pub fn fault(&self) -> Option<Code> {
        match self {
            Self::Failed(error) => fault_of(error),
            Self::Fenced(fenced) => fault_of(&fenced.error()),
            Self::Error(_) | Self::NeedsTransaction | Self::Wait(_) => None,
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

impl From<Wait> for CommandError {
    fn from(wait: Wait) -> Self {
        Self::Wait(wait)
    }
}

impl From<Box<Error>> for CommandError {
    fn from(error: Box<Error>) -> Self {
        Self::Failed(error)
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

/// An error with a fixed text.
pub const fn command_error(text: &'static str) -> CommandError {
    CommandError::Error(Cow::Borrowed(text))
}

/// An error with a formatted text.
pub fn command_error_with(text: String) -> CommandError {
    CommandError::Error(Cow::Owned(text))
}

/// The error for a key that holds another type.
pub const WRONG_TYPE: CommandError =
    command_error("WRONGTYPE Operation against a key holding the wrong kind of value");
