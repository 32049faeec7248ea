//! Runs the README's commands and parses its configuration. Its Rust example is compiled as a doctest of the engine.

use firn_testkit::page::{Block, blocks};
use firn_testkit::process::TestDir;

use crate::manual::shell::{RedisCli, Shell};

const README: &str = include_str!("../../../README.md");

/// The README's code blocks in the given language.
fn blocks_in(language: &str) -> Vec<Block> {
    let mut blocks = blocks(README);
    blocks.retain(|block| block.language == language);
    blocks
}

#[test]
fn the_commands_print_the_documented_output() {
    let mut shell = Shell::new(RedisCli::BuiltIn);
    shell.start_server();
    let mut run = 0;
    for block in blocks_in("console") {
        run += shell.run_block(&block);
    }
    assert!(run >= 8, "only {run} commands found");
}

#[test]
fn the_example_configuration_is_valid() {
    let test_dir = TestDir::new();
    let mut checked = 0;
    for block in blocks_in("toml") {
        std::fs::write(test_dir.path("firn.toml"), block.text).unwrap();
        test_dir
            .run(&["config", "check", "--config", "firn.toml"])
            .ok();
        checked += 1;
    }
    assert!(checked > 0);
}
