//! The calls that the owners of a transaction's keys serve.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::{Span, tasks, wire_struct};
use firn_engine::{Change, Namespace, ReadSet, ScanOptions, SeqNo};
use firn_kv::chunk::{Demand, EntryChunk};
use firn_kv::storage::unfinished::Registration;
use firn_replica::shard::{Blocker, ShardView, results};
use firn_store::backend::cold::{Depth, read_overlapped};
use firn_store::backend::history::has_change;
use firn_store::backend::{Consistency, find_namespace};
use firn_store::error::{Error, Result};
use firn_store::pool::WorkKind;
use firn_store::range::RangeIter;
use firn_store::store::overdue::ReadTime;
use firn_store::store::system::subkey_namespace_name;
use tokio::time::{sleep, timeout};

use crate::commit::Committer;
use crate::commit::write::WriteCall;
use crate::routing::owners::namespace_in;
use crate::routing::part::Part;
use crate::rpc::message::{Serve, call, kind};

/// A reply includes a string's value only if it has at most `SMALL_VALUE_BYTES`, and the reply is still below
/// `REPLY_BYTES`. `needs_first_value` overrides both limits for the first key.
const SMALL_VALUE_BYTES: usize = 64 << 10;
const REPLY_BYTES: usize = 4 << 20;
/// How long a call waits for older tickets. It then returns, and its sender must call again.
pub const QUEUE_WAIT: Duration = Duration::from_millis(500);
/// A ticket that had to queue waits this much longer before it reserves its keys. That lets the plain writes through
/// that the previous ticket has blocked.
const WRITERS_HEAD_START: Duration = Duration::from_millis(1);
/// How long garbage collection spares an unfinished collection after each of its chunks.
pub(crate) const CHUNK_LEASE: Duration = Duration::from_secs(60);

/// The entry of a key.
#[derive(Clone, Debug)]
pub struct Stored {
    /// `None` for a string that was left out.
    pub value: Option<Bytes>,
    /// The length of the whole value, in bytes.
    pub len: u64,
    /// Whether the value is the metadata of a collection or a segmented string.
    pub is_typed: bool,
    /// The key's version.
    pub version: SeqNo,
    /// The expiry time, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}
wire_struct!(Stored {
    value,
    len,
    is_typed,
    version,
    expires_at_ms
});

call! {
    /// Reads the entries of keys.
    pub struct EntriesCall {
        /// The name of the namespace.
        pub namespace: String,
        /// The keys, all of which the receiver must own.
        pub keys: Vec<Bytes>,
        /// Whether the value of the first key is needed whatever its size.
        pub needs_first_value: bool,
        /// The ticket for which to reserve the keys first, and its lease in milliseconds.
        pub ticket: Option<(u64, u64)>,
    }
    kind: kind::ENTRIES,
    // The shard's version and the entries. `None` if other tickets have the keys first: the sender must call again,
    // with a ticket.
    reply: Option<(SeqNo, Vec<Option<Stored>>)>,
    is_repeatable: true,
    needs_leader: |call| call.ticket.is_some(),
}

impl Serve for EntriesCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        if self.namespace == results::NAMESPACE {
            committer
                .store
                .ensure_system_namespace(results::NAMESPACE)
                .await?;
        }
        if let Some((ticket, lease_ms)) = self.ticket {
            let lease = Duration::from_millis(lease_ms);
            let id = namespace_in(&committer.members.shard_view()?, &self.namespace)?.id();
            let mut wanted = ReadSet::new();
            self.keys
                .iter()
                .for_each(|key| wanted.add_key(id, key, SeqNo::ZERO));
            if !committer.reserve_for_ticket(ticket, lease, wanted).await? {
                return Ok(None);
            }
        } else if let Ok(namespace) = committer.store.backend.namespace(&self.namespace)
            && committer.tickets.wants_any(namespace.id(), &self.keys)
        {
            return Ok(None);
        }
        let call = Arc::new(self);
        let (version, entries) = Arc::clone(&call).read_settled(committer).await?;
        let deadlines = entries
            .iter()
            .flatten()
            .filter_map(|entry| entry.expires_at_ms);
        let time = call.read_time(committer);
        if !time.is_past(deadlines.min()) {
            return Ok(Some((version, entries)));
        }
        let limit = committer.members.request_timeout();
        committer.store.wait_for_expiry(time, limit).await?;
        call.read_settled(committer).await.map(Some)
    }
}

impl EntriesCall {
    /// The time at which this read judges expiry. A read with a ticket uses the earliest time at which a ticket holds
    /// expiry back. Waiting for that hold to end could deadlock, because its ticket may wait for this one in another
    /// shard.
    fn read_time(&self, committer: &Committer) -> ReadTime {
        if self.ticket.is_some()
            && let Some(held_ms) = committer.tickets.first_held_ms()
        {
            return ReadTime(held_ms);
        }
        committer.store.read_time(Consistency::Linearizable)
    }

    async fn read_settled(
        self: Arc<Self>,
        committer: &Arc<Committer>,
    ) -> Result<(SeqNo, Vec<Option<Stored>>)> {
        let (view, namespace) = committer.settled_view(&self.namespace, &self.keys).await?;
        let read = committer.store.queue(WorkKind::Small, move || {
            let read = || self.read(&view, &namespace);
            read_overlapped(&view.db, &namespace, &self.keys, Depth::Metadata, read)
        });
        read.await
            .map_err(|error| committer.store.explain_closed(error))
    }

    fn read(&self, view: &ShardView, ns: &Namespace) -> Result<(SeqNo, Vec<Option<Stored>>)> {
        let mut entries = Vec::with_capacity(self.keys.len());
        let mut bytes = 0;
        for key in &self.keys {
            let is_needed = self.needs_first_value && entries.is_empty();
            let select = |len| {
                if is_needed || len <= SMALL_VALUE_BYTES && bytes < REPLY_BYTES {
                    0..len
                } else {
                    0..0
                }
            };
            let part = view.snapshot.get_part(ns, key, &select)?;
            entries.push(part.map(|part| {
                let is_typed = part.entry.value.is_typed();
                let is_sent = is_typed || select(part.len).len() == part.len;
                Stored {
                    value: is_sent.then(|| part.entry.value.into_vec().into()),
                    len: part.len as u64,
                    is_typed,
                    version: part.entry.version,
                    expires_at_ms: part.entry.expires_at_ms,
                }
            }));
            let sent = entries
                .last()
                .and_then(|entry| entry.as_ref()?.value.as_ref());
            bytes += sent.map_or(0, Bytes::len);
        }
        Ok((view.snapshot.seqno(), entries))
    }
}

call! {
    /// Reads subkeys of one collection.
    pub struct SubkeysCall {
        /// The name of the namespace.
        pub namespace: String,
        /// The key and the version of the metadata. `None` for a collection that the sender is writing in chunks.
        pub metadata: Option<(Bytes, SeqNo)>,
        /// The range to read.
        pub span: Span,
        /// Whether the order is descending.
        pub reverse: bool,
        /// How much to read.
        pub demand: Demand,
    }
    kind: kind::SUBKEYS,
    // The first subkeys. `None` if the metadata has another version.
    reply: Option<EntryChunk>,
    is_repeatable: true,
}

impl Serve for SubkeysCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        let call = Arc::new(self);
        let read = || {
            let call = Arc::clone(&call);
            let view = committer.members.shard_view();
            committer
                .store
                .queue(WorkKind::Small, move || call.read(&view?))
        };
        // The metadata's version determines the subkeys. So if this node has that version, it can answer without a read
        // barrier.
        if call.metadata.is_some()
            && let Ok(Some(chunk)) = read().await
        {
            return Ok(Some(chunk));
        }
        committer.store.read_barrier(false, None).await?;
        read()
            .await
            .map_err(|error| committer.store.explain_closed(error))
    }
}

impl SubkeysCall {
    fn read(&self, view: &ShardView) -> Result<Option<EntryChunk>> {
        let namespace = namespace_in(view, &self.namespace)?;
        if let Some((key, version)) = &self.metadata
            && version_of(view, &namespace, key)? != Some(*version)
        {
            return Ok(None);
        }
        let subkeys = find_namespace(&view.db, &subkey_namespace_name(namespace.id().0))?;
        let Some(subkeys) = subkeys else {
            return Ok(Some(EntryChunk::default()));
        };
        let options = ScanOptions {
            reverse: self.reverse,
            ..self.span.scan_options()
        };
        let iter = RangeIter::from_pending_writes(None, self.reverse, false);
        let iter = iter.with(view.snapshot.scan(&subkeys, options)?);
        first_entries(iter, self.demand).map(Some)
    }
}

/// Collects entries until the demand is met. Blocks.
pub fn first_entries(mut iter: RangeIter<'_>, demand: Demand) -> Result<EntryChunk> {
    let mut chunk = EntryChunk::default();
    while !demand.after(&chunk).is_met()
        && let Some(entry) = iter.next()?
    {
        chunk.push(entry);
    }
    Ok(chunk)
}

call! {
    /// Asks whether keys have stayed as they were read.
    pub struct ValidateCall {
        /// The name of the namespace.
        pub namespace: String,
        /// The keys, all of which the receiver must own.
        pub keys: Vec<Bytes>,
        /// The version that each key had. `None` if it was absent.
        pub versions: Vec<Option<SeqNo>>,
        /// The shard's version at the first read.
        pub since: SeqNo,
    }
    kind: kind::VALIDATE,
    // `None` if the changefeed cannot tell whether an absent key has existed in between.
    reply: Option<bool>,
    is_repeatable: true,
}

impl Serve for ValidateCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        let (view, namespace) = committer.settled_view(&self.namespace, &self.keys).await?;
        let check = committer.store.queue(WorkKind::Small, move || {
            let mut absent = Vec::new();
            for (key, version) in self.keys.iter().zip(&self.versions) {
                if version_of(&view, &namespace, key)? != *version {
                    return Ok(Some(false));
                }
                absent.extend(version.is_none().then_some(&key[..]));
            }
            absent.sort_unstable();
            Ok(self.have_stayed_absent(&view, &absent))
        });
        check
            .await
            .map_err(|error| committer.store.explain_closed(error))
    }
}

impl ValidateCall {
    /// Whether these sorted keys have stayed absent since `self.since`: the changefeed has no put of them, and no range
    /// delete over them, which is how a move appears. `None` if the changefeed cannot tell.
    fn have_stayed_absent(&self, view: &ShardView, keys: &[&[u8]]) -> Option<bool> {
        if keys.is_empty() {
            return Some(true);
        }
        let is_write = |change: &Change<'_>| match *change {
            Change::Put { key, .. } => keys.binary_search(&key).is_ok(),
            Change::Delete { .. } => false,
            Change::DeleteRange { start, end } => {
                let first = keys.get(keys.partition_point(|key| *key < start));
                first.is_some_and(|key| *key < end)
            }
            Change::DropNamespace => true,
        };
        let last = view.snapshot.seqno();
        has_change(&view.db, &self.namespace, self.since, last, is_write)
            .map(|is_written| !is_written)
    }
}

call! {
    /// Ends a ticket's reservation.
    pub struct LeaveCall {
        /// The ticket's number.
        pub ticket: u64,
    }
    kind: kind::LEAVE,
    reply: (),
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for LeaveCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        committer
            .tickets
            .remove(self.ticket, &committer.store.executor().reservations);
        Ok(())
    }
}

call! {
    /// Writes a chunk of the collection with this ID.
    pub struct ChunkCall {
        /// The collection's ID.
        pub id: u64,
        /// The writes of its subkeys.
        pub part: Part,
    }
    kind: kind::CHUNK,
    reply: (),
    is_repeatable: false,
    // Garbage collection runs on the leader, so the leader must learn that this collection is still being written.
    needs_leader: true,
}

impl Serve for ChunkCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        let Self { id, part } = self;
        let registration = Registration::new(id);
        tasks::spawn(async move {
            sleep(CHUNK_LEASE).await;
            drop(registration);
        });
        WriteCall { part }.serve(committer).await.map(drop)
    }
}

fn version_of(view: &ShardView, namespace: &Namespace, key: &[u8]) -> Result<Option<SeqNo>> {
    let part = view.snapshot.get_part(namespace, key, &|_| 0..0)?;
    Ok(part.map(|part| part.entry.version))
}

impl Committer {
    /// Returns a view with every write of these keys that was committed before the call. Like a get, this waits for the
    /// intents that lock the keys after the read barrier, and ignores later intents.
    pub async fn settled_view(
        self: &Arc<Self>,
        name: &str,
        keys: &[Bytes],
    ) -> Result<(ShardView, Namespace)> {
        self.store.read_barrier(false, None).await?;
        let view = self.members.shard_view()?;
        let id = namespace_in(&view, name)?.id();
        let state = view.state;
        let deadline = self.members.receiver_deadline();
        for intent in state.intents.values() {
            if keys.iter().any(|key| intent.locks(id, key)) {
                let lock = Blocker::Intent(Arc::clone(intent));
                self.wait_for_unlock(&lock, deadline).await?;
            }
        }
        let view = self.members.shard_view()?;
        let namespace = namespace_in(&view, name)?;
        if namespace.id() == id && keys.iter().all(|key| view.state.owns(id, key)) {
            Ok((view, namespace))
        } else {
            Err(Error::wrong_shard())
        }
    }

    /// Reserves keys and ranges once no older ticket wants them. Returns `false` if that takes longer than
    /// [`QUEUE_WAIT`].
    pub(super) async fn reserve_for_ticket(
        self: &Arc<Self>,
        ticket: u64,
        lease: Duration,
        wanted: ReadSet,
    ) -> Result<bool> {
        let tickets = &self.tickets;
        if tickets.enqueue(
            ticket,
            wanted.clone(),
            self.store.clock().monotonic() + lease,
        ) {
            tasks::spawn(Arc::clone(self).remove_at_end_of_lease(ticket));
        }
        if !tickets.is_first(ticket) {
            let until_first = timeout(QUEUE_WAIT, async {
                loop {
                    let left = tickets.left.notified();
                    if tickets.is_first(ticket) {
                        return;
                    }
                    left.await;
                }
            });
            if until_first.await.is_err() {
                return Ok(false);
            }
            sleep(WRITERS_HEAD_START).await;
        }
        tickets.reserve(ticket, wanted, &self.store);
        // Writes that were admitted earlier must be applied before the keys are read.
        drop(self.members.shard_node()?.hold_writes().await?);
        Ok(true)
    }

    async fn remove_at_end_of_lease(self: Arc<Self>, ticket: u64) {
        let tickets = &self.tickets;
        while let Some(left) = tickets
            .lease_of(ticket)
            .map(|until| until.saturating_sub(self.store.clock().monotonic()))
            .filter(|left| !left.is_zero())
        {
            sleep(left).await;
        }
        tickets.remove(ticket, &self.store.executor().reservations);
    }
}
