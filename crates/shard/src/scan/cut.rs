//! The reader's side of a cut: rounds of `Mark` and `Confirm`, and their retries.
//!
//! The reads of one node that wait for the same shards share the next round. They never join a round that has begun,
//! because its instant might precede them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::tasks::{self, join_all, try_join_all};
use firn_common::{Span, SpanMap};
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::{ShardId, TxnId};
use firn_store::backend::Consistency;
use firn_store::error::{Error, RETRY_LATER_MS, Result};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::members::list::{Phase, unavailable};
use crate::routing::owners::Retry;
use crate::rpc::message::Call;
use crate::rpc::outage::LeaderCall;
use crate::rpc::transport::ShardPeer;
use crate::scan::Scanner;
use crate::scan::mark::{ConfirmCall, MAX_PAUSE, MarkCall, PAUSE_FACTOR, PIN_LIFETIME, RenewCall};
use crate::scan::pins::{GlobalSnapshot, PinHandle, RoundFailure, Waiter};

/// The pins that a read uses, and the transactions whose intents count as written in them.
#[derive(Debug, Default)]
pub(super) struct PinnedState {
    pub(super) pins: BTreeMap<ShardId, Arc<PinHandle>>,
    pub(super) committed: Vec<TxnId>,
    /// The spans of the read's namespace that each pinned shard owns.
    pub(super) owned: Vec<(Span, ShardId)>,
}

impl PinnedState {
    /// The owner of each key. Two shards can claim a key only in a `stale` read, which may use either.
    pub(super) fn owners(&self) -> SpanMap<ShardId> {
        let mut owners = SpanMap::default();
        for (span, shard) in &self.owned {
            owners.insert(span.clone(), *shard);
        }
        owners
    }

    /// The pin of a shard.
    pub(super) fn pin(&self, shard: ShardId) -> Result<&PinHandle> {
        let pin = self.pins.get(&shard).map(Arc::as_ref);
        pin.ok_or_else(|| {
            Error::new(
                Code::Internal,
                "a read needs a shard that it has not pinned",
            )
        })
    }
}

/// Whether a call failed because its node is down, cut off or not the leader.
fn is_unavailable(error: &Error) -> bool {
    matches!(error.code, Code::NoLeader | Code::OutcomeUnknown)
}

impl Retry {
    /// Like [`Retry::reroute`], for a read that also starts again after it has lost a pin.
    pub async fn restart(&mut self, scanner: &Scanner, error: Error) -> Result<()> {
        if error.code != Code::NoLeader {
            return self.reroute(&scanner.router, error).await;
        }
        // Do not restart in the last quarter of the request timeout. A call that found no node has already waited
        // almost until the deadline, and a restart would wait that long again.
        if scanner.store.clock().monotonic() + scanner.members.request_timeout() / 4
            >= self.deadline
        {
            return Err(error);
        }
        // Restart only once during an outage. The first failure may have been a lost pin, but the second is most likely
        // the shard that stays down.
        if std::mem::replace(&mut self.has_restarted, true) && scanner.rpc.has_outage() {
            return Err(error);
        }
        let paused = self.reroute(&scanner.router, Error::wrong_shard()).await;
        paused.map_err(|_| error)
    }
}

impl Scanner {
    /// Pins the `shards`, and the homes of the intents that a read of `namespace` meets. `reads_any` returns whether
    /// the read needs any key of a span. The caller must check that the pinned shards own all keys of the read.
    ///
    /// # Errors
    /// `no_leader` if a shard is unavailable; `overloaded` if no round has succeeded by the monotonic time `deadline`.
    pub(super) async fn pin_shards(
        self: &Arc<Self>,
        namespace: &str,
        level: Consistency,
        mut shards: BTreeSet<ShardId>,
        reads_any: impl Fn(&Span) -> bool,
        deadline: Duration,
    ) -> Result<PinnedState> {
        if level == Consistency::Stale {
            let cut = self.mark_stale(namespace, &shards).await?;
            return Ok(state_of(&cut, namespace, Vec::new()));
        }
        loop {
            let cut = self.next_cut(namespace, &shards, deadline).await?;
            let intents = cut.values().flat_map(|(_, summary)| &summary.intents);
            let met = intents.filter(|intent| intent.bounds.get(namespace).is_some_and(&reads_any));
            let met: Vec<_> = met.collect();
            let current = if planted::is(Bug::ScanAsksNow) && !met.is_empty() {
                Some(self.mark_stale(namespace, &shards).await?)
            } else {
                None
            };
            let mut committed = Vec::new();
            for intent in met {
                match current.as_ref().unwrap_or(&cut).get(&intent.home) {
                    Some((_, home)) => {
                        committed.extend(home.committed.iter().find(|id| **id == intent.id));
                    }
                    None => {
                        // Pin the intent's home too, unless it was removed. A shard retires only when it has no
                        // records, so the intent of a removed home is not committed.
                        let home = self.members.shard_info(intent.home)?;
                        if home.is_none_or(|home| home.phase != Phase::Removed) {
                            shards.insert(intent.home);
                        }
                    }
                }
            }
            if shards.len() == cut.len() {
                return Ok(state_of(&cut, namespace, committed));
            }
        }
    }

    /// Sends a call to the node of a pin.
    ///
    /// # Errors
    /// `no_leader` if the pin is lost.
    pub(super) async fn call_pin<C: Call>(&self, pin: &PinHandle, call: &C) -> Result<C::Reply> {
        let mut reply = self.rpc.call_node(&pin.peer, call).await;
        // Retry once: a broken connection does not release the pin.
        if matches!(&reply, Err(error) if error.code == Code::OutcomeUnknown) {
            reply = self.rpc.call_node(&pin.peer, call).await;
        }
        reply.map_err(|error| {
            if is_unavailable(&error) {
                unavailable(pin.peer.shard, &error.detail)
            } else {
                error
            }
        })
    }

    async fn mark_stale(
        self: &Arc<Self>,
        namespace: &str,
        shards: &BTreeSet<ShardId>,
    ) -> Result<GlobalSnapshot> {
        let call = &MarkCall {
            namespaces: vec![namespace.to_owned()],
            is_stale: true,
        };
        let marks = shards.iter().map(|&shard| async move {
            let (peer, (id, summary)) = self.rpc.call_shard_node(shard, call).await?;
            Ok((shard, (self.pin_handle(peer, id), summary)))
        });
        join_all(marks).await.into_iter().collect()
    }

    /// Takes part in rounds until one succeeds.
    async fn next_cut(
        self: &Arc<Self>,
        namespace: &str,
        shards: &BTreeSet<ShardId>,
        deadline: Duration,
    ) -> Result<Arc<GlobalSnapshot>> {
        loop {
            let round = self.join_round(namespace, shards).await;
            let error = match round.map_err(|_| Error::shutting_down())? {
                Ok(cut) => return Ok(cut),
                Err(RoundFailure::Written(shard)) => {
                    let detail = format!(
                        "the shards answer too slowly to be read at one instant: shard {shard} had to resume its writes; try again, or read with consistency=stale"
                    );
                    Error::overloaded(detail, RETRY_LATER_MS)
                }
                Err(RoundFailure::Failed(shard, error)) if is_unavailable(&error) => {
                    if self.store.clock().monotonic() < deadline {
                        self.rpc.call_shard(shard, &LeaderCall {}).await?;
                    }
                    unavailable(shard, &error.detail)
                }
                Err(RoundFailure::Failed(_, error)) => return Err(error),
            };
            if self.store.clock().monotonic() >= deadline || self.store.is_draining() {
                return Err(error);
            }
        }
    }

    fn join_round(
        self: &Arc<Self>,
        namespace: &str,
        shards: &BTreeSet<ShardId>,
    ) -> oneshot::Receiver<Result<Arc<GlobalSnapshot>, RoundFailure>> {
        let namespace = namespace.to_owned();
        let (answer, answered) = oneshot::channel();
        let mut waiting = self.pins.waiting.lock();
        let waiters = waiting.entry(shards.clone()).or_insert_with(|| {
            tasks::spawn(Arc::clone(self).run_rounds(shards.clone()));
            Vec::new()
        });
        waiters.push(Waiter { namespace, answer });
        answered
    }

    /// Runs rounds over a set of shards as long as reads wait for it.
    async fn run_rounds(self: Arc<Self>, shards: BTreeSet<ShardId>) {
        let pins = &self.pins;
        loop {
            let due = |shard| pins.next_mark.lock().get(shard).copied();
            let due = shards.iter().filter_map(due).max().unwrap_or_default();
            let pause = due.saturating_sub(self.store.clock().monotonic());
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let waiters = {
                let mut waiting = pins.waiting.lock();
                let waiters = waiting.get_mut(&shards).map(std::mem::take);
                let mut waiters = waiters.unwrap_or_default();
                waiters.retain(|waiter| !waiter.answer.is_closed());
                if waiters.is_empty() {
                    waiting.remove(&shards);
                    return;
                }
                waiters
            };
            let namespaces: BTreeSet<_> = waiters.iter().map(|w| w.namespace.clone()).collect();
            let begin = self.store.clock().monotonic();
            let cut = self.round(&shards, Vec::from_iter(namespaces)).await;
            if cut.is_err() {
                let held = self.store.clock().monotonic().saturating_sub(begin);
                for &shard in &shards {
                    self.pause_marks(shard, held * PAUSE_FACTOR);
                }
            }
            for waiter in waiters {
                // The read may have been cancelled.
                let _ = waiter.answer.send(cut.clone());
            }
        }
    }

    fn pause_marks(&self, shard: ShardId, pause: Duration) {
        let until = self.store.clock().monotonic() + pause.min(MAX_PAUSE);
        let mut next_mark = self.pins.next_mark.lock();
        let next = next_mark.entry(shard).or_default();
        *next = until.max(*next);
    }

    /// Marks and confirms all shards once. The first failure releases the others.
    async fn round(
        self: &Arc<Self>,
        shards: &BTreeSet<ShardId>,
        namespaces: Vec<String>,
    ) -> Result<Arc<GlobalSnapshot>, RoundFailure> {
        let call = MarkCall {
            namespaces,
            is_stale: false,
        };
        let marks = shards.iter().map(|&shard| {
            let scanner = Arc::clone(self);
            let call = call.clone();
            self.round_call(shard, async move {
                let (peer, (id, summary)) = scanner.rpc.try_shard(shard, &call).await?;
                Ok((shard, (scanner.pin_handle(peer, id), summary)))
            })
        });
        let cut = GlobalSnapshot::from_iter(try_join_all(marks).await?);
        let confirmations = cut.iter().map(|(&shard, (pin, _))| {
            let scanner = Arc::clone(self);
            let pin = Arc::clone(pin);
            self.round_call(shard, async move {
                let call = ConfirmCall { pin: pin.id };
                let reply = scanner.rpc.call_node(&pin.peer, &call).await?;
                scanner.pause_marks(shard, Duration::from_micros(reply.pause_micros));
                Ok((!reply.is_current).then_some(shard))
            })
        });
        let written = try_join_all(confirmations).await?;
        match written.into_iter().flatten().next() {
            Some(shard) => Err(RoundFailure::Written(shard)),
            None => Ok(Arc::new(cut)),
        }
    }

    /// Runs a call of a round in a task of its own. If the round fails first, the call still ends and releases its pin.
    async fn round_call<T: Send + 'static>(
        &self,
        shard: ShardId,
        call: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T, RoundFailure> {
        let result = match timeout(self.members.request_timeout() / 2, tasks::spawn(call)).await {
            Ok(result) => result.unwrap_or_else(|_| Err(Error::shutting_down())),
            Err(_) => Err(Error::new(Code::NoLeader, "its leader does not answer")),
        };
        result.map_err(|error| RoundFailure::Failed(shard, error))
    }

    /// Creates the handle of a pin. A background task renews the pin, because a stream may not read it for a long time,
    /// and releases it when the handle is dropped.
    pub(super) fn pin_handle(self: &Arc<Self>, peer: ShardPeer, id: u64) -> Arc<PinHandle> {
        let (_keeps_alive, mut dropped) = oneshot::channel();
        let scanner = Arc::clone(self);
        let owner = peer.clone();
        tasks::spawn(async move {
            loop {
                let is_needed = timeout(PIN_LIFETIME / 4, &mut dropped).await.is_err();
                // Ignore a failure: the pin then expires, and the next read from it reports that.
                let call = RenewCall { pin: id, is_needed };
                let _ = scanner.rpc.call_node(&owner, &call).await;
                if !is_needed {
                    return;
                }
            }
        });
        Arc::new(PinHandle {
            peer,
            id,
            _keeps_alive,
        })
    }
}

fn state_of(cut: &GlobalSnapshot, namespace: &str, committed: Vec<TxnId>) -> PinnedState {
    let mut state = PinnedState {
        committed,
        ..PinnedState::default()
    };
    for (&shard, (pin, summary)) in cut {
        state.pins.insert(shard, Arc::clone(pin));
        let spans = summary.owned.get(namespace).into_iter().flatten();
        state.owned.extend(spans.map(|span| (span.clone(), shard)));
    }
    state
}
