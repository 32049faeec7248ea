//! Backups in a bucket with Object Lock: locks that are renewed, and objects that were deleted or overwritten.

use std::process::Command;
use std::sync::MutexGuard;

use firn_testkit::process::{ProcessOutput, Server, TestDir, child, command, spawn_through};
use firn_testkit::wait::until;

use crate::backup::bucket::{Bucket, State, date};
use crate::backup::commands::metric;

const LOCK_DAYS: i64 = 30;
const DESTINATION: &str = "s3://b/dest";

/// A bucket with one backup of the directory `data`, from day 0.
struct Locked {
    test_dir: TestDir,
    bucket: Bucket,
}

impl Locked {
    fn new() -> Self {
        let locked = Self {
            test_dir: TestDir::new(),
            bucket: Bucket::start(),
        };
        locked.state().lock_days = Some(LOCK_DAYS);
        locked.run("put a 1 --data-dir data").ok();
        assert_protected_until(&locked.back_up(), LOCK_DAYS);
        locked
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.bucket.state.lock().unwrap()
    }

    fn command(&self) -> Command {
        let mut command = command();
        command.current_dir(self.test_dir.dir.path());
        command.envs(self.bucket.variables());
        command
    }

    /// Runs a command line in which `DEST` stands for the destination.
    fn run(&self, line: &str) -> ProcessOutput {
        let line = line.replace("DEST", DESTINATION);
        let output = child::output(self.command().args(line.split(' ')));
        ProcessOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    fn back_up(&self) -> ProcessOutput {
        self.run("backup DEST --data-dir data").fails(0)
    }

    /// Writes the same to all objects.
    fn attack(&self, bytes: Option<&[u8]>) {
        let mut state = self.state();
        for key in state.objects.clone().into_keys() {
            state.write(&key, bytes.map(<[u8]>::to_vec));
        }
    }

    /// Removes the versions whose locks have ended.
    fn remove_unlocked(&self) {
        let mut state = self.state();
        let now = Some(date(state.day));
        for key in state.objects.clone().into_keys() {
            if state.latest(&key).unwrap().locked_until < now {
                state.objects.remove(&key);
            }
        }
    }

    #[track_caller]
    fn assert_restores(&self, flags: &str) -> ProcessOutput {
        let restored = self.run(&format!("restore DEST restored{flags}")).fails(0);
        assert_eq!(self.run("get a --data-dir restored").ok(), b"1");
        std::fs::remove_dir_all(self.test_dir.path("restored")).unwrap();
        restored
    }
}

#[track_caller]
fn assert_protected_until(output: &ProcessOutput, day: i64) {
    let expected = format!("protected until {}", date(day));
    assert!(output.text().contains(&expected), "{output:?}");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_backup_renews_the_locks_of_the_objects_that_it_reuses() {
    for refuses_retention in [false, true] {
        let locked = Locked::new();
        locked.state().refuses_retention = refuses_retention;
        // A transfer is not worth it yet.
        locked.state().day = 10;
        let expected = if refuses_retention { 30 } else { 40 };
        assert_protected_until(&locked.back_up(), expected);
        locked.state().day = 31;
        assert_protected_until(&locked.back_up(), 61);
        assert_protected_until(&locked.run("backup verify DEST"), 61);
        locked.state().day = 60;
        locked.remove_unlocked();
        locked.assert_restores("");
    }
}

#[test]
fn locks_that_cannot_be_renewed_are_reported() {
    let locked = Locked::new();
    locked.state().refuses_retention = true;
    locked.state().refuses_replacing = true;
    locked.state().day = 31;
    let output = locked.back_up();
    assert_protected_until(&output, LOCK_DAYS);
    assert!(
        output.stderr.contains("s3:PutObjectRetention"),
        "{output:?}"
    );
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_server_renews_the_locks_and_reports_their_end() {
    let locked = Locked::new();
    locked.state().day = 31;
    let dir = locked.test_dir.path("data");
    let child = spawn_through(locked.command(), &dir, &["--backup-to", DESTINATION]);
    let server = Server::of(child).unwrap();
    let name = "firn_backup_protected_until_timestamp_seconds";
    let until_seconds = until(name, || metric(&server.address, name));
    assert_eq!(until_seconds, date(61).timestamp() as f64);
    locked.remove_unlocked();
    locked.assert_restores("");
}

#[test]
fn deleted_and_overwritten_backups_are_restored_from_their_versions() {
    let locked = Locked::new();
    locked.state().day = 2;
    locked.attack(None);
    let writes = locked.state().writes;
    let restored = locked.assert_restores("");
    assert!(restored.stderr.contains("were deleted"), "{restored:?}");
    locked.run("backup verify DEST").ok();
    assert_eq!(locked.state().writes, writes);

    let locked = Locked::new();
    locked.state().day = 2;
    locked.attack(Some(b"ransom"));
    assert_ne!(locked.run("restore DEST restored").code, 0);
    locked.assert_restores(&format!(" --bucket-at {}", date(1).to_rfc3339()));
}
