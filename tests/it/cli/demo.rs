//! `firn demo --shards`.

use firn_testkit::process::TestDir;
use serde_json::Value;

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_store_grows_to_three_shards_without_a_failed_request() {
    let flags = "demo --shards --nodes 1 --keys 1000 --clients 1 --time 1s --format json";
    let args: Vec<&str> = flags.split(' ').collect();
    let report: Value = serde_json::from_slice(&TestDir::new().run(&args).ok()).unwrap();
    assert_eq!(
        (&report["keys"], &report["wrong_keys"]),
        (&1_000.into(), &0.into())
    );
    assert_eq!(report["first_error"], Value::Null);
    let timeline = report["timeline"].as_array().unwrap();
    let requests = |rows: &[Value]| -> u64 {
        let counts = rows.iter().map(|row| row["requests"].as_u64().unwrap());
        counts.sum()
    };
    assert!(requests(timeline) > 0);
    assert_eq!(
        requests(timeline),
        requests(report["phases"].as_array().unwrap())
    );
    let sizes = |row: &Value| serde_json::from_value::<Vec<u64>>(row["shard_bytes"].clone());
    assert_eq!(sizes(&timeline[0]).unwrap().len(), 1);
    let last = sizes(timeline.last().unwrap()).unwrap();
    assert!(
        last.len() == 3 && last.iter().all(|bytes| *bytes > 250_000),
        "{last:?}"
    );
}
