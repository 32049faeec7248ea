//! Watches of a cluster whose nodes restart, lag or are cut off.

use firn_server::grpc::proto::WatchRequest;
use firn_testkit::grpc::Rpc;
use firn_testkit::server::Store;
use prost::Message as _;

use crate::watch_lines::Lines;

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_on_every_node_after_a_rolling_restart() {
    let mut store = Store::three_nodes().await;
    let first = store.put((0, 0), "k", "0").await;
    for (at, value) in store.all_nodes().into_iter().zip(["1", "2", "3"]) {
        store.stop_node(at).await;
        store.put(store.leader(0).await, "k", value).await;
        store.start_node(at).await;
    }
    for at in store.all_nodes() {
        let mut resumed = Lines::open(&store, at, &format!("token={first}"), "").await;
        assert_eq!(
            resumed.changes(4).await,
            ["put k 0", "put k 1", "put k 2", "put k 3"]
        );
    }

    // A follower that lacks the client's position waits for it.
    let leader = store.leader(0).await;
    let follower = store.follower(0).await;
    store.deafen(follower);
    let query = format!("from={}", store.put(leader, "k", "4").await + 1);
    let (mut resumed, ()) = tokio::join!(Lines::open(&store, follower, &query, ""), async {
        store.put(leader, "k", "5").await;
        store.plug(follower);
    });
    assert_eq!(resumed.changes(1).await, ["put k 5"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn watches_end_on_a_leader_that_is_cut_off_and_outlast_the_election_on_the_others() {
    let store = Store::three_nodes().await;
    let leader = store.leader(0).await;
    let follower = store.follower(0).await;
    let mut on_leader = Lines::open(&store, leader, "heartbeat=5m", "").await;
    let mut on_follower = Lines::open(&store, follower, "heartbeat=5m", "").await;
    let rpc = Rpc::at(&format!("http://{}", store.protocols(leader).http)).await;
    let request = tonic::Request::new(WatchRequest::default().encode_to_vec().into());
    let mut stream = rpc.stream("/firn.v1.KV/Watch", request).await.unwrap();

    store.unplug(leader);
    assert_eq!(on_leader.change().await["error"]["code"], "no_leader");
    let status = loop {
        match stream.message().await {
            Ok(message) => assert!(message.is_some()),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), tonic::Code::Unavailable);
    let refused = store.send(leader, "GET", "/v1/watch", &[], b"").await;
    refused.problem(503, "no_leader");

    store.put(follower, "k", "1").await;
    assert_eq!(on_follower.changes(1).await, ["put k 1"]);
}
