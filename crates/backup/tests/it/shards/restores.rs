//! Backups of a sharded store: spans of unused versions, and restores to a consistent cut.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use firn_backup::catalog;
use firn_backup::choice::Request;
use firn_backup::failover::BackupRole;
use firn_backup::prune::{Retention, Scope, prune};
use firn_backup::shard_choice::{Choice, choose_restore};
use firn_backup::verify::verify;
use firn_backup::{Error, names};
use firn_engine::SeqNo;
use firn_io::fs::Fs as _;
use firn_io::fs::mem::{CrashMode, MemFs};

use crate::harness::{STANDALONE, at, env, latest, limiter, version};
use crate::shards::harness::{FakeCatalog, STORE, World, put};

fn allowing_older(request: Request<'_>) -> Request<'_> {
    Request {
        allow_older: true,
        ..request
    }
}

/// Two shards with two accounts each.
fn two_shards(skews_ms: [u64; 2]) -> World {
    let mut world = World::sharded(&skews_ms);
    world.move_key("c", 1);
    world.move_key("d", 1);
    world.settle();
    world
}

#[test]
fn spans_survive_restarts_and_failover_and_restore_the_same_versions() {
    let mut world = two_shards([0, 0]);
    // The chain ends with a span when the shipper restarts, and a follower uploads another.
    let skip = |world: &World| {
        let node = world.node(1);
        node.apply(SeqNo(version(&node.db).0 + (1 << 40)), &[], &[]);
    };
    skip(&world);
    world.settle();
    skip(&world);
    world.node(1).write(&[put("d", 100)]);
    world.start_backups(1);
    *world.node(1).role.lock() = BackupRole::Follower {
        term: 2,
        has_leader: false,
    };
    world.settle();
    assert_eq!(world.restore(latest()).entries, world.accounts());
    *world.node(1).role.lock() = STANDALONE;
    world.move_key("c", 0);
    world.transfer("a", "d");
    world.settle();
    assert!(world.accounts()["c"].1 > SeqNo(2 << 40));
    assert_eq!(world.restore(latest()).entries, world.accounts());
    let repository = world.repository();
    let chains = catalog::survey(&repository).unwrap();
    let tags = chains.iter().map(|chain| chain.shard.unwrap());
    let tags: BTreeSet<_> = tags.map(|tag| (tag.store, tag.shard)).collect();
    assert_eq!((chains.len(), tags), (2, [(STORE, 0), (STORE, 1)].into()));
    let report = verify(&repository, &limiter(&world.node(0).clock), &|_| {}).unwrap();
    assert_eq!(report.problems, [""; 0]);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn every_time_restores_whole_transfers_although_the_clocks_differ() {
    for skews_ms in [[0, 0], [0, 2_500], [3_500, 0]] {
        let mut world = two_shards(skews_ms);
        let from_ms = world.now_ms() - 4_000;
        world.transfer("a", "c");
        world.move_key("c", 0);
        world.transfer("d", "c");
        let until_ms = world.now_ms() + 4_000;
        world.settle();
        world.settle();
        let times = (from_ms..until_ms).step_by(1_000);
        let states = times.map(|at_ms| world.restore(at(at_ms)).entries["c"].0);
        assert_eq!(BTreeSet::from_iter(states), [100, 107, 114].into());
    }
}

#[test]
fn times_before_and_around_enable_can_be_restored() {
    let mut world = World::new(&[0, 0]);
    world.start_backups(0);
    world.start_backups(1);
    world.settle();
    let before_ms = world.now_ms();
    world.run_for(1);
    world.enable();
    let choice = choose_restore(&world.repository(), &at(before_ms)).unwrap();
    assert!(matches!(choice, Choice::Whole(_)), "{choice:?}");
    assert_eq!(world.restore(at(before_ms + 1_000)).shards.shards.len(), 2);
}

#[test]
fn a_shard_whose_uploads_stopped_holds_back_what_depends_on_it() {
    let mut world = two_shards([0, 0]);
    world.transfer("a", "c");
    world.settle();
    let (stopped_ms, expected) = (world.now_ms(), world.accounts());
    world.stop_backups(1);
    // Shard 0 makes new bases that contain the later transfers, and its retention period passes.
    for _ in 0..4 {
        world.transfer("b", "d");
        world.run_for(700);
        world.shards[0].shipper.as_ref().unwrap().prune().unwrap();
    }
    world.assert_refused(latest(), "backed-up writes of shard 0");
    assert_eq!(world.restore(allowing_older(latest())).entries, expected);
    let request = at(stopped_ms + 1_000_000);
    world.assert_refused(request, "shard 1: the backups end at");
    assert_eq!(world.restore(allowing_older(request)).entries, expected);
}

#[test]
fn restore_and_verify_agree_on_the_time_of_the_last_shard() {
    // A crash of all shards leaves writes behind too, but only those of the last seconds.
    for (later_seconds, is_refused) in [(1, false), (100, true)] {
        let mut world = two_shards([0, 0]);
        let expected = world.accounts();
        world.stop_backups(1);
        world.transfer("a", "c");
        world.run_for(later_seconds);
        (world.node(0)).write(&[put("b", 100)]);
        world.settle();

        let repository = world.repository();
        let report = verify(&repository, &limiter(&world.node(0).clock), &|_| {}).unwrap();
        let [store] = &report.stores[..] else {
            panic!("{report:?}");
        };
        assert_eq!(store.until_ms(), store.ends[&1]);
        assert_eq!(report.left_out.is_some(), is_refused, "{report:?}");
        assert_eq!(world.plan(latest()).is_err(), is_refused);
        let plan = world.plan(allowing_older(latest())).unwrap();
        let warnings = plan.warnings.concat();
        assert!(warnings.contains(&store.describe()), "{warnings}");
        assert!(
            warnings.contains("3 backed-up writes of shard 0"),
            "{warnings}"
        );
        let plan = world.plan(at(store.until_ms())).unwrap();
        assert_eq!(plan.warnings, [""; 0]);
        assert_eq!(world.restore(at(store.until_ms())).entries, expected);
    }
}

#[test]
fn shards_that_are_restored_on_separate_machines_belong_to_one_store() {
    let mut world = two_shards([0, 0]);
    let start_ms = world.now_ms();
    world.transfer("a", "c");
    world.settle();
    // The transfer is committed at shard 0, and still an intent at shard 1.
    let request = at(start_ms + 1_000);
    let [first, second, third] = [0, 1, 2].map(|shard| world.restore_one(request, shard));
    assert_eq!(first.shards.store, second.shards.store);
    assert!(first.entries.keys().eq(["a", "b"]));
    assert!(second.entries.keys().eq(["c", "d"]));
    assert_eq!((first.entries["a"].0, second.entries["c"].0), (93, 107));
    assert!(third.shards.shards.is_empty());
    let later = world.restore_one(latest(), 1);
    assert_ne!(later.shards.store, first.shards.store);
}

#[test]
fn an_idle_shard_holds_nothing_back() {
    let world = two_shards([0, 0]);
    world.run_for(700);
    for amount in 1..6 {
        (world.node(0)).write(&[put("a", 100 + amount), put("b", 100 - amount)]);
        world.settle();
    }
    let plan = world.plan(at(world.now_ms())).unwrap();
    assert_eq!(plan.warnings, [""; 0]);
    assert!(plan.shards[&1].time_ms + 5_000 >= world.now_ms());
    assert_eq!(world.restore(latest()).entries, world.accounts());
}

#[test]
fn a_shard_without_backups_is_an_error_unless_it_owns_nothing() {
    let mut world = World::sharded(&[0, 0]);
    world.stop_backups(1);
    let repository = world.repository();
    let chains = catalog::survey(&repository).unwrap();
    let lost = chains.iter().find(|chain| chain.shard.unwrap().shard == 1);
    let folder = Path::new("/backups").join(&lost.unwrap().name);
    world.destination.remove_dir_all(&folder).unwrap();
    let before_ms = world.now_ms();
    world.move_key("c", 1);
    world.settle();
    assert_eq!(world.restore(at(before_ms)).shards.left_out, [1].into());
    for request in [latest(), allowing_older(latest())] {
        world.assert_refused(request, "no backup of shard 1 from that time");
        world.assert_refused(request, "namespace \"default\" from \"c\" on");
    }
}

#[test]
fn a_verification_names_each_shard_without_backups() {
    let problems = |world: &World| {
        let report = verify(&world.repository(), &limiter(&world.node(0).clock), &|_| {});
        report.unwrap().problems
    };
    for lacking in 0..3 {
        let mut world = World::new(&[0, 0, 0]);
        for shard in (0..3).filter(|shard| *shard != lacking) {
            world.start_backups(shard);
        }
        world.run_for(5);
        world.enable();
        let found = problems(&world);
        let expected = format!("shard {lacking} of the sharded store {STORE:016x} has no complete");
        assert!(
            matches!(&found[..], [only] if only.starts_with(&expected)),
            "{found:?}"
        );
        if lacking == 2 {
            world.node(0).removed.lock().push(2);
        } else {
            world.start_backups(lacking);
        }
        world.settle();
        assert_eq!(problems(&world), [""; 0]);
    }
}

#[test]
fn pruning_the_last_backup_of_a_chain_removes_its_records_of_shards() {
    let mut world = World::sharded(&[0, 0]);
    world.stop_backups(0);
    world.stop_backups(1);
    world.run_for(10_000);
    let repository = world.repository();
    let has_records = || {
        let mut is_found = false;
        let listed = repository
            .storage()
            .list(names::CHAINS, None, &mut |object| {
                is_found |= object.name.ends_with("/joined/00001");
                Ok(true)
            });
        listed.unwrap();
        is_found
    };
    assert!(has_records());
    let env = env(&MemFs::new(), &world.node(0).clock, 1);
    let keep = Retention {
        age: Some(Duration::from_secs(1)),
        count: 0,
    };
    for chain in catalog::survey(&repository).unwrap() {
        prune(&repository, &env, &keep, Scope::Store(chain.store()), false).unwrap();
    }
    assert!(!has_records());
}

#[test]
fn a_removed_shard_is_restored_only_for_times_before_its_removal() {
    let mut world = two_shards([0, 0]);
    let before_ms = world.now_ms();
    world.move_key("c", 0);
    world.move_key("d", 0);
    // Its last steps are never uploaded, and later steps name them as causes.
    world.stop_backups(1);
    world.move_key("c", 1);
    world.move_key("c", 0);
    let mut catalog = world.catalog();
    world.node(0).removed.lock().push(1);
    world.run_for(100);
    (world.node(0)).write(&[put("a", 50), put("c", 150)]);
    world.settle();
    for request in [latest(), at(world.now_ms())] {
        let restored = world.restore(request);
        assert_eq!(restored.entries, world.accounts());
        assert!(restored.shards.shards.keys().eq(&[0]));
    }
    let earlier = world.restore_onto(&MemFs::new(), at(before_ms), &mut catalog);
    assert!(earlier.unwrap().shards.shards.keys().eq(&[0, 1]));
}

#[test]
fn the_steps_inside_a_first_base_need_the_other_shards() {
    let mut world = World::new(&[0, 0]);
    world.start_backups(1);
    world.run_for(1);
    world.enable();
    world.move_key("c", 1);
    world.settle();
    world.stop_backups(1);
    world.transfer("a", "c");
    world.start_backups(0);
    world.settle();
    world.assert_refused(latest(), "the chain of shard 0 starts at");
    world.assert_refused(allowing_older(latest()), "the backups of shard 1 lack");
    world.start_backups(1);
    world.settle();
    assert_eq!(world.restore(latest()).entries, world.accounts());
}

#[test]
fn a_cut_falls_back_to_the_chain_before_a_gap() {
    let mut world = two_shards([0, 0]);
    let expected = world.accounts();
    world.stop_backups(1);
    world.transfer("a", "c");
    world.settle();
    // A damaged last segment makes the restarted shipper begin a new chain.
    let (repository, shipper) = (world.repository(), world.shards[0].shipper.as_ref());
    let chain = shipper.unwrap().chain().unwrap();
    let last = catalog::log(&repository, &chain, SeqNo::ZERO)
        .unwrap()
        .pop();
    let storage = repository.storage();
    storage.put(&last.unwrap().name, vec![0; 99]).unwrap();
    world.start_backups(0);
    world.settle();
    assert_eq!(catalog::chains(&repository).unwrap().len(), 3);
    world.assert_refused(latest(), "the chain of shard 0 starts at");
    assert_eq!(world.restore(allowing_older(latest())).entries, expected);
}

#[test]
fn a_missing_segment_is_refused_or_ends_the_cut() {
    let mut world = two_shards([0, 0]);
    let (expected, next) = (world.accounts(), version(&world.node(1).db).0 + 1);
    world.transfer("a", "c");
    world.settle();
    world.transfer("a", "c");
    world.settle();
    let chain = world.shards[1].shipper.as_ref().unwrap().chain().unwrap();
    let name = names::log(&chain, SeqNo(next));
    world.repository().storage().remove(&[name]).unwrap();
    world.assert_refused(latest(), "shard 1: the log has a gap");
    assert_eq!(world.restore(allowing_older(latest())).entries, expected);
}

#[test]
fn pruning_keeps_a_cut_at_the_start_of_the_retention_period() {
    let mut world = two_shards([0, 3_500]);
    let mut pruned = 0;
    for _ in 0..12 {
        world.transfer("a", "c");
        world.run_for(300);
        for shard in &world.shards {
            pruned += shard
                .shipper
                .as_ref()
                .unwrap()
                .prune()
                .unwrap()
                .unwrap()
                .bases;
        }
        if pruned > 0 {
            world.restore(at(world.now_ms() - 1_000_000));
        }
    }
    assert!(pruned >= 4, "{pruned}");
}

#[test]
fn an_intent_may_be_the_first_use_of_a_namespace() {
    let mut world = two_shards([0, 0]);
    world.node(0).apply(SeqNo::ZERO, &["new"], &[]);
    let start_ms = world.now_ms();
    let first = ("new", "e".to_owned(), Some(b"30".to_vec()));
    world.commit((1, put("c", 70)), (0, first));
    world.settle();
    assert_eq!(world.restore(at(start_ms + 1_000)).entries["e"].0, 30);
}

#[test]
fn a_restore_resumes_shard_by_shard() {
    let mut world = two_shards([0, 0]);
    let start_ms = world.now_ms();
    world.transfer("a", "c");
    world.settle();
    // The transfer is committed at shard 0, which is finished first, and still an intent at shard 1.
    for (retry_ms, redone) in [(1_000, 1), (1_500, 2)] {
        let (disk, limit) = (MemFs::new(), 1);
        disk.create_dir_durable(Path::new("/restored")).unwrap();
        let mut failing = FakeCatalog {
            limit,
            ..world.catalog()
        };
        let failed = world.restore_onto(&disk, at(start_ms + 1_000), &mut failing);
        assert!(matches!(failed, Err(Error::Cancelled)), "{failed:?}");
        let (disk, mut catalog) = (disk.crash(1, CrashMode::DropUnsynced), world.catalog());
        assert!(!disk.exists(Path::new("/restored/shard-0")).unwrap());
        let restored = world.restore_onto(&disk, at(start_ms + retry_ms), &mut catalog);
        let entries = restored.unwrap().entries;
        assert_eq!((entries["a"].0, entries["c"].0), (93, 107));
        assert_eq!(catalog.finished, redone);
        let again = world.restore_onto(&disk, latest(), &mut catalog);
        assert!(again.unwrap_err().to_string().contains("not empty"));
    }
}

#[test]
fn any_shard_names_its_store_among_several() {
    let world = two_shards([0, 0]);
    let mut other = World::new(&[0]);
    other.destination = world.destination.clone();
    other.next_id = 1_000;
    other.start_backups(0);
    other.settle();
    world.assert_refused(latest(), "several stores");
    for chain in catalog::survey(&world.repository()).unwrap() {
        let id = chain.store().to_string();
        let request = Request {
            store: Some(&id),
            ..latest()
        };
        let choice = choose_restore(&world.repository(), &request).unwrap();
        assert_eq!(matches!(choice, Choice::Sharded(_)), chain.shard.is_some());
    }
}
