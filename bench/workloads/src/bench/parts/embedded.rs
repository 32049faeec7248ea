//! The engine beside RocksDB and LMDB. `bench/compare` has the workloads, and runs one turn in each process.

use std::process::Command;

use crate::Result;
use crate::bench::machine;
use crate::bench::options::{Options, cargo_build, target};
use crate::bench::results::{Metric, Results};

const KEYS: u64 = 1_000_000;

pub(crate) fn build() -> Result {
    if std::env::var_os("ROCKSDB_LIB_DIR").is_none() {
        return Err("set ROCKSDB_LIB_DIR to the directory of RocksDB 11.8's library, or name only other parts".into());
    }
    let dir = format!("--target-dir={}", target("compare").display());
    cargo_build(&[
        "--release",
        "--manifest-path=bench/compare/Cargo.toml",
        &dir,
    ])
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    results.run["commit"] = machine::commit()?.into();
    results.run["profile"] = "release".into();
    for _ in 0..options.rounds {
        for engine in ["FirnDB", "RocksDB", "LMDB"] {
            let dir = tempfile::tempdir()?;
            let mut turn = Command::new(target("compare/release/engine-bench"));
            turn.arg(engine).arg(dir.path());
            turn.arg(options.sized(KEYS).to_string());
            turn.arg(options.turn().as_millis().to_string());
            for line in machine::output(&mut turn)?.lines() {
                match Vec::from_iter(line.split('\t'))[..] {
                    [version] if engine == "FirnDB" => results.run["version"] = version.into(),
                    [version] => results.run["rivals"][engine] = version.into(),
                    [workload, metric, value] => {
                        results.add(workload, Metric::named(metric)?, engine, value.parse()?)
                    }
                    _ => return Err(format!("engine-bench printed {line:?}").into()),
                }
            }
        }
    }
    Ok(())
}
