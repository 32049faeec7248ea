//! Collects concurrent calls into *groups*, each of which is sent as one request. No timer is involved.
//!
//! A request costs both sides far more than the get or the put that it carries. So while several requests are in
//! flight, a call joins the open group of its [`Lane`]. That group is closed and sent as soon as the tasks that are
//! ready have run and the dispatcher admits it. This is batching as in group commit: the busier the client, the larger
//! the groups.
//!
//! For example, 1,000 tasks each call `get`. The first four go alone. The fifth opens a group, and the next 255 join
//! it. The rest fill three more groups, so eight requests carry all calls.
//!
//! In the clients of all languages, these calls are sent alone:
//!
//! | Calls | For how long |
//! |---|---|
//! | everything but `get`, `put`, `delete` and some calls of locks | always |
//! | a put of 4 KiB or more, a call with a key above 1 KiB, a get at a snapshot | always |
//! | a write whose key a transaction has reserved | for the rest of that call |
//! | gets, after one has found a value above 16 KiB | until one finds a smaller value |
//! | all calls, after a group was refused as a whole, as by a proxy | 10 s |
//! | all calls, after a `rate_limited` of the store | 10 s |
//!
//! # Invariants
//!
//! 1. Each group has a task of its own, so no call depends on another call's future being polled.
//! 2. The calls of a group come from one runtime, which also runs the group's task. So a runtime that is blocked or
//!    shuts down delays no call of another runtime.
//! 3. A call that leaves its group and finds no [`SendRecord`] is never sent. The record tells any other call its key.
//!    The group checks which calls have left and publishes the record under one lock, and a call leaves before it
//!    checks for the record.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::runtime;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::key_types::{Consistency, Durability};
use crate::op::Op;
use crate::stopwatch::Stopwatch;
use crate::task::locked;
use crate::transport::attempts::{RandomKey, SharedFailure};
use crate::transport::deadline::Deadline;
use crate::transport::dispatcher::{Dispatcher, Permit, QueueId};
use crate::transport::group_reply::OpResult;
use crate::transport::suspension::Suspension;
use crate::transport::{AttemptError, SilencePolicy};

/// The most operations that the server accepts in one group.
const MAX_GROUP_CALLS: usize = 256;
/// A group is full once its operations have this size.
const MAX_GROUP_BYTES: usize = 64 << 10;
/// The server returns no larger value in a group.
const MAX_GROUPED_VALUE_BYTES: usize = 16 << 10;

/// The properties that calls must share to be sent in the same group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lane {
    pub(super) queue: QueueId,
    pub(super) runtime: runtime::Id,
    pub(super) is_write: bool,
    pub(super) durability: Option<Durability>,
    /// The default for writes, so that those of clients with different levels share groups.
    pub(super) consistency: Consistency,
    /// The index of the address to use. `None` for the client's current address at the time the group is sent.
    pub(super) address: Option<usize>,
    pub(super) silence_policy: SilencePolicy,
}

/// How one attempt of a call in a group has ended.
pub(super) enum Outcome {
    Done(OpResult),
    Failed(AttemptError, Arc<SharedFailure>),
    /// Too little time was left to send the call.
    Unsent,
    /// The operation was not run, and must be sent as a request of its own.
    GoAlone,
    /// The operation was not run, or is a read. Retry it at once: the client has since suspended groups, or stopped
    /// using the node.
    Repeat,
}

impl Outcome {
    /// A failure that the other calls of the group do not share.
    pub(super) fn failed_alone(failed: AttemptError) -> Self {
        Self::Failed(failed, Arc::new(SharedFailure::new()))
    }
}

/// When and where a group was sent.
#[derive(Clone, Debug)]
pub(super) struct SendRecord {
    pub(super) address: usize,
    pub(super) age: Stopwatch,
    /// When the client had last received a reply, as of the time the group was sent.
    pub(super) answered_at: Instant,
    /// The group's ID, or else the prefix of its generated keys. A random key for each call would take a fifth of the
    /// client's time, because each needs a system call.
    pub(super) random: u128,
    /// Whether the request has a `group_id`.
    pub(super) has_id: bool,
    /// The positions of the calls that were not sent, in ascending order.
    pub(super) skipped: Vec<usize>,
}

impl SendRecord {
    pub(super) fn group_id(&self) -> Option<String> {
        self.has_id.then(|| format!("{:032x}", self.random))
    }

    /// Returns the text that identifies the operation at `index` in the request, unless that has a key already.
    pub(super) fn key_text(&self, index: usize) -> String {
        format!("{:032x}-{index}", self.random)
    }

    /// Returns the key for the retries of the call at `position` in the group, or `None` if it was not sent.
    pub(super) fn key_of(&self, position: usize) -> Option<RandomKey> {
        let skipped_before = self.skipped.binary_search(&position).err()?;
        let text = self.key_text(position - skipped_before);
        Some(if self.has_id {
            RandomKey::FirstAttempt(text)
        } else {
            RandomKey::Plain(text)
        })
    }
}

/// A call, as its group sees it.
pub(super) struct Member {
    /// The operation, encoded as JSON.
    pub(super) json: Vec<u8>,
    /// Whether the group must identify the write, by its ID or by adding an idempotency key.
    pub(super) needs_key: bool,
    /// Whether the call must go without a key. The ID of a group would act as one.
    pub(super) is_keyless: bool,
    pub(super) deadline: Deadline,
    pub(super) queued_at: Instant,
    /// For the retry of a write that may have been applied, the age of its idempotency key. The call is not sent if
    /// that age has reached `REPEAT_LIMIT`.
    pub(super) expiring_key: Option<Stopwatch>,
}

/// Where the outcome of a call goes.
pub(super) type Caller = oneshot::Sender<Outcome>;

/// A call's handle to its group, through which it gets its outcome. Dropping the handle cancels the call.
pub(super) struct CallHandle {
    pub(super) position: usize,
    pub(super) queued_at: Instant,
    outcome: oneshot::Receiver<Outcome>,
    send_record: watch::Receiver<Option<SendRecord>>,
}

impl CallHandle {
    /// Returns `None` if the group's task was dropped. Cancel safe.
    pub(super) async fn outcome(&mut self) -> Option<Outcome> {
        (&mut self.outcome).await.ok()
    }

    pub(super) fn send_record(&self) -> Option<SendRecord> {
        self.send_record.borrow().clone()
    }

    /// Leaves the group, and returns when and where the group was sent. If it returns `None`, the call will never be
    /// sent.
    pub(super) fn leave(&mut self) -> Option<SendRecord> {
        self.outcome.close();
        self.send_record()
    }

    /// An outcome that has arrived just before the call left.
    pub(super) fn late_outcome(&mut self) -> Option<Outcome> {
        self.outcome.try_recv().ok()
    }
}

struct SharedRequest {
    lane: Lane,
    members: Mutex<Vec<(Member, Caller)>>,
    /// Announces that the group was sent. Each call holds a receiver, so the channel closes when no call waits any
    /// more.
    send_record: watch::Sender<Option<SendRecord>>,
}

/// A group that has room, and has not been sent.
struct OpenGroup {
    group: Arc<SharedRequest>,
    bytes: usize,
}

/// The groups that calls can still join, at most one for each lane.
type OpenGroups = Arc<Mutex<Vec<OpenGroup>>>;

/// The handle of a group for the task that sends it. Dropping the handle closes the group and wakes its calls.
pub(super) struct Gathering {
    group: Arc<SharedRequest>,
    open_groups: OpenGroups,
}

impl Gathering {
    pub(super) fn lane(&self) -> &Lane {
        &self.group.lane
    }

    /// Lets no further call join, and returns the calls.
    pub(super) fn close(&self) -> Vec<(Member, Caller)> {
        locked(&self.open_groups).retain(|open| !Arc::ptr_eq(&open.group, &self.group));
        std::mem::take(&mut *locked(&self.group.members))
    }

    /// Publishes the record that `board` returns. No call can check for the record while `board` runs.
    pub(super) fn publish(&self, board: impl FnOnce() -> SendRecord) {
        self.group
            .send_record
            .send_modify(|record| *record = Some(board()));
    }

    /// Resolves when no call waits for the group any more.
    pub(super) async fn abandoned(&self) {
        self.group.send_record.closed().await;
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        self.close();
    }
}

/// The result of `Groups::enter`: whether a call is sent alone or in a group.
pub(super) enum Entry {
    Alone(Permit),
    Joined(CallHandle),
    /// The call is the first of a new group, and must start the task that sends it.
    Opened(CallHandle, Gathering),
}

/// The open groups of a client and its clones.
#[derive(Default)]
pub(super) struct Groups {
    open_groups: OpenGroups,
    /// Turns grouping off for a while if the server refuses groups, or if it limits the rate, where groups gain
    /// nothing.
    pub(super) suspension: Suspension,
    /// Whether the last group got a reply that welcomes the IDs of groups.
    pub(super) are_ids_welcome: AtomicBool,
    /// Whether the last get returned a value too large for a group. If so, gets are sent alone. Otherwise each further
    /// large value would be requested twice: in a group, and then alone.
    are_values_large: AtomicBool,
}

impl std::fmt::Debug for Groups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Groups")
    }
}

impl Groups {
    pub(super) fn are_useful_for(&self, op: &Op<'_>) -> bool {
        let expects_large_value = !op.is_write() && self.are_values_large.load(Ordering::Relaxed);
        !expects_large_value && !self.suspension.is_active()
    }

    /// Records the size of the value that a get has returned, which is 0 for a missing key.
    pub(super) fn record_value_size(&self, bytes: usize) {
        let is_large = bytes > MAX_GROUPED_VALUE_BYTES;
        // Write only on a change, so that threads do not keep invalidating each other's cache line.
        if self.are_values_large.load(Ordering::Relaxed) != is_large {
            self.are_values_large.store(is_large, Ordering::Relaxed);
        }
    }

    /// Adds a call to the open group of its lane. If there is none and the client is quiet, lets it go alone.
    pub(super) fn enter(
        &self,
        dispatcher: &Dispatcher,
        lane: &Lane,
        member: impl FnOnce() -> Member,
    ) -> Entry {
        let is_open = locked(&self.open_groups)
            .iter()
            .any(|open| open.group.lane == *lane);
        if !is_open && let Some(permit) = dispatcher.admit_if_quiet() {
            return Entry::Alone(permit);
        }
        // Encode the operation outside the lock, for which all threads compete.
        let member = member();
        let mut open_groups = locked(&self.open_groups);
        if let Some(index) = open_groups.iter().position(|open| open.group.lane == *lane) {
            return Entry::Joined(join(&mut open_groups, index, member));
        }
        let group = Arc::new(SharedRequest {
            lane: lane.clone(),
            members: Mutex::default(),
            send_record: watch::Sender::new(None),
        });
        let index = open_groups.len();
        open_groups.push(OpenGroup {
            group: Arc::clone(&group),
            bytes: 0,
        });
        let handle = join(&mut open_groups, index, member);
        let gathering = Gathering {
            group,
            open_groups: Arc::clone(&self.open_groups),
        };
        Entry::Opened(handle, gathering)
    }
}

/// Adds a call to an open group, and closes the group if it is then full.
fn join(open_groups: &mut Vec<OpenGroup>, index: usize, member: Member) -> CallHandle {
    let open = &mut open_groups[index];
    let (caller, outcome) = oneshot::channel();
    let mut members = locked(&open.group.members);
    let handle = CallHandle {
        position: members.len(),
        queued_at: member.queued_at,
        outcome,
        send_record: open.group.send_record.subscribe(),
    };
    open.bytes += member.json.len();
    members.push((member, caller));
    let is_full = members.len() >= MAX_GROUP_CALLS || open.bytes >= MAX_GROUP_BYTES;
    drop(members);
    if is_full {
        open_groups.swap_remove(index);
    }
    handle
}
