//! Backups that release 85ffdcf wrote, in `released_backups`: a base with the keys `in-base` and `large`, and a log
//! with `in-log`. They cannot be made again, so never change them.

use std::path::Path;

use firn_testkit::process::TestDir;

use crate::cli::foreign_files::{plant, read_tree, run};

fn with_fixtures() -> TestDir {
    let test_dir = TestDir::new();
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/released_backups");
    plant(test_dir.dir.path(), &read_tree(&fixtures));
    test_dir
}

#[track_caller]
fn assert_restores(test_dir: &TestDir, source: &str, target: &str) {
    run(test_dir, &format!("backup verify {source}")).ok();
    run(test_dir, &format!("restore {source} {target}")).ok();
    let get = |key: &str| run(test_dir, &format!("get {key} --data-dir {target}")).ok();
    let large: Vec<_> = (1..=2000).map(|number| number.to_string()).collect();
    assert_eq!(get("in-base"), b"one");
    assert_eq!(get("large"), large.join("\n").as_bytes());
    assert_eq!(get("in-log"), b"two");
}

#[test]
fn a_plain_backup_is_restored_even_without_its_header() {
    let test_dir = with_fixtures();
    assert_restores(&test_dir, "plain", "first");
    std::fs::remove_file(test_dir.path("plain/firn-backups")).unwrap();
    assert_restores(&test_dir, "plain", "second");
    assert!(!test_dir.path("plain/firn-backups").exists());
}

#[test]
fn an_encrypted_backup_needs_only_the_key_after_the_next_backup() {
    let test_dir = with_fixtures();
    let (source, path) = (
        "encrypted --key-file key",
        test_dir.path("encrypted/firn-backups"),
    );
    assert_restores(&test_dir, source, "first");

    // The salt of these objects is stored only in the header. If that is missing, a backup must not write a new salt.
    let header = std::fs::read(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let back_up = format!("backup {source} --data-dir first");
    let refused = run(&test_dir, &back_up).fails(5);
    assert!(refused.stderr.contains("earlier release"), "{refused:?}");
    assert!(!path.exists());
    std::fs::write(&path, &header).unwrap();

    run(&test_dir, &back_up).ok();
    std::fs::remove_file(&path).unwrap();
    assert_restores(&test_dir, source, "second");
    let old_chain = format!("restore {source} third --chain 0d2b1b81");
    run(&test_dir, &old_chain).ok();
    assert_eq!(run(&test_dir, "get in-log --data-dir third").ok(), b"two");
    run(&test_dir, &back_up).ok();
    assert_eq!(std::fs::read(&path).unwrap(), header);
}
