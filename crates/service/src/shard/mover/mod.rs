//! Moves key ranges between shards while the store runs.
//!
//! A *job* is a row of the catalog that names a range and a target. The leader of the catalog shard runs the jobs: it
//! asks the leader of each owner in turn, the *source*, to send its part. The source sends one *piece* at a time, for
//! as long as the requests renew its lease. Writes to a piece wait while it is copied.
//!
//! | Module | Contents |
//! |---|---|
//! | `job` | the rows of jobs |
//! | `read` | chooses the bounds of a piece, and reads it in batches |
//! | `recover` | ends the pieces that a failure has left behind |
//! | `receive` | the target's side of a piece |
//! | `piece` | the source's side of a piece |
//! | `send` | the source's loop over pieces: their size, the rate and the pauses |
//! | `schedule` | runs the jobs |
//! | `admin` | starts, cancels and lists jobs |
//!
//! # The steps of a piece
//!
//! | Step | Shard | A crash or an error after it |
//! |---|---|---|
//! | `Freeze`, then wait for the intents in the piece and take a snapshot | source | The source thaws. |
//! | `Open`, with the first batch | target | The source thaws. The target sees that, and discards. |
//! | `Copy`, for each other batch | target | The same. |
//! | `Release`: **this decides the move** | source | Either shard sends `Accept`. |
//! | `Accept` | target | The source repeats `Accept`, without effect. |
//! | `Close`, alone or with the next `Freeze` | source | Nothing is left. |
//!
//! # Invariants
//!
//! 1. **Jobs and leases provide no safety.** Two nodes that send pieces at once only refuse each other's steps.
//! 2. **`Freeze`, `Open` and `Copy` are sent once.** After any failure the next try has a new piece ID.
//! 3. **`Release` follows the acknowledgement of every batch,** and `Close` follows the answer to `Accept`. So a target
//!    whose source no longer has the piece, read linearizably, may discard it. A timeout never discards.
//! 4. **A collection arrives under a new ID,** so the garbage collection of subkeys that it once left in the target
//!    cannot touch it. Its metadata precedes its subkeys. The source's garbage collection deletes the old subkeys.
//! 5. **Calls name a namespace together with its ID in the catalog shard,** so no piece enters a later namespace of
//!    the same name.
//! 6. **Jobs whose ranges overlap run in the order of their numbers.**
//! 7. **An operator's job cancels that of the balancer.**

mod admin;
mod job;
mod piece;
mod read;
mod receive;
mod recover;
mod schedule;
mod send;

pub(super) use admin::JobsCall;
pub(super) use read::Source;
pub(super) use receive::{CopyCall, ProbeCall};
pub(super) use recover::OutgoingCall;
pub(super) use schedule::OwnedCall;
pub(super) use send::SendCall;
