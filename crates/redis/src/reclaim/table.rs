//! The tables that the reclaimer cleans, and their expiry queues. A table is the set of subkeys of one namespace.

use std::collections::BTreeMap;

use firn_common::{Span, wire_enum};
use firn_engine::{Db, Namespace};
use firn_kv::storage::{from_ordered, ordered, pointers, ttl_index};
use firn_store::store::system::owner_of_subkey_namespace;

use crate::search::index::span_of;

const SUBKEYS_OF_EMPTY_KEY: [u8; 2] = [0, 1];
const SECOND_MS: u64 = 1_000;

/// Identifies a table. **Stored.**
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TableId {
    Subkeys { owner: u32 },
}
wire_enum!(TableId { 1 => Subkeys { owner } });

impl TableId {
    /// The next greater ID, if there is one.
    pub(super) fn successor(self) -> Option<Self> {
        let Self::Subkeys { owner } = self;
        owner.checked_add(1).map(|owner| Self::Subkeys { owner })
    }
}

impl Default for TableId {
    fn default() -> Self {
        Self::Subkeys { owner: 0 }
    }
}

/// What the deadlines in a queue belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Expiring {
    Fields,
    Keys,
}

/// An expiry queue: the rows whose keys are `prefix` followed by a deadline. The deadline is in Unix milliseconds for
/// fields, and in Unix seconds for keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Queue {
    pub(super) of: Expiring,
    prefix: Vec<u8>,
}

impl Queue {
    /// When a row is due, in Unix milliseconds. A key that expires in second `s` is due at `s + 2`. The delay avoids
    /// conflicts: many keys are written again right after they expire, and each of them would fail a batch.
    pub(super) fn due_ms(&self, row: &[u8]) -> u64 {
        let time = row
            .get(self.prefix.len()..)
            .and_then(from_ordered)
            .unwrap_or(0);
        match self.of {
            Expiring::Fields => time,
            Expiring::Keys => time.saturating_add(2).saturating_mul(SECOND_MS),
        }
    }

    /// The rows that are due at a time.
    pub(super) fn due_at(&self, now_ms: u64) -> Span {
        let end = match self.of {
            Expiring::Fields => now_ms.saturating_add(1),
            Expiring::Keys => (now_ms / SECOND_MS).saturating_sub(1),
        };
        Span::new(
            &self.prefix,
            Some(&[&self.prefix[..], &ordered(end)].concat()),
        )
    }
}

/// The subkeys of one namespace.
#[derive(Debug)]
pub(super) struct Table {
    /// The namespace that has the rows.
    pub(super) rows: Namespace,
    /// The name of the namespace with the keys to which the rows belong.
    pub(super) owner: String,
}

impl Table {
    pub(super) fn queues() -> [Queue; 2] {
        let queue = |of, prefix| Queue { of, prefix };
        [
            queue(Expiring::Fields, ttl_index::PREFIX.to_vec()),
            queue(Expiring::Keys, pointers::BY_DEADLINE.to_vec()),
        ]
    }

    /// The row ranges to visit in order to find all garbage of the keys in `start..end`, except their TTL index
    /// entries.
    pub(super) fn rows_about(start: &[u8], end: &[u8]) -> Vec<Span> {
        let under = |prefix: &[u8]| Span {
            start: bound(prefix, start),
            end: Some(bound(prefix, end)),
        };
        let mut spans = vec![under(&[]), under(&pointers::BY_NAME)];
        if start.is_empty() {
            // Leave out the expiry queues, which sort before and after the subkeys of the empty key.
            spans[0].start = bound(&[], &[0]);
            spans.retain(|span| !span.is_empty());
            spans.push(span_of(&SUBKEYS_OF_EMPTY_KEY));
        }
        spans
    }
}

/// Returns `prefix` and the escaped `key`, without a terminator. The result sorts before the subkeys of `key`, and
/// after the subkeys of all smaller keys.
fn bound(prefix: &[u8], key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(prefix.len() + key.len() + 1);
    escaped.extend_from_slice(prefix);
    for &byte in key {
        escaped.push(byte);
        if byte == 0 {
            escaped.push(0xff);
        }
    }
    escaped
}

/// All tables of a store.
#[derive(Debug, Default)]
pub(super) struct Tables {
    pub(super) by_id: BTreeMap<TableId, Table>,
    /// The names of the subkey namespaces whose owner was dropped.
    pub(super) orphans: Vec<String>,
}

impl Tables {
    /// Lists the tables of `db`.
    pub(super) fn list(db: &Db) -> Self {
        let mut tables = Self::default();
        let namespaces = db.namespaces();
        let names: BTreeMap<_, _> = namespaces.iter().map(|it| (it.id().0, it.name())).collect();
        for rows in &namespaces {
            let Some(owner) = owner_of_subkey_namespace(rows.name()) else {
                continue;
            };
            let Some(name) = names.get(&owner) else {
                tables.orphans.push(rows.name().to_owned());
                continue;
            };
            let table = Table {
                rows: rows.clone(),
                owner: (*name).to_owned(),
            };
            tables.by_id.insert(TableId::Subkeys { owner }, table);
        }
        tables
    }
}
