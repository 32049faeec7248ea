//! Tests of the picker, including a model tree with concurrent compactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use proptest::prelude::*;

use super::*;
use crate::table::sstable::ExpiryHistogram;
use crate::tree::version::tests::{build, meta};
use crate::tree::version::{BlobMeta, BlobRef, VersionBuilder};

fn pick<T, B>(
    version: &Version<T, B>,
    options: &PickOptions,
    oldest_snapshot: SeqNo,
) -> Option<super::Plan<T>> {
    let victims = Victims::all(version, options.blob_garbage_ratio);
    pick_with(
        version,
        options,
        oldest_snapshot,
        false,
        true,
        &[],
        &victims,
    )
}

fn options() -> PickOptions {
    PickOptions {
        l0_trigger: 3,
        level_ratio: 3,
        base_bytes: 2500,
        sstable_bytes: 1000,
        blob_garbage_ratio: 0.5,
        reclaim: false,
        room: room::Room::AMPLE,
        read_debt: 0,
        flushing: false,
        now_ms: 0,
    }
}

fn ids(plan: &Plan) -> Vec<(usize, Vec<u64>)> {
    let numbers = |files: &[Arc<LevelFile>]| files.iter().map(|f| f.meta.id.0).collect();
    plan.inputs
        .iter()
        .map(|(level, files)| (*level, numbers(files)))
        .collect()
}

fn pick_of(files: &[(usize, FileMeta)]) -> Option<Plan> {
    pick(&build(files).unwrap(), &options(), SeqNo(1000))
}

fn wide(id: u64, file_bytes: u64) -> FileMeta {
    FileMeta {
        file_bytes,
        ..meta(id, "a", "z", (1, 1))
    }
}

fn dense(mut file: FileMeta) -> FileMeta {
    file.entry_count = 100;
    file.tombstone_count = 90;
    file
}

#[test]
fn a_tree_within_its_target_sizes_needs_no_compaction() {
    assert!(pick_of(&[]).is_none());
    let two = [
        (0, meta(3, "a", "c", (5, 6))),
        (0, meta(2, "a", "c", (3, 4))),
    ];
    assert!(pick_of(&two).is_none());
    assert!(pick_of(&[(6, wide(1, 1 << 40))]).is_none());
    assert_eq!(debt_bytes(&build(&two).unwrap(), &options()), 0);
}

#[test]
fn l0_goes_to_the_base_level_with_everything_that_overlaps() {
    let l0 = [
        (0, meta(9, "a", "c", (9, 9))),
        (0, meta(8, "b", "m", (8, 8))),
        (0, meta(7, "l", "n", (7, 7))),
    ];
    let plan = pick_of(&l0).unwrap();
    assert_eq!(
        (plan.output_level, plan.kind, plan.bottommost),
        (6, PlanKind::Merge, true)
    );
    assert_eq!(ids(&plan), [(0, vec![9, 8, 7])]);
    let mut files = l0.to_vec();
    files.push((6, wide(1, 2000)));
    assert_eq!(
        ids(&pick_of(&files).unwrap()),
        [(0, vec![9, 8, 7]), (6, vec![1])]
    );
    assert_eq!(debt_bytes(&build(&files).unwrap(), &options()), 5000);
    // The last level exceeds `base_bytes`, so the base level moves up by one.
    files[3].1.file_bytes = 7000;
    let plan = pick_of(&files).unwrap();
    assert_eq!(
        (plan.output_level, plan.bottommost, plan.grandparents.len()),
        (5, false, 1)
    );
    assert_eq!(ids(&plan), [(0, vec![9, 8, 7])]);
    // A non-empty level is never skipped.
    files.push((
        4,
        FileMeta {
            file_bytes: 500,
            ..meta(2, "x", "y", (2, 2))
        },
    ));
    assert_eq!(pick_of(&files).unwrap().output_level, 4);
}

#[test]
fn a_level_at_three_times_its_target_goes_before_a_full_l0() {
    // L0 has five times its trigger, and L5 has a target of 2,000 bytes.
    let first_level = |l5_bytes| {
        let l0 = (10..25).map(|id| {
            let file = FileMeta {
                file_bytes: 10,
                ..meta(id, "a", "z", (id, id))
            };
            (0, file)
        });
        let mut files: Vec<_> = l0.collect();
        files.extend([(5, wide(2, l5_bytes)), (6, wide(1, 6000))]);
        pick_of(&files).unwrap().level
    };
    assert_eq!(first_level(4000), 0);
    assert_eq!(first_level(6000), 5);
}

#[test]
fn l0_is_compacted_once_it_has_much_of_the_large_values() {
    let is_due = |l0_blob_bytes: u64, last_blob_bytes: u64| {
        let mut builder = VersionBuilder::new(Arc::new(Version::<(), ()>::empty()), None);
        for (level, id, bytes) in [(LAST, 1, last_blob_bytes), (0, 2, l0_blob_bytes)] {
            let blob = BlobMeta {
                id: FileId(100 + id),
                file_bytes: bytes,
                value_count: 1,
                value_bytes: bytes,
            };
            let mut table = wide(id, 500);
            table.blob_refs.push(BlobRef {
                file: blob.id,
                count: 1,
                bytes,
            });
            builder.add_blob(blob).unwrap();
            builder.add_file(level, table).unwrap();
        }
        let version = builder.finish().unwrap().version;
        pick(&version, &options(), SeqNo(1000)).is_some_and(|plan| plan.level == 0)
    };
    assert!(is_due(4 << 20, 10 << 20));
    assert!(!is_due(4 << 20, 100 << 20));
    assert!(!is_due(4 << 10, 10 << 10));
}

#[test]
fn small_files_of_l0_count_for_less() {
    let files = |full_size: u64, small: u64| {
        let id = |i: u64| (0, meta(i + 1, "a", "z", (i * 10, i * 10 + 9)));
        let mut files: Vec<_> = (0..full_size + small).map(id).collect();
        files.push((6, wide(100, 2000)));
        for (_, file) in &mut files[full_size as usize..(full_size + small) as usize] {
            file.file_bytes /= 20;
        }
        files
    };
    assert!(pick_of(&files(2, 1)).is_none());
    // Once L0 is due, all files are compacted and the score uses the unweighted count.
    let plan = pick_of(&files(2, 4)).unwrap();
    assert_eq!((plan.reason, plan.inputs[0].1.len()), (Reason::L0, 6));
    assert_eq!(plan.score, 2.0);
    // If all files are equally small, each counts as a full run.
    assert!(pick_of(&files(0, 3)).is_some());
    // Blob values count towards the size of a run.
    let mut builder = VersionBuilder::<(), ()>::new(Arc::new(Version::empty()), None);
    let mut large = files(2, 1);
    large[2].1.blob_refs.push(BlobRef {
        file: FileId(101),
        count: 1,
        bytes: 1000,
    });
    for (level, file) in large {
        builder.add_file(level, file).unwrap();
    }
    let blob = BlobMeta {
        id: FileId(101),
        file_bytes: 1100,
        value_count: 1,
        value_bytes: 1000,
    };
    builder.add_blob(blob).unwrap();
    let version = builder.finish().unwrap().version;
    assert!(pick(&version, &options(), SeqNo(1000)).is_some());
}

#[test]
fn files_that_overlap_nothing_are_moved_together() {
    let mut files = vec![
        (0, meta(9, "a", "b", (9, 9))),
        (0, meta(8, "c", "d", (8, 8))),
        (0, meta(7, "e", "f", (7, 7))),
        (6, meta(1, "g", "h", (1, 1))),
    ];
    let plan = pick_of(&files).unwrap();
    assert_eq!((plan.kind, plan.output_level), (PlanKind::Move, 6));
    assert_eq!(ids(&plan), [(0, vec![9, 8, 7])]);
    // A file cannot move past an older overlapping file, or onto a file of the output level.
    files[0].1 = meta(9, "c", "d", (9, 9));
    files[2].1 = meta(7, "g", "i", (7, 7));
    let plan = pick_of(&files).unwrap();
    assert_eq!(
        (plan.kind, ids(&plan)),
        (PlanKind::Merge, vec![(0, vec![7]), (6, vec![1])])
    );
    files[2].1 = meta(7, "e", "f", (7, 7));
    let plan = pick_of(&files).unwrap();
    assert_eq!(
        (plan.kind, ids(&plan)),
        (PlanKind::Move, vec![(0, vec![8, 7])])
    );
}

#[test]
fn a_backlog_is_compacted_in_parts_oldest_first() {
    let files: Vec<_> = (1..=40)
        .map(|id| (0, meta(id, "a", "z", (id * 10, id * 10 + 9))))
        .collect();
    let plan = pick_of(&files).unwrap();
    assert_eq!(ids(&plan), [(0, (1..=25).rev().collect())]);
}

#[test]
fn an_oversized_level_compacts_its_cheapest_file() {
    let mut files = vec![
        (5, meta(11, "a", "c", (5, 5))),
        (5, meta(12, "d", "f", (5, 5))),
        (5, meta(13, "g", "i", (5, 5))),
        (6, meta(1, "a", "b", (1, 1))),
        (6, meta(2, "c", "e", (1, 1))),
        (
            6,
            FileMeta {
                file_bytes: 900,
                ..meta(3, "h", "i", (1, 1))
            },
        ),
    ];
    let plan = pick_of(&files).unwrap();
    assert_eq!(ids(&plan), [(5, vec![13]), (6, vec![3])]);
    assert_eq!(
        (plan.kind, plan.reason),
        (PlanKind::Merge, Reason::LevelSize)
    );
    // A neighbouring file is included if it adds no input from the next level.
    files[5].1.largest = b"m"[..].into();
    files.push((5, meta(14, "k", "m", (5, 5))));
    assert_eq!(
        ids(&pick_of(&files).unwrap()),
        [(5, vec![13, 14]), (6, vec![3])]
    );
    files.remove(5);
    let plan = pick_of(&files).unwrap();
    assert_eq!(
        (plan.kind, ids(&plan)),
        (PlanKind::Move, vec![(5, vec![13])])
    );
}

#[test]
fn a_file_with_too_much_overlap_is_rewritten_not_moved() {
    let above = FileMeta {
        file_bytes: 3000,
        ..meta(1, "a", "z", (2, 2))
    };
    let mut files = [(4, above), (6, wide(2, 9_000))];
    assert_eq!(pick_of(&files).unwrap().kind, PlanKind::Move);
    files[1].1.file_bytes = 11_000;
    let plan = pick_of(&files).unwrap();
    assert_eq!(
        (plan.kind, plan.level, plan.output_level),
        (PlanKind::Merge, 4, 5)
    );
    assert_eq!(
        (ids(&plan), plan.grandparents.len()),
        (vec![(4, vec![1])], 1)
    );
}

#[test]
fn tombstones_are_compacted_when_every_snapshot_sees_them() {
    let files = [
        (6, dense(meta(1, "a", "c", (5, 8)))),
        (6, meta(2, "d", "e", (1, 1))),
    ];
    let version = build(&files).unwrap();
    assert!(pick(&version, &options(), SeqNo(7)).is_none());
    let plan = pick(&version, &options(), SeqNo(8)).unwrap();
    assert_eq!(
        (plan.level, plan.output_level, plan.kind),
        (6, 6, PlanKind::Merge)
    );
    assert_eq!((ids(&plan), plan.bottommost), (vec![(6, vec![1])], true));
    // With older data below, the tombstones are compacted down towards it.
    let plan = pick_of(&[
        (4, dense(meta(1, "a", "c", (5, 8)))),
        (6, meta(2, "c", "e", (1, 1))),
    ]);
    let plan = plan.unwrap();
    assert_eq!((plan.output_level, plan.kind), (5, PlanKind::Move));
    let plan = pick_of(&[
        (5, dense(meta(1, "a", "c", (5, 8)))),
        (6, meta(2, "c", "e", (1, 1))),
    ]);
    assert_eq!(ids(&plan.unwrap()), [(5, vec![1]), (6, vec![2])]);
    // With nothing below the next level, the file is merged instead of moved, to drop the tombstones.
    let moved = [
        (
            4,
            FileMeta {
                file_bytes: 3000,
                ..dense(meta(1, "a", "c", (5, 8)))
            },
        ),
        (6, wide(2, 3000)),
    ];
    let mut moved = moved.to_vec();
    moved[1].1.smallest = b"x"[..].into();
    let plan = pick_of(&moved).unwrap();
    assert_eq!(
        (plan.reason, plan.kind),
        (Reason::LevelSize, PlanKind::Merge)
    );
    // One range tombstone triggers a compaction; a few point tombstones do not.
    let mut range = meta(1, "a", "c", (5, 8));
    (range.entry_count, range.range_tombstone_count) = (0, 1);
    assert!(pick_of(&[(6, range.clone())]).is_some());
    (
        range.entry_count,
        range.tombstone_count,
        range.range_tombstone_count,
    ) = (64, 63, 0);
    assert!(pick_of(&[(6, range.clone())]).is_none());
    // A file of only tombstones with nothing below is dropped unread, regardless of count, once every snapshot
    // sees them.
    range.entry_count = 63;
    let above = [(4, range.clone()), (6, meta(2, "d", "e", (1, 1)))];
    let held = pick(&build(&above).unwrap(), &options(), SeqNo(7));
    assert!(held.is_none_or(|plan| plan.kind != PlanKind::Drop));
    for snapshot in [8, 1000] {
        let plan = pick(&build(&above).unwrap(), &options(), SeqNo(snapshot)).unwrap();
        assert_eq!(
            (plan.kind, ids(&plan)),
            (PlanKind::Drop, vec![(4, vec![1])])
        );
    }
    let hides = [(4, range), (6, meta(2, "c", "e", (1, 1)))];
    assert!(pick_of(&hides).is_none_or(|plan| plan.kind != PlanKind::Drop));
}

#[test]
fn tombstones_in_l0_are_compacted_when_they_overlap_few_entries() {
    let dense_l0 = dense(meta(9, "a", "m", (9, 9)));
    let tombstones = dense_l0.tombstone_count;
    let below = |entries| FileMeta {
        entry_count: entries,
        ..meta(1, "a", "z", (1, 1))
    };
    let few = 4 * tombstones - dense_l0.entry_count;
    let plan = pick_of(&[(0, dense_l0.clone()), (6, below(few))]).unwrap();
    assert_eq!(plan.reason, Reason::Tombstones);
    assert_eq!(ids(&plan), [(0, vec![9]), (6, vec![1])]);
    assert!(pick_of(&[(0, dense_l0.clone()), (6, below(few + 1))]).is_none());
    // A snapshot older than the tombstones prevents the compaction.
    let version = build(&[(0, dense_l0), (6, below(few))]).unwrap();
    assert!(pick(&version, &options(), SeqNo(8)).is_none());
}

#[test]
fn read_debt_triggers_a_compaction_once_it_exceeds_the_cost() {
    let pick_for = |files: &[(usize, FileMeta)], debt| {
        let options = PickOptions {
            base_bytes: 1 << 40,
            sstable_bytes: 1 << 40,
            read_debt: debt,
            ..options()
        };
        pick(&build(files).unwrap(), &options, SeqNo::MAX)
    };
    let sized = |file_bytes, file| FileMeta { file_bytes, ..file };
    let mut files = vec![
        (0, sized(10 << 20, meta(9, "a", "m", (9, 9)))),
        (0, sized(10 << 20, meta(8, "c", "z", (8, 8)))),
        (6, sized(100 << 20, meta(1, "b", "y", (1, 1)))),
    ];
    // First the two L0 files are merged into one, which halves the read cost.
    let intra_l0_debt = 2 * (JOB_BYTES + (20 << 20));
    assert!(pick_for(&files, 0).is_none());
    assert!(pick_for(&files, intra_l0_debt - 2).is_none());
    let plan = pick_for(&files, intra_l0_debt).unwrap();
    assert_eq!((plan.reason, plan.kind), (Reason::Reads, PlanKind::Merge));
    assert_eq!((plan.output_level, ids(&plan)), (0, vec![(0, vec![9, 8])]));
    assert!(!plan.bottommost && plan.grandparents.is_empty());
    assert_eq!(plan.debt_after(intra_l0_debt), intra_l0_debt / 2);
    // No intra-L0 compaction if a file overlaps no other, or if L0 is large.
    let mut apart = files.clone();
    apart[0].1.largest = b"b"[..].into();
    assert!(pick_for(&apart, intra_l0_debt).is_none());
    let small_base = PickOptions {
        base_bytes: 38 << 20,
        sstable_bytes: 1 << 40,
        read_debt: intra_l0_debt,
        ..options()
    };
    let mut large_l0 = files.clone();
    large_l0[2].1.file_bytes = 30 << 20;
    assert_eq!(pick_for(&large_l0, intra_l0_debt).unwrap().output_level, 0);
    assert!(pick(&build(&large_l0).unwrap(), &small_base, SeqNo::MAX).is_none());
    let cost = JOB_BYTES + (120 << 20);
    assert_eq!(pick_for(&files, cost - 1).unwrap().output_level, 0);
    let plan = pick_for(&files, cost).unwrap();
    assert_eq!(ids(&plan), [(0, vec![9, 8]), (6, vec![1])]);
    // A single run cannot be improved.
    assert!(pick_for(&files[..1], u64::MAX).is_none());
    assert!(pick_for(&files[2..], u64::MAX).is_none());
    assert!(pick_for(&[], u64::MAX).is_none());
    // With an empty L0, the uppermost level is compacted piece by piece.
    files[0].0 = 5;
    files[0].1.largest = b"b"[..].into();
    files[1].0 = 5;
    assert!(pick_for(&files, cost - 1).is_none());
    let plan = pick_for(&files, cost).unwrap();
    assert_eq!((plan.level, plan.output_level), (5, 6));
}

#[test]
fn a_full_l0_waits_for_one_file_that_is_being_written() {
    let pick_for = |count: u64, reclaim| {
        let files = (1..=count).rev();
        let mut files: Vec<_> = files.map(|id| (0, meta(id, "a", "z", (id, id)))).collect();
        files.push((6, meta(100, "a", "z", (0, 0))));
        let options = PickOptions {
            read_debt: u64::MAX,
            flushing: true,
            reclaim,
            ..options()
        };
        pick(&build(&files).unwrap(), &options, SeqNo::MAX)
    };
    let trigger = options().l0_trigger as u64;
    // The picker waits however high the read debt is.
    assert!(pick_for(trigger, false).is_none());
    let reason = |plan: Option<Plan>| plan.unwrap().reason;
    assert_eq!(reason(pick_for(trigger + 1, false)), Reason::L0);
    assert_eq!(reason(pick_for(trigger, true)), Reason::L0);
}

#[test]
fn a_full_l0_is_compacted_at_once_when_read_debt_exceeds_the_cost() {
    let mut files: Vec<_> = (7..10)
        .map(|id| (0, meta(id, "a", "z", (id, id))))
        .collect();
    files.reverse();
    let bytes: u64 = files.iter().map(|(_, file)| file.file_bytes).sum();
    let cost = JOB_BYTES + bytes;
    let pick_for = |debt| {
        let options = PickOptions {
            read_debt: debt,
            ..options()
        };
        let plan = pick(&build(&files).unwrap(), &options, SeqNo::MAX).unwrap();
        assert_eq!(plan.reason, Reason::L0);
        plan.spares_reads
    };
    assert!(pick_for(cost));
    assert!(!pick_for(cost - 1));
}

#[test]
fn blob_garbage_triggers_a_rewrite_of_referring_tables() {
    let mut builder = VersionBuilder::<(), ()>::new(Arc::new(Version::empty()), None);
    let refers = |id, key: &str, file, bytes| {
        let mut table = FileMeta {
            file_bytes: 500,
            ..meta(id, key, key, (1, 1))
        };
        table.blob_refs.push(BlobRef {
            file: FileId(file),
            count: 1,
            bytes,
        });
        table
    };
    for (level, table) in [
        (0, refers(1, "a", 101, 10)),
        (5, refers(2, "b", 102, 60)),
        (6, refers(3, "c", 101, 30)),
    ] {
        builder.add_file(level, table).unwrap();
    }
    for id in [101, 102] {
        let blob = BlobMeta {
            id: FileId(id),
            file_bytes: 200,
            value_count: 9,
            value_bytes: 100,
        };
        builder.add_blob(blob).unwrap();
    }
    let version = builder.finish().unwrap().version;
    let plan = pick(&version, &options(), SeqNo::ZERO).unwrap();
    assert_eq!(
        (plan.reason, plan.kind),
        (Reason::BlobGarbage, PlanKind::Merge)
    );
    assert_eq!((ids(&plan), plan.output_level), (vec![(6, vec![3])], 6));
    version.files(6)[0]
        .being_compacted
        .store(true, Ordering::Release);
    assert!(pick(&version, &options(), SeqNo::ZERO).is_none());
    version.files(6)[0]
        .being_compacted
        .store(false, Ordering::Release);
    let plan = pick_range(&version, &options(), 6, None, None).unwrap();
    assert_eq!(ids(&plan), [(6, vec![3])]);
}

/// One table of the last level with 600 bytes in each of 20 blob files. The later files have more garbage.
fn with_garbage(l0_files: u64) -> Version {
    let mut builder = VersionBuilder::new(Arc::new(Version::empty()), None);
    let mut table = wide(1, 500);
    for id in 100..120 {
        table.blob_refs.push(BlobRef {
            file: FileId(id),
            count: 1,
            bytes: 600,
        });
        let blob = BlobMeta {
            id: FileId(id),
            file_bytes: 900 + id,
            value_count: 2,
            value_bytes: 900 + id,
        };
        builder.add_blob(blob).unwrap();
    }
    builder.add_file(LAST, table).unwrap();
    for id in 2..2 + l0_files {
        let file = FileMeta {
            file_bytes: 10,
            ..meta(id, "a", "z", (id, id))
        };
        builder.add_file(0, file).unwrap();
    }
    builder.finish().unwrap().version
}

#[test]
fn debt_collects_the_worst_files_but_not_ahead_of_a_deep_l0() {
    let picked = |l0_files, debt_bytes, set_aside: &[FileId]| {
        let version = with_garbage(l0_files);
        let victims = Victims::choose(&version, &options(), false, debt_bytes, set_aside);
        let plan = pick_with(
            &version,
            &options(),
            SeqNo::ZERO,
            false,
            false,
            set_aside,
            &victims,
        )?;
        let moves = victims.moves(&plan, &options());
        Some((plan.reason, Vec::from_iter(moves.keys().map(|id| id.0))))
    };
    let collection = Some((Reason::BlobGarbage, vec![117, 118, 119]));
    let l0 = Some((Reason::L0, vec![]));
    assert_eq!(picked(0, 0, &[]), None);
    assert_eq!(picked(0, 1, &[]), collection);
    assert_eq!(picked(3, 1, &[]), l0);
    assert_eq!(picked(5, u64::MAX, &[]), collection);
    assert_eq!(picked(6, u64::MAX, &[]), l0);
    assert_eq!(picked(0, 1, &[FileId(118)]).unwrap().1, [116, 117, 119]);
    assert_eq!(picked(0, 1, &[FileId(1)]), None);
}

#[test]
fn a_range_compaction_reaches_the_last_level() {
    let l0 = |id: u64, from: &str, to: &str| (0, meta(id, from, to, (id, id)));
    let files = [
        l0(9, "a", "c"),
        l0(8, "x", "y"),
        l0(7, "c", "m"),
        (6, meta(1, "k", "p", (1, 1))),
    ];
    let version = build(&files).unwrap();
    let step = |level, start: &str, end: &str| {
        pick_range(
            &version,
            &options(),
            level,
            Some(start.as_bytes()),
            Some(end.as_bytes()),
        )
    };
    let plan = step(0, "a", "b").unwrap();
    assert_eq!(
        (ids(&plan), plan.output_level),
        (vec![(0, vec![9, 7]), (6, vec![1])], 6)
    );
    assert_eq!(
        ids(&step(0, "d", "e").unwrap()),
        [(0, vec![7]), (6, vec![1])]
    );
    let plan = step(0, "x", "z").unwrap();
    assert_eq!(
        (plan.kind, plan.bottommost, plan.output_level),
        (PlanKind::Merge, true, 6)
    );
    assert!(step(0, "q", "r").is_none() && step(6, "a", "z").is_none());
    assert!(step(3, "a", "z").is_none() && step(7, "a", "z").is_none());

    let files = [
        (4, meta(9, "a", "c", (9, 9))),
        (4, meta(8, "x", "y", (9, 9))),
        (6, dense(meta(1, "a", "b", (1, 1)))),
        (6, meta(2, "c", "d", (1, 1))),
        (6, dense(meta(3, "e", "f", (1, 1)))),
        (6, meta(4, "g", "h", (1, 1))),
    ];
    let version = build(&files).unwrap();
    let all = |level| pick_range(&version, &options(), level, None, None);
    let plan = all(4).unwrap();
    assert_eq!((ids(&plan), plan.output_level), (vec![(4, vec![9, 8])], 5));
    assert_eq!(plan.kind, PlanKind::Move);
    let plan = pick_range(&version, &options(), 4, Some(b"d"), None).unwrap();
    assert_eq!((ids(&plan), plan.output_level), (vec![(4, vec![8])], 6));
    assert_eq!(ids(&all(6).unwrap()), [(6, vec![1, 2, 3])]);
}

#[test]
fn tiny_neighbours_are_merged_and_nothing_is_written_between_them_meanwhile() {
    let tiny = |id: u64| {
        let key = format!("k{id}");
        let file = FileMeta {
            file_bytes: 100,
            ..meta(id, &key, &key, (1, 1))
        };
        (6, file)
    };
    let mut files: Vec<_> = (1..=7).map(tiny).collect();
    assert!(pick_of(&files).is_none());
    files.push(tiny(8));
    let plan = pick_of(&files).unwrap();
    assert_eq!(ids(&plan), [(6, Vec::from_iter(1..=8))]);
    assert_eq!((plan.output_level, plan.kind), (6, PlanKind::Merge));

    for (key, may_start) in [("k3a", false), ("k9", true)] {
        let flushed = FileMeta {
            file_bytes: 3_000,
            ..meta(9, key, key, (2, 2))
        };
        let version = build(&[&files[..], &[(0, flushed)]].concat()).unwrap();
        for file in version.files(6) {
            file.being_compacted.store(true, Ordering::Release);
        }
        assert_eq!(pick(&version, &options(), SeqNo(1000)).is_some(), may_start);
    }
}

/// An entry: key, sequence number, whether it is a tombstone.
type Entry = (u16, u64, bool);

/// Large enough that input bytes dominate the cost of a compaction.
const ENTRY_BYTES: u64 = 20 * SCALE;
const SCALE: u64 = 1 << 16;

fn key(number: u16) -> Box<[u8]> {
    format!("{number:05}").into_bytes().into()
}

/// A model database: real versions, with files represented as lists of entries.
struct TreeModel {
    /// Files that cannot be read, ascending.
    set_aside: Vec<FileId>,
    version: Arc<Version>,
    contents: BTreeMap<FileId, Vec<Entry>>,
    running: Vec<Plan>,
    next_file: u64,
    last_seqno: u64,
    snapshots: Vec<u64>,
    /// The entries of each key, oldest first.
    history: BTreeMap<u16, Vec<(u64, bool)>>,
}

impl TreeModel {
    fn new() -> Self {
        Self {
            set_aside: Vec::new(),
            version: Arc::new(Version::empty()),
            contents: BTreeMap::new(),
            running: Vec::new(),
            next_file: 1,
            last_seqno: 0,
            snapshots: Vec::new(),
            history: BTreeMap::new(),
        }
    }

    fn options() -> PickOptions {
        PickOptions {
            l0_trigger: 3,
            level_ratio: 3,
            base_bytes: 1000 * SCALE,
            sstable_bytes: 400 * SCALE,
            blob_garbage_ratio: 0.5,
            reclaim: false,
            room: room::Room::AMPLE,
            read_debt: 0,
            flushing: false,
            now_ms: 0,
        }
    }

    fn oldest(&self) -> SeqNo {
        SeqNo(
            self.snapshots
                .iter()
                .copied()
                .min()
                .unwrap_or(self.last_seqno),
        )
    }

    /// A file whose range is wider than its keys by `slack`, as with range tombstones.
    fn file(&mut self, entries: Vec<Entry>, slack: u16) -> FileMeta {
        let id = FileId(self.next_file);
        self.next_file += 1;
        let seqnos = || entries.iter().map(|e| SeqNo(e.1));
        let meta = FileMeta {
            id,
            file_bytes: ENTRY_BYTES * entries.len() as u64,
            raw_bytes: 0,
            entry_count: entries.len() as u64,
            // Counted as range tombstones too, so that small files reach `MIN_TOMBSTONES`.
            tombstone_count: entries.iter().filter(|e| e.2).count() as u64,
            range_tombstone_count: entries.iter().filter(|e| e.2).count() as u64,
            smallest: key(entries[0].0),
            largest: key(entries.last().unwrap().0 + slack),
            largest_exclusive: slack > 0,
            min_seqno: seqnos().min().unwrap(),
            max_seqno: seqnos().max().unwrap(),
            blob_refs: Vec::new(),
            expiry: Some(ExpiryHistogram::default()),
        };
        self.contents.insert(id, entries);
        meta
    }

    fn flush(&mut self, start: u16, stride: u16, count: u16, deletes: u16, slack: u16) {
        let entries: Vec<Entry> = (0..count)
            .map(|i| {
                self.last_seqno += 1;
                (start + i * stride, self.last_seqno, i * 7 % 10 < deletes)
            })
            .collect();
        for &(key, seqno, deleted) in &entries {
            self.history.entry(key).or_default().push((seqno, deleted));
        }
        let meta = self.file(entries, slack);
        self.apply(|builder| builder.add_file(0, meta));
    }

    fn apply(&mut self, edit: impl FnOnce(&mut VersionBuilder) -> Result<(), String>) {
        let mut builder = VersionBuilder::new(self.version.clone(), None);
        edit(&mut builder).unwrap();
        self.version = Arc::new(builder.finish().unwrap().version);
    }

    fn begin(&mut self, plan: Plan) {
        let mut seen = BTreeSet::new();
        for (level, file) in plan.files_with_levels() {
            assert!(
                !file.being_compacted.swap(true, Ordering::AcqRel),
                "{file:?} twice"
            );
            assert!(seen.insert(file.meta.id));
            assert!(
                self.version
                    .files(level)
                    .iter()
                    .any(|f| Arc::ptr_eq(f, file))
            );
        }
        assert!(!seen.is_empty());
        self.running.push(plan);
    }

    fn end(&mut self, at: usize) {
        let plan = self.running.swap_remove(at);
        let mut outputs = Vec::new();
        if plan.kind == PlanKind::Drop {
            assert!(plan.files().all(|file| file.is_gone_at(0)));
        } else if plan.kind == PlanKind::Move {
            assert!(plan.level < plan.output_level);
            outputs.extend(plan.files().map(|file| file.meta.clone()));
        } else {
            for entries in self.merge(&plan) {
                outputs.push(self.file(entries, 0));
            }
        }
        self.apply(|builder| {
            for (level, file) in plan.files_with_levels() {
                builder.remove_file(level, file.meta.id)?;
            }
            outputs
                .into_iter()
                .try_for_each(|meta| builder.add_file(plan.output_level, meta))
        });
        plan.files()
            .for_each(|file| file.being_compacted.store(false, Ordering::Release));
        self.check();
    }

    /// The output of a merge, split into files of varying sizes.
    fn merge(&self, plan: &Plan) -> Vec<Vec<Entry>> {
        let mut entries: Vec<Entry> = plan
            .files()
            .flat_map(|file| self.contents[&file.meta.id].clone())
            .collect();
        entries.sort_by_key(|&(key, seqno, _)| (key, std::cmp::Reverse(seqno)));
        let oldest = self.oldest().0;
        let mut kept: Vec<Entry> = Vec::new();
        let mut hidden = None;
        for (key, seqno, deleted) in entries {
            if hidden == Some(key) {
                continue;
            }
            if seqno <= oldest {
                hidden = Some(key);
                if deleted && plan.bottommost {
                    continue;
                }
            }
            kept.push((key, seqno, deleted));
        }
        let mut files: Vec<Vec<Entry>> = Vec::new();
        for entry in kept {
            let size = 5 + (self.next_file as usize + files.len()) % 15;
            match files.last_mut() {
                // L0 gets one output file, because its files are ordered by age.
                Some(file)
                    if plan.output_level == 0
                        || file.len() < size
                        || file.last().unwrap().0 == entry.0 =>
                {
                    file.push(entry);
                }
                _ => files.push(vec![entry]),
            }
        }
        files
    }

    /// Checks that newer entries lie above older ones and that no value is lost or resurrected.
    fn check(&self) {
        self.version.check().unwrap();
        let mut by_key: BTreeMap<u16, Vec<(u64, bool)>> = BTreeMap::new();
        for level in 0..LEVELS {
            let mut level_entries: BTreeMap<u16, Vec<(u64, bool)>> = BTreeMap::new();
            for file in self.version.files(level) {
                let mut entries = self.contents[&file.meta.id].clone();
                entries.sort_by_key(|&(key, seqno, _)| (key, std::cmp::Reverse(seqno)));
                for (key, seqno, deleted) in entries {
                    level_entries.entry(key).or_default().push((seqno, deleted));
                }
            }
            for (key, entries) in level_entries {
                by_key.entry(key).or_default().extend(entries);
            }
        }
        let mut readers = self.snapshots.clone();
        readers.push(self.last_seqno);
        for (key, history) in &self.history {
            let tree = by_key.remove(key).unwrap_or_default();
            assert!(tree.windows(2).all(|w| w[0].0 > w[1].0), "{key}: {tree:?}");
            for &at in &readers {
                let want = history.iter().rev().find(|e| e.0 <= at).filter(|e| !e.1);
                let found = tree.iter().find(|e| e.0 <= at).filter(|e| !e.1);
                assert_eq!(found, want, "key {key} at {at}: {:?}", self.version);
            }
        }
    }

    fn pick(&self) -> Option<Plan> {
        // The picker must be correct and terminate for any read debt.
        let mut options = Self::options();
        options.read_debt = [0, 1000 * SCALE, 4000 * SCALE, u64::MAX][self.last_seqno as usize % 4];
        let plan = pick_with(
            &self.version,
            &options,
            self.oldest(),
            false,
            true,
            &self.set_aside,
            &Victims::default(),
        )?;
        let is_damaged = |file: &Arc<LevelFile>| self.set_aside.contains(&file.meta.id);
        assert!(plan.kind != PlanKind::Merge || !plan.files().any(is_damaged));
        Some(plan)
    }

    /// Sets aside one of the files that no plan is using.
    fn damage(&mut self, at: usize) {
        let files = self.version.all_files().map(|(_, file)| file);
        let idle: Vec<_> = files.filter(|file| !file.is_being_compacted()).collect();
        if let Some(file) = idle.get(at % idle.len().max(1)) {
            self.set_aside.push(file.meta.id);
            self.set_aside.sort_unstable();
        }
    }

    /// Compacts until nothing is due. No plan may be running.
    fn run_due_plans(&mut self) {
        let mut steps = 0;
        while let Some(plan) = self.pick() {
            steps += 1;
            assert!(steps < 2000, "{plan:?} {:?}", self.version);
            self.begin(plan);
            self.end(0);
        }
    }

    /// Compacts with and then without the damaged files, and checks that the tree has regained its shape.
    fn settle(&mut self) {
        self.run_due_plans();
        self.set_aside.clear();
        self.run_due_plans();
        let (version, options) = (&self.version, Self::options());
        let picker = Picker::new(version, &options, self.oldest());
        let runs = picker.runs(version.files(0).iter().map(|file| &file.meta));
        assert!(runs < options.l0_trigger as f64);
        for (level, target) in version.levels()[..LAST].iter().zip(picker.targets) {
            assert!(level.bytes() <= target);
        }
        let is_droppable = |f: &FileMeta| picker.has_droppable_tombstones(f);
        assert!(
            !version
                .all_files()
                .any(|(level, f)| level > 0 && is_droppable(&f.meta))
        );
        assert_eq!(debt_bytes(version, &options), 0);
    }

    /// Models a manual range compaction.
    fn compact_range(&mut self, start: u16, end: u16) {
        let (start, end) = (key(start), key(end));
        let range = KeyRange::of_user(Some(&start), Some(&end));
        for level in 0..LEVELS {
            let options = Self::options();
            let plan = pick_range(&self.version, &options, level, Some(&start), Some(&end));
            if let Some(plan) = plan {
                self.begin(plan);
                self.end(0);
            }
            if level < LAST {
                assert!(self.version.overlapping(level, &range).is_empty());
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Flush {
        start: u16,
        stride: u16,
        count: u16,
        deletes: u16,
        slack: u16,
    },
    Begin,
    End(usize),
    Snapshot,
    Release(usize),
    CompactRange(u16, u16),
    Damage(usize),
    Settle,
}

fn step() -> impl Strategy<Value = Step> {
    let flush = (
        0u16..700,
        1u16..20,
        1u16..25,
        0u16..=10,
        prop_oneof![Just(0u16), 0u16..200],
    )
        .prop_map(|(start, stride, count, deletes, slack)| Step::Flush {
            start,
            stride,
            count,
            deletes: if deletes < 5 { 0 } else { deletes },
            slack,
        });
    prop_oneof![
        12 => flush,
        14 => Just(Step::Begin),
        10 => any::<usize>().prop_map(Step::End),
        1 => Just(Step::Snapshot),
        1 => any::<usize>().prop_map(Step::Release),
        1 => (0u16..900, 1u16..900).prop_map(|(a, b)| Step::CompactRange(a, a + b)),
        1 => any::<usize>().prop_map(Step::Damage),
        1 => Just(Step::Settle),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Flushes and up to three compactions at a time, in any order.
    #[test]
    #[ignore = "slow: cargo xtask test"]
    fn any_schedule_preserves_version_order_and_terminates(
        steps in proptest::collection::vec(step(), 1..250),
    ) {
        let mut model = TreeModel::new();
        for step in steps {
            match step {
                Step::Flush { start, stride, count, deletes, slack } => {
                    model.flush(start, stride, count, deletes, slack);
                    model.check();
                }
                Step::Begin => {
                    if model.running.len() < 3 && let Some(plan) = model.pick() {
                        model.begin(plan);
                    }
                }
                Step::End(at) => {
                    if !model.running.is_empty() {
                        model.end(at % model.running.len());
                    }
                }
                Step::Snapshot => model.snapshots.push(model.last_seqno),
                Step::Release(at) => {
                    if !model.snapshots.is_empty() {
                        let at = at % model.snapshots.len();
                        model.snapshots.swap_remove(at);
                    }
                }
                Step::CompactRange(start, end) => {
                    while !model.running.is_empty() {
                        model.end(0);
                    }
                    model.compact_range(start, end);
                }
                Step::Damage(at) => model.damage(at),
                Step::Settle => {
                    while !model.running.is_empty() {
                        model.end(0);
                    }
                    model.settle();
                }
            }
        }
        while !model.running.is_empty() {
            model.end(0);
        }
        model.settle();
        model.snapshots.clear();
        model.settle();
    }
}
