//! The queues in which a node's transactions wait for a [turn](super::groups) on their keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Weak;

use firn_redis::CommandResponse;
use firn_redis::error::CommandError;
use firn_redis::execute::detached::Coordinated;
use firn_replica::cancellation::Cancellation;
use firn_replica::shard::ShardId;
use tokio::sync::oneshot;

/// The most transactions that share a turn.
const MAX_MEMBERS: usize = 256;
/// A turn takes no further transaction once their requests have this size. Those that did not fit into the group's
/// batch would all go on alone, and conflict with each other.
const MAX_TURN_BYTES: usize = 256 << 10;

/// How the wait of a transaction ends.
pub(super) enum Outcome {
    Answered(Box<Result<CommandResponse, CommandError>>),
    /// It has written nothing, and runs by itself. If it has a turn, dropping this value ends that.
    Alone(Option<Box<dyn Send>>),
}

/// What a transaction declares.
#[derive(Clone)]
pub(super) struct Footprint {
    pub(super) shards: BTreeSet<ShardId>,
    /// Hashes of its keys, each together with `shards`.
    pub(super) keys: Vec<u64>,
}

/// A transaction in a queue.
pub(super) struct Waiting {
    pub(super) member: Coordinated,
    pub(super) footprint: Footprint,
    /// Lives for as long as the client waits.
    pub(super) client: Weak<Cancellation>,
    pub(super) reply: oneshot::Sender<Outcome>,
}

impl Waiting {
    pub(super) fn end(self, outcome: Outcome) {
        // The client may have left.
        let _ = self.reply.send(outcome);
    }
}

/// What a new transaction has found.
pub(super) enum Entry {
    /// No queue has one of its keys. It has the turn of the new queue with this number.
    First(u64),
    /// It waits in the queue with this number.
    Queued(u64),
}

#[derive(Default)]
struct Queue {
    /// The keys that lead to this queue.
    keys: Vec<u64>,
    waiting: VecDeque<Waiting>,
}

/// The queues of one coordinator. Each exists for as long as a transaction or a group has its turn.
#[derive(Default)]
pub(super) struct Queues {
    last_number: u64,
    by_key: BTreeMap<u64, u64>,
    queues: BTreeMap<u64, Queue>,
}

impl std::fmt::Debug for Queues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queues").finish_non_exhaustive()
    }
}

impl Queues {
    pub(super) fn enter(&mut self, waiting: Waiting) -> Entry {
        let keys = &waiting.footprint.keys;
        if let Some(&number) = keys.iter().find_map(|key| self.by_key.get(key)) {
            let queue = self.queues.entry(number).or_default();
            queue.waiting.push_back(waiting);
            return Entry::Queued(number);
        }
        self.last_number += 1;
        self.set_keys(self.last_number, keys.iter().copied());
        Entry::First(self.last_number)
    }

    /// Makes `keys` lead to a queue in place of its former ones, unless they lead to another.
    fn set_keys(&mut self, number: u64, keys: impl Iterator<Item = u64>) {
        let queue = self.queues.entry(number).or_default();
        for key in queue.keys.drain(..) {
            self.by_key.remove(&key);
        }
        for key in keys {
            self.by_key.entry(key).or_insert_with(|| {
                queue.keys.push(key);
                number
            });
        }
    }

    /// Takes the transactions that get the next turn of a queue. Removes the queue if there are none.
    pub(super) fn take_next(&mut self, number: u64) -> Vec<Waiting> {
        let waiting = &mut self.queues.entry(number).or_default().waiting;
        let mut next = Vec::new();
        let mut bytes = 0;
        while next.len() < MAX_MEMBERS
            && bytes < MAX_TURN_BYTES
            && let Some(first) = waiting.pop_front()
        {
            bytes += first.member.request.size();
            next.push(first);
        }
        let keys = next.iter().flat_map(|it| &it.footprint.keys);
        self.set_keys(number, keys.copied());
        if next.is_empty() {
            self.queues.remove(&number);
        }
        next
    }

    /// Removes the transaction of `client` from a queue. Returns `false` if it has already been taken.
    pub(super) fn withdraw(&mut self, number: u64, client: &Weak<Cancellation>) -> bool {
        let Some(Queue { waiting, .. }) = self.queues.get_mut(&number) else {
            return false;
        };
        let at = waiting.iter().position(|it| it.client.ptr_eq(client));
        at.and_then(|at| waiting.remove(at)).is_some()
    }
}
