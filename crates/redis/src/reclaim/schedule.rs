//! Decides which visits the reclaimer runs next. Losing the in-memory schedule is harmless. A large store also saves
//! its progress, so that a restart needs no full audit. **Stored.**
//!
//! ```text
//! in NAMESPACE   "progress" -> 1 u8 | version | next position | position up to which the audit owes | rows | rows
//! position       := lap | 1 u8, namespace ID | row
//! ```
//!
//! The fields have the [encoding](firn_common::wire) of their types. The garbage of all writes up to `version` has
//! been deleted, or lies in the part that the audit still owes. Releases up to 0.1.5 can also store a position in
//! a legacy index, with the tag 2. Such progress is discarded, which costs one full audit.

use std::collections::BTreeMap;
use std::time::Duration;

use firn_common::Span;
use firn_common::wire::Wire;
use firn_engine::{Db, SeqNo};
use firn_store::backend::expiry::EXPIRY_INTERVAL;
use firn_store::error::{Error, Result};
use tokio::time::Instant;

use crate::reclaim::audit::{Audit, CREDIT_PER_GARBAGE, Cursor};
use crate::reclaim::changes::{Follower, Suspects};
use crate::reclaim::findings::Findings;
use crate::reclaim::table::{Expiring, Queue, Table, TableId, Tables};
use crate::reclaim::visit::{Source, Visit};
use crate::state::Redis;

const NAMESPACE: &str = "\u{1}reclaim";
const PROGRESS: &[u8] = b"progress";
const PROGRESS_VERSION: u8 = 1;
/// A store with fewer rows than this does not save its progress, because a full audit after each start costs less.
const MIN_ROWS_FOR_PROGRESS: u64 = if cfg!(test) { 16 } else { 20_000 };

/// How often the changefeed is read. A key is visited once, however often it was written meanwhile.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);
/// Reading this many writes from the changefeed costs about as much as auditing one row.
const WRITES_PER_ROW: u64 = 4;
/// After writes, the audit may read `MIN_CREDIT` rows, plus one row for every `WRITES_PER_CREDIT` writes.
const MIN_CREDIT: usize = 64;
const WRITES_PER_CREDIT: u64 = 32;
/// After a step that finds no garbage, the reclaimer pauses for `REST_FACTOR` times the step's duration, but at most
/// `MAX_REST`.
const REST_FACTOR: u32 = 20;
const MAX_REST: Duration = Duration::from_secs(2);

/// The work of one round.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The visits to advance, each by one step.
    pub(super) visits: Vec<Visit>,
    /// Subkey namespaces to drop.
    pub(super) orphans: Vec<String>,
    /// A queue waits for the expiry horizon to reach this time, in Unix milliseconds.
    pub(super) awaited_ms: Option<u64>,
    /// The error that has kept some work out of the plan.
    pub(super) error: Option<Error>,
}

#[derive(Debug)]
pub(super) struct Schedule {
    tables: Tables,
    /// The store's version before the tables were listed and their queues were polled.
    polled_version: Option<SeqNo>,
    /// While the store stays at `polled_version`, no row becomes due before this time, in Unix milliseconds.
    quiet_until_ms: u64,
    /// The visits of the queues that have due rows.
    due: BTreeMap<(TableId, Queue), Visit>,
    /// The position in the changefeed. `None` until the stored progress is loaded.
    follower: Option<Follower>,
    changed: Vec<Visit>,
    /// The rows that a step could not decide about. They are visited again after the next read of the changefeed.
    suspects: Suspects,
    audit: Audit,
    saved: Option<Cursor>,
    poll_at: Instant,
    follow_at: Instant,
    /// The visits for the changefeed and for the audit are paused until this time.
    search_at: Instant,
}

fn encode_progress(version: SeqNo, cursor: &Cursor) -> Vec<u8> {
    let mut out = vec![PROGRESS_VERSION];
    version.0.put(&mut out);
    cursor.put(&mut out);
    out
}

fn decode_progress(value: &[u8]) -> Option<(u64, Cursor)> {
    Wire::from_bytes(value.strip_prefix(&[PROGRESS_VERSION])?)
}

fn rest_after(work: Duration) -> Duration {
    MAX_REST.min(work * REST_FACTOR)
}

fn first_row(db: &Db, table: &Table, span: &Span) -> Result<Option<Vec<u8>>> {
    let mut scan = db.scan(&table.rows, span.scan_options().keys_only())?;
    Ok(scan.next()?.then(|| scan.key().to_vec()))
}

impl Schedule {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            tables: Tables::default(),
            polled_version: None,
            quiet_until_ms: 0,
            due: BTreeMap::new(),
            follower: None,
            changed: Vec::new(),
            suspects: Suspects::default(),
            audit: Audit::default(),
            saved: None,
            poll_at: now,
            follow_at: now + FOLLOW_INTERVAL,
            search_at: now,
        }
    }

    /// Ends all pauses. The next round also reads the changefeed if `follows` is set.
    #[cfg(test)]
    pub(super) fn hurry(&mut self, follows: bool) {
        self.poll_at = Instant::now();
        self.search_at = self.poll_at;
        self.follow_at = self.poll_at + FOLLOW_INTERVAL * u32::from(!follows);
    }

    /// Whether the store is unchanged, and nothing is due or unfinished. Does not block.
    pub(super) fn is_idle(&self, redis: &Redis) -> bool {
        self.is_quiet(redis, redis.store.engine().snapshot().seqno())
            && !self.is_searching()
            && Instant::now() < self.follow_at
    }

    fn is_quiet(&self, redis: &Redis, version: SeqNo) -> bool {
        self.polled_version == Some(version) && redis.store.time_ms() < self.quiet_until_ms
    }

    fn is_searching(&self) -> bool {
        !self.changed.is_empty() || self.audit.has_work()
    }

    /// The time until the next round, unless a queue needs one at once.
    pub(super) fn pause(&self) -> Duration {
        if !self.is_searching() {
            return EXPIRY_INTERVAL;
        }
        EXPIRY_INTERVAL.min(self.search_at.saturating_duration_since(Instant::now()))
    }

    /// When the oldest row that waits in a queue became due, in Unix milliseconds.
    pub(super) fn due_since_ms(&self) -> Option<u64> {
        self.due
            .iter()
            .map(|((_, queue), visit)| queue.due_ms(&visit.from))
            .min()
    }

    /// Chooses the work of the next round. Blocks.
    pub(super) fn plan(&mut self, redis: &Redis) -> Plan {
        let mut plan = Plan::default();
        let db = redis.store.engine().clone();
        let version = db.snapshot().seqno();
        let now = Instant::now();
        let may_search = now >= self.search_at;
        let follows = may_search && now >= self.follow_at && self.changed.is_empty();
        if (follows || now >= self.poll_at) && !self.is_quiet(redis, version) {
            self.tables = Tables::list(&db);
            plan.orphans = std::mem::take(&mut self.tables.orphans);
            self.poll_queues(redis, &db, version, &mut plan);
            self.poll_at = now + rest_after(now.elapsed() / 2);
        }
        if follows {
            self.follow_at = now + FOLLOW_INTERVAL;
            if let Err(error) = self.save_progress(redis) {
                plan.error = Some(error);
            }
            self.follow(redis, &db, version);
        }
        plan.visits.extend(self.due.values().cloned());
        if may_search {
            plan.visits.extend(self.changed.last().cloned());
            plan.visits.extend(self.audit.next_visit(&self.tables));
        }
        plan
    }

    /// Begins a visit of each queue that has due rows.
    fn poll_queues(&mut self, redis: &Redis, db: &Db, version: SeqNo, plan: &mut Plan) {
        let now_ms = redis.store.time_ms();
        let horizon_ms = redis.store.backend.expiry_horizon_ms();
        // Look ahead for the next deadline only if the store is idle. Renewed TTLs leave tombstones in the future part
        // of a queue, which make that scan slow.
        let is_unchanged = self.polled_version.replace(version) == Some(version);
        let until_ms = if is_unchanged { u64::MAX } else { now_ms };
        self.quiet_until_ms = until_ms;
        for (&id, table) in &self.tables.by_id {
            for queue in Table::queues() {
                if self.due.contains_key(&(id, queue.clone())) {
                    continue;
                }
                let first = first_row(db, table, &queue.due_at(until_ms)).unwrap_or_else(|error| {
                    plan.error = Some(error);
                    None
                });
                let Some(first) = first else { continue };
                let due_ms = queue.due_ms(&first);
                self.quiet_until_ms = self.quiet_until_ms.min(due_ms);
                let expired_ms = match queue.of {
                    Expiring::Fields => now_ms,
                    Expiring::Keys => horizon_ms,
                };
                if due_ms <= expired_ms {
                    let spans = vec![queue.due_at(expired_ms)];
                    let mut visit = Visit::new(Source::Due(queue.clone()), id, spans);
                    visit.from = first;
                    self.due.insert((id, queue), visit);
                } else if due_ms <= now_ms {
                    plan.awaited_ms = Some(due_ms);
                }
            }
        }
        if !self.due.is_empty() || !plan.orphans.is_empty() || plan.error.is_some() {
            self.quiet_until_ms = 0;
        }
    }

    /// Reads the changefeed up to `version`, and creates visits for the rows of the written keys.
    fn follow(&mut self, redis: &Redis, db: &Db, version: SeqNo) {
        let mut follower = match self.follower.take() {
            Some(follower) => follower,
            None => self.load_progress(redis, version),
        };
        let writes = version.0.saturating_sub(follower.version.0);
        let max_writes = WRITES_PER_ROW.saturating_mul(self.audit.cursor.lap_rows());
        let mut suspects = std::mem::take(&mut self.suspects);
        follower.read(db, &self.tables, version, max_writes, &mut suspects);
        self.follower = Some(follower);
        if suspects.is_incomplete {
            self.audit.cursor.owe_lap();
        } else if !suspects.is_empty() {
            self.audit
                .grant(MIN_CREDIT + (writes / WRITES_PER_CREDIT) as usize);
        }
        self.changed = suspects.into_visits();
    }

    fn load_progress(&mut self, redis: &Redis, version: SeqNo) -> Follower {
        // If the stored progress is missing or unreadable, a full lap of the audit replaces it.
        let stored = redis.store.system_entry(NAMESPACE, PROGRESS).ok().flatten();
        let Some((followed, cursor)) = stored.and_then(|entry| decode_progress(&entry.value))
        else {
            self.audit.cursor.owe_lap();
            return Follower::after(version);
        };
        self.saved = Some(cursor.clone());
        self.audit.cursor = cursor;
        Follower::after(SeqNo(followed))
    }

    /// Saves the progress if the audit's cursor has moved. Any other write moves that cursor but this one does not, so
    /// saving does not cause more saving.
    ///
    /// REQUIRES: the visits for all changes that were read have finished.
    fn save_progress(&mut self, redis: &Redis) -> Result<()> {
        let Some(follower) = &self.follower else {
            return Ok(());
        };
        let mut cursor = self.audit.cursor.clone();
        if !self.suspects.is_empty() {
            cursor.owe_lap();
        }
        if cursor.lap_rows() < MIN_ROWS_FOR_PROGRESS || self.saved.as_ref() == Some(&cursor) {
            return Ok(());
        }
        let value = encode_progress(follower.version, &cursor);
        redis
            .store
            .write_system_entry(NAMESPACE, (PROGRESS, &value), false)?;
        self.saved = Some(cursor);
        Ok(())
    }

    /// Records the result of a step, whose reads took the time `work`. A step that is not recorded is planned again.
    pub(super) fn record(
        &mut self,
        mut visit: Visit,
        findings: &mut Findings,
        is_written: bool,
        work: Duration,
    ) {
        let has_more = visit.advance(findings, is_written);
        let table = visit.table;
        match visit.source.clone() {
            // Undecided rows stay in their queue.
            Source::Due(queue) => {
                if has_more {
                    self.due.insert((table, queue), visit);
                } else {
                    self.due.remove(&(table, queue));
                }
                return;
            }
            Source::Changes => {
                self.changed.pop();
                self.changed.extend(has_more.then_some(visit));
                if findings.garbage > 0 {
                    self.audit.grant(CREDIT_PER_GARBAGE * findings.garbage);
                }
            }
            Source::Audit => self.audit.record(has_more.then_some(visit), findings),
        }
        for row in &findings.undecided {
            self.suspects.add(table, Span::of_key(row));
        }
        let fruitless = findings
            .rows
            .saturating_sub(CREDIT_PER_GARBAGE * findings.garbage);
        let wasted = work * fruitless as u32 / findings.rows.max(1) as u32;
        self.search_at = self.search_at.max(Instant::now()) + rest_after(wasted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_progress() {
        let golden = b"\x01\xac\x02\x03\x01\x05\x01k\x04\x01\x09\0\x07\x02";
        let (version, cursor) = decode_progress(golden).unwrap();
        assert_eq!((version, cursor.lap_rows()), (300, 7));
        assert_eq!(encode_progress(SeqNo(version), &cursor), golden);
        let in_legacy_index = b"\x01\xac\x02\x03\x01\x05\x01k\x04\x02\x09\0\x07\x02";
        assert_eq!(decode_progress(in_legacy_index), None);
    }
}
