//! A file that compactions cannot read affects only the keys in it.

use std::path::{Path, PathBuf};

use firn_engine::{Db, Namespace, Options, WriteBatch, WriteOptions};

use crate::fixture::{Fixture, tiny};

const KEYS: u64 = 200;

fn key(number: u64) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

/// Overwrites all keys, with background work in between.
fn overwrite(fixture: &Fixture, db: &Db, namespace: &Namespace, value: &[u8]) {
    for number in 0..KEYS {
        let mut batch = WriteBatch::new();
        let scattered = number * 37 % KEYS;
        batch.put(namespace, &key(scattered), value).unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
        fixture.step(2);
    }
}

/// Flips a bit in the middle of the largest file with this extension.
fn damage_largest(fixture: &Fixture, extension: &str) -> PathBuf {
    let len_of = |path: &PathBuf| fixture.disk.read_file(path).unwrap().len() as u64;
    let files = fixture.disk.files().into_iter();
    let files = files.filter(|path| path.extension() == Some(extension.as_ref()));
    let path = files.max_by_key(len_of).unwrap();
    fixture.disk.flip_bit(&path, len_of(&path) / 3, 0).unwrap();
    path
}

/// Writes to the damaged namespace and to another one, and checks that both are still compacted.
fn check_that_writes_go_on(fixture: &Fixture, damaged_path: &Path, value_bytes: usize) {
    let db = fixture.open(tiny()).unwrap();
    let damaged = db.default_namespace();
    let healthy = db.create_namespace("healthy").unwrap();
    for round in 0..12 {
        for namespace in [&damaged, &healthy] {
            overwrite(fixture, &db, namespace, &vec![round; value_bytes]);
        }
    }
    db.flush().unwrap();
    let error = db.wait_idle().unwrap_err();
    assert!(error.is_corruption(), "{error}");
    let stats = db.stats();
    let reported = stats.background_error.unwrap();
    assert!(
        reported.contains(damaged_path.to_str().unwrap()),
        "{reported}"
    );
    assert!(!db.is_background_work_failing());
    assert!(stats.levels[0].files <= 6, "{:?}", stats.levels);
    assert_eq!(stats.counters.write_stalls, 0);
    for number in 0..KEYS {
        let value = db.get(&key(number)).unwrap().unwrap();
        assert_eq!(value[..], vec![11; value_bytes]);
    }
}

#[test]
fn a_damaged_table_in_the_base_level_stops_no_other_compaction() {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny()).unwrap();
    overwrite(&fixture, &db, &db.default_namespace(), &[7; 100]);
    db.compact_range(&db.default_namespace(), None, None)
        .unwrap();
    db.close().unwrap();
    let path = damage_largest(&fixture, "sst");
    check_that_writes_go_on(&fixture, &path, 100);
}

#[test]
fn a_damaged_table_in_l0_stops_no_other_compaction() {
    let fixture = Fixture::new(2);
    let options = Options {
        l0_compaction_trigger: 100,
        ..tiny()
    };
    let db = fixture.open(options).unwrap();
    for _ in 0..2 {
        overwrite(&fixture, &db, &db.default_namespace(), &[7; 100]);
    }
    db.close().unwrap();
    let path = damage_largest(&fixture, "sst");
    check_that_writes_go_on(&fixture, &path, 100);
}

#[test]
fn a_damaged_blob_file_stops_no_other_compaction() {
    let fixture = Fixture::new(3);
    let db = fixture.open(tiny()).unwrap();
    // Overwriting the other keys makes most of the blob file garbage, so that this value has to be moved.
    let mut batch = WriteBatch::new();
    let namespace = db.default_namespace();
    batch.put(&namespace, b"kept", &[0xAB; 600]).unwrap();
    for number in 0..10 {
        batch.put(&namespace, &key(number), &[7; 600]).unwrap();
    }
    db.write(batch, &WriteOptions::buffered()).unwrap();
    db.close().unwrap();
    let is_blob = |path: &PathBuf| path.extension() == Some("blob".as_ref());
    let path = fixture.disk.files().into_iter().find(is_blob).unwrap();
    let bytes = fixture.disk.read_file(&path).unwrap();
    let at = bytes.windows(4).position(|it| it == b"kept").unwrap();
    fixture.disk.flip_bit(&path, at as u64 + 6, 0).unwrap();
    check_that_writes_go_on(&fixture, &path, 100);
}
