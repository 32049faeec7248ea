//! Finds the `BCAST` clients of a key, in time that does not depend on the number of other clients.

use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The prefixes of all `BCAST` clients.
#[derive(Debug, Default)]
pub(super) struct Prefixes {
    /// The IDs of the clients that have each prefix.
    clients: HashMap<Vec<u8>, BTreeSet<u64>>,
    /// How many prefixes there are of each length. A key is looked up once for each length.
    lengths: BTreeMap<usize, usize>,
}

impl Prefixes {
    /// The number of distinct prefixes.
    pub(super) fn len(&self) -> usize {
        self.clients.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub(super) fn insert(&mut self, prefix: &[u8], client: u64) {
        let clients = self.clients.entry(prefix.to_vec()).or_default();
        if clients.is_empty() {
            *self.lengths.entry(prefix.len()).or_default() += 1;
        }
        clients.insert(client);
    }

    pub(super) fn remove(&mut self, prefix: &[u8], client: u64) {
        let Some(clients) = self.clients.get_mut(prefix) else {
            return;
        };
        clients.remove(&client);
        if !clients.is_empty() {
            return;
        }
        self.clients.remove(prefix);
        match self.lengths.get_mut(&prefix.len()) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(self.lengths.remove(&prefix.len())),
        }
    }

    /// The clients that have a prefix of `key`, each with that prefix. A client's own prefixes do not overlap.
    pub(super) fn matches<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = (u64, &'a [u8])> {
        self.lengths.range(..=key.len()).flat_map(|(&len, _)| {
            let prefix = &key[..len];
            let clients = self.clients.get(prefix).into_iter().flatten();
            clients.map(move |&client| (client, prefix))
        })
    }
}

#[cfg(test)]
mod tests {
    use firn_io::rng::Rng;

    use super::*;

    #[test]
    fn matches_are_those_of_a_search_through_all_clients() {
        let mut rng = Rng::new(1);
        let word =
            |rng: &mut Rng| -> Vec<u8> { (0..rng.below(4)).map(|_| rng.below(2) as u8).collect() };
        let mut prefixes = Prefixes::default();
        let mut model = BTreeSet::new();
        for _ in 0..2_000 {
            let client = rng.below(3);
            let prefix = word(&mut rng);
            if rng.chance(0.3) {
                prefixes.insert(&prefix, client);
                model.insert((client, prefix));
            } else {
                prefixes.remove(&prefix, client);
                model.remove(&(client, prefix));
            }
            let key = word(&mut rng);
            let mut found: Vec<_> = prefixes.matches(&key).collect();
            found.sort_unstable();
            let all = model.iter().map(|(client, prefix)| (*client, &prefix[..]));
            let expected: Vec<_> = all.filter(|(_, prefix)| key.starts_with(prefix)).collect();
            assert_eq!(found, expected);
            let distinct: BTreeSet<_> = model.iter().map(|(_, prefix)| prefix).collect();
            assert_eq!(prefixes.len(), distinct.len());
            assert_eq!(prefixes.lengths.values().sum::<usize>(), distinct.len());
        }
    }
}
