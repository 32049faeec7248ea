//! The waiting line, in which requests queue for a CPU, a thread, memory or another shard.
//!
//! **The problem.** First come, first served fails under overload. Take a server that answers 100 requests a second,
//! and gets 300 from clients that wait for 2 s. After three seconds, the first in line has waited for 2 s. From then
//! on, every reply comes too late, although the server works at full speed. This is called *congestion collapse*.
//!
//! **The rule.** Serve the first request that can still be in time. In the example, the line skips requests that have
//! waited for 1.6 s, and so answers 100 a second in time. `lane` explains where the deadlines come from.
//!
//! **Fairness.** Each user has a *lane* for each [`Class`] of request, and the rule applies within a lane. The user who
//! has used the least time goes next, with the lane that has used the least (*hierarchical fair queueing*).
//!
//! ```text
//!  line ─┬─ user "shop" ─┬─ ranges of 10,000 keys   ▓▓▓▓▓▓▓▓▓▓▓▓   1/4 of the time
//!        │               └─ ranges of 500 keys      ▓              1/4
//!        └─ user "batch" ── scripts                 ▓▓▓▓▓▓         1/2
//! ```
//!
//! | Module | Contents |
//! |---|---|
//! | `request` | what a line knows about a request, and when the request stops waiting |
//! | `remote` | passes the user and the deadline to another node |
//! | `lane` | the order within a lane |
//! | `policy` | `Line`: the choice of a lane. It has no threads, clock or sockets, so `simulation` can run it. |
//! | `slots` | [`Slots`]: a semaphore with such a line |
//! | `connections` | [`ConnectionLine`]: such a line for new connections |

mod connections;
mod lane;
mod policy;
mod remote;
mod request;
#[cfg(test)]
mod simulation;
mod slots;

pub use connections::{Arrival, ConnectionKind, ConnectionLine};
pub(crate) use lane::Id;
pub(crate) use policy::{Begun, Line, has_room};
pub use remote::RemoteClient;
pub use request::{
    Class, Stop, client_wait, deadline_after, has_given_up, record_user, take_has_met_overload,
    too_late, user_id, was_refused,
};
pub(crate) use request::{Refusal, Request};
pub use slots::{Slot, Slots};
