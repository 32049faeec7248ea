//! Writers that know what a store must contain after a fault.
//!
//! Each writer sends numbered batches, one at a time. A batch has several new keys, so a part of one would show.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use firn_client::ScanOptions;
use firn_client::blocking::Client;
use firn_testkit::http::Connection;
use firn_testkit::wait::until;
use serde_json::json;

const WRITERS: usize = 4;
const KEYS_PER_BATCH: usize = 5;
/// Each writer has so many acknowledged batches before a fault.
const BATCHES_BEFORE_FAULT: u64 = 10;

#[derive(Default)]
pub(crate) struct Ledger {
    /// For each writer, the number of its acknowledged batches.
    acknowledged: [AtomicU64; WRITERS],
    is_stopped: AtomicBool,
}

/// Stops the writers even if the test panics, which would otherwise wait for them for ever.
struct StopOnDrop<'a>(&'a Ledger);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::SeqCst);
    }
}

impl Ledger {
    /// Runs `fault` while the writers send to `address`. A batch that fails is sent again, which changes nothing.
    pub(crate) fn write_during(address: &str, fault: impl FnOnce(&Self)) -> Self {
        let ledger = Self::default();
        thread::scope(|scope| {
            let ledger = &ledger;
            let _stop = StopOnDrop(ledger);
            for writer in 0..WRITERS {
                scope.spawn(move || ledger.write(address, writer));
            }
            ledger.wait_for_batches(BATCHES_BEFORE_FAULT);
            fault(ledger);
        });
        ledger
    }

    /// Waits until each writer has `count` more acknowledged batches.
    pub(crate) fn wait_for_batches(&self, count: u64) {
        for acknowledged in &self.acknowledged {
            let goal = acknowledged.load(Ordering::SeqCst) + count;
            until("a writer makes no progress", || {
                (acknowledged.load(Ordering::SeqCst) >= goal).then_some(())
            });
        }
    }

    /// Checks that every acknowledged batch is there, and that no batch is there in part.
    pub(crate) fn check(&self, client: &Client) {
        for (writer, acknowledged) in self.acknowledged.iter().enumerate() {
            let mut keys_of_batch = BTreeMap::<u64, usize>::new();
            for entry in client.range(ScanOptions::prefix(format!("{writer}/"))) {
                let entry = entry.unwrap();
                let key = str::from_utf8(&entry.key).unwrap();
                let number = key.split('/').nth(2).unwrap();
                assert_eq!(entry.value, number.as_bytes(), "{key}");
                *keys_of_batch.entry(number.parse().unwrap()).or_default() += 1;
            }
            // The last batch got no reply, so it may be there or not.
            let acknowledged = acknowledged.load(Ordering::SeqCst);
            let mut expected =
                BTreeMap::from_iter((0..acknowledged).map(|number| (number, KEYS_PER_BATCH)));
            if keys_of_batch.contains_key(&acknowledged) {
                expected.insert(acknowledged, KEYS_PER_BATCH);
            }
            assert_eq!(keys_of_batch, expected, "writer {writer}");
        }
    }

    fn write(&self, address: &str, writer: usize) {
        while !self.is_stopped.load(Ordering::SeqCst) {
            let number = self.acknowledged[writer].load(Ordering::SeqCst);
            let batch = batch(writer, number);
            until("no batch is accepted", || {
                if is_acknowledged(address, &batch) {
                    self.acknowledged[writer].fetch_add(1, Ordering::SeqCst);
                    return Some(());
                }
                self.is_stopped.load(Ordering::SeqCst).then_some(())
            });
        }
    }
}

fn batch(writer: usize, number: u64) -> String {
    let mut ops = Vec::new();
    for part in 0..KEYS_PER_BATCH {
        let key = format!("{writer}/{part}/{number}");
        ops.push(json!({"op": "put", "key": key, "value": number.to_string()}));
    }
    json!({"ops": ops}).to_string()
}

fn is_acknowledged(address: &str, batch: &str) -> bool {
    let Ok(mut connection) = Connection::open(address) else {
        return false;
    };
    let reply = connection.request("POST", "/v1/batch", batch.as_bytes());
    reply.is_ok_and(|reply| reply.status == 200)
}
