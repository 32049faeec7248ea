//! A request as the admission queue sees it, and the rules for refusing it.

use std::pin::pin;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::{Cancellation, MIN_GIVE_UP_TIME, has_given_up};
use firn_io::hangup::LastHeard;
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, RETRY_LATER_MS};

/// The longest wait of a request that states no deadline. With default settings, stalled clients are disconnected
/// sooner, so a request that waits for their memory gets it in time.
const MAX_WAIT: Duration = Duration::from_secs(90);
/// The longest timeout that counts: 49 days. More could overflow the clock.
const MAX_TIMEOUT: Duration = Duration::from_millis(u32::MAX as u64);
/// A request is refused after waiting for this fraction of its timeout, so that the error reaches the client in time.
const REFUSAL_SHARE: f64 = 0.9;
/// A client that closed its socket right after sending may have half-closed it, or may be gone. Its read request may be
/// stopped once it is this old.
const HALF_CLOSED_WAIT: Duration = Duration::from_millis(500);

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
    /// The line never refuses the request. If its client has given up, the request finds its flag cancelled.
    Never,
    /// The request is refused if it cannot begin before its deadline, or before its client gives up.
    AtDeadline,
    /// The request has no side effects. It is stopped at its deadline or when its client disconnects, even if it has
    /// begun.
    WhenUnwanted,
}

/// Why a request leaves the queue without being served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    TooLate,
    /// The client of a read has disconnected.
    ClientLeft,
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::TooLate => too_late(),
            Refusal::ClientLeft => {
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
    Some(refused_at(now, Some(deadline - now)))
}

/// When a request that has not begun is refused.
pub fn refused_at(arrived: Instant, timeout: Option<Duration>) -> Instant {
    let max_wait = timeout.map(|timeout| timeout.min(MAX_TIMEOUT).mul_f64(REFUSAL_SHARE));
    arrived + max_wait.unwrap_or(MAX_WAIT)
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

/// Call this when a request has been read. Returns how long it has waited in its socket, at least.
///
/// # Errors
/// Its client has given up meanwhile.
pub fn require_client() -> Result<Duration, Error> {
    let client = Cancellation::current();
    let waited = client.cancel_if_given_up();
    if client.is_cancelled() {
        return Err(too_late());
    }
    Ok(waited)
}

/// Whether the client of a request that has begun has given up. That is recorded for the pacer, but cancels nothing:
/// the request may be slow by itself, on a server that keeps up. This takes a system call.
pub fn notice_departure() -> bool {
    let client = Cancellation::current();
    let has_left = client.has_left_elsewhere() || client.last_heard().is_some_and(has_given_up);
    if has_left {
        client.record_departure();
    }
    has_left || client.is_cancelled()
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

    pub(super) fn user(&self) -> u64 {
        self.client
            .connection()
            .map_or(0, |connection| connection.lock().user)
    }

    /// When it is refused, if it has not begun by then and [`Stop`] allows a refusal.
    pub(super) fn refused_at(&self) -> Instant {
        let timeout = self
            .client
            .deadline()
            .map(|deadline| deadline - self.arrived);
        refused_at(self.arrived, timeout)
    }

    /// The reason to refuse or stop the request now, if there is one. This may make a system call.
    pub(crate) fn refusal(&self, now: Instant, has_begun: bool) -> Option<Refusal> {
        self.refusal_with(now, has_begun, || self.client.last_heard())
    }

    /// Like `Request::refusal`, but gets the state of the client's socket from `last_heard`, which tests can
    /// simulate.
    pub(super) fn refusal_with(
        &self,
        now: Instant,
        has_begun: bool,
        last_heard: impl FnOnce() -> Option<LastHeard>,
    ) -> Option<Refusal> {
        let may_refuse = self.stop != Stop::Never;
        if may_refuse && !has_begun && now >= self.refused_at() {
            return Some(Refusal::TooLate);
        }
        if self.stop == Stop::WhenUnwanted {
            return self.refusal_of_read(now, has_begun, last_heard());
        }
        let has_left =
            || last_heard().is_some_and(has_given_up) || self.client.has_left_elsewhere();
        if has_begun || !has_left() {
            return None;
        }
        self.client.record_departure();
        self.client.cancel();
        may_refuse.then_some(Refusal::TooLate)
    }

    fn refusal_of_read(
        &self,
        now: Instant,
        has_begun: bool,
        heard: Option<LastHeard>,
    ) -> Option<Refusal> {
        if self
            .client
            .deadline()
            .is_some_and(|deadline| now >= deadline)
        {
            return Some(Refusal::TooLate);
        }
        let age = now - self.arrived;
        let has_left = match heard {
            Some(heard) => {
                let waited = age.saturating_sub(heard.since_close?);
                let gave_up = waited >= MIN_GIVE_UP_TIME || has_given_up(heard);
                age >= HALF_CLOSED_WAIT || gave_up && !has_begun
            }
            None => age >= HALF_CLOSED_WAIT && self.client.has_client_left(),
        };
        if has_left {
            self.client.record_departure();
        }
        has_left.then_some(Refusal::ClientLeft)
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
    fn a_client_has_given_up_only_if_it_closed_after_a_wait_without_a_reply() {
        assert!(has_given_up(heard(700, 900, Some(600))));
        assert!(!has_given_up(heard(700, 900, Some(601))));
        assert!(!has_given_up(heard(700, 900, None)));
        // The client has had a reply, so this request may be a later one of a pipeline.
        assert!(!has_given_up(heard(700, 5, Some(0))));
    }

    /// The refusal of a waiting request at some age, and whether it is cancelled then.
    fn outcome(stop: Stop, age_ms: u64, closed_at_ms: u64) -> (Option<Refusal>, bool) {
        let request = Request {
            client: Cancellation::of_client(|| false),
            ..Request::current(Class::named("test"), stop)
        };
        let now = request.arrived + Duration::from_millis(age_ms);
        let heard = heard(age_ms, age_ms, Some(age_ms - closed_at_ms));
        let refusal = request.refusal_with(now, false, || Some(heard));
        (refusal, request.client.is_cancelled())
    }

    #[test]
    fn a_half_closed_read_waits_and_one_whose_client_gave_up_does_not() {
        let refusal = |age_ms, closed_at_ms| outcome(Stop::WhenUnwanted, age_ms, closed_at_ms).0;
        assert_eq!(refusal(400, 1), None);
        assert_eq!(refusal(500, 1), Some(Refusal::ClientLeft));
        assert_eq!(refusal(400, 300), Some(Refusal::ClientLeft));
    }

    #[test]
    fn a_write_begins_if_its_client_closed_at_once_but_not_if_it_gave_up() {
        for stop in [Stop::AtDeadline, Stop::Never] {
            assert_eq!(outcome(stop, 5_000, 1), (None, false));
        }
        assert_eq!(
            outcome(Stop::AtDeadline, 400, 300),
            (Some(Refusal::TooLate), true)
        );
        assert_eq!(outcome(Stop::Never, 400, 300), (None, true));
    }
}
