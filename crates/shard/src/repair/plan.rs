//! Chooses the actions that give every key one owner again. A pure function.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use firn_common::{Span, SpanMap};
use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;

use crate::admin::inventory::{IntentNote, Inventory, PieceNote, Round};

/// A change of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Finishes an intent if its home has committed it, and aborts it otherwise.
    EndIntent(IntentNote),
    Disown {
        namespace: String,
        span: Span,
        owner: ShardId,
    },
    Own {
        namespace: String,
        span: Span,
        epoch: u64,
    },
    Purge {
        namespace: String,
    },
    Discard(PieceNote),
    Resume,
}

/// Whether a shard may have lost its decisions, because it is suspended or gone. A shard that is not in `round` is
/// gone.
fn is_unreliable(round: &Round, shard: ShardId) -> bool {
    round
        .get(&shard)
        .is_none_or(|inventory| inventory.suspended.is_some())
}

/// The ranges that each shard claims to own, with their epochs, the strongest claim first.
///
/// An intact shard remembers every key that it has given away, so its claims come before those of a suspended one.
/// Epochs cannot decide that: they start again in a namespace that was dropped and created again.
///
/// Otherwise the higher epoch wins, because the other claim has missed a move. Each move raises the epoch, and joining
/// ranges never lowers one.
fn claims<'a>(round: &'a Round, namespace: &str) -> Vec<(&'a Span, u64, ShardId)> {
    let mut claims = Vec::new();
    for (&shard, inventory) in round {
        let owned = inventory
            .owned
            .get(namespace)
            .map_or(&[][..], SpanMap::spans);
        claims.extend(owned.iter().map(|(span, epoch)| (span, *epoch, shard)));
        let is_accepted_soon = |piece: &&PieceNote| {
            let released = round
                .get(&piece.peer)
                .and_then(|source| source.released.as_ref());
            piece.namespace == namespace
                && inventory.suspended.is_none()
                && released.is_some_and(|released| released.id == piece.id)
        };
        let arriving = inventory.incoming.iter().filter(is_accepted_soon);
        claims.extend(arriving.map(|piece| (&piece.span, piece.epoch, shard)));
    }
    claims.sort_by_key(|&(_, epoch, shard)| (is_unreliable(round, shard), Reverse(epoch), shard));
    claims
}

/// Chooses the owner of a range that has none. It prefers a shard that stores keys of the range, then a suspended
/// shard, then the owner of the keys before it.
fn heir(round: &Round, owners: &SpanMap<ShardId>, namespace: &str, gap: &Span) -> ShardId {
    let earlier = Span::new(b"", Some(&gap.start));
    let neighbour = owners.within(&earlier).last().map(|(_, shard)| shard);
    let rank = |(shard, inventory): &(&ShardId, &Inventory)| {
        let mut strays = inventory.strays.iter();
        let has_keys = strays.any(|(name, key)| name == namespace && gap.contains(key));
        let is_neighbour = neighbour == Some(**shard);
        (
            has_keys,
            inventory.suspended.is_some(),
            is_neighbour,
            Reverse(**shard),
        )
    };
    let able = round
        .iter()
        .filter(|(_, inventory)| inventory.namespaces.contains_key(namespace));
    able.max_by_key(rank)
        .map_or(CATALOG_SHARD, |(shard, _)| *shard)
}

fn plan_owners(round: &Round, namespace: &str, actions: &mut Vec<(ShardId, Action)>) {
    let claims = claims(round, namespace);
    let mut owners = SpanMap::default();
    let mut gaps = SpanMap::of(Span::ALL, ());
    for &(span, _, shard) in &claims {
        for (span, owner) in owners.within(span).filter(|(_, owner)| *owner != shard) {
            let namespace = namespace.to_owned();
            actions.push((
                shard,
                Action::Disown {
                    namespace,
                    span,
                    owner,
                },
            ));
        }
        for (free, ()) in gaps.within(span) {
            owners.insert(free, shard);
        }
        gaps.remove(span);
    }
    // Fill the gaps only after the overlaps are resolved, because a new range raises the epoch of an adjacent range
    // that it joins.
    let epoch = claims.iter().map(|claim| claim.1).max().unwrap_or(0) + 1;
    let mut own = |shard, span| {
        let namespace = namespace.to_owned();
        actions.push((
            shard,
            Action::Own {
                namespace,
                span,
                epoch,
            },
        ));
    };
    for (&shard, inventory) in round {
        // A gap inside an arriving piece goes to the piece's target, which has the only remaining copy of those keys.
        if let Some(piece) = inventory
            .incoming
            .as_ref()
            .filter(|p| p.namespace == namespace)
        {
            gaps.within(&piece.span)
                .for_each(|(span, ())| own(shard, span));
            gaps.remove(&piece.span);
        }
    }
    for (gap, ()) in gaps.spans() {
        own(heir(round, &owners, namespace, gap), gap.clone());
    }
}

/// The actions of a repair, in order. `round` must be one instant of all shards of the store.
pub(super) fn plan(round: &Round, is_lost: impl Fn(ShardId) -> bool) -> Vec<(ShardId, Action)> {
    let mut actions = Vec::new();
    for (&shard, inventory) in round {
        let intents = inventory.intents.iter();
        let held = intents.filter(|intent| {
            [shard, intent.home]
                .into_iter()
                .any(|it| is_unreliable(round, it))
        });
        actions.extend(held.map(|intent| (shard, Action::EndIntent(intent.clone()))));
    }
    let first = round.get(&CATALOG_SHARD).into_iter();
    for namespace in first.flat_map(|inventory| inventory.namespaces.keys()) {
        plan_owners(round, namespace, &mut actions);
    }
    for (&shard, inventory) in round {
        let names: BTreeSet<&String> = inventory.strays.iter().map(|(name, _)| name).collect();
        let purges = names
            .into_iter()
            .cloned()
            .map(|namespace| Action::Purge { namespace });
        actions.extend(purges.map(|action| (shard, action)));
    }
    for (&shard, inventory) in round {
        actions.extend(inventory.suspended.map(|_| (shard, Action::Resume)));
        let orphan = inventory
            .incoming
            .clone()
            .filter(|piece| is_lost(piece.peer));
        actions.extend(orphan.map(|piece| (shard, Action::Discard(piece))));
    }
    actions
}

#[cfg(test)]
mod tests {
    use firn_engine::key::NamespaceId;
    use firn_io::rng::Rng;

    use super::*;

    const KEYS: u8 = 16;

    fn inventory(ranges: &SpanMap<u64>) -> Inventory {
        Inventory {
            namespaces: [("ns".to_owned(), NamespaceId(0))].into(),
            owned: [("ns".to_owned(), ranges.clone())].into(),
            ..Inventory::default()
        }
    }

    /// Moves random keys. One shard then goes back to an earlier state, or is lost.
    #[test]
    fn every_key_gets_one_owner_and_intact_shards_keep_theirs() {
        for seed in 0..500 {
            let mut rng = Rng::new(seed);
            let mut shards = [
                SpanMap::of(Span::ALL, 0),
                SpanMap::default(),
                SpanMap::default(),
            ];
            let victim = rng.index(3);
            let moves = rng.between(1, 40);
            let lost_from = rng.below(moves);
            let mut earlier = SpanMap::default();
            for number in 0..moves {
                if number == lost_from {
                    earlier = shards[victim].clone();
                }
                let key = rng.below(KEYS.into()) as u8;
                let to = rng.index(3);
                let span = Span::new(&[key], Some(&[key + 1]));
                let epoch = shards.iter().find_map(|ranges| ranges.get(&[key])).unwrap();
                shards.iter_mut().for_each(|ranges| ranges.remove(&span));
                shards[to].insert(span, epoch + 1);
                shards[to].join_adjacent(|a, b| Some(a.max(b)));
            }
            let mut round: Round = (0..).zip(shards.iter().map(inventory)).collect();
            round.remove(&(victim as ShardId));
            if victim == 0 || rng.one_in(2) {
                let suspended = Some(1);
                round.insert(
                    victim as ShardId,
                    Inventory {
                        suspended,
                        ..inventory(&earlier)
                    },
                );
            }
            for (shard, action) in plan(&round, |_| false) {
                let inventory = round.get_mut(&shard).unwrap();
                let ranges = inventory.owned.get_mut("ns").unwrap();
                match action {
                    Action::Disown { span, .. } if usize::from(shard) == victim => {
                        ranges.remove(&span)
                    }
                    Action::Own { span, epoch, .. } => ranges.insert(span, epoch),
                    Action::Resume => inventory.suspended = None,
                    other => panic!("seed {seed}: {other:?} in shard {shard}"),
                }
            }
            for key in 0..=KEYS {
                let owners = round
                    .values()
                    .filter_map(|shard| shard.owned["ns"].get(&[key]));
                assert_eq!(owners.count(), 1, "seed {seed}, key {key}");
            }
            assert_eq!(plan(&round, |_| false), [], "seed {seed}");
        }
    }
}
