//! What the clients of a sharded store share: requests for keys that hold numbers, and a logical clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::{Durability, Entry};
use firn_io::rng::Rng;
use firn_service::access::rate_limit::Client as RateClient;
use firn_service::error::{Error, Result};
use firn_service::range::{EntryRef, Range};
use firn_service::request::batch::{Action, Op};
use firn_service::request::group::{Answer, Call, CallGroup, GroupId, Outcome};
use firn_service::request::kv::Condition;
use firn_service::request::scan::{RangeQuery, Sink};
use firn_service::{Consistency, Service};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::history::Counts;
use crate::shards::store::{Access, ask};

/// A key that a read has found.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) key: Vec<u8>,
    pub(super) value: u64,
    pub(super) version: u64,
}

/// The result of a call in a group, and the tick at which it was known.
#[derive(Clone, Debug)]
pub(super) struct Finished {
    pub(super) result: Result<Answer>,
    pub(super) end: u64,
}

impl Found {
    pub(super) fn of(key: &[u8], entry: &Entry) -> Self {
        Self {
            key: key.to_vec(),
            value: decode(&entry.value),
            version: entry.version.0,
        }
    }
}

/// Encodes a number. Values have different lengths, so that pieces hold different numbers of keys.
fn encode(value: u64) -> String {
    format!("{value:0width$}", width = (value % 5 * 110) as usize)
}

pub(super) fn decode(bytes: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(bytes);
    let value = text.parse().ok().filter(|value| encode(*value) == text);
    value.unwrap_or_else(|| panic!("no client wrote the value {text:?}"))
}

pub(super) fn put(value: u64) -> Action {
    Action::Put {
        value: encode(value).into(),
        expiry: None,
    }
}

pub(super) fn op(key: &[u8], action: Action, condition: Option<Condition>) -> Op {
    Op {
        namespace: None,
        key: key.to_vec().into(),
        action,
        condition,
    }
}

#[derive(Clone, Debug, Default)]
struct Entries(Vec<Found>);

impl Sink for Entries {
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()> {
        self.0.push(Found {
            key: entry.key.to_vec(),
            value: decode(entry.value.unwrap_or_default()),
            version: entry.version,
        });
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        0
    }
}

/// The state that all clients share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) access: Arc<Access>,
    /// The namespace of the maps and the accounts.
    pub(super) namespace: &'static str,
    pub(super) has_leases: bool,
    /// The longest pause between two requests of a client, in milliseconds.
    pub(super) think_ms: u64,
    pub(super) ticks: AtomicU64,
    pub(super) is_over: AtomicBool,
    pub(super) counts: Mutex<Counts>,
    /// The errors of the requests that failed although they were valid.
    pub(super) failures: Mutex<Vec<String>>,
}

impl Shared {
    /// A unique number, higher than all before.
    pub(super) fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// A client that sends each request to a random node.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) shared: Arc<Shared>,
    pub(super) rng: Rng,
}

impl Client {
    /// Another client, with random numbers of its own.
    pub(super) fn fork(&mut self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            rng: Rng::new(self.rng.next_u64()),
        }
    }

    /// Pauses before the next request. Returns whether there should be one.
    pub(super) async fn think(&mut self, slowness: u64) -> bool {
        let pause = self.rng.between(1, self.shared.think_ms * slowness);
        sleep(Duration::from_millis(pause)).await;
        !self.shared.is_over.load(Ordering::Relaxed)
    }

    /// Sends a request, and counts its outcome. An error that no fault explains is a violation.
    pub(super) async fn send<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &mut self,
        is_write: bool,
        request: impl FnOnce(Service) -> F,
    ) -> Result<T> {
        let node = self.shared.access.any_node(&mut self.rng);
        let cluster = node.as_ref().map(|node| node.cluster);
        let result = ask(node, request).await;
        let has_left = |cluster| !self.shared.access.serving().contains(&cluster);
        let counts = &mut *self.shared.counts.lock();
        match &result {
            Ok(_) if is_write => counts.writes += 1,
            Ok(_) => counts.reads += 1,
            Err(error) if error.code == Code::ConditionFailed => counts.reads += 1,
            // The node's shard was removed during the request.
            Err(_) if cluster.is_some_and(has_left) => {}
            Err(error) => {
                if is_write && is_unknown(error) {
                    counts.unknown += 1;
                } else {
                    counts.refused += 1;
                }
                let text = format!("{}: {error}", error.code.name());
                if !is_excusable(error) {
                    let violation = format!("a valid request failed with {text}");
                    self.shared.access.checker.violation(violation);
                }
                self.shared.failures.lock().push(text);
            }
        }
        result
    }

    fn consistency(&mut self) -> Consistency {
        if self.shared.has_leases && self.rng.one_in(2) {
            Consistency::Lease
        } else {
            Consistency::Linearizable
        }
    }

    pub(super) async fn get(&mut self, key: Vec<u8>) -> Result<Option<Found>> {
        let (namespace, level) = (self.shared.namespace, self.consistency());
        let get = |service: Service| async move {
            let entry = service.get(namespace, key.clone().into(), level).await?;
            Ok(entry.map(|entry| Found::of(&key, &entry)))
        };
        self.send(false, get).await
    }

    /// Returns the keys that exist.
    pub(super) async fn multi_get(&mut self, keys: Vec<Vec<u8>>) -> Result<Vec<Found>> {
        let (namespace, level) = (self.shared.namespace, self.consistency());
        let get = |service: Service| async move {
            let keys: Vec<_> = keys.into_iter().map(Into::into).collect();
            let entries = service.multi_get(namespace, &keys, level).await?;
            let pairs = keys.iter().zip(entries);
            let found = pairs.filter_map(|(key, entry)| Some(Found::of(key, &entry?.entry)));
            Ok(found.collect())
        };
        self.send(false, get).await
    }

    /// Scans in a random direction, and returns the keys in ascending order.
    pub(super) async fn scan(&mut self, range: Range) -> Result<Vec<Found>> {
        let query = RangeQuery {
            namespace: self.shared.namespace.into(),
            range,
            reverse: self.rng.one_in(3),
            consistency: self.consistency(),
            ..RangeQuery::default()
        };
        let scan = |service: Service| async move {
            let is_reverse = query.reverse;
            let mut found = service.page(query, Entries::default()).await?.sink.0;
            if is_reverse {
                found.reverse();
            }
            Ok(found)
        };
        self.send(false, scan).await
    }

    /// Returns the versions that the operations wrote.
    pub(super) async fn batch(&mut self, ops: Vec<Op>) -> Result<Vec<Option<u64>>> {
        let namespace = self.shared.namespace;
        let write = |service: Service| async move {
            let written = service.batch(namespace, ops, Durability::Sync).await?;
            Ok(written.versions)
        };
        self.send(true, write).await
    }

    /// Sends calls as one group, and returns their results in the same order.
    pub(super) async fn group(
        &mut self,
        namespace: &'static str,
        id: Option<GroupId>,
        calls: Vec<Call>,
    ) -> Vec<Finished> {
        let count = calls.len();
        let group = CallGroup {
            id,
            namespace: namespace.into(),
            calls: calls.into_iter().map(Ok).collect(),
            durability: Durability::Sync,
            consistency: self.consistency(),
        };
        let shared = Arc::clone(&self.shared);
        let run = |service: Service| async move {
            let mut outcomes = service.start_group(group, &RateClient::Identity("sim".into()));
            let mut finished = BTreeMap::new();
            while !outcomes.is_done() {
                for Outcome { index, result, .. } in outcomes.next().await {
                    let end = shared.tick();
                    let earlier = finished.insert(index, Finished { result, end });
                    assert!(earlier.is_none(), "call {index} has two outcomes");
                }
            }
            assert_eq!(finished.len(), count, "a call has no outcome");
            Ok(finished.into_values().collect::<Vec<_>>())
        };
        match self.send(true, run).await {
            Ok(finished) => finished,
            Err(error) => {
                let end = self.shared.tick();
                let result = Err(error);
                vec![Finished { result, end }; count]
            }
        }
    }

    /// Repeats a scan until it is answered, which a healed store must do.
    pub(super) async fn final_scan(&mut self, range: Range) -> Result<Vec<Found>, String> {
        let mut tries = 0;
        loop {
            match self.scan(range.clone()).await {
                Ok(found) => return Ok(found),
                Err(error) if tries == 20 => {
                    return Err(format!("a scan fails on a healed store: {error}"));
                }
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
            tries += 1;
        }
    }
}

/// Whether a write that failed with this error may have taken effect.
pub(super) fn is_unknown(error: &Error) -> bool {
    error.code == Code::OutcomeUnknown
}

/// Whether a fault can cause this error.
fn is_excusable(error: &Error) -> bool {
    use Code::{Corruption, DiskFull, IoError, OutcomeUnknown};
    error.code.is_transient()
        || [OutcomeUnknown, DiskFull, IoError, Corruption].contains(&error.code)
}
