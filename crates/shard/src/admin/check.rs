//! Checks a sharded store: one owner for each key, no keys outside of owned ranges, and equal catalogs.
//!
//! Each shard reports on one snapshot of its own, so stray keys are found exactly. But the snapshots are from different
//! instants, and a piece that moves between them seems to have two owners or none. So a problem that involves several
//! shards is reported only if all [`ROUNDS`] rounds find it. No keys are held in memory: a shard seeks once in each
//! range that it does not own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use firn_api::shards::ShardCheck;
use firn_common::tasks::join_all;
use firn_common::{BoxFuture, Span, SpanMap};
use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::access::Caller;
use firn_store::error::Result;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::admin::inventory::{CheckCall, Inventory, Round, keys_of, quoted};
use crate::members::list::serving;

const ROUNDS: usize = 10;
const ROUND_PAUSE: Duration = Duration::from_millis(100);
const MAX_PROBLEMS: usize = 100;

/// What is wrong with one shard on its own. `lost` has the shards that were removed by force.
fn problems_of(shard: ShardId, inventory: &Inventory, lost: &[ShardId]) -> Vec<String> {
    let strays = inventory.strays.iter().map(|(name, key)| {
        let key = quoted(key);
        format!(
            "shard {shard} stores keys that it does not own in the namespace {name:?}, from {key}"
        )
    });
    let suspended = inventory
        .suspended
        .map(|_| format!("shard {shard} was recovered, and serves nothing until the repair"));
    let intents = inventory
        .intents
        .iter()
        .filter(|intent| lost.contains(&intent.home));
    let intents = intents.map(|intent| {
        let writes = &intent.writes;
        let home = intent.home;
        format!("shard {shard} keeps {writes} locked for a write of the lost shard {home}")
    });
    let piece = inventory
        .incoming
        .iter()
        .filter(|piece| lost.contains(&piece.peer));
    let piece = piece.map(|piece| {
        let keys = keys_of(&piece.namespace, &piece.span);
        let source = piece.peer;
        format!("shard {shard} still waits for {keys} from the lost shard {source}")
    });
    strays
        .chain(suspended)
        .chain(intents)
        .chain(piece)
        .collect()
}

/// What is wrong with the owners of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    NoOwner,
    TwoOwners(ShardId, ShardId),
}

/// The findings that compare shards.
#[derive(Debug, Default, PartialEq, Eq)]
struct Findings {
    faults: BTreeMap<String, SpanMap<Fault>>,
    /// The shards whose copy differs from the catalog.
    other_catalogs: BTreeSet<ShardId>,
}

impl Findings {
    /// Compares the inventories of one round. `oldest` is the catalog's version from before the first round. Keys
    /// without an owner are reported only if `is_complete`, which says that all shards have answered.
    fn of(round: &Round, is_complete: bool, oldest: u64) -> Self {
        let mut findings = Self::default();
        let Some(first) = round.get(&CATALOG_SHARD) else {
            return findings;
        };
        for name in first.namespaces.keys() {
            let mut faults = faults_in(round, name);
            faults.retain(|fault| is_complete || fault != Fault::NoOwner);
            findings.faults.insert(name.clone(), faults);
        }
        for (shard, copy) in round {
            let differs = if copy.catalog_version == first.catalog_version {
                copy.catalog_hash != first.catalog_hash
            } else {
                !(oldest..=first.catalog_version).contains(&copy.catalog_version)
            };
            findings.other_catalogs.extend(differs.then_some(*shard));
        }
        findings.faults.retain(|_, faults| !faults.is_empty());
        findings
    }

    /// Keeps only the findings that the `earlier` round had too.
    fn confirm(&mut self, earlier: &Self) {
        self.other_catalogs
            .retain(|shard| earlier.other_catalogs.contains(shard));
        self.faults.retain(|name, faults| {
            let mut both = SpanMap::default();
            for (span, fault) in earlier.faults.get(name).map_or(&[][..], SpanMap::spans) {
                let same = faults.within(span).filter(|(_, now)| now == fault);
                same.for_each(|(part, fault)| both.insert(part, fault));
            }
            *faults = both;
            !faults.is_empty()
        });
    }

    fn describe(&self, problems: &mut Vec<String>) {
        for (name, faults) in &self.faults {
            for (span, fault) in faults.spans() {
                let keys = keys_of(name, span);
                problems.push(match fault {
                    Fault::NoOwner => format!("no shard owns {keys}"),
                    Fault::TwoOwners(a, b) => format!("shards {a} and {b} both own {keys}"),
                });
            }
        }
        let differs = |shard| format!("the catalog of shard {shard} differs from that of shard 0");
        problems.extend(self.other_catalogs.iter().map(differs));
    }
}

fn faults_in(round: &Round, namespace: &str) -> SpanMap<Fault> {
    let mut owners = SpanMap::default();
    let mut faults = SpanMap::of(Span::ALL, Fault::NoOwner);
    // A released piece belongs to the shard at which it is arriving.
    for piece in round.values().filter_map(|source| source.released.as_ref()) {
        let mut arriving = round.values().filter_map(|target| target.incoming.as_ref());
        if piece.namespace == namespace && arriving.any(|other| other.id == piece.id) {
            faults.remove(&piece.span);
        }
    }
    let mut overlaps = Vec::new();
    for (&shard, inventory) in round {
        for (span, _) in inventory
            .owned
            .get(namespace)
            .into_iter()
            .flat_map(SpanMap::spans)
        {
            let taken = owners.within(span);
            overlaps.extend(taken.map(|(part, other)| (part, Fault::TwoOwners(other, shard))));
            owners.insert(span.clone(), shard);
            faults.remove(span);
        }
    }
    for (span, fault) in overlaps {
        faults.insert(span, fault);
    }
    faults
}

impl Admin {
    /// Checks that each key has one owner, that no shard stores keys of another, and that all have the same catalog
    /// and settings. The store keeps serving. A shard that is down is reported as a problem.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded; shard 0 is unavailable.
    pub fn check_shards<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<ShardCheck>> {
        Box::pin(async move {
            self.members.begin_shard_admin(caller).await?;
            let (oldest, _) = self.catalog.current().await?;
            let mut check = ShardCheck::default();
            let mut earlier = None;
            let mut problems = BTreeSet::new();
            let mut down = BTreeSet::new();
            for _ in 0..ROUNDS {
                // A shard may be added, and get ranges, between two rounds.
                let (_, all) = self.catalog.current().await?;
                let ask = async |shard| {
                    self.catalog.copy_to(shard, Some(oldest)).await.ok();
                    (shard, self.rpc.call_shard(shard, &CheckCall {}).await)
                };
                let asked = serving(&all).filter(|shard| !down.contains(shard));
                let answers = join_all(asked.map(ask)).await;
                let mut round = Round::new();
                for (shard, answer) in answers {
                    match answer {
                        Ok(inventory) => drop(round.insert(shard, inventory)),
                        Err(error) => {
                            down.insert(shard);
                            problems
                                .insert(format!("shard {shard} was not checked: {}", error.detail));
                        }
                    }
                }
                check.shards = round.len() as u64;
                check.ranges = 0;
                let lost = all.iter().filter(|info| info.is_lost);
                let lost: Vec<ShardId> = lost.map(|info| info.shard).collect();
                for (shard, inventory) in &round {
                    check.ranges +=
                        inventory.owned.values().flat_map(SpanMap::spans).count() as u64;
                    problems.extend(problems_of(*shard, inventory, &lost));
                }
                let mut findings = Findings::of(&round, down.is_empty(), oldest);
                if let Some(earlier) = &earlier {
                    findings.confirm(earlier);
                }
                if findings == Findings::default() {
                    earlier = None;
                    break;
                }
                earlier = Some(findings);
                sleep(ROUND_PAUSE).await;
            }
            check.problems.extend(problems);
            check
                .problems
                .extend(self.agreement.shard_setting_differences().await?);
            check
                .problems
                .extend(self.agreement.shard_time_differences().await?);
            earlier.unwrap_or_default().describe(&mut check.problems);
            if check.problems.len() > MAX_PROBLEMS {
                let more = check.problems.split_off(MAX_PROBLEMS).len();
                check.problems.push(format!("and {more} more problems"));
            }
            Ok(check)
        })
    }
}

#[cfg(test)]
mod tests {
    use firn_engine::key::NamespaceId;

    use super::*;
    use crate::admin::inventory::PieceNote;

    fn owning(start: &str, end: Option<&str>) -> Inventory {
        let span = Span::new(start.as_bytes(), end.map(str::as_bytes));
        Inventory {
            namespaces: [("ns".to_owned(), NamespaceId(0))].into(),
            owned: [("ns".to_owned(), SpanMap::of(span, 0))].into(),
            ..Inventory::default()
        }
    }

    fn problems(rounds: &[[Inventory; 2]]) -> Vec<String> {
        let of =
            |shards: &[Inventory; 2]| Findings::of(&(0..).zip(shards.clone()).collect(), true, 0);
        let confirmed = rounds.iter().map(of).reduce(|earlier, mut later| {
            later.confirm(&earlier);
            later
        });
        let mut problems = Vec::new();
        confirmed.unwrap().describe(&mut problems);
        problems
    }

    #[test]
    fn only_lasting_gaps_and_overlaps_are_problems() {
        let cut = |end, start| [owning("", Some(end)), owning(start, None)];
        assert!(problems(&[cut("m", "m")]).is_empty());
        assert!(problems(&[cut("m", "p"), cut("k", "m")]).is_empty());
        assert_eq!(
            problems(&[cut("m", "p"), cut("k", "n")]),
            [r#"no shard owns the keys from "m" to "n" in the namespace "ns""#]
        );
        assert_eq!(
            problems(&[cut("p", "m"), cut("p", "m")]),
            [r#"shards 0 and 1 both own the keys from "m" to "p" in the namespace "ns""#]
        );
    }

    #[test]
    fn a_released_piece_needs_its_target() {
        let mut shards = [owning("", Some("m")), owning("p", None)];
        shards[0].released = Some(PieceNote {
            id: 7,
            namespace: "ns".to_owned(),
            span: Span::new(b"m", Some(b"p")),
            peer: 1,
            epoch: 1,
        });
        assert_eq!(problems(std::slice::from_ref(&shards)).len(), 1);
        shards[1].incoming = shards[0].released.clone();
        assert!(problems(&[shards]).is_empty());
    }

    #[test]
    fn catalogs_of_one_version_must_be_equal() {
        let mut shards = [owning("", Some("m")), owning("m", None)];
        shards[1].catalog_hash = 1;
        let differs = ["the catalog of shard 1 differs from that of shard 0"];
        assert_eq!(problems(std::slice::from_ref(&shards)), differs);
        shards[0].catalog_version = 1;
        assert!(problems(std::slice::from_ref(&shards)).is_empty());
        shards[1].catalog_version = 2;
        assert_eq!(problems(&[shards]), differs);
    }
}
