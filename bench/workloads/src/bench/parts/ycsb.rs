//! The core workloads of the Yahoo! Cloud Serving Benchmark (Cooper et al., 2010), on data of ten times the memory.
//!
//! A record is one value, so an update replaces all of it. Records have hashed keys.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::Value;

use super::limited::{CGROUP_MIB, Store};
use super::zipf;
use crate::Result;
use crate::bench::clients::{LOAD_CLIENTS, Pace, Workload, load, retry};
use crate::bench::options::Options;
use crate::bench::program::Program;
use crate::bench::results::{P99, RATE, Results};
use crate::bench::session::{BATCH_KEYS, Protocol, Session, key};
use crate::bench::systems::System;
use crate::client::{noise, scatter};
use crate::http::Connection;
use Operation::{Insert, Read, ReadLatest, ReadModifyWrite, Scan, Update};

const DATA_BYTES: u64 = (10 * CGROUP_MIB) << 20;
const RECORD_BYTES: usize = 1_000;
const CLIENTS: u64 = 16;
const TURN: Duration = Duration::from_secs(6);
const MAX_SCAN_RECORDS: u64 = 100;
const KEY_SPACE: u64 = 1 << 48;
/// YCSB draws among so many ranks, and hashes them to records.
const RANKS: u64 = 10_000_000_000;
const WARMING_REQUESTS: u64 = 100_000;

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    Read,
    ReadLatest,
    Scan,
    Update,
    Insert,
    ReadModifyWrite,
}

struct Mix {
    name: &'static str,
    read: Operation,
    write: Operation,
    write_percent: u64,
}

const fn mix(name: &'static str, read: Operation, write: Operation, write_percent: u64) -> Mix {
    Mix {
        name,
        read,
        write,
        write_percent,
    }
}

const UPDATE_HEAVY: Mix = mix("A: 50 % updates", Read, Update, 50);
const MIXES: [Mix; 6] = [
    UPDATE_HEAVY,
    mix("B: 5 % updates", Read, Update, 5),
    mix("C: only reads", Read, Update, 0),
    mix("D: the latest, 5 % inserts", ReadLatest, Insert, 5),
    mix("E: ranges, 5 % inserts", Scan, Insert, 5),
    mix("F: 50 % read-modify-write", Read, ReadModifyWrite, 50),
];

fn key_number(record: u64) -> u64 {
    scatter(record, KEY_SPACE)
}

fn read(session: &mut Session, record: u64) -> Result {
    session.get_sized(key_number(record), RECORD_BYTES)
}

fn write(session: &mut Session, record: u64) -> Result {
    session.put_sized(key_number(record), RECORD_BYTES)
}

fn check_record(key: &str, value: &[u8]) -> Result {
    if value != noise(key.trim_start_matches('k').parse()?, RECORD_BYTES).as_bytes() {
        return Err(format!("a range has a wrong value for {key}").into());
    }
    Ok(())
}

fn scan(session: &mut Session, record: u64, count: u64) -> Result {
    let start = key(key_number(record));
    match session {
        Session::Http(http) => scan_over_http(http, &start, count),
        Session::Program(program) => scan_in_program(program, &start, count),
        _ => Err("a scan needs HTTP".into()),
    }
}

fn scan_in_program(program: &Program, start: &str, count: u64) -> Result {
    let entries = program.scan(start, count)?;
    if entries.first().is_none_or(|first| first.key != start) {
        return Err(format!("the range from {start} lacks keys").into());
    }
    for entry in entries {
        check_record(str::from_utf8(&entry.key)?, &entry.value)?;
    }
    Ok(())
}

fn scan_over_http(http: &mut Connection, start: &str, count: u64) -> Result {
    let reply = http.send(&(
        "GET",
        format!("/v1/range?start={start}&limit={count}"),
        String::new(),
    ))?;
    let page: Value = serde_json::from_slice(&reply)?;
    let entries = page["entries"].as_array().ok_or("a range has no entries")?;
    let is_cut_short = page["next_cursor"].is_string() && entries.len() as u64 != count;
    if is_cut_short || page["entries"][0]["key"] != start {
        return Err(format!("the range from {start} lacks keys").into());
    }
    for entry in entries {
        let key = entry["key"].as_str().unwrap_or_default();
        check_record(key, entry["value"].as_str().unwrap_or_default().as_bytes())?;
    }
    Ok(())
}

struct Inserts {
    next: u64,
    unacknowledged: BTreeSet<u64>,
}

/// A server, and the records that it has.
struct Table {
    system: System,
    loaded: u64,
    inserts: Mutex<Inserts>,
}

impl Table {
    fn load(store: &Store<'_>, batches: u64) -> Result<Self> {
        let system = store.load_and_start(CLIENTS, &|system| {
            load(system, LOAD_CLIENTS, batches, &|session, nth| {
                let records = nth * BATCH_KEYS..(nth + 1) * BATCH_KEYS;
                session.set_all(records.map(key_number), RECORD_BYTES)
            })
        })?;
        let loaded = batches * BATCH_KEYS;
        let inserts = Mutex::new(Inserts {
            next: loaded,
            unacknowledged: BTreeSet::new(),
        });
        Ok(Self {
            system,
            loaded,
            inserts,
        })
    }

    fn inserts(&self) -> MutexGuard<'_, Inserts> {
        self.inserts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, session: &mut Session) -> Result {
        let mut inserts = self.inserts();
        let record = inserts.next;
        inserts.next += 1;
        inserts.unacknowledged.insert(record);
        drop(inserts);
        retry(&mut || write(session, record))?;
        self.inserts().unacknowledged.remove(&record);
        Ok(())
    }

    /// An acknowledged record. The newest are the most likely.
    fn recent_record(&self, random: u64) -> u64 {
        let inserts = self.inserts();
        let count = *inserts.unacknowledged.first().unwrap_or(&inserts.next);
        count - 1 - zipf::rank(random, count)
    }

    fn request(&self, mix: &Mix, session: &mut Session, random: u64) -> Result {
        let record = scatter(zipf::rank(random, RANKS), self.loaded);
        let operation = if random % 100 < mix.write_percent {
            mix.write
        } else {
            mix.read
        };
        match operation {
            Read => read(session, record),
            ReadLatest => read(session, self.recent_record(random)),
            Scan => scan(session, record, 1 + scatter(random + 1, MAX_SCAN_RECORDS)),
            Update => write(session, record),
            Insert => self.insert(session),
            ReadModifyWrite => {
                read(session, record)?;
                write(session, record)
            }
        }
    }

    /// The Redis protocol has no ranges of keys. So FirnDB serves those over HTTP, and Kvrocks has no turn.
    fn measure(&mut self, mix: &Mix, pace: Pace, results: &mut Results) -> Result {
        self.system.protocol = match mix.read {
            _ if self.system.protocol == Protocol::Program => Protocol::Program,
            Scan if self.system.is_firn() => Protocol::Http,
            Scan => return Ok(()),
            _ => Protocol::Resp,
        };
        let workload = Workload {
            name: mix.name,
            clients: CLIENTS,
            operations: 1,
            metrics: &[RATE, P99],
            request: &|session, random| self.request(mix, session, random),
        };
        workload.measure(&self.system, pace, results).map(drop)
    }
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    compare(&Store::all(options)?, options, results)
}

pub(super) fn compare(stores: &[Store<'_>], options: &Options, results: &mut Results) -> Result {
    let batches = options.sized(DATA_BYTES) / RECORD_BYTES as u64 / BATCH_KEYS;
    let mut tables = Vec::new();
    for store in stores {
        let mut table = Table::load(store, batches)?;
        let warming = Pace::Count(options.sized(WARMING_REQUESTS));
        table.measure(&UPDATE_HEAVY, warming, &mut Results::default())?;
        tables.push(table);
    }
    for mix in &MIXES {
        for _ in 0..options.rounds {
            for table in &mut tables {
                table.measure(mix, Pace::For(options.timed(TURN)), results)?;
            }
        }
    }
    Ok(())
}
