//! Indexes in a standalone store, with the background work run step by step.

mod generations;
mod legacy;
mod model;
mod pace;

use std::sync::Arc;

use firn_engine::{Durability, ScanOptions};
use firn_replica::index_marks::ENTRIES;

use super::Upkeep;
use crate::state::Redis;
use crate::testing::ADMIN;

/// Runs the upkeep until nothing is left to do.
fn settle(redis: &Arc<Redis>) {
    let mut upkeep = Upkeep::default();
    while upkeep.step(redis).unwrap() {}
}

fn entry_count(redis: &Redis) -> usize {
    let db = redis.store.engine();
    let mut scan = db
        .scan(&db.namespace(ENTRIES).unwrap(), ScanOptions::all())
        .unwrap();
    std::iter::from_fn(|| scan.next().unwrap().then_some(())).count()
}

/// A write that reads nothing, as over HTTP.
fn write_plainly(redis: &Redis, key: &str, is_range: bool) {
    let ns = redis.store.default_namespace(ADMIN);
    let mut batch = firn_store::backend::batch::Batch::default();
    if is_range {
        batch
            .delete_range(&ns, key.as_bytes(), Some(format!("{key}~").as_bytes()))
            .unwrap();
    } else {
        batch.put(&ns, key.as_bytes(), b"text", None).unwrap();
    }
    let ticket = redis.store.submit(&mut batch, Durability::Sync).unwrap();
    ticket.wait().unwrap().commit.unwrap();
}
