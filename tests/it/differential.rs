//! Compares replies with those of the `redis-server` on `PATH`, while FirnDB is killed and compacted.
//!
//! `RESP_BINARY` names another `firn` to test, such as a release build for a long run.

mod random;

use std::path::PathBuf;

use crate::address::free_address;
use crate::cluster::Cluster;
use crate::http::Connection;
use crate::process::{Server, TestDir, command_of};

fn binary() -> Option<PathBuf> {
    std::env::var_os("RESP_BINARY").map(PathBuf::from)
}

/// Flushes and compacts the default namespace with its subkeys.
fn compact(http: &str) {
    let mut connection = Connection::open(http).unwrap();
    let reply = connection
        .request("POST", "/v1/admin/compact", b"")
        .unwrap();
    assert_eq!(reply.status, 204, "{reply:?}");
}

#[tokio::test]
#[ignore = "needs redis-server: cargo xtask redis"]
async fn a_single_server_matches_redis() {
    let (dir, resp) = (TestDir::new(), free_address());
    let start = || {
        let mut command = command_of(binary().as_deref());
        command.arg("serve").arg("--data-dir").arg(dir.path("data"));
        // A buffered write survives the end of the process.
        command.args([
            "--http",
            "127.0.0.1:0",
            "--resp",
            &resp,
            "--durability",
            "buffered",
        ]);
        let piped = std::process::Stdio::piped;
        let child = command.stdout(piped()).stderr(piped()).spawn().unwrap();
        Server::of(child).unwrap()
    };
    let mut server = Some(start());
    let interrupt = |round: u64| match server.take() {
        Some(running) if round.is_multiple_of(2) => {
            running.kill();
            server = Some(start());
        }
        running => server = running.inspect(|running| compact(&running.address)),
    };
    random::compare(resp.parse().unwrap(), 1, interrupt).await;
}

#[tokio::test]
#[ignore = "needs redis-server: cargo xtask redis"]
async fn a_follower_matches_redis() {
    let mut cluster = Cluster::on_loopback();
    cluster.builds = [binary(), binary(), binary()];
    cluster.start_all();
    cluster.transfer_lead_to(0);
    let follower = cluster.resp[1].parse().unwrap();
    let interrupt = |round: u64| {
        if round.is_multiple_of(2) {
            // The leader and the client's node are killed in turn.
            let at = (round / 2 % 2) as usize;
            cluster.kill(at);
            cluster.start(at, &[]);
            cluster.wait_until_all_ready();
            cluster.transfer_lead_to(0);
        } else {
            cluster.http.iter().for_each(|http| compact(http));
        }
    };
    // Each write waits for the logs to be synced, so a run is shorter than on a single server.
    random::compare(follower, 4, interrupt).await;
}
