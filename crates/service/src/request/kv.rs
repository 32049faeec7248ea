//! Point reads, writes and deletes.

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use firn_common::BoxFuture;
use firn_engine::{Durability, Entry};
pub use firn_kv::batch::Condition;
use firn_kv::batch::{Action, KvBatch, Op};
use firn_kv::view::collections::require_contents;
pub use firn_kv::view::content::Content;
use firn_store::access::Right;
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::idempotency::IdempotencyKey;
use firn_store::limits;

use crate::request::batch::Wait;
use crate::service::Service;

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
    /// Makes a put wait until its key is absent.
    pub wait: Option<Wait>,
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
    /// See [`BatchWritten::waited_ms`](crate::request::batch::BatchWritten::waited_ms).
    pub waited_ms: Option<u64>,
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
        let scanner = &self.shards().scanner;
        if !self.store().is_sharded() {
            let keys = std::slice::from_ref(&key);
            let entries = scanner.read_unsharded(namespace, keys, consistency).await;
            if !self.store().is_sharded() {
                return Ok(entries.map_err(Error::without_index)?.pop().flatten());
            }
        } else if scanner.owns_key(namespace, &key) {
            match scanner.get_owned(namespace, &key, consistency).await {
                Err(error) if error.code == Code::WrongShard => {}
                entry => return entry,
            }
        }
        scanner.get_from_owner(namespace, key, consistency).await
    }

    /// Reads many keys from one snapshot, and returns their entries in request order.
    ///
    /// # Errors
    /// As [`Service::get`]; too many keys, or a reply larger than `limits.body_bytes`.
    pub async fn multi_get(
        &self,
        namespace: &str,
        keys: &[Bytes],
        consistency: Consistency,
    ) -> Result<Vec<Option<Content>>> {
        self.store()
            .confirm_reader(self.caller(), consistency)
            .await?;
        self.check_multi_get(namespace, keys)?;
        let scanner = &self.shards().scanner;
        if !self.store().is_sharded() {
            let entries = scanner.read_unsharded(namespace, keys, consistency).await;
            if !self.store().is_sharded() {
                return entries.map(Vec::from);
            }
        }
        let found = scanner.read_keys_over_shards(namespace, keys.to_vec(), consistency);
        require_contents(found.await?)
    }

    /// Like [`Service::multi_get`], from the snapshot that [`Service::create_snapshot`] has named `id`.
    ///
    /// # Errors
    /// As [`Service::multi_get`]; `snapshot_expired`.
    pub fn multi_get_at<'a>(
        &'a self,
        namespace: &'a str,
        keys: &'a [Bytes],
        id: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Option<Content>>>> {
        Box::pin(async move {
            self.check_multi_get(namespace, keys)?;
            let snapshot = self
                .inner
                .range_reader
                .snapshots
                .named(self.caller().name(), id)?;
            snapshot.get_all(namespace, keys).await
        })
    }

    fn check_multi_get(&self, namespace: &str, keys: &[Bytes]) -> Result<()> {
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
        let key = options.idempotency_key;
        let applied = match options.wait {
            None => {
                self.apply(KvBatch::new(namespace, [op]), write.durability, key)
                    .await
            }
            Some(wait) => {
                self.apply_when_free(namespace, vec![op], write.durability, key, wait)
                    .await
            }
        };
        let done = applied.map_err(Error::without_index)?;
        Ok(Written {
            version: done.versions[0].unwrap_or_default(),
            durability: done.durability,
            waited_ms: done.waited_ms,
        })
    }
}
