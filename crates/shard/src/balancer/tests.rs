//! Runs the plan against a model of a store, until it rests.

use firn_common::Span;
use firn_io::rng::Rng;
use firn_replica::shard::ShardId;

use crate::balancer::plan::{Move, Segment, Shard, Thresholds, is_busy, plan};
use crate::catalog::jobs::Reason;

const MIN_DIFFERENCE: u64 = 10_000;
const MIN_WRITES: u64 = 1_000;

struct Model {
    /// Ordered by namespace and key, each with its owner.
    segments: Vec<(Segment, ShardId)>,
    accepts: Vec<bool>,
    is_settling: bool,
}

impl Model {
    fn new(shards: usize) -> Self {
        Self {
            segments: Vec::new(),
            accepts: vec![true; shards],
            is_settling: false,
        }
    }

    /// Adds a namespace. `describe` gives the bytes, the writes and the owner of each segment.
    fn add(&mut self, count: u16, mut describe: impl FnMut(u16) -> (u64, u64, ShardId)) {
        let namespace = format!("{:06}", self.segments.len());
        for at in 0..count {
            let (bytes, writes, owner) = describe(at);
            let span = Span {
                start: Vec::from_iter(
                    (at > 0)
                        .then(|| at.swap_bytes().to_le_bytes())
                        .into_iter()
                        .flatten(),
                ),
                end: (at + 1 < count).then(|| (at + 1).swap_bytes().to_le_bytes().to_vec()),
            };
            let segment = Segment {
                namespace: namespace.clone(),
                span,
                keys: 1,
                bytes,
                writes,
                is_stuck: false,
            };
            self.segments.push((segment, owner));
        }
    }

    /// The shards, after they have been observed for long enough.
    fn shards(&self) -> Vec<Shard<'_>> {
        let shard = |(id, accepts): (ShardId, &bool)| Shard {
            id,
            segments: self
                .segments
                .iter()
                .filter(|s| s.1 == id)
                .map(|s| &s.0)
                .collect(),
            accepts: *accepts,
            is_overloaded: false,
        };
        let mut shards: Vec<_> = (0..).zip(&self.accepts).map(shard).collect();
        for at in 0..shards.len() {
            shards[at].is_overloaded = is_busy(&shards, &shards[at], MIN_WRITES);
        }
        shards
    }

    fn step(&mut self) -> Option<Move> {
        let thresholds = Thresholds {
            min_difference: MIN_DIFFERENCE,
            min_writes: MIN_WRITES,
            is_settling: self.is_settling,
        };
        let planned = plan(&self.shards(), thresholds);
        self.is_settling = planned.iter().any(|job| job.reason == Reason::Size);
        let job = planned?;
        assert!(self.accepts[usize::from(job.to)], "{job:?}");
        for (segment, owner) in &mut self.segments {
            if segment.namespace == job.namespace && segment.span.overlaps(&job.span) {
                assert!(*owner == job.from && !segment.is_stuck, "{job:?}");
                *owner = job.to;
            }
        }
        Some(job)
    }

    fn settle(&mut self, max_moves: usize) -> Vec<Move> {
        let moves: Vec<_> = std::iter::from_fn(|| self.step())
            .take(max_moves + 1)
            .collect();
        assert!(
            moves.len() <= max_moves,
            "{:#?}",
            &moves[moves.len().saturating_sub(6)..]
        );
        assert_eq!(self.step(), None);
        moves
    }

    fn sizes(&self) -> Vec<u64> {
        self.shards().iter().map(Shard::bytes).collect()
    }

    fn loads(&self) -> Vec<u64> {
        self.shards().iter().map(Shard::writes).collect()
    }

    fn assert_even(&self) {
        let sizes = self.sizes();
        let min = sizes.iter().min().unwrap();
        let max = sizes.iter().max().unwrap();
        assert!(max - min <= MIN_DIFFERENCE.max(min / 5), "{sizes:?}");
    }
}

/// Namespaces of any size with any owners. `has_obstacles` adds huge and stuck segments, and drained shards.
fn random_model(rng: &mut Rng, has_obstacles: bool) -> Model {
    let shards = rng.between(2, 6);
    let mut model = Model::new(shards as usize);
    let owners = rng.between(1, shards);
    let has_load = !rng.one_in(3);
    for _ in 0..rng.between(1, 6) {
        let mut owner = 0;
        let mut heat = 0;
        model.add(rng.between(1, 120) as u16, |_| {
            if rng.one_in(20) {
                owner = rng.below(owners);
                heat = [0, 2, 300][rng.index(3)];
            }
            let writes = rng.between(0, heat) * u64::from(has_load);
            (rng.between(0, MIN_DIFFERENCE / 4), writes, owner as ShardId)
        });
    }
    for _ in (0..rng.between(1, 4)).filter(|_| has_obstacles) {
        let at = rng.index(model.segments.len());
        let segment = &mut model.segments[at].0;
        match rng.below(4) {
            0 => segment.bytes *= 100,
            1 => {
                segment.bytes *= 200;
                segment.is_stuck = true;
            }
            2 => segment.writes = 50_000,
            _ => model.accepts[rng.index(shards as usize)] = false,
        }
    }
    model
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn any_store_comes_to_rest_and_no_move_by_size_follows_one_by_load() {
    let mut by_load = 0;
    for seed in 0..600 {
        let has_obstacles = seed % 2 == 0;
        let mut model = random_model(&mut Rng::new(seed), has_obstacles);
        let moves = model.settle(80);
        let later = moves.iter().skip_while(|job| job.reason == Reason::Size);
        assert!(
            later.clone().all(|job| job.reason == Reason::Load),
            "seed {seed}"
        );
        by_load += later.count();
        if !has_obstacles {
            model.assert_even();
        }
    }
    assert!(by_load > 100, "{by_load}");
}

#[test]
fn inexact_counts_start_no_move_after_the_rest() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut model = random_model(&mut rng, false);
        model
            .segments
            .iter_mut()
            .for_each(|(segment, _)| segment.writes = 0);
        if model.settle(80).is_empty() {
            continue;
        }
        let exact: Vec<u64> = model.segments.iter().map(|s| s.0.bytes).collect();
        for _ in 0..10 {
            for ((segment, _), bytes) in model.segments.iter_mut().zip(&exact) {
                segment.bytes = bytes * rng.between(98, 102) / 100;
            }
            assert_eq!(model.step(), None, "seed {seed}");
        }
    }
}

#[test]
fn one_shard_spreads_to_three_in_two_moves() {
    let mut model = Model::new(3);
    model.add(120, |_| (5_000, 100, 0));
    assert_eq!(model.settle(2).len(), 2);
    assert_eq!(model.sizes(), [200_000; 3]);
}

#[test]
fn a_move_extends_the_range_of_its_target() {
    let mut model = Model::new(2);
    model.add(100, |at| (5_000, 0, u16::from(at >= 10) ^ 1));
    model.settle(1);
    assert_eq!(model.segments.chunk_by(|a, b| a.1 == b.1).count(), 2);
}

#[test]
fn small_namespaces_move_whole() {
    let mut model = Model::new(3);
    (0..300).for_each(|_| model.add(1, |_| (MIN_DIFFERENCE / 50, 0, 0)));
    assert!(model.settle(200).iter().all(|job| job.span == Span::ALL));
    model.assert_even();
}

#[test]
fn a_huge_collection_stays_and_new_keys_beside_it_move_only_in_bulk() {
    let mut model = Model::new(2);
    model.add(21, |at| (if at == 10 { 1_000_000 } else { 5_000 }, 0, 0));
    model.segments[10].0.is_stuck = true;
    model.settle(2);
    assert_eq!(model.sizes(), [1_000_000, 100_000]);
    model.add(1, |_| (100, 0, 0));
    assert_eq!(model.step(), None);
}

#[test]
fn load_is_spread_even_if_all_keys_of_a_shard_are_hot() {
    for hot in [4, 100] {
        let mut model = Model::new(2);
        model.add(200, |at| (5_000, 1_000 * u64::from(at < hot), at / 100));
        let moves = model.settle(12);
        assert!(moves.iter().all(|job| job.reason == Reason::Load));
        let loads = model.loads();
        assert!(loads[0] <= 2 * loads[1], "{loads:?}");
        model.assert_even();
    }
}

#[test]
fn one_hot_key_and_a_light_load_are_left_alone() {
    for (hot, writes) in [(1, 1_000_000), (9, MIN_WRITES / 10)] {
        let mut model = Model::new(2);
        model.add(200, |at| (5_000, writes * u64::from(at < hot), at / 100));
        assert_eq!(model.step(), None);
    }
}

#[test]
fn growth_is_evened_out_with_cold_keys() {
    let mut model = Model::new(2);
    model.add(200, |at| {
        (5_000, 1_000 * u64::from((96..100).contains(&at)), at / 100)
    });
    model.settle(1);
    let loads = model.loads();
    for (segment, _) in model.segments.iter_mut().filter(|s| s.1 == 1) {
        segment.bytes *= 2;
    }
    assert!(!model.settle(3).is_empty());
    assert_eq!(model.loads(), loads);
    model.assert_even();
}
