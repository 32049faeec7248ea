//! End-to-end tests of `firn backup` and `firn restore`.

use crate::process::{Server, TestDir};

/// Runs a Redis command over HTTP and returns the reply as text.
fn command(test_dir: &TestDir, server: &Server, words: &[&str]) -> String {
    let body = serde_json::to_vec(words).unwrap();
    let mut connection = crate::http::Connection::open(&server.address).unwrap();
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
