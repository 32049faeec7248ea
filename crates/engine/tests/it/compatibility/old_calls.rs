//! Calls that compile against earlier releases, and that a generic parameter or a new trait implementation would break.
#![allow(clippy::useless_conversion, reason = "pins type inference")]

use std::path::Path;
use std::sync::{Arc, Mutex};

use firn_engine::{Db, Error, Options, Result, Scan, ScanOptions, SeqNo, Value, WriteBatch};
use firn_engine::{repair_dir, verify_dir};

use crate::fixture::{Fixture, tiny};

#[test]
fn slices_are_inferred_and_coerced() -> Result<()> {
    let db = Fixture::new(1).open(tiny())?;
    let namespace = db.default_namespace();
    let shared = Arc::new(b"b".to_vec());
    let locked = Mutex::new(b"c".to_vec());
    db.put("a".as_ref(), &[])?;
    db.put(&shared, Default::default())?;
    db.put(&locked.lock().unwrap(), b"3".as_slice().into())?;
    db.delete("a".as_ref())?;
    let put: fn(&Db, &[u8], &[u8]) -> Result<SeqNo> = Db::put;
    put(&db, b"d", b"4")?;

    let mut batch = WriteBatch::new();
    batch.put(&namespace, "e".as_ref(), &[])?;
    batch.delete(&namespace, &shared)?;
    db.write(batch, &Default::default())?;

    assert!(db.get(&shared)?.is_none());
    assert!(db.get_in(&namespace, "e".as_ref())?.is_some());
    assert!(db.multi_get(&namespace, &[])?.is_empty());
    let value = db.snapshot().get(&namespace, "c".as_ref())?.unwrap();
    assert_eq!(value.as_ref().len(), 1);
    assert_eq!(value, Value::from(vec![b'3']));
    Ok(())
}

#[test]
fn next_of_a_scan_is_its_own_through_any_reference() -> Result<()> {
    let db = Fixture::new(1).open(tiny())?;
    let namespace = db.default_namespace();
    db.put(b"a", b"1")?;
    let mut scan = db.scan(&namespace, Default::default())?;
    let nested: &mut &mut Scan = &mut &mut scan;
    assert!(nested.next()?);
    let mut boxed = Box::new(scan);
    assert!(!boxed.next()?);

    let scan = db.scan(&namespace, ScanOptions::prefix("a".as_ref()))?;
    let mut pairs: firn_engine::types::Pairs = scan.into_iter();
    let pair: (Vec<u8>, Vec<u8>) = pairs.next().unwrap()?;
    assert_eq!(pair, ("a".into(), "1".into()));
    Ok(())
}

#[test]
fn paths_and_options_are_inferred() -> Result<()> {
    let env = Fixture::new(1).env;
    let options = Options {
        memory_bytes: 8 << 20,
        ..Default::default()
    };
    let db = Db::open_with(env.clone(), "/db", options.into())?;
    db.checkpoint("/copy".as_ref())?;
    db.checkpoint(&Arc::new(Path::new("/other").to_owned()))?;
    assert!(verify_dir(&env, "/copy".as_ref(), &mut |_| {})?.is_clean());
    assert!(!repair_dir(&env, "/other".as_ref(), &Default::default(), &mut |_| {})?.changed);
    Ok(())
}

#[test]
fn a_programs_own_conversion_of_errors_still_applies() {
    let result: Result<()> = Err(Error::Closed("closed"));
    let convert = || -> std::io::Result<()> {
        result.map_err(std::io::Error::other)?;
        Ok(())
    };
    assert_eq!(convert().unwrap_err().to_string(), "closed");
}

#[test]
fn a_transaction_takes_the_same_forms() -> Result<()> {
    let db = Fixture::new(1).open(tiny())?;
    let namespace = db.default_namespace();
    let mut transaction = db.begin();
    transaction.put(&namespace, "a".as_ref(), &[])?;
    transaction.delete(&namespace, "b".as_ref())?;
    assert!(transaction.get(&namespace, "a".as_ref())?.is_some());
    let mut boxed = Box::new(transaction.scan(&namespace, Default::default())?);
    assert!(boxed.next()?);
    Ok(())
}
