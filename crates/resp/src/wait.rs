//! The waits that can interrupt a command before it has a reply, and their results.
//!
//! A command never awaits. It returns a [`Suspension`]. The connection waits, and runs the command again.

use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_service::Caller;
use firn_service::error::Error;
use firn_service::redis::Watched;
use firn_service::redis::args::ArgBuffer;
use firn_service::redis::error::{CommandError, Wait};

/// What the connection must wait for before it runs the current command again.
#[derive(Debug, derive_more::From)]
pub enum Suspension {
    /// The outcome of the connection's request, or of the command's own call.
    Request,
    /// This node becoming up to date enough to serve reads.
    ReadBarrier,
    /// The blocking pool, the disk, or the sync of the connection's writes.
    #[from]
    Service(Wait),
    /// One of the rare waits.
    Session(Box<SessionWait>),
}

/// The rare waits. Each begins once the connection's earlier writes are acknowledged.
#[derive(Debug)]
pub enum SessionWait {
    /// A result that the command needs, and that another task, node or shard must supply.
    Lookup(Lookup),
    /// The time until `CLIENT PAUSE` is checked again.
    Pause(Duration),
    /// The timeout of a `WAIT` that asks for too many replicas. The command then replies without running again.
    Replicas {
        /// How long the command sleeps.
        timeout: Duration,
        /// The reply: the number of replicas that have the connection's writes.
        acked: i64,
    },
    /// For a tracking client of a sharded store: the earlier invalidations, then the registration of these keys.
    Registration(Vec<Vec<u8>>),
    /// The invalidations that a tracking client's own writes cause.
    Invalidations,
}

/// The work of a [`SessionWait::Lookup`].
#[derive(derive_more::Debug)]
#[debug("Lookup")]
pub struct Lookup(pub(crate) BoxFuture<'static, WaitResult>);

/// The result of a [`Lookup`], which the command takes when it runs again.
#[derive(Debug)]
pub(crate) enum WaitResult {
    /// The user of the credentials of `AUTH` or `HELLO`.
    Login(Result<Caller, Error>),
    /// The node has tried to confirm its users.
    Users(Result<(), Error>),
    /// The other nodes' answers to a question.
    Nodes(Vec<Bytes>),
    /// The keys of a `WATCH`, from the shards that own them.
    Versions(Result<Vec<Watched>, Error>),
    /// An overdue key of a `WATCH` has expired.
    Expiry,
    /// An `XREAD`, with the last IDs of its streams from the shards that own them.
    StreamPositions(Result<ArgBuffer, Error>),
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
#[derive(Debug, derive_more::From)]
pub enum Stop {
    /// An error, or a wait that the service defines.
    #[from]
    Command(CommandError),
    /// A wait that this front end defines.
    Wait(Suspension),
}

impl Stop {
    /// Makes the command wait for `lookup`.
    pub(crate) fn look_up(lookup: impl Future<Output = WaitResult> + Send + 'static) -> Self {
        SessionWait::Lookup(Lookup(Box::pin(lookup))).into()
    }
}

// Every command returns this type, so the rare waits are boxed and must not enlarge it.
const _: () = assert!(size_of::<SessionResult>() == size_of::<CommandError>());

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
        Self::Wait(wait.into())
    }
}
