//! Admission control: the queue (a *line*) in which requests wait for a CPU, a thread, memory or another shard.
//!
//! # The problem
//!
//! Under overload, a FIFO queue grows until each request waits for longer than its client's timeout. The server then
//! works at full speed, yet every reply comes too late (*congestion collapse*). Clients retry, so that state outlasts
//! its cause. FIFO also lets one user's expensive requests delay everyone else.
//!
//! # The technique
//!
//! Fair queueing chooses a *lane*: the queue of one user for one [`Class`] of request (`policy`). Four rules shed load:
//!
//! 1. **Work that nobody awaits does not begin** (`request`): its deadline is near, or its client has given up. That is
//!    checked when a connection is accepted, when a request is read ([`require_client`]), and when it leaves any queue.
//! 2. **A lane is first in, first out,** with one newest-first turn for each request that it drops ([`Lane`]).
//! 3. **A write is refused on arrival** if the disk is further behind than its timeout ([`is_behind`]).
//! 4. **New connections are paced** only while clients are seen to leave ([`Pacer`]).
//!
//! # Example
//!
//! ```text
//! One lane. A request costs 10 ms, so 100 are served per second. 300 arrive per second, each with a 2 s timeout.
//!
//! 0 s    Requests are served in order. The one that starts at time t has waited for 2t/3.
//! 2.7 s  The oldest request has waited for 90 % of its timeout, and is refused. The newest one goes next.
//! 3 s    The lane refuses 200 per second, so it always serves the newest. It answers 100 per second at once.
//!
//! If a second user now adds any number of expensive requests, each user gets half of the time.
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! * A refused request has written nothing. Once a request has begun, it is stopped only if it has no effects: a read
//!   whose deadline has passed or whose client has left.
//! * Lines exist only in memory, and a crash leaves nothing of them.
//!
//! `policy`, `lane` and `pacer` have no threads, clock or sockets, so `simulation` can run them. [`Slots`] is a
//! semaphore whose waiters are ordered by a line. `remote` passes the user and the deadline to another node.

mod lane;
mod pacer;
mod policy;
mod remote;
mod request;
#[cfg(test)]
mod simulation;
mod slots;

pub use firn_common::cancellation::is_behind;
pub use lane::Lane;
pub use pacer::Pacer;
pub(crate) use policy::{Begun, Id, Line, has_room};
pub use remote::RemoteClient;
pub use request::{
    Class, Stop, deadline_after, notice_departure, record_user, refusal_time, refused_at,
    require_client, too_late, user_id,
};
pub(crate) use request::{Refusal, Request};
pub use slots::{Slot, Slots};
