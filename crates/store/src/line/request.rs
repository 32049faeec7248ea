//! A request as the admission queue sees it, and the rules for refusing it.

use std::pin::pin;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_io::hangup::{LastHeard, last_heard};
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, RETRY_LATER_MS};

/// The longest wait of a request that states no deadline. With default settings, stalled clients are disconnected
/// sooner, so a request that waits for their memory gets it in time.
const MAX_WAIT: Duration = Duration::from_secs(90);
/// The longest timeout that counts: 49 days. More could overflow the clock.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_millis(u32::MAX as u64);
/// How long a lane remembers an estimated timeout, or that it was overloaded. A lane also assumes that a client that
/// has waited this long may have disconnected behind a proxy.
pub(super) const MEMORY: Duration = Duration::from_secs(5);
/// A request is refused after waiting for this fraction of its timeout, so that the error reaches the client in time.
const REFUSAL_SHARE: f64 = 0.9;
/// A client that closes its socket at least this long after sending a request has given up. An earlier close may be a
/// half-close: tools such as `nc` shut down their sending side right after the request, and still read the reply.
const MIN_GIVE_UP_TIME: Duration = Duration::from_millis(100);
/// A client that closed its socket right after sending may have half-closed it, or may be gone. Its read request may be
/// stopped once it is this old.
const HALF_CLOSED_WAIT: Duration = Duration::from_millis(500);
/// The resolution of the kernel's socket timestamps. The durations in [`LastHeard`] may be too long by this much.
const KERNEL_TICK: Duration = Duration::from_millis(10);

/// A kind of request with roughly uniform cost. Each user has a separate queue (a lane) for each class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Class {
    name: &'static str,
    /// The binary logarithm of the size.
    magnitude: u32,
}

impl Class {
    /// All requests with this name.
    pub const fn named(name: &'static str) -> Self {
        Self::sized(name, 0)
    }

    /// The class of requests with this name and a `size` within the same power of two, in entries, keys or bytes.
    pub const fn sized(name: &'static str, size: u64) -> Self {
        let magnitude = size.bit_width();
        Self { name, magnitude }
    }
}

/// When a request may be refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The request is never refused, because it is part of an operation that must run to its end.
    Never,
    /// The request is refused if it cannot begin before its deadline. A closed connection does not stop it, because the
    /// client may still want its effect.
    AtDeadline,
    /// The request has no side effects. It is stopped at its deadline or when its client disconnects, even if it has
    /// begun.
    WhenUnwanted,
}

/// Why a request leaves the queue without being served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    TooLate,
    /// The client disconnected after waiting for this long.
    ClientLeft(Duration),
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::TooLate => too_late(),
            Refusal::ClientLeft(_) => {
                let detail = "the read was stopped, because its client closed the connection; keep it open until the reply";
                Self::new(Code::Cancelled, detail)
            }
        }
    }
}

/// The error for a request that other requests have delayed for too long.
pub fn too_late() -> Error {
    let detail = "the server is too busy to answer within the request's timeout (90 s if it names none); nothing was \
                  written. Try again later, with fewer requests at a time or a longer timeout";
    Error::overloaded(detail, RETRY_LATER_MS)
}

/// The deadline of a request that has this many milliseconds left.
pub fn deadline_after(milliseconds: u64) -> Instant {
    Instant::now() + Duration::from_millis(milliseconds).min(MAX_TIMEOUT)
}

/// When the running request should stop waiting, so that its client still gets the refusal. `None` if it has stated no
/// deadline.
pub fn refusal_time() -> Option<Instant> {
    let deadline = Cancellation::current().deadline()?;
    let now = Instant::now();
    Some(
        now + deadline
            .saturating_duration_since(now)
            .mul_f64(REFUSAL_SHARE),
    )
}

/// The ID under which admission queues account a user's time. It is the same on all nodes, and 0 for the default user.
pub fn user_id(name: &str) -> u64 {
    if name == "default" {
        return 0;
    }
    xxh3_64(name.as_bytes())
}

/// Charges the further requests of a client's connection to a user.
pub fn record_user(client: &Cancellation, user: u64) {
    if let Some(connection) = client.connection() {
        connection.lock().user = user;
    }
}

/// Whether an admission queue has refused the last request of the current connection, or has stopped it because the
/// client disconnected.
pub fn was_refused() -> bool {
    let client = Cancellation::current();
    client
        .connection()
        .is_some_and(|connection| connection.lock().was_refused)
}

/// Returns and clears the current connection's overload flag. The flag is set when a request is refused, or when it
/// waited in an overloaded lane and was not much cheaper than the others there. It predicts the same for the next
/// request.
#[inline]
pub fn take_has_met_overload() -> bool {
    let client = Cancellation::current();
    client
        .connection()
        .is_some_and(|connection| std::mem::take(&mut connection.lock().has_met_overload))
}

/// Whether a client has waited in vain for a reply, and has then closed its connection.
pub fn has_given_up(heard: LastHeard) -> bool {
    let has_had_reply = heard.since_sent < heard.since_data;
    !has_had_reply
        && heard
            .since_close
            .is_some_and(|since| heard.since_data >= since + MIN_GIVE_UP_TIME)
}

/// For how long the client of the current connection has been waiting for a reply, at least. This takes a system call.
pub fn client_wait() -> Duration {
    last_heard_of(&Cancellation::current()).map_or(Duration::ZERO, wait_in)
}

/// How long ago the current request reached its socket. Zero if the server has sent data since, because the last data
/// received may then belong to a request that was already answered.
pub(super) fn wait_in(heard: LastHeard) -> Duration {
    if heard.since_sent < heard.since_data {
        return Duration::ZERO;
    }
    heard.since_data.saturating_sub(KERNEL_TICK)
}

fn last_heard_of(client: &Cancellation) -> Option<LastHeard> {
    // The socket of a cancelled request may be gone.
    if client.is_cancelled() {
        return None;
    }
    last_heard(client.connection()?.lock().socket?)
}

/// A request in an admission queue.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) client: Cancellation,
    pub(crate) class: Class,
    pub(crate) stop: Stop,
    /// Whether the request holds latches or the memory of a write. Finishing it frees those, so it may begin even when
    /// the limits on running requests hold back others.
    pub(crate) is_write: bool,
    /// Whether this is a later step of work that has begun. It goes before new requests, because a timeout would waste
    /// the earlier steps.
    pub(crate) continues: bool,
    pub(crate) arrived: Instant,
}

impl Request {
    /// The request of the running task.
    pub(crate) fn current(class: Class, stop: Stop) -> Self {
        Self {
            client: Cancellation::current(),
            class,
            stop,
            is_write: false,
            continues: false,
            arrived: Instant::now(),
        }
    }

    /// Moves the arrival time back by the time that the client has already `waited`, for example while the server was
    /// paused. Otherwise, if the client then disconnected, the lane would estimate far too short a timeout.
    pub(crate) fn backdate(&mut self, waited: Duration) {
        // A longer wait probably means that this is a later step of a long operation. Counting it could exceed
        // `MAX_WAIT`.
        if waited < MEMORY {
            self.arrived = self.arrived.checked_sub(waited).unwrap_or(self.arrived);
        }
    }

    pub(super) fn user(&self) -> u64 {
        self.client
            .connection()
            .map_or(0, |connection| connection.lock().user)
    }

    /// The time from its arrival until the deadline that its client has stated.
    pub(super) fn timeout(&self) -> Option<Duration> {
        if self.stop == Stop::Never {
            return None;
        }
        Some(self.client.deadline()? - self.arrived)
    }

    /// How long it may wait, if its client has stated a deadline.
    pub(crate) fn max_wait(&self) -> Option<Duration> {
        Some(self.timeout()?.mul_f64(REFUSAL_SHARE))
    }

    /// When it is refused, unless it has begun.
    pub(super) fn refused_at(&self) -> Instant {
        self.arrived + self.max_wait().unwrap_or(MAX_WAIT)
    }

    pub(super) fn last_heard(&self) -> Option<LastHeard> {
        last_heard_of(&self.client)
    }

    /// The refusal of a request whose client is known to have left.
    pub(crate) fn client_left(&self, now: Instant) -> Refusal {
        let since_close = self.last_heard().and_then(|heard| heard.since_close);
        Refusal::ClientLeft((now - self.arrived).saturating_sub(since_close.unwrap_or_default()))
    }

    /// The reason to refuse or stop the request now, if there is one. This may make a system call.
    pub(crate) fn refusal(&self, now: Instant, has_begun: bool) -> Option<Refusal> {
        self.refusal_with(now, has_begun, || self.last_heard())
    }

    /// Like `Request::refusal`, but gets the state of the client's socket from `last_heard`, which tests can
    /// simulate.
    pub(super) fn refusal_with(
        &self,
        now: Instant,
        has_begun: bool,
        last_heard: impl FnOnce() -> Option<LastHeard>,
    ) -> Option<Refusal> {
        if !has_begun && self.stop != Stop::Never && now >= self.refused_at() {
            return Some(Refusal::TooLate);
        }
        if self.stop != Stop::WhenUnwanted {
            return None;
        }
        if self
            .client
            .deadline()
            .is_some_and(|deadline| now >= deadline)
        {
            return Some(Refusal::TooLate);
        }
        let age = now - self.arrived;
        let Some(heard) = last_heard() else {
            let has_left = age >= HALF_CLOSED_WAIT && self.client.has_client_left();
            return has_left.then_some(Refusal::ClientLeft(age));
        };
        let waited = age.saturating_sub(heard.since_close?);
        let gave_up = waited >= MIN_GIVE_UP_TIME || has_given_up(heard);
        let has_left = age >= HALF_CLOSED_WAIT || gave_up && !has_begun;
        has_left.then_some(Refusal::ClientLeft(waited))
    }

    /// Waits for `served`, or until `check` returns a refusal. `check` is called after `delay`, then at growing
    /// intervals, and at the time when the request is due to be refused. No interval exceeds `HALF_CLOSED_WAIT`.
    pub(crate) async fn wait<T>(
        &self,
        served: impl Future<Output = T>,
        delay: Duration,
        mut check: impl FnMut(Instant) -> Option<Refusal>,
    ) -> Result<T, Refusal> {
        let mut served = pin!(served);
        let refused_at = self.refused_at();
        let mut check_at = refused_at.min(self.arrived + delay.min(HALF_CLOSED_WAIT));
        loop {
            if let Ok(served) = timeout_at(check_at, &mut served).await {
                return Ok(served);
            }
            let now = Instant::now();
            if let Some(refusal) = check(now) {
                return Err(refusal);
            }
            check_at = now + (now - self.arrived).max(delay).min(HALF_CLOSED_WAIT);
            if now < refused_at {
                check_at = check_at.min(refused_at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heard(since_data_ms: u64, since_sent_ms: u64, since_close_ms: Option<u64>) -> LastHeard {
        let mut heard = LastHeard::default();
        heard.since_data = Duration::from_millis(since_data_ms);
        heard.since_sent = Duration::from_millis(since_sent_ms);
        heard.since_close = since_close_ms.map(Duration::from_millis);
        heard
    }

    #[test]
    fn a_request_is_never_taken_for_older_than_it_is() {
        assert_eq!(wait_in(heard(710, 900, None)), Duration::from_millis(700));
        assert_eq!(wait_in(heard(10, 900, None)), Duration::ZERO);
        // The client has had a reply, so this request may be a later one of a pipeline.
        assert_eq!(wait_in(heard(710, 5, None)), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_closed_read_waits_and_one_whose_client_gave_up_does_not() {
        let read = Request::current(Class::named("test"), Stop::WhenUnwanted);
        let refusal = |age_ms, closed_at_ms: u64| {
            let now = read.arrived + Duration::from_millis(age_ms);
            let heard = heard(age_ms, age_ms, Some(age_ms - closed_at_ms));
            read.refusal_with(now, false, || Some(heard))
        };
        let left_after =
            |milliseconds| Some(Refusal::ClientLeft(Duration::from_millis(milliseconds)));
        assert_eq!(refusal(400, 1), None);
        assert_eq!(refusal(500, 1), left_after(1));
        assert_eq!(refusal(400, 300), left_after(300));
    }
}
