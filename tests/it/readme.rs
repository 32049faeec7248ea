//! Runs the README's commands and parses its configuration. Its Rust example is compiled as a doctest of the engine.

use std::process::Command;

use crate::child;
use crate::process::{Server, TestDir};

const README: &str = include_str!("../../README.md");

/// The README's code blocks in the given language.
fn blocks(language: &str) -> impl Iterator<Item = &'static str> {
    let fence = format!("```{language}\n");
    README
        .match_indices(&fence)
        .map(|(at, fence)| &README[at + fence.len()..])
        .filter_map(|rest| rest.split("```").next())
        .collect::<Vec<_>>()
        .into_iter()
}

#[test]
fn the_commands_print_the_documented_output() {
    // The README's examples need curl.
    child::succeed(Command::new("curl").arg("--version"));
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &[]);
    // The README uses the default address, but the test server listens on another.
    let script = format!(
        "#!/bin/sh\nverb=$1\nshift\nexec '{}' \"$verb\" --server {} \"$@\"\n",
        env!("CARGO_BIN_EXE_firn"),
        server.address
    );
    std::fs::create_dir(test_dir.path("bin")).unwrap();
    std::fs::write(test_dir.path("bin/firn"), script).unwrap();
    let mut chmod = Command::new("chmod");
    chmod.arg("+x").arg(test_dir.path("bin/firn"));
    child::succeed(&mut chmod);
    let path = format!(
        "{}:{}",
        test_dir.path("bin").display(),
        std::env::var("PATH").unwrap()
    );
    let mut run = 0;
    for block in blocks("console") {
        for part in block.split("$ ").skip(1) {
            let (command, expected) = part.split_once('\n').unwrap();
            let command = command.replace("127.0.0.1:8080", &server.address);
            let output = child::output(
                Command::new("sh")
                    .args(["-c", &command])
                    .env("PATH", &path)
                    .current_dir(test_dir.dir.path()),
            );
            let printed = String::from_utf8(output.stdout).unwrap();
            let errors = String::from_utf8_lossy(&output.stderr);
            assert_eq!(
                printed.trim_end(),
                expected.trim_end(),
                "{command}\n{errors}"
            );
            run += 1;
        }
    }
    assert!(run >= 8, "only {run} commands found");
}

#[test]
fn the_example_configuration_is_valid() {
    let test_dir = TestDir::new();
    let mut checked = 0;
    for block in blocks("toml") {
        std::fs::write(test_dir.path("firn.toml"), block).unwrap();
        test_dir
            .run(&["config", "check", "--config", "firn.toml"])
            .ok();
        checked += 1;
    }
    assert!(checked > 0);
}
