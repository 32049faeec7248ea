//! `cargo xtask busy-machine`: `cargo test` must pass on a machine that is slow, or that stalls.
//!
//! A build beside the tests makes every thread a little late. A pause makes some processes very late, as when a
//! virtual machine is descheduled or a laptop swaps. Both let a timer fire that a test has not expected.

mod build;
mod pauses;
mod processes;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::steps::Steps;
use crate::{Result, cargo_command, ci, run};

const DEFAULT_RUNS: u32 = 5;

/// Disturbs the tests until the flag is set.
type Disturbance = fn(&AtomicBool) -> Result;

pub(crate) fn check(args: &[&str]) -> Result {
    let mut runs_beside_build = DEFAULT_RUNS;
    let mut runs_with_pauses = DEFAULT_RUNS;
    for pair in args.chunks(2) {
        match *pair {
            ["--beside-build", count] => runs_beside_build = parse_count(count)?,
            ["--with-pauses", count] => runs_with_pauses = parse_count(count)?,
            _ => {
                return Err(format!(
                    "busy-machine does not take {}; see `cargo xtask help`",
                    pair.join(" ")
                ));
            }
        }
    }
    run("build", &mut cargo_command("test --no-run"))?;
    let mut steps = Steps::default();
    for number in 1..=runs_beside_build {
        steps.run(&format!("beside a build, run {number}"), || {
            test_beside(build::keep_building)
        });
    }
    for number in 1..=runs_with_pauses {
        steps.run(&format!("with pauses, run {number}"), || {
            test_beside(pauses::keep_pausing)
        });
    }
    steps.finish()
}

fn parse_count(text: &str) -> Result<u32> {
    text.parse()
        .map_err(|_| format!("{text} is not a number of runs"))
}

fn test_beside(disturbance: Disturbance) -> Result {
    let have_tests_ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let disturbing = scope.spawn(|| disturbance(&have_tests_ended));
        let tested =
            ci::run_with_temporary_dir("cargo test", &mut cargo_command("test --no-fail-fast"));
        have_tests_ended.store(true, Ordering::SeqCst);
        let disturbed = disturbing.join().map_err(|_| "the disturbance panicked")?;
        tested.and(disturbed)
    })
}
