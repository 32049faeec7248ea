//! Keyspace notifications for the writes of HTTP, gRPC and the dialects.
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

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Durability;
use firn_redis::pubsub::event::{Event, notify};
use firn_redis::syntax::databases::{database_among, database_name};
use firn_replica::tasks;
use firn_replica::transport::BoxFuture;
use firn_store::access::Right;
use firn_store::error::{Error, Result};
use firn_store::limits;

use crate::request::batch::{Action, BatchWritten, Op};
use crate::request::kv::{Condition, Write, Written};
use crate::service::Service;

/// Attempts of a write whose keys other clients keep creating and deleting.
const MAX_ATTEMPTS: usize = 32;

/// Whether each key exists, by database.
type Existence = BTreeMap<usize, BTreeMap<Bytes, bool>>;

/// A batch, and the notifications that are enabled for it.
struct NotifyingBatch {
    namespace: String,
    ops: Vec<Op>,
    flags: u32,
    database_count: usize,
}

impl NotifyingBatch {
    /// The operations in numbered databases. Other namespaces have no notifications.
    fn ops_in_databases(&self) -> impl Iterator<Item = (usize, &Op)> {
        let database_of = |name: &str| database_among(name, self.database_count);
        let own = database_of(&self.namespace);
        self.ops.iter().filter_map(move |op| {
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
                Action::DeleteRange(_) | Action::Check => continue,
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
                    if keys.remove(&op.key) == Some(true) {
                        add(notify::GENERIC, "del");
                    }
                }
                Action::DeleteRange(range) if !range.is_empty() => {
                    let (start, end) = range.bounds();
                    let bounds = (start.map(Bytes::from), end.map(Bytes::from));
                    keys.range_mut(bounds)
                        .for_each(|(_, exists)| *exists = false);
                }
                Action::DeleteRange(_) | Action::Check => {}
            }
        }
        events
    }
}

/// Operations that fail unless the keys still exist, or are still absent.
fn checks_of(existence: &Existence) -> Vec<Op> {
    let mut checks = Vec::new();
    for (db, keys) in existence {
        for (key, exists) in keys {
            let condition = if *exists {
                Condition::Exists
            } else {
                Condition::Absent
            };
            checks.push(Op {
                namespace: Some(database_name(*db)),
                key: key.clone(),
                action: Action::Check,
                condition: Some(condition),
            });
        }
    }
    checks
}

impl Service {
    /// Writes or deletes a key, and publishes its keyspace notifications.
    pub(super) fn write_and_notify<'a>(
        &'a self,
        namespace: &'a str,
        write: Write,
    ) -> BoxFuture<'a, Result<Written>> {
        Box::pin(async move {
            let expiry = write.expiry;
            let op = Op {
                namespace: None,
                key: write.key,
                action: write
                    .value
                    .map_or(Action::Delete, |value| Action::Put { value, expiry }),
                condition: write.condition,
            };
            let written = self.apply_and_notify(namespace, vec![op], write.durability);
            // The request has a single operation, so the error needs no index.
            let written = written.await.map_err(|error| Error {
                index: None,
                ..error
            })?;
            Ok(Written {
                version: written.versions[0].unwrap_or_default(),
                durability: written.durability,
            })
        })
    }

    /// Applies a batch, and publishes its keyspace notifications.
    pub(super) async fn apply_and_notify(
        &self,
        namespace: &str,
        ops: Vec<Op>,
        durability: Durability,
    ) -> Result<BatchWritten> {
        let batch = NotifyingBatch {
            namespace: namespace.to_owned(),
            ops,
            flags: self.redis().notify_flags(),
            database_count: self.redis().database_count(),
        };
        let service = self.clone();
        let task = tasks::spawn(async move {
            let (written, read) = service.apply_observed(&batch, durability).await?;
            let events = batch.events(read);
            service.inner.publisher.publish_events(&events).await;
            Ok(written)
        });
        task.await.map_err(|_| self.store().pool().lost_job())?
    }

    /// Applies a batch. Also returns whether its [keys to read](NotifyingBatch::keys_to_read) existed just before.
    async fn apply_observed(
        &self,
        batch: &NotifyingBatch,
        durability: Durability,
    ) -> Result<(BatchWritten, Existence)> {
        let keys = batch.keys_to_read();
        let mut attempt = 1;
        loop {
            let read = self.read_existence(&keys).await?;
            let mut ops = batch.ops.clone();
            if attempt < MAX_ATTEMPTS {
                ops.extend(checks_of(&read));
            }
            let is_added = |index: u32| index as usize >= batch.ops.len();
            match self.apply(&batch.namespace, ops, durability).await {
                Ok(mut written) => {
                    written.versions.truncate(batch.ops.len());
                    return Ok((written, read));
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

    /// Reads whether keys exist. Leaves out those that the caller cannot write, for which the write has the error.
    async fn read_existence(&self, keys: &BTreeMap<usize, BTreeSet<Bytes>>) -> Result<Existence> {
        let mut existence = Existence::new();
        for (db, keys) in keys {
            let name = database_name(*db);
            let scoped = match self.store().namespace_to_write(self.caller(), &name).await {
                Ok(scoped) => scoped,
                Err(error) if error.is_server_error() => return Err(error),
                Err(_) => continue,
            };
            let may_write = |key: &&Bytes| {
                limits::key(self.store().limits(), key).is_ok()
                    && scoped.need(Right::Write, key).is_ok()
            };
            let keys: Vec<Bytes> = keys.iter().filter(may_write).cloned().collect();
            let found = self.keys_exist(&name, &keys).await?;
            existence.insert(*db, keys.into_iter().zip(found).collect());
        }
        Ok(existence)
    }
}
