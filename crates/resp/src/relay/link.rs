//! The queue of items for one other node, and the task that sends them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_replica::NodeId;
use firn_replica::message::{Request, Response};
use firn_replica::transport::{Class, Peer, Transport};
use firn_service::budget::{Budget, Charge, Table};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::notifications::Notifications;
use crate::relay::wire::{self, Item};

/// A call takes no further item once it has this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// The size limit of the queue while the link is down, and what an item costs beyond its body.
const MAX_QUEUED_BYTES: usize = 32 << 20;
const ITEM_OVERHEAD_BYTES: usize = 128;
/// A call counts as stalled after `STALL`, plus one millisecond for every `BYTES_PER_MS` bytes of its body.
const STALL: Duration = Duration::from_secs(2);
const BYTES_PER_MS: usize = 10 << 10;
/// How much longer a stalled call may take.
const GRACE: Duration = Duration::from_secs(10);
/// The interval between heartbeats, while the link is up and while it is down.
const HEARTBEAT: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Queued {
    /// The memory charge of the item. It is zero if a client waits for the item, because that client cannot add
    /// another.
    _memory: Charge,
    item: Item,
    /// Sends the answer to the waiting client. Dropping this sender lets the client continue without one.
    answer: Option<oneshot::Sender<Bytes>>,
}

#[derive(Debug)]
struct State {
    peer: Peer,
    is_up: bool,
    /// Whether the node is a standby, for which no publisher waits.
    is_standby: bool,
    queue: VecDeque<Queued>,
    bytes: usize,
    /// The messages that were dropped since the link went down.
    missed: u64,
}

/// The link to one node.
#[derive(Debug)]
pub(super) struct Link {
    transport: Arc<dyn Transport>,
    dropped: Counter,
    budget: Budget,
    state: Mutex<State>,
    has_items: Notify,
}

impl Link {
    pub(super) fn new(
        (id, address): (NodeId, String),
        transport: Arc<dyn Transport>,
        dropped: Counter,
        budget: Budget,
    ) -> Self {
        Self {
            transport,
            dropped,
            budget,
            state: Mutex::new(State {
                peer: Peer { id, address },
                is_up: true,
                is_standby: false,
                queue: VecDeque::new(),
                bytes: 0,
                missed: 0,
            }),
            has_items: Notify::new(),
        }
    }

    pub(super) fn set_address(&self, address: String) {
        self.state.lock().peer.address = address;
    }

    pub(super) fn is_up(&self) -> bool {
        self.state.lock().is_up
    }

    /// Queues an item. Returns the receiver of its answer, if its client is to wait for that.
    pub(super) fn push(&self, item: Item) -> Option<oneshot::Receiver<Bytes>> {
        let state = &mut *self.state.lock();
        let bytes = item.body.len() + ITEM_OVERHEAD_BYTES;
        let is_awaited = state.is_up && (!state.is_standby || item.messages == 0);
        let mut memory = self.budget.charge(Table::Relay);
        let mut has_room = || state.bytes + bytes <= MAX_QUEUED_BYTES && memory.try_set(bytes);
        // Drop an item that nobody waits for if it is a question, whose answer would be unused, or if the queue is
        // full.
        if !is_awaited && (item.messages == 0 || !has_room()) {
            self.count_dropped(state, item.messages);
            return None;
        }
        let (answer, receiver) = is_awaited.then(oneshot::channel).unzip();
        state.bytes += bytes;
        state.queue.push_back(Queued {
            _memory: memory,
            item,
            answer,
        });
        self.has_items.notify_one();
        receiver
    }

    fn count_dropped(&self, state: &mut State, messages: u64) {
        if state.missed == 0 && messages > 0 {
            let node = state.peer.id;
            tracing::warn!(node, "a node does not answer and misses pub/sub messages");
        }
        state.missed += messages;
        self.dropped.inc_by(messages);
    }

    fn set_up(&self) {
        let state = &mut *self.state.lock();
        state.is_up = true;
        if let missed @ 1.. = std::mem::take(&mut state.missed) {
            let node = state.peer.id;
            tracing::info!(node, missed, "a node receives pub/sub messages again");
        }
    }

    /// Marks the link as down, and releases all clients that wait for a queued item or for an item of `batch`.
    fn set_down(&self, batch: &mut [Queued]) {
        let state = &mut *self.state.lock();
        state.is_up = false;
        for queued in state.queue.iter_mut().chain(batch) {
            queued.answer = None;
        }
    }

    /// Waits for items and takes the first ones. Returns none if a heartbeat is due.
    async fn next_batch(&self) -> Vec<Queued> {
        let interval = if self.is_up() { HEARTBEAT } else { RETRY };
        let has_items = async {
            while self.state.lock().queue.is_empty() {
                self.has_items.notified().await;
            }
        };
        let _ = timeout(interval, has_items).await;
        let state = &mut *self.state.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(queued) = state.queue.pop_front()
        {
            bytes += queued.item.body.len() + ITEM_OVERHEAD_BYTES;
            batch.push(queued);
        }
        state.bytes -= bytes;
        batch
    }

    /// Makes one call for `batch`, and updates the state of the link. Returns `None` if there is no answer.
    async fn call(&self, body: Vec<u8>, batch: &mut [Queued]) -> Option<Bytes> {
        let peer = self.state.lock().peer.clone();
        let stall = STALL + Duration::from_millis((body.len() / BYTES_PER_MS) as u64);
        let request = Request::Forward(body.into()).encode().into();
        let mut call = self
            .transport
            .call(&peer, Class::Call, request, stall + GRACE);
        let (response, is_in_time) = match timeout(stall, &mut call).await {
            Ok(response) => (response, true),
            Err(_) => {
                self.set_down(batch);
                (call.await, false)
            }
        };
        let Ok(Ok(Response::Forward(answer))) = response.map(|bytes| Response::decode(&bytes))
        else {
            self.set_down(batch);
            return None;
        };
        if is_in_time {
            self.set_up();
        }
        Some(answer)
    }

    /// Sends a batch, and passes the answers on. Returns how many of its messages the node has confirmed.
    async fn send(&self, mut batch: Vec<Queued>, notifications: &Notifications) -> u64 {
        let items: Vec<_> = batch.iter().map(|queued| queued.item.clone()).collect();
        let bodies = items.iter().map(|item| &*item.body);
        let standby = Item::standby().body;
        let call = wire::encode(notifications.setting(), bodies.chain([&*standby]));
        let Some(answer) = self.call(call, &mut batch).await else {
            return 0;
        };
        // A node without a RESP front end refuses the call. It has no subscribers that could miss a message.
        if let Some((setting, answers)) = wire::decode(&answer) {
            notifications.adopt(setting);
            self.state.lock().is_standby = answers.get(items.len()) == Some(&&*standby);
            for (queued, body) in batch.into_iter().zip(answers) {
                if let Some(waiting) = queued.answer {
                    let _ = waiting.send(answer.slice_ref(body));
                }
            }
        }
        items.iter().map(|item| item.messages).sum()
    }

    /// The task that sends the link's items. It begins with a heartbeat, which fetches the other node's value of
    /// `notify-keyspace-events`.
    pub(super) async fn run(self: Arc<Self>, notifications: Arc<Notifications>) {
        let mut batch = Vec::<Queued>::new();
        loop {
            let messages: u64 = batch.iter().map(|queued| queued.item.messages).sum();
            let confirmed = self.send(batch, &notifications).await;
            self.count_dropped(&mut self.state.lock(), messages - confirmed);
            batch = self.next_batch().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use firn_common::BoxFuture;
    use firn_replica::transport::TransportError;
    use firn_service::message::Message;

    use super::*;

    /// A node that accepts calls and never answers.
    #[derive(Debug)]
    struct Stalled;

    impl Transport for Stalled {
        fn call(
            &self,
            _: &Peer,
            _: Class,
            _: Bytes,
            limit: Duration,
        ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
            Box::pin(async move {
                tokio::time::sleep(limit).await;
                Err(TransportError::Timeout)
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_node_releases_publishers_and_has_a_bounded_queue() {
        let dropped = Counter::default();
        let budget = Budget::new(&firn_api::limits::Limits::default());
        let link = Link::new(
            (2, String::new()),
            Arc::new(Stalled),
            dropped.clone(),
            budget,
        );
        let mut messages = wire::Messages::default();
        messages.push(Message {
            channel: b"c",
            text: &vec![0; 1 << 20],
            is_sharded: false,
        });
        let item = Item::from(messages);
        let waiting: Vec<_> = (0..40).map(|_| link.push(item.clone()).unwrap()).collect();
        assert_eq!(dropped.get(), 0, "a link that is up drops nothing");
        let mut batch = link.next_batch().await;
        let began = tokio::time::Instant::now();
        let released = async {
            for answer in waiting {
                assert!(answer.await.is_err());
            }
            began.elapsed()
        };
        let (answer, waited) = tokio::join!(link.call(Vec::new(), &mut batch), released);
        assert_eq!((answer, waited), (None, STALL));
        assert!(link.push(item).is_none());
        assert_eq!(dropped.get(), 1);
    }
}
