//! A follower for unit tests. It has no peers: the test says what becomes of each request that it forwards.

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_engine::{Db, SeqNo};
use firn_redis::request::{AttemptResult, CommandRequest, Delivery};
use firn_redis::wire::{self, Header};
use firn_replica::node::{CallHandler, WriteGate, WriteHold};
use firn_replica::shard::{Fence, ShardView};
use firn_replica::{
    Error, LogId, MemberChange, Membership, NodeId, Outcome, ReadLevel, ReadPoint, Replicator,
    Result, Role, Status, Write, Written,
};
use firn_store::backend::Node;
use firn_store::testing::{START_MS, database};
use firn_store::{Store, dedup};
use parking_lot::Mutex;
use tokio::sync::SetOnce;

const ID: NodeId = 1;
const FIRST_LEADER: NodeId = 2;

/// What becomes of a forwarded request.
#[derive(Debug)]
pub(super) enum Fate {
    /// The leader answers.
    Answered(AttemptResult),
    /// The leader answers once the follower has unblocked or cancelled the request.
    Queued(AttemptResult),
    /// The leader answers with bytes that are no answer.
    Garbled,
    /// No leader gets the request.
    Undelivered,
    /// The connection is reset before the request is applied. The leader stays.
    Reset,
    /// The leader fails before it applies the request, and another takes over.
    LostBeforeCommit,
    /// The leader commits the request with this answer, and fails before it replies. Another takes over.
    LostAfterCommit(AttemptResult),
}

#[derive(Debug)]
struct State {
    fates: VecDeque<Fate>,
    sent: Vec<(CommandRequest, Delivery)>,
    leader: NodeId,
    /// The number of writes that the follower has proposed itself. They have no effect.
    proposals: usize,
}

#[derive(Debug)]
pub(super) struct Follower {
    db: Db,
    /// A standalone store on the same database. A test writes through it to simulate entries of the replicated log.
    pub(super) log: Arc<Store>,
    fence: Fence,
    state: Mutex<State>,
    /// The message that has unblocked or cancelled a request.
    pub(super) ending: SetOnce<Header>,
}

impl Follower {
    /// Returns the follower and its store. The cluster has this format version.
    pub(super) fn start(format_version: u16, fates: Vec<Fate>) -> (Arc<Self>, Arc<Store>) {
        let (db, parts) = database().unwrap();
        db.need_format_level(format_version).unwrap();
        let follower = Arc::new(Self {
            log: Store::standalone(db.clone(), parts.clone()),
            db,
            fence: Fence::default(),
            ending: SetOnce::new(),
            state: Mutex::new(State {
                fates: fates.into(),
                sent: Vec::new(),
                leader: FIRST_LEADER,
                proposals: 0,
            }),
        });
        follower
            .log
            .create_system_namespace(dedup::REPLY_NAMESPACE)
            .unwrap();
        let store = Store::on_node(Arc::clone(&follower) as _, parts);
        (follower, store)
    }

    /// The requests that were forwarded. Fails the test if fewer were sent than there are scripted `Fate`s.
    #[track_caller]
    pub(super) fn sent(&self) -> Vec<(CommandRequest, Delivery)> {
        let state = self.state.lock();
        assert!(state.fates.is_empty(), "never sent: {:?}", state.fates);
        state.sent.clone()
    }

    pub(super) fn proposals(&self) -> usize {
        self.state.lock().proposals
    }

    fn receive(&self, message: &[u8]) -> Result<Option<Bytes>> {
        let (_, request, delivery) = wire::decode_request(&self.log, message).unwrap();
        let mut state = self.state.lock();
        state.sent.push((request.unwrap(), delivery));
        let encode = |answer| wire::encode_answer(&answer, 0);
        match state.fates.pop_front().expect("one request too many") {
            Fate::Answered(answer) | Fate::Queued(answer) => {
                return Ok(Some(encode(answer).into()));
            }
            Fate::Garbled => return Ok(Some(Bytes::from_static(b"garbled"))),
            Fate::Undelivered => return Ok(None),
            Fate::Reset => return Err(Error::Unknown("the connection was reset".into())),
            Fate::LostBeforeCommit => {}
            Fate::LostAfterCommit(answer) => {
                let id = delivery.id.unwrap();
                let value = id.value(&encode(answer));
                let entry = (&id.key()[..], &value[..]);
                let stored = self
                    .log
                    .write_system_entry(dedup::REPLY_NAMESPACE, entry, false);
                stored.unwrap();
            }
        }
        state.leader += 1;
        Err(Error::Unknown("the connection was lost".into()))
    }
}

impl Replicator for Follower {
    fn read_barrier(&self, _: ReadLevel) -> BoxFuture<'_, Result<ReadPoint>> {
        Box::pin(ready(Ok(ReadPoint {
            db: self.db.clone(),
            index: Some(0),
            lease_term: None,
        })))
    }

    fn confirm_lease(&self, _: &ReadPoint) -> BoxFuture<'_, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    fn status(&self) -> Status {
        Status {
            node: ID,
            role: Role::Follower,
            failure: None,
            term: self.leader_id().unwrap(),
            leader: self.leader_id(),
            last_index: None,
            committed: None,
            applied: None,
            purged: None,
            membership: Membership::default(),
            progress: BTreeMap::new(),
            last_contact: BTreeMap::new(),
        }
    }

    fn propose(&self, _: Write) -> BoxFuture<'_, Result<Written>> {
        self.state.lock().proposals += 1;
        let (first, last) = (SeqNo(1), SeqNo(1));
        Box::pin(ready(Ok(Written {
            id: LogId::default(),
            outcome: Outcome::Written { first, last },
        })))
    }

    fn change_members(&self, _: MemberChange) -> BoxFuture<'_, Result<()>> {
        panic!("only a leader changes members")
    }

    fn transfer_leadership(&self, _: NodeId) -> BoxFuture<'_, Result<()>> {
        panic!("only a leader transfers leadership")
    }
}

impl Node for Follower {
    fn hold_expiry(&self, limit: Duration) -> firn_engine::ExpiryHold {
        self.db().hold_expiry(limit)
    }

    fn forward(&self, message: Bytes, _: bool) -> BoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(async move {
            if let header @ (Header::Unblock(_) | Header::Cancel(_)) = wire::decode_header(&message)
            {
                self.ending.set(header).unwrap();
                return Ok(Some(Bytes::new()));
            }
            if matches!(self.state.lock().fates.front(), Some(Fate::Queued(_))) {
                self.ending.wait().await;
            }
            self.receive(&message)
        })
    }

    fn db(&self) -> Db {
        self.db.clone()
    }

    fn id(&self) -> NodeId {
        ID
    }

    fn leader_id(&self) -> Option<NodeId> {
        Some(self.state.lock().leader)
    }

    fn is_leader(&self) -> bool {
        false
    }

    fn propose_as_leader(&self, _: Write) -> BoxFuture<'_, Result<Written>> {
        Box::pin(ready(Err(Error::NotLeader { leader: None })))
    }

    fn is_cut_off(&self) -> bool {
        false
    }

    fn cut_off(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn next_leader(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn is_thawing(&self) -> bool {
        false
    }

    fn can_forward(&self) -> bool {
        true
    }

    fn request_timeout(&self) -> Duration {
        Duration::from_secs(60)
    }

    fn time_ms(&self) -> u64 {
        START_MS
    }

    fn applied_time_ms(&self) -> u64 {
        START_MS
    }

    fn is_applied(&self, _: u64) -> bool {
        true
    }

    fn wait_applied(&self, _: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    fn sync_log(&self) -> Result<()> {
        Ok(())
    }

    fn fence(&self) -> &Fence {
        &self.fence
    }

    fn shard_view(&self) -> Option<ShardView> {
        None
    }

    fn call_member(&self, _: NodeId, _: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(ready(None))
    }

    fn broadcast(&self, _: &Bytes) {}

    fn register_call_handler(&self, _: CallHandler) {}

    fn set_write_gate(&self, _: WriteGate) {}

    fn upgrade(&self, _: u16) -> BoxFuture<'_, Result<u16>> {
        panic!("only a leader raises the format version")
    }

    fn hold_writes(&self) -> BoxFuture<'_, Result<WriteHold>> {
        panic!("only a leader holds writes")
    }

    fn confirm_applied(&self) -> BoxFuture<'_, Result<()>> {
        panic!("only a leader confirms its lead")
    }
}
