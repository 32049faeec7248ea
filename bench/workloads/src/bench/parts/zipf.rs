//! Ranks with a Zipf distribution, by inverting the integral of their weights.

use crate::client::scatter;

/// YCSB's skew. Rank `r`, from 0, has the weight `(r + 1)` to the power of `-SKEW`.
const SKEW: f64 = 0.99;
/// Rank `r` gets the area under the weights from `r + 0.5` to `r + 1.5`. For rank 0 that would be too much, so its area
/// begins here.
const START: f64 = 0.55;
const RESOLUTION: u64 = 1 << 48;

/// A rank below `count` that depends only on `seed`.
pub(super) fn rank(seed: u64, count: u64) -> u64 {
    let power = 1.0 - SKEW;
    let lowest = START.powf(power);
    let highest = (count as f64 + 0.5).powf(power);
    let share = scatter(seed, RESOLUTION) as f64 / RESOLUTION as f64;
    let position = (lowest + share * (highest - lowest)).powf(power.recip());
    (position.round() as u64).clamp(1, count) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_as_frequent_as_their_weights() {
        const COUNT: usize = 1_000;
        const DRAWS: u64 = 200_000;
        let weights = Vec::from_iter((1..=COUNT).map(|place| (place as f64).powf(-SKEW)));
        let total: f64 = weights.iter().sum();
        let mut drawn = vec![0.0; COUNT];
        for seed in 0..DRAWS {
            drawn[rank(seed, COUNT as u64) as usize] += total / DRAWS as f64;
        }
        for ranks in [0..1, 1..2, 2..10, 10..100, 100..COUNT] {
            let expected: f64 = weights[ranks.clone()].iter().sum();
            let found: f64 = drawn[ranks.clone()].iter().sum();
            assert!(
                (found / expected - 1.0).abs() < 0.04,
                "{ranks:?}: {found}, not {expected}"
            );
        }
    }
}
