//! The background work of indexes, in small steps. In a cluster the leader does it.
//!
//! | Module | Contents |
//! |---|---|
//! | `turn` | a snapshot, and the batch that is decided from it |
//! | `lifecycle` | begins and deletes generations |
//! | `indexing` | indexes marked keys, expired ones and outdated spans |
//! | `lag` | its part of the [backlog](firn_kv::state::backlog) |

mod indexing;
mod lag;
mod lifecycle;
mod turn;

use std::sync::Arc;

use firn_api::code::Code;
use firn_engine::{ScanOptions, SeqNo, formats};
use firn_kv::storage::view::View;
use firn_replica::index_marks::{ENTRIES, MARK, QUEUE};
use firn_replica::shard::SpanMap;
use firn_store::backend::find_namespace;
use firn_store::error::Result;

use crate::search::generation::has_keys;
use crate::search::index::span_of;
use crate::search::legacy;
use crate::search::pace::TurnEnd;
use crate::search::upkeep::lag::Lag;
use crate::search::upkeep::turn::{Setting, Turn};
use crate::state::Redis;

/// A shard with more legacy marks takes none from others, because each search reads them all.
const MAX_LEGACY_MARKS: usize = 20_000;
/// The queue of marks is measured once so many turns in a row have not emptied it.
const MAX_TURNS_BEHIND: usize = if cfg!(test) { 4 } else { 1_024 };

/// Why nothing is to do.
#[derive(Debug)]
struct Rest {
    /// The version of the store at which it had no marks.
    version: SeqNo,
    setting: Setting,
    /// The first deadline, in Unix milliseconds.
    until_ms: u64,
}

/// What the background work remembers. It may be lost at any time.
#[derive(Debug, Default)]
pub struct Upkeep {
    legacy: legacy::upkeep::Upkeep,
    rest: Option<Rest>,
    turns_behind: usize,
    lag: Lag,
}

impl Upkeep {
    /// Builds indexes, deletes dropped ones, and indexes changed keys. Returns whether more is to do at once. Blocks.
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
            // It lacks memory, or could not write. That passes sooner if writers keep waiting.
            Err(error) if error.code == Code::Overloaded => Ok(false),
            stepped => stepped.inspect_err(|_| redis.index_pace.turn_off()),
        }
    }

    fn try_step(&mut self, redis: &Arc<Redis>) -> Result<bool> {
        let entries = redis.store.create_system_namespace(ENTRIES)?;
        let pace = &redis.index_pace;
        let start = pace.begin_turn();
        let Some(view) = View::of(&redis.store) else {
            return Ok(false);
        };
        if view.db.format_level() < formats::GENERATIONS {
            return self.legacy.step(redis, view);
        }
        let (instant, _pinned) = view.db.freeze_and_pin_time();
        let now_ms = instant.time_ms();
        let version = view.snapshot.seqno();
        let rest = self.rest.take().filter(|rest| now_ms < rest.until_ms);
        let setting = Setting::read(redis, &view, &entries.namespace)?;
        if setting.definitions.all.is_empty() {
            pace.turn_off()
        } else {
            pace.turn_on()
        }
        if let Some(rest) = rest
            && rest.setting == setting
            && (rest.version == version
                || !view
                    .snapshot
                    .scan(&entries.namespace, ScanOptions::prefix(&[QUEUE]))?
                    .next()?)
        {
            self.rest = Some(Rest { version, ..rest });
            pace.end_turn(start, TurnEnd::default());
            return Ok(false);
        }
        let turn = Turn::new(redis, &view, entries, setting)?;
        if turn.follow_definitions()? {
            return Ok(true);
        }
        if self.turns_behind >= MAX_TURNS_BEHIND {
            self.turns_behind = 0;
            if turn.drop_long_queue()? {
                return Ok(true);
            }
        }
        let has_legacy_marks =
            !turn.coverage.ends_legacy && self.legacy.step(redis, view.clone())?;
        let report = turn.index(now_ms)?;
        let limit = self.lag.record(&report.work, version, now_ms);
        self.turns_behind = limit.map_or(0, |_| self.turns_behind + 1);
        let end = TurnEnd {
            marks_taken: report.work.taken,
            documents_left: report.work.documents_left,
            has_spans_left: report.work.has_spans_left,
            marks_allowed: limit,
        };
        pace.end_turn(start, end);
        redis.kv.backlog.count_reclaimed(report.work.removed);
        if let Some(until_ms) = report.idle_until_ms {
            self.rest = Some(Rest {
                version,
                setting: turn.setting,
                until_ms,
            });
        }
        Ok(report.has_more || has_legacy_marks)
    }
}

/// Whether so many keys that have moved here wait for a legacy index that searches suffer. Blocks.
pub fn has_legacy_backlog(redis: &Redis) -> Result<bool> {
    let Some(view) = View::of(&redis.store) else {
        return Ok(false);
    };
    let Some(entries) = find_namespace(&view.db, ENTRIES)? else {
        return Ok(false);
    };
    has_keys(
        &view.snapshot,
        &entries,
        &SpanMap::of(span_of(&[MARK]), ()),
        MAX_LEGACY_MARKS,
    )
}
