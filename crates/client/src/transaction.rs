//! Optimistic transactions. The server holds nothing for them.
//!
//! A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
//! versions and the range fingerprints that it has read. So it is serializable at the instant of that batch. Before
//! that, its reads may contradict each other, and therefore even a result without writes, or an error, is validated.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use tokio::time::{Instant, sleep};

use crate::backoff::Backoff;
use crate::batch::Batch;
use crate::client::{Client, Condition, Entry, PutOptions};
use crate::error::{Error, Result};
use crate::scan::{ScanEntry, ScanOptions};

/// The version of an entry that the transaction itself has written.
const UNCOMMITTED: u64 = 0;

#[derive(Debug)]
struct Put {
    value: Bytes,
    ttl: Option<Duration>,
    is_document: bool,
}

#[derive(Debug, Default)]
struct State {
    /// `None` for a key that did not exist.
    reads: BTreeMap<Bytes, Option<Entry>>,
    /// The fingerprints of each range that was read.
    ranges: Vec<Vec<String>>,
    /// `None` for a delete.
    writes: BTreeMap<Bytes, Option<Put>>,
}

impl State {
    fn into_batch(self) -> Batch {
        let mut batch = Batch::new();
        // One read comes from one snapshot.
        if self.writes.is_empty() && self.reads.len() + self.ranges.len() <= 1 {
            return batch;
        }
        for (key, entry) in self.reads {
            let condition =
                entry.map_or(Condition::Absent, |entry| Condition::Version(entry.version));
            batch = batch.check(key, condition);
        }
        for fingerprint in self.ranges.into_iter().flatten() {
            batch = batch.check_range(fingerprint);
        }
        for (key, write) in self.writes {
            let Some(put) = write else {
                batch = batch.delete(key);
                continue;
            };
            let options = PutOptions {
                ttl: put.ttl,
                ..PutOptions::default()
            };
            batch = if put.is_document {
                batch.put_json(key, put.value, &options)
            } else {
                batch.put_with(key, put.value, &options)
            };
        }
        batch
    }
}

/// One run of the function of [`Client::transact`], which must not keep it. Reads see the transaction's own writes,
/// with version 0 and no expiry time.
#[derive(Debug)]
pub struct Transaction {
    pub(crate) client: Client,
    state: Arc<Mutex<State>>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Transaction {
    /// Reads a key. The transaction commits only if the key is then unchanged.
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        let key = Bytes::copy_from_slice(key.as_ref());
        if let Some(write) = lock(&self.state).writes.get(&key) {
            return Ok(write.as_ref().map(|put| Entry {
                value: put.value.clone(),
                version: UNCOMMITTED,
                expires_at_ms: None,
            }));
        }
        if let Some(entry) = lock(&self.state).reads.get(&key) {
            return Ok(entry.clone());
        }
        let entry = self.client.get(&key).await?;
        // A concurrent read of the key may have finished first.
        Ok(lock(&self.state).reads.entry(key).or_insert(entry).clone())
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
        let open = || self.client.range(stored.clone()).with_fingerprints();
        let (entries, scan) = self.client.read_to_end(&open).await?;
        lock(&self.state).ranges.push(scan.fingerprints().to_vec());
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

    /// The transaction's own writes in a range. `None` is a delete.
    fn writes_in(&self, range: &ScanOptions) -> BTreeMap<Bytes, Option<ScanEntry>> {
        let mut writes = BTreeMap::new();
        for (key, write) in &lock(&self.state).writes {
            let is_inside = range.start.as_ref().is_none_or(|start| key >= start)
                && range.end.as_ref().is_none_or(|end| key < end)
                && range
                    .prefix
                    .as_ref()
                    .is_none_or(|prefix| key.starts_with(prefix));
            if !is_inside {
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
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        let put = Put {
            value: value.into(),
            ttl: None,
            is_document: false,
        };
        self.write(key.as_ref(), Some(put));
    }

    /// Writes a key with a time to live, which counts from the commit.
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>, ttl: Duration) {
        let put = Put {
            value: value.into(),
            ttl: Some(ttl),
            is_document: false,
        };
        self.write(key.as_ref(), Some(put));
    }

    /// Writes a JSON document, given as its text, at the commit.
    pub fn put_json(&self, key: impl AsRef<[u8]>, json: impl Into<Bytes>, ttl: Option<Duration>) {
        let put = Put {
            value: json.into(),
            ttl,
            is_document: true,
        };
        self.write(key.as_ref(), Some(put));
    }

    /// Deletes a key at the commit.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.write(key.as_ref(), None);
    }

    fn write(&self, key: &[u8], put: Option<Put>) {
        lock(&self.state)
            .writes
            .insert(Bytes::copy_from_slice(key), put);
    }
}

/// The runs of one transaction, for the asynchronous and the blocking client.
pub(crate) struct Runs<'a> {
    client: &'a Client,
    /// That of the current run.
    state: Arc<Mutex<State>>,
    started_at: Instant,
    backoff: Backoff,
}

impl<'a> Runs<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self {
            client,
            state: Arc::default(),
            started_at: Instant::now(),
            backoff: Backoff::CONTENTION,
        }
    }

    pub(crate) fn begin(&mut self) -> Transaction {
        self.state = Arc::default();
        Transaction {
            client: self.client.clone(),
            state: Arc::clone(&self.state),
        }
    }

    /// Commits the run if its function has succeeded, and otherwise only validates its reads. Returns whether the
    /// function's outcome stands. If not, the backoff has passed, and the function must run again.
    pub(crate) async fn finish(&mut self, has_succeeded: bool) -> Result<bool> {
        let mut state = std::mem::take(&mut *lock(&self.state));
        if !has_succeeded {
            state.writes.clear();
        }
        let batch = state.into_batch();
        if batch.is_empty() {
            return Ok(true);
        }
        let Err(error) = self.client.batch(batch).await else {
            return Ok(true);
        };
        let has_time = self.started_at.elapsed() < self.client.transport.settings.deadline;
        if error.code() != Some(Code::ConditionFailed) || !has_time {
            return Err(error);
        }
        sleep(self.backoff.next_wait()).await;
        Ok(false)
    }
}

impl Client {
    /// Runs a function as a serializable transaction, and runs it again after a conflict. So the function should have
    /// no other effects. If it fails, nothing is written.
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
    /// The function's error, or `condition_failed` if conflicts last until the deadline. Otherwise fails like
    /// [`Client::put`].
    pub async fn transact<T, E, F>(
        &self,
        mut function: impl FnMut(Transaction) -> F,
    ) -> std::result::Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = std::result::Result<T, E>>,
    {
        let mut runs = Runs::new(self);
        loop {
            let outcome = function(runs.begin()).await;
            let has_succeeded = outcome.is_ok();
            if runs.finish(has_succeeded).await? {
                return outcome;
            }
        }
    }
}
