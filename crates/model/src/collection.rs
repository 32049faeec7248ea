//! The move of one collection between two shards, beside a writer and the garbage collectors of both.
//!
//! A collection is its metadata (`head`) under the user's key, and its subkeys (`rows`) under its id. The fence guards
//! only the metadata. A collector finds subkeys without metadata in a snapshot, and deletes them at any later time
//! without a condition.

use std::collections::BTreeSet;

use stateright::{Model, Property};

use crate::bug::Bug;
use crate::property;

/// A collection that moves up to three times, there and back. Each attempt may be thawed at any step.
#[derive(Clone, Copy, Debug, Default)]
pub struct CollectionCase {
    /// The rule that is broken, if any.
    pub bug: Option<Bug>,
}

const PIECES: usize = 3;

/// Where the rows of a collection are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix {
    /// The collection was renamed, so the rows are under a key outside the piece.
    under_former_key: bool,
    id: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Shard {
    owns: bool,
    head: Option<Prefix>,
    /// Each row is a prefix and a field.
    rows: BTreeSet<(Prefix, u8)>,
    frozen: Option<usize>,
    released: Option<usize>,
    incoming: Option<usize>,
    /// The subkeys that a collector has decided to delete. The deletes may come late, from a former leader.
    garbage: BTreeSet<Prefix>,
}

impl Shard {
    fn fields(&self) -> BTreeSet<u8> {
        let rows = self.rows.iter().filter(|row| Some(row.0) == self.head);
        rows.map(|row| row.1).collect()
    }

    fn orphans(&self) -> impl Iterator<Item = Prefix> {
        let prefixes = self.rows.iter().map(|row| row.0);
        prefixes.filter(|prefix| Some(*prefix) != self.head)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum MoveStep {
    Open,
    CopyHead(Prefix),
    CopyRow(Prefix, u8),
    Release,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Mover {
    source: usize,
    /// The steps that are still to be sent, the next one last.
    steps: Vec<MoveStep>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Store {
    shards: [Shard; 2],
    /// By piece id.
    movers: Vec<Mover>,
    /// The fields that an unsharded store would have.
    expected: BTreeSet<u8>,
    accepted: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Freeze { shard: usize },
    NextStep { piece: usize },
    Thaw { shard: usize },
    AcceptOrDiscard { shard: usize },
    Close { shard: usize },
    ReplaceField { shard: usize },
    FindGarbage { shard: usize },
    DeleteGarbage { shard: usize, prefix: Prefix },
}

impl CollectionCase {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// The steps that move the collection as `source` has it, the first one last.
    fn plan(&self, source: &Shard, piece: usize) -> Option<Vec<MoveStep>> {
        let old = source.head?;
        let new = Prefix {
            under_former_key: false,
            id: if self.has(Bug::RowsUnderOldId) {
                old.id
            } else {
                piece as u8 + 1
            },
        };
        let is_missed = old.under_former_key && self.has(Bug::RowsByKeyRange);
        let fields = source.fields().into_iter().filter(|_| !is_missed);
        let mut steps = vec![MoveStep::Open, MoveStep::CopyHead(new)];
        steps.extend(fields.map(|field| MoveStep::CopyRow(new, field)));
        if self.has(Bug::RowsBeforeHead) {
            steps[1..].rotate_left(1);
        }
        steps.push(MoveStep::Release);
        steps.reverse();
        Some(steps)
    }

    /// Changes `store`, or returns `None` if the action is not possible.
    fn apply(&self, store: &mut Store, action: Action) -> Option<()> {
        let require = |condition: bool| condition.then_some(());
        match action {
            Action::Freeze { shard: source } => {
                let (piece, shard) = (store.movers.len(), &mut store.shards[source]);
                require(piece < PIECES && shard.owns && shard.frozen.or(shard.released).is_none())?;
                shard.frozen = Some(piece);
                let steps = self.plan(shard, piece)?;
                store.movers.push(Mover { source, steps });
            }
            Action::NextStep { piece } => store.next_step(piece)?,
            Action::Thaw { shard } => store.shards[shard].frozen = None,
            Action::AcceptOrDiscard { shard } => {
                let piece = store.shards[shard].incoming.take()?;
                require(store.shards[1 - shard].frozen != Some(piece))?;
                if store.shards[1 - shard].released == Some(piece) {
                    store.shards[shard].owns = true;
                    store.accepted += 1;
                } else {
                    store.shards[shard].head = None;
                }
            }
            Action::Close { shard } => {
                let piece = store.shards[shard].released.take()?;
                require(store.shards[1 - shard].incoming != Some(piece))?;
            }
            Action::ReplaceField { shard } => {
                let shard = &mut store.shards[shard];
                require(shard.owns && shard.frozen.is_none() && store.expected.remove(&0))?;
                shard.rows.remove(&(shard.head?, 0));
                shard.rows.insert((shard.head?, 2));
                store.expected.insert(2);
            }
            Action::FindGarbage { shard } => {
                let shard = &mut store.shards[shard];
                let found: Vec<Prefix> = shard.orphans().collect();
                shard.garbage.extend(found);
            }
            Action::DeleteGarbage { shard, prefix } => {
                let shard = &mut store.shards[shard];
                shard.garbage.remove(&prefix);
                // The fence refuses a batch that writes a metadata key which another shard owns.
                if shard.owns || !self.has(Bug::CollectorWritesHead) {
                    shard.rows.retain(|row| row.0 != prefix);
                }
            }
        }
        Some(())
    }

    /// The state after all movers have died and the background tasks have run.
    fn heal(&self, store: &Store) -> Store {
        let tasks: [fn(usize) -> Action; 4] = [
            |shard| Action::Thaw { shard },
            |shard| Action::AcceptOrDiscard { shard },
            |shard| Action::Close { shard },
            |shard| Action::FindGarbage { shard },
        ];
        let mut store = store.clone();
        for action in tasks.iter().flat_map(|task| [task(0), task(1)]) {
            store = self.next_state(&store, action).unwrap_or(store);
        }
        for shard in 0..2 {
            for prefix in store.shards[shard].garbage.clone() {
                self.apply(&mut store, Action::DeleteGarbage { shard, prefix });
            }
        }
        store
    }
}

impl Store {
    fn next_step(&mut self, piece: usize) -> Option<()> {
        let mover = &mut self.movers[piece];
        let [source, target] = self
            .shards
            .get_disjoint_mut([mover.source, 1 - mover.source])
            .ok()?;
        let is_open = target.incoming == Some(piece);
        match mover.steps.pop()? {
            MoveStep::Open if target.incoming.is_none() && !target.owns => {
                target.incoming = Some(piece);
            }
            MoveStep::CopyHead(prefix) if is_open => target.head = Some(prefix),
            MoveStep::CopyRow(prefix, field) if is_open => {
                target.rows.insert((prefix, field));
            }
            MoveStep::Release if source.frozen == Some(piece) => {
                source.released = source.frozen.take();
                (source.owns, source.head) = (false, None);
            }
            _ => mover.steps.clear(),
        }
        Some(())
    }
}

impl Model for CollectionCase {
    type State = Store;
    type Action = Action;

    fn init_states(&self) -> Vec<Store> {
        let start = |under_former_key| {
            let head = Prefix {
                under_former_key,
                id: 0,
            };
            let mut store = Store::default();
            store.expected.extend([0, 1]);
            store.shards[0].rows.extend([(head, 0), (head, 1)]);
            (store.shards[0].owns, store.shards[0].head) = (true, Some(head));
            store
        };
        vec![start(false), start(true)]
    }

    fn actions(&self, store: &Store, actions: &mut Vec<Action>) {
        actions.extend((0..store.movers.len()).map(|piece| Action::NextStep { piece }));
        for (shard, state) in store.shards.iter().enumerate() {
            actions.extend([
                Action::Freeze { shard },
                Action::Thaw { shard },
                Action::AcceptOrDiscard { shard },
                Action::Close { shard },
                Action::ReplaceField { shard },
                Action::FindGarbage { shard },
            ]);
            let garbage = state.garbage.iter();
            actions.extend(garbage.map(|&prefix| Action::DeleteGarbage { shard, prefix }));
        }
    }

    fn next_state(&self, last: &Store, action: Action) -> Option<Store> {
        let mut store = last.clone();
        self.apply(&mut store, action).map(|()| store)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(property::NO_WRITE_LOST, |_, store: &Store| {
                let mut owners = store.shards.iter().filter(|shard| shard.owns);
                owners.all(|shard| shard.fields() == store.expected)
            }),
            Property::always(property::NOTHING_LEFT, |case: &Self, store| {
                let is_clean = |shard: &Shard| {
                    shard.head.is_some() == shard.owns && shard.orphans().next().is_none()
                };
                case.heal(store).shards.iter().all(is_clean)
            }),
            Property::sometimes(property::SUCCESS, |_, store: &Store| {
                store.accepted == PIECES && store.expected.contains(&2)
            }),
        ]
    }
}
