//! Stores the record of an unfinished import scan, and lists all state that imports have stored.
//!
//! ```text
//! ns u64 | 'c'  -> record
//! ```
//!
//! The entry is beside the [state](super::state) of a follower. It exists from the start of a scan to its end.

use std::ops::Bound;

use firn_engine::ScanOptions;
use firn_kv::storage::{from_ordered, ordered};
use firn_store::Store;
use firn_store::error::Result;
use firn_store::txn::write_set::PendingWrite;

use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::import::state::{self, NAMESPACE};

const SCAN_SUFFIX: &[u8] = b"c";

/// The record of a scan into the selected namespace. Empty if there is none.
pub(super) fn read_scan(s: &mut Context) -> std::result::Result<Vec<u8>, CommandError> {
    s.txn.attempt.require_fresh_state();
    let Some(hidden) = s.store().system_namespace(NAMESPACE)? else {
        return Ok(Vec::new());
    };
    let key = state::key(s, SCAN_SUFFIX);
    let found = s.read_in_txn(&hidden, &key)?;
    Ok(found.map(|found| found.value.to_vec()).unwrap_or_default())
}

/// Stores the record of a scan. An empty one deletes it.
pub(super) fn write_scan(s: &mut Context, record: &[u8]) -> CommandResult {
    let hidden = s.store().create_system_namespace(NAMESPACE)?;
    let key = state::key(s, SCAN_SUFFIX);
    let write = if record.is_empty() {
        PendingWrite::DELETED
    } else {
        PendingWrite::plain(record)
    };
    let writes = s.txn.write_set_mut();
    let writes = writes.ok_or(CommandError::NeedsTransaction)?;
    writes.insert(&hidden, &key, write);
    Ok(())
}

/// The import state of one namespace. `follower` and `scan` are JSON, and either may be empty.
#[derive(Debug)]
pub struct Records {
    /// The name of the namespace.
    pub namespace: String,
    /// The state of its follower.
    pub follower: Vec<u8>,
    /// The record of its unfinished scan.
    pub scan: Vec<u8>,
}

/// Reads the records that this node has. In a sharded store, only the catalog shard has any. Blocks.
///
/// # Errors
/// The engine cannot read them.
pub fn records(store: &Store) -> Result<Vec<Records>> {
    let Some(hidden) = store.system_namespace(NAMESPACE)? else {
        return Ok(Vec::new());
    };
    let namespaces = store.engine().namespaces();
    let mut all = Vec::new();
    let mut next_id = 0;
    loop {
        let options = ScanOptions {
            start: Bound::Included(ordered(next_id).to_vec()),
            keys_only: true,
            ..ScanOptions::all()
        };
        let mut rest = store.iter_range(&hidden, options, None)?;
        let Some(id) = rest.next()?.and_then(|entry| from_ordered(entry.key)) else {
            return Ok(all);
        };
        next_id = id + 1;
        let Some(namespace) = namespaces.iter().find(|ns| u64::from(ns.id().0) == id) else {
            continue;
        };
        let read = |suffix: &[u8]| store.system_entry(NAMESPACE, &[&ordered(id), suffix].concat());
        let follower = read(state::SUFFIX)?.and_then(|entry| state::state_in(&entry.value));
        let scan = read(SCAN_SUFFIX)?.map(|entry| entry.value.to_vec());
        all.push(Records {
            namespace: namespace.name().to_owned(),
            follower: follower.unwrap_or_default(),
            scan: scan.unwrap_or_default(),
        });
    }
}
