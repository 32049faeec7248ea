//! Why a command stops before it has a reply, and what it has learned when it runs again.
//!
//! A command never awaits. It returns what it waits for, with the data that the wait needs. The connection waits, and
//! runs the command again. [`Wait`] lists the waits of the data commands, and [`SessionWait`] those of this front end.

use std::time::Duration;

use bytes::Bytes;
use firn_service::access::Credentials;
use firn_service::error::Error;
use firn_service::redis::Watched;
use firn_service::redis::args::ArgBuffer;
use firn_service::redis::error::{CommandError, Wait};

use crate::relay::Answers;

/// A wait that this front end defines. Each begins once the connection's earlier writes are acknowledged.
#[derive(Debug)]
pub enum SessionWait {
    /// The check of the credentials of `AUTH` or `HELLO`.
    Login(Credentials),
    /// The time until `CLIENT PAUSE` is checked again.
    Pause(Duration),
    /// The timeout of a `WAIT` that asks for too many replicas. The command then replies without running again.
    Replicas {
        /// How long the command sleeps.
        timeout: Duration,
        /// The reply: the number of replicas that have the connection's writes.
        acked: i64,
    },
    /// The other nodes' answers to a question that has been sent.
    Nodes {
        /// The answers to come.
        answers: Answers,
        /// The longest wait for them.
        limit: Option<Duration>,
    },
    /// The versions of these keys of a `WATCH`, from the shards that own them.
    Versions(Vec<Vec<u8>>),
    /// The log entry by which a key of a `WATCH` with this deadline expires, in Unix milliseconds.
    Expiry(u64),
    /// The last IDs of the streams of this `XREAD`, from the shards that own them.
    StreamPositions(ArgBuffer),
    /// For a tracking client of a sharded store: the earlier invalidations, then the registration of these keys.
    Registration(Vec<Vec<u8>>),
    /// The invalidations that a tracking client's own writes cause.
    Invalidations,
    /// The check that the client is still connected, before a blocking command that found no data is sent again.
    BlockedRetry,
}

/// The result of the [`SessionWait`] of the same name, which the command takes when it runs again.
#[derive(Debug)]
pub(crate) enum WaitResult {
    Nodes(Vec<Bytes>),
    Versions(Result<Vec<Watched>, Error>),
    Expiry,
    /// The command, with its positions fixed.
    StreamPositions(Result<ArgBuffer, Error>),
}

/// What the connection must wait for before it runs the current command again.
#[derive(Debug)]
pub enum Suspension {
    /// A wait that the service defines.
    Service(Wait),
    /// A wait that this front end defines.
    Session(Box<SessionWait>),
}

impl From<Wait> for Suspension {
    fn from(wait: Wait) -> Self {
        Self::Service(wait)
    }
}

impl From<SessionWait> for Suspension {
    #[cold]
    fn from(wait: SessionWait) -> Self {
        Self::Session(Box::new(wait))
    }
}

/// The result of a command that may need a [`SessionWait`]. On success the command has written its reply.
pub type SessionResult = Result<(), Stop>;

/// Why a command did not write a reply.
#[derive(Debug)]
pub enum Stop {
    /// An error, or a wait that the service defines.
    Command(CommandError),
    /// A wait that this front end defines.
    Session(Box<SessionWait>),
}

// Every command returns this type, so the rare waits are boxed and must not enlarge it.
const _: () = assert!(size_of::<SessionResult>() == size_of::<CommandError>());

impl From<CommandError> for Stop {
    fn from(error: CommandError) -> Self {
        Self::Command(error)
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Command(error.into())
    }
}

impl From<Wait> for Stop {
    fn from(wait: Wait) -> Self {
        Self::Command(wait.into())
    }
}

impl From<SessionWait> for Stop {
    #[cold]
    fn from(wait: SessionWait) -> Self {
        Self::Session(Box::new(wait))
    }
}
