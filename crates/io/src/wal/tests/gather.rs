//! Records that wait in memory for their sync.

use super::*;

/// An unmapped log, and the number of writes to its files since it was opened.
fn counted(fs: &MemFs, in_place: bool) -> (Log, FaultFs, Arc<AtomicU64>) {
    let faults = FaultFs::new(Arc::new(fs.clone()), 1);
    faults.set_overwrites_in_place(in_place);
    let options = LogOptions {
        mapped: false,
        ..LogOptions::default()
    };
    let (log, _) = open(&fixture(faults.clone(), 1).env, options).unwrap();
    let writes = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&writes);
    faults.set_after_hook(Box::new(move |_, op| {
        counter.fetch_add(u64::from(op.kind == OpKind::Write), Ordering::Relaxed);
    }));
    (log, faults, writes)
}

fn gather(log: &Log, payload: &[u8]) -> Result<Option<Lsn>> {
    let entry = Entry {
        kind: 1,
        parts: &[payload],
    };
    log.append_for_sync(&[entry], false)
}

#[test]
fn a_sync_takes_one_write_unless_overwriting_may_need_space() {
    for (in_place, expected_writes) in [(true, 1), (false, 64)] {
        let fs = mem();
        let (log, _, writes) = counted(&fs, in_place);
        for number in 0..64 {
            gather(&log, &[number; 100]).unwrap().unwrap();
        }
        log.sync_to(log.appended()).unwrap();
        assert_eq!(writes.load(Ordering::Relaxed), expected_writes);
        let after_power_loss = fs.crash(1, CrashMode::DropUnsynced);
        assert_eq!(read(&after_power_loss).unwrap().len(), 64);
    }
}

#[test]
fn a_crash_keeps_all_records_up_to_the_last_ordinary_or_synced_one() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let fs = mem();
        let fixture = fixture(fs.clone(), seed);
        let is_mapped = rng.one_in(2);
        let (log, _) = open(&fixture.env, small(is_mapped)).unwrap();
        let mut all = Vec::new();
        let mut in_kernel = 0;
        let mut durable = 0;
        for number in 0..100 {
            let bytes = payload(&mut rng, number, 300);
            let is_gathered = !rng.one_in(5) && gather(&log, &bytes).unwrap().is_some();
            if !is_gathered {
                log.append(1, &[&bytes]).unwrap();
                in_kernel = all.len() + 1;
            }
            all.push(bytes);
            if rng.one_in(6) {
                log.sync_to(log.appended()).unwrap();
                in_kernel = all.len();
                durable = all.len();
            }
            if rng.one_in(10) {
                fixture.stepper.run_all();
            }
            for (mode, least) in [(CrashMode::KeepAll, in_kernel), (CrashMode::Torn, durable)] {
                let found = payloads(&read(&fs.crash(number, mode)).unwrap());
                assert!(all.starts_with(&found), "seed {seed}");
                assert!(found.len() >= least, "seed {seed}");
            }
        }
    }
}

#[test]
fn a_failed_write_of_gathered_records_poisons_the_log() {
    for fault in [Fault::Io, Fault::NoSpace] {
        for is_written_by_sync in [true, false] {
            let fs = mem();
            let (log, faults, _) = counted(&fs, true);
            let end = gather(&log, b"accepted").unwrap().unwrap();
            faults.add_rule(Rule::new(fault).on(OpKind::Write).times(1));
            if is_written_by_sync {
                log.sync_to(end).unwrap_err();
            }
            log.append(1, &[b"behind the hole"]).unwrap_err();
            assert!(log.poison().is_some());
            log.sync_to(end).unwrap_err();
            assert_eq!(read(&fs).unwrap().len(), 0);
        }
    }
}

#[test]
fn a_sync_in_progress_never_overwrites_later_records() {
    const RECORDS: u64 = 3_000;
    let fs = mem();
    let (log, _, _) = counted(&fs, true);
    let is_done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                log.sync_to(log.appended()).unwrap();
            }
        });
        for number in 0..RECORDS {
            let bytes = number.to_le_bytes();
            if number % 3 == 0 || gather(&log, &bytes).unwrap().is_none() {
                log.append(1, &[&bytes]).unwrap();
            }
        }
        is_done.store(true, Ordering::Release);
    });
    log.close().unwrap();
    let expected: Vec<_> = (0..RECORDS).map(|it| it.to_le_bytes().to_vec()).collect();
    assert_eq!(payloads(&read(&fs).unwrap()), expected);
}

#[test]
fn a_segment_is_not_retired_before_its_gathered_frames_are_written() {
    for mapped in [false, true] {
        let fs = mem();
        let fixture = fixture(fs.clone(), 1);
        let (log, _) = open(&fixture.env, small(mapped)).unwrap();
        let first = log.appended().segment();
        while log.appended().segment() == first {
            if gather(&log, &[7; 300]).unwrap().is_none() {
                log.prepare_room(300, false).unwrap();
            }
        }
        assert_eq!(log.remove_before(log.appended()).unwrap(), 0);
        log.sync_to(log.appended()).unwrap();
        assert_eq!(log.remove_before(log.appended()).unwrap(), 1);
    }
}
