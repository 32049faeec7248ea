//! Continuous backups.

use std::fs;

use chrono::Utc;
use firn_testkit::process::TestDir;
use firn_testkit::wait::until;

use crate::single::Single;

#[test]
fn a_restore_goes_back_to_a_point_in_time() {
    let test_dir = TestDir::new();
    let backups = test_dir.path("backups").display().to_string();
    // The value of the key in a restore with these flags. `None` if the restore fails, or lacks the key.
    let restored = |flags: &[&str]| {
        let _ = fs::remove_dir_all(test_dir.path("restored"));
        let restore = test_dir.run(&[&["restore", &backups, "restored"], flags].concat());
        if restore.code != 0 {
            return None;
        }
        let get = test_dir.run(&["get", "a", "--data-dir", "restored"]);
        (get.code == 0).then(|| get.text().to_owned())
    };
    let server = Single::start(&["--backup-to", &backups, "--backup-lag", "1s"]);
    let back_up = |value: &str| {
        server.node.put("a", value.as_bytes());
        until(&format!("no backup has {value}"), || {
            restored(&[]).filter(|found| found == value)
        });
    };

    back_up("right");
    let before_the_mistake = Utc::now();
    until("the clock stands still", || {
        (Utc::now().timestamp_millis() > before_the_mistake.timestamp_millis() + 1).then_some(())
    });
    back_up("wrong");
    let found = restored(&["--at", &before_the_mistake.to_rfc3339()]);
    assert_eq!(found.as_deref(), Some("right"));
}
