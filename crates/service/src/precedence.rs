//! Lets a client's transaction that keeps losing go before younger ones.
//!
//! A commit that fails can reserve what it has checked, for the time of its next run. Commits of younger transactions
//! that write those keys wait meanwhile. The oldest waits for nobody, so each transaction wins in the end.
//!
//! # Invariants
//!
//! 1. **It only delays,** and only commits that name their transaction. Conditions alone keep the data right. So
//!    nothing is stored, and a node may miss a `ReserveCall`, or not know it.
//! 2. **Time and memory are bounded,** whatever clients claim.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_kv::batch::{Action, Op};
use firn_replica::shard::{Span, SpanMap};
use firn_replica::tasks;
use firn_replica::transport::BoxFuture;
use firn_replica::wire::Wire;
use firn_shard::Shards;
use firn_shard::rpc::Rpc;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::Store;
use firn_store::error::{Error, Result};
use firn_store::range::span_of;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use crate::command::publish::Publisher;

/// The first byte of a [`ReserveCall`] within a cluster.
pub(crate) const RESERVE_CALL: u8 = 0xf5;
/// The longest reservation, and the longest wait of a commit.
const MAX_TIME: Duration = Duration::from_secs(5);
/// Beyond this number, that of the youngest transaction ends.
const MAX_RESERVATIONS: usize = 64;
/// A reservation ends with the check that brings its keys to this size.
const MAX_RESERVED_BYTES: usize = 16 << 10;
/// The most checks that a commit reserves, and the most of its writes that are compared with reservations.
const MAX_KEYS: usize = 1_024;
/// How long a node of another shard may take to accept a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// What a commit says about its transaction.
#[derive(Clone, Copy, Debug)]
pub struct Contender {
    /// The same for all runs.
    pub id: u64,
    /// The time since the first run began.
    pub age: Duration,
    /// For how long to reserve its checks if one fails.
    pub reserve: Duration,
}

call! {
    /// Replaces the reservation of a transaction. Without spans, it ends it.
    pub(crate) struct ReserveCall {
        id: u64,
        age_ms: u64,
        reserve_ms: u64,
        namespace: String,
        spans: Vec<Span>,
    }
    kind: kind::RESERVE,
    reply: (),
    is_repeatable: true,
}

impl Serve for ReserveCall {
    type Server = Precedence;

    async fn serve(self, precedence: &Arc<Precedence>) -> Result<Self::Reply> {
        precedence.record(&self);
        Ok(())
    }
}

/// The age of a transaction, as of an instant.
#[derive(Clone, Copy, Debug)]
struct Age(Duration, Instant);

impl Age {
    fn at(self, now: Instant) -> Duration {
        self.0.saturating_add(now - self.1)
    }
}

#[derive(Debug)]
struct Reservation {
    age: Age,
    ends_at: Instant,
    namespace: String,
    keys: SpanMap<()>,
}

/// A commit that may be applied now.
#[derive(Debug)]
pub struct Admitted {
    contender: Contender,
    age: Age,
    namespace: String,
    /// What it would reserve, by the indexes of the operations.
    checks: Vec<(u32, Span)>,
}

/// The reservations of all nodes, by the IDs of their transactions.
#[derive(Debug)]
pub struct Precedence {
    store: Arc<Store>,
    rpc: Arc<Rpc>,
    publisher: Arc<Publisher>,
    reservations: Mutex<BTreeMap<u64, Reservation>>,
    changed: Notify,
}

/// The keys that an operation only checks.
fn checked_span(op: &Op) -> Option<Span> {
    match &op.action {
        Action::Check => Some(Span::of_key(&op.key)),
        Action::CheckRange { range, .. } => {
            Some(span_of(&range.bounds())).filter(|span| !span.is_empty())
        }
        _ => None,
    }
}

fn is_in(op: &Op, namespace: &str) -> bool {
    op.namespace.as_deref().is_none_or(|own| own == namespace)
}

impl Precedence {
    pub(crate) fn new(shards: &Shards, publisher: &Arc<Publisher>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            rpc: Arc::clone(&shards.rpc),
            publisher: Arc::clone(publisher),
            reservations: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Waits while an older transaction has reserved a key that a batch writes.
    pub fn admit<'a>(
        &'a self,
        contender: Contender,
        namespace: &'a str,
        ops: &'a [Op],
    ) -> BoxFuture<'a, Admitted> {
        Box::pin(async move {
            let arrived_at = Instant::now();
            let mut commit = Admitted {
                contender,
                age: Age(contender.age, arrived_at),
                namespace: namespace.to_owned(),
                checks: Vec::new(),
            };
            while arrived_at.elapsed() < MAX_TIME {
                let changed = self.changed.notified();
                let Some(ends_at) = self.blocked_until(&commit, ops) else {
                    break;
                };
                let _ = timeout_at(ends_at.min(arrived_at + MAX_TIME), changed).await;
            }
            if !contender.reserve.is_zero() && ops.iter().any(|op| op.action.writes()) {
                let own = (0..).zip(ops).filter(|(_, op)| is_in(op, namespace));
                commit.checks = own
                    .filter_map(|(index, op)| Some((index, checked_span(op)?)))
                    .collect();
            }
            commit
        })
    }

    fn blocked_until(&self, commit: &Admitted, ops: &[Op]) -> Option<Instant> {
        let now = Instant::now();
        let writes = ops
            .iter()
            .filter(|op| op.action.writes() && is_in(op, &commit.namespace))
            .take(MAX_KEYS);
        let reservations = self.reservations.lock();
        let blocker = reservations.iter().find(|(id, other)| {
            **id != commit.contender.id
                && now < other.ends_at
                && other.age.at(now) > commit.age.at(now)
                && other.namespace == commit.namespace
                && writes.clone().any(|op| other.keys.get(&op.key).is_some())
        });
        blocker.map(|(_, other)| other.ends_at)
    }

    /// Reserves the checks of a commit that has lost, and otherwise ends its reservation. A batch gets as far as its
    /// conditions only if its caller has all permissions for it.
    pub fn settle(&self, mut commit: Admitted, failure: Option<&Error>) {
        let mut spans = Vec::new();
        if let Some(conflict) = failure.filter(|error| error.code == Code::ConditionFailed) {
            // The check that has failed matters most.
            let failed = commit
                .checks
                .partition_point(|(index, _)| Some(*index) < conflict.index);
            commit.checks.rotate_left(failed);
            let mut bytes = 0;
            for (_, span) in commit.checks.into_iter().take(MAX_KEYS) {
                bytes += span.start.len() + span.end.as_ref().map_or(0, Vec::len);
                spans.push(span);
                if bytes >= MAX_RESERVED_BYTES {
                    break;
                }
            }
        }
        let id = commit.contender.id;
        if spans.is_empty() && !self.reservations.lock().contains_key(&id) {
            return;
        }
        let call = ReserveCall {
            id,
            age_ms: commit.age.at(Instant::now()).as_millis() as u64,
            reserve_ms: commit.contender.reserve.as_millis() as u64,
            namespace: commit.namespace,
            spans,
        };
        self.record(&call);
        self.tell_other_nodes(call);
    }

    fn tell_other_nodes(&self, call: ReserveCall) {
        let Some(node) = self.store.backend.node() else {
            return;
        };
        let mut message = vec![RESERVE_CALL];
        call.put(&mut message);
        node.broadcast(&message.into());
        let call = Arc::new(call);
        for peer in self.publisher.nodes_of_other_shards().iter() {
            let peer = peer.clone();
            let rpc = Arc::clone(&self.rpc);
            let call = Arc::clone(&call);
            tasks::spawn(
                async move { drop(timeout(CALL_TIMEOUT, rpc.call_node(&peer, &*call)).await) },
            );
        }
    }

    /// Serves what follows [`RESERVE_CALL`] in a message from another node of the cluster.
    pub(crate) fn receive(&self, call: &[u8]) {
        if let Some(call) = ReserveCall::from_bytes(call) {
            self.record(&call);
        }
    }

    fn record(&self, call: &ReserveCall) {
        let now = Instant::now();
        let mut reservation = Reservation {
            age: Age(Duration::from_millis(call.age_ms), now),
            ends_at: now + MAX_TIME.min(Duration::from_millis(call.reserve_ms)),
            namespace: call.namespace.clone(),
            keys: SpanMap::default(),
        };
        for span in call.spans.iter().filter(|span| !span.is_empty()) {
            reservation.keys.insert(span.clone(), ());
        }
        let mut reservations = self.reservations.lock();
        reservations.insert(call.id, reservation);
        reservations.retain(|_, it| now < it.ends_at && !it.keys.spans().is_empty());
        if reservations.len() > MAX_RESERVATIONS
            && let Some((&youngest, _)) = reservations.iter().min_by_key(|(_, it)| it.age.at(now))
        {
            reservations.remove(&youngest);
        }
        drop(reservations);
        self.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_call() {
        let call = ReserveCall {
            id: 1,
            age_ms: 2,
            reserve_ms: 3,
            namespace: "n".into(),
            spans: vec![Span::new(b"a", None)],
        };
        assert_eq!(call.to_bytes(), [1, 2, 3, 1, b'n', 1, 1, b'a', 0]);
    }
}
