//! Writes as futures. Where the disk is stopped, a call that blocked would never return.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use firn_engine::{
    Condition, Db, Env, Error, MAX_KEY_BYTES, PendingWrite, Result, WriteBatch, WriteOptions,
};
use firn_io::fs::Fs;
use firn_io::fs::fault::FaultFs;
use firn_io::fs::mem::MemFs;
use firn_io::fs::slow::{DiskWait, SlowFs};
use pollster::block_on;

use crate::fixture::{DIR, tiny};

fn open(fs: Arc<dyn Fs>) -> Result<Db> {
    Db::open_with(Env { fs, ..Env::os(2) }, DIR, tiny())
}

fn is_pending(write: &mut PendingWrite) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    Pin::new(write).poll(&mut context).is_pending()
}

#[test]
fn writes_to_a_stopped_disk_do_not_block_and_keep_their_order() -> Result<()> {
    let disk = Arc::new(SlowFs::new(Arc::new(MemFs::new())));
    let db = open(disk.clone())?;
    let namespace = db.default_namespace();
    disk.stop(DiskWait::Sync);
    // Far more than the memtables and the WAL segments hold.
    let mut writes: Vec<_> = (0..=u8::MAX)
        .map(|round| namespace.put_async("a", [round; 1000]))
        .collect();
    let mut batch = WriteBatch::new();
    batch.require(&namespace, b"a", Condition::Absent)?;
    let mut refused = db.write_async(batch, &WriteOptions::sync());
    let all_wait = writes.iter_mut().all(is_pending) && is_pending(&mut refused);
    disk.resume();
    assert!(all_wait);

    let commits = writes.into_iter().map(|write| block_on(write).unwrap());
    assert!(commits.is_sorted_by_key(|commit| commit.last));
    assert!(matches!(
        block_on(refused),
        Err(Error::ConditionFailed { .. })
    ));
    assert_eq!(namespace.get("a")?.unwrap(), [u8::MAX; 1000]);
    Ok(())
}

#[test]
fn a_ticket_can_be_awaited() -> Result<()> {
    let db = Db::in_memory()?;
    let mut batch = WriteBatch::new();
    batch.insert(&db.default_namespace(), "a", "1")?;
    block_on(db.submit(batch, &WriteOptions::sync())?)?;
    assert_eq!(db.fetch("a")?.unwrap(), "1");
    Ok(())
}

#[test]
fn a_completed_write_does_not_keep_the_database_locked() -> Result<()> {
    let disk = Arc::new(MemFs::new());
    let db = open(disk.clone())?;
    let mut write = db.default_namespace().put_async("a", "1");
    block_on(&mut write)?;
    drop(db);
    assert_eq!(open(disk)?.fetch("a")?.unwrap(), "1");
    Ok(())
}

#[test]
fn a_write_keeps_the_database_open_until_it_is_awaited() -> Result<()> {
    let disk = Arc::new(MemFs::new());
    for round in 0..20 {
        let db = open(disk.clone())?;
        assert_eq!(db.iter().count(), round);
        let namespace = db.default_namespace();
        drop(namespace.put_async(round.to_string(), "not cancelled"));
        let write = namespace.delete_async("absent");
        drop(db);
        block_on(write)?;
    }
    Ok(())
}

#[test]
fn a_close_ends_every_write_and_keeps_those_that_succeeded() -> Result<()> {
    let disk = Arc::new(MemFs::new());
    let db = open(disk.clone())?;
    let namespace = db.default_namespace();
    let writes: Vec<_> = (0..=u8::MAX)
        .map(|key| namespace.put_async([key], [7; 300]))
        .collect();
    db.close()?;
    let db = open(disk)?;
    for (key, write) in (0..=u8::MAX).zip(writes) {
        assert_eq!(block_on(write).is_ok(), db.fetch([key])?.is_some());
    }
    Ok(())
}

#[test]
fn failures_reach_the_task() -> Result<()> {
    let disk = Arc::new(FaultFs::new(Arc::new(MemFs::new()), 1));
    let db = open(disk.clone())?;
    let namespace = db.default_namespace();
    let too_long = block_on(namespace.put_async(vec![0; MAX_KEY_BYTES + 1], ""));
    assert!(matches!(too_long, Err(Error::LimitExceeded { .. })));
    disk.fail_from(0);
    assert!(matches!(
        block_on(namespace.put_async("a", "1")),
        Err(Error::Poisoned(_))
    ));
    Ok(())
}
