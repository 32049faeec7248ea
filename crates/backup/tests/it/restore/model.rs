//! A seeded model test. Several stores share one destination, through restores, restarts, clock jumps, outages, prunes
//! and lost objects. Each restore must equal the model, or fail with a cause.
//!
//! `BACKUP_SEEDS=FIRST..END` selects other seeds.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_backup::choice::Request;
use firn_backup::prune::Retention;
use firn_backup::shipper::Settings;
use firn_backup::storage::Storage as _;
use firn_backup::{Error, Repository, catalog};
use firn_io::clock::Clock as _;
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::Rng;

use crate::destination::maintenance::names;
use crate::harness::{Harness, START_MS, State, settings};

/// The errors of the wall clock. They exceed the length of a run, so that no wrong reading is also a right one.
const CLOCK_ERRORS_MS: [i64; 4] = [0, 0, 40 * 86_400_000, -400 * 86_400_000];
const LAG_MS: u64 = 10_000;
/// What every refusal must name.
const CAUSES: [&str; 9] = [
    "--allow-older",
    "--store",
    "--chain",
    "no backup is that old",
    "no complete",
    "set forward",
    "No backup is intact",
    "there are no backups",
    "not a backup object",
];

/// A store and everything that it ever held.
struct Model {
    server: Option<Harness>,
    /// Each state with the true time at which it began.
    history: Vec<(u64, State)>,
    /// The number of states that are known to have been uploaded with a base.
    uploaded: usize,
    /// The store that this one was restored from.
    parent: Option<usize>,
    /// The chains that it has written.
    chains: Vec<String>,
}

struct World {
    seed: u64,
    rng: Rng,
    /// Provides the destination and the clock, and makes no backups.
    observer: Harness,
    stores: Vec<Model>,
    clock_error_ms: i64,
    /// The true times from and until which the clock was wrong.
    wrong_clock: Vec<(u64, u64)>,
    is_unreachable: bool,
    has_lost_objects: bool,
    outcomes: BTreeMap<&'static str, u64>,
}

impl World {
    fn true_ms(&self) -> u64 {
        START_MS + self.observer.clock.monotonic().as_millis() as u64
    }

    fn start(&mut self, disk: MemFs, parent: Option<usize>) {
        let keep = Retention {
            age: Some(Duration::from_secs(900)),
            count: 1,
        };
        let server = self.observer.beside(
            disk,
            self.rng.next_u64() >> 8,
            Settings { keep, ..settings() },
        );
        let history = vec![(self.true_ms(), server.state())];
        self.stores.push(Model {
            server: Some(server),
            history,
            uploaded: 0,
            parent,
            chains: Vec::new(),
        });
    }

    /// Lets time pass, and lets each server upload what is due.
    fn tick(&mut self, ms: u64) {
        self.observer.clock.advance(Duration::from_millis(ms));
        for store in &mut self.stores {
            let Some(server) = &store.server else {
                continue;
            };
            server
                .storage
                .failure_percent
                .store(100 * u64::from(self.is_unreachable), Ordering::Relaxed);
            server.shipper.capture().unwrap();
            let is_forced = self.rng.below(3) == 0;
            let sent = server
                .shipper
                .send_log(is_forced)
                .and_then(|()| server.shipper.send_base(self.rng.below(8) == 0));
            assert!(
                sent.is_ok() || self.is_unreachable || self.has_lost_objects,
                "seed {}: {sent:?}",
                self.seed
            );
            store.chains.extend(
                server
                    .shipper
                    .chain()
                    .filter(|chain| !store.chains.contains(chain)),
            );
            if sent.is_ok_and(|has_base| has_base || is_forced)
                && server.shipper.status().base_ms != 0
            {
                store.uploaded = store.history.len();
            }
        }
    }

    fn shift_clock(&mut self) {
        let (now_ms, error_ms) = (self.true_ms(), CLOCK_ERRORS_MS[self.rng.index(4)]);
        let error_ms = if self.clock_error_ms == 0 {
            error_ms
        } else {
            0
        };
        match (self.clock_error_ms, error_ms, self.wrong_clock.last_mut()) {
            (0, 0, _) => {}
            (_, 0, Some(last)) => last.1 = now_ms,
            _ => self.wrong_clock.push((now_ms, u64::MAX)),
        }
        self.clock_error_ms = error_ms;
        self.observer
            .clock
            .set_unix_ms(now_ms.saturating_add_signed(error_ms));
    }

    fn repository(&self) -> Result<Repository, Error> {
        Repository::open(self.observer.storage.clone(), None, false)
    }

    fn step(&mut self) {
        let running: Vec<_> = (0..self.stores.len())
            .filter(|&at| self.stores[at].server.is_some())
            .collect();
        let (at, now_ms) = (running[self.rng.index(running.len())], self.true_ms());
        match self.rng.below(100) {
            0..45 => {
                let store = &mut self.stores[at];
                let server = store.server.as_ref().unwrap();
                let (key, value) = (
                    format!("key{}", self.rng.below(8)),
                    self.rng.next_u64().to_le_bytes(),
                );
                server.shipper.capture().unwrap();
                server.db().put(key.as_bytes(), &value).unwrap();
                server.shipper.capture().unwrap();
                store.history.push((now_ms, server.state()));
            }
            45..50 => self.is_unreachable = !self.is_unreachable && self.rng.below(2) == 0,
            50..56 => drop(self.stores[at].server.as_ref().unwrap().shipper.prune()),
            56..61 => {
                // All servers are down for a while, and may come back with another clock.
                self.observer
                    .clock
                    .advance(Duration::from_secs(self.rng.below(400)));
                // A store's first backup is trusted to have the right time.
                if self
                    .stores
                    .iter()
                    .all(|store| store.server.is_none() || store.uploaded > 0)
                {
                    self.shift_clock();
                }
                for store in &mut self.stores {
                    store.server = store
                        .server
                        .take()
                        .map(|server| server.crash(CrashMode::KeepAll, None));
                }
            }
            61 if self.clock_error_ms != 0 => self.shift_clock(),
            62 if self.seed.is_multiple_of(2) => {
                let Ok(repository) = self.repository() else {
                    return;
                };
                let objects = names(&repository, "");
                self.observer
                    .storage
                    .remove(&[objects[self.rng.index(objects.len())].clone()])
                    .unwrap();
                self.has_lost_objects = true;
            }
            63 | 64 if self.clock_error_ms == 0 && self.stores.len() < 4 => {
                let restored = self.rng.below(3) > 0;
                let chain = self.stores[at].chains.last().cloned();
                let at_ms = (self.rng.below(3) == 0).then(|| now_ms - self.rng.below(100_000));
                let request = Request {
                    at_ms,
                    chain: chain.as_deref(),
                    ..Request::default()
                };
                if running.len() > 1 || self.rng.below(3) > 0 {
                    self.stores[at].server = None;
                }
                self.observer.clock.advance(Duration::from_secs(30));
                let disk = self
                    .repository()
                    .and_then(|repository| self.observer.restored_disk(&repository, request));
                match disk.ok().filter(|_| restored && chain.is_some()) {
                    Some(disk) => self.start(disk, Some(at)),
                    None => self.start(MemFs::new(), None),
                }
            }
            65..80 => self.check_restore(),
            _ => {}
        }
        let ms = self.rng.between(200, 20_000);
        self.tick(ms);
    }

    fn check_restore(&mut self) {
        let now_ms = self.true_ms();
        let at_ms = (self.rng.below(3) > 0)
            .then(|| now_ms - self.rng.below((now_ms - START_MS + 60_000).min(1_200_000)));
        let survey = self
            .repository()
            .and_then(|repository| catalog::survey(&repository))
            .unwrap_or_default();
        let named = (self.rng.below(2) == 0 && !survey.is_empty())
            .then(|| survey[self.rng.index(survey.len())].store());
        let named = named.map(|id| id.to_string());
        let request = Request {
            at_ms,
            // The clock of the machine that restores is right.
            now_ms: Some(now_ms),
            store: named.as_deref(),
            chain: None,
            allow_older: self.rng.below(5) == 0,
        };
        let context = format!("seed {}, at {now_ms}: {request:?}", self.seed);
        let restored = self.repository().and_then(|repository| {
            let chain = firn_backup::choice::choose(&repository, &request)?.candidates[0]
                .base
                .chain
                .clone();
            Ok((chain, self.observer.restored(&repository, request)?))
        });
        let (chain, (found, point)) = match restored {
            Ok(restored) => restored,
            Err(error) => {
                let cause = CAUSES
                    .into_iter()
                    .find(|cause| error.to_string().contains(cause));
                *self
                    .outcomes
                    .entry(cause.unwrap_or_else(|| panic!("{context}: {error}")))
                    .or_default() += 1;
                return;
            }
        };
        let context = format!("{context}: {point:?}, {survey:?}");
        let at = self
            .stores
            .iter()
            .position(|store| store.chains.contains(&chain))
            .unwrap();
        let store = &self.stores[at];
        // Whatever was accepted, the state is one that the store had, and not one from after the requested time.
        let until_ms = at_ms.unwrap_or(u64::MAX);
        let reached = store.history.partition_point(|state| state.0 <= until_ms);
        let position = store.history[..reached]
            .iter()
            .rposition(|state| state.1 == found);
        let position =
            position.unwrap_or_else(|| panic!("{context}: a state that is later or never existed"));
        if request.allow_older && !point.warnings.is_empty() {
            *self.outcomes.entry("older").or_default() += 1;
            return;
        }
        // A destination without `head` cannot show that its last segments are lost, or which store a chain is from.
        let is_ahead_now = self
            .wrong_clock
            .iter()
            .any(|&(from_ms, to_ms)| (from_ms..=to_ms).contains(&until_ms));
        let expected = match at_ms {
            Some(_) if is_ahead_now => 0,
            Some(at_ms) if at_ms > point.time_ms => store
                .history
                .partition_point(|state| state.0 + LAG_MS <= at_ms),
            Some(_) => reached,
            None if self.has_lost_objects => 0,
            None => store.uploaded,
        };
        assert!(
            position + 1 >= expected,
            "{context}: state {position} instead of {expected}"
        );
        if named.is_none() && !self.has_lost_objects && self.wrong_clock.is_empty() {
            // Of several stores, only the newest can be the plain choice, and only if it was restored from another.
            let is_listed = |store: &Model| {
                survey
                    .iter()
                    .any(|chain| store.chains.contains(&chain.name) && chain.start_ms <= until_ms)
            };
            let listed: Vec<_> = (0..self.stores.len())
                .filter(|&at| is_listed(&self.stores[at]))
                .collect();
            assert!(
                listed.len() == 1 || store.parent.is_some_and(|parent| listed.contains(&parent)),
                "{context}"
            );
            let is_running = |other: &usize| *other != at && self.stores[*other].server.is_some();
            let has_later_writes = |other: &usize| {
                let other = &self.stores[*other];
                other.history[..other.uploaded]
                    .last()
                    .is_some_and(|state| state.0 > store.history[0].0)
            };
            assert!(
                !listed
                    .iter()
                    .filter(|other| is_running(other))
                    .any(has_later_writes),
                "{context}"
            );
        }
        *self.outcomes.entry("exact").or_default() += 1;
    }
}

fn run(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut world = World {
        seed,
        rng: Rng::new(seed),
        observer: Harness::new(seed, None),
        stores: Vec::new(),
        clock_error_ms: 0,
        wrong_clock: Vec::new(),
        is_unreachable: false,
        has_lost_objects: false,
        outcomes: BTreeMap::new(),
    };
    world.start(MemFs::new(), None);
    (0..200).for_each(|_| world.step());
    world.outcomes
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn each_restore_equals_the_model_or_fails_with_the_cause() {
    let seeds = std::env::var("BACKUP_SEEDS").unwrap_or("0..4".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut outcomes = BTreeMap::<_, u64>::new();
    for (outcome, count) in (first.parse().unwrap()..end.parse().unwrap()).flat_map(run) {
        *outcomes.entry(outcome).or_default() += count;
    }
    println!("{outcomes:?}");
    assert!(
        outcomes["exact"] * 4 > outcomes.values().sum(),
        "{outcomes:?}"
    );
    assert!(
        ["older", "--allow-older", "--store"]
            .iter()
            .all(|outcome| outcomes.contains_key(outcome)),
        "{outcomes:?}"
    );
}
