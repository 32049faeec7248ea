//! The server process: startup, ready line, drain and locks, and every subcommand through a server.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use firn_testkit::address::free_address;
use firn_testkit::http::Connection;
use firn_testkit::process::child::ChildExt;
use firn_testkit::process::{Server, TestDir, spawn};

#[test]
fn the_server_prints_ready_serves_and_drains() {
    let test_dir = TestDir::new();
    let mut server = Server::start(&test_dir.path("d"), &[]);
    assert!(server.ready_line.ends_with('\n'), "{:?}", server.ready_line);
    assert!(!server.address.ends_with(":0"), "{:?}", server.ready_line);
    let mut http = Connection::open(&server.address).unwrap();
    let reply = http.request("PUT", "/v1/keys/a", b"1").unwrap();
    assert!((200..300).contains(&reply.status), "{reply:?}");
    let reply = http.request("GET", "/v1/keys/a", b"").unwrap();
    assert_eq!((reply.status, &reply.body[..]), (200, &b"1"[..]));
    assert_eq!(http.request("GET", "/v1/keys/b", b"").unwrap().status, 404);
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
    assert!(TcpStream::connect(&server.address).is_err());
    // The acknowledged write is in the data directory.
    assert_eq!(test_dir.run(&["get", "--data-dir", "d", "a"]).ok(), b"1");
}

#[test]
fn listeners_speak_dialects() {
    let test_dir = TestDir::new();
    let listen = [
        "--dialect",
        "kv-verbs/shop=127.0.0.1:0",
        "--dialect",
        "002=127.0.0.1:0",
    ];
    let mut server = Server::start(&test_dir.path("d"), &listen);
    let address = |name: &str| {
        let mut words = server.ready_line.split_whitespace();
        let found = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        found.expect("an address in the ready line").to_owned()
    };
    let mut raw = Connection::open(&address("v1-raw")).unwrap();
    assert_eq!(raw.request("PUT", "/v1/a", b"1").unwrap().status, 201);
    let mut verbs = Connection::open(&address("kv-verbs/shop")).unwrap();
    let reply = verbs.request("GET", "/kv/read/a", b"").unwrap();
    assert_eq!(reply.body, b"{\"error\":\"NOT_FOUND\"}");
    let mut native = Connection::open(&server.address).unwrap();
    let reply = native.request("GET", "/v1/keys/a", b"").unwrap();
    assert_eq!((reply.status, &reply.body[..]), (200, &b"1"[..]));
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
    let run = test_dir.run(&[
        "serve",
        "--data-dir",
        "e",
        "--dialect",
        "nonsense=127.0.0.1:0",
    ]);
    assert_eq!(run.code, 2);
    assert!(run.stderr.contains("unknown dialect"), "{}", run.stderr);
}

#[test]
fn shutdown_finishes_requests_in_flight() {
    let test_dir = TestDir::new();
    let mut server = Server::start(&test_dir.path("d"), &[]);
    // The signal arrives while a request is half sent.
    let mut stream = TcpStream::connect(&server.address).unwrap();
    stream
        .write_all(b"PUT /v1/keys/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4\r\n\r\nha")
        .unwrap();
    // Connections are accepted in order, so a reply on a second one proves that the first was accepted.
    let mut other = Connection::open(&server.address).unwrap();
    assert_eq!(other.request("GET", "/readyz", b"").unwrap().status, 200);
    server.signal("TERM");
    stream.write_all(b"lf").unwrap();
    let mut reply = String::new();
    std::io::Read::read_to_string(&mut stream, &mut reply).unwrap();
    assert!(reply.starts_with("HTTP/1.1 20"), "{reply}");
    assert_eq!(server.wait(), 0);
    assert_eq!(
        test_dir.run(&["get", "--data-dir", "d", "slow"]).ok(),
        b"half"
    );
}

#[test]
fn a_second_signal_ends_it_at_once() {
    let test_dir = TestDir::new();
    let mut server = Server::start(&test_dir.path("d"), &["--drain-timeout", "5m"]);
    let mut stream = TcpStream::connect(&server.address).unwrap();
    stream
        .write_all(b"PUT /v1/keys/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4\r\n\r\nha")
        .unwrap();
    let mut other = Connection::open(&server.address).unwrap();
    assert_eq!(other.request("GET", "/readyz", b"").unwrap().status, 200);
    server.signal("TERM");
    // Wait for the drain to start, so that the two signals are not merged into one.
    while TcpStream::connect(&server.address).is_ok() {
        std::thread::yield_now();
    }
    server.signal("TERM");
    assert_ne!(server.wait(), 0);
}

#[test]
fn one_process_holds_a_directory() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &[]);
    let output = match Server::try_start(&test_dir.path("d"), &[]) {
        Ok(_) => panic!("two servers on one directory"),
        Err(output) => output,
    };
    assert_eq!(output.code, 4, "{output:?}");
    assert!(
        output.stderr.contains("held open by another process"),
        "{output:?}"
    );
    let output = test_dir.run(&["put", "--data-dir", "d", "k", "v"]).fails(4);
    assert!(output.stderr.contains("--server"), "{}", output.stderr);
    // A reader would race with the server's compactions, and mistake deleted files for corruption.
    for reader in [&["get", "k"][..], &["scan"], &["export"], &["inspect"]] {
        let args = [reader, &["--data-dir", "d"]].concat();
        let output = test_dir.run(&args).fails(4);
        assert!(output.stderr.contains("--server"), "{}", output.stderr);
    }
    server.kill();
    test_dir.run(&["put", "--data-dir", "d", "k", "v"]).ok();
}

#[test]
fn a_port_in_use_is_reported() {
    let test_dir = TestDir::new();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let args = ["serve", "--data-dir", "d", "--http", &address];
    let output = test_dir.run(&args);
    assert_ne!(output.code, 0);
    assert!(output.stderr.contains("--http"), "{output:?}");
}

#[test]
fn a_bad_configuration_is_exit_code_two() {
    let test_dir = TestDir::new();
    let mut child = spawn(&test_dir.path("d"), &["--memory", "lots"]);
    assert_eq!(child.wait_or_kill().code(), Some(2));
    fs::write(test_dir.path("bad.toml"), "memroy = \"1GiB\"\n").unwrap();
    test_dir.run(&["serve", "--config", "bad.toml"]).fails(2);
    assert!(!test_dir.path("d").exists());
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn commands_work_against_a_server() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &[]);
    let address = server.address.as_str();
    let run = |args: &[&str], input: &[u8]| {
        let all = [args, &["--server", address]].concat();
        test_dir.run_with(&all, input)
    };
    let all: Vec<u8> = (0..=255).collect();
    run(&["put", "all", "-"], &all).ok();
    assert_eq!(run(&["get", "all"], b"").ok(), all);
    run(&["get", "none"], b"").fails(1);
    run(&["put", "all", "x", "--if-absent"], b"").fails(1);
    run(&["put", "--key-encoding", "hex", "00ff2f", "odd"], b"").ok();
    assert_eq!(
        run(&["get", "--key-encoding", "hex", "00ff2f"], b"").ok(),
        b"odd"
    );
    run(&["put", "a/b c?d", "v"], b"").ok();
    let batch =
        b"{\"op\":\"put\",\"key\":\"x\",\"value\":\"1\"}\n{\"op\":\"delete\",\"key\":\"all\"}\n";
    run(&["batch"], batch).ok();
    assert_eq!(
        run(&["scan"], b"").ok(),
        b"\\x00\\xff/\todd\na/b c?d\tv\nx\t1\n"
    );
    assert_eq!(
        run(&["scan", "--reverse", "--limit", "1", "--keys"], b"").ok(),
        b"x\n"
    );
    let lines: String = (0..3000).map(|i| format!("p/{i:05}\t{i}\n")).collect();
    run(&["import", "--from", "lines"], lines.as_bytes()).ok();
    assert_eq!(run(&["scan", "--prefix", "p/"], b"").ok(), lines.as_bytes());
    let export = run(&["export", "--format", "dump"], b"").ok();
    run(&["ns", "create", "copy"], b"").ok();
    run(&["import", "--from", "dump", "--ns", "copy"], &export).ok();
    assert_eq!(
        run(&["export", "--format", "dump", "--ns", "copy"], b"").ok(),
        export
    );
    assert_eq!(run(&["ns", "list"], b"").ok(), b"copy\ndefault\n");
    run(&["ns", "drop", "copy", "--yes"], b"").ok();
    run(&["del", "--prefix", "p/", "--yes"], b"").ok();
    run(&["del", "x"], b"").ok();
    assert_eq!(run(&["scan", "--count"], b"").ok(), b"2\n");
    run(&["health"], b"").ok();
    run(&["verify"], b"").ok();
    run(&["inspect"], b"").ok();
    run(&["checkpoint", "before"], b"").ok();
    let bench = [
        "bench",
        "--mix",
        "fillrandom,readrandom,readseq,ycsb-e",
        "--keys",
        "200",
    ];
    run(&bench, b"").ok();
}

/// A range read does not see concurrent writes.
#[test]
#[ignore = "slow: cargo xtask test"]
fn an_export_is_a_consistent_snapshot() {
    use firn_client::ScanOptions;
    use firn_client::blocking::Client;
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &["--durability", "buffered"]);
    let client = Client::connect(&server.address).unwrap();
    // More data than the buffers between server and client can hold.
    let (old, new) = (vec![b'o'; 64 << 10], vec![b'n'; 64 << 10]);
    let keys: Vec<_> = (0..400).map(|number| format!("key{number:04}")).collect();
    for key in &keys {
        client.put(key, old.clone()).unwrap();
    }
    let mut scan = client.scan(ScanOptions::default()).snapshot();
    let first = scan.next().unwrap().unwrap();
    assert_eq!(first.key, keys[0].as_bytes());
    for key in &keys {
        client.put(key, new.clone()).unwrap();
    }
    client.delete(&keys[7]).unwrap();
    for key in &keys[1..] {
        let entry = scan.next().unwrap().unwrap();
        assert_eq!(
            (&entry.key[..], &entry.value[..]),
            (key.as_bytes(), &old[..])
        );
    }
    assert!(scan.next().is_none());
    let options = ScanOptions::prefix("key000").reverse().limit(3);
    let scan = client.scan(options).snapshot();
    let found: Vec<_> = scan.map(|entry| entry.unwrap().key).collect();
    assert_eq!(found, ["key0009", "key0008", "key0006"]);
}

/// A stream without a valid trailer is truncated, so the export fails.
#[test]
fn a_truncated_stream_fails_the_export() {
    let test_dir = TestDir::new();
    let line = "{\"key\":\"a\",\"value\":\"1\",\"version\":1}\n";
    for end in ["", "{\"end\":true,\"count\":2,\"next_cursor\":null}\n"] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).unwrap();
                head.push(byte[0]);
            }
            let body = format!("{line}{end}");
            let reply = format!(
                "HTTP/1.1 200 OK\r\nContent-Type: application/x-ndjson\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(reply.as_bytes()).unwrap();
            String::from_utf8(head).unwrap()
        });
        let export = ["export", "--server", &address, "--output", "out"];
        let output = test_dir.run(&export).fails(3);
        assert!(!test_dir.path("out").exists(), "{}", output.stderr);
        let head = server.join().unwrap();
        assert!(head.contains("accept: application/x-ndjson"), "{head}");
    }
}

/// A server's size limits may be lower than those of the storage engine.
#[test]
fn oversized_entries_can_be_skipped() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &["--limits-value-bytes", "1KiB"]);
    let with = |args: &[&str]| {
        let long = "x".repeat(2000);
        let lines = format!("a\t1\nb\t{long}\nc\t3\nd\t{long}\n");
        let all = ["import", "--from", "lines", "--server", &server.address];
        test_dir.run_with(&[&all[..], args].concat(), lines.as_bytes())
    };
    let scan = || {
        test_dir
            .run(&["scan", "--server", &server.address, "--keys"])
            .ok()
    };
    let output = with(&[]).fails(4);
    let (message, key) = ("1 entries are stored; to resume, pass --skip 1", "key b: ");
    assert!(
        output.stderr.contains(message) && output.stderr.contains(key),
        "{}",
        output.stderr
    );
    assert_eq!(scan(), b"a\n");
    for args in [&["--skip-bad"][..], &["--skip-bad", "--batch-size", "1"]] {
        let output = with(args);
        let message = "2 bad entries skipped";
        assert!(output.stderr.contains(message), "{}", output.stderr);
        output.ok();
        assert_eq!(scan(), b"a\nc\n");
    }
}

#[test]
fn a_server_takes_its_settings_from_the_environment() {
    let test_dir = TestDir::new();
    let mut child = firn_testkit::process::command()
        .arg("serve")
        .env("FIRN_DATA_DIR", test_dir.path("env"))
        .env("FIRN_HTTP", "not an address")
        .current_dir(test_dir.dir.path())
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    assert_eq!(child.wait_or_kill().code(), Some(2));
}

#[test]
fn a_ttl_uses_the_server_clock() {
    let test_dir = TestDir::new();
    let batch = br#"{"op":"put","key":"k","value":"v","ttl":"30s"}"#;
    for (args, input) in [
        (&["put", "k", "v", "--ttl", "30s"][..], &b""[..]),
        (&["batch"], batch),
    ] {
        // A server that takes one request and answers nothing.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let reader = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut text = String::new();
            while !text.contains("30s") && !text.contains("expires") {
                let mut bytes = [0; 4096];
                let read = stream.read(&mut bytes).unwrap();
                assert!(read > 0, "{text}");
                text.push_str(&String::from_utf8_lossy(&bytes[..read]));
            }
            text
        });
        let output = test_dir.run_with(&[args, &["--server", &address]].concat(), input);
        assert_ne!(output.code, 0);
        let text = reader.join().unwrap();
        assert!(!text.contains("expires"), "{text}");
    }
}

/// The number of idle connections to open: as many as the file limit allows, at most 10,000.
fn idle_connections() -> usize {
    const OTHERS: usize = 300;
    let limit = firn_io::fs::os::descriptors::limit().unwrap_or(u64::MAX);
    (limit as usize).saturating_sub(OTHERS).min(10_000)
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn idle_connections_and_slow_headers_block_no_client() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &[]);
    let idle: Vec<TcpStream> = (0..idle_connections())
        .map(|i| {
            let mut stream = TcpStream::connect(&server.address).unwrap();
            if i % 2 == 0 {
                stream.write_all(b"GET /v1/keys/never HT").unwrap();
            }
            stream
        })
        .collect();
    let mut http = Connection::open(&server.address).unwrap();
    for i in 0..100 {
        let target = format!("/v1/keys/{i}?durability=buffered");
        assert_eq!(http.request("PUT", &target, b"v").unwrap().status, 204);
        let reply = http.request("GET", &format!("/v1/keys/{i}"), b"");
        assert_eq!(reply.unwrap().body, b"v");
    }
    let connections = |http: &mut Connection| {
        let page = http.request("GET", "/metrics", b"").unwrap().body;
        let page = String::from_utf8(page).unwrap();
        let line = page
            .lines()
            .find_map(|l| l.strip_prefix("firn_connections "));
        line.unwrap().parse::<usize>().unwrap()
    };
    assert!(
        connections(&mut http) > idle.len() / 2,
        "idle connections were closed too early"
    );
    drop(idle);
    // The server releases all closed connections.
    while connections(&mut http) > 1 {
        std::thread::yield_now();
    }
}

#[test]
fn changes_are_watched_from_a_version_on() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &[]);
    let address = server.address.as_str();
    // The stored result of each put takes a version too.
    for (key, value) in [("a", "1"), ("user/b", "2"), ("user/c", "3")] {
        test_dir.run(&["put", "--server", address, key, value]).ok();
    }
    let watch = |more: &[&str]| {
        let all = [&["watch", "--server", address, "--from", "1"], more].concat();
        test_dir.run(&all)
    };
    let output = watch(&["--limit", "2", "--prefix", "user/"]);
    assert!(
        output.stderr.contains("resume with --from 6"),
        "{}",
        output.stderr
    );
    let lines = String::from_utf8(output.ok()).unwrap();
    assert_eq!(
        lines,
        "3\tput\tdefault\tuser/b\t2\n5\tput\tdefault\tuser/c\t3\n"
    );
    let lines = watch(&["--limit", "1", "--format", "ndjson", "--all-namespaces"]).ok();
    assert_eq!(
        String::from_utf8(lines).unwrap(),
        "{\"op\":\"put\",\"version\":1,\"commit\":2,\"ns\":\"default\",\"key\":\"a\",\"value\":\"1\"}\n"
    );
    // A change without a value differs from a put of an empty string.
    let mut http = Connection::open(address).unwrap();
    let commands: [&[u8]; 2] = [br#"["SET","typed/s",""]"#, br#"["HSET","typed/h","f","v"]"#];
    for command in commands {
        let reply = http.request("POST", "/v1/command", command).unwrap();
        assert_eq!(reply.status, 200);
    }
    for (format, expected) in [
        ("text", ["typed/s\t", "typed/h\t\t(hash, no value)"]),
        (
            "ndjson",
            [r#"typed/s","value":""}"#, r#"typed/h","type":"hash"}"#],
        ),
    ] {
        let output = watch(&["--limit", "2", "--prefix", "typed/", "--format", format]).ok();
        let output = String::from_utf8(output).unwrap();
        let ends = output
            .lines()
            .map(|line| &line[line.find("typed/").unwrap()..]);
        assert_eq!(ends.collect::<Vec<_>>(), expected);
    }
    test_dir
        .run(&["watch", "--server", address, "--from", "99"])
        .fails(2);
    test_dir
        .run(&["watch", "--server", address, "--ns", "none"])
        .fails(1);
    let unreachable = ["watch", "--server", "127.0.0.1:1", "--patience", "100ms"];
    test_dir.run(&unreachable).fails(3);
}

/// When a watch is refused, the server accepts the start version that the error suggests.
#[test]
fn a_refused_watch_suggests_a_valid_version() {
    let test_dir = TestDir::new();
    let dir = test_dir.path("d");
    let peer = free_address();
    let node = ["--peer-addr", &peer, "--init-cluster"];
    let mut server = Server::start(&dir, &node);
    let refused = |server: &Server, from: &str, code: i32| {
        let output = test_dir
            .run(&["watch", "--server", &server.address, "--from", from])
            .fails(code);
        assert!(!output.stderr.contains("resume with"), "{output:?}");
        output.stderr
    };
    // A new store, which has no version yet.
    let refusal = refused(&server, "99", 2);
    assert!(refusal.contains("then watch from 1"), "{refusal}");
    let put = |server: &Server, key: &str| {
        test_dir
            .run(&["put", "--server", &server.address, key, "x"])
            .ok()
    };
    let first = |server: &Server, from: &str| {
        let watch = [
            "watch",
            "--server",
            &server.address,
            "--limit",
            "1",
            "--keys",
            "--from",
            from,
        ];
        String::from_utf8(test_dir.run(&watch).ok()).unwrap()
    };
    put(&server, "a");
    assert_eq!(first(&server, "1"), "1\tput\tdefault\ta\n");
    // With this setting, a node retains no changes from before its start.
    server.signal("TERM");
    server.wait();
    let server = Server::start(&dir, &[&node[..], &["--changefeed-bytes", "0"]].concat());
    let refusal = refused(&server, "1", 1);
    assert!(
        refusal.contains("--from 3 prints the retained changes"),
        "{refusal}"
    );
    put(&server, "b");
    assert_eq!(first(&server, "3"), "3\tput\tdefault\tb\n");
}

#[cfg(target_os = "linux")]
#[test]
fn threads_follow_their_settings_and_are_named_after_their_jobs() {
    let test_dir = TestDir::new();
    let flags = ["--threads-resp", "3", "--threads-background", "5"];
    let server = Server::start(&test_dir.path("d"), &flags);
    let count = |prefix: &str| {
        let threads = fs::read_dir(format!("/proc/{}/task", server.child.id())).unwrap();
        let names =
            threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
        names.filter(|name| name.starts_with(prefix)).count()
    };
    firn_testkit::wait::until("the threads have their names", || {
        let background = count("firn-flush") + count("firn-compact");
        (count("firn-resp") == 3 && background >= 5 && count("firn-http") > 0).then_some(())
    });
}

#[test]
fn hit_counts_are_exported() {
    let test_dir = TestDir::new();
    let mut server = Server::start(&test_dir.path("d"), &[]);
    let mut http = Connection::open(&server.address).unwrap();
    let value = b"cold ".repeat(100);
    http.request("PUT", "/v1/keys/a", &value).unwrap();
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
    let server = Server::start(&test_dir.path("d"), &[]);
    let mut http = Connection::open(&server.address).unwrap();
    for _ in 0..5 {
        assert_eq!(http.request("GET", "/v1/keys/a", b"").unwrap().body, value);
    }
    let page = String::from_utf8(http.request("GET", "/metrics", b"").unwrap().body).unwrap();
    for name in [
        "firn_cache_lookups_total{part=\"data\",result=\"miss\"} ",
        "firn_cache_lookups_total{part=\"data\",result=\"hit\"} ",
        "firn_cache_lookups_total{part=\"index\",result=\"hit\"} ",
        "firn_index_and_filter_bytes ",
    ] {
        let value = page.lines().find_map(|line| line.strip_prefix(name));
        assert!(value.is_some_and(|value| value != "0"), "{name} in\n{page}");
    }
}
