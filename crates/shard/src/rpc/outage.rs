//! Fails the calls to a shard that stays down without waiting for it.
//!
//! A call waits for up to the request timeout, so that an election fails no request. Once a shard has been down for
//! that long, further waits only make clients time out before they learn the cause. A call then fails as soon as a
//! short probe has found no leader. The probe keeps an outdated observation from failing a call.
//!
//! A request gives up sooner if others need what it holds: the memory of its connection, or one of its client's few
//! connections (*head-of-line blocking*). For example, a client with 60 connections sends 20 large puts a second to a
//! dead shard. If each waited for 10 s, its calls to healthy shards would find no connection after 3 s.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::Cancellation;
use firn_replica::shard::{ShardId, ShardState};
use firn_store::error::{Error, Result};
use tokio::time::{sleep, timeout};

use crate::members::list::unavailable;
use crate::rpc::Rpc;
use crate::rpc::message::{call, kind};

/// A probe tries the nodes of the shard for this long. That is more than the longest pause before a reconnect.
const PROBE_TIME: Duration = Duration::from_millis(250);
/// The pause between the attempts of a probe.
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// A probe gives up after this long on a node that does not answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a shard may be down or silent before the requests of a busy client give up. An election takes less. A
/// healthy shard is never silent for so long, because it is asked for its ranges once a second.
const BUSY_CLIENT_WAIT: Duration = Duration::from_secs(2);

tokio::task_local! {
    static OF_BUSY_CLIENT: ();
}

/// Runs a request whose client retries by itself, and has many other requests waiting.
pub fn of_busy_client<F: Future>(request: F) -> impl Future<Output = F::Output> {
    OF_BUSY_CLIENT.scope((), request)
}

call! {
    /// Succeeds on a leader that has a quorum.
    pub(crate) struct LeaderCall {}
    kind: kind::LEADER,
    reply: (),
    is_repeatable: true,
    needs_leader: true,
}

impl Rpc {
    /// Records whether another shard has answered with a leader.
    pub(crate) fn observe_shard(&self, shard: ShardId, is_up: bool) {
        let now = self.store.clock().monotonic();
        self.link(shard, |link| {
            if is_up {
                link.down_since = None;
            } else {
                link.down_since.get_or_insert(now);
            }
        });
    }

    /// Whether a shard had no leader when it was last asked.
    pub fn seems_down(&self, shard: ShardId) -> bool {
        self.link(shard, |link| link.down_since.is_some())
    }

    /// Whether the last call to a shard has found no leader. This is known sooner than [`Rpc::seems_down`].
    pub(crate) fn has_failed_lately(&self, shard: ShardId) -> bool {
        self.link(shard, |link| {
            link.has_last_call_failed || link.down_since.is_some()
        })
    }

    /// Whether calls to a shard have gone unanswered for `PROBE_TIMEOUT`. This detects a hung shard, which does not
    /// [seem down](Rpc::seems_down) until a call has timed out.
    pub(crate) fn is_silent(&self, shard: ShardId) -> bool {
        self.silent_time(shard) >= Some(PROBE_TIMEOUT)
    }

    fn silent_time(&self, shard: ShardId) -> Option<Duration> {
        let since = self.link(shard, |link| link.unanswered_since)?;
        Some(self.store.clock().monotonic().saturating_sub(since))
    }

    /// Whether the running request comes from a busy client (see `of_busy_client`), and `shard` is not this node's own.
    pub(super) fn is_for_busy_client(&self, shard: ShardId) -> bool {
        let is_other = |state: Arc<ShardState>| state.identity.shard != shard;
        OF_BUSY_CLIENT.try_with(|()| ()).is_ok() && self.members.shard_state().is_ok_and(is_other)
    }

    /// Whether a busy client should no longer wait for a shard that has just refused a call.
    pub(super) fn is_down_for_busy_client(&self, shard: ShardId) -> bool {
        self.down_time(shard) >= Some(BUSY_CLIENT_WAIT)
    }

    /// Whether a busy client should no longer send calls to a shard, or wait for their replies.
    pub(super) fn is_silent_for_busy_client(&self, shard: ShardId) -> bool {
        self.silent_time(shard) >= Some(BUSY_CLIENT_WAIT)
    }

    /// Resolves once [`Rpc::is_silent_for_busy_client`] holds.
    pub(super) async fn wait_for_silence(&self, shard: ShardId) {
        while !self.is_silent_for_busy_client(shard) {
            sleep(PROBE_TIME).await;
        }
    }

    /// How long a shard has been down.
    pub(crate) fn down_time(&self, shard: ShardId) -> Option<Duration> {
        let since = self.link(shard, |link| link.down_since)?;
        Some(self.store.clock().monotonic().saturating_sub(since))
    }

    /// How long a shard has been down, if that is at least the request timeout.
    pub(crate) fn outage_of(&self, shard: ShardId) -> Option<Duration> {
        self.down_time(shard)
            .filter(|time| *time >= self.members.request_timeout())
    }

    /// Whether the running request should stop waiting for a shard, because other requests need the memory of its
    /// connection. An election takes far less than a quarter of the request timeout, so it still fails no request.
    pub(super) fn must_make_way(&self, shard: ShardId) -> bool {
        let is_down = self.down_time(shard) >= Some(self.members.request_timeout() / 4);
        let is_memory_short = self.store.budget().connections().requests.waiting() > 0;
        is_down && is_memory_short && Cancellation::current().connection().is_some()
    }

    /// Whether any shard of the store has been down for longer than a request waits.
    pub(crate) fn has_outage(&self) -> bool {
        let shards = self.members.other_shards().unwrap_or_default();
        shards.iter().any(|shard| self.outage_of(*shard).is_some())
    }

    /// Checks that a shard is worth waiting for.
    ///
    /// # Errors
    /// `no_leader` if it has been down for longer than a request waits, and still is.
    pub fn require_shard_up(&self, shard: ShardId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some(outage) = self.outage_of(shard) else {
                return Ok(());
            };
            let cause = match timeout(PROBE_TIMEOUT, Box::pin(self.probe(shard))).await {
                Ok(Ok(())) => {
                    self.observe_shard(shard, true);
                    return Ok(());
                }
                Ok(Err(error)) => error.detail,
                Err(_) => "it does not answer".to_owned(),
            };
            let seconds = outage.as_secs();
            let cause = format!(
                "{cause}; it has been down for {seconds} s, and serves again when a majority of its nodes is reachable"
            );
            Err(unavailable(shard, &cause))
        })
    }

    async fn probe(&self, shard: ShardId) -> Result<()> {
        let deadline = self.store.clock().monotonic() + PROBE_TIME;
        loop {
            let is_last_try = self.store.clock().monotonic() >= deadline;
            let error: Error = match self.try_shard(shard, &LeaderCall {}).await {
                Err(error) if matches!(error.code, Code::NoLeader | Code::OutcomeUnknown) => error,
                // Any other error shows that the shard is up. The call that follows the probe will report it.
                _ => return Ok(()),
            };
            if is_last_try {
                return Err(error);
            }
            sleep(PROBE_PAUSE).await;
        }
    }
}
