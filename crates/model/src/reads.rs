//! Gets, which follow `scan/get.rs` of `firn-shard`, and scans with Mark and Confirm.
//!
//! A view taken after a read barrier shows the shard as it was at some moment since the read began. The model takes the
//! view at that moment, and lets the reader act on it later.

use crate::bug::Bug;
use crate::case::Case;
use crate::shard::{ABSENT, KEYS, Set, contains, members};
use crate::world::{Action, Get, Scan, World, pair_bit};

/// The shards that a scan marks: all that may own a key or keep a record.
fn marked_shards(case: &Case) -> Set {
    let owners = case.possible_owners(0) | case.possible_owners(1);
    let homes = case.batches.iter().map(|batch| 1 << batch.home);
    homes.fold(owners, |shards, home| shards | home)
}

impl World {
    pub(crate) fn read_actions(&self, case: &Case, actions: &mut Vec<Action>) {
        if self.get.is_some() {
            actions.push(Action::ResumeGet);
        } else if case.gets {
            for (shard, state) in self.shards.iter().enumerate() {
                let keys = members(state.owned);
                actions.extend(keys.map(|key| Action::Get { key, shard }));
            }
        }
        if case.scans {
            let scan = self.scan.as_deref();
            let is_pinned = |shard: usize| scan.is_some_and(|scan| scan.pins[shard].is_some());
            let all_pinned = members(marked_shards(case)).all(is_pinned);
            for shard in members(marked_shards(case)) {
                if !is_pinned(shard) {
                    actions.push(Action::Mark { shard });
                } else if all_pinned && scan.is_some_and(|scan| !contains(scan.confirmed, shard)) {
                    actions.push(Action::Confirm { shard });
                }
            }
        }
    }

    /// The first view of a get, on a shard that owns the key.
    pub(crate) fn start_get(&mut self, case: &Case, key: usize, shard: usize) {
        let get = Get {
            key: key as u8,
            shard: shard as u8,
            intents: self.shards[shard].intents_on(1 << key),
            valid: 1 << self.expected[key],
        };
        if get.intents == 0 || case.has(Bug::GetIgnoresIntent) {
            self.answer_get(get);
        } else {
            self.get = Some(get);
        }
    }

    /// Lets a waiting get look at its shard again. It waits only for the intents that its first view had.
    pub(crate) fn resume_get(&mut self, case: &Case) {
        let Some(get) = self.get else {
            return;
        };
        let shard = &self.shards[usize::from(get.shard)];
        if shard.intents_on(1 << get.key) & get.intents == 0 {
            self.get = None;
            if contains(shard.owned, usize::from(get.key)) || case.has(Bug::GetChecksOwnerOnce) {
                self.answer_get(get);
            }
        }
    }

    fn answer_get(&mut self, get: Get) {
        let entry = self.shards[usize::from(get.shard)].data[usize::from(get.key)];
        let is_valid = contains(get.valid, usize::from(entry.value));
        self.check(crate::property::LINEARIZABLE_GETS, is_valid);
    }

    /// Pins a snapshot. The hold on writes is not modelled, because safety must not depend on it.
    pub(crate) fn mark(&mut self, shard: usize) {
        let scan = self.scan.get_or_insert_default();
        scan.valid |= pair_bit(self.expected);
        scan.pins[shard] = Some(self.shards[shard]);
    }

    pub(crate) fn confirm(&mut self, case: &Case, shard: usize) {
        let Some(mut scan) = self.scan.take() else {
            return;
        };
        if scan.pins[shard] != Some(self.shards[shard]) && !case.has(Bug::ScanSkipsConfirm) {
            return;
        }
        scan.confirmed |= 1 << shard;
        if scan.confirmed == marked_shards(case) {
            self.answer_scan(case, &scan);
        } else {
            self.scan = Some(scan);
        }
    }

    /// Ends a scan as soon as one of its Confirms is bound to fail. That saves states and hides no answer.
    pub(crate) fn drop_outdated_scan(&mut self, case: &Case) {
        if let Some(scan) = &self.scan
            && !case.has(Bug::ScanSkipsConfirm)
            && members(!scan.confirmed)
                .any(|shard| scan.pins[shard].is_some_and(|pin| pin != self.shards[shard]))
        {
            self.scan = None;
        }
    }

    fn answer_scan(&mut self, case: &Case, scan: &Scan) {
        let pins = || scan.pins.iter().flatten();
        if (0..KEYS).any(|key| !pins().any(|pin| contains(pin.owned, key))) {
            // A piece is between Release and Accept. The scan starts again.
            return;
        }
        let (mut values, mut has_duplicate) = ([ABSENT; KEYS], false);
        for pin in pins() {
            let mut visible = pin.values();
            for (txn, batch) in case.batches.iter().enumerate() {
                let record = scan.pins[usize::from(batch.home)].and_then(|home| home.records[txn]);
                if let (Some(intent), Some(true)) = (pin.intents[txn], record) {
                    members(intent.writes).for_each(|key| visible[key] = intent.value);
                }
            }
            for key in (0..KEYS).filter(|&key| visible[key] != ABSENT) {
                if contains(pin.owned, key) || case.has(Bug::ScanReturnsIncomingKeys) {
                    has_duplicate |= values[key] != ABSENT;
                    values[key] = visible[key];
                }
            }
        }
        let is_valid = !has_duplicate && scan.valid & pair_bit(values) != 0;
        self.check(crate::property::LINEARIZABLE_SCANS, is_valid);
    }
}
