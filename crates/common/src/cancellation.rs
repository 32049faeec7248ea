//! Keeps the requests of a disconnected client from starting.
//!
//! During an outage or an overload, a request may wait for longer than its client does. Its work is then wasted. The
//! client may also write a newer value through another node, and the old request must not overwrite it.
//!
//! # Invariants
//!
//! 1. **A request either never starts or runs to its end.** Cancelling only sets a flag. Code that is about to run a
//!    job, or to pass a write to the log or to another node, checks the flag and answers with a refusal. So the caller
//!    always learns the outcome, and can publish the messages of a write that was applied.
//! 2. **Work that follows a write is never cancelled,** such as settling a lost response. It runs [`shielded`].
//! 3. **A closed socket alone is no reason to cancel.** A client that has closed only its sending half looks like one
//!    that has left, but still expects its replies. It must have [given up](has_given_up), or there must be an outage.
//!
//! The flag is local to the task of a connection. A spawned task has no flag unless it is given one. The flag also
//! carries what request queues need to know about a request: its deadline and its [`Connection`].

use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_io::hangup::{KERNEL_TICK, LastHeard, have_peers_closed, last_heard};
use parking_lot::Mutex;
use tokio::task::futures::TaskLocalFuture;
use tokio::time::Instant;

use crate::tasks;

/// A request that has waited this long shows that the server is behind. A client that closes its socket sooner may have
/// closed only its sending half, as `nc` does, or may not care about the reply.
pub const MIN_GIVE_UP_TIME: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CURRENT: Cancellation;
}

/// Whether the requests of a client may still start. The default is never cancelled.
#[derive(Clone, Default)]
pub struct Cancellation {
    state: Option<Arc<State>>,
    deadline: Option<Instant>,
}

/// What the requests of one connection share.
#[derive(Debug)]
pub struct Connection {
    /// The connection's socket. `None` if the client is on another node or simulated.
    pub socket: Option<RawFd>,
    /// Identifies the user who has last logged in. It is 0 without access control.
    pub user: u64,
    /// Whether the client was seen to leave without its reply, or has met an overload.
    pub has_left: bool,
    /// Until this time, the client cannot have given up, so the kernel need not be asked.
    next_look: Instant,
}

/// Whether a client has waited in vain for a reply, and has then closed its connection.
pub fn has_given_up(heard: LastHeard) -> bool {
    let closed_after = heard
        .since_close
        .map(|since| heard.unanswered_for().saturating_sub(since));
    closed_after >= Some(MIN_GIVE_UP_TIME)
}

/// Whether a new request with this timeout would come too late, if the oldest one before it has `waited` so long.
pub fn is_behind(waited: Duration, timeout: Duration) -> bool {
    waited > timeout.max(MIN_GIVE_UP_TIME)
}

struct State {
    is_cancelled: AtomicBool,
    source: Source,
}

enum Source {
    /// One client: a function that returns whether it has left, and its connection.
    Client(Box<dyn Fn() -> bool + Send + Sync>, Mutex<Connection>),
    /// The clients that share a write.
    Any(Vec<Cancellation>),
}

impl std::fmt::Debug for Cancellation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Cancellation")
            .field(&self.is_cancelled())
            .finish()
    }
}

impl Cancellation {
    /// The flag of a new client. `has_left` must not block, and is not called after [`Cancellation::cancel`].
    pub fn of_client(has_left: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self::of_connection(None, Box::new(has_left))
    }

    /// The flag of the client at the other end of a socket.
    pub fn of_socket(socket: RawFd) -> Self {
        let has_left = move || have_peers_closed(&[socket]) == [true];
        Self::of_connection(Some(socket), Box::new(has_left))
    }

    fn of_connection(socket: Option<RawFd>, has_left: Box<dyn Fn() -> bool + Send + Sync>) -> Self {
        let connection = Connection {
            socket,
            user: 0,
            has_left: false,
            next_look: Instant::now(),
        };
        Self::new(Source::Client(has_left, Mutex::new(connection)))
    }

    /// Returns the same flag with the deadline that the client has given for a request. Reaching the deadline does not
    /// set the flag.
    #[inline]
    pub fn with_deadline(self, deadline: Option<Instant>) -> Self {
        Self { deadline, ..self }
    }

    /// When the client stops waiting, if it has said so.
    #[inline]
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Whether the client's deadline has passed.
    pub fn is_overdue(&self) -> bool {
        self.deadline
            .is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// The client's connection. For a write of several clients, it is that of the first.
    pub fn connection(&self) -> Option<&Mutex<Connection>> {
        match &self.state.as_ref()?.source {
            Source::Client(_, connection) => Some(connection),
            Source::Any(all) => all.first()?.connection(),
        }
    }

    /// The flag of a write that several clients share. It is set if the flag of any of them is.
    pub fn any_of<'a>(mut all: impl ExactSizeIterator<Item = &'a Self>) -> Self {
        if all.len() <= 1 {
            return all.next().cloned().unwrap_or_default();
        }
        Self::new(Source::Any(all.cloned().collect()))
    }

    fn new(source: Source) -> Self {
        let state = State {
            is_cancelled: AtomicBool::new(false),
            source,
        };
        Self {
            state: Some(Arc::new(state)),
            deadline: None,
        }
    }

    /// The flag of the running request.
    #[inline]
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs `work` with this as its [current](Cancellation::current) flag.
    pub fn scope<F: Future>(self, work: F) -> TaskLocalFuture<Self, F> {
        CURRENT.scope(self, work)
    }

    /// Sets the flag for good.
    pub fn cancel(&self) {
        if let Some(state) = &self.state {
            state.is_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Sets the flag if the client has left. This takes a system call.
    pub fn cancel_if_client_left(&self) {
        match self.state.as_ref().map(|state| &state.source) {
            Some(Source::Client(has_left, _)) if !self.is_cancelled() && has_left() => {
                self.cancel()
            }
            Some(Source::Any(all)) => all.iter().for_each(Self::cancel_if_client_left),
            _ => {}
        }
    }

    /// Sets the flag if the client has [given up](has_given_up). Returns how long it has waited for its reply, at
    /// least. This takes a system call, except within [`MIN_GIVE_UP_TIME`] after the request of the last one.
    pub fn cancel_if_given_up(&self) -> Duration {
        let connection = match self.state.as_ref().map(|state| &state.source) {
            Some(Source::Client(_, connection)) => connection,
            Some(Source::Any(all)) => {
                return all
                    .iter()
                    .map(Self::cancel_if_given_up)
                    .max()
                    .unwrap_or_default();
            }
            None => return Duration::ZERO,
        };
        if self.has_left_elsewhere() {
            self.cancel();
        }
        let now = Instant::now();
        if now < connection.lock().next_look {
            return Duration::ZERO;
        }
        let heard = self.last_heard().unwrap_or_default();
        connection.lock().next_look = now + MIN_GIVE_UP_TIME.saturating_sub(heard.unanswered_for());
        if has_given_up(heard) {
            self.record_departure();
            self.cancel();
        }
        heard.unanswered_for().saturating_sub(KERNEL_TICK)
    }

    /// What the kernel knows about the client's socket. This takes a system call.
    pub fn last_heard(&self) -> Option<LastHeard> {
        // The socket of a cancelled request may be gone.
        if self.is_cancelled() {
            return None;
        }
        last_heard(self.connection()?.lock().socket?)
    }

    /// Whether the client is on another node, which has reported that it has given up.
    pub fn has_left_elsewhere(&self) -> bool {
        let connection = self.connection().map(Mutex::lock);
        connection.is_some_and(|connection| connection.has_left && connection.socket.is_none())
    }

    /// Sets [`Connection::has_left`].
    pub fn record_departure(&self) {
        if let Some(connection) = self.connection() {
            connection.lock().has_left = true;
        }
    }

    /// Whether the client has left, or has closed its sending half. Sets no flag. This takes a system call.
    pub fn has_client_left(&self) -> bool {
        self.is_cancelled()
            || match self.state.as_ref().map(|state| &state.source) {
                Some(Source::Client(has_left, _)) => has_left(),
                Some(Source::Any(all)) => all.iter().any(Self::has_client_left),
                None => false,
            }
    }

    /// Whether the flag is set.
    #[inline]
    pub fn is_cancelled(&self) -> bool {
        let Some(state) = &self.state else {
            return false;
        };
        state.is_cancelled.load(Ordering::Relaxed)
            || matches!(&state.source, Source::Any(all) if is_any_cancelled(all))
    }
}

#[inline(never)]
fn is_any_cancelled(all: &[Cancellation]) -> bool {
    all.iter().any(Cancellation::is_cancelled)
}

/// Whether the running request is cancelled.
#[inline]
pub fn is_cancelled() -> bool {
    CURRENT
        .try_with(Cancellation::is_cancelled)
        .unwrap_or(false)
}

/// The time until the deadline of the running request, if its client has stated one.
#[inline]
pub fn time_left() -> Option<Duration> {
    let deadline = CURRENT.try_with(Cancellation::deadline).ok()??;
    Some(deadline - Instant::now())
}

/// Runs `work` whether or not its client has left.
pub fn shielded<F: Future>(work: F) -> TaskLocalFuture<Cancellation, F> {
    Cancellation::default().scope(work)
}

/// Runs a request in its own task. Dropping the returned future then only sets the request's cancellation flag, and
/// cannot abort it midway. A front end drops a request when its client resets an HTTP/2 stream. Returns `None` if the
/// task has panicked or was stopped.
pub async fn run_detached<T: Send + 'static>(
    request: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let client = Cancellation::current();
    let deadline = client.deadline;
    let guard = CancelOnDrop(Cancellation::new(Source::Any(vec![client])).with_deadline(deadline));
    tasks::spawn(guard.0.clone().scope(request)).await.ok()
}

struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_dropped_request_is_cancelled_alone_and_runs_to_its_end() {
        let (end, ended) = oneshot::channel();
        let request =
            async move { end.send([is_cancelled(), shielded(async { is_cancelled() }).await]) };
        let connection = Cancellation::of_client(|| false);
        tokio::select! {
            biased;
            _ = connection.clone().scope(run_detached(request)) => unreachable!(),
            () = std::future::ready(()) => {}
        }
        assert_eq!(ended.await, Ok([true, false]));
        assert!(!connection.is_cancelled());
    }
}
