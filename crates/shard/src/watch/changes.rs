//! A shard's side of a watch: one call returns the next page of its changefeed. Any node serves it.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::wire::{self, Wire};
use firn_common::{BoxFuture, Span, wire_enum, wire_struct};
use firn_engine::batch::BatchReader;
use firn_engine::{Change, Db, SeqNo, Watch, WatchBatch, WatchEvent};
use firn_kv::view::collections::typed_value;
use firn_replica::planted::{self, Bug};
use firn_replica::shard::rows::{self, StepRow};
use firn_replica::shard::types::CatalogVersion;
use firn_replica::shard::{Blocker, Piece, ShardId};
use firn_store::backend::is_system;
use firn_store::error::{Error, Result};
use firn_store::range::Range;
use firn_store::watch::contact::{catch_up, require_contact};
use firn_store::watch::sink::is_step;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::rpc::message::{Serve, call, kind};
use crate::watch::Watcher;

/// A page ends once it has this many bytes, or after this many batches.
const PAGE_BYTES: usize = 256 << 10;
const PAGE_BATCHES: usize = 10_000;
/// The bytes that an item counts toward `PAGE_BYTES` in addition to its keys and values.
const ITEM_BYTES: usize = 128;
/// The longest wait for a change, and for the intents of a shard.
const MAX_WAIT: Duration = Duration::from_secs(2);
const MAX_INTENT_WAIT: Duration = Duration::from_millis(250);
/// How long a stopping node lets watches bring their tokens up to date.
pub const LAST_READ: Duration = Duration::from_millis(500);
/// If too many calls are already waiting for changes, a watch polls instead, at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The stored tags of the shard steps that a watch must recognize in the changefeed.
const JOIN: u16 = 2;
const COMMIT: u16 = 11;
const FINISH: u16 = 13;
const RELEASE: u16 = 24;

/// The changes that a watch wants.
#[derive(Clone, Debug)]
pub struct Filter {
    /// `None`: all namespaces.
    pub namespace: Option<String>,
    /// The watched keys.
    pub span: Span,
    /// Whether changes include their values.
    pub has_values: bool,
}
wire_struct!(Filter {
    namespace,
    span,
    has_values
});

impl Filter {
    fn has_namespace(&self, name: &str) -> bool {
        !is_system(name) && self.namespace.as_deref().is_none_or(|own| own == name)
    }

    fn matches(&self, event: &WatchEvent<'_>) -> bool {
        self.has_namespace(event.namespace)
            && match event.change {
                Change::Put { key, .. } | Change::Delete { key } => self.span.contains(key),
                Change::DeleteRange { start, end } => {
                    end > &self.span.start[..] && self.span.ends_after(start)
                }
                Change::DropNamespace => true,
            }
    }
}

/// What a change does to its key.
#[derive(Debug)]
pub(crate) enum Operation {
    Put {
        value: Vec<u8>,
        expires_at_ms: Option<u64>,
        /// The name of the type, if the value is not given.
        kind: Option<String>,
    },
    Delete,
    DeleteUpTo {
        end: Vec<u8>,
    },
}
wire_enum!(Operation { 1 => Put { value, expires_at_ms, kind }, 2 => Delete {}, 3 => DeleteUpTo { end } });

/// A time that is left out when a page is encoded. The module `timed` sends these times separately.
#[derive(Debug, Default)]
pub(super) struct Unsent(pub(super) Option<u64>);

impl Wire for Unsent {
    fn put(&self, _: &mut Vec<u8>) {}

    fn get(_: &mut wire::Reader<'_>) -> Option<Self> {
        Some(Self(None))
    }
}

/// A client's write.
#[derive(Debug)]
pub struct KeyChange {
    /// The last version of its batch.
    pub(super) commit: u64,
    /// Whether another matching change of that batch follows.
    pub(super) more: bool,
    /// The transaction over several shards of which the batch is a part.
    pub(super) txn: Option<String>,
    pub(super) namespace: String,
    pub(super) key: Vec<u8>,
    pub(super) operation: Operation,
    /// The time of its log entry, in Unix milliseconds.
    pub(super) time_ms: Unsent,
}
wire_struct!(KeyChange {
    commit,
    more,
    txn,
    namespace,
    key,
    operation,
    time_ms
});

/// Something in a changefeed that concerns a watch.
#[derive(Debug)]
pub enum Event {
    /// A client has written watched keys.
    Change {
        /// The write.
        change: KeyChange,
    },
    /// A move has brought watched keys to this shard. The source had released them by its version `after`.
    Accept {
        /// The shard that had the keys.
        source: ShardId,
        /// A version of the source that is at least that of its `Release`.
        after: u64,
    },
    /// A move has taken watched keys from this shard.
    Release,
    /// The shard has this version of the catalog from here on.
    Catalog {
        /// The catalog's version.
        number: u64,
    },
    /// A watched namespace was dropped.
    Drop {
        /// Its name.
        namespace: String,
    },
    /// The shard has left the store. Nothing follows.
    Retire,
}
wire_enum!(Event {
    1 => Change { change },
    2 => Accept { source, after },
    3 => Release {},
    4 => Catalog { number },
    5 => Drop { namespace },
    6 => Retire {},
});

/// An event, with its version in the shard.
#[derive(Debug)]
pub struct Item {
    pub(super) version: u64,
    /// What has happened.
    pub event: Event,
}
wire_struct!(Item { version, event });

/// The items from a call's first version up to `next`.
#[derive(Debug, Default)]
pub struct ChangePage {
    /// The items, in order.
    pub items: Vec<Item>,
    /// The first version of the next page.
    pub next: u64,
    /// Whether the node has applied nothing further.
    pub(super) is_caught_up: bool,
    /// The shard's expiry horizon, in Unix milliseconds.
    pub(super) horizon_ms: Unsent,
}
wire_struct!(ChangePage {
    items,
    next,
    is_caught_up,
    horizon_ms
});

impl ChangePage {
    pub(super) fn changes_mut(&mut self) -> impl Iterator<Item = &mut KeyChange> {
        self.items
            .iter_mut()
            .filter_map(|item| match &mut item.event {
                Event::Change { change } => Some(change),
                _ => None,
            })
    }

    /// The size of all values, in bytes.
    pub(super) fn value_bytes(&self) -> usize {
        let value_bytes = |item: &Item| match &item.event {
            Event::Change { change } => match &change.operation {
                Operation::Put { value, .. } => value.len(),
                Operation::Delete | Operation::DeleteUpTo { .. } => 0,
            },
            _ => 0,
        };
        self.items.iter().map(value_bytes).sum()
    }
}

/// How current a page must be.
#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// What the node has applied.
    Applied,
    /// Like `Applied`, but the node waits for a while if there are no items (long polling).
    Wait,
    /// Everything that was acknowledged before the call. That must include the version `at_least`.
    Current {
        /// The version to wait for.
        at_least: u64,
        /// Whether the node first waits briefly for the shard's prepared transactions.
        awaits_intents: bool,
    },
}
wire_enum!(Mode { 1 => Applied {}, 2 => Wait {}, 3 => Current { at_least, awaits_intents } });

call! {
    /// Reads a page of the receiver's changefeed.
    pub struct ChangesCall {
        /// The changes to report.
        pub filter: Filter,
        /// The first version: `None` for the next one, and 0 for the first after the shard has joined.
        pub from: Option<u64>,
        /// How current the page must be.
        pub mode: Mode,
    }
    kind: kind::CHANGES,
    reply: ChangePage,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for ChangesCall {
    type Server = Watcher;

    async fn serve(self, watcher: &Arc<Watcher>) -> Result<Self::Reply> {
        let mut page = self.stored_changes(watcher).await?;
        for change in page.changes_mut() {
            if let Operation::Put { expires_at_ms, .. } = &mut change.operation {
                *expires_at_ms = watcher.store.show_expiry(*expires_at_ms);
            }
        }
        Ok(page)
    }
}

impl ChangesCall {
    /// Reads the page, with expiry times as they are stored.
    pub(super) async fn stored_changes(self, watcher: &Watcher) -> Result<ChangePage> {
        let is_confirmed = matches!(self.mode, Mode::Current { .. });
        let page = self.read(watcher).await;
        let page = page.map_err(|error| watcher.store.explain_closed(error))?;
        if !is_confirmed && page.items.is_empty() && page.is_caught_up {
            require_contact(&watcher.store.backend)?;
        }
        Ok(page)
    }

    async fn read(self, watcher: &Watcher) -> Result<ChangePage> {
        if matches!(self.mode, Mode::Wait) {
            *watcher.served_at.lock() = Some(watcher.store.clock().monotonic());
        }
        self.catch_up(watcher).await?;
        let from = self.from;
        let filter = self.filter.clone();
        let db = watcher.store.engine().clone();
        let open = move || Reader::open(db, from, filter);
        let (mut reader, page) = watcher.read_page(open).await?;
        if !matches!(self.mode, Mode::Wait) || !page.items.is_empty() || !page.is_caught_up {
            return Ok(page);
        }
        require_contact(&watcher.store.backend)?;
        let range = Range {
            start: Some(self.filter.span.start.clone()),
            end: self.filter.span.end.clone(),
        };
        let filter = (self.filter.namespace.as_deref(), &range);
        let runtime = Handle::current();
        let index = &watcher.store.watch_index;
        if let Some(subscription) =
            index.subscribe(&reader.watch, filter, (watcher.store.pool(), &runtime))
        {
            reader.watch.rest();
            reader.watch.set_idle(true);
            tokio::select! {
                biased;
                () = subscription.changed() => {}
                () = watcher.store.draining() => {}
                () = sleep(MAX_WAIT.min(watcher.members.request_timeout() / 2)) => {}
            }
            let unread = subscription.first_unread();
            if unread.next > reader.watch.next_version() {
                reader.watch.seek(unread);
            }
        }
        let (_, page) = watcher.read_page(move || Ok(reader)).await?;
        // A stopping node fails the call only if it has no progress to report. The watch needs that progress, because
        // the node may retain no earlier changes.
        if watcher.store.is_draining() && page.items.is_empty() && Some(page.next) == self.from {
            Err(Error::shutting_down())
        } else {
            Ok(page)
        }
    }

    /// Waits until this node has the versions that the call needs.
    async fn catch_up(&self, watcher: &Watcher) -> Result<()> {
        let mut needed = self.from.unwrap_or(0).saturating_sub(1);
        let last = || watcher.store.engine().last_seqno().0;
        if let Mode::Current { at_least, .. } = self.mode {
            needed = needed.max(at_least);
        }
        if matches!(self.mode, Mode::Current { .. }) || self.from == Some(0) || needed > last() {
            catch_up(&watcher.store.backend).await?;
        }
        let state = watcher.members.shard_state()?;
        if needed > last() {
            let shard = state.identity.shard;
            let last = last();
            return Err(Error::invalid(format!(
                "the watch needs version {needed} of shard {shard}, but the newest is {last}: the version belongs to \
                 another store, or was lost in a recovery; read the current state, and start a new watch"
            )));
        }
        if matches!(self.mode, Mode::Current { awaits_intents, .. } if awaits_intents) {
            let deadline = watcher.store.clock().monotonic() + MAX_INTENT_WAIT;
            for intent in state.intents.values() {
                // Ignore a timeout: the watch then delivers that part of the transaction later, apart from the other
                // parts.
                let lock = Blocker::Intent(intent.clone());
                let _ = watcher.committer.wait_for_unlock(&lock, deadline).await;
            }
        }
        Ok(())
    }
}

impl Watcher {
    /// Gives the watches that read this node's changefeed the time to reach its end. Call it before the node stops.
    pub fn let_shard_watches_finish(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let served_at = *self.served_at.lock();
            if served_at.is_some_and(|at| self.store.clock().monotonic() < at + 2 * MAX_WAIT) {
                sleep(LAST_READ).await;
            }
        })
    }

    async fn read_page(
        &self,
        open: impl FnOnce() -> Result<Reader> + Send + 'static,
    ) -> Result<(Reader, ChangePage)> {
        let is_retired = self.store.is_retired();
        // The semaphore is never closed.
        let _permit = self.store.watches.polling.acquire().await;
        let read = self.store.blocking(move || {
            let mut reader = open()?;
            reader.read().map(|page| (reader, page))
        });
        let (reader, mut page) = read.await?;
        if is_retired && page.is_caught_up {
            let version = page.next;
            let event = Event::Retire;
            page.items.push(Item { version, event });
        }
        Ok((reader, page))
    }

    /// Reads a page from a shard. If one node no longer has the first version, asks the others.
    ///
    /// # Errors
    /// As `Rpc::call_node`; `version_too_old`.
    pub fn fetch_changes(
        &self,
        shard: ShardId,
        mut call: ChangesCall,
    ) -> BoxFuture<'_, Result<ChangePage>> {
        Box::pin(async move {
            let may_wait = matches!(call.mode, Mode::Wait);
            let permit = may_wait.then(|| self.waits.try_acquire());
            if matches!(permit, Some(Err(_))) {
                sleep(POLL_INTERVAL).await;
                call.mode = Mode::Applied;
            }
            let too_old = match self.rpc.try_shard(shard, &call).await {
                Err(error) if error.code == Code::VersionTooOld => error,
                answer => return answer.map(|(_, page)| page),
            };
            for peer in self.rpc.members_of(shard)? {
                if let Ok(page) = self.rpc.call_node(&peer, &call).await {
                    return Ok(page);
                }
            }
            Err(too_old)
        })
    }
}

/// If the batch is a shard step, returns the step's row. For `Commit` and `Finish`, also returns the transaction's ID,
/// which is in the key of the second row.
fn step_of(batch: &WatchBatch) -> Option<(StepRow, Option<String>)> {
    let payload = &Some(batch).filter(|batch| is_step(batch))?.record().payload;
    let mut operations = BatchReader::new(payload).ok()?.operations().flatten();
    let step: StepRow = rows::decode(operations.next()?.value)?;
    let row = operations.next().map(|operation| operation.key);
    let id = row.and_then(|row| str::from_utf8(row).ok()?.split_once('/'));
    let txn = id.filter(|_| matches!(step.kind, COMMIT | FINISH));
    Some((step, txn.map(|(_, id)| id.to_owned())))
}

/// Turns a changefeed into pages. Blocks.
struct Reader {
    db: Db,
    watch: Watch,
    filter: Filter,
}

impl Reader {
    fn open(db: Db, from: Option<u64>, filter: Filter) -> Result<Self> {
        let mut watch = db.watch_without_copies(from.map(SeqNo))?;
        // Skip to the `Join` step. What the cluster wrote and deleted before it became a shard is not a change of the
        // store.
        let mut has_joined = from != Some(0);
        while !has_joined {
            let detail = "the first version of the shard is no longer retained";
            let batch = watch.step_record()?;
            let batch = batch.ok_or_else(|| Error::new(Code::VersionTooOld, detail))?;
            has_joined = step_of(&batch).is_some_and(|(step, _)| step.kind == JOIN);
        }
        Ok(Self { db, watch, filter })
    }

    fn read(&mut self) -> Result<ChangePage> {
        let mut page = ChangePage::default();
        let mut bytes = 0;
        for _ in 0..PAGE_BATCHES {
            let Some(batch) = self.watch.step_record()? else {
                page.is_caught_up = true;
                break;
            };
            if let Some(next) = self.add_batch(&batch, &mut page.items, &mut bytes)? {
                return Ok(ChangePage { next, ..page });
            }
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        page.next = self.watch.next_version().0;
        Ok(page)
    }

    /// Adds the items of a batch. Returns the first version that is left, if they do not all fit.
    fn add_batch(
        &self,
        batch: &WatchBatch,
        items: &mut Vec<Item>,
        bytes: &mut usize,
    ) -> Result<Option<u64>> {
        let (step, txn) = step_of(batch).unzip();
        let commit = batch.version().0;
        let mut events = batch.events();
        while let Some(event) = events.next() {
            let version = event.version.0;
            let tag = step.as_ref().map(|step| step.kind);
            let is_write = matches!(tag, None | Some(COMMIT | FINISH))
                || tag == Some(RELEASE) && planted::is(Bug::WatchReportsRelease);
            let found = match &step {
                Some(step) if event.namespace == rows::NAMESPACE => self.event_of_row(&event, step),
                _ if !self.filter.matches(&event) => None,
                _ if !is_write => (tag == Some(RELEASE)).then_some(Event::Release),
                _ => {
                    if let Some(Event::Change { change }) = items.last_mut().map(|it| &mut it.event)
                        && change.commit == commit
                    {
                        change.more = true;
                        if *bytes >= PAGE_BYTES {
                            return Ok(Some(version));
                        }
                    }
                    let batch = (batch, txn.clone().flatten());
                    Some(self.event_of_write(&event, events.is_typed(), batch, bytes)?)
                }
            };
            if let Some(event) = found {
                *bytes += ITEM_BYTES;
                items.push(Item { version, event });
            }
        }
        Ok(None)
    }

    fn event_of_row(&self, event: &WatchEvent<'_>, step: &StepRow) -> Option<Event> {
        let Change::Put { key, value, .. } = event.change else {
            return None;
        };
        if key == rows::CATALOG.as_bytes() {
            let number = rows::decode::<CatalogVersion>(value)?.number;
            return Some(Event::Catalog { number });
        }
        let piece: Piece = (key == rows::ACCEPTED.as_bytes()).then(|| rows::decode(value))??;
        // If the namespace was dropped since, its name is unknown. Assume that it was watched.
        let all = self.db.namespaces();
        let namespace = all.iter().find(|ns| ns.id() == piece.namespace);
        let is_watched = namespace.is_none_or(|ns| self.filter.has_namespace(ns.name()))
            && self.filter.span.overlaps(&piece.span);
        is_watched.then(|| Event::Accept {
            source: piece.peer,
            after: step.causes.get(&piece.peer).map_or(0, |version| version.0),
        })
    }

    fn event_of_write(
        &self,
        event: &WatchEvent<'_>,
        is_typed: bool,
        (batch, txn): (&WatchBatch, Option<String>),
        bytes: &mut usize,
    ) -> Result<Event> {
        let namespace = event.namespace.to_owned();
        let has_values = self.filter.has_values;
        let (key, operation) = match event.change {
            Change::DropNamespace => return Ok(Event::Drop { namespace }),
            Change::Delete { key } => (key, Operation::Delete),
            Change::DeleteRange { start, end } => {
                *bytes += end.len();
                (start, Operation::DeleteUpTo { end: end.to_vec() })
            }
            Change::Put {
                key,
                value,
                expires_at_ms,
            } => {
                let (value, kind) = if is_typed {
                    typed_value(&self.db, event, key, value, has_values)?
                } else if has_values {
                    (value.to_vec(), None)
                } else {
                    (Vec::new(), None)
                };
                *bytes += value.len();
                let kind = kind.map(str::to_owned);
                let put = Operation::Put {
                    value,
                    expires_at_ms,
                    kind,
                };
                (key, put)
            }
        };
        *bytes += key.len();
        let change = KeyChange {
            commit: batch.version().0,
            time_ms: Unsent(Some(batch.record().time_ms)),
            more: false,
            txn,
            namespace,
            key: key.to_vec(),
            operation,
        };
        Ok(Event::Change { change })
    }
}
