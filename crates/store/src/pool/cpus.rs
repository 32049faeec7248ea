//! Assigns CPUs to the jobs in an [admission queue](crate::line). A state machine without threads or a clock.
//!
//! # Invariants
//!
//! 1. **No job keeps a CPU for longer than [`LEASE`]** without asking again. So a job that blocks without saying so,
//!    for example on another job, cannot stop the queue.
//! 2. **Jobs do not outrun the event loops,** which run on the same CPUs. While many finished results wait for an event
//!    loop, only writes may begin. Otherwise replies would pile up in the event loops, which ignore deadlines.

use std::time::Duration;

use tokio::time::Instant;

use crate::line::{Begun, Id, Line, has_room};

pub(super) const LEASE: Duration = Duration::from_millis(50);
/// The limit on one user's jobs that have begun and not finished, each of which holds a thread. Writes are exempt.
pub(super) const MAX_BEGUN: usize = 256;
/// New reads are held back once the results that wait for an event loop add up to this much work per CPU. A result
/// stops counting after one [`LEASE`].
const MAX_UNCOLLECTED_WORK: Duration = Duration::from_millis(8);

/// A result that its request has not taken yet.
struct Uncollected {
    job: Id,
    work: Duration,
    since: Instant,
}

pub(super) struct Cpus<W> {
    pub(super) line: Line<W>,
    count: usize,
    /// The jobs that have a CPU, and since when.
    running: Vec<(Id, Instant)>,
    uncollected: Vec<Uncollected>,
}

impl<W> Cpus<W> {
    pub(super) fn new(count: usize) -> Self {
        Self {
            line: Line::new(),
            count: count.max(1),
            running: Vec::new(),
            uncollected: Vec::new(),
        }
    }

    /// Frees the CPU of a job, if it has one.
    pub(super) fn release(&mut self, job: Id) {
        self.running.retain(|(id, _)| *id != job);
    }

    /// Records that a job has finished after `work` of CPU time, and that its request has not yet taken the result.
    pub(super) fn offer_result(&mut self, job: Id, work: Duration, since: Instant) {
        // Cap each result at half of the limit, because a single late result does not show that the event loops are
        // behind.
        let work = work.min(MAX_UNCOLLECTED_WORK / 2);
        self.uncollected.push(Uncollected { job, work, since });
    }

    /// Records that a request has taken its result, or no longer wants it.
    pub(super) fn collect_result(&mut self, job: Id) {
        self.uncollected.retain(|result| result.job != job);
    }

    /// Gives a free CPU to a job.
    pub(super) fn next(&mut self, now: Instant) -> Option<(Id, W)> {
        self.running.retain(|(_, since)| now < *since + LEASE);
        if self.running.len() == self.count {
            return None;
        }
        self.uncollected.retain(|result| now < result.since + LEASE);
        let uncollected: Duration = self.uncollected.iter().map(|result| result.work).sum();
        let are_loops_behind = uncollected >= MAX_UNCOLLECTED_WORK * self.count as u32;
        let may_begin =
            |begun: Begun| !are_loops_behind && has_room(begun.of_user, begun.in_all, MAX_BEGUN);
        let (job, waker) = self.line.next(may_begin)?;
        self.running.push((job, now));
        Some((job, waker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::line::{Class, Request, Stop};

    fn cpu_with_reads(count: usize) -> (Cpus<&'static str>, Request) {
        let mut cpus = Cpus::new(1);
        let read = Request::current(Class::named("test"), Stop::Never);
        for _ in 0..count {
            cpus.line.join(&read, "read");
        }
        let write = Request {
            is_write: true,
            ..read
        };
        (cpus, write)
    }

    #[test]
    fn a_cpu_is_lost_with_its_lease_and_only_writes_exceed_the_threads() {
        let (mut cpus, write) = cpu_with_reads(MAX_BEGUN + 1);
        let mut now = write.arrived;
        for _ in 0..MAX_BEGUN {
            assert!(cpus.next(now).is_some());
            assert!(cpus.next(now + LEASE / 2).is_none());
            now += LEASE;
        }
        assert!(cpus.next(now).is_none());
        cpus.line.join(&write, "write");
        assert_eq!(cpus.next(now).unwrap().1, "write");
    }

    #[test]
    fn reads_wait_while_results_are_not_collected() {
        let (mut cpus, Request { arrived: now, .. }) = cpu_with_reads(4);
        let finish_next = |cpus: &mut Cpus<_>, now| {
            let (job, _) = cpus.next(now)?;
            cpus.release(job);
            cpus.offer_result(job, MAX_UNCOLLECTED_WORK, now);
            Some(job)
        };
        let first = finish_next(&mut cpus, now).unwrap();
        assert!(finish_next(&mut cpus, now).is_some());
        assert!(finish_next(&mut cpus, now).is_none());
        cpus.collect_result(first);
        assert!(finish_next(&mut cpus, now).is_some());
        assert!(finish_next(&mut cpus, now + LEASE).is_some());
    }
}
