//! End-to-end tests of `firn backup` and `firn restore`.
#![allow(unsafe_code, reason = "the standard library has no pseudoterminals")]

use std::io::Write as _;
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::process::Stdio;
use std::time::Instant;

use firn_testkit::http::Connection;
use firn_testkit::process::child::ChildExt as _;
use firn_testkit::process::{Server, TestDir, child};
use firn_testkit::wait::until;

/// The value of a metric that has one series. `None` if the server does not answer or does not have it.
pub(crate) fn metric(address: &str, name: &str) -> Option<f64> {
    let page = Connection::open(address)
        .ok()?
        .request("GET", "/metrics", b"")
        .ok()?
        .body;
    let page = String::from_utf8(page).unwrap();
    let mut series = page.lines().filter_map(|line| line.strip_prefix(name));
    let found = series.find(|rest| rest.starts_with([' ', '{']))?;
    found.rsplit(' ').next()?.parse().ok()
}

/// Waits until the server has uploaded all writes from before this call, and a base backup.
pub(crate) fn wait_until_uploaded(address: &str) {
    let since = Instant::now();
    until("the writes are not uploaded", || {
        let elapsed = since.elapsed().as_secs_f64();
        metric(address, "firn_backup_age_seconds").filter(|&age| age >= 0.0)?;
        metric(address, "firn_backup_lag_seconds").filter(|&lag| lag < elapsed)
    });
}

/// The current time, as `--at` accepts it.
pub(crate) fn now() -> String {
    chrono::Utc::now().to_rfc3339()
}

/// Runs a Redis command over HTTP and returns the reply as text.
fn command(test_dir: &TestDir, server: &Server, words: &[&str]) -> String {
    let body = serde_json::to_vec(words).unwrap();
    let mut connection = firn_testkit::http::Connection::open(&server.address).unwrap();
    let reply = connection.request("POST", "/v1/command", &body).unwrap();
    assert!(
        reply.status < 300,
        "{words:?} in {:?}: {reply:?}",
        test_dir.dir
    );
    String::from_utf8(reply.body).unwrap()
}

#[test]
fn a_manual_backup_is_restored() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    let at = ["--server", &*server.address];
    test_dir.run(&[&["put", "a", "1"], &at[..]].concat()).ok();
    test_dir
        .run(&[&["put", "session", "x", "--ttl", "1h"], &at[..]].concat())
        .ok();
    command(
        &test_dir,
        &server,
        &["HSET", "user:7", "name", "Ada", "pin", "1234"],
    );
    command(
        &test_dir,
        &server,
        &["HPEXPIRE", "user:7", "600000", "FIELDS", "1", "pin"],
    );
    // A hash field with a TTL is deleted, then recreated without one.
    command(&test_dir, &server, &["HSET", "again", "f", "1"]);
    command(
        &test_dir,
        &server,
        &["HPEXPIRE", "again", "600000", "FIELDS", "1", "f"],
    );
    command(&test_dir, &server, &["DEL", "again"]);
    command(&test_dir, &server, &["HSET", "again", "f", "2"]);
    std::fs::write(test_dir.path("key"), "a key of thirty-two characters..\r\n").unwrap();
    let key = ["--key-file", "key"];
    let backup = |more: &[&str]| test_dir.run(&[&["backup", "there"], more, &key[..]].concat());
    let first = backup(&at);
    assert!(first.text().contains("uploaded"), "{first:?}");
    first.ok();
    test_dir.run(&[&["put", "a", "2"], &at[..]].concat()).ok();
    backup(&at).ok();

    // A missing or wrong encryption key is reported.
    let refused = test_dir.run(&["backup", "list", "there"]).fails(2);
    assert!(
        refused.stderr.contains("a key file is required"),
        "{refused:?}"
    );
    let list = test_dir.run(&[
        "backup",
        "list",
        "there",
        "--key-file",
        "key",
        "--format",
        "json",
    ]);
    let list: serde_json::Value = serde_json::from_slice(&list.ok()).unwrap();
    let first_ms = list[0]["time_ms"].as_u64().unwrap();
    assert_eq!(list.as_array().unwrap().len(), 2);
    let clean = test_dir.run(&["backup", "verify", "there", "--key-file", "key"]);
    assert!(clean.text().starts_with("clean: 2 backups"), "{clean:?}");

    let restore = |target: &str, more: &[&str]| {
        test_dir.run(&[&["restore", "there", target], more, &key[..]].concat())
    };
    restore("new", &[]).ok();
    let again = restore("new", &[]).fails(2);
    assert!(again.stderr.contains("exists already"), "{again:?}");
    let restore_point = chrono::DateTime::from_timestamp_millis(first_ms as i64);
    let restore_point = restore_point.unwrap().to_rfc3339();
    restore("old", &["--at", &restore_point]).ok();
    for (dir, value) in [("new", b"2"), ("old", b"1")] {
        assert_eq!(test_dir.run(&["get", "a", "--data-dir", dir]).ok(), value);
    }

    // The restored store is an ordinary store, and its TTLs keep counting down.
    let restored = Server::start(&test_dir.path("old"), &[]);
    let remaining_ms = |words: &[&str]| -> u64 {
        let reply = command(&test_dir, &restored, words);
        let digits: String = reply.chars().filter(char::is_ascii_digit).collect();
        digits.parse().unwrap()
    };
    let session = remaining_ms(&["PTTL", "session"]);
    assert!((3_300_000..=3_600_000).contains(&session), "{session}");
    let pin = remaining_ms(&["HPTTL", "user:7", "FIELDS", "1", "pin"]);
    assert!((300_000..=600_000).contains(&pin), "{pin}");
    assert!(command(&test_dir, &restored, &["HGET", "user:7", "name"]).contains("Ada"));
    assert!(
        command(
            &test_dir,
            &restored,
            &["HPTTL", "again", "FIELDS", "1", "f"]
        )
        .contains("-1")
    );
    drop(restored);

    // Restore an old version of one key into a separate namespace of the running store.
    let restore_args = [
        "restore",
        "there",
        "--at",
        &restore_point,
        "--prefix",
        "a",
        "--ns",
        "rescued",
    ];
    test_dir
        .run(&[&restore_args[..], &at[..], &key[..]].concat())
        .ok();
    let get = |ns: &str| {
        test_dir
            .run(&[&["get", "a", "--ns", ns], &at[..]].concat())
            .ok()
    };
    assert_eq!(
        (get("rescued"), get("default")),
        (b"1".to_vec(), b"2".to_vec())
    );
}

#[test]
fn users_are_restored_only_on_request() {
    let test_dir = TestDir::new();
    let data = test_dir.path("data");
    let server = Server::start(&data, &["--access-control"]);
    std::fs::write(test_dir.path("ada.txt"), "a long password\n").unwrap();
    let secret = data.join("admin-secret");
    let admin = [
        "--user",
        "admin",
        "--password-file",
        secret.to_str().unwrap(),
    ];
    let at = ["--server", &*server.address];
    let make = [
        "user",
        "set",
        "ada",
        "--new-password-file",
        "ada.txt",
        "--grant",
        "read",
    ];
    test_dir.run(&[&make[..], &at, &admin].concat()).ok();
    test_dir
        .run(&[&["backup", "there"], &at[..]].concat())
        .fails(2);
    test_dir
        .run(&[&["backup", "there"], &at[..], &admin].concat())
        .ok();
    drop(server);
    let without = test_dir.run(&["restore", "there", "without"]);
    assert!(
        without.stderr.contains("users and roles were not restored"),
        "{without:?}"
    );
    test_dir
        .run(&["restore", "there", "with", "--with-users"])
        .ok();
    for (dir, code) in [("without", 0), ("with", 2)] {
        let server = Server::start(&test_dir.path(dir), &[]);
        test_dir
            .run(&["scan", "--server", &server.address])
            .fails(code);
    }
}

/// Alerts: FirnBackupLate, FirnBackupUnusable
#[test]
#[ignore = "slow: cargo xtask test"]
fn an_outage_and_a_damaged_backup_raise_alerts_and_a_stop_sends_the_backlog() {
    let test_dir = TestDir::new();
    let (backups, away) = (test_dir.path("backups"), test_dir.path("away"));
    let flags = [
        "--backup-to",
        backups.to_str().unwrap(),
        "--backup-lag",
        "1s",
        "--backup-rehearse",
        "1s",
    ];
    let mut server = Server::start(&test_dir.path("data"), &flags);
    let address = server.address.clone();
    let wait_for = |name: &str, value: f64| {
        until(name, || {
            metric(&address, name).filter(|&found| found == value)
        })
    };
    wait_until_uploaded(&address);
    wait_for("firn_backup_late", 0.0);
    std::fs::rename(backups.join("data"), &away).unwrap();
    wait_for("firn_backup_rehearsal_failed", 1.0);
    std::fs::rename(&away, backups.join("data")).unwrap();
    wait_for("firn_backup_rehearsal_failed", 0.0);

    std::fs::rename(&backups, &away).unwrap();
    let mut connection = Connection::open(&address).unwrap();
    // Several segments.
    for at in 0..20 {
        assert!(
            connection
                .request("PUT", &format!("/v1/keys/{at}"), &vec![at; 1 << 20])
                .unwrap()
                .status
                < 300
        );
    }
    wait_for("firn_backup_late", 1.0);
    let failures = "firn_task_failures_total{task=\"backup_log\"}";
    until(failures, || {
        metric(&address, failures).filter(|&count| count >= 2.0)
    });
    std::fs::rename(&away, &backups).unwrap();
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
    test_dir.run(&["restore", "backups", "restored"]).ok();
    assert_eq!(
        test_dir
            .run(&["scan", "--keys", "--data-dir", "restored"])
            .text()
            .lines()
            .count(),
        20
    );
}

#[test]
fn a_mistyped_address_does_not_become_a_directory() {
    let test_dir = TestDir::new();
    test_dir.run(&["put", "a", "1", "--data-dir", "data"]).ok();
    for address in [
        "s3:bucket/firn",
        "s3:/bucket/firn",
        "S3//bucket",
        "nas:/export/firn",
    ] {
        for args in [
            &["backup", address, "--data-dir", "data"][..],
            &["config", "check", "--backup-to", address],
        ] {
            let refused = test_dir.run(args).fails(2);
            assert!(refused.stderr.contains("s3://bucket/path"), "{refused:?}");
        }
    }
    assert_eq!(std::fs::read_dir(test_dir.dir.path()).unwrap().count(), 1);
    test_dir
        .run(&["backup", "./a:b", "--data-dir", "data"])
        .ok();
}

#[test]
fn restore_times_are_unambiguous() {
    let test_dir = TestDir::new();
    test_dir.run(&["put", "a", "1", "--data-dir", "data"]).ok();
    test_dir
        .run(&["backup", "there", "--data-dir", "data"])
        .ok();
    let mut twice = firn_testkit::process::command();
    twice
        .args(["restore", "there", "new", "--at", "2025-10-26 02:30"])
        .current_dir(test_dir.dir.path());
    let twice = child::output(twice.env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3"));
    let advice = "2025-10-26T02:30:00+02:00 for the first or 2025-10-26T02:30:00+01:00";
    assert!(
        String::from_utf8_lossy(&twice.stderr).contains(advice),
        "{twice:?}"
    );
    let future = test_dir
        .run(&["restore", "there", "new", "--at", "2999-01-01"])
        .fails(2);
    assert!(future.stderr.contains("in the future"), "{future:?}");
    let list = test_dir.run(&["backup", "list", "there"]);
    let listed = &list.text().lines().nth(1).unwrap().trim()[..23];
    std::fs::create_dir(test_dir.path("empty")).unwrap();
    test_dir
        .run(&["restore", "there", "empty", "--at", listed])
        .ok();
    assert_eq!(
        test_dir.run(&["get", "a", "--data-dir", "empty"]).ok(),
        b"1"
    );
}

#[test]
fn checkpoints_count_as_their_store_until_a_server_runs_on_them() {
    let test_dir = TestDir::new();
    let run = |words: &str| crate::cli::foreign_files::run(&test_dir, words);
    for day in ["monday", "tuesday"] {
        run(&format!("put day {day} --data-dir data")).ok();
        run(&format!("checkpoint {day} --data-dir data")).ok();
        run(&format!("backup there --data-dir {day}")).ok();
    }
    run("restore there first").ok();
    assert_eq!(run("get day --data-dir first").ok(), b"tuesday");
    let staging = Server::start(&test_dir.path("tuesday"), &[]);
    run(&format!("put day staging --server {}", staging.address)).ok();
    drop(staging);
    run("backup there --data-dir tuesday").ok();
    assert!(
        run("restore there second")
            .fails(2)
            .stderr
            .contains("several stores")
    );
}

#[test]
fn manual_backups_continue_those_of_an_earlier_release() {
    let test_dir = TestDir::new();
    let run = |words: &str| crate::cli::foreign_files::run(&test_dir, words);
    run("put a 1 --data-dir data").ok();
    run("backup there --data-dir data").ok();
    let chain = std::fs::read_dir(test_dir.path("there/chains"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    std::fs::remove_file(chain.path().join("info")).unwrap();
    // An earlier release would have left the store without an ID too.
    let db = firn_engine::Db::open(test_dir.path("data"), firn_engine::Options::default()).unwrap();
    db.drop_namespace(firn_backup::records::NAMESPACE).unwrap();
    db.close().unwrap();
    drop(db);
    run("put a 2 --data-dir data").ok();
    run("backup there --data-dir data").ok();
    run("restore there new").ok();
    assert_eq!(run("get a --data-dir new").ok(), b"2");
}

/// Opens a pseudoterminal. Returns the user's side and the program's side.
fn open_terminal() -> (std::fs::File, OwnedFd) {
    let (mut user, mut program) = (0, 0);
    // SAFETY: the first two arguments are valid for writing and the others may be null. On success both descriptors
    // are open and have no other owner.
    unsafe {
        assert_eq!(
            libc::openpty(
                &mut user,
                &mut program,
                std::ptr::null_mut(),
                std::ptr::null_mut(),
                std::ptr::null_mut()
            ),
            0
        );
        (
            std::fs::File::from_raw_fd(user),
            OwnedFd::from_raw_fd(program),
        )
    }
}

#[test]
fn a_restore_asks_on_a_terminal_before_it_writes_one_namespace_over_another() {
    let test_dir = TestDir::new();
    let run = |words: &str| {
        crate::cli::foreign_files::run(&test_dir, &format!("{words} --data-dir data"))
    };
    for words in [
        "put a default",
        "ns create shop",
        "put a shop --ns shop",
        "backup there",
    ] {
        run(words).ok();
    }
    let missing = run("restore there --from-ns shpo").fails(1);
    assert!(missing.stderr.contains("\"shop\""), "{missing:?}");
    for (flags, answer, code, value) in [
        ("--ns shop", "no", 2, "shop"),
        ("--ns rescued", "no", 0, "shop"),
        ("--ns shop", "yes", 0, "default"),
    ] {
        let (mut user, program) = open_terminal();
        writeln!(user, "{answer}").unwrap();
        let mut command = firn_testkit::process::command();
        command
            .args(format!("restore there --data-dir data {flags}").split(' '))
            .current_dir(test_dir.dir.path());
        command
            .stdin(program.try_clone().unwrap())
            .stderr(program)
            .stdout(Stdio::null());
        assert_eq!(
            command.spawn().unwrap().wait_or_kill().code(),
            Some(code),
            "{flags} {answer}"
        );
        assert_eq!(run("get a --ns shop").ok(), value.as_bytes());
    }
    // Scripts are not asked.
    let told = run("restore there --from-ns shop");
    assert!(told.stderr.contains("each with --from-ns"), "{told:?}");
    assert!(
        told.stderr
            .contains("namespace \"shop\" of the backup into namespace \"default\""),
        "{told:?}"
    );
    assert_eq!(run("get a").ok(), b"shop");
}
