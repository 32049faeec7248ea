//! `firn` with several addresses, and its batches and ranges.

use firn_testkit::address::free_address;
use firn_testkit::process::{Server, TestDir, child, command};

use super::proxy::Proxy;

#[test]
fn commands_fail_over_and_only_single_writes_have_keys() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &[]);
    let proxy = Proxy::start(&server.address);
    let addresses = format!("{}, {}", free_address(), proxy.address);
    let run = |line: &str, input: &str| {
        let args = Vec::from_iter(line.split(' ').chain(["--server", &addresses]));
        String::from_utf8(test_dir.run_with(&args, input.as_bytes()).ok()).unwrap()
    };
    proxy.script("lose,pass,lose,pass,lose");
    run("put a 1 --if-absent", "");
    run("del a", "");
    run("batch", r#"{"op":"increment","key":"a","by":5}"#);
    assert_eq!(
        child::succeed(command().args(["get", "a"]).env("FIRN_SERVER", &addresses)),
        b"5"
    );

    proxy.script("");
    assert_eq!(run("scan --count", ""), "1\n");
    run("import - --format lines", "b\t1\nc\t2\n");
    let requests = proxy.script("").join("\n");
    assert!(
        requests.contains("POST") && !requests.contains("idempotency_key"),
        "{requests}"
    );
}

#[test]
fn a_batch_means_the_same_on_a_server_and_in_a_directory() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("served"), &[]);
    for store in [["--server", &server.address], ["--data-dir", "d"]] {
        let run = |line: &str, input: &str| {
            let args = Vec::from_iter(line.split(' ').chain(store));
            test_dir.run_with(&args, input.as_bytes())
        };
        let ops = r#"{"op":"put","key":"a","value":"[1]","type":"json"}
            {"op":"expire","key":"a","ttl":"1h"}
            {"op":"increment","key":"b","by":9007199254740993}
            {"op":"get","key":"a"}
            {"op":"get","key":"c"}"#;
        assert_eq!(run("batch --dry-run", ops).ok(), b"");
        let printed = String::from_utf8(run("batch", ops).ok()).unwrap();
        let [sum, document, "null"] = Vec::from_iter(printed.lines())[..] else {
            panic!("{printed}");
        };
        assert!(sum.contains(r#""value":"9007199254740993""#), "{sum}");
        assert!(
            document.contains("ReJSON-RL") && document.contains("expires_at_ms"),
            "{document}"
        );

        for invalid in [
            r#"{"op":"delete","key":"a","if_exists":false}"#,
            r#"{"op":"delete","kee":"a"}"#,
            r#"{"op":"delete_range","all":false}"#,
            r#"{"op":"delete_range","if_version":1}"#,
            r#"{"op":"check","key":"a"}"#,
        ] {
            let ops = format!("{}\n\n{invalid}", r#"{"op":"delete","key":"b"}"#);
            run("batch", &ops).says(2, "line 3");
            run("batch --dry-run", &ops).says(2, "line 3");
        }
        run(
            "batch --dry-run",
            r#"{"op":"delete","key":"b","if_exists":true}"#,
        )
        .ok();
        assert_eq!(run("scan --end b --count", "").ok(), b"1\n");
        assert_eq!(
            run("scan --start b --end b --include-end --keys", "").ok(),
            b"b\n"
        );
    }
}
