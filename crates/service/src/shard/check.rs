//! Checks a sharded store: one owner for each key, no keys outside of owned ranges, and equal catalogs.
//!
//! Each shard reports on one instant of its own, so stray keys are found exactly. The shards' instants differ, and a
//! piece that moves between them seems to have two owners or none. So a finding about several shards counts only if
//! each of [`ROUNDS`] rounds makes it. No keys are held in memory: a shard seeks once in each range that it does not
//! own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use firn_api::shards::ShardCheck;
use firn_api::text::percent_encode;
use firn_engine::{Namespace, ScanOptions};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{NamespaceKind, ShardId, ShardView, Span, SpanMap};
use firn_replica::transport::BoxFuture;
use firn_replica::wire::Wire;
use firn_replica::wire_struct;
use futures_util::future::join_all;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::Result;
use crate::service::{Core, Service};
use crate::shard::catalog::publish::serving;
use crate::shard::catalog::rows::{hashes, user_namespaces};
use crate::shard::message::{Call, kind};
use crate::shard::route::owned_spans;
use crate::shard::routes::OwnedSpans;
use crate::store::read_error;

const ROUNDS: usize = 10;
const ROUND_PAUSE: Duration = Duration::from_millis(100);
const MAX_PROBLEMS: usize = 100;

/// Asks a shard what it owns and stores.
#[derive(Clone, Debug)]
pub(crate) struct CheckCall {}
wire_struct!(CheckCall {});

#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    namespaces: Vec<String>,
    owned: OwnedSpans,
    /// The ID, namespace and keys of a piece that the shard has released.
    released: Option<(u64, (String, Span))>,
    /// The ID of the piece that is arriving.
    incoming: Option<u64>,
    /// The namespace and the first key of each range that has keys, but is neither owned nor arriving.
    strays: Vec<(String, Vec<u8>)>,
    catalog_version: u64,
    catalog_hash: u64,
}
wire_struct!(Inventory {
    namespaces,
    owned,
    released,
    incoming,
    strays,
    catalog_version,
    catalog_hash
});

impl Call for CheckCall {
    const KIND: u8 = kind::CHECK;
    type Reply = Inventory;

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Inventory>> {
        Box::pin(async move {
            core.read_barrier(false, None).await?;
            let view = core.shard_view()?;
            core.blocking(move || inventory(&view)).await
        })
    }
}

fn inventory(view: &ShardView) -> Result<Inventory> {
    let (state, all) = (&view.state, view.db.namespaces());
    let namespaces: Vec<String> = user_namespaces(&view.db).into_keys().collect();
    let released = (state.outgoing.as_ref()).filter(|out| out.is_released);
    let released = released.and_then(|out| {
        let namespace = all.iter().find(|ns| ns.id() == out.piece.namespace)?;
        let keys = (namespace.name().to_owned(), out.piece.span.clone());
        Some((out.piece.id, keys))
    });
    let mut strays = Vec::new();
    for namespace in &all {
        if NamespaceKind::of(namespace.name()) == NamespaceKind::User {
            match stray_keys(view, namespace, &mut strays) {
                Err(firn_engine::Error::NamespaceNotFound(_)) => {}
                found => found.map_err(read_error)?,
            }
        }
    }
    Ok(Inventory {
        owned: owned_spans(state, &all),
        released,
        incoming: state.incoming.as_ref().map(|state| state.piece.id),
        strays,
        catalog_version: state.catalog.number,
        catalog_hash: xxh3_64(&(hashes(view)?, namespaces.clone()).to_bytes()),
        namespaces,
    })
}

fn stray_keys(
    view: &ShardView,
    namespace: &Namespace,
    strays: &mut Vec<(String, Vec<u8>)>,
) -> firn_engine::Result<()> {
    let mut foreign = SpanMap::of(Span::ALL, ());
    for (span, _) in view.state.ranges(namespace.id()).spans() {
        foreign.remove(span);
    }
    let incoming = view.state.incoming.as_ref().map(|state| &state.piece);
    if let Some(piece) = incoming.filter(|piece| piece.namespace == namespace.id()) {
        foreign.remove(&piece.span);
    }
    for (span, ()) in foreign.spans() {
        let options = ScanOptions {
            keys_only: true,
            ..span.scan_options()
        };
        let mut scan = view.snapshot.scan(namespace, options)?;
        if strays.len() < MAX_PROBLEMS && scan.next()? {
            strays.push((namespace.name().to_owned(), scan.key().to_vec()));
        }
    }
    Ok(())
}

type Round = BTreeMap<ShardId, Inventory>;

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
    /// `oldest` is the catalog's version from before the first round. Gaps count only if all shards have answered.
    fn of(round: &Round, is_complete: bool, oldest: u64) -> Self {
        let mut findings = Self::default();
        let Some(first) = round.get(&CATALOG_SHARD) else {
            return findings;
        };
        for name in &first.namespaces {
            let mut faults = faults_in(round, name);
            faults.retain(|fault| is_complete || fault != Fault::NoOwner);
            findings.faults.insert(name.clone(), faults);
        }
        for (shard, copy) in round {
            let differs = match copy.catalog_version == first.catalog_version {
                true => copy.catalog_hash != first.catalog_hash,
                false => !(oldest..=first.catalog_version).contains(&copy.catalog_version),
            };
            findings.other_catalogs.extend(differs.then_some(*shard));
        }
        findings.faults.retain(|_, faults| !faults.is_empty());
        findings
    }

    /// Keeps what an earlier round has found too.
    fn confirm(&mut self, earlier: &Self) {
        (self.other_catalogs).retain(|shard| earlier.other_catalogs.contains(shard));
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
                let end = span.end.as_deref().map_or("the end".to_owned(), quoted);
                let keys = format!("the keys from {} to {end}", quoted(&span.start));
                problems.push(match fault {
                    Fault::NoOwner => format!("no shard owns {keys} in the namespace {name:?}"),
                    Fault::TwoOwners(a, b) => {
                        format!("shards {a} and {b} both own {keys} in the namespace {name:?}")
                    }
                });
            }
        }
        let differs = |shard| format!("the catalog of shard {shard} differs from that of shard 0");
        problems.extend(self.other_catalogs.iter().map(differs));
    }
}

fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", percent_encode(key, true))
}

fn faults_in(round: &Round, namespace: &str) -> SpanMap<Fault> {
    let (mut owners, mut faults) = (SpanMap::default(), SpanMap::of(Span::ALL, Fault::NoOwner));
    // A released piece belongs to the shard at which it is arriving.
    for (id, (name, span)) in round.values().filter_map(|source| source.released.as_ref()) {
        if name == namespace && round.values().any(|target| target.incoming == Some(*id)) {
            faults.remove(span);
        }
    }
    let mut overlaps = Vec::new();
    for (&shard, inventory) in round {
        for span in inventory.owned.get(namespace).into_iter().flatten() {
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

impl Service {
    /// Checks that each key has one owner, that no shard stores keys of another, and that all have the same catalog.
    /// The store keeps serving. A shard that is down is reported as a problem.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded; shard 0 is unavailable.
    pub async fn check_shards(&self) -> Result<ShardCheck> {
        self.begin_shard_admin().await?;
        let (oldest, _) = self.current_catalog().await?;
        let (mut check, mut earlier) = (ShardCheck::default(), None);
        let (mut problems, mut down) = (BTreeSet::new(), BTreeSet::new());
        for _ in 0..ROUNDS {
            // A shard may be added, and get ranges, between two rounds.
            let (_, all) = self.current_catalog().await?;
            let ask = async |shard| {
                self.copy_to(shard, Some(oldest)).await.ok();
                (shard, self.call_shard(shard, &CheckCall {}).await)
            };
            let asked = serving(&all).filter(|shard| !down.contains(shard));
            let (answers, mut round) = (join_all(asked.map(ask)).await, Round::new());
            for (shard, answer) in answers {
                match answer {
                    Ok(inventory) => drop(round.insert(shard, inventory)),
                    Err(error) => {
                        down.insert(shard);
                        problems.insert(format!("shard {shard} was not checked: {}", error.detail));
                    }
                }
            }
            (check.shards, check.ranges) = (round.len() as u64, 0);
            for (shard, inventory) in &round {
                check.ranges += inventory.owned.values().flatten().count() as u64;
                problems.extend(inventory.strays.iter().map(|(name, key)| {
                    let key = quoted(key);
                    format!("shard {shard} stores keys that it does not own in the namespace {name:?}, from {key}")
                }));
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
        earlier.unwrap_or_default().describe(&mut check.problems);
        if check.problems.len() > MAX_PROBLEMS {
            let more = check.problems.split_off(MAX_PROBLEMS).len();
            check.problems.push(format!("and {more} more problems"));
        }
        Ok(check)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owning(start: &str, end: Option<&str>) -> Inventory {
        let span = Span::new(start.as_bytes(), end.map(str::as_bytes));
        Inventory {
            namespaces: vec!["ns".to_owned()],
            owned: [("ns".to_owned(), vec![span])].into(),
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
        shards[0].released = Some((7, ("ns".to_owned(), Span::new(b"m", Some(b"p")))));
        assert_eq!(problems(std::slice::from_ref(&shards)).len(), 1);
        shards[1].incoming = Some(7);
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
