use std::collections::BTreeMap;

use super::*;

const MILLI: Duration = Duration::from_millis(1);

fn candidate(id: JobId, since: Duration) -> Candidate<JobId> {
    Candidate {
        id,
        is_write: false,
        since,
        waker: id,
    }
}

/// Times are in milliseconds.
struct Job {
    arrival: u32,
    size: u32,
    used: u32,
}

/// One CPU and a manual clock.
struct Machine {
    policy: Policy<JobId>,
    jobs: BTreeMap<JobId, Job>,
    last_id: JobId,
    now: u32,
}

impl Machine {
    fn new() -> Self {
        Self {
            policy: Policy::new(1),
            jobs: BTreeMap::new(),
            last_id: 0,
            now: 0,
        }
    }

    fn submit(&mut self, size: u32) {
        self.last_id += 1;
        self.jobs.insert(
            self.last_id,
            Job {
                arrival: self.now,
                size,
                used: 0,
            },
        );
        self.policy
            .submit(candidate(self.last_id, self.now * MILLI));
    }

    /// Runs one slice. Returns the latency of the job that has ended.
    fn tick(&mut self) -> Option<u32> {
        let next = self.policy.next(self.now * MILLI);
        self.now += 1;
        let id = next?;
        let job = self.jobs.get_mut(&id).unwrap();
        job.used += 1;
        if job.used < job.size {
            self.policy.pause(
                candidate(id, self.now * MILLI),
                (job.used - 1) * MILLI,
                MILLI,
            );
            return None;
        }
        self.policy.finish(id, self.now * MILLI);
        Some(self.now - self.jobs.remove(&id).unwrap().arrival)
    }

    fn drop_jobs_older_than(&mut self, age: u32) {
        self.jobs.retain(|id, job| {
            let is_dropped = self.now - job.arrival > age && self.policy.withdraw(*id).is_some();
            if is_dropped {
                self.policy.record_departure(self.now * MILLI);
                self.policy.finish(*id, self.now * MILLI);
            }
            !is_dropped
        });
    }
}

#[test]
fn small_work_does_not_wait_for_large_work() {
    let mut machine = Machine::new();
    (0..20).for_each(|_| machine.submit(u32::MAX));
    assert!((0..3_000).all(|_| machine.tick().is_none()));
    for _ in 0..20 {
        machine.submit(1);
        let latencies: Vec<_> = (0..50).filter_map(|_| machine.tick()).collect();
        assert_eq!(latencies, [1]);
    }
}

#[test]
fn twice_the_capacity_leaves_most_of_it_to_timely_replies() {
    const TIMEOUT: u32 = 1_000;
    const WARM_UP: u32 = 3_000;
    const MEASURED: u32 = 6_000;
    for size in [2, 10, 24, 100] {
        let mut machine = Machine::new();
        let mut useful = 0;
        for now in 0..WARM_UP + MEASURED {
            if now % (size / 2) == 0 {
                machine.submit(size);
            }
            if now % 100 == 0 {
                machine.drop_jobs_older_than(TIMEOUT);
            }
            if machine.tick().is_some_and(|latency| latency <= TIMEOUT) && now >= WARM_UP {
                useful += size;
            }
        }
        assert!(useful > MEASURED / 2, "{useful} ms for jobs of {size} ms");
    }
}

#[test]
fn patient_clients_go_in_order_and_never_starve() {
    const CLIENTS: u32 = 200;
    const SIZE: u32 = 3;
    for (do_others_leave, max_rounds) in [(false, 1), (true, OLDEST_SHARE as u32)] {
        let mut machine = Machine::new();
        (0..CLIENTS).for_each(|_| machine.submit(SIZE));
        for _ in 0..10_000 {
            if do_others_leave {
                machine.policy.record_departure(machine.now * MILLI);
            }
            if machine.tick().is_some() {
                machine.submit(SIZE);
            }
            assert!(
                machine.policy.delay(machine.now * MILLI) <= max_rounds * CLIENTS * SIZE * MILLI
            );
        }
    }
}

#[test]
fn writes_go_first_but_starve_no_read() {
    let mut policy = Policy::new(usize::MAX);
    for id in 1..=7 {
        policy.submit(Candidate {
            is_write: id > 2,
            ..candidate(id, Duration::ZERO)
        });
    }
    let order: Vec<_> = std::iter::from_fn(|| policy.next(Duration::ZERO)).collect();
    assert_eq!(order, [3, 4, 5, 1, 6, 7, 2]);
}

#[test]
fn the_holder_of_a_latch_runs_although_its_waiters_have_all_places() {
    const HOLDER: JobId = 1;
    const WAITER: JobId = 2;
    for is_wait_announced in [true, false] {
        let mut policy = Policy::new(1);
        policy.submit(candidate(HOLDER, Duration::ZERO));
        assert_eq!(policy.next(Duration::ZERO), Some(HOLDER));
        let mut now = LEVEL_ENDS[0];
        policy.release(HOLDER, now);
        policy.submit(candidate(WAITER, now));
        assert_eq!(policy.next(now), Some(WAITER));
        policy.pause(candidate(HOLDER, now), Duration::ZERO, now);
        assert_eq!(policy.next(now), None);
        if is_wait_announced {
            policy.release(WAITER, now);
        } else {
            now += LEASE;
        }
        assert_eq!(policy.next(now), Some(HOLDER));
        policy.finish(WAITER, now);
        policy.submit(candidate(3, now));
        assert_eq!(
            policy.next(now),
            None,
            "the waiter had no place to give back"
        );
    }
}

#[test]
fn reads_that_wait_for_the_disk_overlap_but_leave_threads_to_writes() {
    let mut policy = Policy::new(1);
    let now = Duration::ZERO;
    (0..1_000).for_each(|id| policy.submit(candidate(id, now)));
    while let Some(id) = policy.next(now) {
        policy.release(id, now);
    }
    assert_eq!(policy.waiting(), 1_000 - MAX_BEGUN);
    policy.submit(Candidate {
        is_write: true,
        ..candidate(1_000, now)
    });
    assert_eq!(policy.next(now), Some(1_000));
    policy.finish(1_000, now);
    policy.finish(0, now);
    assert_eq!(policy.next(now), Some(MAX_BEGUN as JobId));
}

#[test]
fn only_writes_begin_while_the_event_loops_are_behind() {
    let mut policy = Policy::new(1);
    let now = Duration::ZERO;
    (1..=4).for_each(|id| policy.submit(candidate(id, now)));
    let run_next = |policy: &mut Policy<JobId>, now| {
        let id = policy.next(now)?;
        policy.finish(id, now);
        policy.offer_result(id, MAX_UNCOLLECTED_WORK / 2, now);
        Some(id)
    };
    assert_eq!(run_next(&mut policy, now), Some(1));
    assert_eq!(run_next(&mut policy, now), Some(2));
    assert_eq!(run_next(&mut policy, now), None);

    policy.submit(Candidate {
        is_write: true,
        ..candidate(9, now)
    });
    assert_eq!(run_next(&mut policy, now), Some(9));
    policy.collect_result(9);
    policy.collect_result(1);
    assert_eq!(run_next(&mut policy, now), Some(3));
    assert_eq!(run_next(&mut policy, now), None);
    // Nobody polls the request of a client that does not read.
    assert_eq!(run_next(&mut policy, now + LEASE), Some(4));
}
