//! Has the linker merge identical functions when `firn` is optimized for size, as in the profile `release`.
//!
//! The flag cannot be in `.cargo/config.toml`: LLD knows it, but GNU ld and Apple's linker refuse it.

use std::env;
use std::process::{Command, Stdio};

const FLAG: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let is_for_size = env::var("OPT_LEVEL").is_ok_and(|level| level == "z");
    if is_for_size && is_flag_accepted() == Some(true) {
        println!("cargo:rustc-link-arg-bins={FLAG}");
    }
}

/// Links an empty library, with the linker and the flags of this build.
fn is_flag_accepted() -> Option<bool> {
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.args(["-", "--crate-type=cdylib", &format!("-Clink-arg={FLAG}")]);
    rustc.arg("--target").arg(env::var_os("TARGET")?);
    rustc.arg("--out-dir").arg(env::var_os("OUT_DIR")?);
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").ok()?;
    rustc.args(flags.split_terminator('\x1f'));
    let status = rustc.stdin(Stdio::null()).status().ok()?;
    Some(status.success())
}
