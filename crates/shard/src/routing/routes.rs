//! A node's cache of the ranges that other shards own. Where answers overlap, the latest one counts.

use std::collections::BTreeMap;

use firn_common::{Span, SpanMap};
use firn_replica::shard::ShardId;

/// The spans that one shard owns, by namespace.
pub(crate) type OwnedSpans = BTreeMap<String, Vec<Span>>;

/// The presumed owners of keys, by namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Routes(BTreeMap<String, SpanMap<ShardId>>);

impl Routes {
    /// The presumed owners of a namespace's keys.
    pub(crate) fn of(&self, namespace: &str) -> Option<&SpanMap<ShardId>> {
        self.0.get(namespace)
    }

    /// Replaces what is known about `shard`. Returns whether that changed anything.
    pub(crate) fn learn(&mut self, shard: ShardId, owned: OwnedSpans) -> bool {
        let before = self.clone();
        for owners in self.0.values_mut() {
            owners.retain(|owner| owner != shard);
        }
        for (namespace, spans) in owned {
            let owners = self.0.entry(namespace).or_default();
            spans
                .into_iter()
                .for_each(|span| owners.insert(span, shard));
        }
        self.0.retain(|_, owners| !owners.is_empty());
        *self != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_answer_counts() {
        let owned = |span| OwnedSpans::from([("ns".to_owned(), vec![span])]);
        let owner = |routes: &Routes, key: &[u8]| routes.of("ns")?.get(key);
        let mut routes = Routes::default();
        assert!(routes.learn(0, owned(Span::ALL)));
        assert!(!routes.learn(0, owned(Span::ALL)));
        assert!(routes.learn(1, owned(Span::new(b"m", None))));
        assert_eq!(
            [b"a", b"m"].map(|key| owner(&routes, key)),
            [Some(0), Some(1)]
        );
        assert!(routes.learn(1, OwnedSpans::new()));
        assert_eq!([b"a", b"m"].map(|key| owner(&routes, key)), [Some(0), None]);
    }
}
