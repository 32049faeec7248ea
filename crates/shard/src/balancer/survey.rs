//! Keeps the [census](crate::balancer::census) of a shard up to date, and reports it as segments.
//!
//! The census advances only while it is asked, by a bounded amount of work. It reads ranges that it has never counted
//! at full speed. Counting changed buckets again is limited to [`RECOUNT_RATE`] plus twice the rate of writes.
//!
//! Full speed is up to 64 MiB/s. A collection above `shards.largest_move` counts with its size on disk if that is more.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{Span, wire_struct};
use firn_engine::watch::WatchBatch;
use firn_engine::{Change, Namespace, SeqNo, WatchOptions};
use firn_replica::shard::rows::{
    StepRow, {self},
};
use firn_replica::shard::{NamespaceKind, ShardView, Step};
use firn_store::backend::read_error;
use firn_store::error::{Error, Result};

use crate::balancer::Balancer;
use crate::balancer::census::{Census, KeyBucket, Position, Ranges};
use crate::balancer::plan::Segment;
use crate::mover::read::Source;
use crate::rpc::message::{Serve, call, kind};

/// A survey begins no further bucket after this time, or after it has read this much.
const MAX_TIME: Duration = Duration::from_millis(250);
const MAX_READ_BYTES: u64 = 64 << 20;
/// The fixed cost of reading one entry, expressed in bytes.
const ENTRY_BYTES: u64 = 64;
/// The refill rate, in bytes per second, and the capacity of the token bucket that limits recounting.
const RECOUNT_RATE: f64 = (4 << 20) as f64;
const MAX_CREDIT: i64 = 32 << 20;
/// A bucket with few changes is counted again after this many intervals at the earliest.
const RECOUNT_INTERVALS: u32 = 5;
/// After this many intervals without a survey, a shard that has changed is counted from the start.
const MAX_GAP_INTERVALS: u32 = 60;
const MAX_BUCKET_BYTES: u64 = 8 << 20;
/// A bucket with many writes is divided into this many.
const FINE_BUCKETS: usize = 8;
/// The most changes that a survey reads from the changefeed. If there are more, it extrapolates the write rates from
/// these.
const MAX_CHANGES: usize = 10_000;
/// A segment has at most 1/128 of its shard's size and 1/32 of its load, unless it is a single bucket.
const SEGMENTS_BY_SIZE: u64 = 128;
const SEGMENTS_BY_LOAD: f64 = 32.0;

/// Which changed buckets a survey counts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recount {
    /// Those that have not been counted recently.
    Due,
    /// All changed buckets, as far as `Census::credit` allows. This makes the status of a small shard exact.
    All,
}

/// What a shard owns.
#[derive(Debug)]
pub(crate) struct Survey {
    /// Ordered by namespace and key.
    pub(crate) segments: Vec<Segment>,
    /// Whether all segments were counted. The others have the engine's estimate of their size.
    pub(crate) is_counted: bool,
    /// Whether a piece is leaving or arriving.
    pub(crate) is_moving: bool,
    pub(crate) is_suspended: bool,
    /// Why the shard takes no keys for now.
    pub(crate) obstacle: Option<String>,
}
wire_struct!(Survey {
    segments,
    is_counted,
    is_moving,
    is_suspended,
    obstacle
});

call! {
    /// Asks a shard's leader for a survey.
    pub(crate) struct SurveyCall {}
    kind: kind::SURVEY,
    reply: Survey,
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for SurveyCall {
    type Server = Balancer;

    async fn serve(self, balancer: &Arc<Balancer>) -> Result<Self::Reply> {
        balancer.store.metadata_barrier().await?;
        let blocking = balancer.clone();
        balancer
            .store
            .blocking(move || {
                let (mut survey, _) = blocking.survey(Recount::Due)?;
                survey.obstacle = blocking.mover.move_obstacle();
                Ok(survey)
            })
            .await
    }
}

/// Adds the changes of a batch to their buckets. Returns their number.
fn observe_batch(census: &mut Census, batch: &WatchBatch) -> usize {
    let step = batch.events().next().and_then(|event| match event.change {
        Change::Put { key, value, .. }
            if event.namespace == rows::NAMESPACE && key == rows::STEP.as_bytes() =>
        {
            rows::decode::<StepRow>(value)
        }
        _ => None,
    });
    let is_load = !step.is_some_and(|step| Step::relocates_keys(step.kind));
    let changes = || {
        let events = batch.events();
        events.filter(|event| NamespaceKind::of(event.namespace) == NamespaceKind::User)
    };
    let count = changes().count();
    // Divide the batch's whole size among its keys, so that the writes of subkeys count toward their collections.
    let bytes = (batch.record().payload.len() / count.max(1)) as u64;
    for event in changes() {
        let (start, end) = match event.change {
            Change::Put { key, .. } | Change::Delete { key } => (key, None),
            Change::DeleteRange { start, end } => (start, Some(end)),
            Change::DropNamespace => continue,
        };
        let Some(ranges) = census.namespaces.get_mut(event.namespace) else {
            continue;
        };
        for bucket in ranges.buckets_at(start, end) {
            bucket.changed_bytes += bytes + end.map_or(0, |_| bucket.bytes);
            bucket.new_writes += u64::from(is_load && end.is_none());
        }
    }
    census.credit += 2 * (bytes * count as u64) as i64;
    count.max(1)
}

/// Adds the changes after version `last`, up to the view, to the census. Returns `None` if it has read them all.
/// Otherwise returns the milliseconds that the changes it has read span, for extrapolating the rest.
fn observe_changes(census: &mut Census, view: &ShardView, last: SeqNo) -> Option<u64> {
    let next = SeqNo(last.0 + 1);
    let end = view.snapshot.seqno();
    if next > end {
        return (last > end).then_some(0);
    }
    let from = view
        .db
        .oldest_watchable()
        .map_or(next, |oldest| oldest.max(next));
    let Ok(watch) = view.db.watch(WatchOptions::from(from)) else {
        return Some(0);
    };
    let mut watch = watch.internal();
    let mut count = 0;
    let mut times = None;
    while watch.next_version() <= end && count < MAX_CHANGES {
        let Ok(Some(batch)) = watch.step_record() else {
            break;
        };
        count += observe_batch(census, &batch);
        let time_ms = batch.record().time_ms;
        times.get_or_insert((time_ms, 0)).1 = time_ms;
    }
    let is_partial = from > next || watch.next_version() <= end;
    is_partial.then(|| times.map_or(0, |(first, last)| last.saturating_sub(first)))
}

/// One survey's work on a census.
struct Surveyor<'a> {
    balancer: &'a Balancer,
    view: &'a ShardView,
    namespaces: Vec<Namespace>,
    /// The monotonic time at which the survey began.
    now: Duration,
    read_bytes: u64,
}

impl Surveyor<'_> {
    fn is_exhausted(&self) -> bool {
        self.read_bytes >= MAX_READ_BYTES
            || self.balancer.store.clock().monotonic() >= self.now + MAX_TIME
    }

    fn namespace(&self, ranges: &Ranges) -> Option<&Namespace> {
        let found = self
            .namespaces
            .binary_search_by_key(&ranges.id, Namespace::id);
        self.namespaces.get(found.ok()?)
    }

    fn follow_ownership(&self, census: &mut Census) {
        let mut old = std::mem::take(&mut census.namespaces);
        for namespace in &self.namespaces {
            let id = namespace.id();
            let name = namespace.name();
            let owned = self.view.state.stored_ranges(id);
            if NamespaceKind::of(name) == NamespaceKind::User && !owned.is_empty() {
                let known = old.remove(name).filter(|ranges| ranges.id == id);
                let mut ranges = known.unwrap_or_else(|| Ranges::new(id));
                ranges.set_owned(owned);
                census.namespaces.insert(name.to_owned(), ranges);
            }
        }
    }

    /// Marks the buckets that have changed, and updates their rates.
    fn follow_writes(&self, census: &mut Census) {
        let version = self.view.snapshot.seqno();
        let at = self.now;
        let since = census.position.map_or(at, |position| position.since);
        let Some(last) = census.position.replace(Position { version, at, since }) else {
            census.credit = MAX_CREDIT;
            return;
        };
        let sampled_ms = observe_changes(census, self.view, last.version);
        let elapsed = at.saturating_sub(last.at).as_secs_f64();
        let scale = sampled_ms.map_or(1.0, |ms| match ms {
            0 => 1.0,
            _ => (elapsed * 1e3 / ms as f64).clamp(1.0, 1e3),
        });
        // The rate is a moving average over a fifth of `load_window`, so that it settles well before a shard counts as
        // overloaded.
        let options = self.balancer.mover.move_options().balance;
        let period = (options.load_window / 5).min(at.saturating_sub(since));
        let period = period.max(options.interval).as_secs_f64().max(elapsed);
        let time_ms = self.balancer.store.time_ms();
        for bucket in census.buckets_mut() {
            let writes = std::mem::take(&mut bucket.new_writes) as f64 * scale;
            bucket.rate += (writes - bucket.rate * elapsed) / period;
            if sampled_ms.is_some() || bucket.expires_at_ms.is_some_and(|at_ms| at_ms <= time_ms) {
                bucket.changed_bytes = bucket.changed_bytes.max(1);
            }
        }
        let earned = (elapsed * RECOUNT_RATE) as i64;
        census.credit = census.credit.saturating_add(earned).min(MAX_CREDIT);
    }

    /// Counts the keys of a span, and divides it into buckets of up to `max_bytes`. The first `FINE_BUCKETS` have up to
    /// `fine_bytes`. If `stops` returns true between two buckets, the rest of the span becomes one uncounted bucket.
    fn count(
        &mut self,
        ranges: &Ranges,
        span: &Span,
        (fine_bytes, max_bytes): (u64, u64),
        stops: impl Fn(&Self) -> bool,
    ) -> Result<Vec<KeyBucket>> {
        let largest_move = self.balancer.mover.move_options().largest_move;
        let namespace = self.namespace(ranges).ok_or_else(Error::wrong_shard)?;
        let source = Source::within(self.view, namespace.clone(), largest_move)?;
        let counted_at = Some(self.now);
        let begin = |start: &[u8]| KeyBucket {
            counted_at,
            ..KeyBucket::uncounted(Span::new(start, span.end.as_deref()))
        };
        let mut keys = source.scan_keys(span)?;
        let mut buckets = Vec::new();
        let mut bucket = begin(&span.start);
        while keys.next().map_err(read_error)? {
            let size = source.measure(&keys)?;
            let limit = if buckets.len() < FINE_BUCKETS {
                fine_bytes
            } else {
                max_bytes
            };
            if bucket.keys > 0
                && (bucket.bytes + size.bytes > limit || bucket.is_stuck || size.is_stuck)
            {
                bucket.span.end = Some(keys.key().to_vec());
                buckets.push(std::mem::replace(&mut bucket, begin(keys.key())));
                if stops(self) {
                    bucket.counted_at = None;
                    break;
                }
            }
            self.read_bytes += size.read_bytes + ENTRY_BYTES;
            bucket.keys += 1;
            bucket.bytes += size.bytes;
            bucket.is_stuck = size.is_stuck;
            let expiry_times = bucket.expires_at_ms.into_iter().chain(keys.expires_at_ms());
            bucket.expires_at_ms = expiry_times.min();
        }
        buckets.push(bucket);
        Ok(buckets)
    }

    fn count_new(&mut self, census: &mut Census, max_bytes: u64) -> Result<()> {
        for ranges in census.namespaces.values_mut() {
            for index in (0..ranges.buckets.len()).rev() {
                let bucket = &ranges.buckets[index];
                if bucket.counted_at.is_none() && !self.is_exhausted() {
                    let parts = self.count(
                        ranges,
                        &bucket.span,
                        (max_bytes, max_bytes),
                        Self::is_exhausted,
                    )?;
                    ranges.replace(index, parts);
                }
            }
        }
        Ok(())
    }

    /// Recounts changed buckets, starting with those that have the most changes and the oldest counts. Divides those
    /// with more than twice `max_rate`, to locate the hot keys.
    fn count_changed(
        &mut self,
        census: &mut Census,
        max_bytes: u64,
        max_rate: f64,
        recount: Recount,
    ) -> Result<()> {
        let min_age = self.balancer.mover.move_options().balance.interval * RECOUNT_INTERVALS;
        let mut due = Vec::new();
        for (name, ranges) in &census.namespaces {
            for bucket in ranges.buckets.iter().filter(|c| c.changed_bytes > 0) {
                let Some(age) = bucket.counted_at.map(|at| self.now.saturating_sub(at)) else {
                    continue;
                };
                if recount == Recount::All
                    || age >= min_age
                    || bucket.changed_bytes >= MAX_BUCKET_BYTES
                {
                    let weight = u128::from(bucket.changed_bytes + bucket.bytes / 64);
                    due.push((
                        weight * age.as_millis(),
                        name.clone(),
                        bucket.span.start.clone(),
                    ));
                }
            }
        }
        due.sort_unstable();
        while census.credit > 0
            && !self.is_exhausted()
            && let Some((_, name, start)) = due.pop()
            && let Some(ranges) = census.namespaces.get_mut(&name)
        {
            let index = ranges
                .buckets
                .partition_point(|bucket| bucket.span.start < start);
            let bucket = &ranges.buckets[index];
            let before = self.read_bytes;
            let fine_bytes = if bucket.rate > 2.0 * max_rate {
                max_bytes.min(bucket.bytes / FINE_BUCKETS as u64)
            } else {
                max_bytes
            };
            let has_grown = |this: &Self| this.read_bytes - before >= MAX_READ_BYTES;
            let parts = self.count(ranges, &bucket.span, (fine_bytes, max_bytes), has_grown)?;
            ranges.replace(index, parts);
            census.credit -= (self.read_bytes - before) as i64;
        }
        Ok(())
    }

    /// The engine's estimates of the keys and bytes in a span.
    fn estimate(&self, ranges: &Ranges, span: &Span) -> (u64, u64) {
        let (db, Some(namespace)) = (&self.view.db, self.namespace(ranges)) else {
            return (0, 0);
        };
        let size = |span: &Span| {
            let size = db.approximate_size(namespace, Some(&span.start), span.end.as_deref());
            size.unwrap_or(0)
        };
        let bytes = size(span);
        let all = size(&Span::ALL).max(1);
        let keys = db.approximate_count(namespace) as f64 * bytes as f64 / all as f64;
        (keys as u64, bytes)
    }

    fn run(&mut self, census: &mut Census, recount: Recount) -> Result<Vec<Segment>> {
        let max_gap = self.balancer.mover.move_options().balance.interval * MAX_GAP_INTERVALS;
        census.forget_if_outdated(self.view.snapshot.seqno(), self.now, max_gap);
        self.follow_ownership(census);
        self.follow_writes(census);
        let options = self.balancer.mover.move_options().balance;
        let (bytes, rate) = census.totals();
        let max_bytes = (options.min_difference / 16).max(bytes / 1_024);
        let max_bytes = max_bytes.clamp(ENTRY_BYTES, MAX_BUCKET_BYTES);
        let max_rate = rate.max(options.min_writes as f64) / SEGMENTS_BY_LOAD;
        let counted = self
            .count_new(census, max_bytes)
            .and_then(|()| self.count_changed(census, max_bytes, max_rate, recount));
        match counted {
            // The next survey forgets a namespace that was dropped during this one.
            Err(error) if error.code == Code::NamespaceNotFound => {}
            counted => counted?,
        }
        let mut segments = Vec::new();
        let limits = (census.totals().0 / SEGMENTS_BY_SIZE, max_rate);
        for (name, ranges) in &mut census.namespaces {
            ranges.join((max_bytes, max_rate));
            for bucket in ranges.joined(limits) {
                let (keys, bytes) = match bucket.counted_at {
                    Some(_) => (bucket.keys, bucket.bytes),
                    None => self.estimate(ranges, &bucket.span),
                };
                segments.push(Segment {
                    namespace: name.clone(),
                    span: bucket.span,
                    keys,
                    bytes,
                    writes: (bucket.rate * 60.0).round() as u64,
                    is_stuck: bucket.is_stuck,
                });
            }
        }
        Ok(segments)
    }
}

impl Balancer {
    /// Advances the census and reports it, with the view that it describes. Blocks.
    pub(crate) fn survey(&self, recount: Recount) -> Result<(Survey, ShardView)> {
        // The view is taken under the lock, so that the census never goes back in time.
        let mut census = self.census.lock();
        let view = self.members.shard_view()?;
        let mut namespaces = view.db.namespaces();
        namespaces.sort_unstable_by_key(Namespace::id);
        let mut surveyor = Surveyor {
            balancer: self,
            view: &view,
            namespaces,
            now: self.store.clock().monotonic(),
            read_bytes: 0,
        };
        let segments = surveyor.run(&mut census, recount)?;
        self.balancing.lock().own_bytes = segments.iter().map(|segment| segment.bytes).sum();
        let survey = Survey {
            segments,
            is_counted: census.buckets().all(|bucket| bucket.counted_at.is_some()),
            is_moving: view.state.outgoing.is_some() || view.state.incoming.is_some(),
            is_suspended: view.state.suspended.is_some(),
            obstacle: None,
        };
        Ok((survey, view))
    }
}
