//! Shares a resource by use: among users, then among each user's lanes, then among the connections in a lane.
//!
//! Users and lanes count the time that they have used, and the lowest count goes next. One that was idle starts at the
//! count of whoever was served last, so it cannot save up time (*start-time fair queueing*).
//!
//! A connection that uses much less than the others in its lane need not go to the end. If it uses a twentieth of the
//! mean, its next request goes back by a tenth of the lane. A new connection starts at the end, so reconnecting gains
//! nothing.
//!
//! A request that runs much longer than its class usually does moves to a lane of the next *level*, and no longer
//! delays the others (a *multilevel feedback queue*). For example, an endless script leaves level 0 after 4 ms, and
//! level 1 after 32 ms more. At level 2, such requests alternate every 256 ms.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::lane::{Id, Lane};
use super::request::{Class, Refusal, Request};

/// How long a request may run at each level, at least.
const QUANTA: [Duration; 3] = [
    Duration::from_millis(4),
    Duration::from_millis(32),
    Duration::from_millis(256),
];
/// A cost is unusual if it is this many times the mean. The latest cost makes up that part of the mean.
const COST_FACTOR: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LaneKey {
    class: Class,
    is_write: bool,
    level: usize,
}

/// A lane, and what it has used.
#[derive(Debug)]
struct Share {
    key: LaneKey,
    lane: Lane,
    used: Duration,
    /// Its requests that wait or are being served.
    requests: usize,
    begun: usize,
    /// The moving average of a request's cost, times the concurrent requests of its connection.
    mean_use: Duration,
}

impl Share {
    fn add<T>(&mut self, id: Id, member: &Member<T>) {
        self.requests += 1;
        self.begun += usize::from(member.counts_as_begun);
        self.lane.push(id, &member.request, member.position);
    }

    fn remove<T>(&mut self, id: Id, member: &Member<T>) {
        self.requests -= 1;
        self.begun -= usize::from(member.counts_as_begun);
        self.lane.remove(id, member.position);
    }

    fn is_ready(&self, may_begin: bool) -> bool {
        let may_pop = may_begin || self.key.is_write || self.key.level > 0;
        self.lane.has_paused() || may_pop && self.lane.has_waiting()
    }

    /// How long a request may run here. Under overload, interrupting usual requests would let none of them finish.
    fn quantum(&self, now: Instant) -> Duration {
        let [.., longest] = QUANTA;
        let quantum = QUANTA[self.key.level].max(COST_FACTOR * self.lane.mean_cost);
        if self.lane.is_overloaded(now) {
            quantum
        } else {
            quantum.min(longest)
        }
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
                lane: Lane::default(),
                used: self.floor,
                requests: 0,
                begun: 0,
                mean_use: Duration::ZERO,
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
    position: Instant,
    /// Set while it waits, with the beginning of that wait.
    waker: Option<(T, Instant)>,
    counts_as_begun: bool,
    cost: Duration,
    /// `cost` when it entered its lane.
    earlier_cost: Duration,
}

/// A waiting line. Each request leaves a waker of type `T` here, which starts or resumes it.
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

fn update_mean(mean: &mut Duration, latest: Duration) {
    *mean = (*mean * (COST_FACTOR - 1) + latest) / COST_FACTOR;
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

    /// Adds a request, which must [leave](Line::leave) in the end. Returns the waker if it cannot be in time.
    pub(crate) fn join(&mut self, request: &Request, waker: T) -> Result<Id, T> {
        let user = request.user();
        let key = LaneKey {
            class: request.class,
            is_write: request.is_write,
            level: 0,
        };
        let mut position = request.arrived;
        let mut connection = request
            .client
            .connection()
            .map(|connection| connection.lock());
        if let Some(connection) = &mut connection {
            std::mem::swap(&mut position, &mut connection.position);
        }
        let share = self.users.entry(user).or_default().share(key);
        if share.lane.refuses(request, position) {
            if let Some(connection) = &mut connection {
                connection.was_refused = true;
                connection.has_met_overload = true;
            }
            return Err(waker);
        }
        if let Some(connection) = &mut connection {
            connection.was_refused = false;
            connection.requests += 1;
        }
        self.last_id += 1;
        self.waiting += 1;
        let member = Member {
            request: request.clone(),
            user,
            key,
            position,
            waker: Some((waker, request.arrived)),
            counts_as_begun: false,
            cost: Duration::ZERO,
            earlier_cost: Duration::ZERO,
        };
        share.add(self.last_id, &member);
        self.members.insert(self.last_id, member);
        Ok(self.last_id)
    }

    /// Chooses who is served next. `may_begin` says whether a lane may begin a request that is no write.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        may_begin: impl Fn(Begun) -> bool,
    ) -> Option<(Id, T)> {
        let is_ready = |user, of_user, share: &Share| {
            let begun = Begun {
                user,
                class: share.key.class,
                in_all: self.begun,
                of_user,
                of_lane: share.begun,
            };
            share.is_ready(may_begin(begun))
        };
        let has_ready_lane = |(id, user): &(&u64, &mut User)| {
            let mut shares = user.shares.iter();
            shares.any(|share| is_ready(**id, user.begun, share))
        };
        let (&user_id, user) = self
            .users
            .iter_mut()
            .filter(has_ready_lane)
            .min_by_key(|(_, user)| user.used)?;
        let ready = user
            .shares
            .iter_mut()
            .filter(|share| is_ready(user_id, user.begun, share));
        let share = ready.min_by_key(|share| share.used)?;
        self.floor = self.floor.max(user.used);
        user.used = self.floor;
        user.floor = user.floor.max(share.used);
        share.used = user.floor;
        let id = share.lane.pop(now)?;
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

    /// Lets a request that is being served wait again.
    pub(crate) fn pause(&mut self, id: Id, waker: T, now: Instant) {
        let Some(member) = self.members.get_mut(&id) else {
            return;
        };
        self.waiting += 1;
        member.waker = Some((waker, now));
        let user = self.users.entry(member.user).or_default();
        let share = user.share(member.key);
        if member.cost - member.earlier_cost < share.quantum(now) {
            return share.lane.push_paused(id);
        }
        share.remove(id, member);
        member.key.level = (member.key.level + 1).min(QUANTA.len() - 1);
        member.earlier_cost = member.cost;
        member.position = now;
        user.share(member.key).add(id, member);
    }

    /// Removes a request that has ended, or is refused. Returns its waker if it was waiting.
    pub(crate) fn leave(&mut self, id: Id, refusal: Option<Refusal>, now: Instant) -> Option<T> {
        let member = self.members.remove(&id)?;
        let user = self.users.entry(member.user).or_default();
        user.begun -= usize::from(member.counts_as_begun);
        self.begun -= usize::from(member.counts_as_begun);
        self.waiting -= usize::from(member.waker.is_some());
        for share in user
            .shares
            .iter_mut()
            .filter(|share| share.key.class == member.key.class)
        {
            // A request that was stopped would have cost more.
            if refusal.is_none() || member.cost > share.lane.mean_cost {
                update_mean(&mut share.lane.mean_cost, member.cost);
            }
        }
        let share = user.share(member.key);
        if let Some(Refusal::ClientLeft(waited)) = refusal
            && member.request.timeout().is_none()
        {
            share.lane.record_client_left(id, waited, now);
        }
        share.remove(id, &member);
        if let Some(connection) = member.request.client.connection() {
            let mut connection = connection.lock();
            connection.position = now;
            connection.was_refused |= refusal.is_some();
            let mut is_light = false;
            if refusal.is_none() {
                let own_use = member.cost * connection.requests;
                update_mean(&mut share.mean_use, own_use);
                // Measured costs vary, so anything above half of the mean goes to the end.
                is_light = 2 * own_use < share.mean_use;
                if is_light {
                    let fraction = (2 * own_use).div_duration_f64(share.mean_use);
                    connection.position =
                        member.position + (now - member.position).mul_f64(fraction);
                }
            }
            connection.has_met_overload |=
                refusal.is_some() || share.lane.is_overloaded(now) && !is_light;
            connection.requests -= 1;
        }
        if share.requests == 0 {
            self.forget_idle();
        }
        member.waker.map(|(waker, _)| waker)
    }

    /// Drops the users and lanes that have no requests, once the others have caught up with their use.
    fn forget_idle(&mut self) {
        if self.members.is_empty() {
            return self.users.clear();
        }
        self.users.retain(|_, user| {
            // All levels of a busy class stay, because they know its usual cost.
            let busy = user.shares.iter().filter(|share| share.requests > 0);
            let busy: Vec<Class> = busy.map(|share| share.key.class).collect();
            user.shares
                .retain(|share| busy.contains(&share.key.class) || share.used > user.floor);
            user.used > self.floor || !busy.is_empty()
        });
    }

    /// What has begun, as seen from the lane that a request would join.
    pub(super) fn begun_beside(&self, request: &Request) -> Begun {
        let user = self.users.get(&request.user());
        let mut shares = user.into_iter().flat_map(|user| &user.shares);
        let share = shares.find(|share| share.key.class == request.class);
        Begun {
            user: request.user(),
            class: request.class,
            in_all: self.begun,
            of_user: user.map_or(0, |user| user.begun),
            of_lane: share.map_or(0, |share| share.begun),
        }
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

/// How many requests have begun and not left, apart from writes, as seen from the lane of one user and class.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Begun {
    pub(super) user: u64,
    pub(super) class: Class,
    pub(crate) in_all: usize,
    pub(crate) of_user: usize,
    pub(crate) of_lane: usize,
}

/// Whether one who holds `own` units of a resource may take another, if all hold `total`.
///
/// Alone, one gets `limit` units. A third more exist for others, and nobody may hold more than three times what is
/// still free (a *dynamic threshold*). With a limit of 48, the first gets 48, the second 12 and the third 3.
pub(crate) fn has_room(own: usize, total: usize, limit: usize) -> bool {
    own + 3 * total < 4 * limit
}
