//! Tests the runner of `.cargo/config.toml`, which ends a test that hangs. It has to tell tests from the programs of
//! `cargo run` by their paths, and Cargo may change those with any release.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use crate::root;

/// The exit code of `timeout` when it has ended its command.
const TIMED_OUT: i32 = 124;

/// Runs the shell `script` as Cargo would run the program at `path`, and returns the exit code.
fn run_as(path: &Path, script: &str, limit_secs: &str) -> Option<i32> {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join(path.strip_prefix("/").unwrap());
    fs::create_dir_all(program.parent().unwrap()).unwrap();
    // A link, because a file that was just written can be busy while another thread starts a process.
    std::os::unix::fs::symlink("/bin/sh", &program).unwrap();

    let config = fs::read_to_string(root().join(".cargo/config.toml")).unwrap();
    let config: toml::Table = config.parse().unwrap();
    let runner = &config["target"][r#"cfg(target_os = "linux")"#]["runner"];
    let runner: Vec<String> = runner.clone().try_into().unwrap();
    let mut command = Command::new(&runner[0]);
    command.args(&runner[1..]).arg(program).args(["-c", script]);
    command.env("TEST_TIMEOUT_SECS", limit_secs);
    command.status().unwrap().code()
}

#[test]
fn a_test_that_hangs_is_ended() {
    let this_test = env::current_exe().unwrap();
    assert_eq!(run_as(&this_test, "sleep 60", "0.1"), Some(TIMED_OUT));
}

#[test]
fn a_program_has_no_limit() {
    for path in ["/target/debug/firn", "/target/debug/examples/job_queue"] {
        // `timeout` would refuse this limit.
        assert_eq!(run_as(Path::new(path), "exit 0", "invalid"), Some(0));
    }
}
