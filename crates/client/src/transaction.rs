//! Optimistic transactions. The server holds no locks for them.
//!
//! A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
//! versions and the range fingerprints that it has read. So it is serializable at the instant of that batch. Before
//! that, its reads may contradict each other, and therefore even a result without writes, or an error, is validated.

pub(crate) mod queue;
mod runs;
mod state;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;

use crate::batch::{Batch, BatchResults};
use crate::client::{Client, Entry, PutOptions};
use crate::error::{Error, Result};
use crate::key::AsKey;
use crate::scan::{ScanEntry, ScanOptions};
use crate::task::locked;
pub(crate) use crate::transaction::runs::Runs;
use crate::transaction::state::{Base, OwnWrites, State, View};

/// The handle through which the function passed to [`Client::transact`] reads and writes. It serves one run of the
/// function, which must not keep it after returning.
///
/// Writes take effect at the commit, in their order. Reads see the transaction's own puts, deletes and increments, with
/// version 0 and no expiry time, but not the keys that it appends. The number that a write returns is its index in the
/// results of [`Client::transact_results`]. For a put or a delete, ask [`Transaction::index_of`].
#[derive(Debug)]
pub struct Transaction {
    /// The client of the namespace in which the transaction began. Only that namespace can have a snapshot.
    home: Client,
    namespace: String,
    state: Arc<Mutex<State>>,
}

impl Transaction {
    /// Returns a handle of the same transaction for another namespace.
    #[must_use]
    pub fn namespace(&self, name: &str) -> Self {
        Self {
            home: self.home.clone(),
            namespace: name.into(),
            state: Arc::clone(&self.state),
        }
    }

    fn is_home(&self) -> bool {
        self.namespace == self.home.namespace_name()
    }

    fn reader(&self) -> Client {
        let mut client = self.home.namespace(&self.namespace);
        if !self.is_home() {
            client.at = None;
        }
        client
    }

    fn with_view<T>(&self, function: impl FnOnce(&mut View) -> T) -> T {
        function(locked(&self.state).view(&self.namespace))
    }

    /// Reads a key. The transaction commits only if the key is then unchanged.
    ///
    /// # Errors
    /// The transaction has incremented a value that is no integer. Otherwise fails like [`Client::get`].
    pub async fn get(&self, key: impl AsKey) -> Result<Option<Entry>> {
        let key = key.as_key();
        if self.with_view(|view| view.must_read(key)) {
            let entry = self.reader().get(key).await;
            self.record_read(key, entry.inspect_err(|error| self.record(error))?);
        }
        self.see(key)
    }

    /// Like [`Transaction::get`] for several keys, with one request.
    ///
    /// # Errors
    /// Fails like [`Transaction::get`].
    pub async fn multi_get<K: AsKey>(&self, keys: &[K]) -> Result<Vec<Option<Entry>>> {
        let mut unread = Vec::from_iter(keys.iter().map(K::as_key));
        self.with_view(|view| unread.retain(|key| view.must_read(key)));
        if !unread.is_empty() {
            let entries = self.reader().multi_get(&unread).await;
            let entries = entries.inspect_err(|error| self.record(error))?;
            for (key, entry) in unread.into_iter().zip(entries) {
                self.record_read(key, entry);
            }
        }
        keys.iter().map(|key| self.see(key.as_key())).collect()
    }

    fn record_read(&self, key: &[u8], entry: Option<Entry>) {
        let key = Bytes::copy_from_slice(key);
        // A concurrent read of the key may have finished first.
        self.with_view(|view| {
            view.reads.entry(key).or_insert(entry);
        });
    }

    fn see(&self, key: &[u8]) -> Result<Option<Entry>> {
        let keys_only = false;
        self.with_view(|view| view.see(key, view.reads.get(key).cloned().flatten(), keys_only))
    }

    /// Reads a range. The transaction commits only if the part that was read then has the same keys and versions.
    ///
    /// # Errors
    /// Fails like [`Transaction::get`].
    pub async fn range(&self, options: ScanOptions) -> Result<Vec<ScanEntry>> {
        let mut merged = BTreeMap::new();
        for entry in self.read_stored(&options).await? {
            let stored = Entry {
                value: entry.value,
                version: entry.version,
                expires_at_ms: entry.expires_at_ms,
            };
            merged.insert(entry.key, Some(stored));
        }
        let mut state = locked(&self.state);
        let view = state.view(&self.namespace);
        for key in view.written.keys().filter(|key| options.contains(key)) {
            merged.entry(key.clone()).or_default();
        }
        let mut entries = Vec::new();
        for (key, stored) in merged {
            if let Some(entry) = view.see(&key, stored, options.keys_only)? {
                entries.push(ScanEntry {
                    key,
                    value: entry.value,
                    version: entry.version,
                    expires_at_ms: entry.expires_at_ms,
                });
            }
        }
        if options.reverse {
            entries.reverse();
        }
        if let Some(limit) = options.limit {
            entries.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
        }
        Ok(entries)
    }

    /// Reads so many stored entries that the limit is reached without those that the transaction has deleted.
    async fn read_stored(&self, options: &ScanOptions) -> Result<Vec<ScanEntry>> {
        let client = self.reader();
        let mut part = options.clone();
        loop {
            let open = || {
                let scan = client.range(part.clone());
                scan.with_fingerprints().without_watch_token()
            };
            let read = client.read_to_end(&open, |_| true).await;
            let (mut entries, scan) = read.inspect_err(|error| self.record(error))?;
            let count = entries.len() as u64;
            let mut state = locked(&self.state);
            let view = state.view(&self.namespace);
            entries.retain(|entry| !matches!(view.base_of(&entry.key), Base::Deleted));
            if part.limit != Some(count) || Some(entries.len() as u64) >= options.limit {
                view.ranges.push((part, scan.fingerprints().to_vec()));
                return Ok(entries);
            }
            part.limit = Some(count * 2);
        }
    }

    /// Returns whether the lock `key` has this holder now. If so, the transaction commits only while it has.
    pub(crate) async fn check_holder(&self, key: &[u8], holder: &str) -> Result<bool> {
        let mut client = self.reader();
        // A snapshot may date from before the lock was taken.
        client.at = None;
        let entry = client.get(key).await?;
        let is_held = entry.is_some_and(|entry| entry.value == holder);
        if is_held {
            let key = Bytes::copy_from_slice(key);
            self.with_view(|view| view.locks.insert(key, holder.into()));
        }
        Ok(is_held)
    }

    fn record(&self, error: &Error) {
        if self.home.at.is_some() && error.code() == Some(Code::SnapshotExpired) {
            locked(&self.state).snapshot_failure = Some(error.clone());
        }
    }

    /// Writes a key.
    pub fn put(&self, key: impl AsKey, value: impl Into<Bytes>) {
        let value = value.into();
        let op = Batch::new().put(key.as_key(), &value);
        self.overwrite(key.as_key(), op, Base::Put(value));
    }

    /// Writes a key with a time to live, which counts from the commit.
    pub fn put_with_ttl(&self, key: impl AsKey, value: impl Into<Bytes>, ttl: Duration) {
        let value = value.into();
        let options = PutOptions::default().with_ttl(ttl);
        let op = Batch::new().put_with(key.as_key(), &value, &options);
        self.overwrite(key.as_key(), op, Base::Put(value));
    }

    /// Writes a JSON document, given as its text.
    pub fn put_json(&self, key: impl AsKey, json: impl Into<Bytes>, ttl: Option<Duration>) {
        let json = json.into();
        let options = PutOptions {
            ttl,
            ..PutOptions::default()
        };
        let op = Batch::new().put_json(key.as_key(), &json, &options);
        self.overwrite(key.as_key(), op, Base::Put(json));
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl AsKey) {
        let key = key.as_key();
        self.overwrite(key, Batch::new().delete(key), Base::Deleted);
    }

    /// Returns the index of the transaction's last write of a key, unless a range delete has followed it.
    pub fn index_of(&self, key: impl AsKey) -> Option<usize> {
        let key = key.as_key();
        self.with_view(|view| view.written.get(key).map(|own| own.index))
    }

    /// Like [`Batch::increment`]. It reads nothing, and so causes no conflict.
    pub fn increment(&self, key: impl AsKey, by: i64) -> usize {
        let key = key.as_key();
        self.update(key, Batch::new().increment(key, by), Some(by))
    }

    /// Like [`Batch::append`]. It reads nothing, and so causes no conflict.
    pub fn append(
        &self,
        counter: impl AsKey,
        prefix: impl AsKey,
        value: impl AsRef<[u8]>,
        ttl: Option<Duration>,
    ) -> usize {
        let counter = counter.as_key();
        let op = Batch::new().append(counter, prefix, value, ttl);
        self.update(counter, op, Some(1))
    }

    /// Like [`Batch::expire`]. If the key is missing, the transaction fails with `condition_failed`.
    pub fn expire(&self, key: impl AsKey, ttl: Duration) -> usize {
        let key = key.as_key();
        self.update(key, Batch::new().expire(key, ttl), None)
    }

    /// Like [`Batch::persist`]. If the key is missing, the transaction fails with `condition_failed`.
    pub fn persist(&self, key: impl AsKey) -> usize {
        let key = key.as_key();
        self.update(key, Batch::new().persist(key), None)
    }

    /// Like [`Batch::delete_range`].
    pub fn delete_range(&self, start: impl AsKey, end: impl AsKey) -> usize {
        let range = ScanOptions::range(start.as_key(), end.as_key());
        self.clear(range, Batch::new().delete_range(start, end))
    }

    /// Like [`Batch::delete_prefix`].
    pub fn delete_prefix(&self, prefix: impl AsKey) -> usize {
        let mut range = ScanOptions::prefix(prefix.as_key());
        range.end = prefix.prefix_end();
        self.clear(range, Batch::new().delete_prefix(prefix))
    }

    /// Like [`Batch::delete_all`].
    pub fn delete_all(&self) -> usize {
        self.clear(ScanOptions::default(), Batch::new().delete_all())
    }

    /// Buffers the only operation of `op`, at the end or in place of the write `replaced`. Returns its index.
    fn buffer(&self, state: &mut State, mut op: Batch, replaced: Option<usize>) -> usize {
        if !self.is_home() {
            op = op.in_namespace(&self.namespace);
        }
        state.writes.insert(op, replaced)
    }

    fn overwrite(&self, key: &[u8], op: Batch, base: Base) {
        let mut state = locked(&self.state);
        let earlier = state.view(&self.namespace).written.get(key);
        let replaced = earlier.filter(|own| own.is_replaceable);
        let replaced = replaced.map(|own| own.index);
        let own = OwnWrites {
            base,
            added: None,
            index: self.buffer(&mut state, op, replaced),
            is_replaceable: true,
        };
        let written = &mut state.view(&self.namespace).written;
        written.insert(Bytes::copy_from_slice(key), own);
    }

    /// Buffers a write that depends on what the key holds, and may add to that.
    fn update(&self, key: &[u8], op: Batch, added: Option<i64>) -> usize {
        let mut state = locked(&self.state);
        let index = self.buffer(&mut state, op, None);
        let written = &mut state.view(&self.namespace).written;
        let own = written.entry(Bytes::copy_from_slice(key)).or_default();
        own.index = index;
        own.is_replaceable = false;
        if let Some(added) = added {
            *own.added.get_or_insert(0) += i128::from(added);
        }
        index
    }

    fn clear(&self, range: ScanOptions, op: Batch) -> usize {
        let mut state = locked(&self.state);
        let view = state.view(&self.namespace);
        view.written.retain(|key, _| !range.contains(key));
        view.deleted_ranges.push(range);
        self.buffer(&mut state, op, None)
    }
}

impl Client {
    /// Runs a function as a serializable transaction, and runs it again after a conflict. So the function should have
    /// no other effects. If it fails, nothing is written. One that only reads, in the client's namespace, gets a
    /// snapshot for its second run.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("draft", "Hello").await?;
    /// client.transact(|tx| async move {
    ///     if let Some(draft) = tx.get("draft").await? {
    ///         tx.put("published", draft.value);
    ///         tx.delete("draft");
    ///     }
    ///     Ok::<_, firn_client::Error>(())
    /// }).await?;
    /// assert_eq!(client.get("published").await?.unwrap().value, "Hello");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The function's error, or `condition_failed` with the key if conflicts last until the deadline.
    /// [`ErrorKind::Usage`](crate::ErrorKind::Usage) if the function keeps its transaction. Otherwise fails like
    /// [`Client::put`].
    pub async fn transact<T, E, F>(
        &self,
        function: impl FnMut(Transaction) -> F,
    ) -> std::result::Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = std::result::Result<T, E>>,
    {
        let (value, _) = self.transact_results(function).await?;
        Ok(value)
    }

    /// Like [`Client::transact`], and also returns the version and the result of each write.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let count = async |tx: firn_client::Transaction| Ok::<_, firn_client::Error>(tx.increment("orders", 1));
    /// let (index, commit) = client.transact_results(count).await?;
    /// assert_eq!(commit.results[index].as_ref().unwrap().value, "1");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::transact`].
    pub async fn transact_results<T, E, F>(
        &self,
        mut function: impl FnMut(Transaction) -> F,
    ) -> std::result::Result<(T, BatchResults), E>
    where
        E: From<Error>,
        F: Future<Output = std::result::Result<T, E>>,
    {
        let mut runs = Runs::new(self)?;
        loop {
            let transaction = runs.begin();
            let outcome = runs.span.instrument(function(transaction)).await;
            let has_succeeded = outcome.is_ok();
            if let Some(results) = runs.finish(has_succeeded).await? {
                return Ok((outcome?, results));
            }
        }
    }
}
