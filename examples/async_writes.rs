//! Tasks on one thread record measurements, and share fsyncs. Run it with `cargo run --example async_writes`.
#![allow(clippy::print_stdout, reason = "an example")]

use std::io;

use firn_engine::{Db, Namespace};
use tokio::task::{JoinSet, spawn_blocking};

async fn record(readings: Namespace, sensor: &str) -> io::Result<()> {
    for (minute, celsius) in ["-3.5", "-3.0", "-2.5"].into_iter().enumerate() {
        let key = format!("{sensor}/{minute:04}");
        readings.put_async(key, celsius).await?;
    }
    Ok(())
}

async fn run(readings: Namespace) -> io::Result<()> {
    let mut tasks = JoinSet::new();
    for sensor in ["summit", "valley"] {
        tasks.spawn(record(readings.clone(), sensor));
    }
    while let Some(recorded) = tasks.join_next().await {
        recorded??;
    }
    // A read may wait for the disk.
    let latest = spawn_blocking(move || readings.prefix("summit/").next_back()).await?;
    let (key, celsius) = latest.ok_or(io::ErrorKind::NotFound)??;
    println!("{}: {}", key.escape_ascii(), celsius.escape_ascii());
    assert_eq!(celsius, b"-2.5");
    Ok(())
}

fn main() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let db = Db::builder().memory_bytes(32 << 20).open(&dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.block_on(run(db.namespace_or_create("readings")?))?;
    Ok(db.close()?)
}

#[test]
fn the_latest_reading_is_found() -> io::Result<()> {
    main()
}
