//! Read-only opens beside writers and beside each other, on a real disk and in memory.
#![allow(
    clippy::disallowed_methods,
    reason = "takes real locks, as another process would"
)]

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use firn_engine::{Db, Env, Error, Options, Result, repair_dir, verify_dir};
use firn_io::fs::mem::MemFs;

use crate::fixture::tiny;

fn read_only() -> Options {
    Options {
        read_only: true,
        ..tiny()
    }
}

fn on_each_disk(test: impl Fn(&Env, &Path)) {
    let root = tempfile::tempdir().unwrap();
    let mut env = Env::os(2);
    test(&env, root.path());
    env.fs = Arc::new(MemFs::new());
    test(&env, Path::new("/"));
}

/// Creates the database `db`, and its checkpoint `copy`, which has no lock file.
fn create(env: &Env, root: &Path) -> Db {
    let db = Db::open_with(env.clone(), root.join("db"), tiny()).unwrap();
    db.put(b"a", b"1").unwrap();
    db.checkpoint(&root.join("copy")).unwrap();
    db
}

#[track_caller]
fn assert_locked<T>(result: Result<T>) {
    let error = result.err();
    assert!(matches!(error, Some(Error::Locked(_))), "{error:?}");
}

#[test]
fn a_reader_is_refused_beside_a_writer_but_can_open_its_checkpoint() {
    on_each_disk(|env, root| {
        let writer = create(env, root);
        let read = |name| Db::open_with(env.clone(), root.join(name), read_only());
        assert_locked(read("db"));
        assert_eq!(read("copy").unwrap().get(b"a").unwrap().unwrap(), b"1");
        writer.close().unwrap();
        assert_eq!(read("db").unwrap().get(b"a").unwrap().unwrap(), b"1");
    });
}

#[test]
fn writers_are_refused_until_the_last_reader_is_gone() {
    on_each_disk(|env, root| {
        create(env, root).close().unwrap();
        for dir in [root.join("db"), root.join("copy")] {
            let open = |options| Db::open_with(env.clone(), &dir, options);
            let files = env.fs.list(&dir).unwrap();
            let first = open(read_only()).unwrap();
            let second = open(read_only()).unwrap();
            assert!(verify_dir(env, &dir, &mut |_| {}).unwrap().is_clean());
            assert_locked(open(tiny()));
            assert_locked(repair_dir(env, &dir, &tiny(), &mut |_| {}));
            first.close().unwrap();
            let snapshot = second.snapshot();
            drop(second);
            assert_locked(open(tiny()));
            assert_eq!(env.fs.list(&dir).unwrap(), files);
            drop(snapshot);
            open(tiny()).unwrap();
        }
    });
}

#[test]
fn the_locks_hold_between_processes() {
    let root = tempfile::tempdir().unwrap();
    create(&Env::os(2), root.path()).close().unwrap();
    for (name, locked) in [("db", "db/LOCK"), ("copy", "copy")] {
        let dir = root.path().join(name);
        let other = File::open(root.path().join(locked)).unwrap();
        let reader = Db::open(&dir, read_only()).unwrap();
        assert!(other.try_lock().is_err());
        other.try_lock_shared().unwrap();
        drop(reader);
        assert_locked(Db::open(&dir, tiny()));
        other.unlock().unwrap();
        other.try_lock().unwrap();
        assert_locked(Db::open(&dir, read_only()));
    }
}
