//! Point reads, writes and deletes.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use firn_common::BoxFuture;
use firn_engine::key::SeqNo;
use firn_engine::{Db, Durability, Entry, Namespace};
pub use firn_kv::batch::Condition;
use firn_kv::batch::{Action, KvBatch, Op};
use firn_kv::chunk::KeyValue;
use firn_kv::view::collections::{require_content, wrong_type};
pub use firn_kv::view::content::Content;
use firn_kv::view::content::{content_of, get_content};
use firn_store::access::Right;
use firn_store::backend::Consistency;
use firn_store::backend::cold::{Depth, read_overlapped};
use firn_store::cost;
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::idempotency::IdempotencyKey;
use firn_store::limits::{self, check_reply_bytes};
use firn_store::line::Class;
use firn_store::pool::{spend, try_inline};
use firn_store::store::overdue::{FirstDeadline, MAX_EXPIRY_WAIT};

use crate::service::{Core, Service};

/// How a put stores its value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ValueType {
    /// As it is.
    #[default]
    String,
    /// As a JSON document.
    Document,
    /// As a document if it replaces one, and otherwise as a string.
    Unchanged,
}

impl ValueType {
    /// Parses the name that a request gives.
    ///
    /// # Errors
    /// It is not a type that a put can write.
    pub fn parse(name: &str) -> Result<Self> {
        match name {
            "json" | DOCUMENT_TYPE => Ok(Self::Document),
            "string" => Ok(Self::String),
            _ => Err(Error::invalid(format!(
                "type: {name:?} is not a type that a put can write: use string or json"
            ))),
        }
    }

    /// The action that writes a value of this type.
    pub fn put(self, value: Bytes, expiry: Option<Expiry>) -> Action {
        if self == Self::String {
            return Action::Put { value, expiry };
        }
        Action::PutDocument {
            value,
            expiry,
            only_over_document: self == Self::Unchanged,
        }
    }
}

/// The optional parameters of a write of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// How a put stores its value.
    pub value_type: ValueType,
    /// Makes the write safe to repeat.
    pub idempotency_key: Option<IdempotencyKey>,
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
            .confirm_reader(self.caller(), consistency)
            .await?;
        self.store()
            .scope_of(self.caller(), namespace)?
            .need(Right::Read, &key)?;
        if !self.store().is_sharded() {
            let key = key.clone();
            let work = move |core: &Core, db: &Db, ns: &Namespace, first: &FirstDeadline| {
                let found = read_content(db, ns, &key, first)?;
                Ok(found.map(|found| found.shown_by(core.store())))
            };
            let read = self.read_consistently(namespace, consistency, 1, work);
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
    ) -> Result<Vec<(Vec<u8>, Option<Content>)>> {
        self.store()
            .confirm_reader(self.caller(), consistency)
            .await?;
        self.check_multi_get(namespace, &keys)?;
        let keys = Arc::new(keys);
        let entries = 'read: {
            if !self.store().is_sharded() {
                let read = Arc::clone(&keys);
                let work = move |core: &Core, db: &Db, ns: &Namespace, first: &FirstDeadline| {
                    spend(read.len() * cost::LOOKUP)?;
                    read_overlapped(db, ns, &read, Depth::Value, || {
                        core.multi_get_now(db, ns, &read, first)
                    })
                };
                let read = self.read_consistently(namespace, consistency, keys.len(), work);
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
                let entry = found.map(fetched_content).transpose();
                entry.map_err(|error| error.at(index))
            });
            entries.collect::<Result<_>>()?
        };
        Ok(Arc::unwrap_or_clone(keys)
            .into_iter()
            .zip(entries)
            .collect())
    }

    /// Like [`Service::multi_get`], from the snapshot that [`Service::create_snapshot`] has named `id`.
    ///
    /// # Errors
    /// As [`Service::multi_get`]; `snapshot_expired`.
    pub fn multi_get_at<'a>(
        &'a self,
        namespace: &'a str,
        keys: &'a [Vec<u8>],
        id: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Option<Content>>>> {
        Box::pin(async move {
            self.check_multi_get(namespace, keys)?;
            let snapshot = self
                .inner
                .range_reader
                .snapshots
                .named(self.caller().name(), id)?;
            let mut entries = Vec::with_capacity(keys.len());
            let mut bytes = 0;
            for (index, key) in keys.iter().enumerate() {
                let found = snapshot.get(namespace, key).await?;
                bytes += found.as_ref().map_or(0, |it| key.len() + it.value.len()) as u64;
                // One value may exceed the limit of a body, as in a get.
                if keys.len() > 1 {
                    check_reply_bytes(self.store().limits(), bytes)?;
                }
                let content = found.map(fetched_content).transpose();
                entries.push(content.map_err(|error| error.at(index))?);
            }
            Ok(entries)
        })
    }

    fn check_multi_get(&self, namespace: &str, keys: &[Vec<u8>]) -> Result<()> {
        let code = Code::LimitExceeded;
        let max = self.store().limits().mget_keys;
        limits::within(code, "limits.mget_keys", max, keys.len() as u64)?;
        let scope = self.store().scope_of(self.caller(), namespace)?;
        for (index, key) in keys.iter().enumerate() {
            let allowed =
                limits::key(self.store().limits(), key).and_then(|()| scope.need(Right::Read, key));
            allowed.map_err(|e| e.at(index))?;
        }
        Ok(())
    }

    /// Runs `work` on a state that satisfies `consistency`. `work` records the expiry times of the keys that it finds.
    /// If one has passed but the key is still visible, this waits until the key has expired, and runs `work` again.
    async fn read_consistently<T, F>(
        &self,
        namespace: &str,
        consistency: Consistency,
        key_count: usize,
        work: F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Fn(&Core, &Db, &Namespace, &FirstDeadline) -> Result<T> + Clone + Send + Sync + 'static,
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
            let (value, deadline_ms) = match try_inline(|| work(self, &point.db, &point.namespace))
            {
                Ok(read) => read,
                Err(obstacle) => {
                    let core = Core::clone(self);
                    let db = Db::clone(&point.db);
                    let namespace = point.namespace.clone();
                    let work = work.clone();
                    let read = Arc::new(move || Ok(work(&core, &db, &namespace)));
                    let class = Class::sized("keys", key_count as u64);
                    self.store()
                        .pool()
                        .continue_read(class, obstacle, read)
                        .await?
                }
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
        self.write_with(namespace, write, WriteOptions::default())
            .await
    }

    /// Like [`Service::write`], with options.
    ///
    /// # Errors
    /// As [`Service::write`]; a document is not valid JSON; a cluster has not been upgraded.
    pub async fn write_with(
        &self,
        namespace: &str,
        write: Write,
        options: WriteOptions,
    ) -> Result<Written> {
        let action = match write.value {
            Some(value) => options.value_type.put(value, write.expiry),
            None => Action::Delete,
        };
        let op = Op {
            namespace: None,
            key: write.key,
            action,
            condition: write.condition,
        };
        let batch = KvBatch::new(namespace, [op]);
        let applied = self
            .apply(batch, write.durability, options.idempotency_key)
            .await;
        let done = applied.map_err(Error::without_index)?;
        Ok(Written {
            version: done.versions[0].unwrap_or_default(),
            durability: done.durability,
        })
    }
}

/// Like [`require_content`], for a key that was read over shards.
fn fetched_content(found: KeyValue) -> Result<Content> {
    match found.kind {
        Some(kind) if kind != DOCUMENT_TYPE => Err(wrong_type(&kind)),
        kind => Ok(Content {
            entry: Entry {
                value: found.value.into(),
                version: SeqNo(found.version),
                expires_at_ms: found.expires_at_ms,
            },
            is_document: kind.is_some(),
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
    ) -> Result<Vec<Option<Content>>> {
        let snapshot = db.snapshot();
        let mut bytes = 0;
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let content = get_content(db, &snapshot, namespace, key)?;
            first.record(content.as_ref().and_then(|found| found.entry.expires_at_ms));
            require_content(content.as_ref()).map_err(|e| e.at(found.len()))?;
            let entry_bytes = content
                .as_ref()
                .map_or(0, |it| key.len() + it.entry.value.len());
            spend(cost::ENTRY + cost::bytes(entry_bytes))?;
            bytes += entry_bytes as u64;
            check_reply_bytes(self.store().limits(), bytes)?;
            found.push(content.map(|content| content.shown_by(self.store())));
        }
        Ok(found)
    }
}
