//! Ends the transactions and moves that a cut interrupts, and proves that each key then has one owner.
//!
//! | In the cut | Result |
//! |---|---|
//! | an intent whose home has a committed record | its writes are applied |
//! | any other intent | it is deleted |
//! | an arriving piece that its source has released | the target owns it |
//! | any other arriving piece | its keys are deleted |
//! | a namespace that shard 0 has dropped | it is dropped |
//!
//! Records and leaving pieces stay, and the running shards remove them as after a crash. So resolving one shard does
//! not change the decisions for the others, and a restore can resume between two shards.

use std::collections::{BTreeMap, BTreeSet};

use firn_common::{Span, SpanMap};
use firn_engine::types::NamespaceId;
use firn_engine::{DEFAULT_NAMESPACE, Db, Namespace, ScanOptions, WriteBatch};
use firn_replica::index_marks::Coverage;
use firn_replica::shard::operations::{append, delete_span};
use firn_replica::shard::rows::{self, SelfRow, StepRow};
use firn_replica::shard::types::{CATALOG_SHARD, CatalogVersion};
use firn_replica::shard::{
    Causes, Identity, Intent, NamespaceKind, Piece, PieceState, ShardId, ShardState, StoreId,
};

use crate::error::{Error, Result};
use crate::restore::unlimited_stall;

/// What a shard's database holds at the cut, besides the keys.
pub(crate) struct ShardAtCut {
    pub(crate) state: ShardState,
    /// The causes of its last step.
    pub(crate) causes: Causes,
    /// The users' namespaces.
    namespaces: BTreeMap<String, NamespaceId>,
}

impl ShardAtCut {
    pub(crate) fn load(db: &Db) -> Result<Self> {
        let state = ShardState::load(db)?;
        let state = state.ok_or_else(|| Error::Damaged("the backup is not a shard's".into()))?;
        let step = db.get_in(&db.namespace(rows::NAMESPACE)?, rows::STEP.as_bytes())?;
        let step = step.and_then(|row| rows::decode::<StepRow>(&row));
        let all = db.namespaces().into_iter();
        let users = all.filter(|ns| NamespaceKind::of(ns.name()) == NamespaceKind::User);
        Ok(Self {
            state,
            causes: step.map(|step| step.causes).unwrap_or_default(),
            namespaces: users.map(|ns| (ns.name().to_owned(), ns.id())).collect(),
        })
    }
}

/// The rows of a shard that refer to namespaces, each with their IDs.
fn rows_with_namespaces(db: &Db) -> Result<Vec<(String, BTreeSet<NamespaceId>)>> {
    let mut scan = db.scan(&db.namespace(rows::NAMESPACE)?, ScanOptions::all())?;
    let mut found = Vec::new();
    while scan.next()? {
        let (key, value) = (String::from_utf8_lossy(scan.key()), scan.value());
        let ids = match key.split_once('/').unwrap_or((&key, "")) {
            ("ranges", id) => id.parse().ok().map(|id| [NamespaceId(id)].into()),
            (rows::INCOMING | rows::OUTGOING, _) => {
                rows::decode::<PieceState>(value).map(|state| [state.piece.namespace].into())
            }
            ("intent", _) => rows::decode::<Intent>(value)
                .map(|intent| intent.operations().map(|op| op.namespace).collect()),
            _ => None,
        };
        found.extend(ids.map(|ids| (key.into_owned(), ids)));
    }
    Ok(found)
}

fn existing_namespaces(db: &Db) -> BTreeSet<NamespaceId> {
    db.namespaces().iter().map(Namespace::id).collect()
}

/// The namespaces that a shard's rows refer to and its database lacks: they were dropped, or have no writes yet.
pub(crate) fn missing_namespaces(db: &Db) -> Result<BTreeSet<NamespaceId>> {
    let rows = rows_with_namespaces(db)?.into_iter();
    let named: BTreeSet<_> = rows.flat_map(|(_, ids)| ids).collect();
    Ok(&named - &existing_namespaces(db))
}

/// All shards that are restored. Shard 0 is one of them.
pub(crate) struct StoreAtCut(pub(crate) BTreeMap<ShardId, ShardAtCut>);

impl StoreAtCut {
    /// A shard's own ID for the namespace that shard 0 has under this name. `None` if the shard lacks it, or still has
    /// an earlier namespace of that name because its copy of the catalog is behind.
    fn local_id(&self, shard: &ShardAtCut, name: &str) -> Option<NamespaceId> {
        let current = self.0[&CATALOG_SHARD].namespaces.get(name)?;
        let is_current = shard.state.is_catalog_shard()
            || name == DEFAULT_NAMESPACE
            || shard.state.catalog.namespaces.get(name) == Some(current);
        shard.namespaces.get(name).copied().filter(|_| is_current)
    }

    /// Whether the source of an arriving piece has given it up.
    fn is_released(&self, piece: &Piece) -> bool {
        let source = self.0.get(&piece.peer);
        let leaving = source.and_then(|source| source.state.outgoing.as_ref());
        leaving.is_some_and(|leaving| leaving.piece.id == piece.id && leaving.is_released)
    }

    /// Describes a key without exactly one owner, or an intent whose home is not restored.
    pub(crate) fn find_defect(&self) -> Option<String> {
        for name in self.0[&CATALOG_SHARD].namespaces.keys() {
            let mut owners = SpanMap::<ShardId>::default();
            for (&number, shard) in &self.0 {
                let Some(id) = self.local_id(shard, name) else {
                    continue;
                };
                let arriving = shard.state.incoming.iter().map(|state| &state.piece);
                let arrived = arriving.filter(|p| p.namespace == id && self.is_released(p));
                let owned = shard.state.ranges(id).spans().iter().map(|(span, _)| span);
                for span in owned.chain(arrived.map(|piece| &piece.span)) {
                    if let Some((both, other)) = owners.within(span).next() {
                        let key = both.start.escape_ascii();
                        return Some(format!(
                            "shards {other} and {number} both own the key \"{key}\" of namespace {name:?}"
                        ));
                    }
                    owners.insert(span.clone(), number);
                }
            }
            let mut unowned = SpanMap::of(Span::ALL, ());
            for (span, _) in owners.spans() {
                unowned.remove(span);
            }
            if let Some((span, ())) = unowned.spans().first() {
                let key = span.start.escape_ascii();
                return Some(format!(
                    "no restored shard owns the keys of namespace {name:?} from \"{key}\" on"
                ));
            }
        }
        let intents = self.0.values().flat_map(|s| s.state.intents.values());
        let mut homes = intents.map(|intent| intent.txn.home);
        let home = homes.find(|home| !self.0.contains_key(home))?;
        Some(format!(
            "only shard {home} knows whether a transaction was committed"
        ))
    }

    /// Resolves the intents and the arriving piece in a shard's database, and makes it a shard of the store `store`.
    pub(crate) fn resolve(&self, shard: &ShardAtCut, db: &Db, store: StoreId) -> Result<()> {
        for name in shard.namespaces.keys() {
            if self.local_id(shard, name).is_none() {
                db.drop_namespace(name)?;
            }
        }
        let (state, existing) = (&shard.state, existing_namespaces(db));
        let own = db.namespace(rows::NAMESPACE)?.id();
        let coverage = Coverage::load(db)?;
        for (id, intent) in &state.intents {
            let home = self.0.get(&intent.txn.home);
            let record = home.and_then(|home| home.state.records.get(id));
            let mut batch = WriteBatch::new();
            batch.delete(own, rows::intent(*id).as_bytes())?;
            if record.is_some_and(|record| record.is_committed) {
                let operations = intent.operations();
                for operation in operations.filter(|op| existing.contains(&op.namespace)) {
                    append(&mut batch, operation, None)?;
                }
                coverage.mark(db, &mut batch, true)?;
            }
            db.write(batch, &unlimited_stall())?;
        }
        let mut batch = WriteBatch::new();
        // Delete the rows that refer to a dropped namespace, because the restored database may give its ID to a new
        // one.
        for (key, ids) in rows_with_namespaces(db)? {
            if !ids.is_subset(&existing) {
                batch.delete(own, key.as_bytes())?;
            }
        }
        let arriving = state.incoming.as_ref().map(|state| &state.piece);
        if let Some(piece) = arriving.filter(|piece| existing.contains(&piece.namespace)) {
            batch.delete(own, rows::INCOMING.as_bytes())?;
            if self.is_released(piece) {
                let mut ranges = state.ranges(piece.namespace).clone();
                ranges.insert(piece.span.clone(), piece.epoch);
                ranges.join_adjacent(|a, b| Some(a.max(b)));
                let key = rows::ranges(piece.namespace);
                batch.put(own, key.as_bytes(), &rows::encode(&ranges))?;
            } else {
                delete_span(&mut batch, piece.namespace, &piece.span)?;
                coverage.mark(db, &mut batch, false)?;
            }
        }
        let row = SelfRow {
            identity: Identity {
                store,
                ..state.identity
            },
            is_retired: state.is_retired,
        };
        batch.put(own, rows::SELF.as_bytes(), &rows::encode(&row))?;
        if state.is_catalog_shard() {
            // The restore changes the catalog, so the other shards must copy it again.
            let version = CatalogVersion {
                number: state.catalog.number + 1,
                ..CatalogVersion::default()
            };
            batch.put(own, rows::CATALOG.as_bytes(), &rows::encode(&version))?;
        }
        db.write(batch, &unlimited_stall())?;
        Ok(())
    }
}
