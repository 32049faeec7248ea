//! The cost per namespace does not depend on the number of namespaces.

use std::time::Duration;

use firn_engine::{Options, WriteBatch, WriteOptions};

use crate::fixture::{Fixture, tiny};

fn options() -> Options {
    Options {
        memtable_bytes: Some(1 << 20),
        log_segment_bytes: Some(1 << 20),
        log_bytes: Some(64 << 20),
        ..tiny()
    }
}

/// Opens a database and creates `count` namespaces with one key each.
fn make(fixture: &Fixture, count: u64) -> firn_engine::Db {
    let db = fixture.open(options()).unwrap();
    for number in 0..count {
        let namespace = db.create_namespace(&format!("space{number}")).unwrap();
        let mut batch = WriteBatch::new();
        batch
            .put(&namespace, b"key", &number.to_le_bytes())
            .unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
    }
    db
}

#[test]
fn cost_is_linear_in_the_number_of_namespaces() {
    let cost = |count: u64| {
        let fixture = Fixture::new(1);
        let db = make(&fixture, count);
        let memory = db.stats().memory.memtables / count;
        db.flush().unwrap();
        db.wait_idle().unwrap();
        let trees_visited = db.stats().counters.trees_looked_at;
        db.close().unwrap();
        let db = fixture.open(options()).unwrap();
        db.wait_idle().unwrap();
        for number in 0..count {
            let namespace = db.namespace(&format!("space{number}")).unwrap();
            let found = db.get_in(&namespace, b"key").unwrap();
            assert_eq!(found.as_deref(), Some(&number.to_le_bytes()[..]));
        }
        (trees_visited + db.stats().counters.trees_looked_at, memory)
    };
    let (few, memory) = cost(100);
    let (many, _) = cost(1000);
    assert!(
        many < 12 * few,
        "{many} tree visits for 1000 namespaces, {few} for 100"
    );
    assert!(memory < 2048, "{memory} bytes of memtable for one key");
}

/// Data that is not flushed before the close deadline is recovered from the WAL.
#[test]
fn a_close_ends_in_time_and_loses_nothing() {
    let fixture = Fixture::new(1);
    let db = make(&fixture, 200);
    let before = db.stats().counters.flushes;
    db.close_within(Duration::ZERO).unwrap();
    fixture.step(u64::MAX);
    assert_eq!(db.stats().counters.flushes, before);
    let db = fixture.open(options()).unwrap();
    for number in 0..200u64 {
        let namespace = db.namespace(&format!("space{number}")).unwrap();
        let found = db.get_in(&namespace, b"key").unwrap();
        assert_eq!(found.as_deref(), Some(&number.to_le_bytes()[..]));
    }
    db.close().unwrap();
}
