//! Which job gets a CPU next. A state machine without threads or a clock.
//!
//! There is one *place* for each CPU. A job belongs to a *level* by the time that it has used, and the levels share the
//! places by weight. So small work waits for about one slice, however much large work there is.
//!
//! # Invariants
//!
//! 1. **Within a level, a job that has begun goes first.** Jobs that shared a CPU would all finish late.
//! 2. **Then come writes,** in the order of their arrival, because they hold latches or memory.
//! 3. **Other jobs go in that order too, as long as their clients wait.** If the queue stands and clients leave, the
//!    newest goes first, whose client is still there.
//! 4. **Nobody starves.** One of [`OLDEST_SHARE`] turns goes to the oldest of those jobs.
//! 5. **No job keeps a place for longer than [`LEASE`]** without coming back. So jobs that wait for each other, or for
//!    anything that they have not announced, cannot stop the queue.
//! 6. **Jobs do not outrun the event loops,** which share the CPUs with them. While many results wait to be collected,
//!    only writes begin. Otherwise the queue would move to the event loops, which serve in the order of arrival.

use std::collections::VecDeque;
use std::time::Duration;

/// A job leaves each level but the last when it has used this much time.
const LEVEL_ENDS: [Duration; 3] = [
    Duration::from_millis(4),
    Duration::from_millis(32),
    Duration::from_millis(256),
];
/// The share of each level. Later ones get more, because the time of a job that never finishes is wasted.
const WEIGHTS: [u32; 4] = [1, 2, 4, 4];
/// Jobs of the last level take turns of this length.
const LONG_TURN: Duration = Duration::from_millis(256);
const STANDING_DELAY: Duration = Duration::from_millis(250);
/// How long a client that has left counts as a sign that others will.
const DEPARTURE_MEMORY: Duration = Duration::from_secs(5);
/// After this delay the newest goes first anyway, because another node cannot say that its clients have left.
const MAX_ORDERLY_DELAY: Duration = Duration::from_secs(5);
const OLDEST_SHARE: u64 = 4;
pub(super) const LEASE: Duration = Duration::from_millis(50);
/// Each job that has begun holds a thread. Beyond this number only writes begin, so threads remain for small reads.
pub(super) const MAX_BEGUN: usize = 256;
/// For each place, results of this much work may wait to be collected. Each counts for one [`LEASE`] at most.
const MAX_UNCOLLECTED_WORK: Duration = Duration::from_millis(8);

pub(super) type JobId = u64;

/// A job that wants a place. `waker` starts or resumes it.
#[derive(Debug)]
pub(super) struct Candidate<W> {
    pub(super) id: JobId,
    pub(super) is_write: bool,
    /// When it began to wait.
    pub(super) since: Duration,
    pub(super) waker: W,
}

#[derive(Debug)]
struct Level<W> {
    begun: VecDeque<Candidate<W>>,
    writes: VecDeque<Candidate<W>>,
    others: VecDeque<Candidate<W>>,
    /// The time of its jobs, divided by its weight.
    served: Duration,
    turns: u64,
}

impl<W> Level<W> {
    fn new() -> Self {
        Self {
            begun: VecDeque::new(),
            writes: VecDeque::new(),
            others: VecDeque::new(),
            served: Duration::ZERO,
            turns: 0,
        }
    }

    fn has_job(&self, admits_others: bool) -> bool {
        !self.begun.is_empty()
            || !self.writes.is_empty()
            || admits_others && !self.others.is_empty()
    }

    /// The next job that has not run in this level.
    fn next_turn(
        &mut self,
        now: Duration,
        max_delay: Duration,
        admits_others: bool,
    ) -> Option<Candidate<W>> {
        let Some(oldest) = self.others.front().filter(|_| admits_others) else {
            return self.writes.pop_front();
        };
        let is_standing = now >= oldest.since + max_delay;
        self.turns += 1;
        if self.turns.is_multiple_of(OLDEST_SHARE) {
            self.others.pop_front()
        } else if !self.writes.is_empty() {
            self.writes.pop_front()
        } else if is_standing {
            self.others.pop_back()
        } else {
            self.others.pop_front()
        }
    }
}

#[derive(Debug)]
struct Place {
    job: JobId,
    level: usize,
    since: Duration,
}

/// A result that its request has not taken yet.
#[derive(Debug)]
struct Uncollected {
    job: JobId,
    work: Duration,
    since: Duration,
}

#[derive(Debug)]
pub(super) struct Policy<W> {
    place_count: usize,
    taken: Vec<Place>,
    levels: [Level<W>; WEIGHTS.len()],
    /// [`Level::served`] of the last job that got a place. A level that was idle gets no credit for that time.
    served: Duration,
    /// The jobs that count against [`MAX_BEGUN`].
    begun: Vec<JobId>,
    uncollected: Vec<Uncollected>,
    last_departure: Option<Duration>,
}

fn level_of(used: Duration) -> usize {
    LEVEL_ENDS.iter().filter(|end| used >= **end).count()
}

impl<W> Policy<W> {
    pub(super) fn new(place_count: usize) -> Self {
        Self {
            place_count: place_count.max(1),
            taken: Vec::new(),
            levels: std::array::from_fn(|_| Level::new()),
            served: Duration::ZERO,
            begun: Vec::new(),
            uncollected: Vec::new(),
            last_departure: None,
        }
    }

    /// Adds a job that has not begun.
    pub(super) fn submit(&mut self, job: Candidate<W>) {
        self.append(0, job);
    }

    fn level(&mut self, index: usize) -> &mut Level<W> {
        let level = &mut self.levels[index];
        level.served = level.served.max(self.served);
        level
    }

    fn append(&mut self, index: usize, job: Candidate<W>) {
        let level = self.level(index);
        if job.is_write {
            level.writes.push_back(job);
        } else {
            level.others.push_back(job);
        }
    }

    /// Ends a job's `slice`, before which it had `used` this much time. It wants another.
    pub(super) fn pause(&mut self, job: Candidate<W>, used: Duration, slice: Duration) {
        self.release(job.id, job.since);
        let index = level_of(used + slice);
        let turn_of = |used: Duration| used.as_millis() / LONG_TURN.as_millis();
        if index == level_of(used) && turn_of(used + slice) == turn_of(used) {
            self.level(index).begun.push_front(job);
        } else {
            self.append(index, job);
        }
    }

    /// Frees the place of a job, if it has one.
    pub(super) fn release(&mut self, id: JobId, now: Duration) {
        if let Some(at) = self.taken.iter().position(|place| place.job == id) {
            let place = self.taken.swap_remove(at);
            let held = now.saturating_sub(place.since).min(LEASE);
            self.levels[place.level].served += held / WEIGHTS[place.level];
        }
    }

    /// Forgets a job that has ended.
    pub(super) fn finish(&mut self, id: JobId, now: Duration) {
        self.release(id, now);
        self.begun.retain(|begun| *begun != id);
    }

    /// Records that the result of this much `work` waits for its request.
    pub(super) fn offer_result(&mut self, job: JobId, work: Duration, now: Duration) {
        // One late result does not show that the event loops are behind.
        let work = work.min(MAX_UNCOLLECTED_WORK / 2);
        self.uncollected.push(Uncollected {
            job,
            work,
            since: now,
        });
    }

    /// Records that a request has taken its result, or no longer wants it.
    pub(super) fn collect_result(&mut self, job: JobId) {
        self.uncollected.retain(|result| result.job != job);
    }

    fn are_event_loops_behind(&self) -> bool {
        let work: Duration = self.uncollected.iter().map(|result| result.work).sum();
        work >= MAX_UNCOLLECTED_WORK * self.place_count as u32
    }

    /// Records that a client has not waited for its result.
    pub(super) fn record_departure(&mut self, now: Duration) {
        self.last_departure = Some(now);
    }

    /// Removes a job that wants a place.
    pub(super) fn withdraw(&mut self, id: JobId) -> Option<W> {
        let levels = self.levels.iter_mut();
        let mut lines =
            levels.flat_map(|level| [&mut level.others, &mut level.begun, &mut level.writes]);
        lines.find_map(|line| {
            let at = line.iter().position(|job| job.id == id)?;
            Some(line.remove(at)?.waker)
        })
    }

    /// Gives a free place to a job.
    pub(super) fn next(&mut self, now: Duration) -> Option<W> {
        while let Some(lapsed) = self.taken.iter().find(|place| now >= place.since + LEASE) {
            self.release(lapsed.job, now);
        }
        if self.taken.len() == self.place_count {
            return None;
        }
        let are_clients_leaving = self
            .last_departure
            .is_some_and(|at| now < at + DEPARTURE_MEMORY);
        let max_delay = if are_clients_leaving {
            STANDING_DELAY
        } else {
            MAX_ORDERLY_DELAY
        };
        self.uncollected.retain(|result| now < result.since + LEASE);
        let may_begin = self.begun.len() < MAX_BEGUN && !self.are_event_loops_behind();
        let admits_others = |index: usize| index > 0 || may_begin;
        let levels = self.levels.iter_mut().enumerate();
        let ready = levels.filter(|(index, level)| level.has_job(admits_others(*index)));
        let (index, level) = ready.min_by_key(|(_, level)| level.served)?;
        level.served = level.served.max(self.served);
        self.served = level.served;
        let job = if let Some(job) = level.begun.pop_front() {
            job
        } else {
            let job = level.next_turn(now, max_delay, admits_others(index))?;
            if index == 0 && !job.is_write {
                self.begun.push(job.id);
            }
            job
        };
        debug_assert!(
            self.taken.iter().all(|place| place.job != job.id),
            "a job has at most one place"
        );
        self.taken.push(Place {
            job: job.id,
            level: index,
            since: now,
        });
        Some(job.waker)
    }

    fn lines(&self) -> impl Iterator<Item = &VecDeque<Candidate<W>>> {
        self.levels
            .iter()
            .flat_map(|level| [&level.begun, &level.writes, &level.others])
    }

    /// The number of jobs that want a place.
    pub(super) fn waiting(&self) -> usize {
        self.lines().map(VecDeque::len).sum()
    }

    /// How long the oldest job has waited that is no write, and has not begun.
    pub(super) fn delay_to_begin(&self, now: Duration) -> Duration {
        let oldest = self.levels[0].others.front();
        oldest.map_or(Duration::ZERO, |job| now.saturating_sub(job.since))
    }

    /// How long the oldest job that wants a place has waited.
    pub(super) fn delay(&self, now: Duration) -> Duration {
        let ends = self
            .lines()
            .flat_map(|line| [line.front(), line.back()])
            .flatten();
        ends.map(|job| now.saturating_sub(job.since))
            .max()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
