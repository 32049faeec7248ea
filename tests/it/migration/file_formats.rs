//! Imports of files written by other programs and systems.

use std::io::Write as _;

use firn_testkit::process::{ProcessOutput, TestDir};
use flate2::Compression;
use flate2::write::GzEncoder;

/// Imports into a new store. Returns the command's result and the output of `firn scan`.
fn import(kind: &str, more: &[&str], input: &[u8]) -> (ProcessOutput, String) {
    let test_dir = TestDir::new();
    let args = [&["import", "--format", kind, "--data-dir", "d"], more].concat();
    let output = test_dir.run_with(&args, input);
    let stored = test_dir.run(&["scan", "--data-dir", "d"]).stdout;
    (output, String::from_utf8(stored).unwrap())
}

#[track_caller]
fn stores(kind: &str, more: &[&str], input: &[u8], want: &str) {
    let (output, stored) = import(kind, more, input);
    assert_eq!((output.code, stored.as_str()), (0, want), "{output:?}");
}

#[track_caller]
fn refuses(kind: &str, more: &[&str], input: &[u8], message: &str) {
    let (output, stored) = import(kind, more, input);
    assert!(output.stderr.contains(message), "{}", output.stderr);
    assert_eq!((output.code, stored.as_str()), (2, ""));
}

fn utf16(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
    compressed.write_all(bytes).unwrap();
    compressed.finish().unwrap()
}

#[test]
fn byte_order_marks_and_line_endings_are_accepted() {
    let (lines, want) = (
        "user/1\tAda M\u{fc}ller\r\nuser/2\tGrace\r\n",
        "user/1\tAda M\u{fc}ller\nuser/2\tGrace\n",
    );
    stores("lines", &[], lines.as_bytes(), want);
    stores("lines", &[], format!("\u{feff}{lines}").as_bytes(), want);
    stores("lines", &[], &utf16(lines), want);
    stores("lines", &[], &gzip(&utf16(lines)), want);
    refuses(
        "lines",
        &[],
        &utf16(lines)[2..],
        "UTF-16 without a byte order mark",
    );
    let lone_surrogate = b"\x00\xd8a\x00";
    for end in [&lone_surrogate[..], &lone_surrogate[..2], b"a"] {
        refuses(
            "lines",
            &[],
            &[&utf16(lines), end].concat(),
            "invalid UTF-16",
        );
    }
    let long = "\u{1f600}".repeat(100_000);
    stores(
        "lines",
        &[],
        &utf16(&format!("a\t{long}\n")),
        &format!("a\t{long}\n"),
    );
    let json = "{\"key\":\"a\",\"value\":\"\u{1f600}\"}\r\n\r\n";
    stores("ndjson", &[], &utf16(json), "a\t\u{1f600}\n");
    let test_dir = TestDir::new();
    let ops = "\u{feff}{\"op\":\"put\",\"key\":\"a\",\"value\":\"1\"}\r\n";
    for input in [ops.as_bytes(), &utf16(&ops[3..]), &gzip(ops.as_bytes())] {
        test_dir.run_with(&["batch", "--data-dir", "d"], input).ok();
        assert_eq!(test_dir.run(&["get", "--data-dir", "d", "a"]).ok(), b"1");
        test_dir.run(&["del", "--data-dir", "d", "a"]).ok();
    }
}

#[test]
fn compressed_files_are_decompressed() {
    let test_dir = TestDir::new();
    test_dir.run(&["put", "--data-dir", "d", "a", "1"]).ok();
    for format in ["ndjson", "dump"] {
        let export = test_dir
            .run(&["export", "--format", format, "--data-dir", "d"])
            .ok();
        let compressed = gzip(&export);
        stores(format, &[], &compressed, "a\t1\n");
        let truncated = import(format, &[], &compressed[..compressed.len() - 9])
            .0
            .fails(2);
        assert!(
            truncated.stderr.contains("gzip: the file is cut short"),
            "{truncated:?}"
        );
    }
    // Two concatenated gzip files.
    let both = [gzip(b"a\t1\n"), gzip(b"b\t2\n")].concat();
    stores("lines", &[], &both, "a\t1\nb\t2\n");
    // A skippable frame, then "a\t1\n" in one block.
    let zstd = b"\x50\x2a\x4d\x18\x02\0\0\0xx\x28\xb5\x2f\xfd\x20\x04\x21\0\0a\t1\n";
    stores("lines", &[], zstd, "a\t1\n");
    for len in [zstd.len() - 2, 15] {
        refuses("lines", &[], &zstd[..len], "zstd: the file is cut short");
    }
    let window_of_256_mib = b"\x28\xb5\x2f\xfd\x00\x90\x21\0\0a\t1\n";
    refuses("lines", &[], window_of_256_mib, "the limit of 128 MiB");
    let zero_checksum = b"\x28\xb5\x2f\xfd\x24\x04\x21\0\0a\t1\n\0\0\0\0";
    refuses("lines", &[], zero_checksum, "zstd: wrong checksum");
}

#[test]
fn import_parses_lines_like_batch() {
    let test_dir = TestDir::new();
    test_dir
        .run(&["put", "--data-dir", "d", "old", "secret"])
        .ok();
    let lines = "{\"key\":\"session/1\",\"value\":\"x\",\"ttl\":\"30s\"}\n{\"op\":\"delete\",\"key\":\"old\"}\n";
    let import = ["import", "--format", "ndjson", "--data-dir", "d"];
    test_dir.run_with(&import, lines.as_bytes()).ok();
    let scan = test_dir
        .run(&["scan", "--data-dir", "d", "--format", "ndjson"])
        .ok();
    let scan = String::from_utf8(scan).unwrap();
    assert!(
        scan.contains("expires_at_ms") && !scan.contains("old"),
        "{scan}"
    );
    let other_namespace_line = b"{\"op\":\"put\",\"ns\":\"shop\",\"key\":\"a\",\"value\":\"1\"}\n";
    refuses("ndjson", &[], other_namespace_line, "--ns");
    let row = b"[\"Ada\",null,\"London\"]\n";
    refuses("ndjson", &[], row, "JSON document");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn documents_of_other_stores_are_read() {
    let pairs = "app/name\tFirnDB\napp/port\t8080\n";
    let consul = br#"[
        {"key": "app/name", "flags": 0, "value": "RmlybkRC"},
        {"key": "app/port", "flags": 0, "value": "ODA4MA==", "namespace": "default"}
    ]"#;
    stores("json", &[], consul, pairs);
    let etcd = br#"{"header":{"cluster_id":14841639068965178418,"revision":5},"kvs":[
        {"key":"YXBwL25hbWU=","mod_revision":2,"value":"RmlybkRC"},
        {"key":"YXBwL3BvcnQ=","mod_revision":3,"value":"ODA4MA=="}],"count":2}"#;
    stores("json", &[], etcd, pairs);
    // Only an entry with exactly Consul's fields is in base64.
    let others = br#"[{"key":"flags","value":"true"},{"key":"m","value":"test","flags":["a"]},
        {"key":"n","value":"test","flags":1,"note":"x"}]"#;
    stores("json", &[], others, "flags\ttrue\nm\ttest\nn\ttest\n");
    let leased = br#"{"header":{"cluster_id":1},"kvs":[{"key":"YQ==","lease":7}]}"#;
    for (text, message) in [
        (&leased[..], "leases"),
        (br#"[{"key":"a","flags":4,"value":null}]"#, "flags"),
    ] {
        let output = import("json", &[], text).0;
        assert!(
            output.stderr.contains(&format!("{message} were left out")),
            "{output:?}"
        );
    }
    let object = br#"{"app/name": "FirnDB", "app/port": 8080}"#;
    stores("json", &[], object, pairs);
    let page =
        br#"{"entries":[{"key":"app/name","value":"FirnDB"},{"key":"app/port","value":"8080"}],
        "count":2,"next_cursor":"ARL"}"#;
    stores("json", &[], page, pairs);
    let message = import("json", &[], page).0.stderr;
    assert!(message.contains("one page of several"), "{message}");
    let list =
        br#"[{"key":"app/name","value":"FirnDB"},{"key":"app/port","value":"8080","version":7}]"#;
    stores("json", &[], list, pairs);
    stores(
        "json",
        &["--key", "id"],
        b"[{\"id\":7, \"n\":1.50}]",
        "7\t{\"id\":7, \"n\":1.50}\n",
    );
    stores(
        "ndjson",
        &["--key", "id"],
        b"{\"id\":7}\n{\"id\":8}\n",
        "7\t{\"id\":7}\n8\t{\"id\":8}\n",
    );
    refuses("json", &[], b"[{\"id\":7}]", "--key");
    // Rows with an empty key would overwrite each other.
    refuses("ndjson", &["--key", "id"], b"{\"id\":null}\n", "is empty");
    refuses("json", &["--key", "id"], b"[{\"id\":\"\"}]", "is empty");
    // NDJSON read as another format would be stored incorrectly, so the error suggests the right format.
    let lines = b"{\"key\":\"a\",\"value\":\"1\"}\n{\"end\":true,\"count\":1}\n";
    refuses("json", &[], lines, "--format ndjson");
    refuses("json", &["--key", "id"], lines, "--format ndjson");
    refuses("csv", &[], lines, "--format ndjson");
    refuses("ndjson", &[], object, "--format json");
    refuses("ndjson", &[], consul, "--format json");
    let lmdb =
        b"VERSION=3\nformat=bytevalue\ntype=btree\nHEADER=END\n 6170702f6e616d65\n 4669726e4442\n \
                 6170702f706f7274\n 38303830\nDATA=END\n";
    stores("mdb-dump", &[], lmdb, pairs);
    let printed = b"VERSION=3\nformat=print\nHEADER=END\n a\\09\\\\\n b \nDATA=END\n";
    stores("mdb-dump", &[], printed, "a\\t\\\\\tb \n");
    refuses("ndjson", &[], lmdb, "--format mdb-dump");
}

#[test]
fn an_object_that_only_starts_like_a_response_is_stored_whole() {
    for (object, want) in [
        (r#"{"entries":[],"title":"t"}"#, "entries\t[]\ntitle\tt\n"),
        (r#"{"entries":[]}"#, "entries\t[]\n"),
        (r#"{"entries":[1],"count":1}"#, "count\t1\nentries\t[1]\n"),
        (
            r#"{"entries":[{"key":"a","value":"1"}],"z":2}"#,
            "entries\t[{\"key\":\"a\",\"value\":\"1\"}]\nz\t2\n",
        ),
        (
            r#"{"header":{"cluster_id":1},"z":2}"#,
            "header\t{\"cluster_id\":1}\nz\t2\n",
        ),
        (r#"{"entries":[],"count":0,"next_cursor":null}"#, ""),
    ] {
        stores("json", &[], object.as_bytes(), want);
    }
    // These are too long to be seen whole before the first entry is stored.
    let long = "v".repeat(1 << 20);
    let object = format!(r#"{{"entries":[{{"text":"{long}"}}],"z":2}}"#);
    assert!(
        import("json", &[], object.as_bytes())
            .1
            .ends_with("\nz\t2\n")
    );
    let object = format!(r#"{{"entries":[{{"key":"a","value":"{long}"}}],"z":2}}"#);
    let output = import("json", &[], object.as_bytes()).0.fails(2);
    assert!(output.stderr.contains("the field \"z\""), "{output:?}");

    let (output, stored) = import("json", &["--key", "id"], br#"{"entries":[{"id":7}],"z":2}"#);
    assert_eq!(stored, "7\t{\"id\":7}\n");
    assert!(output.stderr.contains("\"z\" was left out"), "{output:?}");
    let row = r#"{"id":7,"end":true,"count":0}"#;
    stores(
        "ndjson",
        &["--key", "id"],
        row.as_bytes(),
        &format!("7\t{row}\n"),
    );
}

#[test]
fn csv_columns_that_differ_only_in_case_are_told_apart() {
    let table = b"id,ID\n1,2\n";
    let row = r#"{"id":"1","ID":"2"}"#;
    stores("csv", &["--key", "ID"], table, &format!("2\t{row}\n"));
    stores("csv", &["--key", "id"], table, &format!("1\t{row}\n"));
    refuses("csv", &["--key", "Id"], table, "the exact name");
    stores(
        "csv",
        &[],
        b"KEY,key\n1,2\n",
        "2\t{\"KEY\":\"1\",\"key\":\"2\"}\n",
    );
}

#[test]
fn csv_files_have_a_key_column() {
    let want = "user/1\tAda\nuser/2\tHopper, Grace\nuser/3\ttwo\\nlines\n";
    let table =
        "key,value\r\nuser/1,Ada\r\n,\r\nuser/2,\"Hopper, Grace\"\r\nuser/3,\"two\nlines\"\r\n";
    stores("csv", &[], table.as_bytes(), want);
    stores("csv", &[], format!("\u{feff}{table}").as_bytes(), want);
    stores("csv", &[], b"Key;Value\na;1\n", "a\t1\n");
    stores(
        "csv",
        &[],
        b"sep=;\r\nkey;value;\r\na;1;\r\n  \r\n",
        "a\t1\n",
    );
    stores("csv", &[], &utf16("key\tvalue\r\na\t1\r\n"), "a\t1\n");
    let people = b"id,name,city\n1,Ada,London\n2,\"Hopper, Grace\",New York\n";
    let want = "1\t{\"id\":\"1\",\"name\":\"Ada\",\"city\":\"London\"}\n\
                2\t{\"id\":\"2\",\"name\":\"Hopper, Grace\",\"city\":\"New York\"}\n";
    stores("csv", &["--key", "id"], people, want);
    refuses("csv", &[], people, "--key id");
    refuses("csv", &[], b"1,Ada\n2,Bob\n", "add a header line");
    refuses("csv", &["--key", "mail"], people, "id, name, city");
    refuses("csv", &[], b"key,value\na,Z\xfcrich\n", "UTF-8");
    refuses("csv", &[], b"key,Gr\xf6\xdfe,n\na,7,1\n", "UTF-8");
    refuses("csv", &["--key", "id"], b"id,n\n,7\n", "is empty");
    refuses("csv", &[], b"sep=,\nkey,value\na\n", "line 3: 1 cells");
    refuses("csv", &[], b"id\ta=b\n1\t2\n", "--key id");
    refuses(
        "csv",
        &["--key", "All people"],
        b"All people\nid,name\n1,Ada\n",
        "line 2: 2 cells",
    );
    refuses("ndjson", &[], people, "--format csv");
}

#[test]
fn an_unclosed_quote_swallows_no_rows() {
    for table in [
        "key,value\na,\"open\nb,2\n",
        "key,value\na,\"5 inch\nb,\"y\"\nc,3\n",
        "key\tvalue\ra\t\"Weird Al\rb\t2\r",
    ] {
        for flags in [&[][..], &["--skip-bad"]] {
            refuses("csv", flags, table.as_bytes(), "a quote that opens a cell");
        }
    }
    let table = b"key,value\na,\"Weird Al\" Yankovic\nb,5\" disk\nc,\"\"\"x\"\"\"";
    refuses("csv", &[], table, "line 2: a quote");
    stores("csv", &["--skip-bad"], table, "b\t5\" disk\nc\t\"x\"\n");
}

#[test]
fn a_line_without_an_end_is_refused() {
    let test_dir = TestDir::new();
    for verb in ["import --format ndjson", "batch"] {
        let line = format!("{verb} /dev/zero --data-dir d");
        let output = test_dir.run(&Vec::from_iter(line.split(' '))).fails(2);
        assert!(output.stderr.contains("line 1: longer than"), "{output:?}");
    }
    refuses("csv", &[], &[b','; 3 << 20], "more than 1048576 cells");
}

/// A file of Redis 7 with two strings, one of which expires, a list, and a string of database 1.
#[test]
fn redis_values_are_imported() {
    let mut file = b"REDIS0010\xfa\x09redis-ver\x057.0.0\xfe\0\xfb\x03\x01".to_vec();
    file.extend(b"\0\x01a\xc0\x07\xfc\0\0\0\0\0\x02\0\0\0\x01b\x05hello");
    file.extend(b"\x01\x01l\x02\x01x\x01y\xfe\x01\0\x01c\x011\xff");
    let crc = firn_rdb::crc64(0, &file);
    file.extend(crc.to_le_bytes());
    let (output, stored) = import("rdb", &[], &file);
    assert_eq!(
        (output.code, stored.as_str()),
        (0, "a\t7\nb\thello\nl\t(list)\n"),
        "{output:?}"
    );
    assert!(output.stderr.contains("--db 1"));
    stores("rdb", &["--db", "1"], &file, "c\t1\n");
    refuses("ndjson", &[], &file, "--format rdb");
    let test_dir = TestDir::new();
    let import = ["import", "--format", "rdb", "--data-dir", "d"];
    let expiring = test_dir.run_with(&import, &file).ok();
    assert!(expiring.is_empty());
    let b = test_dir
        .run(&["get", "--data-dir", "d", "b", "--format", "json"])
        .ok();
    let message = "\"expires_at_ms\":2199023255552";
    assert!(String::from_utf8(b).unwrap().contains(message));
    // The newest writes of an append-only file are commands after its RDB preamble.
    let commands = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n*2\r\n$4\r\nINCR\r\n$1\r\na\r\n";
    stores(
        "rdb",
        &[],
        &[&file[..], commands].concat(),
        "a\t8\nb\thello\nl\t(list)\n",
    );
    stores("aof", &[], commands, "a\t1\n");
    refuses("rdb", &[], commands, "--format aof");
    let at = file.len() - 12;
    file[at] ^= 1;
    assert_eq!(import_code(&file), 5);
}

fn import_code(file: &[u8]) -> i32 {
    import("rdb", &[], file).0.code
}

#[test]
fn rows_become_documents_with_their_numbers() {
    let documents = |kind: &str, key: &[&str], input: &str, expected: &str| {
        let test_dir = TestDir::new();
        let args = [
            "import",
            "--type",
            "json",
            "--data-dir",
            "d",
            "--format",
            kind,
        ];
        let output = test_dir.run_with(&[&args, key].concat(), input.as_bytes());
        assert_eq!(output.code, 0, "{output:?}");
        let exported = test_dir.run(&["export", "--data-dir", "d"]).stdout;
        let line = exported.split(|byte| *byte == b'\n').next().unwrap();
        let entry: serde_json::Value = serde_json::from_slice(line).unwrap();
        assert_eq!(entry["type"], "ReJSON-RL");
        assert_eq!(entry["value"], expected);
        output.stderr
    };
    let by_id = ["--key", "id"];
    let row = r#"{"id":1,"n":123456789012345678901234567890.10,"s":"2"}"#;
    documents("ndjson", &by_id, row, row);
    documents("json", &by_id, &format!("[{row}]"), row);
    documents("lines", &[], &format!("k\t{row}"), row);
    documents("json", &[], r#"{"k":"2"}"#, r#""2""#);
    refuses(
        "ndjson",
        &by_id,
        br#"{"id":1,"n":NaN}"#,
        "line 1: expected a value",
    );
    let warnings = documents(
        "csv",
        &by_id,
        "id;a;b;c;d;e;f;g\n1;-0.50;\"2E3\";007;;1,5;1e999;true\n2;n/a;12.000;;;;;\n",
        r#"{"id":1,"a":-0.50,"b":2E3,"c":"007","d":null,"e":"1,5","f":"1e999","g":"true"}"#,
    );
    let codes = format!(
        "id,zip,n\n1,10115, -0.50\n{}3,01067,7\n4,bad,row,\"x\"\n",
        "2,80331, \n".repeat(2_000)
    );
    documents(
        "csv",
        &["--key", "id", "--skip-bad"],
        &codes,
        r#"{"id":1,"zip":"10115","n":-0.50}"#,
    );
    for input in ["number;id\n2;1\n", "\u{feff}sep=|\nnumber|id\n2|1\n"] {
        documents("csv", &by_id, input, r#"{"number":2,"id":1}"#);
    }
    // A resumed import gives a column the same type.
    documents(
        "csv",
        &["--key", "id", "--skip", "1"],
        "id,zip\n1,01067\n2,10115\n",
        r#"{"id":2,"zip":"10115"}"#,
    );
    for warning in [
        r#"line 3: "12.000" in the column "b""#,
        r#"line 2: "1,5" in the column "e""#,
        r#"line 3: "n/a" in the column "a""#,
    ] {
        assert!(warnings.contains(warning), "{warnings}");
    }
    refuses(
        "lines",
        &["--type", "json"],
        b"k\tplain",
        "key k: the value is not a JSON document",
    );
    refuses(
        "deb822",
        &["--type", "json"],
        b"",
        "--type json cannot be used",
    );
}

/// Imports CSV as documents. Returns them, and the messages.
fn csv_documents(input: &str) -> (Vec<String>, String) {
    let test_dir = TestDir::new();
    let command = "import --format csv --key id --type json --quiet --data-dir d";
    let output = test_dir.run_with(&Vec::from_iter(command.split(' ')), input.as_bytes());
    assert_eq!(output.code, 0, "{output:?}");
    let exported = test_dir.run(&["export", "--data-dir", "d"]);
    let mut documents = Vec::new();
    for line in exported.text().lines() {
        let entry: serde_json::Value = serde_json::from_str(line).unwrap();
        documents.extend(entry["value"].as_str().map(str::to_owned));
    }
    (documents, output.stderr)
}

#[test]
fn a_missing_number_leaves_its_column_numeric() {
    let spellings = [
        "NA", "n/a", " N/A ", "\"NA\"", "\\N", "NULL", "null", "NaN", "nan", "<NA>", "#N/A",
        "#DIV/0!", "-", "\u{2014}", ".", "?",
    ];
    let mut input = "id,price\na,1.5\n".to_owned();
    let mut expected = vec![r#"{"id":"a","price":1.5}"#.to_owned()];
    for (row, spelling) in spellings.iter().enumerate() {
        input.push_str(&format!("b{row:02},{spelling}\n"));
        expected.push(format!(r#"{{"id":"b{row:02}","price":null}}"#));
    }
    let (documents, warning) = csv_documents(&input);
    assert_eq!(documents, expected);
    for part in [
        r#"line 3: "NA" in the column "price""#,
        "stored as null",
        &format!("this column: {}", spellings.len()),
    ] {
        assert!(warning.contains(part), "{warning}");
    }
}

#[test]
fn keys_and_words_among_numbers_are_kept() {
    let (documents, warnings) = csv_documents("id,children\n1,2\n2,unknown\nNA,None\n");
    let expected = [
        r#"{"id":"1","children":"2"}"#,
        r#"{"id":"2","children":"unknown"}"#,
        r#"{"id":"NA","children":"None"}"#,
    ];
    assert_eq!(documents, expected);
    let cause = r#""unknown" in the column "children" is no JSON number"#;
    assert!(warnings.contains(cause), "{warnings}");
}

#[test]
fn na_is_text_in_a_column_without_numbers() {
    let (documents, warnings) = csv_documents("id,country,region,zip\na,NA,NA,NA\nb,DE,NA,01067\n");
    assert_eq!(
        documents[0],
        r#"{"id":"a","country":"NA","region":"NA","zip":"NA"}"#
    );
    assert!(!warnings.contains("country"), "{warnings}");
    // Only this column may be one of numbers that are all missing.
    let unclear = r#"line 2: "NA" in the column "region" is no JSON number"#;
    assert!(warnings.contains(unclear), "{warnings}");
}
