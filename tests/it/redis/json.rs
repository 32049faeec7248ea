//! JSON documents through the command: reading them, files of every format, and `kill -9`.

use std::sync::mpsc;

use firn_testkit::http::Connection;
use firn_testkit::process::{Server, TestDir};
use firn_testkit::wait::TIMEOUT;
use serde_json::{Value, json};

fn run(http: &mut Connection, command: &Value) -> std::io::Result<Value> {
    let reply = http.request("POST", "/v1/command", command.to_string().as_bytes())?;
    assert_eq!(
        reply.status,
        200,
        "{}",
        String::from_utf8_lossy(&reply.body)
    );
    Ok(serde_json::from_slice::<Value>(&reply.body).unwrap()["reply"].take())
}

/// About 600 kB, in which every member `n` has the value `number`.
fn large(number: u64) -> String {
    let item = json!({ "n": number, "text": "x".repeat(60_000) });
    json!(vec![item; 10]).to_string()
}

#[test]
fn documents_of_valkey_go_in_and_come_out_in_every_format() {
    let dir = TestDir::new();
    let fixture = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/it/migration/fixtures/valkey-json.rdb"
    );
    dir.run(&["import", fixture, "--data-dir", "source"]).ok();
    let small = "{\"b\":9007199254740993,\"a\":[1.5,\"\u{e9}\\n\",null]}";
    let long = json!(Vec::from_iter(0..20_000)).to_string();
    for format in ["rdb", "dump", "ndjson"] {
        let file = format!("out.{format}");
        dir.run(&[
            "export",
            "--data-dir",
            "source",
            "--format",
            format,
            "--output",
            &file,
        ])
        .ok();
        dir.run(&["import", &file, "--data-dir", format]).ok();
        for (key, text) in [("small", small), ("long", &long)] {
            let printed = dir.run(&["get", key, "--data-dir", format]).ok();
            assert!(
                printed.trim_ascii_end() == text.as_bytes(),
                "{format}: {key}"
            );
        }
        let again = dir
            .run(&["export", "--data-dir", format, "--format", "ndjson"])
            .ok();
        let line = again.split(|byte| *byte == b'\n').nth(1).unwrap();
        let line: Value = serde_json::from_slice(line).unwrap();
        assert_eq!(
            (&line["type"], &line["value"]),
            (&json!("ReJSON-RL"), &json!(small))
        );
        assert_eq!(line["expires_at_ms"], 9_000_000_000_000_u64);
    }
}

#[test]
fn a_large_document_is_whole_after_a_kill() {
    let dir = TestDir::new();
    for round in 0..4 {
        let server = Server::start(&dir.path("d"), &["--log-level", "warn"]);
        let mut http = Connection::open(&server.address).unwrap();
        if round == 0 {
            run(&mut http, &json!(["JSON.SET", "doc", "$", large(0)])).unwrap();
        }
        let number = run(&mut http, &json!(["JSON.GET", "doc", "[0].n"])).unwrap();
        let expected = large(number.as_str().unwrap().parse().unwrap());
        assert!(http.request("GET", "/v1/keys/doc", b"").unwrap().body == expected.as_bytes());
        // One client writes the document in chunks, and the other changes ten of its pieces.
        let commands = [
            json!(["JSON.SET", "doc", "$", large(round)]),
            json!(["JSON.NUMINCRBY", "doc", "$[*].n", 7]),
        ];
        let (done, writes) = mpsc::channel();
        let writers = commands.map(|command| {
            let mut http = Connection::open(&server.address).unwrap();
            let done = done.clone();
            std::thread::spawn(move || {
                while run(&mut http, &command).is_ok() {
                    done.send(()).unwrap();
                }
            })
        });
        (0..3 * round + 2).for_each(|_| writes.recv_timeout(TIMEOUT).unwrap());
        server.kill();
        writers.into_iter().for_each(|one| one.join().unwrap());
    }
}
