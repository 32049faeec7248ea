//! `cargo xtask arm`: tests the binary for ARM Linux under qemu, on an x86-64 machine with Debian or Ubuntu.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Result, cargo_command, file_error, redis, run, target, tools};

pub(crate) const TARGET: &str = "aarch64-unknown-linux-gnu";
const COMPILER: &str = "aarch64-linux-gnu-gcc";
const EMULATOR: &str = "qemu-aarch64";
/// Where the packages of the cross compiler put the libraries for ARM.
const SYSROOT: &str = "/usr/aarch64-linux-gnu";
const TESTS: [&str; 3] = [
    "manual::readme::",
    "durability::kill::",
    "cluster::emulated::",
];
/// Lengthens the load before each kill. Otherwise the emulated server would acknowledge hardly any write.
const KILL_SLOWDOWN: &str = "30";

pub(crate) fn test(args: &[&str]) -> Result {
    let given = match *args {
        [] => None,
        [path] => Some(redis::binary(path)?),
        _ => return Err("arm takes one binary".into()),
    };
    tools::install_from_debian(EMULATOR, "qemu-user")?;
    tools::install_from_debian(COMPILER, "gcc-aarch64-linux-gnu libc6-dev-arm64-cross")?;
    let binary = given.map_or_else(build, Ok)?;
    let mut test =
        cargo_command("test --test promises --test command -- --include-ignored --test-threads 1");
    test.env("TESTED_BINARY", write_launcher(&binary)?);
    test.env("FIRN_KILL_SLOWDOWN", KILL_SLOWDOWN);
    run("tests under qemu", test.arg("--show-output").args(TESTS))
}

fn build() -> Result<PathBuf> {
    run(
        "rustup",
        Command::new("rustup").args(["target", "add", TARGET]),
    )?;
    let mut build = cargo_command("build --locked --bin firn --target");
    build.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", COMPILER);
    run("build for ARM", build.arg(TARGET))?;
    Ok(target(TARGET).join("debug/firn"))
}

/// Writes a script that becomes the emulated `binary`, so that signals reach it.
fn write_launcher(binary: &Path) -> Result<PathBuf> {
    let quoted = binary.to_string_lossy().replace('\'', r"'\''");
    // The default processor has pointer authentication, which is slow to emulate.
    let script =
        format!("#!/bin/sh\nexec {EMULATOR} -cpu neoverse-n1 -L {SYSROOT} '{quoted}' \"$@\"\n");
    let path = target("firn-under-qemu");
    fs::write(&path, script).map_err(file_error(&path))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).map_err(file_error(&path))?;
    Ok(path)
}
