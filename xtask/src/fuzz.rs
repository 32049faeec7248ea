//! `cargo xtask fuzz`: runs the targets of `fuzz/`, with its own mutator or with libFuzzer.

use std::process::Command;
use std::{env, fs};

use crate::{
    ALLOW_UNSTABLE_FLAGS, RELEASE_STRIP, Result, build_tool, cargo_command, file_error, root, run,
    take_flag, target,
};

/// The compiler flags that cargo-fuzz uses.
const LIBFUZZER_FLAGS: &str = "--cfg fuzzing -Ccodegen-units=1 -Zsanitizer=address -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares";

pub(crate) fn fuzz(args: &[&str]) -> Result {
    let (release, args) = take_flag(args, "--release");
    let (use_libfuzzer, args) = take_flag(&args, "--libfuzzer");
    if use_libfuzzer {
        return libfuzzer(&args);
    }
    let mut fuzzer = if release {
        cargo_command("run --quiet --release --package firn-fuzz --bin firn-fuzz --")
    } else {
        Command::new(build_tool("firn-fuzz")?)
    };
    fuzzer.env(RELEASE_STRIP, "false");
    run("fuzz", fuzzer.args(args))
}

/// The corpus that libFuzzer grows stays in the target directory. Failing inputs go to `fuzz/artifacts`.
fn libfuzzer(args: &[&str]) -> Result {
    let (name, seconds) = match *args {
        [name] => (name, "60"),
        [name, "--seconds", seconds] | ["--seconds", seconds, name]
            if seconds.parse::<u64>().is_ok() =>
        {
            (name, seconds)
        }
        _ => return Err("--libfuzzer takes --seconds S and one target of `fuzz list`".into()),
    };
    // With --target, RUSTFLAGS do not apply to build scripts.
    let host = format!("{}-unknown-linux-gnu", env::consts::ARCH);
    let dir = target("libfuzzer");
    run(
        "build",
        cargo_command("build --release --locked --package firn-fuzz --features libfuzzer")
            .args(["--bin", name, "--target", &host])
            .env("CARGO_TARGET_DIR", &dir)
            .env(RELEASE_STRIP, "false")
            .env(ALLOW_UNSTABLE_FLAGS, "1")
            .env("RUSTFLAGS", LIBFUZZER_FLAGS),
    )?;
    let corpus = dir.join("corpus").join(name);
    let artifacts = root().join("fuzz/artifacts").join(name);
    for dir in [&corpus, &artifacts] {
        fs::create_dir_all(dir).map_err(file_error(dir))?;
    }
    run(
        name,
        Command::new(dir.join(host).join("release").join(name))
            .arg(corpus)
            .arg(root().join("fuzz/corpus").join(name))
            .arg(format!("-artifact_prefix={}/", artifacts.display()))
            .arg(format!("-max_total_time={seconds}"))
            .args(["-timeout=10", "-rss_limit_mb=2048"]),
    )
}
