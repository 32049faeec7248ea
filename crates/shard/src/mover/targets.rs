//! Chooses the targets of a drain, so that they end up with sizes that are as even as they can be. Pure functions.

use std::collections::BTreeMap;

use firn_common::Span;
use firn_replica::shard::ShardId;

/// What the shards have reported for a drain.
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    /// The bytes of the shards that can take keys now, with those that other jobs will bring them.
    pub(crate) healthy: BTreeMap<ShardId, u64>,
    /// The keys of the drained shard with their bytes, by namespace and in key order. Empty if it has not reported.
    pub(crate) leaving: BTreeMap<String, Vec<(Span, u64)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Target {
    bytes: u64,
    /// The number of ranges assigned so far. It breaks ties, so targets of equal size get ranges round-robin.
    ranges: usize,
    shard: ShardId,
}

/// Assigns the ranges of a drained shard to targets.
#[derive(Debug)]
pub(super) struct Assigner<'a> {
    sizes: &'a Sizes,
    targets: Vec<Target>,
    /// The size in bytes that the smaller targets reach if they are filled evenly. For example, with targets of 1, 3
    /// and 10 GiB and 4 GiB to move, it is 4 GiB.
    level: u64,
}

impl<'a> Assigner<'a> {
    /// Uses the healthy `candidates`. If there is none, it uses all, and their jobs wait.
    pub(super) fn new(candidates: &[ShardId], sizes: &'a Sizes) -> Self {
        let has_healthy = candidates.iter().any(|it| sizes.healthy.contains_key(it));
        let mut targets = Vec::new();
        for &shard in candidates {
            let bytes = sizes.healthy.get(&shard).copied();
            if bytes.is_some() || !has_healthy {
                targets.push(Target {
                    bytes: bytes.unwrap_or(0),
                    ranges: 0,
                    shard,
                });
            }
        }
        targets.sort_unstable();
        let mut total: u64 = sizes
            .leaving
            .values()
            .flatten()
            .map(|(_, bytes)| bytes)
            .sum();
        let mut level = u64::MAX;
        for (count, target) in (1..).zip(&targets) {
            total += target.bytes;
            level = level.min(total / count);
        }
        Self {
            sizes,
            targets,
            level,
        }
    }

    /// Divides a range among the targets. The smallest target takes keys until it reaches `level`, and then the next
    /// smallest continues.
    pub(super) fn assign(&mut self, namespace: &str, span: &Span) -> Vec<(Span, ShardId)> {
        let mut assigned = Vec::new();
        let mut rest = span.clone();
        self.targets.sort_unstable();
        let sizes = self.sizes;
        let segments = sizes.leaving.get(namespace).into_iter().flatten();
        for (segment, bytes) in segments.filter(|(segment, _)| segment.overlaps(span)) {
            if *bytes > 0 && segment.start > rest.start && self.has_had_its_share() {
                assigned.extend(self.give(Span::new(&rest.start, Some(&segment.start))));
                rest.start.clone_from(&segment.start);
            }
            if let Some(target) = self.targets.first_mut() {
                target.bytes += bytes;
            }
        }
        assigned.extend(self.give(rest));
        assigned
    }

    /// Whether the first target has reached `level` while another is still below it.
    fn has_had_its_share(&self) -> bool {
        let Some((first, others)) = self.targets.split_first() else {
            return false;
        };
        first.bytes >= self.level && others.iter().any(|other| other.bytes < self.level)
    }

    /// Assigns `span` to the first target, and sorts the targets so that the smallest is first.
    fn give(&mut self, span: Span) -> Option<(Span, ShardId)> {
        let target = self.targets.first_mut()?;
        target.ranges += 1;
        let shard = target.shard;
        self.targets.sort_unstable();
        Some((span, shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first key and the target of each part, for ten segments `0` to `9` of ten bytes.
    fn assign(candidates: &[ShardId], healthy: &[(ShardId, u64)]) -> Vec<(u8, ShardId)> {
        let segment = |key: u8| (Span::new(&[key], Some(&[key + 1])), 10);
        let sizes = Sizes {
            healthy: healthy.iter().copied().collect(),
            leaving: [("ns".to_owned(), (0..10).map(segment).collect())].into(),
        };
        let assigned = Assigner::new(candidates, &sizes).assign("ns", &Span::new(&[0], None));
        let ends = assigned.iter().map(|(span, _)| span.end.clone());
        let starts = assigned
            .iter()
            .skip(1)
            .map(|(span, _)| Some(span.start.clone()));
        assert!(ends.eq(starts.chain([None])), "{assigned:?}");
        assigned
            .iter()
            .map(|(span, to)| (span.start[0], *to))
            .collect()
    }

    #[test]
    fn the_smallest_healthy_shards_are_filled_to_one_level() {
        assert_eq!(assign(&[0, 2], &[(0, 500), (2, 0)]), [(0, 2)]);
        assert_eq!(assign(&[0, 2], &[(0, 0), (2, 0)]), [(0, 0), (5, 2)]);
        assert_eq!(
            assign(&[0, 2, 3], &[(0, 40), (2, 0), (3, 900)]),
            [(0, 2), (7, 0)]
        );
        assert_eq!(assign(&[0, 2], &[(0, 500)]), [(0, 0)], "shard 2 is down");
        assert_eq!(assign(&[2], &[(0, 0)]), [(0, 2)], "shard 0 is drained");
    }

    #[test]
    fn ranges_of_unknown_size_go_to_each_target_in_turn() {
        let sizes = Sizes::default();
        let mut assigner = Assigner::new(&[1, 2], &sizes);
        let targets = ["a", "b", "c"].map(|name| assigner.assign(name, &Span::ALL)[0].1);
        assert_eq!(targets, [1, 2, 1]);
    }
}
