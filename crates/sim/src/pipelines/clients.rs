//! The clients. Each keeps a connection to a random node for some pipelines, and reads replies while it sends.
//!
//! The server's side of a connection is a task of its node, so it pauses and dies with the node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_common::cancellation::Cancellation;
use firn_io::rng::{Rng, SeededEntropy};
use firn_resp::Frontend;
use firn_resp::connection::Accepted;
use firn_resp::host::NoTelemetry;
use firn_resp::settings::Settings;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, ReadHalf, WriteHalf};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{CONVERGE_TIMEOUT, Endpoint};
use crate::commands::UpgradedNodes;
use crate::pipelines::generator::{DATABASES, Generator, Request};
use crate::pipelines::judge::{Judge, Observed};
use crate::pipelines::wire::{Reply, Undecoded, encode};
use crate::shards::store::Access;

/// The namespace of database 1.
pub(super) const SECOND_DATABASE: &str = "db1";
const CLIENTS: usize = 4;
/// A reply that takes longer counts as missing. It exceeds the fault phase plus any timeout of the server.
const MAX_SILENCE: Duration = Duration::from_secs(60);
/// The capacities of a connection's buffers, in bytes.
const BUFFER_BYTES: [usize; 3] = [4 << 10, 64 << 10, 1 << 20];
/// The number of pairs that one pipeline reads at the end.
const FINAL_READS: usize = 16;

/// What the clients share.
pub(super) struct Clients {
    access: Arc<Access>,
    frontends: Mutex<Vec<(Endpoint, Frontend)>>,
    upgraded: Mutex<UpgradedNodes>,
    generator: Mutex<Generator>,
    pub(super) judge: Mutex<Judge>,
    /// A description of each connection that a running node closed while a reply was outstanding.
    pub(super) closures: Mutex<Vec<String>>,
    pub(super) events: Mutex<BTreeMap<&'static str, u64>>,
    ticks: AtomicU64,
    must_stop: AtomicBool,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

pub(super) struct Connection {
    id: u64,
    pub(super) node: Endpoint,
    pub(super) reader: ReadHalf<DuplexStream>,
    pub(super) writer: WriteHalf<DuplexStream>,
    /// Cancels the connection's requests. A real server does that only during an outage, but here it may happen at any
    /// moment.
    pub(super) cancellation: Cancellation,
}

/// A pipeline as bytes.
#[derive(Default)]
struct Encoded {
    bytes: Vec<u8>,
    /// Where each request ends.
    ends: Vec<usize>,
    /// The number of commands of each request.
    counts: Vec<usize>,
}

impl Encoded {
    fn new(requests: &[Request]) -> Self {
        let mut encoded = Self::default();
        for commands in requests.iter().map(Request::commands) {
            for command in &commands {
                encode(command, &mut encoded.bytes);
            }
            encoded.ends.push(encoded.bytes.len());
            encoded.counts.push(commands.len());
        }
        encoded
    }
}

impl Clients {
    pub(super) fn new(access: Arc<Access>, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            access,
            frontends: Mutex::default(),
            upgraded: Mutex::default(),
            generator: Mutex::new(Generator::new(seed)),
            judge: Mutex::default(),
            closures: Mutex::default(),
            events: Mutex::default(),
            ticks: AtomicU64::new(0),
            must_stop: AtomicBool::new(false),
            tasks: Mutex::default(),
        })
    }

    /// Starts the clients, which pause for up to `think_ms` before each pipeline.
    pub(super) fn start(self: &Arc<Self>, think_ms: u64, rng: &mut Rng) {
        self.must_stop.store(false, Ordering::Relaxed);
        for _ in 0..CLIENTS {
            let client = Arc::clone(self).run(think_ms, Rng::new(rng.next_u64()));
            self.tasks.lock().push(tokio::spawn(client));
        }
    }

    /// Makes each client stop after its current pipeline.
    pub(super) fn wind_down(&self) {
        self.must_stop.store(true, Ordering::Relaxed);
    }

    /// Waits until the clients have stopped.
    pub(super) async fn stop(&self) {
        self.wind_down();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            // The panic hook records panics.
            let _ = task.await;
        }
    }

    /// Reads every pair that was used, which a healed store must allow.
    pub(super) async fn read_all(&self, mut rng: Rng) -> Result<(), String> {
        let since = self.tick();
        let deadline = Instant::now() + CONVERGE_TIMEOUT;
        for database in 0..DATABASES {
            loop {
                let unread = self.judge.lock().unread(database, since);
                if unread.is_empty() {
                    break;
                }
                let refusal = self.judge.lock().first_refusal.take();
                if Instant::now() > deadline {
                    return Err(format!(
                        "a healed store does not read {:?}: {refusal:?}",
                        unread[0]
                    ));
                }
                let mut requests = vec![Request::select(database)];
                requests.extend(unread.into_iter().take(FINAL_READS).map(Request::read));
                // Skip the check that all voters are upgraded. A voter may stay down for good before any client has
                // seen its upgrade, and such a voter runs no command.
                if let Some(node) = self.access.any_node(&mut rng)
                    && let Some(mut connection) = self.connect_to(node, &mut rng)
                {
                    self.exchange(&mut connection, &requests, Duration::MAX, &mut rng)
                        .await?;
                }
                sleep(Duration::from_millis(20)).await;
            }
        }
        Ok(())
    }

    pub(super) fn count(&self, event: &'static str) {
        *self.events.lock().entry(event).or_default() += 1;
    }

    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::Relaxed)
    }

    async fn run(self: Arc<Self>, think_ms: u64, mut rng: Rng) {
        let mut current = None;
        let mut database = 0;
        loop {
            sleep(Duration::from_millis(rng.between(1, think_ms))).await;
            if self.must_stop.load(Ordering::Relaxed) {
                return;
            }
            if current.is_none() || rng.one_in(6) {
                current = self.connect(&mut rng);
                database = 0;
            }
            let Some(connection) = &mut current else {
                continue;
            };
            let requests = self.generator.lock().pipeline(&mut database);
            let leaves_after = match rng.below(20) {
                0 => Duration::from_millis(rng.below(10)),
                1 | 2 => Duration::from_millis(rng.below(1_000)),
                _ => Duration::MAX,
            };
            match self
                .exchange(connection, &requests, leaves_after, &mut rng)
                .await
            {
                Ok(true) => {}
                Ok(false) => current = None,
                Err(violation) => return self.access.checker.violation(violation),
            }
        }
    }

    pub(super) fn connect(&self, rng: &mut Rng) -> Option<Connection> {
        let node = self.access.any_node(rng)?;
        if !self.upgraded.lock().allow(&self.access.nodes, &node) {
            return None;
        }
        self.connect_to(node, rng)
    }

    pub(super) fn connect_to(&self, node: Endpoint, rng: &mut Rng) -> Option<Connection> {
        // Do not use a node that lacks the namespace yet. It would block a thread to create it, and the simulator has
        // only one.
        node.node.db().namespace(SECOND_DATABASE).ok()?;
        // Load the users, as a real server does when it starts.
        node.core.store().refresh_access().ok()?;
        let (stream, far_end) = tokio::io::duplex(BUFFER_BYTES[rng.index(BUFFER_BYTES.len())]);
        let accepted = Accepted {
            stream: Box::new(BufReader::with_capacity(1, far_end)),
            // A made-up address. It only lets the rate limiter distinguish clients.
            address: format!("127.0.0.{}:1", rng.between(1, 4)),
            local_address: String::new(),
            certificate_name: None,
        };
        let frontend = self.frontend_of(&node);
        let cancellation = Cancellation::of_client(|| false);
        let serving = frontend.serve(accepted, frontend.add_thread());
        node.process.spawn(cancellation.clone().scope(serving));
        let (reader, writer) = tokio::io::split(stream);
        Some(Connection {
            id: self.tick(),
            node,
            reader,
            writer,
            cancellation,
        })
    }

    /// Returns the node's Redis front end, and creates it at first use. Pub/Sub messages are not relayed between nodes
    /// here.
    fn frontend_of(&self, node: &Endpoint) -> Frontend {
        let mut frontends = self.frontends.lock();
        frontends.retain(|(other, _)| self.is_running(other));
        let known = frontends
            .iter()
            .find(|(other, _)| Arc::ptr_eq(&other.process, &node.process));
        if let Some((_, frontend)) = known {
            return frontend.clone();
        }
        let entropy = Arc::new(SeededEntropy::new(self.tick()));
        let frontend = Frontend::new(
            node.core.clone(),
            None,
            Arc::new(NoTelemetry),
            entropy,
            &Settings::default(),
        );
        frontends.push((node.clone(), frontend.clone()));
        frontend
    }

    /// Sends a pipeline, and passes its replies to the judge. Returns whether all have arrived.
    async fn exchange(
        &self,
        connection: &mut Connection,
        requests: &[Request],
        leaves_after: Duration,
        rng: &mut Rng,
    ) -> Result<bool, String> {
        let encoded = Encoded::new(requests);
        let expected = encoded.counts.iter().sum();
        let started = Instant::now();
        let mut begins = Vec::new();
        let mut replies = Vec::new();
        let received = tokio::select! {
            biased;
            received = self.receive(&mut connection.reader, expected, &mut replies) => Some(received),
            () = self.send(&mut connection.writer, &encoded, &mut begins, rng) => None,
            () = sleep(leaves_after) => None,
        };
        let node = &connection.node;
        let describe = |problem: &str| {
            let commands = requests.iter().flat_map(Request::commands);
            let shortened: Vec<_> = commands.map(|command| format!("{command:.24}")).collect();
            format!(
                "node {} of cluster {}, after {:?} and {} of {expected} replies: {problem}; sent {shortened:?}",
                node.node.id(),
                node.cluster,
                started.elapsed(),
                replies.len(),
            )
        };
        let is_complete = replies.len() == expected;
        match received {
            Some(Err(problem)) => return Err(describe(&problem)),
            Some(Ok(())) if is_complete => self.count("pipelines answered"),
            Some(Ok(())) if self.is_running(node) => {
                self.count("pipelines closed by a running node");
                self.closures
                    .lock()
                    .push(describe("the connection was closed"));
            }
            Some(Ok(())) => self.count("pipelines whose node died"),
            None => {
                connection.cancellation.cancel();
                self.count("pipelines whose client left");
            }
        }
        let mut rest = &replies[..];
        for ((request, begin), count) in requests.iter().zip(begins).zip(encoded.counts) {
            let own;
            (own, rest) = rest.split_at(count.min(rest.len()));
            let seen = Observed {
                connection: connection.id,
                begin,
                end: own.get(count - 1).map(|(tick, _)| *tick),
                replies: own.iter().map(|(_, reply)| reply.clone()).collect(),
            };
            if seen.end.is_some_and(|end| end < begin) {
                return Err(describe("a reply came before its command"));
            }
            let recorded = self.judge.lock().record(request, &seen);
            recorded.map_err(|problem| describe(&problem))?;
        }
        if is_complete && !rest.is_empty() {
            return Err(describe("a reply came before its command"));
        }
        Ok(is_complete)
    }

    fn is_running(&self, node: &Endpoint) -> bool {
        let running = self.access.nodes.lock();
        running
            .values()
            .any(|other| Arc::ptr_eq(&other.process, &node.process))
    }

    /// Sends the bytes in random pieces, and records a tick before the last piece of each request. Never returns.
    async fn send(
        &self,
        writer: &mut WriteHalf<DuplexStream>,
        encoded: &Encoded,
        begins: &mut Vec<u64>,
        rng: &mut Rng,
    ) {
        let length = encoded.bytes.len();
        let cut_count = [0, 0, 1, 4][rng.index(4)];
        let mut cuts: Vec<usize> = (0..cut_count).map(|_| rng.index(length)).collect();
        cuts.push(length);
        cuts.sort_unstable();
        let mut sent = 0;
        for cut in cuts {
            let complete = encoded.ends.partition_point(|end| *end <= cut);
            begins.resize_with(complete, || self.tick());
            if writer.write_all(&encoded.bytes[sent..cut]).await.is_err() {
                break;
            }
            sent = cut;
            let max_pause_ms = if rng.one_in(8) { 100 } else { 5 };
            sleep(Duration::from_millis(rng.below(max_pause_ms))).await;
        }
        std::future::pending().await
    }

    /// Reads replies, each with its tick, until there are `expected` or the connection is closed.
    pub(super) async fn receive(
        &self,
        reader: &mut ReadHalf<DuplexStream>,
        expected: usize,
        replies: &mut Vec<(u64, Reply)>,
    ) -> Result<(), String> {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES[0]);
        while replies.len() < expected {
            match timeout(MAX_SILENCE, reader.read_buf(&mut buffer)).await {
                Ok(Ok(1..)) => {}
                Ok(_) => return Ok(()),
                Err(_) => return Err("a reply is missing, and the connection stays open".into()),
            }
            let text = buffer
                .utf8_chunks()
                .next()
                .map_or("", |chunk| chunk.valid());
            let mut rest = text;
            let mut consumed = 0;
            loop {
                match Reply::decode(&mut rest) {
                    Ok(reply) => replies.push((self.tick(), reply)),
                    Err(Undecoded::Incomplete) => break,
                    Err(Undecoded::Malformed) => {
                        return Err(format!("malformed reply {:?}", &text[consumed..]));
                    }
                }
                consumed = text.len() - rest.len();
            }
            buffer.drain(..consumed);
        }
        if replies.len() > expected || !buffer.is_empty() {
            return Err("there are more replies than commands".into());
        }
        Ok(())
    }
}
