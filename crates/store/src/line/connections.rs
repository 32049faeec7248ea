//! The [admission queue](super) for connections that the server has accepted but not begun to serve.
//!
//! No user has logged in yet, so the queue is fair among client addresses instead of users. A health probe from another
//! host therefore overtakes a flood of new connections, even if TLS hides what it requests.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::os::fd::RawFd;
use std::time::Duration;

use firn_common::cancellation::Cancellation;
use tokio::time::Instant;

use super::lane::Id;
use super::policy::{Begun, Line};
use super::request::{Class, MAX_TIMEOUT, Refusal, Request, Stop, has_given_up, record_user};

/// Client addresses are hashed into this many buckets, and each bucket is scheduled like one user (*stochastic fair
/// queueing*). The number is limited because every scheduling decision looks at all buckets.
const ADDRESS_SHARES: u64 = 64;

/// Identifies the lane of a connection: the hash bucket of its address, and the class of its first request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnectionKind {
    address_share: u64,
    class: Class,
}

impl ConnectionKind {
    /// The kind of a connection from `address`.
    pub fn new(address: IpAddr, class: Class) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(address);
        Self {
            address_share: hash % ADDRESS_SHARES,
            class,
        }
    }
}

/// What is known about a new connection before it is read.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// The connection's socket. It must stay open while the connection is queued.
    pub socket: RawFd,
    /// Selects the lane in which the connection waits.
    pub kind: ConnectionKind,
    /// When its first request reached this machine.
    pub arrived: Instant,
    /// The timeout that its first request states, if any.
    pub timeout: Option<Duration>,
}

/// An admission queue for connections of type `T`. The owner calls `take_next` when it can serve another one.
#[derive(Debug)]
pub struct ConnectionLine<T> {
    line: Line<(Request, T)>,
    /// The time at which each queued connection must be refused, earliest first.
    deadlines: BTreeSet<(Instant, Id)>,
}

impl<T> Default for ConnectionLine<T> {
    fn default() -> Self {
        Self {
            line: Line::new(),
            deadlines: BTreeSet::new(),
        }
    }
}

impl<T> ConnectionLine<T> {
    /// Whether no connection waits.
    pub fn is_empty(&self) -> bool {
        self.deadlines.is_empty()
    }

    /// Adds a connection.
    ///
    /// # Errors
    /// Returns the connection if it cannot start in time.
    pub fn join(&mut self, arrival: Arrival, connection: T) -> Result<(), T> {
        let deadline = arrival
            .timeout
            .map(|timeout| arrival.arrived + timeout.min(MAX_TIMEOUT));
        let client = Cancellation::of_socket(arrival.socket).with_deadline(deadline);
        record_user(&client, arrival.kind.address_share);
        let request = Request {
            client,
            class: arrival.kind.class,
            stop: Stop::AtDeadline,
            is_write: false,
            continues: false,
            arrived: arrival.arrived,
        };
        let joined = self.line.join(&request, (request.clone(), connection));
        let id = joined.map_err(|(_, connection)| connection)?;
        self.deadlines.insert((request.refused_at(), id));
        Ok(())
    }

    /// Takes a connection that must be refused now, so that its client learns that before its deadline.
    pub fn take_overdue(&mut self, now: Instant) -> Option<T> {
        let &(refused_at, id) = self.deadlines.first()?;
        if now < refused_at {
            return None;
        }
        self.deadlines.pop_first();
        let (_, connection) = self.line.leave(id, Some(Refusal::TooLate), now)?;
        Some(connection)
    }

    /// Takes the next connection among the kinds for which `may_start` is true. Returns `Some(Err(connection))` if its
    /// client has already given up.
    pub fn take_next(
        &mut self,
        now: Instant,
        may_start: impl Fn(ConnectionKind) -> bool,
    ) -> Option<Result<T, T>> {
        let may_begin = |lane: Begun| {
            may_start(ConnectionKind {
                address_share: lane.user,
                class: lane.class,
            })
        };
        let (id, (request, connection)) = self.line.next(now, may_begin)?;
        self.deadlines.remove(&(request.refused_at(), id));
        if request.last_heard().is_some_and(has_given_up) {
            self.line.leave(id, Some(request.client_left(now)), now);
            return Some(Err(connection));
        }
        // Charge every connection the same nominal time, so that the lanes are served round-robin.
        self.line.charge(id, Duration::from_micros(1));
        self.line.leave(id, None, now);
        Some(Ok(connection))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn kind(host: u8, class: &'static str) -> ConnectionKind {
        ConnectionKind::new(IpAddr::from([10, 0, 0, host]), Class::named(class))
    }

    /// A range that has just arrived, on a socket about which the kernel knows nothing.
    fn range() -> Arrival {
        Arrival {
            socket: -1,
            kind: kind(1, "range"),
            arrived: Instant::now(),
            timeout: None,
        }
    }

    /// The connections that start next.
    fn take(line: &mut ConnectionLine<u32>, count: usize) -> Vec<u32> {
        let next = || line.take_next(Instant::now(), |_| true)?.ok();
        std::iter::from_fn(next).take(count).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn another_class_and_another_address_pass_a_flood() {
        let mut line = ConnectionLine::default();
        for _ in 0..1_000 {
            line.join(range(), 0).unwrap();
        }
        assert_eq!(take(&mut line, 100), [0; 100]);
        let get = Arrival {
            kind: kind(1, "get"),
            ..range()
        };
        line.join(get, 1).unwrap();
        assert!(take(&mut line, 2).contains(&1));

        // One address in 64 is hashed to the share of the flood.
        for host in 2..10 {
            let other = Arrival {
                kind: kind(host, "range"),
                ..range()
            };
            line.join(other, 2).unwrap();
        }
        assert!(take(&mut line, 2).contains(&2));
        let is_other = |candidate| candidate != range().kind;
        while let Some(next) = line.take_next(Instant::now(), is_other) {
            assert_eq!(next, Ok(2));
        }
        assert!(!line.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_connection_waits_behind_a_timely_one_and_is_refused_before_its_deadline() {
        let mut line = ConnectionLine::default();
        let hasty = || Arrival {
            timeout: Some(SECOND),
            ..range()
        };
        line.join(hasty(), 1).unwrap();
        line.join(range(), 2).unwrap();
        tokio::time::advance(SECOND.mul_f64(0.85)).await;
        line.join(hasty(), 3).unwrap();
        assert_eq!(line.take_overdue(Instant::now()), None);
        assert_eq!(take(&mut line, 2), [2, 3]);
        tokio::time::advance(SECOND / 10).await;
        assert_eq!(line.take_overdue(Instant::now()), Some(1));
        assert!(line.is_empty());
        assert_eq!(line.take_next(Instant::now(), |_| true), None);
    }

    #[tokio::test(start_paused = true)]
    async fn any_timeout_is_accepted() {
        let mut line = ConnectionLine::default();
        let patient = Arrival {
            timeout: Some(Duration::from_millis(u64::MAX)),
            ..range()
        };
        line.join(patient, 1).unwrap();
        tokio::time::advance(1_000 * SECOND).await;
        assert_eq!(line.take_overdue(Instant::now()), None);
        assert_eq!(take(&mut line, 2), [1]);
    }
}
