//! `firn demo`, and what `firn bench` says about its work.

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

#[test]
#[ignore = "slow: cargo xtask test"]
fn each_promise_of_one_server_is_shown_with_checked_data() {
    let dir = TestDir::new();
    for (promise, rows) in [
        ("latency", 5),
        ("throughput", 2),
        ("memory", 4),
        ("crash", 3),
        ("load", 7),
    ] {
        let flags = format!("demo {promise} --size 1MiB --clients 1 --time 1s --format json");
        let args: Vec<&str> = flags.split(' ').collect();
        let report: Value = serde_json::from_slice(&dir.run(&args).ok()).unwrap();
        assert_eq!(report["rows"].as_array().unwrap().len(), rows, "{report}");
        assert!(report["checked_values"].as_u64().unwrap() > 0, "{report}");
        if promise == "throughput" {
            let rows = report["rows"].as_array().unwrap();
            let shape = |row: &Value| [&row["callers"], &row["keys_per_batch"]].map(Value::as_u64);
            assert_eq!(shape(&rows[0]), [Some(1_000), Some(1)], "{report}");
            assert_eq!(shape(&rows[1]), [Some(1), Some(200)], "{report}");
        }
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn default_clients_know_the_outcome_of_every_write_in_a_failover() {
    let flags = "demo failover --clients 3 --time 3s --format json";
    let args: Vec<&str> = flags.split(' ').collect();
    let report: Value = serde_json::from_slice(&TestDir::new().run(&args).ok()).unwrap();
    assert!(report["acknowledged"].as_u64().unwrap() > 0, "{report}");
    assert_eq!(report["unknown"], 0);
}

#[test]
fn a_benchmark_writes_what_it_announces_whatever_its_batches() {
    let dir = TestDir::new();
    let flags = "bench --mix fillrandom --keys 1001 --batch 200 --format json";
    let output = dir.run(&flags.split(' ').collect::<Vec<_>>());
    assert!(
        output.stderr.contains("fillrandom will write 1,001 keys"),
        "{}",
        output.stderr
    );
    let report: Value = serde_json::from_slice(&output.ok()).unwrap();
    let result = &report["results"][0];
    assert_eq!(result["ops"], 6);
    let bytes = result["bytes_per_second"].as_f64().unwrap() * result["seconds"].as_f64().unwrap();
    assert_eq!(bytes.round() as u64, 1_001 * 116);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_benchmark_shows_its_progress_without_a_terminal() {
    let flags = "bench --mix fillseq --rate 10 --ops 80";
    let output = TestDir::new().run(&flags.split(' ').collect::<Vec<_>>());
    assert!(
        output.stderr.contains(" of 80 keys after "),
        "{}",
        output.stderr
    );
}

#[test]
fn a_demo_refuses_what_it_cannot_do() {
    for (flags, named) in [
        (["demo", "memory", "--size", "100000TiB"], "lower --size"),
        (["demo", "failover", "--nodes", "5"], "--nodes"),
    ] {
        let output = TestDir::new().run(&flags);
        assert!(
            output.code == 2 && output.stderr.contains(named),
            "{output:?}"
        );
    }
}
