//! Command-line usability: aliases from other tools, the server address variable, and file format detection.

use std::fs;
use std::process::Command;

use firn_testkit::process::child::ChildExt;
use firn_testkit::process::{ProcessOutput, Server, TestDir, child, command};
use firn_testkit::wait::until;

fn run(mut command: Command) -> ProcessOutput {
    let output = child::output(&mut command);
    ProcessOutput {
        code: output.status.code().unwrap_or(-1),
        stdout: output.stdout,
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

#[test]
fn one_variable_names_the_server_for_all_verbs() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    let firn = |words: &str| {
        let mut command = command();
        command
            .args(words.split(' '))
            .env("FIRN_SERVER", &server.address);
        run(command)
    };
    firn("set user/1 Ada").ok();
    assert_eq!(firn("get user/1").ok(), b"Ada");
    assert_eq!(firn("ls user/").ok(), b"user/1\tAda\n");
    assert_eq!(firn("scan user/ --keys").ok(), b"user/1\n");
    firn("scan user/ --prefix user/").fails(2);
    assert!(firn("verify").text().starts_with("clean"));
    assert!(firn("inspect").text().contains("last_version"));
    firn("checkpoint copy").ok();
    firn("health").ok();
    firn("user list").ok();
    firn("rm user/1").ok();
    firn("get user/1").fails(1);
    assert!(firn("help scan").text().contains("--reverse"));
    // The server's configuration ignores the client's environment variables.
    for name in ["FIRN_SERVER", "FIRN_CA", "FIRN_TOKEN", "FIRN_PASSWORD"] {
        let mut checks = command();
        run({
            checks.args(["config", "check"]).env(name, "x");
            checks
        })
        .ok();
    }
    // A flag overrides the variable.
    let other = firn("get a --server 127.0.0.1:1").fails(3);
    assert!(other.stderr.contains("http://127.0.0.1:1:"), "{other:?}");
}

#[test]
fn names_are_escaped_for_the_terminal() {
    let name = "no\u{1b}[31mne";
    let output = TestDir::new().run(&["verify", name]).fails(2);
    assert!(output.stderr.contains("no\\u{1b}[31mne"), "{output:?}");
    assert!(!output.stderr.contains('\u{1b}'), "{output:?}");
}

#[test]
fn an_address_without_a_host_is_refused() {
    let refused = TestDir::new()
        .run(&["get", "a", "--server", "18080"])
        .fails(2);
    assert!(refused.stderr.contains("127.0.0.1:18080"), "{refused:?}");
}

#[test]
fn health_probes_the_listen_address() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    let port = server.address.rsplit_once(':').unwrap().1;
    let mut container_command = command();
    container_command
        .arg("health")
        .env("FIRN_HTTP", format!("0.0.0.0:{port}"));
    run(container_command).ok();
    let file = test_dir.path("firn.toml");
    fs::write(&file, format!("http = \"{}\"\n", server.address)).unwrap();
    let mut service_command = command();
    service_command.arg("health").env("FIRN_CONFIG", &file);
    run(service_command).ok();
    let dialect = ["--http-dialect", "kv-json"];
    let server = Server::start(&test_dir.path("old"), &dialect);
    let mut dialect_command = command();
    dialect_command
        .arg("health")
        .env("FIRN_HTTP", &server.address);
    dialect_command.env("FIRN_HTTP_DIALECT", "kv-json");
    run(dialect_command).ok();
}

#[test]
fn directories_are_named_without_a_flag() {
    let test_dir = TestDir::new();
    test_dir.run(&["put", "a", "1", "--data-dir", "data"]).ok();
    assert!(
        test_dir
            .run(&["verify", "data"])
            .text()
            .starts_with("clean")
    );
    assert!(
        test_dir
            .run(&["inspect", "data"])
            .text()
            .contains("last_version")
    );
}

#[test]
fn import_detects_the_file_format() {
    let test_dir = TestDir::new();
    for (name, text) in [
        ("people.csv", "key,value\nu/1,Ada\n"),
        ("object.json", "{\"u/2\": \"Grace\"}"),
        ("lines.ndjson", "{\"key\":\"u/3\",\"value\":\"Eve\"}\n"),
    ] {
        fs::write(test_dir.path(name), text).unwrap();
        test_dir.run(&["import", name, "--data-dir", "data"]).ok();
    }
    let all = test_dir.run(&["scan", "--data-dir", "data"]).ok();
    assert_eq!(all, b"u/1\tAda\nu/2\tGrace\nu/3\tEve\n");
    fs::write(test_dir.path("rows.tsv"), "a\t1\n").unwrap();
    let either = test_dir
        .run(&["import", "rows.tsv", "--data-dir", "data"])
        .fails(2);
    assert!(either.stderr.contains("--format lines"), "{either:?}");
    let stdin = |input: &[u8]| test_dir.run_with(&["import", "--data-dir", "data"], input);
    stdin(b"key,value\nu/4,Bob\n").ok();
    assert_eq!(
        test_dir.run(&["get", "u/4", "--data-dir", "data"]).ok(),
        b"Bob"
    );
    assert!(stdin(b"words\n").fails(2).stderr.contains("--format"));
}

/// However a benchmark ends, it leaves nothing on the server or in the temporary directory.
#[test]
fn a_benchmark_cleans_up() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    fs::create_dir(test_dir.path("tmp")).unwrap();
    let firn = |words: &[&str]| {
        let mut command = command();
        command
            .args(words)
            .env("FIRN_SERVER", &server.address)
            .env("TMPDIR", test_dir.path("tmp"));
        command
    };
    let address = server.address.as_str();
    run(firn(&["bench", "--server", address, "--keys", "100"])).ok();
    assert_eq!(run(firn(&["ns", "list"])).ok(), b"default\n");
    for server in [&["--server", address][..], &[]] {
        let many = [&["bench", "--keys", "100000000"], server].concat();
        let mut child = firn(&many)
            .stdout(std::process::Stdio::null())
            .spawn()
            .unwrap();
        let has_begun = || {
            let names = run(firn(&["ns", "list"])).ok();
            names != b"default\n" || fs::read_dir(test_dir.path("tmp")).unwrap().count() > 0
        };
        until("the benchmark does not start", || has_begun().then_some(()));
        child::signal(&child, "TERM");
        child.wait_or_kill();
        assert!(!has_begun(), "{server:?}");
    }
}

/// The signal comes as soon as the directory exists.
#[test]
fn an_early_signal_leaves_no_temporary_directory() {
    const ROUNDS: usize = 20;
    let test_dir = TestDir::new();
    let tmp = test_dir.path("tmp");
    fs::create_dir(&tmp).unwrap();
    let is_empty = || fs::read_dir(&tmp).unwrap().next().is_none();
    for round in 0..ROUNDS {
        let mut bench = command();
        bench.args(["bench", "--keys", "100000000"]);
        bench.env("TMPDIR", &tmp);
        let mut bench = bench.stderr(std::process::Stdio::null()).spawn().unwrap();
        while is_empty() {
            assert!(bench.try_wait().unwrap().is_none());
            std::thread::yield_now();
        }
        child::terminate_at_once(&bench);
        bench.wait_or_kill();
        assert!(is_empty(), "round {round}");
    }
}

/// The first Ctrl-C starts a cleanup that waits for the stopped server. The second exits without it.
#[cfg(target_os = "linux")]
#[test]
fn a_second_signal_ends_a_benchmark_at_once() {
    child::stop_ignoring_signals();
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    let address = server.address.as_str();
    let mut bench = command();
    bench.args(["bench", "--keys", "100000000", "--server", address]);
    bench.stdout(std::process::Stdio::null());
    let bench = bench.stderr(std::process::Stdio::piped()).spawn().unwrap();
    // The benchmark installs its signal handler before it writes the first key.
    until("the benchmark writes nothing", || {
        let listed = test_dir.run(&["ns", "list", "--server", address]);
        let mut names = listed.text().lines();
        let name = names.find(|name| name.starts_with("firn-bench-"))?;
        let scan = ["scan", "--limit", "1", "--ns", name, "--server", address];
        (!test_dir.run(&scan).ok().is_empty()).then_some(())
    });
    server.signal("STOP");
    child::signal(&bench, "INT");
    // Two signals that arrive together count as one. So wait for the second `firn-signals` thread, which starts once
    // the first signal is handled.
    until("the first signal is not handled", || {
        let threads = fs::read_dir(format!("/proc/{}/task", bench.id())).unwrap();
        let names = threads.filter_map(|task| fs::read(task.ok()?.path().join("comm")).ok());
        (names.filter(|name| name == b"firn-signals\n").count() == 2).then_some(())
    });
    child::signal(&bench, "INT");
    let output = bench.output_or_kill();
    assert_eq!(output.status.code(), Some(130));
    // This message shows that the second signal ended the process. A cleanup timeout prints a different one.
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("may still exist; remove it with: firn ns drop firn-bench-"),
        "{stderr}"
    );
}
