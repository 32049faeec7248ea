//! Copies a database while it is in use, then checks and reads the copy. Run it with `cargo run --example checkpoint`.
#![allow(clippy::print_stdout, reason = "an example")]

use std::io;

use firn_engine::Db;

fn main() -> io::Result<()> {
    let root = tempfile::tempdir()?;
    let db = Db::builder().open(root.path().join("live"))?;
    db.insert("stock/skis", "12")?;

    let backup = root.path().join("backup");
    db.checkpoint_to(&backup)?;
    db.insert("stock/skis", "11")?;

    // Another process could do the rest. It cannot open the live directory, even read-only.
    assert!(Db::builder().verify(&backup)?.is_clean());
    let copy = Db::builder().read_only(true).open(&backup)?;
    let skis = copy.fetch("stock/skis")?.ok_or(io::ErrorKind::NotFound)?;
    println!("skis at the checkpoint: {}", skis.escape_ascii());
    assert_eq!(skis, "12");
    Ok(db.close()?)
}

#[test]
fn the_copy_has_the_earlier_value() -> io::Result<()> {
    main()
}
