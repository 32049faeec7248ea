//! Slow optimistic transactions with read sets, sent straight to the replica, and their checker.
//!
//! A transaction scans a range on one node, and later commits through another. Meanwhile other writes change the range,
//! keys expire, and nodes compact, restart or install snapshots. No snapshot is held in between, so compaction may drop
//! the versions and tombstones that validation would look at.
//!
//! Every write also puts a *receipt*: an extra key whose version gives the write's position in the log, and whose
//! expiry gives the time from which its TTL counts. The checker replays the writes in that order. At each committed
//! transaction, the range must be exactly as the transaction scanned it.
//!
//! Keys expire by the timestamp of the write's entry. That is earlier than the receipt's time while a transaction of
//! another workload holds expiry back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_engine::key::NamespaceId;
use firn_engine::{Db, ReadSet, ScanOptions, WriteBatch};
use firn_io::rng::Rng;
use firn_replica::{Node, Outcome, ReadLevel, Replicator, Write, formats};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{CONVERGE_TIMEOUT, Endpoint, Endpoints};
use crate::commands::any_node;
use crate::invariants::InvariantChecker;

const NAMESPACE: NamespaceId = NamespaceId(0);
const RANGES: u64 = 12;
const KEYS_PER_RANGE: u64 = 2;
/// Receipts must never expire, so their TTL is longer than any run or clock jump.
const RECEIPT_TTL_MS: u64 = 30 * 24 * 3_600_000;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

/// A range, and a key within it.
type Key = (u64, u64);
/// The contents of a range: for each key in order, the token of the write that set its value.
type Contents = Vec<usize>;

fn key_of((range, key): Key) -> Vec<u8> {
    format!("set.{range:02}.{key}").into_bytes()
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Put { key: Key, ttl_ms: Option<u64> },
    Delete(Key),
    Clear { range: u64 },
}

impl Change {
    fn any(range: u64, rng: &mut Rng) -> Self {
        let key = (range, rng.below(KEYS_PER_RANGE));
        match rng.below(8) {
            0..=2 => Self::Put { key, ttl_ms: None },
            3 | 4 => Self::Put {
                key,
                ttl_ms: Some(rng.between(100, 2_500)),
            },
            5 | 6 => Self::Delete(key),
            _ => Self::Clear { range },
        }
    }
}

/// A write that was sent. Its index in the list of all sent writes is its token.
#[derive(Clone, Debug)]
struct Sent {
    change: Change,
    /// The range that it has scanned, and what it found.
    scanned: Option<(u64, Contents)>,
    /// Whether it was applied, if that is known.
    is_written: Option<bool>,
}

/// Evidence of a write that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Receipt {
    version: u64,
    token: usize,
    /// The time from which the write's TTL counts.
    time_ms: u64,
    /// The timestamp of the write's entry.
    horizon_ms: u64,
}

/// Replays the writes that have receipts. Returns the number of transactions among them.
fn check(sent: &[Sent], mut receipts: Vec<Receipt>) -> Result<u64, String> {
    for (token, write) in sent.iter().enumerate() {
        let has_receipt = receipts.iter().any(|receipt| receipt.token == token);
        if write.is_written == Some(!has_receipt) {
            return Err(format!("write {token} got a wrong outcome: {write:?}"));
        }
    }
    receipts.sort_unstable();
    // The token and the expiry of each key.
    let mut keys = BTreeMap::<Key, (usize, Option<u64>)>::new();
    let mut transactions = 0;
    for receipt in receipts {
        let Receipt { token, time_ms, .. } = receipt;
        keys.retain(|_, (_, expiry)| expiry.is_none_or(|at_ms| at_ms > receipt.horizon_ms));
        if let Some((range, found)) = &sent[token].scanned {
            let live = keys.range((*range, 0)..(range + 1, 0));
            let live: Contents = live.map(|(_, (token, _))| *token).collect();
            if live != *found {
                return Err(format!(
                    "transaction {token} scanned {found:?}, and committed when range {range} held {live:?}"
                ));
            }
            transactions += 1;
        }
        match sent[token].change {
            Change::Put { key, ttl_ms } => {
                keys.insert(key, (token, ttl_ms.map(|ttl_ms| time_ms + ttl_ms)));
            }
            Change::Delete(key) => keys.retain(|other, _| *other != key),
            Change::Clear { range } => keys.retain(|(other, _), _| *other != range),
        }
    }
    Ok(transactions)
}

fn token_of(value: &[u8]) -> usize {
    let token = String::from_utf8_lossy(value).parse();
    token.expect("a client wrote the value")
}

/// Scans a range, and returns what a transaction must require.
fn scan(db: &Db, range: u64) -> firn_engine::Result<(Contents, ReadSet)> {
    let start = key_of((range, 0));
    let end = key_of((range, KEYS_PER_RANGE));
    let mut reads = ReadSet::new();
    reads.add_range(NAMESPACE, &start, Some(&end), db.last_seqno());
    let mut entries = db.scan(&db.default_namespace(), ScanOptions::range(start, end))?;
    let mut found = Contents::new();
    while entries.next()? {
        found.push(token_of(entries.value()));
        if let Some(at_ms) = entries.expires_at_ms() {
            reads.note_expiry(at_ms);
        }
    }
    Ok((found, reads))
}

fn receipts(db: &Db, applied: &InvariantChecker) -> firn_engine::Result<Vec<Receipt>> {
    let range = ScanOptions::range(b"receipt.".to_vec(), b"receipt/".to_vec());
    let mut entries = db.scan(&db.default_namespace(), range)?;
    let mut all = Vec::new();
    while entries.next()? {
        let version = entries.version().0;
        all.push(Receipt {
            version,
            token: token_of(entries.value()),
            time_ms: entries.expires_at_ms().expect("a receipt expires") - RECEIPT_TTL_MS,
            horizon_ms: applied
                .entry_time_ms(version)
                .expect("a receipt ends its write"),
        });
    }
    Ok(all)
}

/// A change with its receipt.
fn batch_of(change: Change, token: usize, now_ms: u64) -> firn_engine::Result<WriteBatch> {
    let mut batch = WriteBatch::new();
    let value = token.to_string().into_bytes();
    let lifetime = |ttl_ms| (ttl_ms, now_ms + ttl_ms);
    match change {
        Change::Put { key, ttl_ms } => match ttl_ms {
            Some(ttl_ms) => batch.put_living(NAMESPACE, &key_of(key), &value, lifetime(ttl_ms))?,
            None => batch.put(NAMESPACE, &key_of(key), &value)?,
        },
        Change::Delete(key) => batch.delete(NAMESPACE, &key_of(key))?,
        Change::Clear { range } => {
            let end = key_of((range, KEYS_PER_RANGE));
            batch.delete_range(NAMESPACE, &key_of((range, 0)), &end)?
        }
    };
    let receipt = format!("receipt.{token}").into_bytes();
    batch.put_living(NAMESPACE, &receipt, &value, lifetime(RECEIPT_TTL_MS))?;
    Ok(batch)
}

/// Runs `work` as a task of a node. Returns `None` if the node dies or the client times out.
async fn on_replica<F>(endpoint: &Endpoint, work: impl FnOnce(Node) -> F) -> Option<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let task = endpoint.process.spawn(work(endpoint.node.clone()));
    timeout(CLIENT_TIMEOUT, task).await.ok()?.ok()
}

/// State shared by all clients.
#[derive(Debug)]
struct Shared {
    nodes: Arc<Mutex<Endpoints>>,
    sent: Mutex<Vec<Sent>>,
    is_over: AtomicBool,
}

impl Shared {
    /// Reads linearizably on a random node.
    async fn read<T: Send + 'static>(
        &self,
        rng: &mut Rng,
        read: impl FnOnce(&Db) -> firn_engine::Result<T> + Send + 'static,
    ) -> Option<T> {
        let work = |node: Node| async move {
            let point = node.read_barrier(ReadLevel::Linearizable).await.ok()?;
            read(&point.db).ok()
        };
        on_replica(&any_node(&self.nodes, rng)?, work).await?
    }

    /// Sends a write through a random node that has the newest format version.
    async fn write(&self, change: Change, scan: Option<(u64, Contents, ReadSet)>, rng: &mut Rng) {
        let endpoint = any_node(&self.nodes, rng);
        let Some(endpoint) = endpoint.filter(|it| it.node.format_version() >= formats::OBSERVED)
        else {
            return;
        };
        let token = self.sent.lock().len();
        let batch = batch_of(change, token, endpoint.node.time_ms());
        let mut batch = batch.expect("the write is valid");
        let mut scanned = None;
        if let Some((range, found, reads)) = scan {
            batch.require_unchanged(reads);
            scanned = Some((range, found));
        }
        self.sent.lock().push(Sent {
            change,
            scanned,
            is_written: None,
        });
        let write = Write::batch(&mut batch);
        let propose = |node: Node| async move { node.propose(write).await };
        if let Some(Ok(written)) = on_replica(&endpoint, propose).await {
            let is_written = matches!(written.outcome, Outcome::Written { .. });
            self.sent.lock()[token].is_written = Some(is_written);
        }
    }

    /// Makes most nodes flush, and drop the tombstones of the ranges.
    fn compact(&self, rng: &mut Rng) {
        for endpoint in self.nodes.lock().values().filter(|_| !rng.one_in(4)) {
            let node = endpoint.node.clone();
            endpoint.process.spawn(async move {
                let db = node.db();
                // It fails if the disk does.
                let _ = db.compact_range(&db.default_namespace(), Some(b"set."), Some(b"set/"));
            });
        }
    }

    /// One transaction, and perhaps a write into its range.
    async fn transact(self: Arc<Self>, mut rng: Rng) {
        let range = rng.below(RANGES);
        let Some((found, reads)) = self.read(&mut rng, move |db| scan(db, range)).await else {
            return;
        };
        let mut rival_rng = Rng::new(rng.next_u64());
        let rival = self.write(Change::any(range, &mut rng), None, &mut rival_rng);
        let change = Change::any(rng.below(RANGES), &mut rng);
        let scan = Some((range, found, reads));
        match rng.below(8) {
            0..=2 => {
                tokio::join!(biased; rival, self.write(change, scan, &mut rng));
                return;
            }
            3 => {
                rival.await;
                sleep(Duration::from_millis(rng.between(1, 60))).await;
                self.compact(&mut rng);
            }
            _ => {}
        }
        let longest_ms = [10, 1_500][rng.index(2)];
        sleep(Duration::from_millis(rng.between(1, longest_ms))).await;
        self.write(change, scan, &mut rng).await;
    }

    /// Raises the format version, and starts transactions until the run is over.
    async fn run(self: Arc<Self>, mut rng: Rng) {
        let mut is_upgraded = false;
        let mut transactions = Vec::new();
        while !self.is_over.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(rng.between(10, 250))).await;
            if is_upgraded {
                let transaction = Arc::clone(&self).transact(Rng::new(rng.next_u64()));
                transactions.push(tokio::spawn(transaction));
                continue;
            }
            let leader = self
                .nodes
                .lock()
                .values()
                .find(|it| it.node.is_leader())
                .cloned();
            if let Some(leader) = leader {
                let upgrade = |node: Node| async move { node.upgrade().await };
                is_upgraded = matches!(on_replica(&leader, upgrade).await, Some(Ok(_)));
            }
        }
        for transaction in transactions {
            // The panic hook records panics.
            let _ = transaction.await;
        }
    }
}

/// The running workload. It raises the cluster's format version.
#[derive(Debug)]
pub struct ReadSets {
    shared: Arc<Shared>,
    applied: Arc<InvariantChecker>,
    task: JoinHandle<()>,
    seed: u64,
}

impl ReadSets {
    /// Starts sending transactions to random running nodes.
    pub fn start(nodes: Arc<Mutex<Endpoints>>, applied: Arc<InvariantChecker>, seed: u64) -> Self {
        let shared = Arc::new(Shared {
            nodes,
            sent: Mutex::default(),
            is_over: AtomicBool::new(false),
        });
        let task = tokio::spawn(Arc::clone(&shared).run(Rng::new(seed)));
        Self {
            shared,
            applied,
            task,
            seed,
        }
    }

    /// Starts no more transactions.
    pub fn wind_down(&self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }

    /// Stops the clients of a healed cluster, and returns the number of transactions that have committed.
    ///
    /// # Errors
    /// The first violation.
    pub async fn stop(self) -> Result<u64, String> {
        self.wind_down();
        // The panic hook records panics.
        let _ = self.task.await;
        let mut rng = Rng::new(!self.seed);
        let begin = Instant::now();
        while begin.elapsed() < CONVERGE_TIMEOUT {
            let applied = Arc::clone(&self.applied);
            let read = move |db: &Db| receipts(db, &applied);
            if let Some(receipts) = self.shared.read(&mut rng, read).await {
                return check(&self.shared.sent.lock(), receipts);
            }
            sleep(Duration::from_millis(50)).await;
        }
        Err("the receipts cannot be read on a healed cluster".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_must_find_its_range_as_it_scanned_it() {
        let write = |change, scanned| Sent {
            change,
            scanned,
            is_written: Some(true),
        };
        let put = |key, ttl_ms| Change::Put { key, ttl_ms };
        // The writes are 10 ms apart. The last is a transaction that has found the first in range 0.
        for (ttl_ms, between, is_valid) in [
            (None, put((1, 0), None), true),
            (None, put((0, 1), None), false),
            (None, put((0, 0), None), false),
            (None, Change::Delete((0, 1)), true),
            (None, Change::Delete((0, 0)), false),
            (None, Change::Clear { range: 0 }, false),
            (Some(21), Change::Clear { range: 1 }, true),
            (Some(20), Change::Clear { range: 1 }, false),
        ] {
            let sent = [
                write(put((0, 0), ttl_ms), None),
                write(between, None),
                write(put((2, 0), None), Some((0, vec![0]))),
            ];
            let receipt = |token: usize| Receipt {
                version: token as u64,
                token,
                time_ms: 10 * token as u64,
                horizon_ms: 10 * token as u64,
            };
            let checked = check(&sent, (0..3).map(receipt).collect());
            assert_eq!(checked.is_ok(), is_valid, "{sent:?}");
            assert!(check(&sent, (0..2).map(receipt).collect()).is_err());
        }
    }
}
