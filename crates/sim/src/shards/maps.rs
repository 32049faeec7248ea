//! Groups of keys that clients read and write together while the keys move between shards. The checker requires that
//! each group is linearizable as one [`Map`], and that the versions of each key only grow.
//!
//! Every put has a unique value, so the changefeeds show which writes with an unknown outcome never took effect. Those
//! are left out of the history. That keeps the linearizability search short, without switching to new keys every
//! second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use firn_api::code::Code;
use firn_io::rng::Rng;
use firn_service::IdempotencyKey;
use firn_service::range::Range;
use firn_service::request::batch::{Action, Op};
use firn_service::request::group::Call as GroupCall;
use firn_service::request::kv::Condition;
use parking_lot::Mutex;

use crate::lincheck::{Call, Map, Value, Verdict, check};
use crate::shards::committed::{Committed, Effect};
use crate::shards::requests::{Client, Finished, Found, decode, is_unknown, op, put};

const MAX_STEPS: u64 = 400_000;
const PREFIX: &str = "map.";

/// A version of a key that a client saw between two ticks.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    begin: u64,
    end: u64,
    value: Value,
    version: u64,
}

/// The history of one group.
#[derive(Debug, Default)]
struct History {
    calls: Vec<Call<Map>>,
    sightings: BTreeMap<u8, Vec<Sighting>>,
    /// The values of the writes that were refused.
    refused: Vec<Value>,
}

/// The values that an operation puts.
fn values_of(op: &Map) -> impl Iterator<Item = Value> {
    let writes = match op {
        Map::Write(writes) | Map::WriteIf(_, _, writes, _) => &writes[..],
        _ => &[],
    };
    writes
        .iter()
        .map(|write| write.1)
        .filter(|value| *value != 0)
}

impl History {
    /// Checks the history, given the values that any shard has ever stored. Returns whether the search was decided.
    fn check(mut self, stored: &BTreeSet<Value>) -> Result<bool, String> {
        if let Some(value) = self.refused.iter().find(|value| stored.contains(value)) {
            return Err(format!("the write of {value} was refused, but took effect"));
        }
        self.calls.retain(|call| {
            let mut values = values_of(&call.op).peekable();
            call.end.is_some() || values.peek().is_none() || values.any(|v| stored.contains(&v))
        });
        let verdict = check::<Map>(&self.calls, MAX_STEPS);
        if let Verdict::Violation(text) = verdict {
            return Err(text);
        }
        for (key, sightings) in &self.sightings {
            for (a, b) in sightings
                .iter()
                .flat_map(|a| sightings.iter().map(move |b| (a, b)))
            {
                let least = a.version + u64::from(a.value != b.value);
                if a.end < b.begin && b.version < least {
                    return Err(format!("the version of key {key} went from {a:?} to {b:?}"));
                }
            }
        }
        Ok(verdict == Verdict::Linearizable)
    }
}

/// A group of keys.
#[derive(Debug)]
pub(super) struct KeyFamily {
    number: usize,
    size: u8,
    history: Mutex<History>,
}

impl KeyFamily {
    pub(super) fn new(number: usize, size: u8) -> Arc<Self> {
        Arc::new(Self {
            number,
            size,
            history: Mutex::default(),
        })
    }

    fn key(&self, part: u8) -> Vec<u8> {
        format!("{PREFIX}{}.{part}", self.number).into_bytes()
    }

    /// The keys of the group, and the end of its range.
    pub(super) fn bounds(&self) -> Vec<Vec<u8>> {
        (0..=self.size).map(|part| self.key(part)).collect()
    }

    fn range(&self, start: u8, end: u8) -> Range {
        Range::new(Some(self.key(start)), Some(self.key(end)), None)
    }

    /// Sends requests until the run is over.
    pub(super) async fn run(self: Arc<Self>, mut client: Client) {
        while client.think(1).await {
            let (size, rng) = (u64::from(self.size), &mut client.rng);
            let mut parts: Vec<u8> = (0..self.size).collect();
            rng.shuffle(&mut parts);
            parts.truncate(rng.between(2, 4) as usize);
            let (start, end) = if rng.one_in(2) {
                (0, size)
            } else {
                (rng.below(size - 2), size - rng.below(2))
            };
            let (start, end) = (start as u8, end as u8);
            match rng.below(22) {
                0..=3 => drop(self.get(&mut client, parts[0]).await),
                4 | 5 => self.multi_get(&mut client, &parts).await,
                6..=8 => {
                    let begin = client.shared.tick();
                    if let Ok(found) = client.scan(self.range(start, end)).await {
                        self.record_read(&client, begin, &found, |all| Map::Scan(start, end, all));
                    }
                }
                9..=11 => self.write(&mut client, &parts[..1], None).await,
                12..=14 => self.write(&mut client, &parts, None).await,
                15 => self.clear(&mut client, start, end).await,
                20 | 21 => self.race(&mut client, [parts[0], parts[1]]).await,
                choice => {
                    let Some(found) = self.get(&mut client, parts[0]).await else {
                        continue;
                    };
                    let written = match choice {
                        16 => &parts[..1],
                        17 => &parts[..],
                        _ => &parts[1..],
                    };
                    self.write(&mut client, written, Some((parts[0], found)))
                        .await;
                }
            }
        }
    }

    /// Sends groups of independent gets and puts until the run is over. Each call enters the history by itself.
    pub(super) async fn run_grouped(self: Arc<Self>, mut client: Client) {
        while client.think(2).await {
            let mut planned = Vec::new();
            let mut calls = Vec::new();
            for _ in 0..client.rng.between(2, 4) {
                let part = client.rng.below(u64::from(self.size)) as u8;
                let value = client.rng.one_in(2).then(|| client.shared.tick());
                let key = value.filter(|_| !client.rng.one_in(4));
                calls.push(GroupCall {
                    op: op(&self.key(part), value.map_or(Action::Get, put), None),
                    idempotency_key: key
                        .and_then(|key| IdempotencyKey::parse(key.to_string().as_bytes()).ok()),
                });
                planned.push((part, value));
            }
            let begin = client.shared.tick();
            let finished = client.group(client.shared.namespace, None, calls).await;
            for ((part, value), finished) in planned.into_iter().zip(finished) {
                self.record_call(begin, part, value, finished);
            }
        }
    }

    /// Records a put of `written`, or else a get.
    fn record_call(&self, begin: u64, part: u8, written: Option<Value>, finished: Finished) {
        let Finished { result, end } = finished;
        let history = &mut *self.history.lock();
        let (op, seen) = match (written, result) {
            (None, Ok(answer)) => {
                let found = answer
                    .found
                    .map(|(key, found)| Found::of(&key, &found.entry));
                let seen = found.map(|found| (found.value, found.version));
                (Map::Read(part, seen.map_or(0, |(value, _)| value)), seen)
            }
            (None, Err(_)) => return,
            (Some(value), Ok(answer)) => {
                let seen = answer.version.map(|version| (value, version));
                (Map::Write(vec![(part, value)]), seen)
            }
            (Some(value), Err(error)) if is_unknown(&error) => {
                let op = Map::Write(vec![(part, value)]);
                let end = None;
                return history.calls.push(Call { begin, end, op });
            }
            (Some(value), Err(_)) => return history.refused.push(value),
        };
        let sighting = seen.map(|(value, version)| Sighting {
            begin,
            end,
            value,
            version,
        });
        history.sightings.entry(part).or_default().extend(sighting);
        let end = Some(end);
        history.calls.push(Call { begin, end, op });
    }

    /// Writes two keys at the same time, each on the condition that the other is unchanged. At most one write may
    /// succeed.
    async fn race(self: &Arc<Self>, client: &mut Client, [a, b]: [u8; 2]) {
        let (Some(found_a), Some(found_b)) = (self.get(client, a).await, self.get(client, b).await)
        else {
            return;
        };
        let mut rival = Client {
            shared: Arc::clone(&client.shared),
            rng: Rng::new(client.rng.next_u64()),
        };
        let group = Arc::clone(self);
        let other =
            tokio::spawn(async move { group.write(&mut rival, &[a], Some((b, found_b))).await });
        self.write(client, &[b], Some((a, found_a))).await;
        // The panic hook records panics.
        let _ = other.await;
    }

    fn record_read(
        &self,
        client: &Client,
        begin: u64,
        found: &[Found],
        op: impl FnOnce(Vec<(u8, Value)>) -> Map,
    ) {
        let (end, history) = (client.shared.tick(), &mut *self.history.lock());
        let mut values = Vec::new();
        for &Found {
            ref key,
            value,
            version,
        } in found
        {
            let part = (0..self.size).find(|part| self.key(*part) == *key);
            let part = part.unwrap_or_else(|| panic!("a read returned {}", key.escape_ascii()));
            let sighting = Sighting {
                begin,
                end,
                value,
                version,
            };
            history.sightings.entry(part).or_default().push(sighting);
            values.push((part, value));
        }
        let (end, op) = (Some(end), op(values));
        history.calls.push(Call { begin, end, op });
    }

    /// Returns `None` if the request failed.
    async fn get(&self, client: &mut Client, part: u8) -> Option<Option<Found>> {
        let begin = client.shared.tick();
        let found = client.get(self.key(part)).await.ok()?;
        let read = Map::Read(part, found.as_ref().map_or(0, |found| found.value));
        self.record_read(client, begin, found.as_slice(), |_| read);
        Some(found)
    }

    async fn multi_get(&self, client: &mut Client, parts: &[u8]) {
        let begin = client.shared.tick();
        let keys = parts.iter().map(|part| self.key(*part)).collect();
        let Ok(found) = client.multi_get(keys).await else {
            return;
        };
        self.record_read(client, begin, &found, |found| {
            let mut all: BTreeMap<u8, Value> = parts.iter().map(|part| (*part, 0)).collect();
            all.extend(found);
            Map::ReadMany(all.into_iter().collect())
        });
    }

    async fn clear(&self, client: &mut Client, start: u8, end: u8) {
        let begin = client.shared.tick();
        let delete = op(
            b"",
            Action::DeleteRange {
                range: self.range(start, end),
            },
            None,
        );
        let is_known = match client.batch(vec![delete]).await {
            Err(error) if !is_unknown(&error) => return,
            result => result.is_ok(),
        };
        self.history.lock().calls.push(Call {
            begin,
            end: is_known.then(|| client.shared.tick()),
            op: Map::Clear(start, end),
        });
    }

    /// Puts or deletes keys in one batch. With `expected`, only if that key is still as it was read.
    async fn write(
        &self,
        client: &mut Client,
        parts: &[u8],
        expected: Option<(u8, Option<Found>)>,
    ) {
        let (mut writes, mut ops) = (Vec::new(), Vec::<Op>::new());
        for &part in parts {
            let (value, action) = if client.rng.one_in(8) {
                (0, Action::Delete)
            } else {
                let value = client.shared.tick();
                (value, put(value))
            };
            writes.push((part, value));
            ops.push(op(&self.key(part), action, None));
        }
        let expected = expected.map(|(part, found)| {
            let version = found.as_ref().map(|found| found.version);
            let condition = version.map_or(Condition::Absent, Condition::Version);
            ops.push(op(&self.key(part), Action::Check, Some(condition)));
            (part, found.map_or(0, |found| found.value))
        });
        let begin = client.shared.tick();
        let result = client.batch(ops).await;
        let (end, history) = (client.shared.tick(), &mut *self.history.lock());
        let mut op = match expected {
            Some((part, value)) => {
                Map::WriteIf(part, value, writes.clone(), result.is_ok().then_some(true))
            }
            None => Map::Write(writes.clone()),
        };
        let end = match result {
            Ok(versions) => {
                for ((part, value), version) in writes.into_iter().zip(versions) {
                    let sighting = version.map(|version| Sighting {
                        begin,
                        end,
                        value,
                        version,
                    });
                    history.sightings.entry(part).or_default().extend(sighting);
                }
                Some(end)
            }
            Err(error) if is_unknown(&error) => None,
            Err(error) => {
                history.refused.extend(values_of(&op));
                // A range move changes a key's version but not its value. So a failed condition reveals only whether
                // the key exists.
                op = match expected.filter(|_| error.code == Code::ConditionFailed) {
                    Some((part, _)) => {
                        Map::WriteIf(part, 0, Vec::new(), Some(error.version.is_none()))
                    }
                    None => return,
                };
                Some(end)
            }
        };
        history.calls.push(Call { begin, end, op });
    }

    /// Reads the group a last time and checks its history. Returns whether the search was decided.
    pub(super) async fn check(&self, client: &mut Client) -> Result<bool, String> {
        let begin = client.shared.tick();
        let found = client.final_scan(self.range(0, self.size)).await?;
        self.record_read(client, begin, &found, |all| Map::Scan(0, self.size, all));
        let history = std::mem::take(&mut *self.history.lock());
        let checked = history.check(&stored_values(&client.shared.access.committed));
        checked.map_err(|text| format!("map {}: {text}", self.number))
    }
}

/// The values that any shard has ever stored in a group.
fn stored_values(committed: &Committed) -> BTreeSet<Value> {
    let logs = committed.logs();
    let batches = logs.iter().flat_map(|log| &log.batches);
    let value = |(_, effect): &(_, Effect)| match effect {
        Effect::Put(key, value) if key.starts_with(PREFIX.as_bytes()) => Some(decode(value)),
        _ => None,
    };
    batches
        .flat_map(|batch| &batch.effects)
        .filter_map(value)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn falling_versions_and_effects_of_refused_writes_are_found() {
        let is_valid = |value, version, refused| {
            let first = Sighting {
                begin: 1,
                end: 2,
                value: 7,
                version: 10,
            };
            let second = Sighting {
                begin: 3,
                end: 4,
                value,
                version,
            };
            let history = History {
                calls: Vec::new(),
                sightings: [(0, vec![first, second])].into(),
                refused: vec![refused],
            };
            history.check(&[7, 8].into()).is_ok()
        };
        assert!(is_valid(7, 10, 9) && is_valid(7, 11, 9) && is_valid(8, 11, 9));
        assert!(!is_valid(7, 9, 9) && !is_valid(8, 10, 9) && !is_valid(7, 10, 8));
    }
}
