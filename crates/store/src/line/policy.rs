//! Fair queueing: divides a resource among users, and then among each user's lanes.
//!
//! Each user and each lane counts the time for which it has used the resource, and the lowest count goes next. A user
//! or lane that was idle starts at the count of the one served last, so idle time earns no credit (*start-time fair
//! queueing*).
//!
//! A request that runs long moves to a lane of the next *level*, where it does not delay the short ones (a *multilevel
//! feedback queue*). For example, an endless script leaves level 0 after 4 ms, and level 1 after 32 ms more. At level
//! 2, such requests alternate every 256 ms.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::lane::Lane;
use super::request::{Class, Request};

/// For each level of the feedback queue, the time that a request runs before it moves to the next level.
const QUANTA: [Duration; 3] = [
    Duration::from_millis(4),
    Duration::from_millis(32),
    Duration::from_millis(256),
];

/// Identifies a request in its line.
pub(crate) type Id = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LaneKey {
    class: Class,
    is_write: bool,
    level: usize,
}

/// A lane, and the time for which its requests have used the resource.
#[derive(Debug)]
struct Share {
    key: LaneKey,
    /// Requests that have begun and wait to continue. They go before new ones, because interleaving many requests would
    /// make all of them finish late.
    paused: VecDeque<Id>,
    lane: Lane<Id>,
    used: Duration,
    /// The number of the lane's requests that are queued or being served.
    requests: usize,
    begun: usize,
}

impl Share {
    fn add<T>(&mut self, id: Id, member: &mut Member<T>) {
        self.requests += 1;
        self.begun += usize::from(member.counts_as_begun);
        member.ticket = None;
        if member.request.continues {
            self.paused.push_back(id);
        } else {
            member.ticket = Some(self.lane.push(id));
        }
    }

    fn remove<T>(&mut self, id: Id, member: &Member<T>, is_dropped: bool) {
        self.requests -= 1;
        self.begun -= usize::from(member.counts_as_begun);
        self.paused.retain(|paused| *paused != id);
        if let Some(ticket) = member.ticket {
            self.lane.remove(ticket, is_dropped);
        }
    }

    fn is_ready(&self, may_begin: bool) -> bool {
        let may_pop = may_begin || self.key.is_write || self.key.level > 0;
        !self.paused.is_empty() || may_pop && !self.lane.is_empty()
    }
}

#[derive(Debug, Default)]
struct User {
    shares: Vec<Share>,
    used: Duration,
    /// [`Share::used`] of the lane that was served last.
    floor: Duration,
    begun: usize,
}

impl User {
    fn share(&mut self, key: LaneKey) -> &mut Share {
        let found = self.shares.iter().position(|share| share.key == key);
        let index = found.unwrap_or(self.shares.len());
        if found.is_none() {
            self.shares.push(Share {
                key,
                paused: VecDeque::new(),
                lane: Lane::default(),
                used: self.floor,
                requests: 0,
                begun: 0,
            });
        }
        &mut self.shares[index]
    }
}

/// A request that waits or is being served.
#[derive(Debug)]
struct Member<T> {
    request: Request,
    user: u64,
    key: LaneKey,
    ticket: Option<u64>,
    /// While the request waits: its waker, and when this wait began.
    waker: Option<(T, Instant)>,
    counts_as_begun: bool,
    /// The time that it has used at its level.
    cost: Duration,
}

/// An admission queue. Each queued request has a waker of type `T`, with which the owner starts or resumes it.
#[derive(Debug)]
pub(crate) struct Line<T> {
    members: BTreeMap<Id, Member<T>>,
    users: BTreeMap<u64, User>,
    /// [`User::used`] of the user who was served last.
    floor: Duration,
    waiting: usize,
    begun: usize,
    last_id: Id,
}

impl<T> Line<T> {
    pub(crate) fn new() -> Self {
        Self {
            members: BTreeMap::new(),
            users: BTreeMap::new(),
            floor: Duration::ZERO,
            waiting: 0,
            begun: 0,
            last_id: 0,
        }
    }

    /// Queues a request. The caller must call `Line::leave` for it later.
    pub(crate) fn join(&mut self, request: &Request, waker: T) -> Id {
        self.last_id += 1;
        self.waiting += 1;
        let mut member = Member {
            request: request.clone(),
            user: request.user(),
            key: LaneKey {
                class: request.class,
                is_write: request.is_write,
                level: 0,
            },
            ticket: None,
            waker: Some((waker, request.arrived)),
            counts_as_begun: false,
            cost: Duration::ZERO,
        };
        let user = self.users.entry(member.user).or_default();
        user.share(member.key).add(self.last_id, &mut member);
        self.members.insert(self.last_id, member);
        self.last_id
    }

    /// Chooses the request to serve next. `may_begin` says whether a lane may start a new request. Writes and paused
    /// requests are served regardless of it.
    pub(crate) fn next(&mut self, may_begin: impl Fn(Begun) -> bool) -> Option<(Id, T)> {
        let is_ready = |of_user, share: &Share| {
            let begun = Begun {
                in_all: self.begun,
                of_user,
                of_lane: share.begun,
            };
            share.is_ready(may_begin(begun))
        };
        let has_ready_lane = |user: &&mut User| {
            let mut shares = user.shares.iter();
            shares.any(|share| is_ready(user.begun, share))
        };
        let users = self.users.values_mut().filter(has_ready_lane);
        let user = users.min_by_key(|user| user.used)?;
        let shares = user.shares.iter_mut();
        let ready = shares.filter(|share| is_ready(user.begun, share));
        let share = ready.min_by_key(|share| share.used)?;
        self.floor = self.floor.max(user.used);
        user.used = self.floor;
        user.floor = user.floor.max(share.used);
        share.used = user.floor;
        let id = share.paused.pop_front().or_else(|| share.lane.pop())?;
        let member = self.members.get_mut(&id)?;
        if !member.counts_as_begun && !member.key.is_write {
            member.counts_as_begun = true;
            share.begun += 1;
            user.begun += 1;
            self.begun += 1;
        }
        self.waiting -= 1;
        member.waker.take().map(|(waker, _)| (id, waker))
    }

    /// Counts time that a request has used.
    pub(crate) fn charge(&mut self, id: Id, time: Duration) {
        if let Some(member) = self.members.get_mut(&id) {
            let user = self.users.entry(member.user).or_default();
            member.cost += time;
            user.used += time;
            user.share(member.key).used += time;
        }
    }

    /// Queues a running request again, at the end of its time slice. If it has used up its quantum, it moves to the
    /// next level.
    pub(crate) fn pause(&mut self, id: Id, waker: T, now: Instant) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        self.waiting += 1;
        member.waker = Some((waker, now));
        let user = self.users.entry(member.user).or_default();
        let share = user.share(member.key);
        if member.cost < QUANTA[member.key.level] {
            return share.paused.push_front(id);
        }
        share.remove(id, member, false);
        member.key.level = (member.key.level + 1).min(QUANTA.len() - 1);
        member.cost = Duration::ZERO;
        user.share(member.key).add(id, member);
    }

    /// Removes a request that has ended, or is refused. Returns its waker if it was waiting.
    pub(crate) fn leave(&mut self, id: Id, is_refused: bool) -> Option<T> {
        let member = self.members.remove(&id)?;
        let user = self.users.entry(member.user).or_default();
        user.begun -= usize::from(member.counts_as_begun);
        self.begun -= usize::from(member.counts_as_begun);
        self.waiting -= usize::from(member.waker.is_some());
        let share = user.share(member.key);
        // Work that cannot be refused is dropped too: it finds that it is cancelled, and ends at once.
        let is_dropped = is_refused || member.request.client.is_cancelled();
        share.remove(id, &member, is_dropped);
        if share.requests == 0 {
            self.forget_idle();
        }
        member.waker.map(|(waker, _)| waker)
    }

    /// Drops the users and lanes that have no requests. One that has used more time than the others is kept until they
    /// have caught up, so that going idle does not reset its count.
    fn forget_idle(&mut self) {
        if self.members.is_empty() {
            return self.users.clear();
        }
        self.users.retain(|_, user| {
            let floor = user.floor;
            user.shares
                .retain(|share| share.requests > 0 || share.used > floor);
            user.used > self.floor || user.shares.iter().any(|share| share.requests > 0)
        });
    }

    /// The number of requests that wait.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting
    }

    /// The longest current wait. This looks at every request.
    pub(crate) fn delay(&self, now: Instant) -> Duration {
        let waiting = self
            .members
            .values()
            .filter_map(|member| member.waker.as_ref());
        waiting
            .map(|(_, since)| now - *since)
            .max()
            .unwrap_or_default()
    }
}

/// The numbers of requests that have begun and not finished: in total, of one user, and in one of that user's lanes.
/// Writes are not counted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Begun {
    pub(crate) in_all: usize,
    pub(crate) of_user: usize,
    pub(crate) of_lane: usize,
}

/// Whether a holder of `own` units of a resource may take another one, when `total` units are in use.
///
/// The resource has `limit * 4 / 3` units, and a holder may grow only while it has less than three times what is still
/// free (a *dynamic threshold*). With a limit of 48, the first holder can get 48 units, the second 12 and the third 3.
pub(crate) fn has_room(own: usize, total: usize, limit: usize) -> bool {
    own + 3 * total < 4 * limit
}
