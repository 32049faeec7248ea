//! Key/value workload. Each client issues one request at a time to a random node and records the result in the history.
//!
//! A request runs as a task of the node that serves it. It pauses with the node, even between the read barrier and the
//! read, and dies with the node. Clients give up after a timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_engine::batch::Condition;
use firn_engine::key::NamespaceId;
use firn_engine::{Db, ScanOptions, SeqNo, WriteBatch};
use firn_io::rng::Rng;
use firn_replica::{Error, Node, Outcome, ReadLevel, Replicator, Write, Written};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Endpoint, Endpoints};
use crate::collections::CollectionClients;
use crate::counters::CounterClients;
use crate::history::{Counts, History, MAP_KEYS, Object};
use crate::hot_keys::HotKeys;
use crate::leases::Leases;
use crate::lincheck::{Map, Register, Value};
use crate::locks::LockClients;
use crate::net::Net;
use crate::phantoms::Phantoms;
use crate::queues::Queues;
use crate::read_sets::ReadSets;

/// Workload parameters.
#[derive(Clone, Copy, Debug)]
pub struct LoadSettings {
    /// Number of key/value clients.
    pub clients: u64,
    /// Maximum think time between requests, in milliseconds.
    pub think_ms: u64,
    /// Length of an epoch in milliseconds. Each epoch uses new keys.
    pub epoch_ms: u64,
    /// Number of independent keys per epoch.
    pub registers: u64,
    /// Number of key groups per epoch.
    pub maps: u64,
    /// Number of reads per ten requests.
    pub reads_in_ten: u64,
    /// Number of lease reads per ten reads.
    pub leases_in_ten: u64,
    /// Client timeout for each request.
    pub timeout: Duration,
    /// Number of clients that take locks.
    pub lock_clients: u64,
    /// Number of counter clients on the service layer.
    pub counter_clients: u64,
    /// Number of list and sorted-set clients on the service layer. They raise the cluster's format version.
    pub collection_clients: u64,
    /// Whether clients send bursts of commands, pipelines and scripts for one key.
    pub has_hot_keys: bool,
    /// Whether clients use blocking pops. Those clients start once the collection clients have raised the format
    /// version.
    pub has_queues: bool,
    /// Whether clients send scripts that scan.
    pub has_phantoms: bool,
    /// Whether clients send scripts whose keys and fields expire while the script runs.
    pub has_leases: bool,
    /// Whether clients send slow transactions with read sets. They raise the cluster's format version.
    pub has_read_sets: bool,
}

impl Default for LoadSettings {
    fn default() -> Self {
        Self {
            clients: 4,
            think_ms: 30,
            epoch_ms: 1200,
            registers: 3,
            maps: 1,
            reads_in_ten: 4,
            leases_in_ten: 0,
            timeout: Duration::from_secs(3),
            lock_clients: 0,
            counter_clients: 0,
            collection_clients: 0,
            has_hot_keys: false,
            has_queues: false,
            has_phantoms: false,
            has_leases: false,
            has_read_sets: false,
        }
    }
}

/// The running clients of all workloads.
#[derive(Debug)]
pub struct Load {
    history: Arc<Mutex<History>>,
    is_over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
    lock_clients: LockClients,
    counter_clients: CounterClients,
    collection_clients: CollectionClients,
    hot_keys: Option<HotKeys>,
    queues: Option<Queues>,
    phantoms: Option<Phantoms>,
    leases: Option<Leases>,
    read_sets: Option<ReadSets>,
    nodes: Arc<Mutex<Endpoints>>,
}

impl Load {
    /// Starts clients that send requests to random running nodes.
    pub fn start(cluster: &mut Cluster, settings: LoadSettings) -> Self {
        let history: Arc<Mutex<History>> = Arc::default();
        let is_over = Arc::new(AtomicBool::new(false));
        let epoch = Arc::new(AtomicU64::new(0));
        let mut tasks = Vec::new();
        for _ in 0..settings.clients {
            let client = Client {
                rng: Rng::new(cluster.rng.next_u64()),
                settings,
                endpoints: cluster.endpoints(),
                net: Arc::clone(&cluster.net),
                history: Arc::clone(&history),
                epoch: Arc::clone(&epoch),
            };
            tasks.push(tokio::spawn(client.run(Arc::clone(&is_over))));
        }
        let seed = cluster.rng.next_u64();
        Self {
            lock_clients: LockClients::start(
                cluster.endpoints(),
                seed,
                settings.lock_clients,
                false,
            ),
            counter_clients: CounterClients::start(
                &cluster.endpoints(),
                seed ^ 0xca11,
                settings.counter_clients,
            ),
            collection_clients: CollectionClients::start(
                &cluster.endpoints(),
                seed ^ 0xc011,
                settings.collection_clients,
                0,
            ),
            hot_keys: settings
                .has_hot_keys
                .then(|| HotKeys::start(cluster.endpoints(), seed ^ 0x407)),
            queues: settings
                .has_queues
                .then(|| Queues::start(&cluster.endpoints(), seed ^ 0xb10c)),
            leases: settings
                .has_leases
                .then(|| Leases::start(cluster.endpoints(), seed ^ 0x1ea5)),
            phantoms: settings
                .has_phantoms
                .then(|| Phantoms::start(cluster.endpoints(), seed ^ 0x5ea7)),
            read_sets: settings.has_read_sets.then(|| {
                let applied = Arc::clone(&cluster.invariant_checker);
                ReadSets::start(cluster.endpoints(), applied, seed ^ 0x5ca2)
            }),
            nodes: cluster.endpoints(),
            history,
            is_over,
            tasks,
        }
    }

    /// Returns the request counts so far.
    pub fn counts(&self) -> Counts {
        self.history.lock().counts
    }

    /// Stops the clients after their current requests.
    pub async fn stop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.phantoms.iter().for_each(Phantoms::wind_down);
        self.read_sets.iter().for_each(ReadSets::wind_down);
        for task in self.tasks.drain(..) {
            // The panic hook records panics.
            let _ = task.await;
        }
        let mut violations = self.lock_clients.stop().await;
        violations.extend(self.counter_clients.stop().await);
        violations.extend(self.collection_clients.stop().await);
        if let Some(hot_keys) = self.hot_keys.take() {
            match hot_keys.stop(&self.nodes).await {
                Ok(replies) => self.history.lock().counts.hot_commands += replies,
                Err(violation) => violations.push(violation),
            }
        }
        if let Some(queues) = self.queues.take() {
            match queues.stop(&self.nodes).await {
                Ok(popped) => self.history.lock().counts.blocking_pops += popped,
                Err(violation) => violations.push(violation),
            }
        }
        if let Some(phantoms) = self.phantoms.take() {
            match phantoms.stop(&self.nodes).await {
                Ok(replies) => self.history.lock().counts.scanning_scripts += replies,
                Err(violation) => violations.push(violation),
            }
        }
        if let Some(leases) = self.leases.take() {
            match leases.stop(&self.nodes).await {
                Ok(replies) => self.history.lock().counts.lease_scripts += replies,
                Err(violation) => violations.push(violation),
            }
        }
        if let Some(read_sets) = self.read_sets.take() {
            match read_sets.stop().await {
                Ok(commits) => self.history.lock().counts.read_sets += commits,
                Err(violation) => violations.push(violation),
            }
        }
        for violation in violations {
            self.history.lock().violation(violation);
        }
    }

    /// Stops the clients like [`Load::stop`] and returns their history.
    pub async fn end(mut self) -> History {
        self.stop().await;
        std::mem::take(&mut *self.history.lock())
    }
}

struct Client {
    rng: Rng,
    settings: LoadSettings,
    endpoints: Arc<Mutex<Endpoints>>,
    net: Arc<Net>,
    history: Arc<Mutex<History>>,
    epoch: Arc<AtomicU64>,
}

/// The result of a read: index within the object, value and version of each key found.
type ReadResult = Vec<(u8, Vec<u8>, SeqNo)>;

/// The outcome of a request.
enum RequestOutcome<T> {
    Done(T),
    /// The request was rejected and had no effect.
    Refused,
    Unknown,
}

impl Client {
    async fn run(mut self, is_over: Arc<AtomicBool>) {
        while !is_over.load(Ordering::Relaxed) {
            let at = tokio::time::Instant::now().duration_since(self.net.origin());
            let epoch = at.as_millis() as u64 / self.settings.epoch_ms.max(1);
            self.epoch.store(epoch, Ordering::Relaxed);
            let any = self.settings.registers + self.settings.maps;
            let number = self.rng.below(any + 1);
            let is_read = self.rng.below(10) < self.settings.reads_in_ten;
            if number == any {
                self.register(Object::Long, is_read).await;
            } else if number < self.settings.registers {
                let object = Object::Register(epoch, number as u8);
                self.register(object, is_read).await;
            } else {
                let object = Object::Map(epoch, (number - self.settings.registers) as u8);
                self.map(object, is_read).await;
            }
            let think = self.rng.between(100, self.settings.think_ms * 1000);
            sleep(Duration::from_micros(think)).await;
        }
    }

    /// Runs a request on a random node.
    async fn call<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &mut self,
        work: impl FnOnce(Node) -> F,
    ) -> RequestOutcome<T> {
        let chosen = {
            let endpoints = self.endpoints.lock();
            let at = self.rng.index(endpoints.len());
            endpoints.values().nth(at).cloned()
        };
        let Some(Endpoint { process, node, .. }) = chosen else {
            sleep(Duration::from_millis(20)).await;
            return RequestOutcome::Refused;
        };
        let task = process.spawn(work(node));
        let result = timeout(self.settings.timeout, task).await;
        let history = &mut *self.history.lock();
        let (reported, code) = match result {
            Ok(Ok(Ok(done))) => (RequestOutcome::Done(done), 0),
            Ok(Ok(Err(error))) if is_refusal(&error) => (RequestOutcome::Refused, 1),
            Ok(Ok(Err(_)) | Err(_)) | Err(_) => (RequestOutcome::Unknown, 2),
        };
        history.counts.refused += u64::from(code == 1);
        self.net.record_event(&[code], 1 << 40);
        reported
    }

    async fn read(&mut self, object: Object, parts: u8) -> Option<(u64, u64, ReadResult)> {
        let is_lease = self.rng.below(10) < self.settings.leases_in_ten;
        let level = if is_lease {
            ReadLevel::Lease
        } else {
            ReadLevel::Linearizable
        };
        let is_scan = parts > 1;
        let part = if is_scan { parts } else { 1 };
        // Leave a gap between the read barrier and the read, in which the node may be paused.
        let gap_us = self.rng.below(300);
        let begin = self.history.lock().tick();
        let read = self.call(move |node| async move {
            let point = node.read_barrier(level).await?;
            sleep(Duration::from_micros(gap_us)).await;
            let found = read_all(&point.db, object, part).map_err(Error::Engine)?;
            node.confirm_lease(&point).await?;
            Ok((found, point.index))
        });
        let RequestOutcome::Done((found, index)) = read.await else {
            return None;
        };
        let history = &mut *self.history.lock();
        let end = history.tick();
        history.counts.reads += 1;
        if let Some(index) = index {
            history.record_barrier(begin, end, index);
        }
        for (part, _, version) in &found {
            history.record_version(object.key(*part), begin, end, *version);
        }
        Some((begin, end, found))
    }

    /// Performs a write and records it. Returns `None` if the write was rejected. Otherwise returns its start time, its
    /// end time and whether it was applied; the last two are `None` if the outcome is unknown.
    async fn write(
        &mut self,
        object: Object,
        writes: &[(u8, Value)],
        condition: Option<(u8, Value)>,
        clear: Option<(u8, u8)>,
    ) -> Option<(u64, Option<u64>, Option<bool>)> {
        let ns = NamespaceId(0);
        let mut batch = WriteBatch::new();
        for &(part, value) in writes {
            let key = object.key(part);
            if value == 0 {
                batch.delete(ns, &key).expect("the key is within the limit");
            } else {
                let bytes = crate::history::encode(value);
                batch
                    .put(ns, &key, &bytes)
                    .expect("the value is within the limit");
            }
        }
        if let Some((start, end)) = clear {
            let (start, end) = (object.key(start), object.key(end));
            batch
                .delete_range(ns, &start, &end)
                .expect("the write is valid");
        }
        if let Some((part, expected)) = condition {
            let version = self.history.lock().version_of(expected);
            let condition = match version {
                Some(version) => Condition::VersionEquals(version),
                None => Condition::Absent,
            };
            let required = batch.require(ns, &object.key(part), condition);
            required.expect("the key is within the limit");
        }
        let write = Write::batch(&mut batch);
        let begin = self.history.lock().tick();
        let reported = self
            .call(move |node| async move { node.propose(write).await })
            .await;
        let history = &mut *self.history.lock();
        let written = match reported {
            RequestOutcome::Done(written) => written,
            RequestOutcome::Refused => {
                let values = writes.iter().map(|(_, value)| *value);
                values
                    .filter(|&value| value != 0)
                    .for_each(|value| history.record_rejection(value));
                return None;
            }
            RequestOutcome::Unknown => {
                history.counts.unknown += 1;
                return Some((begin, None, None));
            }
        };
        let end = history.tick();
        let Written { id, outcome } = written;
        history.record_write(begin, end, id.index);
        match outcome {
            Outcome::Written { first, .. } => {
                history.counts.writes += 1;
                for (&(part, value), version) in writes.iter().zip(first.0..) {
                    let version = SeqNo(version);
                    if value != 0 {
                        history.record_value(value, version);
                    }
                    history.record_version(object.key(part), begin, end, version);
                }
                Some((begin, Some(end), Some(true)))
            }
            Outcome::ConditionFailed { .. } if condition.is_some() => {
                let values = writes.iter().map(|(_, value)| *value);
                values
                    .filter(|&value| value != 0)
                    .for_each(|value| history.record_rejection(value));
                Some((begin, Some(end), Some(false)))
            }
            outcome => {
                history.violation(format!("unexpected write outcome {outcome:?}"));
                None
            }
        }
    }

    async fn register(&mut self, object: Object, is_read: bool) {
        if is_read {
            if let Some((begin, end, found)) = self.read(object, 1).await {
                let history = &mut *self.history.lock();
                let value = match found.first() {
                    Some((_, bytes, version)) => history.record_read(bytes, *version, object),
                    None => 0,
                };
                history.register(object, begin, Some(end), Register::Read(value));
            }
            return;
        }
        let fresh = self.history.lock().fresh();
        let choice = self.rng.below(10);
        if object == Object::Long || choice < 5 {
            let write = self.write(object, &[(0, fresh)], None, None).await;
            if let Some((begin, end, _)) = write {
                let mut history = self.history.lock();
                history.register(object, begin, end, Register::Write(fresh));
            }
        } else if choice < 6 {
            let write = self.write(object, &[(0, 0)], None, None).await;
            if let Some((begin, end, _)) = write {
                let mut history = self.history.lock();
                history.register(object, begin, end, Register::Write(0));
            }
        } else {
            // The expected value is usually, but not always, the current one.
            let expected = self.guess(object, 0).await;
            let condition = Some((0, expected));
            let write = self.write(object, &[(0, fresh)], condition, None).await;
            if let Some((begin, end, is_done)) = write {
                let op = Register::Cas {
                    expected,
                    new: fresh,
                    is_done,
                };
                self.history.lock().register(object, begin, end, op);
            }
        }
    }

    /// Picks an expected value for a conditional write: usually from a recorded read, otherwise 0 (absent).
    async fn guess(&mut self, object: Object, part: u8) -> Value {
        if self.rng.one_in(4) {
            return 0;
        }
        let full_range = match object {
            Object::Map(..) => MAP_KEYS,
            _ => 1,
        };
        let Some((begin, end, found)) = self.read(object, full_range).await else {
            return 0;
        };
        let history = &mut *self.history.lock();
        let values: Vec<(u8, Value)> = found
            .iter()
            .map(|(part, bytes, version)| (*part, history.record_read(bytes, *version, object)))
            .collect();
        let value = values.iter().find(|(found, _)| *found == part);
        let value = value.map_or(0, |(_, value)| *value);
        match object {
            Object::Map(..) => {
                history.map(object, begin, Some(end), Map::Scan(0, full_range, values))
            }
            _ => history.register(object, begin, Some(end), Register::Read(value)),
        }
        value
    }

    async fn map(&mut self, object: Object, is_read: bool) {
        if is_read {
            if let Some((begin, end, found)) = self.read(object, MAP_KEYS).await {
                let history = &mut *self.history.lock();
                let values = found
                    .iter()
                    .map(|(part, bytes, version)| {
                        (*part, history.record_read(bytes, *version, object))
                    })
                    .collect();
                let op = Map::Scan(0, MAP_KEYS, values);
                history.map(object, begin, Some(end), op);
            }
            return;
        }
        let one = self.rng.below(u64::from(MAP_KEYS)) as u8;
        let other = self.rng.below(u64::from(MAP_KEYS)) as u8;
        let mut writes = vec![(one, self.history.lock().fresh())];
        if other != one {
            let value = if self.rng.one_in(4) {
                0
            } else {
                self.history.lock().fresh()
            };
            writes.push((other, value));
        }
        match self.rng.below(10) {
            0..=5 => {
                let write = self.write(object, &writes, None, None).await;
                if let Some((begin, end, _)) = write {
                    let mut history = self.history.lock();
                    history.map(object, begin, end, Map::Write(writes));
                }
            }
            6 => {
                let (start, end) = (one.min(other), one.max(other) + 1);
                let write = self.write(object, &[], None, Some((start, end))).await;
                if let Some((begin, done, _)) = write {
                    let mut history = self.history.lock();
                    history.map(object, begin, done, Map::Clear(start, end));
                }
            }
            _ => {
                let expected = self.guess(object, one).await;
                let condition = Some((one, expected));
                let write = self.write(object, &writes, condition, None).await;
                if let Some((begin, end, is_done)) = write {
                    let op = Map::WriteIf(one, expected, writes, is_done);
                    self.history.lock().map(object, begin, end, op);
                }
            }
        }
    }
}

fn read_all(db: &Db, object: Object, parts: u8) -> firn_engine::Result<ReadResult> {
    let namespace = db.default_namespace();
    if parts == 1 {
        let entry = db.get_entry(&namespace, &object.key(0))?;
        let found = entry.map(|entry| (0, entry.value.to_vec(), entry.version));
        return Ok(found.into_iter().collect());
    }
    let mut found = Vec::new();
    let range = ScanOptions::range(object.key(0), object.key(parts));
    let mut scan = db.scan(&namespace, range)?;
    while scan.next()? {
        let part = scan.key().last().map_or(0, |digit| digit - b'0');
        found.push((part, scan.value().to_vec(), scan.version()));
    }
    Ok(found)
}

/// Whether an error guarantees that nothing was written.
fn is_refusal(error: &Error) -> bool {
    matches!(
        error,
        Error::NotLeader { .. }
            | Error::NoQuorum
            | Error::Overloaded
            | Error::DiskFull
            | Error::InvalidArgument(_)
    )
}
