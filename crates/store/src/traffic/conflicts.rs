//! Finds the keys on which conditions fail most often, in bounded memory.
//!
//! This is the *Misra-Gries summary*. A table counts up to `MAX_KEYS` keys. If it is full, a conflict on another key
//! takes 1 from every count instead, and frees the rows that reach 0. So a count is never too high. It is too low by
//! at most the number of all conflicts divided by `MAX_KEYS`, and a key with more than that is always in the table.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::traffic::recent::Recent;

const MAX_KEYS: usize = 256;
/// Longer keys are counted by their start.
const MAX_KEY_BYTES: usize = 256;

/// The name of a namespace, and a key in it.
pub type KeyName = (String, Vec<u8>);

/// The keys with the most conflicts in the last one to two minutes.
#[derive(Debug, Default)]
pub struct Conflicts(Mutex<Recent<BTreeMap<KeyName, u64>>>);

impl Conflicts {
    pub(crate) fn add(&self, namespace: &str, key: &[u8], now: Duration) {
        let name = (
            namespace.to_owned(),
            key[..key.len().min(MAX_KEY_BYTES)].to_vec(),
        );
        let mut recent = self.0.lock();
        let counts = recent.current(now);
        if counts.len() < MAX_KEYS || counts.contains_key(&name) {
            *counts.entry(name).or_default() += 1;
            return;
        }
        counts.retain(|_, count| {
            *count -= 1;
            *count > 0
        });
    }

    /// The counts at the monotonic time `now`. A key may have two, which add up.
    pub fn counts(&self, now: Duration) -> Vec<(KeyName, u64)> {
        let mut recent = self.0.lock();
        let counts = recent.both(now).into_iter().flatten();
        counts.map(|(name, count)| (name.clone(), *count)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_key_stands_out_among_any_number_of_others() {
        const CONFLICTS: u64 = 100_000;
        const HOT: u64 = CONFLICTS / 20;
        let conflicts = Conflicts::default();
        for number in 0..CONFLICTS {
            let key = if number % (CONFLICTS / HOT) == 7 {
                "hot".into()
            } else {
                number.to_string()
            };
            conflicts.add("n", key.as_bytes(), Duration::ZERO);
        }
        let counts = conflicts.counts(Duration::ZERO);
        assert!(counts.len() <= MAX_KEYS);
        let ((_, key), count) = counts.into_iter().max_by_key(|(_, count)| *count).unwrap();
        assert_eq!(key, b"hot");
        assert!(
            (HOT - CONFLICTS / MAX_KEYS as u64..=HOT).contains(&count),
            "{count}"
        );
    }
}
