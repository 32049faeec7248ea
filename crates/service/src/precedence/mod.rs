//! Lets a client's transaction that keeps losing go before other writers.
//!
//! A commit that fails can reserve what it has checked, for the time of its next run. Younger writers of those keys
//! wait meanwhile, on their client's node. The oldest waits for nobody, so each transaction wins in the end. A *plain*
//! write, which names no transaction, has the age `PLAIN_AGE` when it arrives.
//!
//! # Invariants
//!
//! 1. **It only delays.** Conditions alone keep the data right. So nothing is stored, and a node may miss a
//!    `ReserveCall`, or not know it.
//! 2. **Time and memory are bounded,** whatever clients claim.
//! 3. **A writer waits only for a commit that is due within its own limit.**
//! 4. **Without reservations, a plain write reads one flag.**
//! 5. **A user reserves only keys that it may write.**
//! 6. **A transaction holds up plain writes only a few times,** whatever makes it lose. `table` has the rules.

mod table;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::batch::BatchReader;
use firn_kv::batch::{Action, KvBatch, Op};
use firn_kv::databases::database_name;
use firn_redis::request::CommandRequest;
use firn_replica::shard::{Span, SpanMap};
use firn_replica::tasks;
use firn_replica::transport::BoxFuture;
use firn_replica::wire::Wire;
use firn_shard::Shards;
use firn_shard::rpc::Rpc;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::Store;
use firn_store::access::{Caller, Right, Scope};
use firn_store::backend::batch::Batch;
use firn_store::error::{Error, Result};
use firn_store::range::span_of;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::command::publish::Publisher;
use crate::precedence::table::{Age, IsWritten, Reservation, Table, Writer};

/// The first byte of a [`ReserveCall`] within a cluster.
pub(crate) const RESERVE_CALL: u8 = 0xf5;
/// The longest reservation, and the longest wait of a commit.
const MAX_TIME: Duration = Duration::from_secs(5);
/// Only a transaction that has been losing for this long holds up plain writes.
const PLAIN_AGE: Duration = Duration::from_millis(250);
/// The longest wait of a plain write. Some Redis clients time out after 2 seconds.
const MAX_PLAIN_WAIT: Duration = Duration::from_millis(1_500);
/// The longest pause of [`Contender::let_writes_finish`].
const MAX_FINISHING_TIME: Duration = Duration::from_millis(100);
/// A reservation ends with the check that brings its keys to this size.
const MAX_RESERVED_BYTES: usize = 16 << 10;
/// The most checks that a commit reserves, and the most of its writes that are compared with reservations.
const MAX_KEYS: usize = 1_024;
/// How long a node of another shard may take to accept a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// How long the current request may still wait, if its client has said so.
    static MAX_WAIT: Cell<Duration>;
}

/// Runs a request that waits for reservations only once, and at most for `max_wait`.
pub fn with_max_wait<F: Future>(max_wait: Duration, request: F) -> impl Future<Output = F::Output> {
    MAX_WAIT.scope(Cell::new(max_wait), request)
}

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

impl Contender {
    /// Delays the reply to a commit that has lost and reserved. Otherwise its next run would read at once, and lose to
    /// the writes that are under way. Those take about as long as the commit did.
    pub async fn let_writes_finish(self, commit_time: Duration) {
        if !self.reserve.is_zero() && self.age >= PLAIN_AGE {
            sleep(MAX_FINISHING_TIME.min(commit_time * 2)).await;
        }
    }
}

call! {
    /// Replaces the reservation of a transaction. Without spans, it ends it. `reserve_ms` is then 0 if the transaction
    /// goes on, and any other number if it has committed.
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

impl Reservation {
    fn has_key(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some()
    }

    /// `namespace` is that of the operations that name none.
    fn is_written_by(&self, namespace: &str, ops: &[Op]) -> bool {
        ops.iter()
            .filter(|op| op.action.writes())
            .take(MAX_KEYS)
            .filter(|op| op.namespace.as_deref().unwrap_or(namespace) == self.namespace)
            .any(|op| match &op.action {
                Action::DeleteRange { range } => {
                    self.keys.within(&span_of(&range.bounds())).next().is_some()
                }
                _ => self.has_key(&op.key),
            })
    }
}

/// The waits for reservations that have ended on this node.
#[derive(Debug, Default)]
pub struct Waits {
    count: AtomicU64,
    micros: AtomicU64,
}

impl Waits {
    /// How many requests have waited.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// The sum of their waits.
    pub fn time(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }

    fn add(&self, time: Duration) {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.micros
            .fetch_add(time.as_micros() as u64, Ordering::Relaxed);
    }
}

/// A request that waits. It is counted when it is dropped, so also if its client leaves.
struct Waiting<'a> {
    precedence: &'a Precedence,
    writer: Writer,
    arrived_at: Instant,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.writer.waited_for.is_empty() {
            return;
        }
        let precedence = self.precedence;
        if self.writer.transaction.is_some() {
            precedence.commit_waits.add(self.arrived_at.elapsed());
        } else {
            precedence.plain_waits.add(self.arrived_at.elapsed());
            precedence
                .table
                .lock()
                .count_holds(&self.writer, Instant::now());
        }
    }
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

/// Makes writers wait for the reservations of all nodes.
#[derive(Debug)]
pub struct Precedence {
    store: Arc<Store>,
    rpc: Arc<Rpc>,
    publisher: Arc<Publisher>,
    table: Mutex<Table>,
    /// Whether `table` has any reservation. It changes under that lock.
    is_any_reserved: AtomicBool,
    changed: Notify,
    /// The waits of writes that name no transaction.
    pub plain_waits: Waits,
    /// The waits of the commits of younger transactions.
    pub commit_waits: Waits,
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

fn may_write(scope: &Scope, span: &Span) -> bool {
    if *span == Span::of_key(&span.start) {
        return scope.need(Right::Write, &span.start).is_ok();
    }
    scope
        .need_range(Right::Write, &span.start, span.end.as_deref())
        .is_ok()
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
            table: Mutex::default(),
            is_any_reserved: AtomicBool::new(false),
            changed: Notify::new(),
            plain_waits: Waits::default(),
            commit_waits: Waits::default(),
        })
    }

    /// Waits while an older transaction has reserved a key that a commit writes. Call this within
    /// [`with_max_wait`], or the batch waits again as a plain write.
    pub fn admit<'a>(
        &'a self,
        caller: &'a Caller,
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
            self.wait(Some(contender), &mut |it| it.is_written_by(namespace, ops))
                .await;
            if !contender.reserve.is_zero() && ops.iter().any(|op| op.action.writes()) {
                let own = (0..).zip(ops).filter(|(_, op)| is_in(op, namespace));
                commit.checks = own
                    .filter_map(|(index, op)| Some((index, checked_span(op)?)))
                    .collect();
                let scope = self.store.scope_of(caller, namespace);
                commit
                    .checks
                    .retain(|(_, span)| scope.as_ref().is_ok_and(|scope| may_write(scope, span)));
            }
            commit
        })
    }

    /// Whether a plain write may have to wait.
    #[inline]
    pub(crate) fn is_any_reserved(&self) -> bool {
        self.is_any_reserved.load(Ordering::Relaxed)
    }

    /// Waits until a batch of the key/value API may be applied.
    pub(crate) fn admit_batch<'a>(&'a self, batch: &'a KvBatch) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.wait(None, &mut |it| {
                it.is_written_by(&batch.namespace, &batch.ops)
            })
            .await
        })
    }

    /// Waits until Redis commands may run, by the keys that the writing ones declare.
    pub(crate) fn admit_commands<'a>(&'a self, request: &'a CommandRequest) -> BoxFuture<'a, ()> {
        let namespace = request
            .namespace
            .clone()
            .unwrap_or_else(|| database_name(request.db));
        let mut is_written = move |reserved: &Reservation| {
            let keys = request
                .commands()
                .commands()
                .filter_map(|(command, args)| Some((command?, args)))
                .filter(|(command, _)| command.flags.writes)
                .flat_map(|(command, args)| {
                    command.key_positions(args).map(move |at| args.get(at))
                });
            reserved.namespace == namespace && keys.take(MAX_KEYS).any(|key| reserved.has_key(key))
        };
        Box::pin(async move { self.wait(None, &mut is_written).await })
    }

    /// Waits until the `SET`s of a Redis connection may be written.
    pub(crate) fn admit_sets<'a>(&'a self, batch: &'a mut Batch) -> BoxFuture<'a, ()> {
        let mut is_written = move |reserved: &Reservation| {
            let Ok(namespace) = self.store.backend.namespace(&reserved.namespace) else {
                return false;
            };
            let sets = batch
                .reader()
                .into_iter()
                .flat_map(BatchReader::operations)
                .flatten();
            sets.take(MAX_KEYS)
                .any(|set| set.namespace == namespace.id() && reserved.has_key(set.key))
        };
        Box::pin(async move { self.wait(None, &mut is_written).await })
    }

    /// Waits while an older transaction has a reservation that `is_written`. A plain write has no `contender`.
    async fn wait(&self, contender: Option<Contender>, is_written: IsWritten<'_>) {
        let arrived_at = Instant::now();
        let age = Age(contender.map_or(PLAIN_AGE, |own| own.age), arrived_at);
        let limit = if contender.is_some() {
            MAX_TIME
        } else {
            MAX_PLAIN_WAIT
        };
        let deadline = arrived_at + limit.min(MAX_WAIT.try_with(Cell::take).unwrap_or(limit));
        let mut waiting = Waiting {
            precedence: self,
            writer: Writer {
                transaction: contender.map(|own| own.id),
                age,
                deadline,
                waited_for: BTreeMap::new(),
            },
            arrived_at,
        };
        while Instant::now() < deadline {
            let changed = self.changed.notified();
            let blocked_until = self.change_table(|table| {
                table.blocked_until(&mut waiting.writer, is_written, Instant::now())
            });
            let Some(ends_at) = blocked_until else {
                return;
            };
            let _ = timeout_at(ends_at.min(deadline), changed).await;
        }
    }

    fn change_table<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock();
        let result = change(&mut table);
        self.is_any_reserved
            .store(!table.is_empty(), Ordering::Relaxed);
        result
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
        if spans.is_empty() && !self.table.lock().contains(id) {
            return;
        }
        let reserve_ms = if spans.is_empty() {
            u64::from(failure.is_none())
        } else {
            commit.contender.reserve.as_millis() as u64
        };
        let call = ReserveCall {
            id,
            age_ms: commit.age.at(Instant::now()).as_millis() as u64,
            reserve_ms,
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
        let time = Duration::from_millis(call.reserve_ms);
        let mut reservation = Reservation {
            age: Age(Duration::from_millis(call.age_ms), now),
            due_at: now + MAX_TIME.min(time / 2),
            ends_at: now + MAX_TIME.min(time),
            namespace: call.namespace.clone(),
            keys: SpanMap::default(),
            was_passed: false,
        };
        for span in call.spans.iter().filter(|span| !span.is_empty()) {
            reservation.keys.insert(span.clone(), ());
        }
        let has_committed = call.spans.is_empty() && call.reserve_ms > 0;
        self.change_table(|table| {
            if has_committed {
                table.forgive_younger(reservation.age, now);
            }
            table.insert(call.id, reservation, now);
        });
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
