//! The background indexer. It works in short rounds, each of which reads one snapshot and writes one batch. In a
//! cluster only the leader runs it.
//!
//! | Module | Contents |
//! |---|---|
//! | `round` | one round: its snapshot, and the batch that is computed from that snapshot |
//! | `lifecycle` | creates and deletes generations |
//! | `indexing` | indexes marked keys, expired keys and outdated spans |
//! | `lag` | how far the indexer is behind, for the [backlog](firn_kv::state::backlog) |

mod indexing;
mod lag;
mod lifecycle;
mod round;

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::SpanMap;
use firn_engine::{Durability, ScanOptions, SeqNo, formats};
use firn_kv::storage::view::{View, is_written};
use firn_replica::index_marks::{ENTRIES, LEGACY_ROWS, MARK, QUEUE};
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::Batch;
use firn_store::error::Result;

use crate::search::generation::has_keys;
use crate::search::index::span_of;
use crate::search::pace::RoundEnd;
use crate::search::upkeep::lag::Lag;
use crate::search::upkeep::round::{Inputs, Round};
use crate::state::Redis;

/// Below format version 9, the legacy indexes are deleted once they have this many marks.
const MAX_LEGACY_MARKS: usize = if cfg!(test) { 8 } else { 20_000 };
/// After this many consecutive rounds with a backlog, the indexer checks whether the queue of marks exceeds its size
/// limit.
const MAX_ROUNDS_BEHIND: usize = if cfg!(test) { 4 } else { 1_024 };

/// The state in which the indexer has last found no work. Rounds are skipped until that state changes.
#[derive(Debug)]
struct Idle {
    /// A version of the store at which the queue of marks was empty.
    version: SeqNo,
    inputs: Inputs,
    /// The earliest expiry of an indexed document, in Unix milliseconds. A round must run then.
    until_ms: u64,
}

/// The in-memory state of the background indexer. Losing it is harmless.
#[derive(Debug, Default)]
pub struct Upkeep {
    idle: Option<Idle>,
    rounds_behind: usize,
    lag: Lag,
}

impl Upkeep {
    /// Builds indexes, deletes dropped ones, and indexes changed keys. Returns whether more work is waiting, so that
    /// the caller should call again at once. Blocks.
    pub fn step(&mut self, redis: &Arc<Redis>) -> Result<bool> {
        if !redis.store.backend.is_leader() || !redis.has_had_indexes() {
            return Ok(false);
        }
        let stepped = self.try_step(redis);
        if stepped.is_ok() {
            redis.kv.backlog.set_indexes_due_since(self.lag.since_ms());
        } else {
            redis.kv.backlog.record_index_failure(redis.store.time_ms());
        }
        match stepped {
            // The indexer lacks memory, or its write was refused. Keep backpressure on, because the overload ends
            // sooner if writers wait.
            Err(error) if error.code == Code::Overloaded => Ok(false),
            stepped => stepped.inspect_err(|_| redis.index_pace.turn_off()),
        }
    }

    fn try_step(&mut self, redis: &Arc<Redis>) -> Result<bool> {
        let entries = redis.store.create_system_namespace(ENTRIES)?;
        let pace = &redis.index_pace;
        let start = pace.begin_round();
        let Some(view) = View::of(&redis.store) else {
            return Ok(false);
        };
        if view.db.format_level() < formats::GENERATIONS {
            return step_without_generations(redis, &view, &entries);
        }
        let (instant, _pinned) = view.db.freeze_and_pin_time();
        let now_ms = instant.time_ms();
        let version = view.snapshot.seqno();
        let idle = self.idle.take().filter(|idle| now_ms < idle.until_ms);
        let inputs = Inputs::read(redis, &view, &entries.namespace)?;
        if inputs.definitions.all.is_empty() {
            pace.turn_off()
        } else {
            pace.turn_on()
        }
        if let Some(idle) = idle
            && idle.inputs == inputs
            && (idle.version == version
                || !view
                    .snapshot
                    .scan(&entries.namespace, ScanOptions::prefix(&[QUEUE]))?
                    .next()?)
        {
            self.idle = Some(Idle { version, ..idle });
            pace.end_round(start, RoundEnd::default());
            return Ok(false);
        }
        let round = Round::new(redis, &view, entries, inputs)?;
        if round.follow_definitions()? {
            return Ok(true);
        }
        if self.rounds_behind >= MAX_ROUNDS_BEHIND {
            self.rounds_behind = 0;
            if round.drop_long_queue()? {
                return Ok(true);
            }
        }
        let report = round.index(now_ms)?;
        let limit = self.lag.record(&report.work, version, now_ms);
        self.rounds_behind = limit.map_or(0, |_| self.rounds_behind + 1);
        let end = RoundEnd {
            marks_taken: report.work.taken,
            documents_left: report.work.documents_left,
            has_spans_left: report.work.has_spans_left,
            marks_allowed: limit,
        };
        pace.end_round(start, end);
        redis.kv.backlog.count_reclaimed(report.work.removed);
        if let Some(until_ms) = report.idle_until_ms {
            self.idle = Some(Idle {
                version,
                inputs: round.inputs,
                until_ms,
            });
        }
        Ok(report.has_more)
    }
}

/// The step of a store whose format version has no generations. Returns whether more work is waiting. Blocks.
fn step_without_generations(redis: &Redis, view: &View, entries: &ScopedNamespace) -> Result<bool> {
    let store = &redis.store;
    let definitions = redis.definitions_in(&view.db, &view.snapshot)?;
    if !store.is_node() && !definitions.all.is_empty() {
        store.require_format_version(formats::GENERATIONS)?;
        return Ok(true);
    }
    // Each write of a typed value adds a legacy mark, and nothing else removes it. One range takes the marks, the rows
    // and the positions of the builds, so a node of 0.1.5 then reads the documents instead of trusting the rows.
    let marks = SpanMap::of(span_of(&[MARK]), ());
    if has_keys(&view.snapshot, &entries.namespace, &marks, MAX_LEGACY_MARKS)? {
        let mut batch = Batch::default();
        batch.delete_range(entries, &[MARK], span_of(&[LEGACY_ROWS]).end.as_deref())?;
        let ticket = store.submit(&mut batch, Durability::Buffered);
        is_written(ticket.and_then(|ticket| ticket.wait()))?;
    }
    Ok(false)
}
