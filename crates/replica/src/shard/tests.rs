//! Applies steps to a real engine.

use std::sync::Arc;

use firn_common::{Span, SpanMap};
use firn_engine::key::NamespaceId;
use firn_engine::version::edit::Applied;
use firn_engine::{Applier, Condition, Db, Options, SeqNo, WriteBatch};
use firn_io::Env;
use firn_io::rng::Rng;

use super::intent::TxnInfo;
use super::*;
use crate::command::{Command, CommandBuilder, Write};
use crate::machine::{LogLink, apply_writes};
use crate::outcome::Outcome;

const DEFAULT: NamespaceId = NamespaceId(0);
const DEADLINE_MS: u64 = 10_000;

struct Shard {
    db: Db,
    applier: Applier,
    fence: Fence,
    index: u64,
    time_ms: u64,
    _dir: tempfile::TempDir,
}

impl Shard {
    fn new(shard: ShardId) -> Self {
        let (dir, log) = (tempfile::tempdir().unwrap(), Arc::new(LogLink::default()));
        let options = Options {
            ballast_bytes: 0,
            ..Options::default()
        };
        let opened = Db::open_external(Env::os(1), dir.path().join("db"), options, log);
        let (db, applier) = opened.unwrap();
        let mut this = Self {
            db,
            applier,
            fence: Fence::default(),
            index: 0,
            time_ms: 1,
            _dir: dir,
        };
        let first = match shard {
            0 => Step::Enable { store: 7 },
            _ => Step::Join {
                identity: Identity { store: 7, shard },
                at_version: SeqNo::ZERO,
            },
        };
        assert!(is_written(&this.step(first)));
        this
    }

    /// Applies the writes as one entry, and checks that the rows yield the state that is in memory.
    fn apply(&mut self, writes: &[Write]) -> Vec<Outcome> {
        let mut builder = CommandBuilder::new(self.time_ms);
        writes.iter().for_each(|write| builder.add(write));
        let (bytes, index) = (builder.finish(), self.index + 1);
        self.index = index;
        let (position, command) = (Applied { term: 1, index }, Command::decode(&bytes).unwrap());
        let link = LogLink::default();
        let outcomes = apply_writes(&self.applier, &self.fence, &link, position, &command).unwrap();
        let loaded = ShardState::load(&self.db).unwrap();
        assert_eq!(loaded.as_ref(), self.fence.last_state().as_deref());
        outcomes
    }

    fn write(&mut self, write: Write) -> Outcome {
        self.apply(&[write]).remove(0)
    }

    fn step(&mut self, step: Step) -> Outcome {
        self.write(with_puts(Some(step), &[]))
    }

    fn has(&self, key: &str) -> bool {
        self.db.get(key.as_bytes()).unwrap().is_some()
    }
}

fn is_written(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Written { .. })
}

fn encode(step: Option<Step>, batch: &mut WriteBatch) -> Write {
    match step {
        Some(step) => Write::step(&step, &Causes::new(), batch),
        None => Write::batch(batch),
    }
}

fn with_puts(step: Option<Step>, keys: &[&str]) -> Write {
    let mut batch = WriteBatch::new();
    for key in keys {
        batch.put(DEFAULT, key.as_bytes(), b"value").unwrap();
    }
    encode(step, &mut batch)
}

fn id(low: u64) -> TxnId {
    TxnId { high: 0, low }
}

fn prepare(number: u64) -> Option<Step> {
    let txn = TxnInfo {
        id: id(number),
        home: 1,
        deadline_ms: DEADLINE_MS,
        resolve_after_ms: 100,
    };
    Some(Step::Prepare { txn })
}

fn commit(number: u64) -> Step {
    Step::Commit {
        id: id(number),
        deadline_ms: DEADLINE_MS,
        participants: vec![1],
        finished: Vec::new(),
    }
}

fn abort(number: u64) -> Step {
    let (id, deadline_ms) = (id(number), DEADLINE_MS);
    Step::Abort { id, deadline_ms }
}

fn finish(number: u64, is_committed: bool) -> Step {
    let id = id(number);
    Step::Finish { id, is_committed }
}

fn piece(id: u64, start: &str, end: Option<&str>) -> Piece {
    Piece {
        id,
        namespace: DEFAULT,
        span: Span::new(start.as_bytes(), end.map(str::as_bytes)),
        peer: 1,
        epoch: id,
    }
}

fn freeze(piece: Piece) -> Step {
    let closes = None;
    Step::Freeze { piece, closes }
}

#[test]
fn a_write_sees_the_steps_before_it_in_its_entry() {
    let mut shard = Shard::new(0);
    let outcomes = shard.apply(&[
        with_puts(None, &["m"]),
        with_puts(Some(freeze(piece(1, "m", None))), &[]),
        with_puts(None, &["a", "m"]),
        with_puts(Some(Step::Release { id: 1 }), &[]),
        with_puts(None, &["z"]),
        with_puts(None, &["b"]),
    ]);
    assert_eq!(outcomes[2], Outcome::Locked);
    assert_eq!(outcomes[4], Outcome::WrongShard);
    assert_eq!(
        ["a", "b", "m", "z"].map(|key| shard.has(key)),
        [false, true, false, false]
    );
    assert_eq!(shard.step(Step::Thaw { id: 1 }), Outcome::Refused);
}

#[test]
fn the_fence_comes_before_conditions() {
    let mut batch = WriteBatch::new();
    batch.require(DEFAULT, b"k", Condition::Exists).unwrap();
    assert_eq!(
        Shard::new(1).write(encode(None, &mut batch)),
        Outcome::WrongShard
    );
}

#[test]
fn an_intent_locks_its_keys_conditions_and_ranges() {
    let (mut shard, mut batch) = (Shard::new(0), WriteBatch::new());
    shard.write(with_puts(None, &["q"]));
    batch.require(DEFAULT, b"c", Condition::Absent).unwrap();
    batch.put(DEFAULT, b"k", b"value").unwrap();
    batch.delete_range(DEFAULT, b"p", b"r").unwrap();
    assert!(is_written(&shard.write(encode(prepare(1), &mut batch))));
    for key in ["c", "k", "p", "q"] {
        assert_eq!(shard.write(with_puts(None, &[key])), Outcome::Locked);
        assert_eq!(shard.write(with_puts(prepare(2), &[key])), Outcome::Locked);
    }
    assert!(is_written(&shard.write(with_puts(None, &["d", "r"]))));
    shard.step(freeze(piece(1, "j", Some("l"))));
    assert_eq!(shard.step(Step::Release { id: 1 }), Outcome::Locked);
    assert_eq!((shard.has("k"), shard.has("q")), (false, true));
    let Outcome::Written { first, last } = shard.step(finish(1, true)) else {
        panic!("the intent was not finished");
    };
    let entry = shard.db.get_entry(&shard.db.default_namespace(), b"k");
    assert_eq!(
        (entry.unwrap().unwrap().version, last.0),
        (first, first.0 + 1)
    );
    assert!(!shard.has("q"));
    assert_eq!(shard.step(finish(1, true)), Outcome::Refused);
}

#[test]
fn a_transaction_has_one_decision() {
    let mut shard = Shard::new(0);
    assert!(is_written(&shard.write(with_puts(Some(commit(1)), &["a"]))));
    assert_eq!(shard.step(abort(1)), Outcome::Committed);
    assert_eq!(shard.step(abort(2)), Outcome::Aborted);
    let forget = || Step::Forget {
        finished: vec![id(2)],
        expired: vec![id(1), id(2)],
    };
    shard.step(forget());
    assert_eq!(
        shard.step(abort(1)),
        Outcome::Committed,
        "it is before the deadline"
    );
    assert_eq!(
        shard.write(with_puts(Some(commit(2)), &["b"])),
        Outcome::Aborted
    );
    shard.time_ms = DEADLINE_MS + 1;
    shard.step(forget());
    assert!(shard.fence.state().unwrap().records.is_empty());
    assert_eq!(
        shard.write(with_puts(Some(commit(2)), &["b"])),
        Outcome::Expired
    );
    assert_eq!((shard.has("a"), shard.has("b")), (true, false));
}

#[test]
fn a_target_takes_only_the_keys_of_its_arriving_piece() {
    let mut shard = Shard::new(1);
    let open = |id| Step::Open {
        piece: piece(id, "m", Some("p")),
        least_version: SeqNo(1_000),
    };
    let copy = |id, key| with_puts(Some(Step::Copy { id }), &[key]);
    shard.write(with_puts(Some(open(1)), &["m"]));
    assert!(shard.db.last_seqno() > SeqNo(1_000));
    assert_eq!(shard.write(with_puts(None, &["m"])), Outcome::WrongShard);
    assert_eq!(shard.write(copy(1, "z")), Outcome::Refused);
    assert_eq!(shard.step(Step::Retire), Outcome::Refused);
    shard.step(Step::Discard { id: 1 });
    shard.step(open(2));
    assert_eq!(shard.write(copy(1, "n")), Outcome::Refused);
    assert!(is_written(&shard.write(copy(2, "o"))));
    shard.step(Step::Accept { id: 2 });
    for late in [Step::Discard { id: 2 }, Step::Copy { id: 2 }, open(3)] {
        assert_eq!(shard.step(late), Outcome::Refused);
    }
    assert_eq!(
        ["m", "n", "o"].map(|key| shard.has(key)),
        [false, false, true]
    );
}

#[test]
fn only_the_catalog_shard_changes_namespaces() {
    let (mut first, mut other) = (Shard::new(0), Shard::new(1));
    assert_eq!(
        other.write(Write::create_namespace("ns")),
        Outcome::WrongShard
    );
    let Outcome::Created(id) = first.write(Write::create_namespace("ns")) else {
        panic!("the namespace was not created");
    };
    let state = first.fence.state().unwrap();
    assert!(state.owns(id, b"k") && state.catalog.number == 2);
    assert_eq!(
        first.write(Write::drop_namespace(rows::NAMESPACE)),
        Outcome::Refused
    );
    let copy = |base, number, id| {
        let namespaces = [("ns".to_owned(), NamespaceId(id))].into();
        let version = types::CatalogVersion { number, namespaces };
        Step::CopyCatalog { base, version }
    };
    other.step(copy(0, 2, 5));
    let created = other.db.namespace("ns").unwrap().id();
    other.step(copy(2, 3, 5));
    assert_eq!(other.step(copy(2, 4, 6)), Outcome::Refused);
    assert_eq!(other.db.namespace("ns").unwrap().id(), created);
    other.step(copy(3, 4, 6));
    assert_ne!(other.db.namespace("ns").unwrap().id(), created);
}

/// [`Shard::apply`] compares the rows with the state.
#[test]
fn any_steps_leave_rows_that_yield_the_state() {
    let (mut rng, mut written) = (Rng::new(1), 0);
    let mut shard = Shard::new(0);
    for _ in 0..2_000 {
        let keys = ["", "a", "b", "c", "d"];
        let (id, key) = (rng.index(3) as u64, keys[rng.index(keys.len())]);
        let piece = Piece {
            namespace: shard.db.namespace("ns").map_or(DEFAULT, |ns| ns.id()),
            ..piece(id, key, keys.get(rng.index(keys.len() + 1)).copied())
        };
        let least_version = SeqNo(shard.index * 10);
        let step = match rng.index(15) {
            0 => freeze(piece),
            1 => Step::Thaw { id },
            2 | 3 => Step::Release { id },
            4 => Step::Close { id },
            5 => Step::Open {
                piece,
                least_version,
            },
            6 => Step::Accept { id },
            7 => Step::Discard { id },
            8 => commit(shard.index),
            9 => abort(id),
            10 | 11 => finish(id, rng.index(2) == 0),
            12 => prepare(id).unwrap(),
            13 => {
                shard.write(Write::create_namespace("ns"));
                continue;
            }
            _ => {
                shard.write(Write::drop_namespace("ns"));
                continue;
            }
        };
        let keys = &[key][..rng.index(2)];
        written += usize::from(is_written(&shard.write(with_puts(Some(step), keys))));
    }
    assert!(written > 300, "{written}");
}

#[test]
fn the_stored_encodings_are_stable() {
    let causes = Causes::from([(2, SeqNo(300))]);
    let write = Write::step(
        &freeze(piece(5, "a", None)),
        &causes,
        &mut WriteBatch::new(),
    );
    let step = [13, 1, 2, 0xac, 2, 20, 5, 0, 1, b'a', 0, 1, 5, 0];
    assert_eq!(write.as_bytes()[..], [&step[..], &[0; 9]].concat());
    let row = rows::StepRow { kind: 20, causes };
    assert_eq!(rows::encode(&row), [1, 20, 1, 2, 0xac, 2]);
    let ranges = SpanMap::of(Span::new(b"a", Some(b"b")), 3_u64);
    assert_eq!(rows::encode(&ranges), [1, 1, 1, b'a', 1, 1, b'b', 3]);
}

#[test]
fn a_suspended_shard_serves_nothing_and_keeps_what_a_repair_needs() {
    let mut shard = Shard::new(1);
    let open = |id, start| Step::Open {
        piece: piece(id, start, Some(&format!("{start}~"))),
        least_version: SeqNo::ZERO,
    };
    shard.write(with_puts(Some(open(1, "a")), &["a1", "a2"]));
    shard.step(Step::Accept { id: 1 });
    shard.write(with_puts(prepare(1), &["a2"]));
    shard.write(with_puts(Some(open(2, "k")), &["k1", "k5"]));
    assert!(is_written(&shard.step(Step::Suspend)));

    assert_eq!(shard.write(with_puts(None, &["a1"])), Outcome::WrongShard);
    let disown = || Step::Disown {
        namespace: DEFAULT,
        span: Span::new(b"a2", Some(b"b")),
    };
    let (accept, discard) = (Step::Accept { id: 2 }, Step::Discard { id: 2 });
    for step in [
        abort(2),
        finish(1, false),
        accept,
        discard.clone(),
        disown(),
    ] {
        assert_eq!(shard.step(step.clone()), Outcome::Locked, "{step:?}");
    }
    let own = Step::Own {
        namespace: DEFAULT,
        span: Span::new(b"k", Some(b"k3")),
        epoch: 9,
        least_version: SeqNo::ZERO,
    };
    let resume = Step::Resume {
        least_version: SeqNo(1_000),
        least_catalog: 0,
    };
    let (abandon, purge) = (
        Step::Abandon { id: id(1) },
        Step::Purge { namespace: DEFAULT },
    );
    for step in [abandon, disown(), own, purge, resume, discard] {
        assert!(is_written(&shard.step(step.clone())), "{step:?}");
    }
    let kept = ["a1", "a2", "k1", "k5"].map(|key| shard.has(key));
    assert_eq!(kept, [true, false, true, false]);
    assert!(is_written(&shard.write(with_puts(None, &["a1", "k2"]))));
    assert!(shard.db.last_seqno() > SeqNo(1_000));
}

#[test]
fn only_a_whole_store_is_disabled_and_it_keeps_its_id() {
    let mut shard = Shard::new(0);
    let disable = |catalog_version| Step::Disable { catalog_version };
    shard.write(with_puts(prepare(1), &["a"]));
    assert_eq!(shard.step(disable(1)), Outcome::Refused);
    shard.step(finish(1, true));
    assert_eq!(shard.step(disable(2)), Outcome::Refused);
    assert!(is_written(&shard.step(disable(1))));
    assert!(!shard.fence.is_sharded() && shard.fence.state().is_none());
    assert!(is_written(&shard.write(with_puts(None, &["b"]))));
    assert_eq!(
        shard.write(with_puts(prepare(2), &["a"])),
        Outcome::WrongShard
    );
    assert_eq!(shard.step(Step::Suspend), Outcome::Refused);

    assert!(is_written(&shard.step(Step::Enable { store: 8 })));
    let state = shard.fence.state().unwrap();
    assert_eq!((state.identity.store, state.catalog.number), (7, 2));
    let disown = Step::Disown {
        namespace: DEFAULT,
        span: Span::new(b"b", None),
    };
    assert!(is_written(&shard.step(disown)));
    assert_eq!(shard.step(disable(2)), Outcome::Refused);
}
