//! Compares replies with those of the `redis-server` on `PATH`, while FirnDB is killed and compacted.
//!
//! `TESTED_BINARY` names another `firn` to test, such as a release build for a long run.

mod observed;
mod random;

use std::sync::Arc;

use firn_testkit::address::free_address;
use firn_testkit::http::Connection;
use firn_testkit::process::{Cluster, Node, TestDir};
use firn_testkit::range_mover::{RangeMover, cross_shard_writes};
use firn_testkit::wait::until;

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
    let dir = TestDir::new();
    let mut server = Node::standalone(&dir, "data");
    // A buffered write survives the end of the process.
    server.flags(&["--durability", "buffered"]);
    server.start_listening(&[]);
    let resp = server.resp.parse().unwrap();
    let interrupt = |round: u64| {
        if round.is_multiple_of(2) {
            server.kill();
            server.start_listening(&[]);
        } else {
            compact(&server.http);
        }
    };
    random::compare(resp, 1, true, interrupt).await;
}

#[tokio::test]
#[ignore = "needs redis-server: cargo xtask redis"]
async fn a_follower_matches_redis() {
    let mut cluster = Cluster::on_loopback();
    cluster.start_all();
    cluster.transfer_lead_to(0);
    let follower = cluster.nodes[1].resp.parse().unwrap();
    let interrupt = |round: u64| {
        if round.is_multiple_of(2) {
            // The leader and the client's node are killed in turn.
            let at = (round / 2 % 2) as usize;
            cluster.kill(at);
            cluster.start(at, &[]);
            cluster.wait_until_all_ready();
            cluster.transfer_lead_to(0);
        } else {
            cluster.nodes.iter().for_each(|node| compact(&node.http));
        }
    };
    // Each write waits for the logs to be synced, so a run is shorter than on a single server.
    random::compare(follower, 4, true, interrupt).await;
}

/// Its name keeps it out of `cargo xtask redis` without `--shards`.
#[tokio::test]
#[ignore = "needs redis-server: cargo xtask redis --shards"]
async fn two_shards_give_the_same_replies_while_ranges_move() {
    let dir = TestDir::new();
    let mut servers = ["shard-0", "shard-1"].map(|name| {
        let mut node = Node::new(&dir, name);
        node.resp = free_address();
        node.flags(&["--init-cluster"]);
        node.start_listening(&[]);
        node
    });
    let http = servers.each_ref().map(|node| node.http.clone());
    let resp = servers[1].resp.parse().unwrap();
    // The same key begins in different shards in the two databases, because the second has one more cell.
    let names = ["k0", "k1", "k2", "k3", "k4", "k5", "p", "q"];
    let mut keys = vec![("db3", "a")];
    keys.extend(
        names
            .iter()
            .flat_map(|&key| [("default", key), ("db3", key)]),
    );
    let mover = RangeMover::start([&http[0], &http[1]], &keys).unwrap();
    // The mover also ends if the comparison panics.
    let running = Arc::new(());
    let is_running = Arc::downgrade(&running);
    let mover = std::thread::spawn(move || mover.run(|| is_running.strong_count() == 0));
    let mut earlier_writes = 0;
    let interrupt = |round: u64| {
        if round.is_multiple_of(2) {
            let shard = (round / 2 % 2) as usize;
            earlier_writes += cross_shard_writes(&http[shard]).unwrap();
            servers[shard].kill();
            servers[shard].start_listening(&[]);
            for http in &http {
                until("the shards reach each other", || {
                    let reply = Connection::open(http)
                        .ok()?
                        .request("GET", "/v1/range", b"");
                    (reply.ok()?.status == 200).then_some(())
                });
            }
        } else {
            http.iter().for_each(|http| compact(http));
        }
    };
    // A move aborts `WATCH`.
    random::compare(resp, 4, false, interrupt).await;
    drop(running);
    let mut totals = mover.join().unwrap().unwrap();
    totals.cross_shard_writes += earlier_writes;
    println!("{totals}");
    assert!(totals.moves_with_keys > 0 && totals.cross_shard_writes > 0);
}
