//! `firn top`.

use firn_client::blocking::Client;
use firn_client::tuple::pack;
use firn_client::{Batch, Condition};
use firn_testkit::process::{Server, TestDir};
use serde_json::Value;

#[test]
fn top_shows_the_keys_with_the_most_conflicts_and_the_load() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    let db = Client::connect(&server.address).unwrap();
    let order = pack(("order", 9));
    for (key, conflicts) in [(order.as_bytes(), 3), (&b"a\x1b[2J"[..], 2)] {
        for _ in 0..conflicts {
            let batch = Batch::new().check(key, Condition::Exists).put("b", "1");
            db.batch(batch).unwrap_err();
        }
    }
    let tables = test_dir.run(&["top", "--server", &server.address]).ok();
    let tables = String::from_utf8(tables).unwrap();
    let (conflicts, load) = tables.split_once("\n\n").unwrap();
    let expected = [
        "conflicts  namespace  key",
        r#"        3  default    ("order", 9)"#,
        r"        2  default    a\x1b[2J",
    ];
    assert_eq!(Vec::from_iter(conflicts.lines()), expected);
    assert!(
        load.starts_with("user") && load.contains("default"),
        "{load}"
    );

    let address = server.address.as_str();
    let json = test_dir.run(&["top", "--server", address, "--limit=1", "--format=json"]);
    let json: Value = serde_json::from_slice(&json.ok()).unwrap();
    assert_eq!(json["conflicts"].as_array().unwrap().len(), 1);
    assert_eq!(json["missing_nodes"], 0);
}
