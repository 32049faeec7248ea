//! Optimistic transactions. The server holds no locks for them.
//!
//! A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
//! versions and the range fingerprints that it has read. So it is serializable at the instant of that batch. Before
//! that, its reads may contradict each other, and therefore even a result without writes, or an error, is validated.

pub(crate) mod queue;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;

use crate::batch::Batch;
use crate::client::{Client, Condition, Entry, PutOptions};
use crate::error::{Error, Result};
use crate::key::AsKey;
use crate::scan::{ScanEntry, ScanOptions};
use crate::task::locked;
use crate::transaction::queue::Footprint;
pub(crate) use crate::transaction::runs::Runs;

/// The version that a read reports for the transaction's own uncommitted writes.
const UNCOMMITTED: u64 = 0;

#[derive(Debug)]
struct Put {
    value: Bytes,
    ttl: Option<Duration>,
    is_document: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The keys that were read, with their entries. `None` for a key that did not exist.
    reads: BTreeMap<Bytes, Option<Entry>>,
    /// The keys in `reads` that are locks. A new version of such a key is no conflict if its value, the holder, is the
    /// same.
    locks: BTreeSet<Bytes>,
    /// Each range that was read, with its fingerprints.
    ranges: Vec<(ScanOptions, Vec<String>)>,
    /// The error of a failed read from this run's snapshot. It is kept here because the caller's function may swallow
    /// it.
    snapshot_failure: Option<Error>,
    /// The buffered writes. `None` for a delete.
    writes: BTreeMap<Bytes, Option<Put>>,
}

impl State {
    fn footprint(&self, namespace: &str) -> Footprint {
        Footprint {
            namespace: namespace.to_owned(),
            keys: self.reads.keys().cloned().collect(),
            ranges: self.ranges.iter().map(|(range, _)| range.clone()).collect(),
            writes: self.writes.keys().cloned().collect(),
        }
    }

    /// Describes, for an error message, the key or the range that operation `index` of [`State::to_batch`] checks.
    fn describe_check(&self, index: usize) -> String {
        if let Some(key) = self.reads.keys().nth(index) {
            return format!("the key {}", key.escape_ascii());
        }
        let mut pages = self
            .ranges
            .iter()
            .flat_map(|(range, pages)| pages.iter().map(move |_| range));
        let mut text = "a key".to_owned();
        if let Some(range) = pages.nth(index - self.reads.len()) {
            for (words, bound) in [
                ("with the prefix", &range.prefix),
                ("from", &range.start),
                ("before", &range.end),
            ] {
                if let Some(bound) = bound {
                    text += &format!(" {words} {}", bound.escape_ascii());
                }
            }
        }
        text
    }

    fn to_batch(&self) -> Batch {
        let mut batch = Batch::new();
        for (key, entry) in &self.reads {
            let condition = entry
                .as_ref()
                .map_or(Condition::Absent, |entry| Condition::Version(entry.version));
            batch = batch.check(key, condition);
        }
        for fingerprint in self.ranges.iter().flat_map(|(_, pages)| pages) {
            batch = batch.check_range(fingerprint);
        }
        for (key, write) in &self.writes {
            let Some(put) = write else {
                batch = batch.delete(key);
                continue;
            };
            let options = PutOptions {
                ttl: put.ttl,
                ..PutOptions::default()
            };
            batch = if put.is_document {
                batch.put_json(key, &put.value, &options)
            } else {
                batch.put_with(key, &put.value, &options)
            };
        }
        batch
    }
}

/// The handle through which the function passed to [`Client::transact`] reads and writes. It serves one run of the
/// function, which must not keep it after returning. Reads see the transaction's own writes, with version 0 and no
/// expiry time.
#[derive(Debug)]
pub struct Transaction {
    pub(crate) client: Client,
    state: Arc<Mutex<State>>,
}

impl Transaction {
    /// Reads a key. The transaction commits only if the key is then unchanged.
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn get(&self, key: impl AsKey) -> Result<Option<Entry>> {
        let key = Bytes::copy_from_slice(key.as_key());
        if let Some(write) = locked(&self.state).writes.get(&key) {
            return Ok(write.as_ref().map(|put| Entry {
                value: put.value.clone(),
                version: UNCOMMITTED,
                expires_at_ms: None,
            }));
        }
        if let Some(entry) = locked(&self.state).reads.get(&key) {
            return Ok(entry.clone());
        }
        let entry = self
            .client
            .get(&key)
            .await
            .inspect_err(|error| self.record(error))?;
        // A concurrent read of the key may have finished first.
        Ok(locked(&self.state)
            .reads
            .entry(key)
            .or_insert(entry)
            .clone())
    }

    /// Reads a range. The transaction commits only if the part that was read then has the same keys and versions.
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn range(&self, options: ScanOptions) -> Result<Vec<ScanEntry>> {
        let mut merged = self.writes_in(&options);
        let deletes = merged.values().filter(|entry| entry.is_none()).count();
        let mut stored = options.clone();
        stored.limit = options
            .limit
            .map(|limit| limit.saturating_add(deletes as u64));
        let open = || {
            self.client
                .range(stored.clone())
                .with_fingerprints()
                .without_watch_token()
        };
        let (entries, scan) = self
            .client
            .read_to_end(&open, |_| true)
            .await
            .inspect_err(|error| self.record(error))?;
        locked(&self.state)
            .ranges
            .push((stored, scan.fingerprints().to_vec()));
        for entry in entries {
            merged.entry(entry.key.clone()).or_insert(Some(entry));
        }
        let mut entries: Vec<ScanEntry> = merged.into_values().flatten().collect();
        if options.reverse {
            entries.reverse();
        }
        if let Some(limit) = options.limit {
            entries.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
        }
        Ok(entries)
    }

    /// Like [`Transaction::get`], but a later write of the same value is no conflict.
    pub(crate) async fn get_lock(&self, key: &[u8]) -> Result<Option<Entry>> {
        locked(&self.state)
            .locks
            .insert(Bytes::copy_from_slice(key));
        self.get(key).await
    }

    fn record(&self, error: &Error) {
        if self.client.at.is_some() && error.code() == Some(Code::SnapshotExpired) {
            locked(&self.state).snapshot_failure = Some(error.clone());
        }
    }

    /// The transaction's own writes in a range. `None` is a delete.
    fn writes_in(&self, range: &ScanOptions) -> BTreeMap<Bytes, Option<ScanEntry>> {
        let mut writes = BTreeMap::new();
        for (key, write) in &locked(&self.state).writes {
            if !range.contains(key) {
                continue;
            }
            let entry = write.as_ref().map(|put| ScanEntry {
                key: key.clone(),
                value: if range.keys_only {
                    Bytes::new()
                } else {
                    put.value.clone()
                },
                version: UNCOMMITTED,
                expires_at_ms: None,
            });
            writes.insert(key.clone(), entry);
        }
        writes
    }

    /// Writes a key at the commit.
    pub fn put(&self, key: impl AsKey, value: impl Into<Bytes>) {
        let put = Put {
            value: value.into(),
            ttl: None,
            is_document: false,
        };
        self.write(key.as_key(), Some(put));
    }

    /// Writes a key with a time to live, which counts from the commit.
    pub fn put_with_ttl(&self, key: impl AsKey, value: impl Into<Bytes>, ttl: Duration) {
        let put = Put {
            value: value.into(),
            ttl: Some(ttl),
            is_document: false,
        };
        self.write(key.as_key(), Some(put));
    }

    /// Writes a JSON document, given as its text, at the commit.
    pub fn put_json(&self, key: impl AsKey, json: impl Into<Bytes>, ttl: Option<Duration>) {
        let put = Put {
            value: json.into(),
            ttl,
            is_document: true,
        };
        self.write(key.as_key(), Some(put));
    }

    /// Deletes a key at the commit.
    pub fn delete(&self, key: impl AsKey) {
        self.write(key.as_key(), None);
    }

    fn write(&self, key: &[u8], put: Option<Put>) {
        locked(&self.state)
            .writes
            .insert(Bytes::copy_from_slice(key), put);
    }
}

impl Client {
    /// Runs a function as a serializable transaction, and runs it again after a conflict. So the function should have
    /// no other effects. If it fails, nothing is written. One that only reads gets a snapshot for its second run.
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
        mut function: impl FnMut(Transaction) -> F,
    ) -> std::result::Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = std::result::Result<T, E>>,
    {
        let mut runs = Runs::new(self)?;
        loop {
            let transaction = runs.begin();
            let outcome = runs.span.instrument(function(transaction)).await;
            let has_succeeded = outcome.is_ok();
            if runs.finish(has_succeeded).await? {
                return outcome;
            }
        }
    }
}
