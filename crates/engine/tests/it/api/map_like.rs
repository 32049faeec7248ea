//! Calls on a namespace, conversions, the builder and databases in memory.

use std::io::{self, ErrorKind};

use firn_engine::{Db, DbBuilder, Error, Result};

use crate::fixture::{Fixture, tiny};

#[test]
fn a_namespace_reaches_its_database_but_does_not_keep_it_open() -> Result<()> {
    let fixture = Fixture::new(1);
    let db = fixture.open(tiny())?;
    let users = db.create_namespace("users")?;
    users.put("1", "Ada")?;
    users.put("2", "Grace")?;
    users.delete("2")?;
    drop(db);

    let db = fixture.open(tiny())?;
    assert!(matches!(users.put("1", "lost"), Err(Error::Closed(_))));
    let items: Vec<_> = users.iter().rev().collect();
    assert!(matches!(items[..], [Err(Error::Closed(_))]));
    let count = |namespace: &firn_engine::Namespace| namespace.iter().map(Result::unwrap).count();
    assert!(db.namespaces().iter().map(count).eq([0, 1]));

    let users = db.namespace("users")?;
    assert_eq!(String::try_from(users.get("1")?.unwrap()).unwrap(), "Ada");
    db.drop_namespace("users")?;
    db.create_namespace("users")?;
    let refused = users.put("1", "lost");
    assert!(matches!(refused, Err(Error::NamespaceNotFound(name)) if name == "users"));
    Ok(())
}

#[test]
fn an_io_error_has_the_nearest_kind_and_keeps_the_original() {
    let denied = firn_io::Error::new("open", "/db".as_ref(), ErrorKind::PermissionDenied.into());
    for (error, kind) in [
        (Error::Io(denied), ErrorKind::PermissionDenied),
        (Error::DiskFull("no space".into()), ErrorKind::StorageFull),
        (Error::Locked("/db".into()), ErrorKind::ResourceBusy),
        (Error::Conflict, ErrorKind::Other),
    ] {
        let message = error.to_string();
        let converted = io::Error::from(error);
        assert_eq!(converted.kind(), kind);
        assert_eq!(converted.downcast::<Error>().unwrap().to_string(), message);
    }
}

#[test]
fn a_database_in_memory_compacts_and_creates_no_file() -> Result<()> {
    const KEYS: usize = 500;
    let db = DbBuilder::from(tiny()).in_memory()?;
    for key in 0..KEYS {
        db.insert(key.to_string(), vec![1; key * 2])?;
    }
    let before = db.iter();
    for key in 0..KEYS {
        db.insert(key.to_string(), [2])?;
    }
    db.compact_range(&db.default_namespace(), None, None)?;
    let old_bytes: usize = before.map(|pair| pair.unwrap().1.len()).sum();
    assert_eq!(old_bytes, KEYS * (KEYS - 1));
    assert!(db.iter().map(|pair| pair.unwrap().1).eq([[2]; KEYS]));
    assert!(db.verify()?.is_clean());
    assert!(!db.dir().exists());
    assert!(matches!(
        db.checkpoint_to("copy"),
        Err(Error::InvalidArgument(_))
    ));
    Ok(())
}

#[test]
fn the_builder_takes_a_path_as_a_string() -> Result<()> {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().to_str().unwrap();
    assert!(Db::builder().create_if_missing(false).open(dir).is_err());
    let builder = Db::builder()
        .memtable_bytes(1 << 20)
        .background_sync(None)
        .ballast_bytes(0);
    builder.open(dir)?.insert("a", "1")?;
    assert!(!root.path().join("BALLAST").exists());
    assert!(Db::builder().verify(dir)?.is_clean());
    assert!(!Db::builder().repair(dir)?.changed);
    Ok(())
}

#[test]
fn clearing_a_namespace_removes_its_smallest_and_greatest_possible_keys() -> Result<()> {
    let db = Db::in_memory()?;
    let users = db.create_namespace("users")?;
    let greatest = vec![u8::MAX; firn_engine::MAX_KEY_BYTES];
    for key in [&[0][..], b"a", &greatest] {
        users.put(key, "")?;
    }
    db.insert("a", "stays")?;
    assert!(users.contains_key("a")? && !users.is_empty()?);
    assert_eq!(users.last_key_value()?, Some((greatest, Vec::new())));
    users.clear()?;
    assert!(users.is_empty()? && !users.contains_key("a")?);
    assert_eq!(users.first_key_value()?, None);
    assert!(db.default_namespace().contains_key("a")?);
    Ok(())
}
