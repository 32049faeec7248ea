//! Benchmarks WAL replay: fills the WAL without flushing, aborts the process, then reopens the database.
//!
//! `cargo run --release --example recovery -- DIR MIB VALUE_BYTES`
//!
//! DIR must not exist. The benchmark creates it and removes it at the end.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a measurement, not the database"
)]

use std::error::Error;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Instant;

use firn_engine::{Db, Options, WriteBatch, WriteOptions};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const USAGE: &str = "usage: recovery DIR MIB VALUE_BYTES (DIR must not exist)";

fn options(log_bytes: u64) -> Options {
    Options {
        memory_bytes: 4 << 30,
        // Nothing is flushed before the process dies.
        memtable_bytes: Some(4 * log_bytes as usize),
        log_segment_bytes: Some(64 << 20),
        log_bytes: Some(8 * log_bytes),
        ..Options::default()
    }
}

fn fill(dir: &Path, log_bytes: u64, value_bytes: usize) -> Result<()> {
    let db = Db::open(dir, options(log_bytes))?;
    let ns = db.default_namespace();
    let mut state = 1_u64;
    let mut random = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    let mut value = vec![0; value_bytes];
    let mut batch = WriteBatch::new();
    while db.stats().counters.log_bytes < log_bytes {
        for _ in 0..1000 {
            let key = format!("{:016}", random() % 10_000_000_000_000_000);
            value.fill_with(|| random() as u8);
            batch.clear();
            batch.put(&ns, key.as_bytes(), &value)?;
            db.write_reusing(&mut batch, &WriteOptions::buffered())?;
        }
    }
    std::process::abort();
}

fn run() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let (dir, mib, value_bytes, is_child) = match &args[..] {
        [dir, mib, value_bytes] => (dir, mib, value_bytes, false),
        [dir, mib, value_bytes, mode] if mode == "fill" => (dir, mib, value_bytes, true),
        _ => return Err(USAGE.into()),
    };
    let log_bytes = u64::from(mib.parse::<u32>().map_err(|_| USAGE)?) << 20;
    let value_size: usize = value_bytes.parse().map_err(|_| USAGE)?;

    // Exclusive creation ensures that the benchmark writes to and removes only its own directory.
    std::fs::create_dir(dir)
        .map_err(|error| format!("cannot create {dir}: {error}. Pass a new directory"))?;
    if is_child {
        return fill(Path::new(dir), log_bytes, value_size);
    }
    let db_dir = Path::new(dir).join("db");
    for _ in 0..3 {
        let filler = Command::new(std::env::current_exe()?)
            .arg(&db_dir)
            .args([mib.as_str(), value_bytes.as_str(), "fill"])
            .status()?;
        // A successful fill ends with an abort, which has no exit code.
        if filler.code().is_some() {
            return Err(format!("failed to fill {}", db_dir.display()).into());
        }
        let started = Instant::now();
        let db = Db::open(&db_dir, options(log_bytes))?;
        let seconds = started.elapsed().as_secs_f64();
        let bytes = log_bytes as f64 / 1e6;
        println!(
            "{bytes:.0} MB of log in {seconds:.3} s: {:.0} MB/s",
            bytes / seconds
        );
        drop(db);
        std::fs::remove_dir_all(&db_dir)?;
    }
    Ok(std::fs::remove_dir(dir)?)
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
