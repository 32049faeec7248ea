//! The background jobs that appends make due.

use super::*;
use crate::exec::{Job, Priority};
#[cfg(all(target_os = "linux", not(miri)))]
use crate::wal::reader::Record;

/// Runs jobs only when the test asks, but does not call itself stepped, so it gets every job of a thread pool.
#[derive(Default)]
struct Held(Mutex<Vec<Job>>);

impl std::fmt::Debug for Held {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Held")
    }
}

impl Held {
    /// Returns the number of jobs that it ran.
    fn run_all(&self) -> usize {
        let jobs = std::mem::take(&mut *self.0.lock());
        let count = jobs.len();
        for job in jobs {
            job();
        }
        count
    }
}

impl Executor for Held {
    fn submit(&self, _: Priority, job: Job) {
        self.0.lock().push(job);
    }

    fn submit_after(&self, _: Duration, _: Priority, _: Job) {}

    fn run_one(&self) -> bool {
        false
    }

    fn threads(&self) -> usize {
        2
    }
}

#[test]
fn deferred_jobs_are_submitted_only_on_request() {
    let exec = Arc::new(Held::default());
    let mut env = fixture(mem(), 1).env;
    env.exec = exec.clone();
    let (log, _) = open(&env, small(true)).unwrap();
    exec.run_all();
    log.defer_jobs();
    let capacity = log.segments()[0].1;
    let half = vec![1; capacity as usize / 2];
    log.append(1, &[&half]).unwrap();
    assert_eq!(exec.run_all(), 0);
    assert!(!log.has_room([capacity / 2].into_iter()));
    log.submit_deferred_jobs();
    assert_eq!(exec.run_all(), 1);
    assert!(log.has_room([capacity / 2].into_iter()));
    log.submit_deferred_jobs();
    assert_eq!(exec.run_all(), 0);
}

#[test]
fn room_is_prepared_without_an_append() {
    let fixture = fixture(mem(), 1);
    let (log, _) = open(&fixture.env, small(true)).unwrap();
    let record = vec![1; 3 * log.segments()[0].1 as usize];
    let entries = [Entry {
        kind: 1,
        parts: &[&record],
    }];
    assert_eq!(log.append_if_ready(&entries, false).unwrap(), None);
    let end = log.appended();
    log.prepare_room(record.len() as u64, false).unwrap();
    assert_eq!(log.appended(), end);
    assert!(log.append_if_ready(&entries, false).unwrap().is_some());
    log.prepare_room(u64::MAX, false).unwrap_err();
}

/// The resident bytes of this process's mapping of the log's current segment.
#[cfg(all(target_os = "linux", not(miri)))]
#[allow(clippy::disallowed_methods, reason = "asks the kernel, not the disk")]
fn resident_bytes(log: &Log) -> u64 {
    let segment = crate::wal::segment::FileName::Segment(log.appended().segment());
    let path = segment.path(log.path()).canonicalize().unwrap();
    let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let (_, mapping) = maps.split_once(path.to_str().unwrap()).expect("a mapping");
    let (_, rss) = mapping.split_once("Rss:").unwrap();
    let kib: u64 = rss.split_whitespace().next().unwrap().parse().unwrap();
    kib << 10
}

#[test]
#[cfg(all(target_os = "linux", not(miri)))]
fn a_job_maps_the_pages_ahead_and_releases_those_behind() {
    const MIB: u64 = 1 << 20;
    const SEGMENT_BYTES: u64 = 16 * MIB;
    let dir = tempfile::tempdir().unwrap();
    let exec = Arc::new(Held::default());
    let mut env = Env::os(1);
    env.exec = exec.clone();
    let options = LogOptions {
        segment_bytes: SEGMENT_BYTES,
        sync_filled: false,
        ..LogOptions::default()
    };
    let (log, _) = Log::open(env.clone(), dir.path(), options.clone(), |_| {
        Ok::<_, crate::Error>(())
    })
    .unwrap();
    let mut records = 0;
    let mut append_until = |offset: u64| {
        let is_full_size = || log.segments().last().unwrap().1 == SEGMENT_BYTES;
        while u64::from(log.appended().offset()) < offset || !is_full_size() {
            log.append(1, &[&[7; 4000]]).unwrap();
            records += 1;
        }
    };
    append_until(3 * MIB + MIB / 2);
    assert!(resident_bytes(&log) > 3 * MIB, "an append released pages");
    exec.run_all();
    // Large folios can add some pages to the two megabytes ahead.
    let resident = resident_bytes(&log);
    assert!((2 * MIB..3 * MIB).contains(&resident), "{resident}");
    // Without the jobs, appends bound the resident pages themselves.
    append_until(14 * MIB);
    assert!(resident_bytes(&log) < 7 * MIB);
    exec.run_all();
    drop(log);
    let mut replayed = 0;
    let count = |record: Record<'_>| {
        assert_eq!(record.payload, [7; 4000]);
        replayed += 1;
        Ok::<_, crate::Error>(())
    };
    Log::replay(env, dir.path(), options, count).unwrap();
    assert_eq!(replayed, records);
}
