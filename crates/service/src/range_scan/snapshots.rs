//! Snapshots that serve several requests: the pages of a range, or any reads of a namespace.
//!
//! The node that serves the first page is the *holder*. It enters the snapshot in its table only when it gives out a
//! cursor, so a range of one page keeps nothing. The cursor names the holder, and other nodes fetch entries from it.
//!
//! # Invariants
//!
//! 1. **A cursor reads its snapshot or fails.** Nothing is stored, and numbers are random, so after a crash of the
//!    holder or of a pinned node the answer is `snapshot_expired`.
//! 2. **A cursor grants nothing.** The client's node checks permissions for each page, and the holder checks the user.
//!
//! Between shards, [`SnapshotCall`] is an ordinary call. In a cluster, it and its result each follow [`SNAPSHOT_CALL`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::wire::Wire;
use firn_common::{BoxFuture, Span, tasks, wire_enum, wire_struct};
use firn_kv::chunk::{EntryChunk, KeyValue};
use firn_kv::view::collections::{Detail, require_contents};
use firn_kv::view::content::Content;
use firn_replica::NodeId;
use firn_shard::members::Members;
use firn_shard::rpc::Rpc;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_shard::scan::Scanner;
use firn_shard::scan::range::{ChunkSource, ScanReader, ShardedScan};
use firn_shard::scan::read::{Portion, Selection};
use firn_shard::scan::snapshot::{LocalData, PositionNeed, RangeSnapshot};
use firn_shard::{ShardId, Shards};
use firn_store::Store;
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::limits::check_reply_bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::range_scan::snapshot_table::{SnapshotTable, expired};

/// The first byte of a [`SnapshotCall`] within a cluster, and of its answer.
pub(crate) const SNAPSHOT_CALL: u8 = 0xf8;
/// How often expired snapshots are released.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// How many keys of a multi-get are fetched from other nodes at once.
const MAX_FETCHES: usize = 16;
const HEXADECIMAL: u32 = 16;

/// Names a snapshot and its holder. Without shards or a cluster, those fields are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{shard}-{node}-{number:016x}")]
pub(super) struct SnapshotId {
    shard: ShardId,
    node: NodeId,
    number: u64,
}

impl SnapshotId {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (shard, rest) = text.split_once('-')?;
        let (node, number) = rest.split_once('-')?;
        Some(Self {
            shard: shard.parse().ok()?,
            node: node.parse().ok()?,
            number: u64::from_str_radix(number, HEXADECIMAL).ok()?,
        })
    }
}

#[derive(Clone, Debug)]
enum Action {
    /// Begins a page.
    Resume,
    Read {
        selection: Selection,
    },
    /// Reports that the last page was read.
    Finish,
    Release,
}
wire_enum!(Action { 1 => Resume {}, 2 => Read { selection }, 3 => Finish {}, 4 => Release {} });

call! {
    /// Uses a snapshot that the receiver holds.
    pub(crate) struct SnapshotCall {
        number: u64,
        user: String,
        action: Action,
    }
    kind: kind::SNAPSHOT,
    reply: SnapshotReply,
    is_repeatable: true,
    is_served_while_stopping: true,
}

#[derive(Debug, Default)]
pub(crate) struct SnapshotReply {
    /// The answer to [`Action::Resume`].
    watch_token: String,
    /// The answer to [`Action::Read`].
    portion: Option<Portion>,
}
wire_struct!(SnapshotReply {
    watch_token,
    portion
});

impl Serve for SnapshotCall {
    type Server = Snapshots;

    async fn serve(self, snapshots: &Arc<Snapshots>) -> Result<Self::Reply> {
        let is_finished = matches!(self.action, Action::Finish);
        let snapshot = snapshots.renew(self.number, &self.user, is_finished)?;
        let mut reply = SnapshotReply::default();
        match self.action {
            Action::Resume => reply.watch_token = snapshot.watch_token(),
            Action::Read { selection } => {
                let read = snapshots.scanner.read_snapshot(&snapshot, selection).await;
                if read.as_ref().is_err_and(is_lost) {
                    snapshots.state.lock().table.remove(self.number);
                }
                reply.portion = Some(read.map_err(expired_if_lost)?);
            }
            Action::Finish => {}
            Action::Release => snapshots.state.lock().table.remove(self.number),
        }
        Ok(reply)
    }
}

/// Whether a node that has a part of the snapshot is down, or has replaced its data.
fn is_lost(error: &Error) -> bool {
    matches!(
        error.code,
        Code::NoLeader | Code::OutcomeUnknown | Code::ShuttingDown
    )
}

fn expired_if_lost(error: Error) -> Error {
    if is_lost(&error) {
        expired(&error.detail)
    } else {
        error
    }
}

#[derive(Debug, Default)]
struct State {
    table: SnapshotTable<Arc<RangeSnapshot>>,
    /// Whether a task runs [`sweep`]. One does while the table is not empty.
    is_swept: bool,
}

/// Holds snapshots, and reaches those of other nodes.
#[derive(Debug)]
pub(crate) struct Snapshots {
    store: Arc<Store>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    scanner: Arc<Scanner>,
    state: Mutex<State>,
}

impl Snapshots {
    pub(super) fn new(shards: &Shards) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            members: Arc::clone(&shards.members),
            rpc: Arc::clone(&shards.rpc),
            scanner: Arc::clone(&shards.scanner),
            state: Mutex::default(),
        })
    }

    /// The number of snapshots that this node holds.
    pub(crate) fn count(&self) -> usize {
        self.state.lock().table.count()
    }

    /// Begins a page, in the snapshot `id` or in a new one. The caller has checked permissions.
    pub(super) fn open<'a>(
        self: &'a Arc<Self>,
        user: &'a str,
        id: Option<SnapshotId>,
        scan: &'a ShardedScan,
        need: PositionNeed,
    ) -> BoxFuture<'a, Result<Arc<OpenSnapshot>>> {
        Box::pin(async move {
            let (id, new, watch_token) = if let Some(id) = id {
                let reply = self.call(id, user, Action::Resume).await?;
                (id, None, reply.watch_token)
            } else {
                let snapshot = self
                    .scanner
                    .take_snapshot(&scan.namespace, &scan.span, scan.consistency, need)
                    .await?;
                let watch_token = snapshot.watch_token();
                let id = self.own_id(self.store.random());
                (id, Some(Arc::new(snapshot)), watch_token)
            };
            Ok(Arc::new(OpenSnapshot {
                id,
                watch_token,
                new,
                user: user.to_owned(),
                snapshots: Arc::clone(self),
                runtime: Handle::current(),
            }))
        })
    }

    /// Takes and keeps a snapshot of a whole namespace, and returns its ID.
    pub(crate) async fn create(self: &Arc<Self>, user: &str, namespace: &str) -> Result<String> {
        let all = Span::new(&[], None);
        let level = Consistency::Linearizable;
        let snapshot = self
            .scanner
            .take_snapshot(namespace, &all, level, PositionNeed::Unneeded)
            .await?;
        let id = self.own_id(self.store.random());
        self.insert(id, user, Arc::new(snapshot), &Handle::current())?;
        Ok(id.to_string())
    }

    /// Returns a handle to the snapshot with this ID. Whether it exists is checked only by the first read.
    pub(crate) fn named(self: &Arc<Self>, user: &str, id: &str) -> Result<Arc<OpenSnapshot>> {
        let invalid =
            || Error::invalid("at is not the ID of a snapshot: get one from POST /v1/snapshots");
        Ok(Arc::new(OpenSnapshot {
            id: SnapshotId::parse(id).ok_or_else(invalid)?,
            watch_token: String::new(),
            new: None,
            user: user.to_owned(),
            snapshots: Arc::clone(self),
            runtime: Handle::current(),
        }))
    }

    fn insert(
        self: &Arc<Self>,
        id: SnapshotId,
        user: &str,
        snapshot: Arc<RangeSnapshot>,
        runtime: &Handle,
    ) -> Result<()> {
        let now = self.store.clock().monotonic();
        let mut state = self.state.lock();
        state.table.insert(id.number, user, snapshot, now)?;
        if !state.is_swept {
            state.is_swept = true;
            tasks::spawn_on(runtime, sweep(Arc::downgrade(self)));
        }
        Ok(())
    }

    /// Releases a snapshot of `user`, if there is one with this ID.
    pub(crate) async fn release(self: &Arc<Self>, user: &str, id: &str) {
        if let Some(id) = SnapshotId::parse(id) {
            // Ignore a failure: the snapshot is then already gone, or will expire by itself.
            let _ = self.call(id, user, Action::Release).await;
        }
    }

    /// Serves what follows [`SNAPSHOT_CALL`] in a message from another node of the cluster.
    pub(crate) async fn answer(self: &Arc<Self>, call: &[u8]) -> Vec<u8> {
        let result = match SnapshotCall::from_bytes(call) {
            Some(call) => {
                self.call(self.own_id(call.number), &call.user, call.action)
                    .await
            }
            None => Err(expired("its node runs another release")),
        };
        let mut answer = vec![SNAPSHOT_CALL];
        result.put(&mut answer);
        answer
    }

    fn own_id(&self, number: u64) -> SnapshotId {
        SnapshotId {
            shard: self.members.shard_identity().map_or(0, |own| own.shard),
            node: self.store.backend.node().map_or(0, |node| node.id()),
            number,
        }
    }

    fn renew(&self, number: u64, user: &str, is_finished: bool) -> Result<Arc<RangeSnapshot>> {
        let now = self.store.clock().monotonic();
        let mut state = self.state.lock();
        let slot = state.table.renew(number, user, now)?;
        slot.is_finished = is_finished;
        Ok(Arc::clone(&slot.snapshot))
    }

    /// Has the holder of a snapshot, which may be this node, perform an action.
    fn call<'a>(
        self: &'a Arc<Self>,
        id: SnapshotId,
        user: &str,
        action: Action,
    ) -> BoxFuture<'a, Result<SnapshotReply>> {
        let call = SnapshotCall {
            number: id.number,
            user: user.to_owned(),
            action,
        };
        Box::pin(async move {
            if id == self.own_id(id.number) {
                return call.serve(self).await;
            }
            match self.send(id, &call).await {
                Some(result) => result.map_err(expired_if_lost),
                None => Err(expired("the node that took it does not answer")),
            }
        })
    }

    async fn send(&self, id: SnapshotId, call: &SnapshotCall) -> Option<Result<SnapshotReply>> {
        if id.shard != self.own_id(id.number).shard {
            let peers = self.rpc.members_of(id.shard).ok()?;
            let holder = peers.iter().find(|peer| peer.node == id.node)?;
            return Some(self.rpc.call_node(holder, call).await);
        }
        let mut message = vec![SNAPSHOT_CALL];
        call.put(&mut message);
        let node = self.store.backend.node()?;
        let answer = node.call_member(id.node, message.into()).await?;
        Wire::from_bytes(answer.strip_prefix(&[SNAPSHOT_CALL])?)
    }
}

/// Releases expired snapshots until none is left, and all of them once the server stops.
async fn sweep(snapshots: Weak<Snapshots>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(snapshots) = snapshots.upgrade() else {
            return;
        };
        let mut state = snapshots.state.lock();
        state.table.expire(snapshots.store.clock().monotonic());
        if state.table.count() == 0 || snapshots.store.is_draining() {
            *state = State::default();
            return;
        }
    }
}

/// One request's use of a snapshot.
#[derive(Debug)]
pub(crate) struct OpenSnapshot {
    pub(super) id: SnapshotId,
    pub(super) watch_token: String,
    /// On the first page, the snapshot that was just taken. It is not in the table yet.
    new: Option<Arc<RangeSnapshot>>,
    user: String,
    snapshots: Arc<Snapshots>,
    /// A page ends on the blocking pool, which has no runtime.
    runtime: Handle,
}

impl OpenSnapshot {
    /// The entries of the page.
    pub(super) fn source(self: &Arc<Self>, scan: &ShardedScan) -> Box<dyn ChunkSource> {
        Box::new(SnapshotSource {
            open: Arc::clone(self),
            selection: scan.first_selection(),
        })
    }

    /// Reads strings and documents, and returns them in the order of the keys. The caller has checked permissions.
    pub(crate) async fn get_all(
        self: &Arc<Self>,
        namespace: &str,
        keys: &[Bytes],
    ) -> Result<Vec<Option<Content>>> {
        let snapshots = &self.snapshots;
        if self.id == snapshots.own_id(self.id.number) {
            let snapshot = snapshots.renew(self.id.number, &self.user, false)?;
            if snapshot.local().is_some() {
                let read = snapshots
                    .scanner
                    .read_snapshot_keys(&snapshot, namespace, keys);
                return read.await.map(Vec::from).map_err(expired_if_lost);
            }
        }
        let fetch =
            |index: usize| async move { (index, self.fetch(namespace, &keys[index]).await) };
        let mut fetches = stream::iter(0..keys.len())
            .map(fetch)
            .buffer_unordered(MAX_FETCHES);
        let mut entries = vec![None; keys.len()];
        let mut reply_bytes = 0;
        while let Some((index, found)) = fetches.next().await {
            entries[index] = found?;
            // One value may exceed the limit of a body, as in a get.
            if let Some(found) = entries[index].as_ref().filter(|_| keys.len() > 1) {
                reply_bytes += (keys[index].len() + found.value.len()) as u64;
                check_reply_bytes(snapshots.store.limits(), reply_bytes)?;
            }
        }
        require_contents(entries)
    }

    /// Reads one key through other nodes. Of a large collection, it fetches only the first part.
    async fn fetch(self: &Arc<Self>, namespace: &str, key: &[u8]) -> Result<Option<KeyValue>> {
        let scan = ShardedScan {
            namespace: namespace.to_owned(),
            span: Span::of_key(key),
            reverse: false,
            detail: Detail::Parts,
            limit: None,
            max_bytes: None,
            consistency: Consistency::Linearizable,
            is_page: true,
            reader: ScanReader::Client,
        };
        let chunk = self.source(&scan).next().await?.unwrap_or_default();
        Ok(chunk.read(&mut 0)?.map(|entry| KeyValue {
            value: entry.value.unwrap_or_default().to_vec(),
            kind: entry.kind.map(str::to_owned),
            version: entry.version,
            expires_at_ms: entry.expires_at_ms,
        }))
    }

    /// The data of a first page, unless the store has shards.
    pub(super) fn local(&self) -> Option<&Arc<LocalData>> {
        self.new.as_ref()?.local()
    }

    pub(super) fn is_first_page(&self) -> bool {
        self.new.is_some()
    }

    /// Keeps the snapshot for the next page. Call this at the end of every page but the last.
    ///
    /// # Errors
    /// There are too many snapshots.
    pub(super) fn keep(&self) -> Result<()> {
        let Some(snapshot) = self.new.clone() else {
            return Ok(());
        };
        self.snapshots
            .insert(self.id, &self.user, snapshot, &self.runtime)
    }

    /// Ends the last page.
    pub(super) fn finish(self: &Arc<Self>) {
        if self.is_first_page() {
            return;
        }
        let open = Arc::clone(self);
        tasks::spawn_on(&self.runtime, async move {
            // Ignore a failure: the snapshot is then already gone, or will expire by itself.
            let _ = open.call(Action::Finish).await;
        });
    }

    fn call(&self, action: Action) -> BoxFuture<'_, Result<SnapshotReply>> {
        self.snapshots.call(self.id, &self.user, action)
    }

    async fn read(&self, selection: Selection) -> Result<Portion> {
        if let Some(snapshot) = &self.new {
            return self
                .snapshots
                .scanner
                .read_snapshot(snapshot, selection)
                .await;
        }
        let reply = self.call(Action::Read { selection }).await?;
        reply
            .portion
            .ok_or_else(|| Error::new(Code::Internal, "the holder of a snapshot sent no entries"))
    }
}

struct SnapshotSource {
    open: Arc<OpenSnapshot>,
    /// What is left of the page.
    selection: Selection,
}

impl ChunkSource for SnapshotSource {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<EntryChunk>>> {
        Box::pin(async move {
            if self.selection.is_done() {
                return Ok(None);
            }
            let portion = self.open.read(self.selection.clone()).await?;
            self.selection.advance(portion).map(Some)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_id_and_call() {
        let id = SnapshotId {
            shard: 2,
            node: 13,
            number: 0x7f,
        };
        assert_eq!(id.to_string(), "2-13-000000000000007f");
        assert_eq!(SnapshotId::parse("2-13-000000000000007f"), Some(id));
        let call = SnapshotCall {
            number: id.number,
            user: "a".into(),
            action: Action::Release,
        };
        assert_eq!(call.to_bytes(), [0x7f, 1, b'a', 4]);
    }
}
