//! Keeps every core busy with a build of `firn`, which has a target directory of its own.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::processes::descendants;
use crate::{Result, cargo_command, ci, file_error, root};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn keep_building(have_tests_ended: &AtomicBool) -> Result {
    while !have_tests_ended.load(Ordering::SeqCst) {
        let dir = ci::create_temporary_dir()?;
        let mut command = cargo_command("build --quiet --release --target-dir");
        let build = command.arg(&dir).current_dir(root()).spawn();
        let build = build.map_err(|error| format!("cannot start the build: {error}"))?;
        let outcome = wait_or_end(build, have_tests_ended);
        fs::remove_dir_all(&dir).map_err(file_error(&dir))?;
        outcome?;
    }
    Ok(())
}

fn wait_or_end(mut build: Child, have_tests_ended: &AtomicBool) -> Result {
    while !have_tests_ended.load(Ordering::SeqCst) {
        match build.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("the build beside the tests failed ({status})")),
            None => thread::sleep(POLL_INTERVAL),
        }
    }
    // Cargo is stopped first, so that it starts no compiler that the list lacks.
    signal("-STOP", &[build.id()])?;
    let mut pids = vec![build.id()];
    pids.extend(descendants(build.id())?);
    signal("-KILL", &pids)?;
    build.wait().map_err(|error| error.to_string())?;
    Ok(())
}

/// Some of the processes may have ended already.
fn signal(name: &str, pids: &[u32]) -> Result {
    let mut kill = Command::new("kill");
    kill.arg(name).args(pids.iter().map(u32::to_string));
    match kill.stderr(Stdio::null()).status() {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("cannot run kill: {error}")),
    }
}
