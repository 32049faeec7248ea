//! Comparisons with Redis: on one server, or with `--shards` on two shards while ranges move.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use firn_testkit::range_mover::RangeMover;

use crate::{Result, file_error, long_tests, run, take_flag, tools, variable};

/// The release that FirnDB reports. Others differ: in 7.0, an `XREADGROUP` that finds nothing creates no consumer.
const REPORTED_REDIS: &str = "redis-server=7.4";
/// The jobs of each queue with `programs --short`.
const FEW_JOBS: &str = "200";

/// `cargo xtask redis`.
pub(crate) fn differential(args: &[&str]) -> Result {
    let mut tests = match take_flag(args, "--shards") {
        (true, args) => long_tests::SHARDED_REDIS.command(&args)?,
        (false, args) => long_tests::REDIS.command(&args)?,
    };
    let mut dirs = Vec::from_iter(reference()?.parent().map(Path::to_owned));
    dirs.extend(tools::path_dirs());
    let path = env::join_paths(dirs).map_err(|error| format!("PATH: {error}"))?;
    long_tests::run_tests("redis", tests.env("PATH", path))
}

/// The `redis-server` to compare with.
fn reference() -> Result<PathBuf> {
    match variable("REDIS_SERVER") {
        Some(path) => Ok(path.into()),
        None => tools::program_of_conda_forge("redis-server", REPORTED_REDIS),
    }
}

/// `cargo xtask redis-suites`.
pub(crate) fn suites(args: &[&str]) -> Result {
    let (is_sharded, args) = take_flag(args, "--shards");
    let (is_short, args) = take_flag(&args, "--short");
    let mut script = script("tests/redis/run.sh", is_sharded)?;
    script.args(is_short.then_some("--short"));
    if !is_short && !is_sharded {
        script.env("REDIS_SERVER", reference()?);
    }
    for arg in args {
        if arg.starts_with("unit/") {
            script.arg(arg)
        } else {
            script.arg(binary(arg)?)
        };
    }
    run("redis-suites", &mut script)
}

/// `cargo xtask programs`.
pub(crate) fn programs(args: &[&str]) -> Result {
    let (is_sharded, args) = take_flag(args, "--shards");
    let mut script = script("tests/programs/run.sh", is_sharded)?;
    let (is_short, args) = take_flag(&args, "--short");
    if is_short {
        let servers = if is_sharded {
            "shards shard_failover"
        } else {
            "firn cluster nodes failover"
        };
        script.env("SERVERS", servers).env("JOBS", FEW_JOBS);
    }
    match args[..] {
        [] => &mut script,
        [path] => script.arg(binary(path)?),
        _ => return Err("programs takes --shards, --short and one binary".into()),
    };
    run("programs", &mut script)
}

/// The absolute path of a `firn` that the user names.
pub(crate) fn binary(path: &str) -> Result<PathBuf> {
    fs::canonicalize(path).map_err(file_error(Path::new(path)))
}

/// A script tests two shards if `RANGE_MOVER` names a program with the command `move-ranges`.
fn script(path: &str, is_sharded: bool) -> Result<Command> {
    let mut script = Command::new("sh");
    script.arg(path).env_remove("RANGE_MOVER");
    if is_sharded {
        let xtask = env::current_exe().map_err(|error| format!("xtask: {error}"))?;
        script.env("RANGE_MOVER", xtask);
    }
    Ok(script)
}

/// `xtask move-ranges HTTP HTTP FILE`, for the scripts. Each line of the file has a namespace, a space and a key.
/// Prints `ready`, moves ranges until the file is deleted, and prints the totals.
pub(crate) fn move_ranges(args: &[&str]) -> Result {
    let [first, second, file] = *args else {
        return Err("move-ranges takes the HTTP addresses of two clusters, and a file".into());
    };
    let file = Path::new(file);
    let text = fs::read_to_string(file).map_err(file_error(file))?;
    let keys: Vec<_> = (text.lines().filter_map(|line| line.split_once(' '))).collect();
    let mover = RangeMover::start([first, second], &keys)?;
    println!("ready");
    println!("{}", mover.run(|| !file.exists())?);
    Ok(())
}
