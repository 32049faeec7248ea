//! Lets blocking commands such as `BLPOP` declare which keys they wait for, and for how long. The executor keeps the
//! queues of waiting clients ([`firn_store::txn`]).
//!
//! A blocking command calls `Context::wait_if_null` and replies null if it finds no data. Inside a transaction or
//! script, and for front ends that do not wait, that reply is final.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::context::Context;
use crate::context::wait::{WaitKind, WaitSpec};
use crate::error::{CommandError, CommandResult, NOT_AN_INTEGER, command_error};
use crate::state::Redis;
use crate::syntax::args::{Args, integer};

/// Longer timeouts are treated as none.
const MAX_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Parses a timeout in milliseconds.
///
/// # Errors
/// The text is not an integer, or is negative.
pub fn timeout_ms(text: &[u8]) -> Result<u64, CommandError> {
    let ms = integer(text).ok_or(command_error(
        "ERR timeout is not an integer or out of range",
    ))?;
    u64::try_from(ms).map_err(|_| command_error("ERR timeout is negative"))
}

/// Parses the arguments of `WAIT`: the number of replicas, and the timeout in milliseconds.
///
/// # Errors
/// An argument is malformed.
pub fn replica_wait_args(args: Args<'_>) -> Result<(i64, u64), CommandError> {
    let replicas = integer(args.get(1)).ok_or(NOT_AN_INTEGER)?;
    Ok((replicas, timeout_ms(args.get(2))?))
}

/// Checks the arguments of `WAITAOF`.
///
/// # Errors
/// An argument is malformed or out of range.
pub fn sync_wait_args(args: Args<'_>) -> CommandResult {
    let local = integer(args.get(1)).ok_or(NOT_AN_INTEGER)?;
    if !(0..=1).contains(&local) {
        return Err(command_error(
            "ERR value is out of range, value must between 0 and 1",
        ));
    }
    if integer(args.get(2)).is_none_or(|replicas| replicas < 0) {
        return Err(command_error("ERR value is out of range, must be positive"));
    }
    timeout_ms(args.get(3)).map(drop)
}

impl Context {
    /// Declares that the running command waits for `keys` if it replies null. A timeout of zero never ends.
    pub(crate) fn wait_if_null(&mut self, kind: WaitKind, keys: Args<'_>, timeout_seconds: f64) {
        if self.is_nested() {
            return;
        }
        let timeout = Duration::try_from_secs_f64(timeout_seconds.max(0.001)).ok();
        let timeout = timeout.filter(|timeout| timeout_seconds > 0.0 && *timeout < MAX_TIMEOUT);
        self.wait = Some(WaitSpec {
            kind,
            keys: keys.iter().map(<[u8]>::to_vec).collect(),
            timeout: timeout.unwrap_or(Duration::MAX),
            ends_at_ms: None,
            retry_with: None,
        });
    }

    /// Takes the wait that the last command declared, if that command replied null. Its reply begins at offset
    /// `reply_at`.
    pub fn take_wait(&mut self, reply_at: usize) -> Option<WaitSpec> {
        let is_waiting = self.is_waiting(reply_at);
        self.wait.take().filter(|_| is_waiting)
    }

    /// Whether [`Context::take_wait`] would return a wait.
    pub(crate) fn is_waiting(&self, reply_at: usize) -> bool {
        let is_null = matches!(
            self.out.bytes.get(reply_at..),
            Some(b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
        );
        is_null && self.wait.is_some()
    }

    /// Filters the lookup of a key that the running command waits for. A key of another type fails a new command. For
    /// one that has blocked it counts as absent, as in Redis: the key may change again, or another one may get data.
    pub(crate) fn awaited<T>(
        &self,
        found: Result<Option<T>, impl Into<CommandError>>,
    ) -> Result<Option<T>, CommandError> {
        match found.map_err(Into::into) {
            Err(error) if self.has_blocked && error.is_wrong_type() => Ok(None),
            found => found,
        }
    }
}

/// Counts a client as blocked until it is dropped.
#[derive(Debug)]
pub struct BlockedClient(Arc<Redis>);

impl Drop for BlockedClient {
    fn drop(&mut self) {
        self.0.blocked_clients.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Redis {
    /// Counts a client of this server as blocked.
    pub fn count_blocked(self: &Arc<Self>) -> BlockedClient {
        self.blocked_clients.fetch_add(1, Ordering::Relaxed);
        BlockedClient(Arc::clone(self))
    }

    /// The number of this server's clients that are blocked.
    pub fn waiting_clients(&self) -> usize {
        self.blocked_clients.load(Ordering::Relaxed)
    }
}
