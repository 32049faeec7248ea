//! What a shard owns, stores and holds at one instant. Checks and repairs compare the inventories of all shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_api::text::percent_encode;
use firn_common::wire::Wire;
use firn_common::{Span, SpanMap, wire_struct};
use firn_engine::key::NamespaceId;
use firn_engine::{Namespace, ScanOptions};
use firn_replica::shard::operations::deleted_span;
use firn_replica::shard::{Causes, Intent, NamespaceKind, PieceState, ShardId, ShardView, TxnId};
use firn_store::backend::read_error;
use firn_store::error::Result;
use xxhash_rust::xxh3::xxh3_64;

use crate::admin::Admin;
use crate::catalog::rows::{hashes, user_namespaces};
use crate::rpc::message::{Serve, call, kind};

const MAX_STRAYS: usize = 100;
/// How many writes of an intent are named, and how much of a key is shown.
const MAX_NAMED_WRITES: usize = 10;
const MAX_SHOWN_BYTES: usize = 256;

call! {
    /// Asks a shard for its inventory.
    pub(crate) struct CheckCall {}
    kind: kind::CHECK,
    reply: Inventory,
    is_repeatable: true,
}

/// A piece that is leaving or arriving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PieceNote {
    pub(crate) id: u64,
    pub(crate) namespace: String,
    pub(crate) span: Span,
    pub(crate) peer: ShardId,
    pub(crate) epoch: u64,
}
wire_struct!(PieceNote {
    id,
    namespace,
    span,
    peer,
    epoch
});

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IntentNote {
    pub(crate) id: TxnId,
    pub(crate) home: ShardId,
    pub(crate) deadline_ms: u64,
    /// A description of the keys that the intent writes, for reports.
    pub(crate) writes: String,
}
wire_struct!(IntentNote {
    id,
    home,
    deadline_ms,
    writes
});

#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// The users' namespaces, with their IDs in the shard.
    pub(crate) namespaces: BTreeMap<String, NamespaceId>,
    /// The ranges with their epochs, also if the shard is suspended.
    pub(crate) owned: BTreeMap<String, SpanMap<u64>>,
    pub(crate) released: Option<PieceNote>,
    pub(crate) incoming: Option<PieceNote>,
    pub(crate) intents: Vec<IntentNote>,
    /// The namespace and the first key of each range that has keys, but is neither owned nor arriving.
    pub(crate) strays: Vec<(String, Vec<u8>)>,
    /// If the shard is suspended, the version that its catalog had when it was suspended.
    pub(crate) suspended: Option<u64>,
    /// The highest version that the answering node has seen of each shard.
    pub(crate) seen: Causes,
    pub(crate) catalog_version: u64,
    pub(crate) catalog_hash: u64,
}
wire_struct!(Inventory {
    namespaces,
    owned,
    released,
    incoming,
    intents,
    strays,
    suspended,
    seen,
    catalog_version,
    catalog_hash
});

/// The inventories of the shards that have answered.
pub(crate) type Round = BTreeMap<ShardId, Inventory>;

impl Serve for CheckCall {
    type Server = Admin;

    async fn serve(self, admin: &Arc<Admin>) -> Result<Self::Reply> {
        admin.store.read_barrier(false, None).await?;
        let view = admin.members.shard_view()?;
        let seen = admin.committer.causes();
        admin.store.blocking(move || inventory(&view, seen)).await
    }
}

/// A key as reports show it.
pub(crate) fn quoted(key: &[u8]) -> String {
    match key.get(..MAX_SHOWN_BYTES) {
        Some(start) => format!("\"{}...\"", percent_encode(start, true)),
        None => format!("\"{}\"", percent_encode(key, true)),
    }
}

/// The key as text, if a shell would pass it unchanged between double quotes.
fn as_argument(key: &[u8]) -> Option<&str> {
    let is_special = |c: char| c.is_control() || "\"\\$`!".contains(c);
    str::from_utf8(key)
        .ok()
        .filter(|text| !text.contains(is_special))
}

/// A range as reports show it. Its bounds are whole, and in a form that `--start` and `--end` read.
pub fn keys_of(namespace: &str, span: &Span) -> String {
    let end = span.end.as_deref();
    let is_text =
        as_argument(&span.start).is_some() && as_argument(end.unwrap_or_default()).is_some();
    let bound = |key: &[u8]| match as_argument(key) {
        Some(text) if is_text => format!("\"{text}\""),
        _ => format!(
            "\"{}\"",
            String::from_iter(key.iter().map(|byte| format!("{byte:02x}")))
        ),
    };
    let start = bound(&span.start);
    let end = end.map_or("the end".to_owned(), bound);
    let encoding = if is_text { "" } else { " (--key-encoding hex)" };
    format!("the keys from {start} to {end}{encoding} in the namespace {namespace:?}")
}

fn describe_writes(intent: &Intent, name_of: impl Fn(NamespaceId) -> Option<String>) -> String {
    let mut writes = intent.operations().filter_map(|operation| {
        let name = name_of(operation.namespace)?;
        Some(match deleted_span(&operation) {
            Some(span) => keys_of(&name, &span),
            None => format!("{} in {name:?}", quoted(operation.key)),
        })
    });
    let named: Vec<String> = writes.by_ref().take(MAX_NAMED_WRITES).collect();
    match writes.count() {
        _ if named.is_empty() => "no key".to_owned(),
        0 => named.join(", "),
        more => format!("{} and {more} more keys", named.join(", ")),
    }
}

fn inventory(view: &ShardView, seen: Causes) -> Result<Inventory> {
    let state = &view.state;
    let namespaces = user_namespaces(&view.db);
    let names: BTreeMap<_, _> = namespaces.iter().map(|(name, id)| (*id, name)).collect();
    let name_of = |id| names.get(&id).map(|name| String::clone(name));
    let note = |PieceState { piece, .. }: &PieceState| {
        Some(PieceNote {
            id: piece.id,
            namespace: name_of(piece.namespace)?,
            span: piece.span.clone(),
            peer: piece.peer,
            epoch: piece.epoch,
        })
    };
    let intents = state.intents.values().map(|intent| IntentNote {
        id: intent.txn.id,
        home: intent.txn.home,
        deadline_ms: intent.txn.deadline_ms,
        writes: describe_writes(intent, name_of),
    });
    let mut strays = Vec::new();
    for namespace in &view.db.namespaces() {
        if NamespaceKind::of(namespace.name()) == NamespaceKind::User {
            match stray_keys(view, namespace, &mut strays) {
                Err(firn_engine::Error::NamespaceNotFound(_)) => {}
                found => found.map_err(read_error)?,
            }
        }
    }
    let owned = namespaces
        .iter()
        .map(|(name, id)| (name.clone(), state.stored_ranges(*id).clone()));
    let listed: Vec<String> = namespaces.keys().cloned().collect();
    Ok(Inventory {
        owned: owned.filter(|(_, ranges)| !ranges.is_empty()).collect(),
        released: state
            .outgoing
            .as_ref()
            .filter(|out| out.is_released)
            .and_then(note),
        incoming: state.incoming.as_ref().and_then(note),
        intents: intents.collect(),
        strays,
        suspended: state.suspended,
        seen,
        catalog_version: state.catalog.number,
        catalog_hash: xxh3_64(&(hashes(view)?, listed).to_bytes()),
        namespaces: namespaces.clone(),
    })
}

fn stray_keys(
    view: &ShardView,
    namespace: &Namespace,
    strays: &mut Vec<(String, Vec<u8>)>,
) -> firn_engine::Result<()> {
    for (span, ()) in view.state.unowned(namespace.id()).spans() {
        let options = ScanOptions {
            keys_only: true,
            ..span.scan_options()
        };
        let mut scan = view.snapshot.scan(namespace, options)?;
        if strays.len() < MAX_STRAYS && scan.next()? {
            strays.push((namespace.name().to_owned(), scan.key().to_vec()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bounds_of_a_range_are_arguments_of_the_command() {
        let shown = |start: &[u8], end| keys_of("n", &Span::new(start, end));
        assert!(shown(b"user:5 %", None).contains(r#"from "user:5 %" to the end in"#));
        assert!(shown(b"a", Some(b"b\0")).contains(r#"from "61" to "6200" (--key-encoding hex)"#));
        assert!(shown(&[b'x'; 900], None).contains(&"x".repeat(900)));
    }
}
