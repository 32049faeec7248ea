//! Point reads, writes and deletes.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use firn_engine::key::SeqNo;
use firn_engine::{Condition as EngineCondition, Db, Durability, Entry, Namespace};
use firn_redis::kv_view::collections::{require_content, wrong_type};
use firn_redis::kv_view::content::{Content, content_of, get_content};
use firn_redis::wire::chunk::KeyValue;
use firn_store::access::Right;
use firn_store::backend::Consistency;
use firn_store::backend::batch::{Batch, OPERATION_BYTES};
use firn_store::backend::cold::{Depth, read_overlapped, try_read};
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::limits;
use firn_store::limits::check_reply_bytes;
use firn_store::store::overdue::{FirstDeadline, MAX_EXPIRY_WAIT};

use crate::service::{Core, Service};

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
    /// The entry of a key, if it exists. The value of a JSON document is its text.
    ///
    /// # Errors
    /// Permission denied, key too large, namespace not found, corruption, I/O; on a node of a cluster: no leader.
    pub async fn get(
        &self,
        namespace: &str,
        key: Bytes,
        consistency: Consistency,
    ) -> Result<Option<Entry>> {
        let found = self.get_content(namespace, key, consistency).await?;
        Ok(found.map(|found| found.entry))
    }

    /// Like [`Service::get`], and tells whether the value is a JSON document.
    ///
    /// # Errors
    /// As [`Service::get`].
    pub async fn get_content(
        &self,
        namespace: &str,
        key: Bytes,
        consistency: Consistency,
    ) -> Result<Option<Content>> {
        limits::key(self.store().limits(), &key)?;
        self.store()
            .scope_of(self.caller(), namespace)?
            .need(Right::Read, &key)?;
        if !self.store().is_sharded() {
            let key = key.clone();
            let work = move |_: &Core, db: &Db, ns: &Namespace, first: &FirstDeadline| {
                read_content(db, ns, &key, first)
            };
            let read = self.read_consistently(namespace, consistency, true, work);
            let entry = read.await;
            if !self.store().is_sharded() {
                return entry;
            }
        } else if self.shards().scanner.owns_key(namespace, &key) {
            match self
                .shards()
                .scanner
                .get_owned(namespace, &key, consistency)
                .await
            {
                Err(error) if error.code == Code::WrongShard => {}
                entry => return entry,
            }
        }
        self.shards()
            .scanner
            .get_from_owner(namespace, key, consistency)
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
        let code = Code::LimitExceeded;
        let max = self.store().limits().mget_keys;
        limits::within(code, "limits.mget_keys", max, keys.len() as u64)?;
        let scope = self.store().scope_of(self.caller(), namespace)?;
        for (index, key) in keys.iter().enumerate() {
            let allowed =
                limits::key(self.store().limits(), key).and_then(|()| scope.need(Right::Read, key));
            allowed.map_err(|e| e.at(index))?;
        }
        let keys = Arc::new(keys);
        let entries = 'read: {
            if !self.store().is_sharded() {
                let read = Arc::clone(&keys);
                let work = move |core: &Core, db: &Db, ns: &Namespace, first: &FirstDeadline| {
                    read_overlapped(db, ns, &read, Depth::Value, || {
                        core.multi_get_now(db, ns, &read, first)
                    })
                };
                let read = self.read_consistently(namespace, consistency, false, work);
                let entries = read.await;
                if !self.store().is_sharded() {
                    break 'read entries?;
                }
            }
            let keys = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
            let found = self
                .shards()
                .scanner
                .read_keys_over_shards(namespace, keys, consistency)
                .await?;
            let entries = found.into_iter().enumerate().map(|(index, found)| {
                let entry = found.map(string_entry).transpose();
                entry.map_err(|error| error.at(index))
            });
            entries.collect::<Result<_>>()?
        };
        Ok(Arc::unwrap_or_clone(keys)
            .into_iter()
            .zip(entries)
            .collect())
    }

    /// Whether each key exists, with a value of any type. Checks no permission.
    pub(super) async fn keys_exist(&self, namespace: &str, keys: &[Bytes]) -> Result<Vec<bool>> {
        let consistency = Consistency::Linearizable;
        if !self.store().is_sharded() {
            let is_point_read = keys.len() == 1;
            let keys: Arc<[Bytes]> = keys.into();
            let work = move |_: &Core, db: &Db, ns: &Namespace, first: &FirstDeadline| {
                let exists = |key: &Bytes| {
                    let found = db.get_entry(ns, key)?;
                    first.record(found.as_ref().and_then(|entry| entry.expires_at_ms));
                    Ok(found.is_some())
                };
                keys.iter().map(exists).collect()
            };
            let read = self.read_consistently(namespace, consistency, is_point_read, work);
            let found = read.await;
            if !self.store().is_sharded() {
                return found;
            }
        }
        let scanner = &self.shards().scanner;
        let read = scanner.read_metadata_over_shards(namespace, keys.to_vec(), consistency);
        Ok(Box::pin(read).await?.iter().map(Option::is_some).collect())
    }

    /// Runs `work` on a state that satisfies `consistency`. `inline` marks a point read, which is first tried on this
    /// thread. `work` records the deadlines of the keys that it finds, and runs again if one is overdue.
    async fn read_consistently<T, F>(
        &self,
        namespace: &str,
        consistency: Consistency,
        inline: bool,
        work: F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Fn(&Core, &Db, &Namespace, &FirstDeadline) -> Result<T> + Clone + Send + 'static,
    {
        let store = &self.store().backend;
        let mut attempt = 0;
        let mut has_waited = false;
        let work = move |core: &Core, db: &Db, ns: &Namespace| {
            let first = FirstDeadline::default();
            let value = work(core, db, ns, &first);
            (value, first.get())
        };
        loop {
            let point = store.begin_read(namespace, consistency, attempt).await?;
            let tried = if inline {
                try_read(|| work(self, &point.db, &point.namespace))
            } else {
                None
            };
            let (value, deadline_ms) = if let Some(read) = tried {
                read
            } else {
                let core = Core::clone(self);
                let db = Db::clone(&point.db);
                let namespace = point.namespace.clone();
                let work = work.clone();
                self.store()
                    .blocking(move || Ok(work(&core, &db, &namespace)))
                    .await?
            };
            if !has_waited && let Some(time) = self.store().overdue_at(deadline_ms, consistency) {
                drop(point);
                self.store().wait_for_expiry(time, MAX_EXPIRY_WAIT).await?;
                has_waited = true;
                continue;
            }
            let value = value.map_err(|error| self.store().explain_closed(error))?;
            if store.confirm_read(&point).await? {
                return Ok(value);
            }
            attempt += 1;
        }
    }

    /// Writes or deletes a key. Deleting a key that does not exist succeeds.
    ///
    /// # Errors
    /// Permission denied, limit exceeded, condition failed, namespace not found, or a write failure such as overload, a
    /// full disk or a poisoned log.
    pub async fn write(&self, namespace: &str, write: Write) -> Result<Written> {
        limits::key(self.store().limits(), &write.key)?;
        limits::value(
            self.store().limits(),
            write.value.as_ref().map_or(0, Bytes::len) as u64,
        )?;
        let scoped = self
            .store()
            .namespace_to_write(self.caller(), namespace)
            .await?;
        scoped.need(Right::Write, &write.key)?;
        if write.value.is_some() {
            self.redis().require_room()?;
        }
        if self.redis().notify_flags() != 0 {
            return self.write_and_notify(namespace, write).await;
        }
        let bytes = write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
        let has_condition = write.condition.is_some();
        let durability = self.store().effective_durability(write.durability);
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
            // One key is in one shard, so its version is known.
            version: commit.of(0).unwrap_or_default(),
            durability,
        })
    }
}

/// Like [`require_content`], for a key that was read over shards.
fn string_entry(found: KeyValue) -> Result<Entry> {
    match found.kind {
        Some(kind) if kind != DOCUMENT_TYPE => Err(wrong_type(&kind)),
        _ => Ok(Entry {
            value: found.value.into(),
            version: SeqNo(found.version),
            expires_at_ms: found.expires_at_ms,
        }),
    }
}

fn read_content(
    db: &Db,
    namespace: &Namespace,
    key: &[u8],
    first: &FirstDeadline,
) -> Result<Option<Content>> {
    let Some(entry) = db.get_entry(namespace, key)? else {
        return Ok(None);
    };
    let found = match content_of(entry) {
        None => get_content(db, &db.snapshot(), namespace, key)?,
        found => found,
    };
    first.record(found.as_ref().and_then(|found| found.entry.expires_at_ms));
    require_content(found.as_ref())?;
    Ok(found)
}

impl Core {
    /// Reads the keys one by one, in order to stop as soon as the reply exceeds its limit.
    fn multi_get_now(
        &self,
        db: &Db,
        namespace: &Namespace,
        keys: &[Vec<u8>],
        first: &FirstDeadline,
    ) -> Result<Vec<Option<Entry>>> {
        let snapshot = db.snapshot();
        let mut bytes = 0;
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let content = get_content(db, &snapshot, namespace, key)?;
            first.record(content.as_ref().and_then(|found| found.entry.expires_at_ms));
            require_content(content.as_ref()).map_err(|e| e.at(found.len()))?;
            let entry = content.map(|content| content.entry);
            bytes += entry.as_ref().map_or(0, |e| key.len() + e.value.len()) as u64;
            check_reply_bytes(self.store().limits(), bytes)?;
            found.push(entry);
        }
        Ok(found)
    }
}
