//! Repair of damaged SSTables with data from another replica.

use std::io::ErrorKind;
use std::path::PathBuf;

use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule, Verdict};

use parking_lot::Mutex;

use super::*;
use crate::base::event::{Event, EventListener};
use crate::base::formats;
use crate::base::key::FileId;
use crate::base::read_set::ReadSet;
use crate::integrity::peer_repair::{Damage, RangeView, RepairOutcome};
use crate::tree::version::KeyRange;

/// Tables of many small blocks.
fn many_blocks() -> Options {
    Options {
        block_bytes: 512,
        l0_compaction_trigger: 3,
        ..options()
    }
}

fn tables(disk: &MemFs) -> Vec<PathBuf> {
    let mut files = disk.files();
    files.retain(|path| path.starts_with(DIR) && path.extension() == Some("sst".as_ref()));
    files
}

fn has_damages(node: &Node) -> bool {
    !node.db.damaged_files().is_empty()
}

/// Fetches the data of the damaged ranges from `other`, in small pages.
fn views(other: &Node, damage: &Damage, limit: usize) -> Result<Vec<RangeView>, Error> {
    let mut views = Vec::new();
    for range in &damage.ranges {
        let mut remaining = Some(range.clone());
        while let Some(range) = remaining.take() {
            let view = other.db.view(damage.namespace, range.clone(), limit)?;
            let next = view.next.clone();
            remaining = next.map(|start| KeyRange { start, ..range });
            views.push(view);
        }
    }
    Ok(views)
}

/// Outcome counts across the seeds of a test.
#[derive(Debug, Default)]
struct RepairCounts {
    refilled: u64,
    entries: u64,
    /// Runs in which applying an entry hit the damage, which stops a node.
    stopped: u64,
}

/// Damages a random table of one replica and repairs it from another while entries are being applied. Then crashes the
/// replica and replays the unflushed entries.
fn run_repair(seed: u64, counts: &mut RepairCounts) {
    let mut rng = Rng::new(seed);
    let mut entries = history(&mut rng, 200);
    let healthy = Node::open(MemFs::new(), 1);
    let mut wanted = Vec::new();
    for (index, entry) in entries.iter_mut().enumerate() {
        let outcomes = apply(&healthy, index + 1, entry);
        wanted.push((outcomes, healthy.contents()));
    }
    let other = Node::open_as(MemFs::new(), seed + 1, many_blocks());
    let mut node = Node::open_as(MemFs::new(), seed, many_blocks());
    if seed % 2 == 1 {
        // Its tables then have a page map, and those of the other replica do not.
        node.applier.raise_format_level(formats::PAGED).unwrap();
    }
    let damaged_at = rng.between(30, 120) as usize;
    let views_at = damaged_at + rng.below(30) as usize;
    for (index, entry) in entries.iter_mut().enumerate().take(views_at) {
        for (node, upto) in [(&other, views_at), (&node, damaged_at)] {
            if index < upto {
                apply(node, index + 1, entry);
                if rng.one_in(8) {
                    node.applier.flush_soon().unwrap();
                }
                for _ in 0..rng.below(4) {
                    node.exec.run_one();
                }
            }
        }
    }
    node.applier.flush_soon().unwrap();
    node.exec.run_all();
    let table_paths = tables(&node.disk);
    let Some(path) = (!table_paths.is_empty()).then(|| &table_paths[rng.index(table_paths.len())])
    else {
        return;
    };
    let len = node.disk.read_file(path).unwrap().len() as u64;
    for _ in 0..rng.between(1, 3) {
        let bit = rng.below(8) as u8;
        node.disk.flip_bit(path, rng.below(len), bit).unwrap();
    }
    assert!(!node.db.verify().unwrap().is_clean());
    assert!(has_damages(&node));

    let damages = node.db.damages().unwrap();
    assert_eq!(damages.len(), 1, "seed {seed}");
    let damage = &damages[0];
    let Ok(views) = views(&other, damage, rng.between(1, 4000) as usize) else {
        return; // The namespace has been dropped on the other replica.
    };
    let ahead = rng.below(20) as usize;
    let mut upto = damaged_at + rng.below(3) as usize;
    let mut held = rng.one_in(4).then(|| node.db.snapshot());
    loop {
        while node.next() < upto.min(entries.len()) {
            let index = node.next();
            match try_apply(&node, index + 1, &mut entries[index]) {
                Ok(outcomes) => assert_eq!(outcomes, wanted[index].0, "seed {seed}, {index}"),
                Err(error) => {
                    assert!(error.is_corruption(), "{error}");
                    counts.stopped += 1;
                    return;
                }
            }
        }
        match node.db.refill(damage, &views).unwrap() {
            RepairOutcome::Done(count) => {
                let newest = held.as_ref().map(|snapshot| snapshot.seqno());
                assert!(newest.is_none_or(
                    |newest| newest >= views.iter().map(|v| v.seqno).max().unwrap_or_default()
                ));
                let is_unchanged_since = |at| {
                    let mut reads = ReadSet::new();
                    reads.add_key(damage.namespace, b"~never written", at);
                    node.db.is_unchanged(&reads).unwrap()
                };
                // The table may have lost a tombstone for any key.
                assert!(!is_unchanged_since(SeqNo(damage.newest.0 - 1)));
                assert!(is_unchanged_since(node.db.last_seqno()));
                counts.refilled += 1;
                counts.entries += count;
                break;
            }
            RepairOutcome::Busy => {
                // If no job is left to run, the snapshot must be blocking the repair: release it.
                if !node.exec.run_one() {
                    held.take()
                        .expect("the repair is blocked with no job or snapshot");
                }
            }
            RepairOutcome::NotYet => {
                upto = (views_at + ahead).max(node.next());
                node.applier.flush_soon().unwrap();
                // Run some of the pending jobs.
                for _ in 0..rng.below(30) {
                    node.exec.run_one();
                }
            }
            // The data blocks were intact and compaction replaced the table, or its namespace was dropped.
            RepairOutcome::Gone => return,
        }
    }
    assert_eq!(node.db.damages().unwrap(), []);
    assert!(!has_damages(&node));
    assert_eq!(node.contents(), wanted[node.next() - 1].1, "seed {seed}");
    let report = node.db.verify().unwrap();
    assert!(report.is_clean(), "seed {seed}: {:?}", report.problems);
    drop(held);
    node.exec.run_all();
    assert_eq!(node.db.refill(damage, &views).unwrap(), RepairOutcome::Gone);

    let mut crashes = 0;
    while node.next() < entries.len() {
        if crashes == 0 || (rng.one_in(25) && crashes < 4) {
            crashes += 1;
            let modes = [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn];
            let disk = node.disk.crash(rng.next_u64(), modes[rng.index(3)]);
            node = Node::open_as(disk, rng.next_u64(), many_blocks());
            let index = node.next();
            if index > 0 {
                assert_eq!(
                    node.contents(),
                    wanted[index - 1].1,
                    "seed {seed}, at {index}"
                );
            }
        }
        let index = node.next();
        let outcomes = apply(&node, index + 1, &mut entries[index]);
        assert_eq!(outcomes, wanted[index].0, "seed {seed}, entry {index}");
        for _ in 0..rng.below(4) {
            node.exec.run_one();
        }
    }
    assert_eq!(node.contents(), wanted[entries.len() - 1].1, "seed {seed}");
    node.exec.run_all();
    let report = node.db.verify().unwrap();
    assert!(report.is_clean(), "seed {seed}: {:?}", report.problems);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_corrupt_table_is_repaired_from_another_replica() {
    let mut counts = RepairCounts::default();
    for seed in 0..200 {
        run_repair(seed, &mut counts);
    }
    assert!(counts.refilled > 60 && counts.entries > 40, "{counts:?}");
}

fn put_all(batch: &mut WriteBatch, keys: std::ops::Range<u32>) {
    for number in keys {
        let key = format!("k{number:04}").into_bytes();
        batch
            .put(NamespaceId(0), &key, &[number as u8; 60])
            .unwrap();
    }
}

fn write(node: &Node, index: usize, batch: WriteBatch) {
    let mut entry = Entry {
        time_ms: 5,
        steps: vec![Step::Write(Vec::new(), batch)],
    };
    apply(node, index, &mut entry);
}

/// Two replicas with one table each. Also returns the first replica's fault injector and the path of its table.
fn two_copies() -> (Node, Node, FaultFs, PathBuf) {
    let disk = MemFs::new();
    let fs = FaultFs::new(Arc::new(disk.clone()), 1);
    let options = Options {
        // No cache, so that every read reaches the disk.
        cache_bytes: Some(0),
        ..many_blocks()
    };
    let node = Node::open_on(Arc::new(fs.clone()), disk, 1, options);
    let other = Node::open_as(MemFs::new(), 2, many_blocks());
    for node in [&node, &other] {
        let mut batch = WriteBatch::new();
        put_all(&mut batch, 0..100);
        write(node, 1, batch);
        node.applier.flush_soon().unwrap();
        node.exec.run_all();
    }
    let path = tables(&node.disk).remove(0);
    (node, other, fs, path)
}

/// Reads that touch this byte of the file fail.
fn cannot_read(fs: &FaultFs, path: &Path, at: u64, fault: Fault) {
    let path = path.to_path_buf();
    fs.set_hook(Box::new(move |_, op| {
        let overlaps = op.offset <= at && at < op.offset + op.len;
        if op.kind == OpKind::Read && op.path == path && overlaps {
            Verdict::Fail(fault)
        } else {
            Verdict::Proceed
        }
    }));
}

fn read_all(node: &Node) -> Result<usize, Error> {
    let default = node.db.default_namespace();
    let mut scan = node.db.scan(&default, ScanOptions::default())?;
    let mut count = 0;
    while scan.next()? {
        count += 1;
    }
    Ok(count)
}

#[test]
fn an_unreadable_sector_is_repaired() {
    // The bad sector is in a data block, then in the footer.
    for from_end in [false, true] {
        let (node, other, fs, path) = two_copies();
        let len = node.disk.read_file(&path).unwrap().len() as u64;
        let at = if from_end { len - 9 } else { len / 2 };
        if !from_end {
            assert_eq!(read_all(&node).unwrap(), 100);
        }
        cannot_read(&fs, &path, at, Fault::Io);
        assert!(matches!(read_all(&node), Err(Error::Io(_))));
        assert!(has_damages(&node));
        assert_eq!(node.db.stats().counters.corruptions, 1);
        let damages = node.db.damages().unwrap();
        assert_eq!(damages.len(), 1);
        let views = views(&other, &damages[0], 1000).unwrap();
        let RepairOutcome::Done(entries) = node.db.refill(&damages[0], &views).unwrap() else {
            panic!("there is nothing to wait for");
        };
        // Without the footer the block boundaries must be guessed, so more entries may be replaced.
        assert!((1..20).contains(&entries) || from_end, "{entries}");
        assert!(!has_damages(&node));
        assert_eq!(node.contents(), other.contents());
        assert!(node.db.verify().unwrap().is_clean());
    }
}

#[test]
fn a_damaged_blob_file_is_repaired() {
    // One flipped bit in a value, and then a file that cannot be opened.
    for is_destroyed in [false, true] {
        let options = || Options {
            min_blob_bytes: 50,
            ..many_blocks()
        };
        let node = Node::open_as(MemFs::new(), 1, options());
        let other = Node::open_as(MemFs::new(), 2, options());
        for node in [&node, &other] {
            let mut batch = WriteBatch::new();
            put_all(&mut batch, 0..100);
            batch
                .put_expiring(NamespaceId(0), b"lease", &[9; 60], 1 << 50)
                .unwrap();
            write(node, 1, batch);
            node.applier.flush_soon().unwrap();
            node.exec.run_all();
        }
        let is_blob = |path: &PathBuf| path.extension() == Some("blob".as_ref());
        let path = node.disk.files().into_iter().find(is_blob).unwrap();
        let len = node.disk.read_file(&path).unwrap().len() as u64;
        let at = if is_destroyed { 0 } else { len / 2 };
        node.disk.flip_bit(&path, at, 1).unwrap();
        assert!(read_all(&node).unwrap_err().is_corruption());

        let damages = node.db.damages().unwrap();
        assert_eq!(damages.len(), 1);
        let views = views(&other, &damages[0], 1000).unwrap();
        let fetched = if is_destroyed { 101 } else { 1 };
        let outcome = node.db.refill(&damages[0], &views).unwrap();
        assert_eq!(outcome, RepairOutcome::Done(fetched));
        node.exec.run_all();
        assert_eq!(node.db.damages().unwrap(), []);
        assert!(!has_damages(&node));
        assert_eq!(node.contents(), other.contents());
        assert!(node.db.verify().unwrap().is_clean());
        assert!(!node.disk.files().contains(&path));
    }
}

#[test]
fn a_transient_read_error_does_no_harm() {
    // The fault is cleared after the first failed read (0), after the damage is assessed (1), or never (2).
    for reads in 0..3 {
        let (node, other, fs, path) = two_copies();
        assert_eq!(read_all(&node).unwrap(), 100);
        let len = node.disk.read_file(&path).unwrap().len() as u64;
        cannot_read(&fs, &path, len / 2, Fault::Io);
        assert!(read_all(&node).is_err() && has_damages(&node));
        if reads == 0 {
            fs.clear_hooks();
        }
        let damages = node.db.damages().unwrap();
        assert_eq!(damages.len(), reads.min(1));
        assert_eq!(has_damages(&node), reads > 0);
        if let Some(damage) = damages.first() {
            let views = views(&other, damage, 1000).unwrap();
            if reads == 1 {
                fs.clear_hooks();
            }
            let refilled = node.db.refill(damage, &views).unwrap();
            assert!(matches!(refilled, RepairOutcome::Done(count) if (count == 0) == (reads == 1)));
        }
        assert!(!has_damages(&node));
        assert_eq!(node.contents(), other.contents());
        assert!(node.db.verify().unwrap().is_clean());
    }
}

#[test]
fn only_unreadable_tables_are_recorded() {
    let (node, _, fs, path) = two_copies();
    let file = path.to_string_lossy().into_owned();
    let read = |fault| Rule::new(fault).on(OpKind::Read);
    let kinds = [ErrorKind::TimedOut, ErrorKind::OutOfMemory];
    for fault in kinds.map(Fault::Error).into_iter().chain([Fault::NoSpace]) {
        fs.add_rule(read(fault).path_contains(&file));
        assert!(read_all(&node).is_err());
        fs.clear_rules();
    }
    let is_recorded = |node: &Node| has_damages(node) || node.db.stats().counters.corruptions > 0;
    assert!(!is_recorded(&node));
    // Write errors of a flush, on a new table or on the manifest, are not damage either.
    for part in [".sst", "MANIFEST"] {
        let (node, _, fs, _) = two_copies();
        let mut batch = WriteBatch::new();
        put_all(&mut batch, 0..10);
        write(&node, 2, batch);
        fs.add_rule(Rule::new(Fault::Io).on(OpKind::Write).path_contains(part));
        fs.add_rule(Rule::new(Fault::Io).on(OpKind::Sync).path_contains(part));
        node.applier.flush_soon().unwrap();
        while node.exec.run_one() {}
        assert!(node.db.stats().counters.background_failures > 0, "{part}");
        assert!(!is_recorded(&node), "{part}");
    }
}

#[test]
fn a_lost_range_tombstone_is_restored_as_one_tombstone() {
    let (node, other, _, path) = two_copies();
    for node in [&node, &other] {
        let mut batch = WriteBatch::new();
        batch
            .delete_range(NamespaceId(0), b"k0010", b"k0090")
            .unwrap();
        put_all(&mut batch, 40..41);
        write(node, 2, batch);
        node.applier.flush_soon().unwrap();
        // Stop before a compaction merges the two tables.
        while node.db.stats().levels[0].files < 2 {
            assert!(node.exec.run_one());
        }
    }
    let path = tables(&node.disk).into_iter().find(|other| *other != path);
    let path = path.unwrap();
    let mut bytes = node.disk.read_file(&path).unwrap();
    bytes.truncate(10);
    node.disk.write_file(&path, &bytes).unwrap();
    assert!(!node.db.verify().unwrap().is_clean());
    let damage = node.db.damages().unwrap().remove(0);
    let views = views(&other, &damage, 1 << 20).unwrap();
    // Expect three entries: the put and the last deleted key on each side of it, not one per deleted key.
    let refilled = loop {
        match node.db.refill(&damage, &views).unwrap() {
            // A compaction holds the table; it will fail to read it.
            RepairOutcome::Busy => assert!(node.exec.run_one()),
            refilled => break refilled,
        }
    };
    assert_eq!(refilled, RepairOutcome::Done(3));
    assert_eq!(node.contents(), other.contents());
    assert!(node.db.verify().unwrap().is_clean());
}

#[test]
fn a_view_of_deleted_keys_is_paginated() {
    let (_, other, ..) = two_copies();
    let mut batch = WriteBatch::new();
    for number in 0..99 {
        let key = format!("k{number:04}").into_bytes();
        batch.delete(NamespaceId(0), &key).unwrap();
    }
    write(&other, 2, batch);
    let mut range = KeyRange {
        start: Vec::new(),
        end: None,
        end_exclusive: false,
    };
    let mut pages = 0;
    let found = loop {
        let view = other
            .db
            .view(NamespaceId(0), range.clone(), 1 << 20)
            .unwrap();
        pages += 1;
        match view.next {
            Some(next) => {
                assert!(view.entries.is_empty() && next > range.start);
                assert_eq!(view.range.end.as_ref(), Some(&next));
                range.start = next;
            }
            None => break view.entries,
        }
    };
    assert_eq!(pages, 99 / 8 + 1);
    assert_eq!(found.len(), 1);
}

/// Collects the events about failed repairs.
#[derive(Default)]
struct Reported(Mutex<Vec<String>>);

impl EventListener for Reported {
    fn on_event(&self, event: &Event) {
        if let Event::TableNotRefilled { .. } = event {
            self.0.lock().push(event.to_string());
        }
    }
}

#[test]
fn each_reason_for_a_failed_repair_is_reported_once() {
    let (node, _, _, path) = two_copies();
    let reported = Arc::new(Reported::default());
    node.db.set_listener(Arc::clone(&reported) as _);
    node.disk.flip_bit(&path, 30, 1).unwrap();
    assert!(!node.db.verify().unwrap().is_clean());
    let damage = node.db.damages().unwrap().remove(0);
    for reason in ["one", "one", "other", "other", "one"] {
        node.db.note_not_refilled(&damage, reason);
    }
    let stale_damage = Damage {
        file: FileId(1000),
        ..damage
    };
    node.db.note_not_refilled(&stale_damage, "one");
    let reported = reported.0.lock();
    assert_eq!(reported.len(), 3, "{reported:?}");
    assert!(reported[0].contains(&*path.to_string_lossy()) && reported[0].ends_with(": one"));
}

#[test]
fn nothing_is_salvaged_from_a_table_with_the_wrong_identity() {
    let unrelated = Node::open_as(MemFs::new(), 3, many_blocks());
    let mut batch = WriteBatch::new();
    // Keep the keys and sequence numbers within the real table's bounds, so that a bounds check cannot detect the swap.
    put_all(&mut batch, 1..2);
    put_all(&mut batch, 90..100);
    batch
        .delete_range(NamespaceId(0), b"k0010", b"k0020")
        .unwrap();
    write(&unrelated, 1, batch);
    unrelated.applier.flush_soon().unwrap();
    while tables(&unrelated.disk).is_empty() {
        assert!(unrelated.exec.run_one());
    }
    let wrong = tables(&unrelated.disk).remove(0);
    let mut wrong = unrelated.disk.read_file(&wrong).unwrap();
    for scenario in ["read", "verified", "without its footer"] {
        let (node, other, _, path) = two_copies();
        if scenario == "without its footer" {
            wrong.pop();
        }
        node.disk.write_file(&path, &wrong).unwrap();
        if scenario == "read" {
            assert!(read_all(&node).unwrap_err().is_corruption());
        } else {
            let problems = node.db.verify().unwrap().problems;
            assert!(!problems.is_empty() && problems.iter().all(|problem| problem.path == path));
        }
        let damages = node.db.damages().unwrap();
        assert_eq!(damages.len(), 1, "{scenario}");
        let views = views(&other, &damages[0], 1000).unwrap();
        let refilled = node.db.refill(&damages[0], &views).unwrap();
        assert_eq!(refilled, RepairOutcome::Done(100), "{scenario}");
        assert_eq!(node.contents(), other.contents(), "{scenario}");
        assert!(node.db.verify().unwrap().is_clean(), "{scenario}");
    }
}
