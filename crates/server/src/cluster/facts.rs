//! *Facts*: small records about a cluster that all its nodes must know, stored as text in a replicated system
//! namespace.
//!
//! Each key contains the cluster's ID. A restored or recovered store has a new ID, so it starts without facts.

use firn_common::tasks;
use firn_service::Core;

/// The system namespace of the facts.
const FACTS: &str = "\u{1}facts";

/// Reads a fact from this node's local state, which may lag behind the leader's. Blocks.
pub(super) fn read(core: &Core, key: &str) -> Result<Option<String>, String> {
    let entry = core.store().system_entry(FACTS, key.as_bytes());
    let entry = entry.map_err(|error| error.detail)?;
    Ok(entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned()))
}

/// Writes a fact in the background, because the write may wait long for a quorum. To learn whether it has succeeded,
/// read the fact later.
pub(super) fn start_write(core: &Core, key: String, text: String) {
    let core = core.clone();
    tasks::spawn_blocking(move || write(&core, &key, &text));
}

/// Writes a fact. Blocks.
pub(crate) fn write(core: &Core, key: &str, text: &str) -> Result<(), String> {
    let entry = (key.as_bytes(), text.as_bytes());
    core.store()
        .write_system_entry(FACTS, entry, false)
        .map_err(|error| error.detail)
}
