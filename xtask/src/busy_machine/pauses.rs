//! Stops the processes of the tests at random, with SIGSTOP.

use std::hash::{BuildHasher, RandomState};
use std::process::{self, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::processes::descendants;
use crate::Result;

const LONGEST_PAUSE_MS: u64 = 2_000;
/// The longest time between two pauses. So the tests stand still for about half of the time.
const LONGEST_RUN_MS: u64 = 2_000;

/// Stops the processes `$2`... for `$1` seconds. It ignores Ctrl-C, so that no process stays stopped. Some of the
/// processes may have ended already.
const PAUSE: &str = r#"trap '' INT TERM HUP; seconds=$1; shift; kill -STOP "$@"; sleep "$seconds"; kill -CONT "$@""#;

pub(super) fn keep_pausing(have_tests_ended: &AtomicBool) -> Result {
    let mut pauses = 0;
    while !have_tests_ended.load(Ordering::SeqCst) {
        thread::sleep(Duration::from_millis(random_up_to(LONGEST_RUN_MS)));
        let mut pids = descendants(process::id())?;
        // Either all stand still, or some wait in vain for the others.
        if toss_coin() {
            pids.retain(|_| toss_coin());
        }
        if !pids.is_empty() {
            pause(&pids, Duration::from_millis(random_up_to(LONGEST_PAUSE_MS)))?;
            pauses += 1;
        }
    }
    println!("{pauses} pauses");
    Ok(())
}

fn pause(pids: &[u32], time: Duration) -> Result {
    let mut sh = Command::new("sh");
    sh.args(["-c", PAUSE, "sh", &time.as_secs_f64().to_string()]);
    sh.args(pids.iter().map(u32::to_string));
    match sh.stderr(Stdio::null()).status() {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("cannot run sh: {error}")),
    }
}

/// No seed could repeat a run, which depends on the scheduler.
fn random_up_to(max: u64) -> u64 {
    RandomState::new().hash_one(()) % (max + 1)
}

fn toss_coin() -> bool {
    random_up_to(1) == 1
}
