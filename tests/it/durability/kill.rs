//! Repeated `kill -9` of a server process under load, on one data directory.
//!
//! In each round, writers and a maintenance client (flush, compaction, checkpoint) send HTTP requests. At a random time
//! the process is killed, or occasionally stopped gracefully. It is killed up to three more times during recovery.
//! Then it is restarted and all its data is read.
//!
//! Each writer owns keys in two namespaces and has one request in flight. The recovered data must therefore equal the
//! state after its last acknowledged write, with the unanswered write applied fully or not at all. Anything else is a
//! lost write, a torn batch or a phantom value. Both `sync` and `buffered` writes must survive a process crash. Once a
//! write is observed as present or absent, later rounds must agree.
//!
//! `cargo xtask kill --rounds N --seed S` runs longer. A seed reproduces the writes, but not the timing of the kills.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use firn_io::rng::Rng;
use firn_testkit::http::Connection;
use firn_testkit::process::child::ChildExt;
use firn_testkit::process::{Server, TestDir, spawn};
use serde_json::{Value, json};

const WRITERS: usize = 6;
/// Keys per writer and namespace. The number is small, so that most keys are overwritten and deleted.
const KEYS: u64 = 1500;
const NAMESPACES: [&str; 2] = ["default", "other"];
/// The minimum memory budget: 1 MiB memtables, flushed several times a second.
const SETTINGS: [&str; 4] = ["--memory", "8MiB", "--log-level", "warn"];

/// Namespace and number of a key.
type Key = (usize, u64);
type State = BTreeMap<Key, String>;

fn key_text(writer: usize, number: u64) -> String {
    format!("w{writer}/{number:05}")
}

/// One step of a write.
#[derive(Clone, Debug)]
enum Step {
    Put(Key, String),
    Delete(Key),
    DeleteRange(usize, u64, u64),
}

/// An atomic write of one or more steps.
#[derive(Clone, Debug)]
struct Write {
    steps: Vec<Step>,
    /// Makes the write conditional on the first step's key being absent.
    if_absent: bool,
}

impl Write {
    fn condition_holds(&self, state: &State) -> bool {
        match self.steps.first() {
            Some(Step::Put(key, _)) if self.if_absent => !state.contains_key(key),
            _ => true,
        }
    }

    fn apply(&self, state: &mut State) {
        if !self.condition_holds(state) {
            return;
        }
        for step in &self.steps {
            match step {
                Step::Put(key, value) => {
                    state.insert(*key, value.clone());
                }
                Step::Delete(key) => {
                    state.remove(key);
                }
                Step::DeleteRange(ns, start, end) => {
                    state.retain(|(key_ns, number), _| {
                        key_ns != ns || !(start..end).contains(&number)
                    });
                }
            }
        }
    }
}

/// Event counts over all rounds.
#[derive(Debug, Default)]
struct Counts {
    sync: AtomicU64,
    buffered: AtomicU64,
    batches: AtomicU64,
    range_deletes: AtomicU64,
    refused: AtomicU64,
    reads: AtomicU64,
    flushes: AtomicU64,
    compactions: AtomicU64,
    checkpoints: AtomicU64,
    unanswered_applied: u64,
    unanswered_not_applied: u64,
    kills: u64,
    kills_in_recovery: u64,
    stops: u64,
}

fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}

struct Writer {
    id: usize,
    random: Rng,
    /// Expected state after all acknowledged writes.
    state: State,
    /// The unanswered write, if any.
    pending: Option<Write>,
    written: u64,
}

impl Writer {
    fn key(&mut self) -> Key {
        (self.random.index(NAMESPACES.len()), self.random.below(KEYS))
    }

    /// Generates a unique value.
    fn value(&mut self) -> String {
        self.written += 1;
        let len = match self.random.below(100) {
            0..70 => self.random.between(0, 400),
            70..95 => self.random.between(400, 4_000),
            // Large ones live in blob files.
            _ => self.random.between(4_000, 40_000),
        };
        let mut value = format!("{}.{}:", self.id, self.written);
        let mut bits = 0;
        for i in 0..len {
            if i % 8 == 0 {
                bits = self.random.next_u64();
            }
            value.push(char::from(b'a' + (bits >> (i % 8 * 8)) as u8 % 26));
        }
        value
    }

    fn step(&mut self) -> Step {
        match self.random.below(20) {
            0..3 => Step::Delete(self.key()),
            3 => {
                let (ns, start) = self.key();
                let end = start + self.random.between(1, KEYS / 20);
                Step::DeleteRange(ns, start, end)
            }
            _ => {
                let key = self.key();
                Step::Put(key, self.value())
            }
        }
    }

    /// Writes and reads until the server is gone.
    ///
    /// # Errors
    /// Fails if the server returns a wrong response.
    fn session(&mut self, address: &str, counts: &Counts) -> Result<(), String> {
        let Ok(mut http) = Connection::open(address) else {
            return Ok(());
        };
        loop {
            let gone = if self.random.one_in(8) {
                self.read(&mut http, counts)?
            } else {
                self.write(&mut http, counts)?
            };
            if gone {
                return Ok(());
            }
        }
    }

    /// Reads what this writer wrote. Returns whether the server is gone.
    fn read(&mut self, http: &mut Connection, counts: &Counts) -> Result<bool, String> {
        let key = self.key();
        let target = key_target(self.id, key);
        let Ok(reply) = http.request("GET", &target, b"") else {
            return Ok(true);
        };
        let expected = self.state.get(&key);
        let is_correct = match (reply.status, expected) {
            (200, Some(value)) => reply.body == value.as_bytes(),
            (404, None) => true,
            (503, _) => return Ok(true),
            _ => false,
        };
        add(&counts.reads, 1);
        if is_correct {
            return Ok(false);
        }
        let expected = expected.map_or("nothing", |value| shorten(value));
        let text = String::from_utf8_lossy(&reply.body);
        let found = format!("{} {}", reply.status, shorten(&text));
        Err(format!("GET {target}: {found}, expected {expected}"))
    }

    /// Sends a random write. Returns whether the server is gone.
    fn write(&mut self, http: &mut Connection, counts: &Counts) -> Result<bool, String> {
        let sync = self.random.one_in(2);
        let durability = if sync { "sync" } else { "buffered" };
        let batch = self.random.one_in(4);
        let steps = if batch { self.random.between(2, 40) } else { 1 };
        let mut write = Write {
            steps: (0..steps).map(|_| self.step()).collect(),
            if_absent: false,
        };
        write.if_absent = matches!(write.steps[0], Step::Put(..)) && self.random.one_in(8);
        let holds = write.condition_holds(&self.state);
        let answer = send(http, self.id, &write, batch, durability);
        let Ok(reply) = answer else {
            self.pending = Some(write);
            return Ok(true);
        };
        match reply.status {
            200 | 201 | 204 if holds => {
                add(if sync { &counts.sync } else { &counts.buffered }, 1);
                add(&counts.batches, u64::from(batch));
                let ranges = write.steps.iter();
                let ranges = ranges.filter(|step| matches!(step, Step::DeleteRange(..)));
                add(&counts.range_deletes, ranges.count() as u64);
                write.apply(&mut self.state);
                Ok(false)
            }
            412 if !holds => Ok(false),
            // Nothing was written: the server is overloaded or shutting down.
            503 => {
                add(&counts.refused, 1);
                Ok(false)
            }
            status => {
                let body = String::from_utf8_lossy(&reply.body);
                Err(format!("{write:?}: {status} {}", shorten(&body)))
            }
        }
    }

    /// Checks the recovered state against the expected state, and adopts it as the new baseline. Returns whether the
    /// unanswered write was applied, if there was one.
    fn check_recovered(&mut self, seen: State) -> Result<Option<bool>, String> {
        let pending = self.pending.take();
        if seen == self.state {
            return Ok(pending.map(|_| false));
        }
        let mut with_pending = self.state.clone();
        if let Some(write) = &pending {
            write.apply(&mut with_pending);
        }
        if seen == with_pending {
            self.state = with_pending;
            return Ok(Some(true));
        }
        let mut keys: Vec<&Key> = with_pending.keys().chain(seen.keys()).collect();
        keys.sort();
        keys.dedup();
        let wrong = keys.into_iter().filter(|key| {
            seen.get(key) != with_pending.get(key) && seen.get(key) != self.state.get(key)
        });
        let mut text = format!("writer {}, in flight: {pending:.200?}", self.id);
        for key in wrong.take(10) {
            let show = |state: &State| {
                state
                    .get(key)
                    .map_or("nothing", |value| shorten(value))
                    .to_owned()
            };
            text.push_str(&format!(
                "\n  {key:?}: found {}, written {}",
                show(&seen),
                show(&with_pending)
            ));
        }
        Err(text)
    }
}

fn shorten(text: &str) -> &str {
    text.get(..60).unwrap_or(text)
}

fn key_target(writer: usize, (ns, number): Key) -> String {
    format!(
        "/v1/ns/{}/keys/{}",
        NAMESPACES[ns],
        key_text(writer, number)
    )
}

fn send(
    http: &mut Connection,
    writer: usize,
    write: &Write,
    batch: bool,
    durability: &str,
) -> std::io::Result<firn_testkit::http::Reply> {
    let query = format!("?durability={durability}");
    if !batch {
        return match &write.steps[0] {
            Step::Put(key, value) => {
                let target = key_target(writer, *key) + &query;
                let condition = if write.if_absent {
                    "If-None-Match: *\r\n"
                } else {
                    ""
                };
                http.request_with("PUT", &target, condition, value.as_bytes())
            }
            Step::Delete(key) => http.request("DELETE", &(key_target(writer, *key) + &query), b""),
            Step::DeleteRange(ns, start, end) => {
                let (ns, start, end) = (
                    NAMESPACES[*ns],
                    key_text(writer, *start),
                    key_text(writer, *end),
                );
                let target = format!("/v1/ns/{ns}/range{query}&start={start}&end={end}");
                http.request("DELETE", &target, b"")
            }
        };
    }
    let op = |(i, step): (usize, &Step)| match step {
        Step::Put((ns, number), value) => json!({
            "op": "put", "ns": NAMESPACES[*ns], "key": key_text(writer, *number), "value": value,
            "if_absent": i == 0 && write.if_absent,
        }),
        Step::Delete((ns, number)) => {
            json!({ "op": "delete", "ns": NAMESPACES[*ns], "key": key_text(writer, *number) })
        }
        Step::DeleteRange(ns, start, end) => json!({
            "op": "delete_range", "ns": NAMESPACES[*ns],
            "start": key_text(writer, *start), "end": key_text(writer, *end),
        }),
    };
    let ops: Vec<Value> = write.steps.iter().enumerate().map(op).collect();
    let body = json!({ "ops": ops }).to_string();
    http.request("POST", &format!("/v1/batch{query}"), body.as_bytes())
}

/// Reads all data from the server, grouped by writer.
fn read_all(address: &str) -> Result<Vec<State>, String> {
    let mut states = vec![State::new(); WRITERS];
    let mut http = Connection::open(address).map_err(|e| e.to_string())?;
    for (ns, name) in NAMESPACES.iter().enumerate() {
        let target = format!("/v1/ns/{name}/range");
        let reply = http.request_with("GET", &target, "Accept: application/x-ndjson\r\n", b"");
        let reply = reply.map_err(|e| format!("{target}: {e}"))?;
        let text = String::from_utf8_lossy(&reply.body);
        if reply.status != 200 {
            return Err(format!("{target}: {} {text}", reply.status));
        }
        let (mut count, mut is_complete) = (0, false);
        for line in text.lines() {
            let line: Value = serde_json::from_str(line).map_err(|e| format!("{target}: {e}"))?;
            if line["end"] == true {
                is_complete = line["count"] == count;
                continue;
            }
            count += 1;
            let parsed = line["key"].as_str().and_then(|key| {
                let (writer, number) = key.strip_prefix('w')?.split_once('/')?;
                Some((writer.parse::<usize>().ok()?, number.parse().ok()?))
            });
            let (Some((writer, number)), Some(value)) = (parsed, line["value"].as_str()) else {
                return Err(format!("nobody wrote {line:.200}"));
            };
            let Some(state) = states.get_mut(writer) else {
                return Err(format!("nobody wrote {line:.200}"));
            };
            state.insert((ns, number), value.to_owned());
        }
        if !is_complete {
            return Err(format!(
                "{target}: the trailer is missing, or its count is not {count}"
            ));
        }
    }
    Ok(states)
}

/// Flushes, compacts, makes checkpoints, looks at the counters, until the server is gone. Returns
/// the directories of the checkpoints that were acknowledged.
fn run_admin_requests(address: &str, random: &mut Rng, counts: &Counts) -> Vec<String> {
    let mut checkpoints = Vec::new();
    let Ok(mut http) = Connection::open(address) else {
        return checkpoints;
    };
    let mut seen = (0, 0);
    loop {
        let done = match random.below(60) {
            0..4 => http.request("POST", "/v1/admin/flush", b""),
            4 => http.request("POST", "/v1/admin/compact", b""),
            5 => http.request("POST", "/v1/admin/checkpoint", b"{}"),
            _ => http.request("GET", "/v1/admin/stats", b""),
        };
        let Ok(reply) = done else { break };
        if let Ok(stats) = serde_json::from_slice::<Value>(&reply.body) {
            checkpoints.extend(stats["path"].as_str().map(str::to_owned));
            let counter = |name: &str| stats["counters"][name].as_u64();
            if let (Some(flushes), Some(compactions)) = (counter("flushes"), counter("compactions"))
            {
                seen = (flushes, compactions);
            }
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    add(&counts.flushes, seen.0);
    add(&counts.compactions, seen.1);
    add(&counts.checkpoints, checkpoints.len() as u64);
    checkpoints
}

/// State shared by all rounds.
struct KillTest {
    test_dir: TestDir,
    random: Rng,
    writers: Vec<Writer>,
    counts: Counts,
    /// Duration of the last startup, used to time kills during recovery.
    startup_time: Duration,
}

impl KillTest {
    fn new(seed: u64) -> Self {
        let writer = |id: usize| Writer {
            id,
            random: Rng::new(seed.wrapping_mul(1_000_003).wrapping_add(id as u64)),
            state: State::new(),
            pending: None,
            written: 0,
        };
        Self {
            test_dir: TestDir::new(),
            random: Rng::new(seed),
            writers: (0..WRITERS).map(writer).collect(),
            counts: Counts::default(),
            startup_time: Duration::from_millis(20),
        }
    }

    fn start(&mut self) -> Result<Server, String> {
        let started = Instant::now();
        let server = Server::try_start(&self.test_dir.path("d"), &SETTINGS)
            .map_err(|result| format!("the server does not start: {result:?}"))?;
        self.startup_time = started.elapsed();
        Ok(server)
    }

    fn pause(&mut self, longest: Duration) {
        let micros = self.random.below(longest.as_micros() as u64 + 1);
        std::thread::sleep(Duration::from_micros(micros));
    }

    fn round(&mut self, number: u64, last: bool) -> Result<(), String> {
        let mut server = self.start()?;
        let mut http = Connection::open(&server.address).map_err(|e| e.to_string())?;
        let created = http.request("PUT", "/v1/ns/other", b"");
        created.map_err(|e| format!("the namespace: {e}"))?;

        let killed = AtomicBool::new(false);
        let slowdown = setting("FIRN_KILL_SLOWDOWN", 1);
        let longest = Duration::from_millis(self.random.between(20, 900) * slowdown);
        let load_time = Duration::from_micros(self.random.below(longest.as_micros() as u64));
        let is_graceful = self.random.one_in(10);
        let mut admin_rng = Rng::new(self.random.next_u64());
        let (writers, counts) = (&mut self.writers, &self.counts);
        let address = server.address.clone();
        let (address, killed_ref) = (&address, &killed);
        let (sessions, checkpoints) = std::thread::scope(|scope| {
            let sessions: Vec<_> = writers
                .iter_mut()
                .map(|writer| {
                    scope.spawn(move || {
                        let result = writer.session(address, counts);
                        // A server that exits before the kill also fails the test.
                        let exited_by_itself = !killed_ref.load(Ordering::SeqCst);
                        result.and(if exited_by_itself {
                            Err("the server went away".into())
                        } else {
                            Ok(())
                        })
                    })
                })
                .collect();
            let admin_thread =
                scope.spawn(move || run_admin_requests(address, &mut admin_rng, counts));
            std::thread::sleep(load_time);
            killed.store(true, Ordering::SeqCst);
            if is_graceful {
                server.signal("TERM");
            } else {
                let _ = server.child.kill();
            }
            let result: Vec<Result<(), String>> = sessions
                .into_iter()
                .map(|session| session.join().unwrap())
                .collect();
            (result, admin_thread.join().unwrap())
        });
        let code = server.wait();
        if is_graceful {
            self.counts.stops += 1;
            if code != 0 {
                return Err(format!("the server exited with code {code} after SIGTERM"));
            }
        } else {
            self.counts.kills += 1;
        }
        sessions.into_iter().collect::<Result<(), String>>()?;

        for _ in 0..self.random.below(4) {
            let mut child = spawn(&self.test_dir.path("d"), &SETTINGS);
            self.pause(self.startup_time.mul_f64(1.2));
            let _ = child.kill();
            child.wait_or_kill();
            self.counts.kills_in_recovery += 1;
        }

        let mut server = self.start()?;
        let seen = read_all(&server.address)?;
        for (writer, seen) in self.writers.iter_mut().zip(seen) {
            match writer.check_recovered(seen)? {
                Some(true) => self.counts.unanswered_applied += 1,
                Some(false) => self.counts.unanswered_not_applied += 1,
                None => {}
            }
        }
        for checkpoint in checkpoints {
            self.verify(&checkpoint)?;
            std::fs::remove_dir_all(&checkpoint).map_err(|e| format!("{checkpoint}: {e}"))?;
        }
        if !last && number % 10 != 9 {
            server.kill();
            return Ok(());
        }
        server.signal("TERM");
        let code = server.wait();
        if code != 0 {
            return Err(format!("the server exited with code {code} after SIGTERM"));
        }
        self.verify("d")
    }

    fn verify(&self, dir: &str) -> Result<(), String> {
        let verified = self.test_dir.run(&["verify", "--data-dir", dir]);
        if verified.code != 0 {
            return Err(format!("verify {dir}: {verified:?}"));
        }
        Ok(())
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn no_acknowledged_write_is_lost_and_nothing_else_appears() {
    let rounds = setting("FIRN_KILL_ROUNDS", 8);
    let seed = setting("FIRN_KILL_SEED", 1);
    let started = Instant::now();
    let mut kill_test = KillTest::new(seed);
    for number in 0..rounds {
        if let Err(problem) = kill_test.round(number, number + 1 == rounds) {
            let dir = kill_test.test_dir.dir.keep();
            panic!(
                "round {number} of seed {seed}: {problem}\n{:?}\nthe files are in {}",
                kill_test.counts,
                dir.display()
            );
        }
        if number % 20 == 19 {
            eprintln!(
                "{} rounds, {:.0} s",
                number + 1,
                started.elapsed().as_secs_f64()
            );
        }
    }
    let keys: usize = kill_test
        .writers
        .iter()
        .map(|writer| writer.state.len())
        .sum();
    println!(
        "{rounds} rounds, seed {seed}, {:.0} s: no lost write, torn batch or phantom value; \
         {keys} keys at the end\n{:#?}",
        started.elapsed().as_secs_f64(),
        kill_test.counts
    );
}
