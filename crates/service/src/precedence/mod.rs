//! Keeps a client-side transaction from starving, by making other writers wait for it.
//!
//! # The problem
//!
//! A client-side transaction reads keys over several requests, and then commits a batch that checks that they are
//! unchanged. If a check fails, the client runs the transaction again. Beside a steady writer of those keys, every run
//! can fail. The server cannot simply lock the keys, because a client may be slow or gone.
//!
//! # The technique
//!
//! Priority by age, as in the *wound-wait* scheme (Emory University CS 554 notes, "Preventing deadlock with
//! timestamps"): a transaction keeps its age across retries, and only younger writers wait for older ones. Here the
//! locks are advisory and have a timeout, and an older writer just goes ahead, so that the younger one's check fails.
//!
//! A commit carries a `Contender`: the transaction's ID, its age, and for how long to reserve. If a commit that writes
//! fails on a check, and that time is not zero, the node *reserves* the checked keys for the next run, and sends a
//! `ReserveCall` to all nodes of all shards. A younger writer of those keys then waits on the node that received its
//! request, until the transaction commits or the reservation ends. Invariants 3 and 6 say when it does not wait. A
//! *plain* write, which belongs to no such transaction, counts as 250 ms old on arrival, and waits at most 1.5 s. A
//! commit waits at most 5 s.
//!
//! A node ignores the answers to its `ReserveCall`s. A call without keys ends the reservation. Its time is 0, unless
//! the transaction has committed.
//!
//! # Example
//!
//! ```text
//! Each run of transaction T reads k and takes 400 ms. Another client writes k every 100 ms.
//!
//!  400 ms  Run 1 fails. The Rust client asks for no reservation in a first run.
//!  800 ms  Run 2 fails, and asks for 2 * 400 + 250 = 1,050 ms. So k is reserved until 1,850 ms, and the next
//!          commit is expected after half of that time, at 1,325 ms.
//!  850 ms  A plain write of k arrives. T is older, and its commit is due within 1.5 s, so the write waits.
//! 1200 ms  Run 3 commits, which ends the reservation. The write proceeds after 350 ms.
//! ```
//!
//! # Invariants, and what a crash leaves
//!
//! 1. **Reservations only delay writes.** The checks alone provide isolation. So nothing is stored, a crash only loses
//!    reservations, and a node may miss a `ReserveCall`.
//! 2. **Time and memory are bounded,** whatever clients claim. A node keeps at most 64 reservations, those of the
//!    oldest transactions. Each lasts at most 5 s, and is cut off at 1,024 keys or ranges, or at about 16 KiB.
//! 3. **A writer waits only if the transaction's commit is expected within the writer's own time limit.**
//! 4. **While nothing is reserved, a plain write only reads one atomic flag.**
//! 5. **A user can reserve only keys that it may write.**
//! 6. **A transaction that keeps failing delays plain writes ever more rarely:** up to three times on each node, and
//!    then only after pauses that double. The count restarts when an older transaction commits. `table` has the rules.
//!
//! # Which mechanism serves which transaction
//!
//! | Transaction | Module | Who waits, and where |
//! |---|---|---|
//! | embedded, in the engine | `firn_engine::core::reservations` | other threads' writes, in the process |
//! | command, `MULTI` or script in one shard | `firn_store::txn::reservation` | writes, on the node that runs it |
//! | the same, across shards | `firn_shard::commit::tickets` | younger ones and writes, on the keys' leaders |
//! | the same, from one coordinator | `command::coordinator::groups` | later ones, which then share one commit |
//! | client-side, within one client | `firn_client::transaction::queue` | that client's other transactions |
//! | client-side, against all other writers | this module | younger writers, on the node that they contact |

mod table;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_common::wire::Wire;
use firn_common::{BoxFuture, Span, SpanMap, tasks};
use firn_engine::batch::BatchReader;
use firn_engine::key::prefix_end;
use firn_kv::batch::{Action, KvBatch, Op};
use firn_kv::databases::database_name;
use firn_redis::request::CommandRequest;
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
/// The maximum duration of a reservation, and the longest that a transaction's commit waits for others.
const MAX_TIME: Duration = Duration::from_secs(5);
/// The age that a plain write is given on arrival. So only a transaction that is older than this delays plain writes.
const PLAIN_AGE: Duration = Duration::from_millis(250);
/// The longest wait of a plain write. Some Redis clients time out after 2 seconds.
const MAX_PLAIN_WAIT: Duration = Duration::from_millis(1_500);
/// The longest pause of [`Contender::let_writes_finish`].
const MAX_FINISHING_TIME: Duration = Duration::from_millis(100);
/// The size limit of the keys in one reservation, in bytes. The key or range that reaches it is the last one reserved.
const MAX_RESERVED_BYTES: usize = 16 << 10;
/// The most checks that a commit reserves, and the most of its writes that are compared with reservations.
const MAX_KEYS: usize = 1_024;
/// How long a node of another shard may take to accept a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// How long the current request may still wait, if its client has said so.
    static MAX_WAIT: Cell<Duration>;
}

/// Runs `request` so that it waits for reservations only once, and for at most `max_wait`.
pub fn with_max_wait<F: Future>(max_wait: Duration, request: F) -> impl Future<Output = F::Output> {
    MAX_WAIT.scope(Cell::new(max_wait), request)
}

/// The identity and priority of a client-side transaction, which the client sends with each commit.
#[derive(Clone, Copy, Debug)]
pub struct Contender {
    /// The transaction's ID, which is the same in all its runs.
    pub id: u64,
    /// The time since the first run began.
    pub age: Duration,
    /// For how long to reserve the checked keys if the commit fails on a check. Zero reserves nothing.
    pub reserve: Duration,
}

impl Contender {
    /// Delays the reply to a commit that has failed and reserved its keys. Otherwise the next run would read at once,
    /// and conflict with writes that were already in flight. Those take about `commit_time`, so this waits twice as
    /// long.
    pub async fn let_writes_finish(self, commit_time: Duration) {
        if !self.reserve.is_zero() && self.age >= PLAIN_AGE {
            sleep(MAX_FINISHING_TIME.min(commit_time * 2)).await;
        }
    }
}

call! {
    /// Replaces the reservation of a transaction on the receiving node. Empty `spans` end the reservation. In that case
    /// `reserve_ms` is a flag: nonzero if the transaction has committed, and 0 if it has not.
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

    /// Whether one of `ops` writes a reserved key. `namespace` applies to the operations that name none.
    fn is_written_by(&self, namespace: &str, ops: &[Op]) -> bool {
        ops.iter()
            .filter(|op| op.action.writes())
            .take(MAX_KEYS)
            .filter(|op| op.namespace.as_deref().unwrap_or(namespace) == self.namespace)
            .any(|op| match &op.action {
                Action::DeleteRange { range } => {
                    self.keys.within(&span_of(&range.bounds())).next().is_some()
                }
                Action::Append { entry } => {
                    let appended = Span::new(&entry.prefix, prefix_end(&entry.prefix).as_deref());
                    self.has_key(&op.key) || self.keys.within(&appended).next().is_some()
                }
                _ => self.has_key(&op.key),
            })
    }
}

/// Metrics: the number and the total time of this node's finished waits for reservations.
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

/// A guard for a request that waits for reservations. Dropping it records the wait, even if the client has left.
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
    /// The keys and ranges to reserve if the commit fails, each with the index of its check in the batch.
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
    /// Metrics of the waits of plain writes, which belong to no client-side transaction.
    pub plain_waits: Waits,
    /// The waits of the commits of younger transactions.
    pub commit_waits: Waits,
}

/// The keys that an operation only checks.
fn checked_span(op: &Op) -> Option<Span> {
    match &op.action {
        Action::Check | Action::CheckValue { .. } => Some(Span::of_key(&op.key)),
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

    /// Whether `op`, as a plain write, would have to wait now. `namespace` applies if the operation names none.
    pub(crate) fn would_hold(&self, namespace: &str, op: &Op) -> bool {
        let now = Instant::now();
        let mut writer = Writer {
            transaction: None,
            age: Age(PLAIN_AGE, now),
            deadline: now + MAX_PLAIN_WAIT,
            waited_for: BTreeMap::new(),
        };
        let mut is_written =
            |it: &Reservation| it.is_written_by(namespace, std::slice::from_ref(op));
        let blocked_until =
            self.change_table(|table| table.blocked_until(&mut writer, &mut is_written, now));
        blocked_until.is_some()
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

    /// Waits until no key that a writing command of `request` declares is reserved, or until the wait times out.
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

    /// Waits while an older transaction has a reservation for which `is_written` is true. `contender` is `None` for a
    /// plain write.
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

    /// Called after a commit. If it failed on a check, reserves its checked keys. Otherwise ends its reservation. A
    /// batch that fails on a check has passed all permission checks.
    pub fn settle(&self, mut commit: Admitted, failure: Option<&Error>) {
        let mut spans = Vec::new();
        if let Some(conflict) = failure.filter(|error| error.code == Code::ConditionFailed) {
            // Reserve the key of the failed check first, in case the size limit cuts off the rest.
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
        self.notify_other_nodes(call);
    }

    fn notify_other_nodes(&self, call: ReserveCall) {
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
