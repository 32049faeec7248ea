//! Point reads, writes and deletes.

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Durability;
use firn_engine::key::SeqNo;
use firn_engine::{Condition as EngineCondition, Db, Entry, Namespace};
use firn_replica::{Error as ReplicaError, ReadLevel};

use crate::access::Right;
use crate::error::{Error, Result};
use crate::expiry::Expiry;
use crate::limits;
use crate::redis::types::type_name;
use crate::service::{Consistency, Core, Service};
use crate::store::batch::{Batch, OPERATION_BYTES};
use crate::store::{Node, read_error};

/// Attempts of a lease read before it falls back to a linearizable read.
const MAX_LEASE_ATTEMPTS: usize = 2;

/// A precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The key has this version.
    Version(u64),
}

impl Condition {
    pub(crate) fn to_engine(self) -> EngineCondition {
        match self {
            Self::Absent => EngineCondition::Absent,
            Self::Exists => EngineCondition::Exists,
            Self::Version(version) => EngineCondition::VersionEquals(SeqNo(version)),
        }
    }
}

/// A write of one key.
#[derive(Clone, Debug)]
pub struct Write {
    /// The key.
    pub key: Bytes,
    /// The value; `None` deletes.
    pub value: Option<Bytes>,
    /// The expiry, if any.
    pub expiry: Option<Expiry>,
    /// The precondition, if any.
    pub condition: Option<Condition>,
    /// The requested durability.
    pub durability: Durability,
}

/// An acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// The key's new version, or the version of the delete.
    pub version: u64,
    /// The durability that the write received.
    pub durability: Durability,
}

impl Service {
    /// The entry of a key, if it exists.
    ///
    /// # Errors
    /// Permission denied, key too large, namespace not found, corruption, I/O; on a node of a cluster: no leader.
    pub async fn get(
        &self,
        namespace: &str,
        key: Bytes,
        consistency: Consistency,
    ) -> Result<Option<Entry>> {
        limits::key(self.limits(), &key)?;
        self.scope_of(namespace)?.need(Right::Read, &key)?;
        if let Some(node) = self.inner.store.node() {
            let work = move |core: &Core, db: &Db, ns: &Namespace| core.timed_get(db, ns, &key);
            return self
                .read_replicated(&**node, consistency, namespace, true, work)
                .await;
        }
        let namespace = self.inner.store.namespace(namespace)?;
        if self.reads_are_cheap() {
            return self.timed_get(&self.engine(), &namespace, &key);
        }
        let core = Core::clone(self);
        self.blocking(move || core.timed_get(&core.engine(), &namespace, &key))
            .await
    }

    /// Reads many keys from one snapshot, and returns their entries in request order.
    ///
    /// # Errors
    /// As [`Service::get`]; too many keys, or a reply larger than `limits.body_bytes`.
    pub async fn multi_get(
        &self,
        namespace: &str,
        keys: Vec<Vec<u8>>,
        consistency: Consistency,
    ) -> Result<Vec<(Vec<u8>, Option<Entry>)>> {
        let (code, max) = (Code::LimitExceeded, self.limits().mget_keys);
        limits::within(code, "limits.mget_keys", max, keys.len() as u64)?;
        let scope = self.scope_of(namespace)?;
        for (index, key) in keys.iter().enumerate() {
            let allowed =
                limits::key(self.limits(), key).and_then(|()| scope.need(Right::Read, key));
            allowed.map_err(|e| e.at(index))?;
        }
        if let Some(node) = self.inner.store.node() {
            let work = move |core: &Core, db: &Db, ns: &Namespace| {
                core.multi_get_now(db, ns, keys.clone())
            };
            return self
                .read_replicated(&**node, consistency, namespace, false, work)
                .await;
        }
        let (core, scoped) = (Core::clone(self), self.scoped_namespace(namespace)?);
        self.blocking(move || core.multi_get_now(&core.engine(), &scoped.namespace, keys))
            .await
    }

    /// Runs `work` after a read barrier, and retries if the lease expired in the meantime. `inline` marks a point read,
    /// which seldom waits for the disk.
    async fn read_replicated<T, F>(
        &self,
        node: &dyn Node,
        consistency: Consistency,
        namespace: &str,
        inline: bool,
        work: F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Fn(&Core, &Db, &Namespace) -> Result<T> + Clone + Send + 'static,
    {
        let mut level = consistency.level();
        for tries in 0.. {
            if tries == MAX_LEASE_ATTEMPTS {
                level = ReadLevel::Linearizable;
            }
            let point = node.read_barrier(level).await?;
            let namespace = point.db.namespace(namespace).map_err(read_error)?;
            // Check the read cost after the barrier. Many requests resume together, and if the first ones find the disk
            // slow, the others must move to the blocking pool.
            let value = if inline && self.reads_are_cheap() {
                work(self, &point.db, &namespace)
            } else {
                let (core, db, work) = (Core::clone(self), point.db.clone(), work.clone());
                self.blocking(move || work(&core, &db, &namespace)).await
            };
            let value = value.map_err(|error| match error.code {
                // A snapshot replaced the database during the read. The server is not shutting down.
                Code::ShuttingDown if !self.is_draining() => {
                    read_error(firn_engine::Error::Closed("replaced"))
                }
                _ => error,
            })?;
            match node.confirm_lease(&point).await {
                Ok(()) => return Ok(value),
                Err(ReplicaError::NotLeader { .. } | ReplicaError::NoQuorum)
                    if tries < MAX_LEASE_ATTEMPTS => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::new(Code::Internal, "the read did not complete"))
    }

    /// Writes or deletes a key. Deleting a key that does not exist succeeds.
    ///
    /// # Errors
    /// Permission denied, limit exceeded, condition failed, namespace not found, or a write failure such as overload, a
    /// full disk or a poisoned log.
    pub async fn write(&self, namespace: &str, write: Write) -> Result<Written> {
        limits::key(self.limits(), &write.key)?;
        limits::value(
            self.limits(),
            write.value.as_ref().map_or(0, Bytes::len) as u64,
        )?;
        let scoped = self.namespace_to_write(namespace).await?;
        scoped.need(Right::Write, &write.key)?;
        let bytes = write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
        let has_condition = write.condition.is_some();
        let durability = self.effective_durability(write.durability);
        let commit = self
            .commit(bytes, has_condition, durability, move || {
                let mut batch = Batch::with_capacity(bytes + OPERATION_BYTES);
                if let Some(condition) = write.condition {
                    batch.require(&scoped, &write.key, condition.to_engine())?;
                }
                match &write.value {
                    Some(value) => batch.put(&scoped, &write.key, value, write.expiry)?,
                    None => batch.delete(&scoped, &write.key)?,
                }
                Ok(batch)
            })
            .await
            // The request has a single operation, so the error needs no index.
            .map_err(|error| {
                let detail = match (error.code, error.version) {
                    (Code::ConditionFailed, Some(version)) => {
                        format!("the key has version {version}")
                    }
                    (Code::ConditionFailed, None) => "the key does not exist".into(),
                    _ => error.detail,
                };
                Error {
                    index: None,
                    detail,
                    ..error
                }
            })?;
        Ok(Written {
            version: commit.first.0,
            durability,
        })
    }
}

/// Rejects a collection: only the commands of its type can interpret its metadata.
fn need_string(entry: Option<&Entry>) -> Result<()> {
    match entry {
        Some(entry) if entry.value.is_typed() => {
            let detail = format!("the key holds a {}", type_name(&entry.value, true));
            Err(Error::new(Code::WrongType, detail))
        }
        _ => Ok(()),
    }
}

impl Core {
    fn timed_get(&self, db: &Db, namespace: &Namespace, key: &[u8]) -> Result<Option<Entry>> {
        let begin = self.clock().monotonic();
        let entry = db.get_entry(namespace, key)?;
        self.note_read(self.clock().monotonic().saturating_sub(begin));
        need_string(entry.as_ref())?;
        Ok(entry)
    }

    /// Reads the keys one by one, in order to stop as soon as the reply exceeds its limit.
    fn multi_get_now(
        &self,
        db: &Db,
        namespace: &Namespace,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<(Vec<u8>, Option<Entry>)>> {
        let snapshot = db.snapshot();
        let (max, mut bytes) = (self.limits().body_bytes, 0);
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let entry = snapshot.get_entry(namespace, &key)?;
            need_string(entry.as_ref()).map_err(|e| e.at(found.len()))?;
            bytes += entry.as_ref().map_or(0, |e| key.len() + e.value.len()) as u64;
            let within = limits::within(Code::LimitExceeded, "limits.body_bytes", max, bytes);
            within.map_err(|e| Error {
                detail: format!(
                    "{} bytes of reply so far; request fewer keys at a time",
                    e.detail
                ),
                ..e
            })?;
            found.push((key, entry));
        }
        Ok(found)
    }
}
