//! A shard's state in memory, and the checks of the fence.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use firn_common::{Span, SpanMap};
use firn_engine::batch::{BatchReader, Operation, Requirement};
use firn_engine::key::NamespaceId;
use firn_engine::{Db, Error, ScanOptions, SeqNo, WriteBatch};

use crate::planted::{self, Bug};
use crate::shard::intent::Intent;
use crate::shard::operations::deleted_span;
use crate::shard::results;
use crate::shard::rows::{self, SelfRow};
use crate::shard::types::{
    CATALOG_SHARD, CatalogVersion, Identity, Piece, PieceState, Record, TxnId,
};

static EVERYTHING: LazyLock<SpanMap<u64>> = LazyLock::new(|| SpanMap::of(Span::ALL, 0));
static NOTHING: LazyLock<SpanMap<u64>> = LazyLock::new(SpanMap::default);

/// Who may write a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamespaceKind {
    /// A namespace of users. Each key has an owner.
    User,
    /// A part of the catalog, which only the catalog shard changes.
    Catalog,
    /// The shard's state, which only steps change.
    State,
    /// A system namespace that each shard has for itself, such as the one for the subkeys of collections.
    Local,
    /// The [results] of idempotent requests. Each belongs to the owner of its position.
    Results,
}

impl NamespaceKind {
    /// The kind of the namespace with this name.
    pub fn of(name: &str) -> Self {
        match name {
            rows::NAMESPACE => Self::State,
            results::NAMESPACE => Self::Results,
            _ if !name.starts_with(char::is_control) => Self::User,
            _ if rows::COPIED_NAMESPACES.contains(&name) => Self::Catalog,
            _ => Self::Local,
        }
    }
}

/// Why the fence refuses a write or a read.
#[derive(Clone, Debug)]
pub enum Blocker {
    /// The shard does not own a key.
    WrongShard,
    /// This intent locks a key.
    Intent(Arc<Intent>),
    /// A key is in the frozen piece with this ID.
    Frozen(u64),
}

/// The state of a shard as of one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardState {
    /// Which shard this is.
    pub identity: Identity,
    /// Whether the shard has left the store.
    pub is_retired: bool,
    /// Whether sharding has ended. The catalog shard then owns all keys, and writes pass no fence.
    pub is_disabled: bool,
    /// Set while the shard serves nothing, because it may have lost log entries. Holds the version that its catalog had
    /// when it was suspended.
    pub suspended: Option<u64>,
    /// The version of its catalog.
    pub catalog: Arc<CatalogVersion>,
    /// The piece that is leaving.
    pub outgoing: Option<PieceState>,
    /// The piece that is arriving. Its keys are in the database, but the shard does not own them.
    pub incoming: Option<PieceState>,
    /// The prepared parts of transactions.
    pub intents: BTreeMap<TxnId, Arc<Intent>>,
    /// The decisions about transactions whose home is this shard.
    pub records: BTreeMap<TxnId, Arc<Record>>,
    /// The owned key ranges of each namespace that has a `ranges/ID` row, with their epochs.
    pub(super) ranges: Arc<BTreeMap<NamespaceId, SpanMap<u64>>>,
    /// The kinds of the system namespaces.
    pub(super) system: Arc<BTreeMap<NamespaceId, NamespaceKind>>,
    /// The IDs of all namespaces.
    pub(super) ids: Arc<BTreeMap<String, NamespaceId>>,
}

impl ShardState {
    /// The state of a shard without rows, in a database with these namespaces.
    pub(super) fn new<'a>(
        identity: Identity,
        namespaces: impl Iterator<Item = (NamespaceId, &'a str)>,
    ) -> Self {
        let mut state = Self {
            identity,
            is_retired: false,
            is_disabled: false,
            suspended: None,
            catalog: Arc::default(),
            outgoing: None,
            incoming: None,
            intents: BTreeMap::new(),
            records: BTreeMap::new(),
            ranges: Arc::default(),
            system: Arc::default(),
            ids: Arc::default(),
        };
        for (id, name) in namespaces {
            state.add_namespace(id, name);
        }
        state
    }

    pub(super) fn add_namespace(&mut self, id: NamespaceId, name: &str) {
        Arc::make_mut(&mut self.ids).insert(name.to_owned(), id);
        let kind = NamespaceKind::of(name);
        if kind != NamespaceKind::User {
            Arc::make_mut(&mut self.system).insert(id, kind);
        }
    }

    /// Reads the state from a database, which must not be written meanwhile. Returns `None` if the database is not a
    /// shard's.
    pub fn load(db: &Db) -> Result<Option<Self>, Error> {
        let all = db.namespaces();
        let Some(namespace) = all.iter().find(|ns| ns.name() == rows::NAMESPACE) else {
            return Ok(None);
        };
        let Some(row) = db.get_in(namespace, rows::SELF.as_bytes())? else {
            return Ok(None);
        };
        let unreadable = |key: &[u8]| {
            let detail = format!("the shard's row {} cannot be decoded", key.escape_ascii());
            Error::from(firn_io::Error::corruption(db.dir(), 0, detail))
        };
        let row: SelfRow = rows::decode(&row).ok_or_else(|| unreadable(rows::SELF.as_bytes()))?;
        let mut state = Self::new(row.identity, all.iter().map(|ns| (ns.id(), ns.name())));
        state.is_retired = row.is_retired;
        let mut scan = db.scan(namespace, ScanOptions::all())?;
        while scan.next()? {
            let loaded = state.load_row(scan.key(), scan.value());
            loaded.ok_or_else(|| unreadable(scan.key()))?;
        }
        // Ignore the rows of namespaces that do not exist. A backup may end after a namespace was dropped, but before
        // its rows were removed.
        state.forget_namespaces(|id| all.iter().all(|ns| ns.id() != id));
        Ok(Some(state))
    }

    fn load_row(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let key = str::from_utf8(key).ok()?;
        match key.split_once('/').unwrap_or((key, "")) {
            (rows::SELF | rows::STEP | rows::ACCEPTED, _) => {}
            (rows::DISABLED, _) => self.is_disabled = true,
            (rows::SUSPENDED, _) => self.suspended = Some(rows::decode(value)?),
            (rows::CATALOG, _) => self.catalog = Arc::new(rows::decode(value)?),
            (rows::OUTGOING, _) => self.outgoing = Some(rows::decode(value)?),
            (rows::INCOMING, _) => self.incoming = Some(rows::decode(value)?),
            ("ranges", id) => {
                let id = NamespaceId(id.parse().ok()?);
                Arc::make_mut(&mut self.ranges).insert(id, rows::decode(value)?);
            }
            ("intent", _) => {
                let intent: Intent = rows::decode(value)?;
                self.intents.insert(intent.txn.id, Arc::new(intent));
            }
            ("record", _) => {
                let record: Record = rows::decode(value)?;
                self.records.insert(record.id, Arc::new(record));
            }
            _ => return None,
        }
        Some(())
    }

    /// Removes the ranges and pieces of dropped namespaces. Returns the keys of their rows.
    pub(super) fn forget_namespaces(
        &mut self,
        is_dropped: impl Fn(NamespaceId) -> bool,
    ) -> Vec<String> {
        let dropped = Arc::make_mut(&mut self.ranges).extract_if(.., |id, _| is_dropped(*id));
        let mut keys: Vec<String> = dropped.map(|(id, _)| rows::ranges(id)).collect();
        let pieces = [
            (rows::OUTGOING, &mut self.outgoing),
            (rows::INCOMING, &mut self.incoming),
        ];
        for (key, slot) in pieces {
            let taken = slot.take_if(|state| is_dropped(state.piece.namespace));
            keys.extend(taken.map(|_| key.to_owned()));
        }
        Arc::make_mut(&mut self.system).retain(|id, _| !is_dropped(*id));
        Arc::make_mut(&mut self.ids).retain(|_, id| !is_dropped(*id));
        keys
    }

    /// Whether this shard holds the catalog.
    pub fn is_catalog_shard(&self) -> bool {
        self.identity.shard == CATALOG_SHARD
    }

    /// The kind of a namespace. A dropped one counts as a user's.
    #[inline]
    pub fn kind_of(&self, namespace: NamespaceId) -> NamespaceKind {
        let kind = self.system.get(&namespace).copied();
        kind.unwrap_or(NamespaceKind::User)
    }

    /// The owned spans of a user's namespace, with their epochs. Adjacent spans are joined.
    /// A suspended shard owns none.
    #[inline]
    pub fn ranges(&self, namespace: NamespaceId) -> &SpanMap<u64> {
        match self.suspended {
            None => self.stored_ranges(namespace),
            Some(_) => &NOTHING,
        }
    }

    /// The spans of a user's namespace in which the shard must have no keys: neither its own nor arriving ones.
    pub fn unowned(&self, namespace: NamespaceId) -> SpanMap<()> {
        let mut unowned = SpanMap::of(Span::ALL, ());
        for (span, _) in self.stored_ranges(namespace).spans() {
            unowned.remove(span);
        }
        let incoming = self.incoming.as_ref().map(|state| &state.piece);
        if let Some(piece) = incoming.filter(|piece| piece.namespace == namespace) {
            unowned.remove(&piece.span);
        }
        unowned
    }

    /// Like [`ShardState::ranges`], also while the shard is suspended.
    #[inline]
    pub fn stored_ranges(&self, namespace: NamespaceId) -> &SpanMap<u64> {
        match self.ranges.get(&namespace) {
            Some(ranges) => ranges,
            None if self.is_catalog_shard() => &EVERYTHING,
            None => &NOTHING,
        }
    }

    /// The key whose owner also owns `key`. For a stored result, that is the result's position, and for any other key,
    /// the key itself. A result whose namespace was dropped maps to itself, and so belongs to the catalog shard.
    #[inline]
    fn position_of<'k>(&self, namespace: NamespaceId, key: &'k [u8]) -> (NamespaceId, &'k [u8]) {
        if self.kind_of(namespace) == NamespaceKind::Results
            && let Some((name, position)) = results::position_of(key)
            && let Some(id) = self.ids.get(name)
        {
            return (*id, position);
        }
        (namespace, key)
    }

    /// Whether the shard owns a key of a user's namespace, or a result.
    #[inline]
    pub fn owns(&self, namespace: NamespaceId, key: &[u8]) -> bool {
        let (namespace, key) = self.position_of(namespace, key);
        self.ranges(namespace).get(key).is_some()
    }

    /// Whether the shard owns nothing and takes part in no transaction or move. Never true of the catalog shard.
    pub fn is_unused(&self) -> bool {
        !self.is_catalog_shard()
            && self.suspended.is_none()
            && self.ranges.values().all(SpanMap::is_empty)
            && self.intents.is_empty()
            && self.records.is_empty()
            && self.outgoing.is_none()
            && self.incoming.is_none()
    }

    /// The piece that is frozen for a move to another shard. `None` if there is none, or if this shard has already
    /// released it.
    pub fn frozen(&self) -> Option<&Piece> {
        let outgoing = self.outgoing.as_ref();
        outgoing.and_then(|state| (!state.is_released).then_some(&state.piece))
    }

    /// The intents that lock a key of `span`, or a result whose position is there.
    pub fn intents_in<'a>(
        &'a self,
        namespace: NamespaceId,
        span: &'a Span,
    ) -> impl Iterator<Item = &'a Arc<Intent>> {
        let intents = self.intents.values();
        intents.filter(move |intent| {
            intent.locks_any(namespace, span) || self.locks_result_in(intent, namespace, span)
        })
    }

    fn locks_result_in(&self, intent: &Intent, namespace: NamespaceId, span: &Span) -> bool {
        let Some(&results) = self.ids.get(results::NAMESPACE) else {
            return false;
        };
        intent.keys_in(results).any(|row_key| {
            let (id, position) = self.position_of(results, row_key);
            id == namespace && span.contains(position)
        })
    }

    /// Checks that the stored value of a key is its current one: the shard owns it, and no intent locks it.
    #[inline]
    pub fn check_read(&self, namespace: NamespaceId, key: &[u8]) -> Result<(), Blocker> {
        match self.kind_of(namespace) {
            NamespaceKind::User | NamespaceKind::Results if !self.owns(namespace, key) => {
                return Err(Blocker::WrongShard);
            }
            // Check locks in local namespaces too. An intent may have a condition on the marker of an unfinished
            // collection, which garbage collection must not delete.
            NamespaceKind::User | NamespaceKind::Results | NamespaceKind::Local => {}
            NamespaceKind::Catalog | NamespaceKind::State => return Ok(()),
        }
        let mut intents = self.intents.values();
        match intents.find(|intent| intent.locks(namespace, key)) {
            Some(intent) => Err(Blocker::Intent(Arc::clone(intent))),
            None => Ok(()),
        }
    }

    /// Like [`ShardState::check_read`], for all keys of a span.
    pub fn check_read_span(&self, namespace: NamespaceId, span: &Span) -> Result<(), Blocker> {
        if self.kind_of(namespace) != NamespaceKind::User {
            return Ok(());
        }
        if !self.ranges(namespace).covers(span) {
            return Err(Blocker::WrongShard);
        }
        match self.intents_in(namespace, span).next() {
            Some(intent) => Err(Blocker::Intent(Arc::clone(intent))),
            None => Ok(()),
        }
    }

    /// Like [`ShardState::check_write`], for a batch that is not encoded yet.
    pub fn check_batch(&self, batch: &mut WriteBatch) -> Result<(), Blocker> {
        let conditions = self.check_write(batch.requirements(), std::iter::empty());
        let reader = BatchReader::new(batch.seal(SeqNo::ZERO)).into_iter();
        match self.check_write(&[], reader.flat_map(BatchReader::operations).flatten()) {
            Err(Blocker::WrongShard) => Err(Blocker::WrongShard),
            writes => conditions.and(writes),
        }
    }

    /// The fence: checks every key and range of a write. [`Blocker::WrongShard`] takes precedence over locks.
    pub fn check_write<'a>(
        &self,
        conditions: &[Requirement],
        operations: impl Iterator<Item = Operation<'a>>,
    ) -> Result<(), Blocker> {
        let frozen = self
            .frozen()
            .filter(|_| !planted::is(Bug::WriteToFrozenPiece));
        let check_frozen = |namespace, is_inside: &dyn Fn(&Span) -> bool| match frozen {
            Some(piece) if piece.namespace == namespace && is_inside(&piece.span) => {
                Err(Blocker::Frozen(piece.id))
            }
            _ => Ok(()),
        };
        let check_key = |namespace, key: &[u8]| {
            self.check_read(namespace, key)?;
            let (namespace, position) = self.position_of(namespace, key);
            check_frozen(namespace, &|piece| piece.contains(position))
        };
        let checks = conditions.iter().map(|c| check_key(c.namespace, &c.key));
        let writes = operations.map(|operation| {
            let namespace = operation.namespace;
            match (self.kind_of(namespace), deleted_span(&operation)) {
                (NamespaceKind::Local, _) => Ok(()),
                (NamespaceKind::Catalog, _)
                    if self.is_catalog_shard() && self.suspended.is_none() =>
                {
                    Ok(())
                }
                (NamespaceKind::Catalog | NamespaceKind::State, _) => Err(Blocker::WrongShard),
                (NamespaceKind::User, None) | (NamespaceKind::Results, _) => {
                    check_key(namespace, operation.key)
                }
                (NamespaceKind::User, Some(span)) => {
                    self.check_read_span(namespace, &span)?;
                    check_frozen(namespace, &|piece| piece.overlaps(&span))
                }
            }
        });
        let mut lock = Ok(());
        for checked in checks.chain(writes) {
            match checked {
                Err(Blocker::WrongShard) => return checked,
                Err(Blocker::Intent(_)) if planted::is(Bug::WriteIgnoresIntent) => {}
                _ => lock = lock.and(checked),
            }
        }
        lock
    }
}
