//! The receiving side of messages between nodes: forwarded requests and writes, and published messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_common::{BoxFuture, tasks};
use firn_redis::context::wait::Unblock;
use firn_redis::execute::local::Origin;
use firn_redis::pubsub::message::RELAYED;
use firn_redis::request::{AttemptResult, CommandResponse};
use firn_redis::wire::{self, Header};
use firn_replica::Write;
use firn_replica::planted::{self, Bug};
use firn_shard::rpc::message::UPGRADE_FOR_SHARDS;
use firn_store::access::Caller;
use firn_store::dedup::RequestId;
use firn_store::error::Error;
use firn_store::line::RemoteClient;
use firn_store::store::recent_users::USERS_CALL;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use crate::command::forward::WITH_CLIENT;
use crate::precedence::RESERVE_CALL;
use crate::range_scan::snapshots::SNAPSHOT_CALL;
use crate::service::{AdminHandler, Core};
use crate::tagged::{Tagged as _, answer};
use crate::traffic_counts::TrafficCall;
use crate::watched::WatchedCall;

/// A forwarded command waits for data at most this long, and its node then sends it again. If that node is cut off, its
/// blocked commands can still pop elements that their clients never receive. This limits how long that can happen.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// A forwarded request that may wait for data. It is dropped when it has its answer, or the node closes.
struct RemoteWait {
    core: Core,
    id: RequestId,
    task: AbortHandle,
}

impl Drop for RemoteWait {
    fn drop(&mut self) {
        self.core.inner.forwarder.waiting.lock().remove(&self.id);
        self.task.abort();
    }
}

impl Core {
    /// The first byte of a call that asks the leader for a change of the cluster, and of its answer.
    pub const ADMIN_CALL: u8 = 0xf6;

    /// Sets the handler of the calls that begin with [`Core::ADMIN_CALL`]. Only the first call has an effect.
    pub fn set_admin_handler(&self, handler: AdminHandler) {
        let _ = self.inner.admin_handler.set(handler);
    }

    /// Starts serving what other nodes send. Requests run on the runtime from which this function is called, not on the
    /// Raft thread.
    pub fn serve_forwarded(&self) {
        let Some(node) = self.store().backend.node() else {
            return;
        };
        let inner = Arc::downgrade(&self.inner);
        let runtime = Handle::current();
        node.register_call_handler(Arc::new(move |message| match inner.upgrade() {
            Some(inner) => Self { inner }.receive(message, &runtime),
            None => Box::pin(std::future::ready(None)),
        }));
        let executor = Arc::downgrade(self.store().executor());
        node.set_write_gate(Arc::new(move |writes: &[Write]| {
            let executor = executor
                .upgrade()
                .filter(|executor| executor.reservations.any())?;
            let writes = writes.to_vec();
            Some(Box::pin(async move {
                let reservations = &executor.reservations;
                let is_blocked = || {
                    writes
                        .iter()
                        .any(|write| reservations.blocks(write.batch_reader(), None))
                };
                reservations.wait_while(is_blocked).await;
            }))
        }));
    }

    /// Handles a message. This part runs in order of arrival, so a wait is registered before the message that ends it.
    fn receive(self, message: Bytes, runtime: &Handle) -> BoxFuture<'static, Option<Bytes>> {
        let (client, unwrapped) = RemoteClient::unwrap(&WITH_CLIENT, &message);
        let message = message.slice_ref(unwrapped);
        let unblock = Arc::new(Unblock::default());
        let mut waiting = None;
        let requests = &self.inner.forwarder.waiting;
        match wire::decode_header(&message) {
            header @ (Header::Unblock(id) | Header::Cancel(id)) => {
                if let Some((unblock, client)) = requests.lock().get(&id) {
                    if matches!(header, Header::Cancel(_)) {
                        client.record_departure();
                    }
                    unblock.set();
                }
                return Box::pin(std::future::ready(Some(Bytes::new())));
            }
            Header::MayWait(id) => {
                requests
                    .lock()
                    .insert(id, (Arc::clone(&unblock), client.clone()));
                waiting = Some(id);
            }
            Header::Other => {}
        }
        let core = self.clone();
        let task = tasks::spawn_on(
            runtime,
            client.scope(async move { core.answer(&message, &unblock).await }),
        );
        let wait = waiting.map(|id| RemoteWait {
            core: self,
            id,
            task: task.abort_handle(),
        });
        Box::pin(async move {
            let _wait = wait;
            task.await.ok().map(Bytes::from)
        })
    }

    async fn answer(&self, message: &[u8], unblock: &Arc<Unblock>) -> Vec<u8> {
        let subscribers = self.redis().subscribers.get();
        if let Some(published) = wire::decode_published(message) {
            subscribers.inspect(|subscribers| subscribers.deliver(published));
            return Vec::new();
        }
        let answer = match message {
            [RESERVE_CALL, call @ ..] => {
                self.precedence().receive(call);
                Some(Vec::new())
            }
            [SNAPSHOT_CALL, call @ ..] => {
                Some(self.inner.range_reader.snapshots.answer(call).await)
            }
            [Self::ADMIN_CALL, call @ ..] if let Some(handler) = self.inner.admin_handler.get() => {
                handler(self, call).await
            }
            [WatchedCall::TAG, call @ ..] => answer::<WatchedCall>(call, &self.inner.watched).await,
            [TrafficCall::TAG, call @ ..] => answer::<TrafficCall>(call, self.store()).await,
            [USERS_CALL] => Some(self.store().answer_users_call().await),
            [UPGRADE_FOR_SHARDS] => Some(self.shards().admin.answer_upgrade().await),
            [RELAYED, ..] => subscribers.and_then(|subscribers| subscribers.answer(message)),
            _ => None,
        };
        // Any other message is a request, or is refused as one that cannot be decoded.
        match answer {
            Some(answer) => answer,
            None => wire::encode_answer(&self.run_forwarded(message, unblock).await, 0),
        }
    }

    async fn run_forwarded(&self, message: &[u8], unblock: &Arc<Unblock>) -> AttemptResult {
        let refuse = |detail| Error::new(Code::NoLeader, detail);
        let decoded = wire::decode_request(self.store(), message);
        let (mut caller, request, delivery) = decoded.ok_or_else(|| {
            refuse("cannot decode the forwarded request: its sender runs another build")
        })?;
        if planted::is(Bug::UnrestrictedCaller) {
            caller = Caller::UNRESTRICTED;
        }
        let node = self.store().backend.node().filter(|node| node.is_leader());
        let timeout = node
            .ok_or_else(|| refuse("this node is not the leader"))?
            .request_timeout();
        // The namespace of a watched key was dropped or recreated.
        let Some(request) = request else {
            return Ok(Some(CommandResponse::aborted()));
        };
        let origin = Origin {
            delivery: Some(delivery),
            max_wait: Some(if request.may_wait() {
                MAX_WAIT.min(timeout / 4)
            } else {
                timeout / 2
            }),
            prefers_leader: true,
            is_from_other_node: true,
            ..Origin::default()
        };
        // Register the request, so that the sender can report that its client has left. One that may wait is registered
        // already.
        let new_id = delivery.id.filter(|_| !request.may_wait());
        let waiting = &self.inner.forwarder.waiting;
        if let Some(id) = new_id {
            waiting
                .lock()
                .insert(id, (Arc::clone(unblock), Cancellation::current()));
        }
        let request = Arc::new(request);
        let answer = self
            .redis()
            .execute_here(&caller, &request, origin, unblock);
        let answer = answer.await;
        if let Some(id) = new_id {
            waiting.lock().remove(&id);
        }
        answer
    }
}
