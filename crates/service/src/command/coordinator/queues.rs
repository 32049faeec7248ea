//! The per-key queues in which a node's cross-shard transactions wait to be [grouped](super::groups).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Weak;

use firn_common::cancellation::Cancellation;
use firn_redis::CommandResponse;
use firn_redis::error::CommandError;
use firn_redis::execute::detached::Coordinated;
use firn_replica::shard::ShardId;
use tokio::sync::oneshot;

/// The maximum number of transactions in one group.
const MAX_MEMBERS: usize = 256;
/// A group takes no further transaction once its requests have this many bytes. Transactions that did not fit into the
/// group's batch would all be retried alone, and conflict with each other.
const MAX_GROUP_BYTES: usize = 256 << 10;

/// How the wait of a transaction ends.
pub(super) enum Outcome {
    Answered(Box<Result<CommandResponse, CommandError>>),
    /// The transaction has written nothing, and must run by itself. The value is the queue's permit, if it got that.
    /// Dropping it starts the next transactions.
    Alone(Option<Box<dyn Send>>),
}

/// The shards and the keys that a transaction declares.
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
    /// Can be upgraded only while the client is still waiting.
    pub(super) client: Weak<Cancellation>,
    pub(super) reply: oneshot::Sender<Outcome>,
}

impl Waiting {
    pub(super) fn end(self, outcome: Outcome) {
        // The client may have left.
        let _ = self.reply.send(outcome);
    }
}

/// The result of `Queues::enter`.
pub(super) enum Entry {
    /// None of the transaction's keys had a queue. It holds the permit of the new queue with this number, and runs at
    /// once.
    First(u64),
    /// It waits in the queue with this number.
    Queued(u64),
}

#[derive(Default)]
struct Queue {
    /// The key hashes that `Queues::by_key` maps to this queue.
    keys: Vec<u64>,
    waiting: VecDeque<Waiting>,
}

/// The queues of one coordinator. Each exists for as long as a transaction or a group holds its permit.
#[derive(Default, derive_more::Debug)]
#[debug("Queues")]
pub(super) struct Queues {
    last_number: u64,
    by_key: BTreeMap<u64, u64>,
    queues: BTreeMap<u64, Queue>,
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

    /// Replaces the keys that map to the queue `number`. Keys that already map to another queue are skipped.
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

    /// Takes the transactions that form the next group of a queue. Removes the queue if it is empty.
    pub(super) fn take_next(&mut self, number: u64) -> Vec<Waiting> {
        let waiting = &mut self.queues.entry(number).or_default().waiting;
        let mut next = Vec::new();
        let mut bytes = 0;
        while next.len() < MAX_MEMBERS
            && bytes < MAX_GROUP_BYTES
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
