//! Multi-gets over shards.
//!
//! The keys of one shard take one call. Over several shards, a multi-get first tries two rounds that hold no writer:
//! it reads all keys, and then reads their versions again. The versions of a key only grow. So if no round meets an
//! intent and the versions agree, the values were all current between the rounds. A missing key has no version, so its
//! shard must not have been written at all. If that fails, the multi-get reads a cut.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::http::DOCUMENT_TYPE;
use firn_common::tasks::try_join_all;
use firn_common::{BoxFuture, Span, wire_enum, wire_struct};
use firn_engine::SeqNo;
use firn_kv::chunk::KeyValue;
use firn_kv::storage::type_name;
use firn_kv::view::content::{Content, get_content, has_content};
use firn_replica::shard::{Blocker, ShardId, TxnId};
use firn_store::backend::Consistency;
use firn_store::backend::cold::{Depth, read_overlapped};
use firn_store::cost;
use firn_store::error::{Error, Result};
use firn_store::limits::check_reply_bytes;
use firn_store::line::Class;
use firn_store::pool::spend;

use crate::routing::owners::Retry;
use crate::rpc::message::{Serve, call, kind};
use crate::scan::Scanner;
use crate::scan::overdue::Deadlines;
use crate::scan::overlay::{Overlay, WrittenValues};
use crate::scan::pins::Pin;

/// The state from which keys are read.
#[derive(Clone, Debug)]
enum Source {
    /// The shard's current state, unless an intent locks a key.
    Current { consistency: Consistency },
    /// A pin, with the intents of these transactions.
    Pinned { pin: u64, committed: Vec<TxnId> },
}
wire_enum!(Source { 0 => Current { consistency }, 1 => Pinned { pin, committed } });

call! {
    /// Reads keys that the receiver's shard owns.
    pub(crate) struct KeysCall {
        namespace: String,
        keys: Vec<Bytes>,
        source: Source,
        /// Whether the bytes of strings are wanted.
        has_values: bool,
    }
    kind: kind::KEYS,
    // `None` if the read meets an intent.
    reply: Option<Found>,
    is_repeatable: true,
    is_served_while_stopping: |call| matches!(call.source, Source::Pinned { .. }),
}

/// One shard's entries, in the order of the call's keys.
#[derive(Debug)]
pub(crate) struct Found {
    entries: Vec<Option<KeyValue>>,
    /// The shard's last version.
    version: SeqNo,
}
wire_struct!(Found { entries, version });

impl Found {
    /// Whether no key can have changed between this read and a later one.
    fn still_holds(&self, later: &Self) -> bool {
        let mut pairs = self.entries.iter().zip(&later.entries);
        pairs.all(|pair| match pair {
            (Some(before), Some(after)) => before.version == after.version,
            (None, None) => self.version == later.version,
            _ => false,
        })
    }
}

impl Serve for KeysCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let call = Arc::new(self);
        let level = match call.source {
            Source::Current { consistency } => consistency,
            Source::Pinned { pin, .. } => {
                let pin = scanner.with_pin(pin, |slot| Arc::clone(&slot.pin))?;
                return scanner.read_pinned_keys(pin, call).await;
            }
        };
        let read = |_, _| async {
            let pin = Arc::new(scanner.pin(std::slice::from_ref(&call.namespace), level)?);
            scanner.read_pinned_keys(pin, Arc::clone(&call)).await
        };
        let backend = &scanner.store.backend;
        backend
            .read_consistently(&call.namespace, level, read)
            .await
    }
}

/// A multi-get whose keys are grouped by their owners.
struct Groups<'a> {
    namespace: &'a str,
    keys: &'a [Bytes],
    /// The indexes of each shard's keys.
    indexes: BTreeMap<ShardId, Vec<usize>>,
}

impl<'a> Groups<'a> {
    fn new(
        namespace: &'a str,
        keys: &'a [Bytes],
        owner_of: impl Fn(&[u8]) -> Result<ShardId>,
    ) -> Result<Self> {
        let mut indexes = BTreeMap::<_, Vec<_>>::new();
        for (index, key) in keys.iter().enumerate() {
            indexes.entry(owner_of(key)?).or_default().push(index);
        }
        Ok(Self {
            namespace,
            keys,
            indexes,
        })
    }

    fn call(&self, indexes: &[usize], source: Source, has_values: bool) -> KeysCall {
        KeysCall {
            namespace: self.namespace.to_owned(),
            keys: indexes.iter().map(|&at| self.keys[at].clone()).collect(),
            source,
            has_values,
        }
    }

    /// Reads from the current state of each shard. Returns `None` if a read meets an intent.
    async fn read_current(
        &self,
        scanner: &Scanner,
        consistency: Consistency,
        has_values: bool,
    ) -> Result<Option<Vec<Found>>> {
        let mut calls = Vec::with_capacity(self.indexes.len());
        for (&shard, indexes) in &self.indexes {
            let call = self.call(indexes, Source::Current { consistency }, has_values);
            calls.push(async move { scanner.rpc.call_shard(shard, &call).await });
        }
        Ok(try_join_all(calls).await?.into_iter().collect())
    }

    /// Puts the entries of all shards into the order of the request.
    fn merge(&self, scanner: &Scanner, found: Vec<Found>) -> Result<Vec<Option<KeyValue>>> {
        let mut merged = vec![None; self.keys.len()];
        let mut bytes = 0;
        for (indexes, found) in self.indexes.values().zip(found) {
            for (&at, entry) in indexes.iter().zip(found.entries) {
                bytes += reply_bytes(&self.keys[at], entry.as_ref());
                merged[at] = entry;
            }
        }
        check_reply_bytes(scanner.store.limits(), bytes).map(|()| merged)
    }
}

fn reply_bytes(key: &[u8], entry: Option<&KeyValue>) -> u64 {
    entry.map_or(0, |entry| (key.len() + entry.value.len()) as u64)
}

impl Scanner {
    /// Reads keys of a sharded store at one instant, and returns their entries in the same order. It checks no
    /// permissions.
    ///
    /// # Errors
    /// Namespace not found, a shard is unavailable, or the keys and values exceed `limits.body_bytes`.
    pub fn read_keys_over_shards<'a>(
        self: &'a Arc<Self>,
        namespace: &'a str,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> BoxFuture<'a, Result<Vec<Option<KeyValue>>>> {
        Box::pin(async move { self.read_keys(namespace, keys, (consistency, true)).await })
    }

    /// Like [`Scanner::read_keys_over_shards`], but may leave out the bytes of strings, and may report a string as
    /// typed.
    pub fn read_metadata_over_shards<'a>(
        self: &'a Arc<Self>,
        namespace: &'a str,
        keys: Vec<Bytes>,
        consistency: Consistency,
    ) -> BoxFuture<'a, Result<Vec<Option<KeyValue>>>> {
        Box::pin(async move { self.read_keys(namespace, keys, (consistency, false)).await })
    }

    async fn read_keys(
        self: &Arc<Self>,
        namespace: &str,
        keys: Vec<Bytes>,
        options: (Consistency, bool),
    ) -> Result<Vec<Option<KeyValue>>> {
        self.store
            .catch_up_with_namespace(namespace, options.0)
            .await?;
        let mut retry = Retry::new(&self.router);
        loop {
            match Box::pin(self.try_keys(namespace, &keys, options, retry.deadline)).await {
                Ok(entries) => return Ok(entries),
                Err(error) => retry.restart(self, error).await?,
            }
        }
    }

    async fn try_keys(
        self: &Arc<Self>,
        name: &str,
        keys: &[Bytes],
        (level, has_values): (Consistency, bool),
        deadline: Duration,
    ) -> Result<Vec<Option<KeyValue>>> {
        let namespace = self.store.backend.namespace(name)?;
        let state = self.members.shard_state()?;
        let groups = Groups::new(name, keys, |key| {
            self.router.owner_of(&state, &namespace, key)
        })?;
        if let Some(first) = groups.read_current(self, level, has_values).await? {
            if first.len() <= 1 || level == Consistency::Stale {
                return groups.merge(self, first);
            }
            if let Some(second) = groups.read_current(self, level, false).await?
                && first.iter().zip(&second).all(|(a, b)| a.still_holds(b))
            {
                return groups.merge(self, first);
            }
        }
        let shards = groups.indexes.keys().copied().collect();
        let reads_any = |span: &Span| keys.iter().any(|key| span.contains(key));
        let pinned = self.pin_shards(name, level, shards, reads_any, deadline);
        let pinned = pinned.await?;
        let owners = pinned.owners();
        let owner_of = |key: &[u8]| owners.get(key).ok_or_else(Error::wrong_shard);
        let groups = Groups::new(name, keys, owner_of)?;
        let mut calls = Vec::new();
        for (&shard, indexes) in &groups.indexes {
            let handle = pinned.pin(shard)?;
            let committed = pinned.committed.clone();
            let pin = handle.id;
            let call = groups.call(indexes, Source::Pinned { pin, committed }, has_values);
            calls.push(async move {
                let found = self.call_pin(handle, &call).await?;
                found.ok_or_else(Error::key_locked)
            });
        }
        groups.merge(self, try_join_all(calls).await?)
    }

    async fn read_pinned_keys(
        self: &Arc<Self>,
        pin: Arc<Pin>,
        call: Arc<KeysCall>,
    ) -> Result<Option<Found>> {
        let Some(mut found) = self
            .read_on_pool(Arc::clone(&pin), Arc::clone(&call))
            .await?
        else {
            return Ok(None);
        };
        let mut overdue = Deadlines::new();
        for (key, entry) in call.keys.iter().zip(&found.entries) {
            let deadline_ms = entry.as_ref().and_then(|entry| entry.expires_at_ms);
            if pin.time.is_past(deadline_ms) {
                overdue.insert(key.to_vec(), deadline_ms);
            }
        }
        if !overdue.is_empty() {
            let lapsed = self.expire_in_pin(&pin, &call.namespace, overdue).await?;
            for (key, entry) in call.keys.iter().zip(&mut found.entries) {
                entry.take_if(|_| lapsed.contains_key(&key[..]));
            }
        }
        for entry in found.entries.iter_mut().flatten() {
            entry.expires_at_ms = self.store.show_expiry(entry.expires_at_ms);
        }
        Ok(Some(found))
    }

    async fn read_on_pool(
        self: &Arc<Self>,
        pin: Arc<Pin>,
        call: Arc<KeysCall>,
    ) -> Result<Option<Found>> {
        let scanner = Arc::clone(self);
        let class = Class::sized("keys", call.keys.len() as u64);
        let read = self.store.pool().read(class, move || {
            spend(call.keys.len() * cost::LOOKUP)?;
            let namespace = pin.namespace(&call.namespace)?;
            let depth = if call.has_values {
                Depth::Value
            } else {
                Depth::Metadata
            };
            let read = || scanner.read_keys_now(&pin, &call);
            read_overlapped(&pin.view.db, namespace, &call.keys, depth, read)
        });
        read.await.map_err(|error| self.store.explain_closed(error))
    }

    fn read_keys_now(&self, pin: &Pin, call: &KeysCall) -> Result<Option<Found>> {
        let view = &pin.view;
        let namespace = pin.namespace(&call.namespace)?;
        let (overlay, committed) = match &call.source {
            Source::Pinned { committed, .. } => {
                let now_ms = self.members.shard_node()?.applied_time_ms();
                let overlay = Overlay::new(&view.state, committed, namespace.id(), now_ms);
                (overlay, &committed[..])
            }
            Source::Current { consistency } => {
                for key in &call.keys {
                    match view.state.check_read(namespace.id(), key) {
                        Err(Blocker::WrongShard) => return Err(Error::wrong_shard()),
                        Err(_) if *consistency != Consistency::Stale => return Ok(None),
                        _ => {}
                    }
                }
                (Overlay::default(), &[][..])
            }
        };
        let mut written = WrittenValues::new(self, pin, &call.namespace, committed);
        let mut entries = Vec::with_capacity(call.keys.len());
        let mut bytes = 0;
        for key in &call.keys {
            let entry = if let Some(entry) = overlay.get(key) {
                let found = entry.map(|entry| {
                    let stored = entry.value.unwrap_or_default();
                    let (kind, value) = if !entry.is_typed {
                        (None, stored.to_vec())
                    } else if call.has_values && has_content(stored) {
                        written.dumper()?.dump(key)?
                    } else {
                        (Some(type_name(stored, true)), Vec::new())
                    };
                    Ok::<_, Error>(KeyValue {
                        value,
                        kind: kind.map(str::to_owned),
                        version: entry.version,
                        expires_at_ms: entry.expires_at_ms,
                    })
                });
                found.transpose()?
            } else {
                let stored = if call.has_values {
                    get_content(&view.db, &view.snapshot, namespace, key)?
                } else {
                    view.snapshot
                        .get_part(namespace, key, &|_| 0..0)?
                        .map(|part| part.entry.into())
                };
                stored.map(|Content { entry, is_document }| {
                    let is_typed = entry.value.is_typed();
                    let kind = if is_document {
                        Some(DOCUMENT_TYPE)
                    } else {
                        is_typed.then(|| type_name(&entry.value, true))
                    };
                    KeyValue {
                        kind: kind.map(str::to_owned),
                        value: if call.has_values && !is_typed {
                            entry.value.into_vec()
                        } else {
                            Vec::new()
                        },
                        version: entry.version.0,
                        expires_at_ms: entry.expires_at_ms,
                    }
                })
            };
            bytes += reply_bytes(key, entry.as_ref());
            check_reply_bytes(self.store.limits(), bytes)?;
            entries.push(entry);
        }
        let version = view.snapshot.seqno();
        Ok(Some(Found { entries, version }))
    }
}
