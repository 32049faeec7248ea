//! `firn cluster status` shows which nodes are live, on whichever node it is asked.

use firn_testkit::process::{TestDir, start_three_nodes};
use firn_testkit::wait::until;
use serde_json::Value;

#[test]
#[ignore = "slow: cargo xtask test"]
fn cluster_status_shows_failed_nodes() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    let server = nodes[2].http.clone();
    let status =
        |format| test_dir.run(&["cluster", "status", "--server", &server, "--format", format]);
    let wait_for = |state: &str| {
        until(state, || {
            let json: Value = serde_json::from_slice(&status("json").stdout).ok()?;
            (json["health"]["state"] == state).then_some(json)
        })
    };
    let healthy = wait_for("healthy");
    assert_eq!(healthy["health"]["failures_tolerated"], 1, "{healthy}");
    assert_eq!(healthy["members"][0]["state"], "live", "{healthy}");

    nodes[0].kill();
    until("the table shows that node 1 is down", || {
        let output = status("table");
        let mut rows = output.text().lines();
        let is_down =
            rows.any(|row| row.contains(&nodes[0].http) && row.contains("(no response for"));
        let is_degraded = output.text().contains("health     degraded: Node 1 is ");
        (is_down && is_degraded && output.code == 0).then_some(())
    });
    let degraded = wait_for("degraded");
    assert_eq!(degraded["health"]["failures_tolerated"], 0, "{degraded}");
    assert_eq!(degraded["members"][0]["version"], env!("CARGO_PKG_VERSION"));

    nodes[1].kill();
    wait_for("no_quorum");
    until("the node is not ready", || {
        (status("table").code == 3).then_some(())
    });
}
