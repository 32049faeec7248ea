//! Every subcommand on a local data directory: round trips, exit codes, bad input.

use std::fs;

use firn_server::config::Machine;
use firn_testkit::address::free_address;
use firn_testkit::process::child::ChildExt;
use firn_testkit::process::{TestDir, child, command};

/// Keys and values that break code that is not binary-safe.
fn odd_values() -> Vec<(Vec<u8>, Vec<u8>)> {
    let all: Vec<u8> = (0..=255).collect();
    vec![
        (b"".to_vec(), b"the empty key".to_vec()),
        (b"empty".to_vec(), b"".to_vec()),
        (b"all".to_vec(), all.clone()),
        (b"lines".to_vec(), b"a\nb\r\n\tc\n\n".to_vec()),
        (b"large".to_vec(), all.repeat(4000)),
        (all, b"every byte as a key".to_vec()),
    ]
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn dir_with_odd_values() -> TestDir {
    let test_dir = TestDir::new();
    for (key, value) in odd_values() {
        let args = [
            "put",
            "--data-dir",
            "d",
            "--key-encoding",
            "hex",
            &hex(&key),
            "-",
        ];
        test_dir.run_with(&args, &value).ok();
    }
    test_dir
}

#[test]
fn values_round_trip_byte_for_byte() {
    let test_dir = dir_with_odd_values();
    for (key, value) in odd_values() {
        let args = [
            "get",
            "--data-dir",
            "d",
            "--key-encoding",
            "hex",
            &hex(&key),
        ];
        assert_eq!(test_dir.run(&args).ok(), value);
    }
    fs::write(test_dir.path("file"), b"from a file\0").unwrap();
    test_dir
        .run(&["put", "--data-dir", "d", "k", "--file", "file"])
        .ok();
    assert_eq!(
        test_dir.run(&["get", "--data-dir", "d", "k"]).ok(),
        b"from a file\0"
    );
    test_dir
        .run(&["put", "--data-dir", "d", "k", "argument"])
        .ok();
    assert_eq!(
        test_dir.run(&["get", "--data-dir", "d", "k"]).ok(),
        b"argument"
    );
}

#[test]
fn a_missing_key_is_exit_code_one() {
    let test_dir = TestDir::new();
    test_dir.run(&["put", "--data-dir", "d", "a", "1"]).ok();
    let output = test_dir.run(&["get", "--data-dir", "d", "b"]).fails(1);
    assert!(output.stdout.is_empty());
    assert!(output.stderr.contains("no key b"), "{}", output.stderr);
    test_dir
        .run(&["del", "--data-dir", "d", "a", "never-there"])
        .ok();
    test_dir.run(&["get", "--data-dir", "d", "a"]).fails(1);
}

#[test]
fn conditions() {
    let test_dir = TestDir::new();
    let put = |args: &[&str]| test_dir.run(&[&["put", "--data-dir", "d"], args].concat());
    put(&["k", "0", "--if-exists"]).fails(1);
    let version = put(&["k", "1", "--if-absent", "--print-version"]).ok();
    let version = String::from_utf8(version).unwrap().trim().to_owned();
    put(&["k", "2", "--if-absent"]).fails(1);
    put(&["k", "2", "--if-version", "999999"]).fails(1);
    assert_eq!(test_dir.run(&["get", "--data-dir", "d", "k"]).ok(), b"1");
    put(&["k", "2", "--if-version", &version]).ok();
    put(&["k", "3", "--if-exists"]).ok();
    assert_eq!(test_dir.run(&["get", "--data-dir", "d", "k"]).ok(), b"3");
}

#[test]
fn wrong_command_lines_are_exit_code_two() {
    let test_dir = TestDir::new();
    for args in [
        &["steal"][..],
        &[],
        &["get"],
        &["put", "k"],
        &["put", "k", "v", "--file", "f"],
        &["put", "k", "--file", "not-there", "--data-dir", "d"],
        &["get", "k", "--server", "a:1", "--data-dir", "d"],
        &["get", "k", "--data-dir", "d", "--key-encoding", "hex", "zz"],
        &["scan", "--start", "b", "--end", "a", "--data-dir", "d"],
        &["scan", "--prefix", "b", "--end", "c", "--data-dir", "d"],
        &["scan", "--values", "--separator", "\\q", "--data-dir", "d"],
        &["put", "k", "v", "--ttl", "soon", "--data-dir", "d"],
        &["put", "k", "v", "--memory", "lots", "--data-dir", "d"],
        &["import", "--data-dir", "d"],
        &["serve", "--no-such-flag"],
    ] {
        test_dir.run(args).fails(2);
    }
    // None of the failed commands stored data.
    assert!(
        !test_dir.path("d").exists() || test_dir.run(&["scan", "--data-dir", "d"]).ok().is_empty()
    );
}

#[test]
fn read_commands_do_not_create_a_store() {
    let test_dir = TestDir::new();
    assert_ne!(test_dir.run(&["get", "--data-dir", "d", "k"]).code, 0);
    assert_ne!(test_dir.run(&["scan", "--data-dir", "d"]).code, 0);
    test_dir.run(&["verify", "--data-dir", "d"]).fails(2);
    test_dir.run(&["inspect", "--data-dir", "d"]).fails(2);
    assert!(!test_dir.path("d").exists());
}

#[test]
fn scans() {
    let test_dir = TestDir::new();
    let lines = b"a\t1\nb/1\t2\nb/2\t3\nb0\t4\nc\t5\n";
    test_dir
        .run_with(&["import", "--data-dir", "d", "--from", "lines"], lines)
        .ok();
    let scan = |args: &[&str]| {
        let output = test_dir.run(&[&["scan", "--data-dir", "d"], args].concat());
        String::from_utf8(output.ok()).unwrap()
    };
    assert_eq!(scan(&[]).as_bytes(), lines);
    assert_eq!(scan(&["--prefix", "b/"]), "b/1\t2\nb/2\t3\n");
    assert_eq!(
        scan(&["--start", "b", "--end", "c", "--keys"]),
        "b/1\nb/2\nb0\n"
    );
    assert_eq!(scan(&["--reverse", "--limit", "2"]), "c\t5\nb0\t4\n");
    assert_eq!(scan(&["--limit", "0"]), "");
    assert_eq!(scan(&["--count"]), "5\n");
    assert_eq!(scan(&["--values", "--separator", "\\n"]), "1\n2\n3\n4\n5\n");
    assert_eq!(
        scan(&["--values", "--separator", "\\x2c\\0"]),
        "1,\x002,\x003,\x004,\x005,\0"
    );
    assert_eq!(scan(&["--format", "raw", "--prefix", "c"]), "c5");
    let json: serde_json::Value = serde_json::from_str(&scan(&["--format", "json"])).unwrap();
    assert_eq!(json.as_array().unwrap().len(), 5);
    assert_eq!(json[4]["key"], "c");
    let empty = scan(&["--format", "json", "--prefix", "none"]);
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&empty).unwrap(),
        serde_json::json!([])
    );
    let ndjson = scan(&["--format", "ndjson"]);
    assert_eq!(ndjson.lines().last(), Some("{\"end\":true,\"count\":5}"));
    let table = scan(&["--format", "table", "--prefix", "a"]);
    assert!(
        table.starts_with("key") && table.lines().count() == 2,
        "{table}"
    );
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    let test_dir = TestDir::new();
    let lines: String = (0..20_000).map(|i| format!("key{i:06}\tvalue\n")).collect();
    test_dir
        .run_with(
            &["import", "--data-dir", "d", "--from", "lines"],
            lines.as_bytes(),
        )
        .ok();
    let mut child = firn_testkit::process::command()
        .args(["scan", "--data-dir"])
        .arg(test_dir.path("d"))
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.output_or_kill();
    assert_eq!(output.status.code(), Some(0));
    assert!(
        output.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Names of the temporary files of unfinished exports.
fn partials(test_dir: &TestDir) -> Vec<String> {
    let names = fs::read_dir(test_dir.dir.path()).unwrap();
    names
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.ends_with(".partial"))
        .collect()
}

/// An interrupted or failed export leaves neither an output file nor a partial file.
#[test]
fn broken_exports_leave_nothing() {
    child::stop_ignoring_signals();
    let test_dir = TestDir::new();
    for (signal, code) in [("INT", 130), ("TERM", 143), ("HUP", 129)] {
        // A server that takes the request and never answers.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let mut export = command()
            .args(["export", "--server", &address, "--output", "out"])
            .current_dir(test_dir.dir.path())
            .spawn()
            .unwrap();
        let _connection = silent.accept().unwrap();
        while partials(&test_dir).is_empty() {
            std::thread::yield_now();
        }
        child::signal(&export, signal);
        assert_eq!(export.wait_or_kill().code(), Some(code));
        assert!(partials(&test_dir).is_empty() && !test_dir.path("out").exists());
    }
    let unreachable = ["export", "--server", "127.0.0.1:1", "--output", "out"];
    test_dir.run(&unreachable).fails(3);
    assert!(partials(&test_dir).is_empty() && !test_dir.path("out").exists());
}

#[test]
fn exports_round_trip() {
    let test_dir = dir_with_odd_values();
    let all = test_dir
        .run(&["scan", "--data-dir", "d", "--format", "text"])
        .ok();
    for (format, kind) in [("ndjson", "ndjson"), ("dump", "dump")] {
        let export = test_dir
            .run(&["export", "--data-dir", "d", "--format", format])
            .ok();
        let copy = format!("copy-{kind}");
        test_dir
            .run_with(&["import", "--data-dir", &copy, "--from", kind], &export)
            .ok();
        assert_eq!(
            test_dir.run(&["scan", "--data-dir", &copy]).ok(),
            all,
            "{format}"
        );
        let file = [
            "export",
            "--data-dir",
            "d",
            "--format",
            format,
            "--output",
            "out",
        ];
        test_dir.run(&file).ok();
        assert_eq!(fs::read(test_dir.path("out")).unwrap(), export);
        // A truncated export is refused, or reported as having no trailer.
        let truncated = &export[..export.len() - 10];
        let output = test_dir.run_with(&["import", "--data-dir", "cut", "--from", kind], truncated);
        assert!(
            output.code != 0 || output.stderr.contains("no trailer"),
            "{output:?}"
        );
    }
    assert!(partials(&test_dir).is_empty());
    let mut damaged = test_dir
        .run(&["export", "--data-dir", "d", "--format", "dump"])
        .ok();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    test_dir
        .run_with(&["import", "--data-dir", "x", "--from", "dump"], &damaged)
        .fails(5);
}

/// An export writes into a special file instead of replacing it. For a symlink, it replaces the target.
#[test]
fn exports_follow_links_and_special_files() {
    use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
    let test_dir = TestDir::new();
    test_dir.run(&["put", "--data-dir", "d", "k", "v"]).ok();
    let export = |out: &str| test_dir.run(&["export", "--data-dir", "d", "--output", out]);
    let expected = test_dir.run(&["export", "--data-dir", "d"]).ok();

    let pipe = test_dir.path("pipe");
    let created = std::process::Command::new("mkfifo").arg(&pipe).status();
    assert!(created.unwrap().success());
    let reader = std::thread::spawn({
        let pipe = pipe.clone();
        move || fs::read(pipe).unwrap()
    });
    export("pipe").ok();
    assert_eq!(reader.join().unwrap(), expected);
    assert!(fs::metadata(&pipe).unwrap().file_type().is_fifo());
    export("/dev/null").ok();

    fs::create_dir(test_dir.path("sub")).unwrap();
    fs::write(test_dir.path("sub/old"), b"{\"end\":true,\"count\":0}\n").unwrap();
    fs::set_permissions(test_dir.path("sub/old"), fs::Permissions::from_mode(0o600)).unwrap();
    symlink("sub/old", test_dir.path("link")).unwrap();
    symlink("sub/new", test_dir.path("dangling")).unwrap();
    for (link, target) in [("link", "sub/old"), ("dangling", "sub/new")] {
        export(link).ok();
        assert_eq!(fs::read(test_dir.path(target)).unwrap(), expected);
        assert!(
            fs::symlink_metadata(test_dir.path(link))
                .unwrap()
                .is_symlink()
        );
    }
    let mode = fs::metadata(test_dir.path("sub/old"))
        .unwrap()
        .permissions();
    assert_eq!(mode.mode() & 0o777, 0o600);
    // An existing `.partial` file belongs to the user and is left unchanged.
    fs::write(test_dir.path("out.partial"), b"mine").unwrap();
    export("out").ok();
    assert_eq!(fs::read(test_dir.path("out.partial")).unwrap(), b"mine");
    export("sub").fails(2);
    symlink("loop", test_dir.path("loop")).unwrap();
    export("loop").fails(2);
}

const STANZAS: &str = "\
Package: zlib
Version: 1
Description: compression
 with a second line

Package: apt
Version: 2

Package: zlib
Version: 3

";

#[test]
fn stanzas_round_trip_byte_for_byte() {
    let test_dir = TestDir::new();
    let import = ["import", "--data-dir", "d", "--from", "deb822", "-"];
    let output = test_dir.run_with(&import, STANZAS.as_bytes());
    assert!(
        output
            .stderr
            .contains("1 duplicate keys, the first is zlib"),
        "{}",
        output.stderr
    );
    output.ok();
    let values = test_dir
        .run(&["scan", "--data-dir", "d", "--values", "--separator", "\\n"])
        .ok();
    let expected = "Package: apt\nVersion: 2\n\nPackage: zlib\nVersion: 3\n\n";
    assert_eq!(String::from_utf8(values).unwrap(), expected);
    let other = [
        "import",
        "--data-dir",
        "v",
        "--from",
        "deb822",
        "--key-field",
        "version",
    ];
    test_dir.run_with(&other, STANZAS.as_bytes()).ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "v", "--keys"]).ok(),
        b"1\n2\n3\n"
    );
    // A stanza without the key field fails the import, or is skipped with `--skip-bad`.
    let bad = "Package: a\n\nNo: key\n\nPackage: b\n";
    let import = ["import", "--data-dir", "e", "--from", "deb822"];
    let output = test_dir.run_with(&import, bad.as_bytes()).fails(2);
    assert!(output.stderr.contains("line 3"), "{}", output.stderr);
    // If the first stanza lacks the key field, the error suggests `--key`.
    let other = test_dir.run_with(&import, b"Name: a\nOf: b\n").fails(2);
    assert!(other.stderr.contains("--key"), "{}", other.stderr);
    let skip = [&import[..], &["--skip-bad"]].concat();
    test_dir.run_with(&skip, bad.as_bytes()).ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "e", "--keys"]).ok(),
        b"a\nb\n"
    );
}

#[test]
fn directories_are_imported() {
    let test_dir = TestDir::new();
    fs::create_dir_all(test_dir.path("tree/sub")).unwrap();
    fs::write(test_dir.path("tree/one"), b"1").unwrap();
    fs::write(test_dir.path("tree/sub/two"), b"\x00\xff").unwrap();
    fs::write(test_dir.path("tree/empty"), b"").unwrap();
    let import = [
        "import",
        "--data-dir",
        "d",
        "--from",
        "dir",
        "tree",
        "--prefix",
        "p/",
    ];
    test_dir.run(&import).ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d", "--keys"]).ok(),
        b"p/empty\np/one\np/sub/two\n"
    );
    assert_eq!(
        test_dir.run(&["get", "--data-dir", "d", "p/sub/two"]).ok(),
        b"\x00\xff"
    );
    test_dir
        .run(&[&import[..], &["--repeat", "3"]].concat())
        .ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d", "--count"]).ok(),
        b"12\n"
    );
    test_dir
        .run(&["import", "--data-dir", "d", "--from", "dir", "not-there"])
        .fails(2);
}

/// Symlinks to files are imported as files. Skipped entries are reported.
#[test]
fn links_are_imported_and_other_files_are_reported() {
    use std::os::unix::fs::symlink;
    let test_dir = TestDir::new();
    fs::create_dir_all(test_dir.path("tree/sub")).unwrap();
    fs::create_dir_all(test_dir.path("old")).unwrap();
    fs::write(test_dir.path("elsewhere"), b"1").unwrap();
    symlink("../elsewhere", test_dir.path("tree/link")).unwrap();
    symlink("nowhere", test_dir.path("tree/broken")).unwrap();
    symlink("sub", test_dir.path("tree/to-sub")).unwrap();
    let created = std::process::Command::new("mkfifo")
        .arg(test_dir.path("tree/pipe"))
        .status();
    assert!(created.unwrap().success());
    let output = test_dir.run(&["import", "--data-dir", "d", "--from", "dir", "tree"]);
    assert!(
        output.stderr.contains("3 paths") && output.stderr.contains("tree/broken"),
        "{}",
        output.stderr
    );
    output.ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d"]).ok(),
        b"link\t1\n"
    );
    fs::write(test_dir.path("elsewhere"), b"a:1\n").unwrap();
    symlink("../elsewhere", test_dir.path("old/wal_1.log")).unwrap();
    let old = ["import", "--data-dir", "e", "--from", "kv-json", "old"];
    test_dir.run(&old).ok();
    assert_eq!(test_dir.run(&["scan", "--data-dir", "e"]).ok(), b"a\t1\n");
}

#[test]
fn damaged_files_of_other_systems_are_reported() {
    let test_dir = TestDir::new();
    fs::create_dir(test_dir.path("old")).unwrap();
    let good = b"1700000000;1;1;a;1\n";
    let rest = b"1700000001;1;1;b;2\n";
    let file = [&good[..], b"1700000001;1;9;x;cut\n", rest].concat();
    fs::write(test_dir.path("old/1.dat"), &file).unwrap();
    let import = ["import", "--data-dir", "d", "--from", "001", "old", "-q"];
    let output = test_dir.run(&import).fails(5);
    assert!(
        output.stderr.contains("1.dat: bytes 19 to 40 are damaged"),
        "{}",
        output.stderr
    );
    assert_eq!(test_dir.run(&["scan", "--data-dir", "d"]).ok(), b"a\t1\n");
    let output = test_dir.run(&[&import[..], &["--skip-bad"]].concat());
    assert!(output.stderr.contains("are damaged"), "{}", output.stderr);
    output.ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d"]).ok(),
        b"a\t1\nb\t2\n"
    );
    // An incomplete last record is reported, but does not fail the import.
    fs::write(test_dir.path("old/1.dat"), &file[..35]).unwrap();
    let output = test_dir.run(&import);
    assert!(
        output.stderr.contains("incomplete last record at byte 19"),
        "{}",
        output.stderr
    );
    output.ok();
    // The error for an oversized record names its file.
    let key = "k".repeat(70_000);
    let long = format!("1700000000;{};1;{key};1\n", key.len());
    fs::write(test_dir.path("old/1.dat"), long).unwrap();
    let output = test_dir.run(&import).fails(4);
    assert!(output.stderr.contains("in old/1.dat"), "{}", output.stderr);
}

#[test]
fn files_of_other_systems_are_imported() {
    let test_dir = TestDir::new();
    let write = |name: &str, bytes: &[u8]| {
        let path = test_dir.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    };
    // A protobuf log entry: ID, operation (2: put), key, value.
    let entry = b"\x0b\x00\x00\x00\x08\x01\x10\x02\x1a\x02v1\x22\x01x";
    let blob = b"\x02\x00\x00\x00qu\x01\x00\x00\x00\x00x";
    let sum = crc32c::crc32c(blob).to_le_bytes();
    let length = [u8::try_from(blob.len()).unwrap(), 0, 0, 0];
    write("000/sstable.db", b"{\"key\":\"kv\",\"value\":\"x\"}\n");
    write(
        "001/1700000000.dat",
        b"1700000000;2;1;pr;x\n1700000001;4;0;kept;\n",
    );
    write("002/wal/kv.log", entry);
    write("003/seg_1.dat", &[&length[..], blob, &sum].concat());
    write(
        "004/wal/wal-1.wal",
        b"{\"op\":\"put\",\"k\":\"ve\",\"v\":\"x\",\"ts\":1}\n",
    );
    test_dir
        .run(&["put", "--data-dir", "d", "kept", "until 001 deletes it"])
        .ok();
    for kind in ["000", "001", "002", "003", "004"] {
        test_dir
            .run(&["import", "--data-dir", "d", "--from", kind, kind])
            .ok();
    }
    let all = test_dir.run(&["scan", "--data-dir", "d"]).ok();
    assert_eq!(all, b"kv\tx\npr\tx\nqu\tx\nv1\tx\nve\tx\n");
    let none = test_dir.run(&["import", "--data-dir", "d", "--from", "query", "001"]);
    assert!(none.fails(2).stderr.contains("no file matches seg_*.dat"));
}

#[test]
fn imports_resume_and_dry_run() {
    let test_dir = TestDir::new();
    let import = ["import", "--data-dir", "d", "--from", "lines"];
    let with =
        |args: &[&str]| test_dir.run_with(&[&import[..], args].concat(), b"a\t1\nb\t2\nc\t3\n");
    with(&["--dry-run"]).ok();
    assert!(!test_dir.path("d").exists());
    with(&["--skip", "2"]).ok();
    assert_eq!(test_dir.run(&["scan", "--data-dir", "d"]).ok(), b"c\t3\n");
    let output = test_dir.run_with(&import, b"a\t1\nno tab\nc\t3\n").fails(2);
    assert!(output.stderr.contains("line 2"), "{}", output.stderr);
    let output = test_dir.run_with(&[&import[..], &["--quiet"]].concat(), b"a\t1\n");
    assert!(output.stderr.is_empty(), "{}", output.stderr);
    let long = [b"k".repeat(70_000), b"\tv\n".to_vec()].concat();
    let output = test_dir.run_with(&import, &long).fails(4);
    assert!(output.stderr.contains("key_bytes"), "{}", output.stderr);
}

/// An import that ends early stores the complete records and prints how to resume.
#[test]
fn a_failed_import_explains_how_to_resume() {
    let test_dir = TestDir::new();
    let import = |dir: &str, kind: &str, args: &[&str], input: &[u8]| {
        let all = [&["import", "--data-dir", dir, "--from", kind], args].concat();
        test_dir.run_with(&all, input)
    };
    let assert_resume_hint =
        |output: firn_testkit::process::ProcessOutput, stored: u64, skip: u64| {
            let message = format!("{stored} entries are stored; to resume, pass --skip {skip}\n");
            assert!(output.stderr.contains(&message), "{}", output.stderr);
        };
    assert_resume_hint(
        import("a", "lines", &[], b"a\t1\nbad\nc\t3\n").fails(2),
        1,
        1,
    );
    // The resume position includes the skipped records, even after a failure in the first batch.
    let bad = b"a\t1\nb\t2\nbad\nd\t4\n";
    assert_resume_hint(import("b", "lines", &["--skip", "1"], bad).fails(2), 1, 2);
    assert_resume_hint(import("b", "lines", &["--skip", "2"], bad).fails(2), 0, 2);
    // Skipped records are not validated.
    import("b", "lines", &["--skip", "3"], bad).ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "b"]).ok(),
        b"b\t2\nd\t4\n"
    );
    let output = import("n", "lines", &["--dry-run"], bad).fails(2);
    assert!(
        output
            .stderr
            .contains("stop after 2 entries; nothing was stored"),
        "{}",
        output.stderr
    );
    // A truncated dump, and a wrong trailer.
    let dump = test_dir
        .run(&["export", "--data-dir", "b", "--format", "dump"])
        .ok();
    assert_resume_hint(
        import("c", "dump", &[], &dump[..dump.len() - 3]).fails(5),
        2,
        2,
    );
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "c"]).ok(),
        b"b\t2\nd\t4\n"
    );
    let short = b"{\"key\":\"a\",\"value\":\"1\"}\n{\"end\":true,\"count\":2}\n";
    assert_resume_hint(import("t", "ndjson", &[], short).fails(5), 1, 1);
    // A missing directory yields no records, so there is no resume hint.
    let output = import("x", "dir", &["nowhere"], b"").fails(2);
    assert!(!output.stderr.contains("to resume"), "{}", output.stderr);
}

/// A signal stops an import immediately, and the records reported as stored are stored.
#[test]
fn an_interrupted_import_explains_how_to_resume() {
    use std::io::{Read as _, Write as _};
    use std::process::Stdio;
    let test_dir = TestDir::new();
    let mut import = command()
        .args(["import", "--data-dir", "d", "--from", "lines"])
        .args(["--batch-size", "1", "--durability", "buffered"])
        .current_dir(test_dir.dir.path())
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = import.stdin.take().unwrap();
    // Exceeds the import's read-ahead, so some records are stored by the time the pipe is full.
    for number in 0..30_000 {
        writeln!(input, "key{number:06}\tvalue").unwrap();
    }
    let kill = std::process::Command::new("kill")
        .args(["-TERM", &import.id().to_string()])
        .status();
    assert!(kill.unwrap().success());
    let mut stderr = String::new();
    let mut stderr_pipe = import.stderr.take().unwrap();
    stderr_pipe.read_to_string(&mut stderr).unwrap();
    assert_eq!(import.wait_or_kill().code(), Some(143), "{stderr}");
    let (_, skip) = stderr.trim().rsplit_once(' ').unwrap();
    let skip: u64 = skip.parse().expect(&stderr);
    assert!(skip > 0, "{stderr}");
    let count = test_dir.run(&["scan", "--data-dir", "d", "--count"]).ok();
    let count: u64 = String::from_utf8(count).unwrap().trim().parse().unwrap();
    assert!(count >= skip, "{count} of {skip}");
}

#[test]
fn flags_of_other_formats_are_refused() {
    let test_dir = TestDir::new();
    for (args, expected) in [
        (&["--from", "kv-json"][..], "pass a directory"),
        (&["--format", "dir", "-"], "pass a directory"),
        (&["--from", "lines", "--repeat", "2"], "--repeat requires"),
        (&["--from", "lines", "--key", "x"], "--key requires"),
    ] {
        let all = [&["import", "--data-dir", "d"], args].concat();
        let output = test_dir.run(&all).fails(2);
        assert!(output.stderr.contains(expected), "{}", output.stderr);
    }
}

#[test]
fn a_batch_reads_printed_keys() {
    let test_dir = TestDir::new();
    let batch = |encoding: &str, ops: &[serde_json::Value]| {
        let lines = Vec::from_iter(ops.iter().map(ToString::to_string));
        let args = ["batch", "--data-dir", "d", "--key-encoding", encoding];
        test_dir.run_with(&args, lines.join("\n").as_bytes())
    };
    let put = |key: &str| serde_json::json!({"op": "put", "key": key, "value": ""});
    let delete = |prefix: &str, end: Option<&str>| {
        [serde_json::json!({"op": "delete_range", "prefix": prefix, "end": end})]
    };
    let stored = || test_dir.run(&["scan", "--data-dir", "d", "--tuples"]).ok();

    batch("tuple", &[put(r#"("a", 1)"#), put(r#"("a", 2)"#)]).ok();
    batch("escaped", &[put(r"\x02a\x00\xffx\x00")]).ok();
    let other_tenant = test_dir
        .run(&[
            "scan",
            "--data-dir",
            "d",
            "--tuples",
            "--reverse",
            "--limit",
            "1",
        ])
        .ok();
    batch("tuple", &delete(r#"("a",)"#, Some(r#"("a", 2)"#))).ok();
    assert_eq!(stored(), [&b"(\"a\", 2)\t\n"[..], &other_tenant].concat());
    for end in [Some(r#"("b",)"#), None] {
        batch("tuple", &delete(r#"("a",)"#, end)).ok();
        assert_eq!(stored(), other_tenant);
    }

    batch("tuple", &delete("()", None)).says(2, "or else all");
    batch("tuple", &[put("a"), put("(a")]).says(2, "line 2: (a is not a tuple");
    let both = serde_json::json!({"op": "delete", "key": "61", "key_b64": "Yg=="});
    batch("hex", &[both]).says(2, "mutually exclusive");
    assert_eq!(stored(), other_tenant);

    batch("text", &[put(r#"("a", 1)"#)]).says(0, "pass --key-encoding tuple");
    test_dir
        .run(&["get", "--data-dir", "d", r#"("a", 1)"#])
        .ok();
}

#[test]
fn batches_are_atomic() {
    let test_dir = TestDir::new();
    let batch = |text: &str| test_dir.run_with(&["batch", "--data-dir", "d"], text.as_bytes());
    batch(
        "{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}\n\n\
         {\"op\":\"put\",\"key_b64\":\"/w==\",\"value_b64\":\"AA==\"}\n",
    )
    .ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d"]).ok(),
        b"a\t1\n\\xff\t\\x00\n"
    );
    // If one condition fails, no part of the batch is written.
    batch(
        "{\"op\":\"put\",\"key\":\"b\",\"value\":\"1\"}\n\
         {\"op\":\"put\",\"key\":\"a\",\"value\":\"2\",\"if_absent\":true}\n",
    )
    .fails(1);
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d", "--count"]).ok(),
        b"2\n"
    );
    batch(r#"{"op":"delete_range"}"#).says(2, "or else all");
    batch(r#"{"op":"delete_range","prefix":""}"#).says(2, "or else all");
    batch(r#"{"op":"delete_range","prefix":"","all":true}"#).says(2, "or else all");
    batch(r#"{"op":"delete_range","start_b64":""}"#).says(2, "or else all");
    batch(
        "{\"op\":\"delete_range\",\"all\":true}\n{\"op\":\"put\",\"key\":\"z\",\"value\":\"\"}\n",
    )
    .ok();
    assert_eq!(test_dir.run(&["scan", "--data-dir", "d"]).ok(), b"z\t\n");
    let output =
        batch("{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}\n{\"op\":\"steal\",\"key\":\"a\"}\n");
    assert!(output.fails(2).stderr.contains("line 2"));
    batch("not json\n").fails(2);
}

#[test]
fn ranges_are_deleted_only_with_yes() {
    let test_dir = TestDir::new();
    let lines = b"a\t1\nb/1\t2\nb/2\t3\nc\t4\n";
    test_dir
        .run_with(&["import", "--data-dir", "d", "--from", "lines"], lines)
        .ok();
    let del = |args: &[&str]| test_dir.run(&[&["del", "--data-dir", "d"], args].concat());
    del(&["--prefix", "b/"]).fails(2);
    let output = del(&["--prefix", "b/", "--dry-run"]);
    assert!(
        output.stderr.contains("2 keys would be deleted"),
        "{}",
        output.stderr
    );
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d", "--count"]).ok(),
        b"4\n"
    );
    del(&["--prefix", "b/", "--yes"]).ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d", "--keys"]).ok(),
        b"a\nc\n"
    );
    del(&["--start", "b", "--yes"]).ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d", "--keys"]).ok(),
        b"a\n"
    );
    del(&["--prefix", "", "--yes"]).ok();
    del(&["--prefix", "", "--yes"]).ok();
    assert_eq!(
        test_dir.run(&["scan", "--data-dir", "d", "--count"]).ok(),
        b"0\n"
    );
}

#[test]
fn namespaces() {
    let test_dir = TestDir::new();
    test_dir
        .run(&["ns", "create", "one", "--data-dir", "d"])
        .ok();
    test_dir
        .run(&["ns", "create", "one", "--data-dir", "d"])
        .fails(1);
    test_dir
        .run(&["put", "--data-dir", "d", "--ns", "one", "k", "in one"])
        .ok();
    test_dir
        .run(&["put", "--data-dir", "d", "k", "in default"])
        .ok();
    assert_eq!(
        test_dir
            .run(&["get", "--data-dir", "d", "--ns", "one", "k"])
            .ok(),
        b"in one"
    );
    assert_eq!(
        test_dir.run(&["ns", "list", "--data-dir", "d"]).ok(),
        b"default\none\n"
    );
    test_dir
        .run(&["get", "--data-dir", "d", "--ns", "two", "k"])
        .fails(1);
    test_dir
        .run(&["ns", "drop", "one", "--data-dir", "d"])
        .fails(2);
    test_dir
        .run(&["ns", "drop", "one", "--data-dir", "d", "--yes"])
        .ok();
    test_dir
        .run(&["ns", "drop", "one", "--data-dir", "d", "--yes"])
        .fails(1);
    test_dir
        .run(&["ns", "drop", "default", "--data-dir", "d", "--yes"])
        .fails(2);
    assert_eq!(
        test_dir.run(&["get", "--data-dir", "d", "k"]).ok(),
        b"in default"
    );
}

#[test]
fn checkpoints_open() {
    let test_dir = dir_with_odd_values();
    test_dir
        .run(&["checkpoint", "--data-dir", "d", "copy"])
        .ok();
    let all = test_dir.run(&["scan", "--data-dir", "d"]).ok();
    test_dir.run(&["put", "--data-dir", "d", "later", "x"]).ok();
    assert_eq!(test_dir.run(&["scan", "--data-dir", "copy"]).ok(), all);
    assert_ne!(
        test_dir
            .run(&["checkpoint", "--data-dir", "d", "copy"])
            .code,
        0
    );
    test_dir.run(&["verify", "--data-dir", "copy"]).ok();
}

#[test]
fn inspection_changes_nothing() {
    let test_dir = dir_with_odd_values();
    let names = || {
        let mut names: Vec<_> = fs::read_dir(test_dir.path("d"))
            .unwrap()
            .map(|entry| entry.unwrap())
            .map(|entry| (entry.file_name(), entry.metadata().unwrap().len()))
            .collect();
        names.sort();
        names
    };
    let before = names();
    let json = test_dir
        .run(&["inspect", "--data-dir", "d", "--files", "--format", "json"])
        .ok();
    let report: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert!(
        report["manifest"]
            .as_str()
            .unwrap()
            .starts_with("MANIFEST-"),
        "{report}"
    );
    assert!(report["files"].as_array().unwrap().len() >= 2);
    test_dir.run(&["inspect", "--data-dir", "d"]).ok();
    assert_eq!(names(), before);
}

#[test]
fn the_load_generator_reports() {
    let test_dir = TestDir::new();
    let mixes =
        "fillseq,overwrite,readrandom,readmissing,readseq,readreverse,seek,mixed,deleterandom";
    let ycsb = "ycsb-a,ycsb-b,ycsb-c,ycsb-d,ycsb-e,ycsb-f";
    for mix in [mixes, ycsb] {
        let args = [
            "bench",
            "--mix",
            mix,
            "--keys",
            "500",
            "--threads",
            "2",
            "--format",
            "json",
        ];
        let json = test_dir
            .run(&[&args[..], &["--durability", "buffered"]].concat())
            .ok();
        let report: serde_json::Value = serde_json::from_slice(&json).unwrap();
        for result in report["results"].as_array().unwrap() {
            assert!(result["ops"].as_u64().unwrap() >= 490, "{result}");
            assert!(
                result["latency_nanos"]["max"].as_u64().unwrap() > 0,
                "{result}"
            );
            match result["mix"].as_str().unwrap() {
                "readrandom" | "ycsb-c" => assert_eq!(result["found"], 500, "{result}"),
                "readmissing" => assert_eq!(result["found"], 0, "{result}"),
                _ => {}
            }
        }
    }
    let rate = [
        "bench",
        "--mix",
        "fillrandom",
        "--ops",
        "50",
        "--rate",
        "1000",
        "--quiet",
    ];
    let output = test_dir.run(&rate);
    assert!(
        output.text().contains("open loop, 1,000 operations/s"),
        "{output:?}"
    );
    // The command leaves no files in the working directory.
    assert_eq!(fs::read_dir(test_dir.dir.path()).unwrap().count(), 0);
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let test_dir = TestDir::new();
    fs::write(
        test_dir.path("firn.toml"),
        "memory = \"64MiB\"\nhttp = \"127.0.0.1:1\"\n",
    )
    .unwrap();
    let print = |args: &[&str], env: &[(&str, &str)]| {
        let output = child::output(
            firn_testkit::process::command()
                .args(["config", "print", "--effective"])
                .args(args)
                .envs(env.iter().copied())
                .current_dir(test_dir.dir.path()),
        );
        (
            output.status.code(),
            String::from_utf8(output.stdout).unwrap(),
        )
    };
    let file = &["--config", "firn.toml"][..];
    let automatic = firn_api::size::print(Machine::detect().default_memory_bytes());
    assert!(
        print(&[], &[])
            .1
            .contains(&format!("memory = \"{automatic}\""))
    );
    assert!(print(file, &[]).1.contains("memory = \"64MiB\""));
    let env = &[("FIRN_MEMORY", "65MiB")][..];
    assert!(print(file, env).1.contains("memory = \"65MiB\""));
    let flag = [file, &["--memory", "66MiB"]].concat();
    assert!(print(&flag, env).1.contains("memory = \"66MiB\""));
    // The printed configuration is a valid configuration file.
    fs::write(test_dir.path("printed.toml"), print(&flag, env).1).unwrap();
    assert_eq!(
        print(&["--config", "printed.toml"], &[]).1,
        print(&flag, env).1
    );
    assert_eq!(print(&[], &[("FIRN_MEMROY", "1GiB")]).0, Some(2));
    fs::write(test_dir.path("bad.toml"), "memroy = \"64MiB\"\n").unwrap();
    let result = test_dir
        .run(&["config", "check", "--config", "bad.toml"])
        .fails(2);
    assert!(result.stderr.contains("memroy"), "{}", result.stderr);
    test_dir
        .run(&["config", "check", "--config", "not-there.toml"])
        .fails(2);
    test_dir
        .run(&["config", "check", "--memory", "lots"])
        .fails(2);
    test_dir
        .run(&["config", "check", "--config", "firn.toml"])
        .ok();
}

#[test]
fn generated_pages() {
    let test_dir = TestDir::new();
    for shell in ["bash", "zsh", "fish"] {
        let script = test_dir.run(&["completions", shell]).ok();
        assert!(
            String::from_utf8(script).unwrap().contains("checkpoint"),
            "{shell}"
        );
    }
    test_dir.run(&["man", "--dir", "man"]).ok();
    assert!(test_dir.path("man/firn.1").exists() && test_dir.path("man/firn-serve.1").exists());
    for (page, args) in [
        ("docs/reference/cli.md", &["reference"][..]),
        (
            "docs/reference/configuration.md",
            &["reference", "--settings"],
        ),
    ] {
        let printed = test_dir.run(args).ok();
        let stored = fs::read(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
        assert!(printed == stored, "{page} is stale: run `cargo xtask docs`");
    }
    for verb in [
        "serve", "get", "put", "del", "scan", "batch", "import", "export", "bench",
    ] {
        let help = test_dir.run(&[verb, "--help"]).ok();
        assert!(!help.is_empty());
    }
}

#[test]
fn doctor_runs_its_checks() {
    let test_dir = TestDir::new();
    let output = test_dir.run(&["doctor", "--data-dir", "not/yet/there", "--format", "json"]);
    assert!(output.code == 0 || output.code == 1, "{output:?}");
    let findings: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let advised = findings
        .as_array()
        .unwrap()
        .iter()
        .any(|f| !f["advice"].is_null());
    assert_eq!(advised, output.code == 1);
    assert!(findings.as_array().unwrap().len() >= 4);
    assert_eq!(findings[2]["what"], "cached reads");
    assert_eq!(fs::read_dir(test_dir.dir.path()).unwrap().count(), 0);
    test_dir.run(&["doctor", "--memory", "900TiB"]).fails(1);
}

#[test]
fn no_server_is_exit_code_three() {
    let test_dir = TestDir::new();
    let address = free_address();
    let output = test_dir.run(&["get", "k", "--server", &address]).fails(3);
    assert!(output.stderr.contains("firn serve"), "{}", output.stderr);
    test_dir.run(&["health", "--server", &address]).fails(3);
}

#[test]
fn a_zero_ttl_is_refused() {
    let test_dir = TestDir::new();
    let put = ["put", "--data-dir", "d", "k", "v", "--ttl", "0s"];
    let output = test_dir.run(&put).fails(2);
    assert!(output.stderr.contains("more than 0"), "{}", output.stderr);
}

#[test]
fn json_errors_report_only_the_line_in_the_file() {
    let test_dir = TestDir::new();
    let input = b"{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}\n{\"op\":\n";
    let output = test_dir
        .run_with(&["batch", "--data-dir", "d"], input)
        .fails(2);
    assert!(output.stderr.contains("line 2: "), "{}", output.stderr);
    assert!(!output.stderr.contains("line 1"), "{}", output.stderr);
}

#[test]
fn a_tilde_is_expanded_in_flags_and_variables() {
    let test_dir = TestDir::new();
    std::fs::write(test_dir.path("firn.toml"), "http = \"127.0.0.1:1\"\n").unwrap();
    let run = |args: &[&str]| {
        let output = child::output(
            command()
                .args(args)
                .current_dir(test_dir.path(""))
                .env("HOME", test_dir.path(""))
                .env("FIRN_CONFIG", "\"~/firn.toml\"\r"),
        );
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    run(&["put", "--data-dir=~/d", "a", "1"]);
    assert!(test_dir.path("d/CURRENT").exists() && !test_dir.path("~").exists());
    assert_eq!(run(&["get", "--data-dir=~/d", "a"]), "1");
    let print = run(&["config", "print", "--effective"]);
    assert!(print.contains("http = \"127.0.0.1:1\""), "{print}");
}

#[test]
fn commands_go_by_the_time_of_a_server_that_was_ahead() {
    const HOUR_MS: u64 = 3_600_000;
    let test_dir = TestDir::new();
    let run = |line: &str| {
        let args = Vec::from_iter(line.split(' ').chain(["--data-dir", "d"]));
        test_dir.run(&args)
    };
    run("put old 1 --ttl 1h").ok();
    let env = firn_io::Env::os(1);
    let now_ms = env.clock.unix_ms();
    firn_io::stable_clock::save(
        &*env.fs,
        &test_dir.path("d"),
        now_ms + 2 * HOUR_MS,
        2 * HOUR_MS,
    )
    .unwrap();
    run("get old").fails(1);
    run("put new 1 --ttl 1h").ok();
    for line in ["get new --format json", "scan --format ndjson"] {
        let output = String::from_utf8(run(line).ok()).unwrap();
        let first_line = output.lines().next().unwrap();
        let entry: serde_json::Value = serde_json::from_str(first_line).unwrap();
        let deadline_ms = entry["expires_at_ms"].as_u64().unwrap();
        assert!(
            deadline_ms.abs_diff(now_ms + HOUR_MS) < HOUR_MS / 2,
            "{line}"
        );
    }
}
