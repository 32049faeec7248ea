//! The space that a database takes besides its tables: the ballast and the WAL.

use std::time::Duration;

use firn_engine::watch::Step;
use firn_engine::{Db, Error, Options, SeqNo, WatchOptions, WriteBatch, WriteOptions};
use firn_io::fs::mem::CrashMode;
use firn_io::fs::{Fs, OpenMode};
use firn_io::rng::Rng;

use crate::fixture::Fixture;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 2 << 10;

fn advance_time(fixture: &Fixture, seconds: u64) {
    for _ in 0..seconds {
        fixture.clock.advance(Duration::from_secs(1));
        fixture.step(u64::MAX);
    }
}

fn keys_in(bytes: u64) -> u64 {
    bytes / VALUE_BYTES
}

/// Puts values that do not compress, and runs no background job.
fn put(db: &Db, namespace: &str, keys: std::ops::Range<u64>) {
    let namespace = db.namespace(namespace).unwrap();
    let mut value = vec![0; VALUE_BYTES as usize];
    for key in keys {
        Rng::new(key).fill_bytes(&mut value);
        let mut batch = WriteBatch::new();
        batch.put(&namespace, &key.to_le_bytes(), &value).unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
    }
}

fn ballast_bytes(fixture: &Fixture) -> u64 {
    let file = fixture.disk.open("/db/BALLAST".as_ref(), OpenMode::Read);
    file.map_or(0, |file| file.len().unwrap())
}

#[test]
fn the_ballast_grows_ahead_of_the_data_and_shrinks_with_it() {
    let fixture = Fixture::new(1);
    let db = fixture.open(Options::default()).unwrap();
    fixture.step(u64::MAX);
    assert!(fixture.disk.used_bytes() < 10_000_000);
    for mib in 1..=20 {
        put(&db, "default", keys_in((mib - 1) * MIB)..keys_in(mib * MIB));
        assert!(
            ballast_bytes(&fixture) >= mib * MIB,
            "before its job, at {mib} MiB"
        );
        fixture.step(u64::MAX);
        assert!(ballast_bytes(&fixture) >= 2 * mib * MIB, "at {mib} MiB");
    }
    assert_eq!(ballast_bytes(&fixture), 64 * MIB);
    db.flush().unwrap();
    let mut batch = WriteBatch::new();
    batch
        .delete_range(&db.default_namespace(), &[], &[0xff])
        .unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();
    advance_time(&fixture, 30);
    assert_eq!(ballast_bytes(&fixture), 4 * MIB);
}

#[test]
fn a_store_of_any_size_deletes_after_another_program_fills_the_disk() {
    for stored_bytes in [64 << 10, 3 * MIB, 30 * MIB] {
        let fixture = Fixture::new(2);
        fixture.disk.set_capacity(1 << 30);
        let db = fixture.open(Options::default()).unwrap();
        let keys = keys_in(stored_bytes);
        for key in 0..keys {
            put(&db, "default", key..key + 1);
            fixture.step(1);
        }
        fixture.disk.set_capacity(fixture.disk.used_bytes());
        let refusal = (0u64..).find_map(|key| db.put(&key.to_le_bytes(), &[1; 3_000]).err());
        assert!(matches!(refusal, Some(Error::DiskFull(_))), "{refusal:?}");
        let mut scan = db
            .scan(&db.default_namespace(), Default::default())
            .unwrap();
        let mut stored = Vec::new();
        while scan.next().unwrap() {
            stored.push(scan.key().to_vec());
        }
        drop(scan);
        for key in &stored {
            db.delete(key).unwrap();
        }
        advance_time(&fixture, 30);
        let stats = db.stats();
        assert_eq!(stats.background_error, None, "{stored_bytes}");
        assert_eq!(stats.disk_bytes, 0, "{stored_bytes}");
    }
}

fn with_changefeed(changefeed_age: Duration) -> Options {
    Options {
        memory_bytes: 64 << 20,
        changefeed_bytes: 64 * MIB,
        changefeed_age,
        ..Options::default()
    }
}

#[test]
fn an_idle_wal_is_shortened_once_the_changes_are_too_old() {
    for age_seconds in [60, 900] {
        let fixture = Fixture::new(3);
        let options = with_changefeed(Duration::from_secs(age_seconds));
        let db = fixture.open(options.clone()).unwrap();
        let keys = keys_in(9 * MIB);
        put(&db, "default", 0..keys);
        advance_time(&fixture, age_seconds - 2);
        assert!(db.stats().log.disk_bytes > 9 * MIB);
        assert!(db.watch(WatchOptions::from(SeqNo(1))).is_ok());

        advance_time(&fixture, 40);
        let log = db.stats().log;
        assert_eq!(log.segments, 1);
        // The current segment, the next one and the reserve.
        assert!(log.disk_bytes <= 3 * MIB, "{log:?}");

        let crashed = Fixture::on(fixture.disk.crash(1, CrashMode::DropUnsynced), 4);
        let reopened = crashed.open(options).unwrap();
        assert!((0..keys).all(|key| reopened.get(&key.to_le_bytes()).unwrap().is_some()));
        put(&db, "default", 0..keys);
        assert!(db.verify().unwrap().is_clean());
    }
}

#[test]
fn the_wal_of_a_dropped_namespace_is_freed_without_a_flush() {
    let fixture = Fixture::new(5);
    let options = with_changefeed(Duration::from_secs(10));
    let db = fixture.open(options.clone()).unwrap();
    db.create_namespace("dropped").unwrap();
    put(&db, "dropped", 0..keys_in(4 * MIB));
    db.drop_namespace("dropped").unwrap();
    let version = db.put(b"later", b"value").unwrap();
    advance_time(&fixture, 40);
    assert_eq!(db.stats().log.segments, 1);

    let crashed = Fixture::on(fixture.disk.crash(1, CrashMode::DropUnsynced), 6);
    let db = crashed.open(options).unwrap();
    assert_eq!(db.get(b"later").unwrap().as_deref(), Some(&b"value"[..]));
    assert!(db.put(b"next", b"value").unwrap() > version);
    assert!(db.verify().unwrap().is_clean());
}

#[test]
fn keys_that_compress_well_can_all_be_deleted_on_a_full_disk() {
    const KEYS: u64 = 30_000;
    const KEYS_PER_BATCH: u64 = 1_000;
    let key_of = |number: u64| format!("{number:0300}").into_bytes();
    let fixture = Fixture::new(7);
    fixture.disk.set_capacity(1 << 30);
    let db = fixture
        .open(with_changefeed(Duration::from_secs(10)))
        .unwrap();
    let namespace = db.default_namespace();
    let write_all = |add: &dyn Fn(&mut WriteBatch, &[u8])| {
        for first in (0..KEYS).step_by(KEYS_PER_BATCH as usize) {
            let mut batch = WriteBatch::new();
            for number in first..first + KEYS_PER_BATCH {
                add(&mut batch, &key_of(number));
            }
            db.write(batch, &WriteOptions::sync()).unwrap();
        }
    };
    write_all(&|batch, key| {
        batch.put(&namespace, key, b"").unwrap();
    });
    db.flush().unwrap();
    advance_time(&fixture, 40);
    assert!(db.stats().disk_bytes < MIB);

    fixture.disk.set_capacity(fixture.disk.used_bytes());
    let refusal = (0..).find_map(|_| db.put(b"filler", &[1; 3_000]).err());
    assert!(matches!(refusal, Some(Error::DiskFull(_))), "{refusal:?}");
    write_all(&|batch, key| {
        batch.delete(&namespace, key).unwrap();
    });
    advance_time(&fixture, 30);
    assert_eq!(db.stats().background_error, None);
}

#[test]
fn an_idle_wal_waits_for_a_watch_that_is_still_reading() {
    let fixture = Fixture::new(8);
    let db = fixture
        .open(with_changefeed(Duration::from_secs(10)))
        .unwrap();
    let mut watch = db.watch(WatchOptions::default()).unwrap();
    let keys = keys_in(4 * MIB);
    put(&db, "default", 0..keys);
    advance_time(&fixture, 60);
    for _ in 0..keys {
        assert!(matches!(watch.step().unwrap(), Step::Batch(_)));
    }
    advance_time(&fixture, 40);
    assert_eq!(db.stats().log.segments, 1);
}

/// Opens a database on a large disk, which another program then fills up to `free_bytes`.
fn open_beside_another_program(fixture: &Fixture, free_bytes: u64) -> Db {
    const DISK_BYTES: u64 = 1 << 30;
    fixture.disk.set_capacity(DISK_BYTES);
    let db = fixture.open(Options::default()).unwrap();
    fixture.step(u64::MAX);
    let other = fixture.disk.open("/other".as_ref(), OpenMode::Create);
    let other_bytes = DISK_BYTES - fixture.disk.used_bytes() - free_bytes;
    other.unwrap().allocate(other_bytes).unwrap();
    db
}

#[test]
fn puts_leave_room_for_their_flush_if_the_ballast_cannot_grow() {
    for free_mib in [0, 20, 40] {
        let fixture = Fixture::new(9);
        let db = open_beside_another_program(&fixture, free_mib * MIB);
        let namespace = db.default_namespace();
        fill(&fixture, &db, VALUE_BYTES as usize);
        // The flush of the puts begins before the delete, so it has to write them all.
        advance_time(&fixture, 2);

        let mut batch = WriteBatch::new();
        batch.delete_range(&namespace, &[], &[0xff]).unwrap();
        db.write(batch, &WriteOptions::sync()).unwrap();
        advance_time(&fixture, 30);
        let stats = db.stats();
        assert_eq!(stats.background_error, None, "{free_mib} MiB were free");
        assert_eq!(stats.disk_bytes, 0, "{free_mib} MiB were free");
    }
}

/// The disk never has room for a whole memtable, but overwrites leave the store tiny.
#[test]
fn a_small_store_takes_overwrites_although_no_memtable_fits() {
    let fixture = Fixture::new(9);
    let db = open_beside_another_program(&fixture, 40 * MIB);
    let namespace = db.default_namespace();
    let overwrite = || {
        fixture.step(u64::MAX);
        let mut batch = WriteBatch::new();
        let value = [0; VALUE_BYTES as usize];
        batch.put(&namespace, b"key", &value).unwrap();
        db.write(batch, &WriteOptions::buffered())
    };
    for _ in 0..keys_in(100 * MIB) {
        overwrite().unwrap();
    }
    assert_eq!(db.stats().background_error, None);
}

/// Puts values that do not compress, until the disk is full.
fn fill(fixture: &Fixture, db: &Db, value_bytes: usize) {
    let namespace = db.default_namespace();
    let mut value = vec![0; value_bytes];
    let refusal = (0u64..).find_map(|key| {
        fixture.step(u64::MAX);
        Rng::new(key).fill_bytes(&mut value);
        let mut batch = WriteBatch::new();
        let name = format!("{key:08}");
        batch.put(&namespace, name.as_bytes(), &value).unwrap();
        db.write(batch, &WriteOptions::buffered()).err()
    });
    assert!(matches!(refusal, Some(Error::DiskFull(_))), "{refusal:?}");
}

#[test]
fn puts_resume_on_a_small_disk_once_another_program_has_left_it() {
    for (disk_mib, data_mib) in [(32, 1), (64, 5), (100, 14)] {
        let fixture = Fixture::new(12);
        fixture.disk.set_capacity(disk_mib * MIB);
        let db = fixture.open(Options::default()).unwrap();
        for key in 0..keys_in(data_mib * MIB) {
            fixture.step(u64::MAX);
            put(&db, "default", key..key + 1);
        }
        let free_bytes = disk_mib * MIB - fixture.disk.used_bytes();
        let other = fixture.disk.open("/other".as_ref(), OpenMode::Create);
        other.unwrap().allocate(free_bytes).unwrap();
        fill(&fixture, &db, 2 << 10);

        fixture.disk.remove_file("/other".as_ref()).unwrap();
        advance_time(&fixture, 30);
        let resumed = db.put(b"key", b"value");
        assert!(resumed.is_ok(), "on {disk_mib} MiB: {resumed:?}");
    }
}

#[test]
fn the_ballast_catches_up_after_a_shortage_without_a_flush() {
    let fixture = Fixture::new(10);
    let db = open_beside_another_program(&fixture, 24 * MIB);
    put(&db, "default", 0..keys_in(5 * MIB));
    fixture.step(u64::MAX);
    assert!(ballast_bytes(&fixture) < 16 * MIB);

    fixture.disk.remove_file("/other".as_ref()).unwrap();
    put(&db, "default", keys_in(5 * MIB)..keys_in(7 * MIB));
    fixture.step(u64::MAX);
    assert!(ballast_bytes(&fixture) >= 16 * MIB);
}

#[test]
fn the_ballast_has_room_for_a_table_of_each_namespace() {
    const NAMESPACES: u64 = 1_200;
    const DISK_BLOCK_BYTES: u64 = 4 << 10;
    let fixture = Fixture::new(11);
    let db = fixture.open(Options::default()).unwrap();
    fixture.step(u64::MAX);
    for number in 0..NAMESPACES {
        let namespace = db.namespace_or_create(&number.to_string()).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(&namespace, b"k", b"v").unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
    }
    fixture.step(u64::MAX);
    // One table for the put, and one for its delete.
    assert!(ballast_bytes(&fixture) >= 2 * NAMESPACES * DISK_BLOCK_BYTES);
}

#[test]
fn the_wal_segment_of_a_large_put_makes_room_for_the_next() {
    let fixture = Fixture::new(12);
    // About what a file system leaves of a volume of 128 MiB.
    fixture.disk.set_capacity(112 * MIB);
    let db = fixture.open(Options::default()).unwrap();
    let puts = [(b"first", 24 * MIB), (b"other", 32 * MIB)];
    for (key, bytes) in puts {
        let mut value = vec![0; bytes as usize];
        Rng::new(bytes).fill_bytes(&mut value);
        db.put(key, &value).unwrap();
    }
    let after_power_loss = Fixture::on(fixture.disk.crash(1, CrashMode::DropUnsynced), 13);
    let db = after_power_loss.open(Options::default()).unwrap();
    for (key, bytes) in puts {
        assert_eq!(db.get(key).unwrap().unwrap().len() as u64, bytes);
    }
}
