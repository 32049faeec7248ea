//! Chooses at most one move from the sizes and write rates of the shards. A pure function.
//!
//! **By size,** it moves keys from a large shard to the smallest one, so that one of them reaches the mean. It prefers
//! keys that extend a range of the target, and avoids those that would make the target the busier of the two.
//!
//! **By load,** it moves hot keys from an overloaded shard to the idlest one, but only if the sizes need no move
//! afterwards. If the hot keys are too large for that, it first makes room by moving cold keys the other way.
//!
//! # Why it converges
//!
//! A move takes at most three quarters of the difference between its two shards. So a move by size lowers the sum of
//! the squared sizes, and such moves must end. Moves by load are chosen so that they cause no new move by size. Each
//! lowers the sum of the squared loads, by more than the move that made room for it has raised that sum.
//!
//! Moves begin at a size difference of 20 % and continue down to 15 %. This hysteresis keeps an inexact count from
//! starting them again.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

use firn_common::{Span, wire_struct};
use firn_replica::shard::ShardId;

use crate::catalog::jobs::Reason;

/// Adjacent keys of one shard. A move takes whole segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) namespace: String,
    pub(crate) span: Span,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// Writes per minute.
    pub(crate) writes: u64,
    /// Whether the balancer leaves it alone, because it is a large or a damaged collection.
    pub(crate) is_stuck: bool,
}
wire_struct!(Segment {
    namespace,
    span,
    keys,
    bytes,
    writes,
    is_stuck
});

impl Segment {
    /// Whether `next` begins where this segment ends.
    pub(crate) fn precedes(&self, next: &Self) -> bool {
        self.namespace == next.namespace && self.span.end.as_ref() == Some(&next.span.start)
    }
}

/// What the balancer knows about a shard.
#[derive(Clone, Debug)]
pub(super) struct Shard<'a> {
    pub(super) id: ShardId,
    /// Ordered by namespace and key.
    pub(super) segments: Vec<&'a Segment>,
    /// Whether the shard may receive keys.
    pub(super) accepts: bool,
    /// Whether it has been [busy](is_busy) for long enough.
    pub(super) is_overloaded: bool,
}

impl Shard<'_> {
    pub(super) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    pub(super) fn writes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.writes).sum()
    }
}

/// The differences that call for a move.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thresholds {
    pub(super) min_difference: u64,
    /// The writes per minute below which a shard is never busy.
    pub(super) min_writes: u64,
    /// Whether the last plan was a move by size. The size thresholds are then a quarter lower (hysteresis).
    pub(super) is_settling: bool,
}

impl Thresholds {
    /// Whether two sizes differ too much.
    pub(super) fn are_apart(self, larger: u64, smaller: u64) -> bool {
        let quarters = if self.is_settling { 3 } else { 4 };
        let tolerated = self.min_difference.max(smaller / 5) / 4 * quarters;
        larger.saturating_sub(smaller) > tolerated
    }

    fn settling(self) -> Self {
        Self {
            is_settling: true,
            ..self
        }
    }
}

/// The job that the balancer wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) from: ShardId,
    pub(super) to: ShardId,
    pub(super) namespace: String,
    pub(super) span: Span,
    pub(super) reason: Reason,
}

/// Adjacent segments of one shard.
#[derive(Clone, Debug, Default)]
struct Window {
    indexes: Range<usize>,
    bytes: u64,
    writes: u64,
}

/// A candidate move: the index of the source shard, the index of the target shard, and the segments to move.
type Choice = (usize, usize, Window);

/// The index of the shard with the smallest `amount`, among those that may receive keys.
fn least<'a>(shards: &[Shard<'a>], amount: impl Fn(&Shard<'a>) -> u64) -> Option<usize> {
    let accepting = (0..shards.len()).filter(|at| shards[*at].accepts);
    accepting.min_by_key(|at| amount(&shards[*at]))
}

/// The indexes of the shards, by descending `amount`.
fn descending<'a>(shards: &[Shard<'a>], amount: impl Fn(&Shard<'a>) -> u64) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..shards.len()).collect();
    indexes.sort_by_cached_key(|at| Reverse(amount(&shards[*at])));
    indexes
}

/// Whether a shard takes many writes, and more than twice as many as one that could relieve it.
pub(super) fn is_busy(shards: &[Shard<'_>], shard: &Shard<'_>, min_writes: u64) -> bool {
    let idlest = least(shards, Shard::writes);
    let writes = shard.writes();
    writes >= min_writes && idlest.is_some_and(|idlest| writes > 2 * shards[idlest].writes())
}

/// The maximal runs of adjacent segments that can move and satisfy `is_wanted`, as ranges of indexes.
fn runs(shard: &Shard<'_>, is_wanted: impl Fn(&Segment) -> bool) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (at, segment) in shard.segments.iter().enumerate() {
        match runs.last_mut() {
            _ if segment.is_stuck || !is_wanted(segment) => {}
            Some(run) if run.end == at && shard.segments[at - 1].precedes(segment) => run.end += 1,
            _ => runs.push(at..at + 1),
        }
    }
    runs
}

/// The prefix of a run, or with `is_end` its suffix, that comes closest to `wanted` bytes without exceeding `limit`.
fn edge(
    shard: &Shard<'_>,
    run: &Range<usize>,
    is_end: bool,
    (wanted, limit): (u64, u64),
) -> Window {
    let mut window = Window::default();
    let mut count = 0;
    while count < run.len() {
        let at = if is_end {
            run.end - 1 - count
        } else {
            run.start + count
        };
        let next = shard.segments[at];
        let is_enough =
            window.bytes > 0 && next.bytes > 0 && window.bytes + next.bytes / 2 > wanted;
        if is_enough || window.bytes + next.bytes > limit {
            break;
        }
        window.bytes += next.bytes;
        window.writes += next.writes;
        count += 1;
    }
    window.indexes = if is_end {
        run.end - count..run.end
    } else {
        run.start..run.start + count
    };
    window
}

/// The best window of about `wanted` bytes. To add few range boundaries, it prefers a window that extends a range of
/// the target, and then one that is a whole run.
fn sized_window(
    source: &Shard<'_>,
    target: &Shard<'_>,
    wanted: u64,
    limit: u64,
    is_wanted: impl Fn(&Segment) -> bool,
) -> Option<Window> {
    let mut bounds = BTreeSet::new();
    for segment in &target.segments {
        let keys = segment.span.end.iter().chain([&segment.span.start]);
        bounds.extend(keys.map(|key| (&segment.namespace, key)));
    }
    let mut best: Option<(f64, Window)> = None;
    for run in runs(source, |segment| {
        segment.bytes <= limit && is_wanted(segment)
    }) {
        for is_end in [true, false] {
            let window = edge(source, &run, is_end, (wanted, limit));
            if window.bytes == 0 {
                continue;
            }
            let first = source.segments[window.indexes.start];
            let last = source.segments[window.indexes.end - 1];
            let mut keys = last.span.end.iter().chain([&first.span.start]);
            let extends =
                keys.any(|key| !key.is_empty() && bounds.contains(&(&first.namespace, key)));
            let closeness = window.bytes.min(wanted) as f64 / window.bytes.max(wanted) as f64;
            let score = match (extends, window.indexes == run) {
                (true, _) => 2.0 * closeness,
                (false, true) => 1.5 * closeness,
                (false, false) => closeness,
            };
            if best.as_ref().is_none_or(|(best, _)| score > *best) {
                best = Some((score, window));
            }
        }
    }
    best.map(|(_, window)| window)
}

/// Whether a segment's ratio of writes to bytes is at most `writes / bytes`.
fn is_colder(segment: &Segment, writes: u64, bytes: u64) -> bool {
    u128::from(segment.writes) * u128::from(bytes) <= u128::from(writes) * u128::from(segment.bytes)
}

fn by_size(shards: &[Shard<'_>], thresholds: Thresholds) -> Option<Choice> {
    let to = least(shards, Shard::bytes)?;
    let target = &shards[to];
    let smallest = shards[to].bytes();
    descending(shards, Shard::bytes)
        .into_iter()
        .find_map(|from| {
            let source = &shards[from];
            let bytes = shards[from].bytes();
            if !thresholds.are_apart(bytes, smallest) {
                return None;
            }
            let limit = (bytes - smallest) / 4 * 3;
            let fitting = source
                .segments
                .iter()
                .filter(|s| !s.is_stuck && s.bytes <= limit);
            // Skip a source that has little data that can move. Otherwise a shard with one huge collection would give
            // away each new key in a move of its own.
            if fitting.map(|segment| segment.bytes).sum::<u64>() < thresholds.min_difference / 4 {
                return None;
            }
            let sharing = shards.iter().filter(|s| s.accepts || s.id == source.id);
            let mean = sharing.clone().map(Shard::bytes).sum::<u64>() / sharing.count() as u64;
            let wanted = match bytes.saturating_sub(mean).min(mean - smallest) {
                0 => (bytes - smallest) / 2,
                wanted => wanted,
            };
            let window = sized_window(source, target, wanted, limit, |_| true)?;
            let fair_share =
                ((source.writes() + target.writes()) / 12 * 7).max(thresholds.min_writes / 2);
            let headroom = fair_share.saturating_sub(target.writes());
            if window.writes <= headroom {
                return Some((from, to, window));
            }
            let is_cold = |segment: &Segment| is_colder(segment, headroom, wanted);
            let cold = sized_window(source, target, wanted, limit, is_cold);
            let cold = cold.filter(|cold| cold.bytes >= window.bytes / 4);
            Some((from, to, cold.unwrap_or(window)))
        })
}

/// The shards after a move.
fn after<'a>(shards: &[Shard<'a>], (from, to, window): &Choice) -> Vec<Shard<'a>> {
    let mut shards = shards.to_vec();
    let moved: Vec<_> = shards[*from]
        .segments
        .drain(window.indexes.clone())
        .collect();
    let segments = &mut shards[*to].segments;
    let place = |segment: &'a Segment| (&segment.namespace, &segment.span.start);
    let at = segments.partition_point(|segment| place(segment) < place(moved[0]));
    segments.splice(at..at, moved);
    shards
}

/// The window of at most `max_bytes` whose move best evens out a `difference` in writes per minute. The ideal window
/// has half of the difference.
fn hot_window(source: &Shard<'_>, difference: u64, max_bytes: u64) -> Option<Window> {
    let gain = |window: &Window| u128::from(window.writes) * u128::from(difference - window.writes);
    let rank = |window: &Window| (gain(window), Reverse(window.bytes));
    let mut best: Option<Window> = None;
    let fits =
        |segment: &Segment| segment.bytes <= max_bytes && segment.writes <= difference / 4 * 3;
    for run in runs(source, fits) {
        let mut window = Window {
            indexes: run.start..run.start,
            ..Window::default()
        };
        for last in &source.segments[run] {
            window.indexes.end += 1;
            window.bytes += last.bytes;
            window.writes += last.writes;
            while window.indexes.len() > 1 {
                let first = source.segments[window.indexes.start];
                if window.bytes <= max_bytes && window.writes <= difference / 2 && first.writes > 0
                {
                    break;
                }
                window.indexes.start += 1;
                window.bytes -= first.bytes;
                window.writes -= first.writes;
            }
            if best.as_ref().is_none_or(|best| rank(&window) > rank(best)) {
                best = Some(window.clone());
            }
        }
    }
    best.filter(|window| window.writes > difference / 32)
}

/// The best move of hot keys between two shards that leaves the sizes balanced enough to need no move by size.
fn relieve(shards: &[Shard<'_>], from: usize, to: usize, thresholds: Thresholds) -> Option<Choice> {
    let difference = shards[from].writes().saturating_sub(shards[to].writes());
    let mut max_bytes = u64::MAX;
    loop {
        let choice = (from, to, hot_window(&shards[from], difference, max_bytes)?);
        if by_size(&after(shards, &choice), thresholds).is_none() {
            return Some(choice);
        }
        max_bytes = choice.2.bytes.checked_sub(choice.2.bytes / 4 + 1)?;
    }
}

/// A move of cold keys from the idle shard to the busy one, after which [`relieve`] finds a move.
fn make_room(
    shards: &[Shard<'_>],
    busy: usize,
    idle: usize,
    thresholds: Thresholds,
) -> Option<Choice> {
    let source = &shards[idle];
    let target = &shards[busy];
    let writes = target.writes();
    let bytes = target.bytes();
    let is_cold = |segment: &Segment| is_colder(segment, writes / 4, bytes);
    let mut wanted = source.bytes();
    loop {
        let choice = (
            idle,
            busy,
            sized_window(source, target, wanted, wanted, is_cold)?,
        );
        let next = after(shards, &choice);
        let window = &choice.2;
        if by_size(&next, thresholds).is_none() {
            let (_, _, hot) = relieve(&next, busy, idle, thresholds)?;
            let is_gain =
                hot.writes >= 2 * window.writes && window.writes <= (writes - source.writes()) / 8;
            return is_gain.then_some(choice);
        }
        wanted = window.bytes - window.bytes / 4 - 1;
    }
}

fn by_load(shards: &[Shard<'_>], thresholds: Thresholds) -> Option<Choice> {
    let idle = least(shards, Shard::writes)?;
    let mut busy = descending(shards, Shard::writes);
    busy.retain(|at| {
        shards[*at].is_overloaded && is_busy(shards, &shards[*at], thresholds.min_writes)
    });
    let direct = busy
        .iter()
        .find_map(|busy| relieve(shards, *busy, idle, thresholds));
    direct.or_else(|| {
        let mut accepting = busy.iter().filter(|busy| shards[**busy].accepts);
        accepting.find_map(|busy| make_room(shards, *busy, idle, thresholds))
    })
}

/// The next move, if one is needed and possible.
pub(super) fn plan(shards: &[Shard<'_>], thresholds: Thresholds) -> Option<Move> {
    // While a shard is overloaded, use the lower size thresholds. A move by load must stay within them, so the sizes
    // must first get there.
    let thresholds = if shards.iter().any(|shard| shard.is_overloaded) {
        thresholds.settling()
    } else {
        thresholds
    };
    let ((from, to, window), reason) = match by_size(shards, thresholds) {
        Some(choice) => (choice, Reason::Size),
        None => (by_load(shards, thresholds)?, Reason::Load),
    };
    let segments = &shards[from].segments[window.indexes];
    let first = segments.first()?;
    let last = segments.last()?;
    Some(Move {
        from: shards[from].id,
        to: shards[to].id,
        namespace: first.namespace.clone(),
        span: Span::new(&first.span.start, last.span.end.as_deref()),
        reason,
    })
}
