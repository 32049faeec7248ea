//! Several stores in one destination: which one a restore takes, and whose backups a server prunes.

use std::time::Duration;

use firn_backup::catalog;
use firn_backup::choice::Request;
use firn_backup::prune::{Retention, Scope, prune};
use firn_backup::records::{Home, StoreId};
use firn_backup::shipper::{Notice, Settings};
use firn_backup::storage::Storage as _;
use firn_io::fs::Fs as _;
use firn_io::fs::mem::{CrashMode, MemFs};

use crate::destination::maintenance::{names, put, send};
use crate::harness::{Harness, at, latest, settings};

const HOUR: Duration = Duration::from_secs(3_600);

/// A store with two bases an hour apart, and a write after them. Also returns a time between the bases.
fn original() -> (Harness, u64) {
    let harness = Harness::new(1, None);
    (0..20).for_each(|at| put(&harness, &format!("a{at}")));
    send(&harness);
    let between_ms = harness.now_ms() + 1_000;
    harness.run_for(HOUR);
    put(&harness, "b");
    send(&harness);
    put(&harness, "c");
    harness.shipper.send_log(true).unwrap();
    harness.clock.advance(HOUR);
    (harness, between_ms)
}

fn short_retention(home: &str) -> Settings {
    let keep = Retention {
        age: Some(Duration::from_secs(1)),
        count: 1,
    };
    Settings {
        keep,
        home: Home {
            name: home.into(),
            former: None,
            first_id: None,
        },
        ..settings()
    }
}

pub(crate) fn id_of(harness: &Harness) -> StoreId {
    let (chain, survey) = (
        harness.shipper.chain(),
        catalog::survey(&harness.repository(None)).unwrap(),
    );
    survey
        .iter()
        .find(|summary| Some(&summary.name) == chain.as_ref())
        .unwrap()
        .store()
}

/// Starts a store on `disk`, and lets it write, back up and prune.
fn run_beside(harness: &Harness, disk: MemFs, seed: u64, home: &str) -> Harness {
    let other = harness.beside(disk, seed, short_retention(home));
    for at in 0..10 {
        put(&other, &format!("other{seed}-{at}"));
        send(&other);
    }
    assert!(other.shipper.prune().unwrap().unwrap().bases > 0);
    other.clock.advance(HOUR);
    other
}

#[test]
fn no_other_store_is_restored_unasked_or_prunes_the_original() {
    type Start = fn(&Harness, u64) -> (MemFs, &'static str);
    let starts: [(&str, Start); 2] = [
        ("an empty disk", |_, _| (MemFs::new(), "here")),
        ("a restore of an earlier time", |harness, ms| {
            (
                harness
                    .restored_disk(&harness.repository(None), at(ms))
                    .unwrap(),
                "here",
            )
        }),
    ];
    for (what, start) in starts {
        let (harness, between_ms) = original();
        let (earlier, _) = harness
            .restored_at(&harness.repository(None), between_ms)
            .unwrap();
        let (disk, home) = start(&harness, between_ms);
        let other = run_beside(&harness, disk, 20, home);
        for one in [&harness, &other] {
            let id = id_of(one).to_string();
            harness.assert_refused(latest(), &format!("--store {id}"));
            harness.assert_restores(
                Request {
                    store: Some(&id[..6]),
                    ..latest()
                },
                &one.state(),
            );
        }
        assert_ne!(id_of(&harness), id_of(&other), "{what}");
        // Only the original existed at this time.
        harness.assert_restores(at(between_ms), &earlier);
    }
}

#[test]
fn a_copy_of_the_directory_gets_its_own_identity() {
    // The copy is elsewhere and up to date, or in the same place and stale.
    for (home, is_stale) in [("elsewhere", false), ("here", true)] {
        let (harness, between_ms) = original();
        let copy = harness.disk.crash(1, CrashMode::KeepAll);
        let harness = harness.beside(harness.disk.crash(1, CrashMode::KeepAll), 10, settings());
        if is_stale {
            put(&harness, "newer");
        }
        harness.shipper.send_log(true).unwrap();
        let other = run_beside(&harness, copy, 20, home);
        assert_eq!(
            other.shipper.take_notices(),
            [Notice::NewIdentity(id_of(&harness), id_of(&other))]
        );
        assert!(
            harness
                .restored_at(&harness.repository(None), between_ms)
                .is_ok()
        );
        if !is_stale {
            // So far this looks like a store that was moved.
            harness.assert_restores(latest(), &other.state());
            harness.shipper.send_log(true).unwrap();
        }
        harness.assert_refused(latest(), "several stores");
    }
}

#[test]
fn a_restored_store_continues_the_lost_one_and_supersedes_an_empty_one() {
    let (harness, between_ms) = original();
    let empty = run_beside(&harness, MemFs::new(), 20, "here");
    let id = id_of(&harness).to_string();
    let request = Request {
        store: Some(&id),
        ..latest()
    };
    let restored = run_beside(
        &harness,
        harness
            .restored_disk(&harness.repository(None), request)
            .unwrap(),
        30,
        "here",
    );
    let repository = harness.repository(None);
    let (found, point) = harness.restored(&repository, latest()).unwrap();
    assert!(found == restored.state());
    assert!(
        point.warnings[0].contains(&id_of(&empty).to_string()),
        "{point:?}"
    );
    assert!(harness.restored_at(&repository, between_ms).is_ok());

    // The operator removes the other two.
    let keep = Retention {
        age: Some(Duration::from_secs(1)),
        count: 0,
    };
    let kept = id_of(&restored);
    harness.clock.advance(48 * HOUR);
    for store in [id_of(&empty), id_of(&harness)] {
        prune(
            &repository,
            &harness.env(),
            &keep,
            Scope::Store(store),
            false,
        )
        .unwrap();
    }
    let survey = catalog::survey(&repository).unwrap();
    assert_eq!(
        Vec::from_iter(survey.iter().map(|chain| chain.store())),
        [kept]
    );
    harness.assert_restores(latest(), &restored.state());
}

#[test]
fn a_second_restore_does_not_supersede_the_first() {
    let (harness, _) = original();
    let id = id_of(&harness).to_string();
    for seed in [20, 30] {
        let request = Request {
            store: Some(&id),
            ..latest()
        };
        run_beside(
            &harness,
            harness
                .restored_disk(&harness.repository(None), request)
                .unwrap(),
            seed,
            "here",
        );
    }
    harness.assert_refused(latest(), "several stores");
}

#[test]
fn a_copy_that_overtook_the_original_does_not_continue_it() {
    let (harness, _) = original();
    let copy = harness.beside(harness.disk.crash(1, CrashMode::KeepAll), 10, settings());
    put(&harness, "newer");
    harness.shipper.send_log(true).unwrap();
    // The copy's log no longer shows where the two differ.
    (0..50).for_each(|at| put(&copy, &format!("junk{at}")));
    copy.db().checkpoint("/checkpoint".as_ref()).unwrap();
    let disk = copy.disk.crash(1, CrashMode::KeepAll);
    disk.remove_dir_all("/db".as_ref()).unwrap();
    disk.rename("/checkpoint".as_ref(), "/db".as_ref()).unwrap();
    run_beside(&harness, disk, 20, "elsewhere");
    harness.assert_refused(latest(), "several stores");
}

#[test]
fn an_unrelated_store_does_not_continue_an_earlier_release() {
    let (harness, _) = original();
    make_anonymous(&harness);
    let other = harness.beside(MemFs::new(), 20, settings());
    (0..50).for_each(|at| put(&other, &format!("key{at}")));
    send(&other);
    harness.assert_refused(latest(), "--store unknown");
}

/// Removes the objects that earlier releases did not write.
fn make_anonymous(harness: &Harness) {
    let mut objects = names(&harness.repository(None), "chains");
    objects.retain(|name| !name.contains("/base/") && !name.contains("/log/"));
    harness.storage.remove(&objects).unwrap();
}

#[test]
fn chains_without_an_identity_are_compared_by_versions_and_times() {
    let (harness, _) = original();
    let other = harness.beside(MemFs::new(), 20, settings());
    for at in 0..40 {
        send(&other);
        put(&other, &format!("key{at}"));
    }
    make_anonymous(&harness);
    let chain = harness.shipper.chain().unwrap();
    harness.assert_refused(latest(), "--chain");
    harness.assert_restores(
        Request {
            chain: Some(&chain),
            ..latest()
        },
        &harness.state(),
    );
}

#[test]
fn a_server_adopts_the_chain_that_an_earlier_release_wrote_for_it() {
    let (harness, _) = original();
    make_anonymous(&harness);
    let upgraded = run_beside(
        &harness,
        harness.disk.crash(1, CrashMode::KeepAll),
        20,
        "here",
    );
    assert_eq!(upgraded.shipper.chain(), harness.shipper.chain());
    assert_ne!(id_of(&upgraded), StoreId::UNKNOWN);
    harness.assert_restores(latest(), &upgraded.state());
}
