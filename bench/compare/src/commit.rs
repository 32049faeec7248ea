//! Commits batches like those of FirnDB's server, from one thread. Meant to run under callgrind (see the README).

use crate::util::Rng;
use firn_engine::{Condition, Db, Namespace, Options, WriteBatch, WriteOptions};
use std::collections::HashMap;
use std::time::Instant;

/// Commands in a batch, as in a pipeline of 16.
const COMMANDS: usize = 16;
/// The keys that `set` and `update` choose from.
const KEYS: u64 = 1_000_000;
/// The lists that `push` chooses from.
const LISTS: u64 = 50;
const VALUE: [u8; 100] = [b'x'; 100];
const METADATA: [u8; 24] = [b'm'; 24];

struct Batches {
    db: Db,
    keys: Namespace,
    subkeys: Namespace,
    rng: Rng,
    /// The index of the element that was pushed last.
    head: u64,
}

impl Batches {
    fn random_key(&mut self) -> Vec<u8> {
        format!("key:{:012}", self.rng.below(KEYS)).into_bytes()
    }

    /// Puts of random keys.
    fn set(&mut self, batch: &mut WriteBatch) {
        for _ in 0..COMMANDS {
            let key = self.random_key();
            batch.put(&self.keys, &key, &VALUE).unwrap();
        }
    }

    /// The same, each on the condition that its key is as it was read.
    fn update(&mut self, batch: &mut WriteBatch) {
        for _ in 0..COMMANDS {
            let key = self.random_key();
            let condition = match self.db.get_entry(&self.keys, &key).unwrap() {
                Some(entry) => Condition::VersionEquals(entry.version),
                None => Condition::Absent,
            };
            batch.require(&self.keys, &key, condition).unwrap();
            batch.put(&self.keys, &key, &VALUE).unwrap();
        }
    }

    /// Pushes to the front of one list: each writes a subkey with a long prefix, and the list's metadata.
    fn push(&mut self, batch: &mut WriteBatch) {
        let name = format!("queue:waiting:{:012}", self.rng.below(LISTS)).into_bytes();
        for _ in 0..COMMANDS {
            self.head -= 1;
            let subkey = [&name[..], &self.head.to_be_bytes()].concat();
            batch.put(&self.subkeys, &subkey, &VALUE).unwrap();
            batch.put(&self.keys, &name, &METADATA).unwrap();
        }
    }
}

pub fn run(arguments: &HashMap<String, String>) {
    let shape = arguments.get("shape").expect("--shape");
    let fill = match shape.as_str() {
        "set" => Batches::set,
        "update" => Batches::update,
        "push" => Batches::push,
        _ => panic!("unknown shape {shape}: use set, update or push"),
    };
    let commands = arguments
        .get("n")
        .map_or(160_000, |n| n.parse().expect("--n"));
    let mut options = Options::default();
    options.memory_bytes = 512 << 20;
    options.background_sync = None;
    let db = Db::open(arguments.get("dir").expect("--dir"), options).unwrap();
    let mut batches = Batches {
        keys: db.default_namespace(),
        subkeys: db.namespace_or_create("subkeys").unwrap(),
        db,
        rng: Rng::new(1),
        head: u64::MAX / 2,
    };
    let mut batch = WriteBatch::new();
    let started = Instant::now();
    for _ in 0..commands / COMMANDS {
        batch.clear();
        fill(&mut batches, &mut batch);
        let options = WriteOptions::buffered();
        batches.db.write_reusing(&mut batch, &options).unwrap();
    }
    let nanos = started.elapsed().as_nanos() / commands as u128;
    println!("{{\"shape\":\"{shape}\",\"commands\":{commands},\"ns_per_command\":{nanos}}}");
}
