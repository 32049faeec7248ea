//! The log on a disk that is slow or has stopped.

use super::*;
use crate::fs::slow::{DiskWait, SlowFs};

const SEGMENT_BYTES: u64 = 4 << 20;

/// Opens a log on a disk whose syncs take `sync_time`. Also returns the count of syncs of files in preparation.
fn open_on_slow_disk(sync_time: Duration) -> (Fixture, Log, Arc<AtomicU64>) {
    let disk = SlowFs::new(Arc::new(mem()));
    let fixture = fixture(disk.clone(), 1);
    let options = LogOptions {
        segment_bytes: SEGMENT_BYTES,
        ..small(false)
    };
    let (log, _) = open(&fixture.env, options).unwrap();
    fixture.stepper.run_all();
    let fill_syncs = Arc::new(AtomicU64::new(0));
    let (clock, counted) = (fixture.clock.clone(), fill_syncs.clone());
    disk.observe(move |wait, path| {
        if wait == DiskWait::Sync && path.extension() == Some("tmp".as_ref()) {
            counted.fetch_add(1, Ordering::Relaxed);
            clock.advance(sync_time);
        }
    });
    (fixture, log, fill_syncs)
}

/// Appends and syncs records until the log has entered its second segment.
fn fill_first_segment(log: &Log, mut after_each: impl FnMut()) {
    while log.segments().len() < 2 {
        let end = log.append(1, &[&[7; 16 << 10]]).unwrap();
        log.sync_to(end).unwrap();
        after_each();
    }
}

#[test]
fn an_append_does_not_wait_for_a_zero_fill() {
    // The background job never runs, so the append has to prepare the segment itself.
    let (_fixture, log, fill_syncs) = open_on_slow_disk(Duration::ZERO);
    fill_first_segment(&log, || ());
    assert_eq!(fill_syncs.load(Ordering::Relaxed), 2);
}

#[test]
fn only_a_fast_disk_gets_zero_filled_segments() {
    for (sync_ms, expected_syncs) in [(1, 32), (100, 4)] {
        let (fixture, log, fill_syncs) = open_on_slow_disk(Duration::from_millis(sync_ms));
        fill_first_segment(&log, || {
            fixture.stepper.run_all();
        });
        assert_eq!(fill_syncs.load(Ordering::Relaxed), expected_syncs);
    }
}

#[test]
fn an_append_fills_each_page_that_it_enters_so_that_the_page_is_not_read() {
    let trace = TraceFs::new(Arc::new(mem()), DIR, Detail::Full);
    let fixture = fixture(trace.clone(), 1);
    let options = LogOptions {
        segment_bytes: SEGMENT_BYTES,
        ..small(false)
    };
    let (log, _) = open(&fixture.env, options).unwrap();
    let end_of_write = |payload_bytes: usize| {
        trace.take();
        let end = log.append(1, &[&vec![7; payload_bytes]]).unwrap();
        let line = trace.take();
        let numbers = line
            .split([' ', '+', '\n'])
            .filter_map(|word| word.parse::<u32>().ok());
        (end.offset(), numbers.sum::<u32>())
    };
    assert_eq!(end_of_write(5000).1, 8192);
    let (end_of_record, end) = end_of_write(100);
    assert_eq!(end, end_of_record);
    assert_eq!(end_of_write(10_000).1, 16_384);
}

#[test]
fn the_wait_of_a_record_includes_the_sync_during_which_it_arrived() {
    let disk = SlowFs::new(Arc::new(mem()));
    let fixture = fixture(disk.clone(), 1);
    let (log, _) = open(&fixture.env, small(false)).unwrap();
    // Returns the longest wait at the end of a sync of 2 s.
    let slow_sync = |end, meanwhile: &dyn Fn()| {
        disk.stop(DiskWait::Sync);
        std::thread::scope(|scope| {
            scope.spawn(|| log.sync_to(end).unwrap());
            while disk.stopped_threads() == 0 {
                std::thread::yield_now();
            }
            meanwhile();
            fixture.clock.advance(Duration::from_secs(2));
            let waited = log.longest_sync_wait();
            disk.resume();
            waited.as_secs()
        })
    };
    let append = || log.append(1, &[b"record"]).unwrap();
    assert_eq!(slow_sync(append(), &|| _ = append()), 2);
    assert_eq!(slow_sync(log.appended(), &|| ()), 4);
    assert_eq!(log.longest_sync_wait(), Duration::ZERO);
    assert_eq!(slow_sync(append(), &|| ()), 2);
}

#[test]
fn a_sync_that_waits_for_the_disk_is_reported() {
    let disk = SlowFs::new(Arc::new(mem()));
    let fixture = fixture(disk.clone(), 1);
    let (log, _) = open(&fixture.env, small(false)).unwrap();
    let end = log.append(1, &[b"record"]).unwrap();
    disk.stop(DiskWait::Sync);
    std::thread::scope(|scope| {
        scope.spawn(|| log.sync_to(end).unwrap());
        while disk.stopped_threads() == 0 {
            std::thread::yield_now();
        }
        fixture.clock.advance(Duration::from_secs(7));
        let stalled_for = log.stalled_for();
        disk.resume();
        assert_eq!(stalled_for, Duration::from_secs(7));
    });
    assert_eq!(log.stalled_for(), Duration::ZERO);
}
