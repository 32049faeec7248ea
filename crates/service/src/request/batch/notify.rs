//! Keyspace notifications for plain batches. A job would merge the writes of a key, and needs more memory for large
//! values, so turning notifications on must not turn these batches into jobs.
//!
//! A put causes the events of `SET`, and a delete those of `DEL`. As in RESP, a range delete causes none.
//!
//! # Invariants
//!
//! 1. **Only the node that has the client publishes,** once, after the write is acknowledged and before the reply.
//!    Forwarding and two-phase commit therefore cannot repeat an event. If that node dies in between, or does not learn
//!    the outcome, the events are lost.
//! 2. **A client that disconnects does not cancel them.** The write runs in a task of its own.
//! 3. **`del` and `new` depend on whether the key existed.** The write is made conditional on what was read, and is
//!    repeated if that has changed. It never fails for this reason: the last attempt has no such conditions.
//! 4. **While notifications are off, none of this runs.**

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Durability;
use firn_kv::batch::{Action, Condition, KvBatch, Op};
use firn_kv::databases::{database_among, database_name};
use firn_redis::pubsub::event::{Event, notify};
use firn_replica::cancellation::run_detached;
use firn_replica::transport::BoxFuture;
use firn_store::backend::ScopedNamespace;
use firn_store::error::Result;

use crate::request::batch::plain::NewResult;
use crate::service::Service;

/// Attempts of a write whose keys other clients keep creating and deleting.
const MAX_ATTEMPTS: usize = 32;

/// Whether each key exists, by database.
type Existence = BTreeMap<usize, BTreeMap<Bytes, bool>>;

/// A batch, and the notifications that are enabled for it.
struct NotifyingBatch {
    request: Arc<KvBatch>,
    flags: u32,
    database_count: usize,
}

impl NotifyingBatch {
    /// The operations in numbered databases. Other namespaces have no notifications.
    fn ops_in_databases(&self) -> impl Iterator<Item = (usize, &Op)> {
        let database_of = |name: &str| database_among(name, self.database_count);
        let own = database_of(&self.request.namespace);
        self.request.ops.iter().filter_map(move |op| {
            let db = op.namespace.as_deref().map_or(own, database_of)?;
            Some((db, op))
        })
    }

    /// What the client's conditions say about the keys, if the batch succeeds.
    fn required_existence(&self) -> Existence {
        let mut existence = Existence::new();
        for (db, op) in self.ops_in_databases() {
            if let Some(condition) = op.condition {
                let keys = existence.entry(db).or_default();
                keys.insert(op.key.clone(), condition != Condition::Absent);
            }
        }
        existence
    }

    /// The keys whose events depend on whether they exist, and for which no condition says so.
    fn keys_to_read(&self) -> BTreeMap<usize, BTreeSet<Bytes>> {
        let required = self.required_existence();
        let mut keys: BTreeMap<usize, BTreeSet<Bytes>> = BTreeMap::new();
        for (db, op) in self.ops_in_databases() {
            let class = match op.action {
                Action::Put { .. } => notify::NEW,
                Action::Delete => notify::GENERIC,
                _ => continue,
            };
            let is_known = required
                .get(&db)
                .is_some_and(|keys| keys.contains_key(&op.key));
            if self.flags & class != 0 && !is_known {
                keys.entry(db).or_default().insert(op.key.clone());
            }
        }
        keys
    }

    /// The events of the batch, given the keys that were read before it.
    fn events(&self, read: Existence) -> Vec<Event> {
        let mut existence = self.required_existence();
        for (db, keys) in read {
            existence.entry(db).or_default().extend(keys);
        }
        let mut events = Vec::new();
        for (db, op) in self.ops_in_databases() {
            let keys = existence.entry(db).or_default();
            let mut add = |class: u32, name: &'static str| {
                if self.flags & class != 0 {
                    events.push(Event {
                        db,
                        class,
                        name: Cow::Borrowed(name),
                        key: op.key.to_vec(),
                    });
                }
            };
            match &op.action {
                Action::Put { expiry, .. } => {
                    if keys.insert(op.key.clone(), true) != Some(true) {
                        add(notify::NEW, "new");
                    }
                    add(notify::STRING, "set");
                    if expiry.is_some() {
                        add(notify::GENERIC, "expire");
                    }
                }
                Action::Delete => {
                    let has_existed = keys.remove(&op.key) == Some(true);
                    if has_existed {
                        add(notify::GENERIC, "del");
                    }
                }
                Action::DeleteRange { range } if !range.is_empty() => {
                    let (start, end) = range.bounds();
                    let bounds = (start.map(Bytes::from), end.map(Bytes::from));
                    keys.range_mut(bounds)
                        .for_each(|(_, exists)| *exists = false);
                }
                _ => {}
            }
        }
        events
    }
}

/// An operation that fails unless the key still exists, or is still absent.
fn check_of(namespace: &str, key: &Bytes, exists: bool) -> Op {
    let condition = if exists {
        Condition::Exists
    } else {
        Condition::Absent
    };
    Op {
        namespace: Some(namespace.to_owned()),
        key: key.clone(),
        action: Action::Check,
        condition: Some(condition),
    }
}

impl Service {
    /// Like [`Service::write_plain`], and publishes the batch's keyspace notifications.
    pub(super) fn write_and_notify(
        &self,
        request: Arc<KvBatch>,
        namespaces: Vec<ScopedNamespace>,
        result: Option<NewResult>,
        durability: Durability,
    ) -> BoxFuture<'_, Result<Vec<Option<u64>>>> {
        let batch = NotifyingBatch {
            request,
            flags: self.redis().notify_flags(),
            database_count: self.kv().database_count(),
        };
        let service = self.clone();
        let write = async move {
            let (versions, read) = service
                .write_observed(&batch, &namespaces, result, durability)
                .await?;
            let events = batch.events(read);
            service.inner.publisher.publish_events(&events).await;
            Ok(versions)
        };
        Box::pin(async move {
            run_detached(Box::pin(write))
                .await
                .ok_or_else(|| self.store().pool().lost_job())?
        })
    }

    /// Writes a batch. Also returns whether its [keys to read](NotifyingBatch::keys_to_read) existed just before.
    async fn write_observed(
        &self,
        batch: &NotifyingBatch,
        namespaces: &[ScopedNamespace],
        result: Option<NewResult>,
        durability: Durability,
    ) -> Result<(Vec<Option<u64>>, Existence)> {
        let keys = batch.keys_to_read();
        let op_count = batch.request.ops.len();
        let mut attempt = 1;
        loop {
            let read = self.read_existence(&keys).await?;
            let mut guarded = KvBatch::clone(&batch.request);
            let mut namespaces = namespaces.to_vec();
            if attempt < MAX_ATTEMPTS {
                for (db, keys) in &read {
                    let scoped = self
                        .store()
                        .scoped_namespace(self.caller(), &database_name(*db))?;
                    for (key, exists) in keys {
                        guarded.ops.push(check_of(scoped.name(), key, *exists));
                        namespaces.push(scoped.clone());
                    }
                }
            }
            let is_added = |index: u32| index as usize >= op_count;
            match self
                .write_plain(Arc::new(guarded), namespaces, result.clone(), durability)
                .await
            {
                Ok(mut versions) => {
                    versions.truncate(op_count);
                    return Ok((versions, read));
                }
                Err(error)
                    if error.code == Code::ConditionFailed && error.index.is_some_and(is_added) =>
                {
                    attempt += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn read_existence(&self, keys: &BTreeMap<usize, BTreeSet<Bytes>>) -> Result<Existence> {
        let mut existence = Existence::new();
        for (db, keys) in keys {
            let keys: Vec<Bytes> = keys.iter().cloned().collect();
            let found = self.keys_exist(&database_name(*db), &keys).await?;
            existence.insert(*db, keys.into_iter().zip(found).collect());
        }
        Ok(existence)
    }
}
