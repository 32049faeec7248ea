//! Through a follower too, large results are written in chunks and large replies stream.

use std::time::Duration;

use firn_server::config::Config;
use firn_testkit::checks::memory;
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn large_copies_are_complete_through_a_follower() {
    let cluster = Store::three_nodes_with(memory::set_limits).await;
    let mut client = cluster.resp((cluster.leader_index().await + 1) % 3).await;
    memory::check_copies_are_complete(&mut client).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_follower_disconnects_a_stalled_client_whose_reply_exceeds_the_budget() {
    let configure = |config: &mut Config| {
        (config.limits.value_bytes, config.limits.body_bytes) = (16 << 20, 16 << 20);
        config.limits.inflight_bytes = 20 << 20;
        // On a busy machine the large entry would cause an election, and a leader answers with an error instead.
        config.election_timeout = Duration::from_secs(20);
        config.request_timeout = Duration::from_secs(20);
    };
    let cluster = Store::three_nodes_with(configure).await;
    let leader = cluster.leader_index().await;
    let follower = (leader + 1) % 3;
    let mut client = cluster.resp(follower).await;
    let value = "x".repeat(13_000_001);
    assert_eq!(client.run(&["SET", "large", &value]).await.text(), "OK");
    let budget = cluster.core(follower).store().budget();
    let mut stalled = Vec::new();
    let leader_budget = cluster.core(leader).store().budget();
    eventually("the SET is released", async || budget.used_bytes() == 0).await;
    // The first reply fits, the second overdraws the budget, and the third exceeds it.
    for _ in 0..3 {
        eventually("the leader has room", async || {
            leader_budget.used_bytes() == 0
        })
        .await;
        let mut reader = cluster.resp(follower).await;
        reader.send(b"GETEX large PERSIST\r\n").await;
        let mut first = [0];
        reader.stream.peek(&mut first).await.unwrap();
        assert_eq!(&first, b"$");
        assert!(budget.used_bytes() > 10 << 20);
        stalled.push(reader);
    }
    eventually("the third reader is disconnected", async || {
        client.line("CLIENT LIST").await.text().lines().count() == 3
    })
    .await;
    assert_eq!(stalled[0].reply().await.text().len(), 13_000_001);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn what_a_script_fetches_from_other_shards_counts_against_the_budget() {
    let store = Store::split_at_m([1, 1]).await;
    let node = store.leader(0).await;
    let mut client = store.resp(node).await;
    let value = "x".repeat(300_000);
    for n in 1..=6 {
        assert_eq!(
            client.run(&["SET", &format!("z{n}"), &value]).await.text(),
            "OK"
        );
    }
    let script =
        "for n = 1, 6 do redis.call('GETRANGE', 'z' .. n, 0, 0) end return redis.call('INCR', 'a')";
    let eval = ["EVAL", script, "2", "a", "z1"];
    let own = store.core(node).store();
    let other_command = own.budget().account();
    other_command
        .add(own.limits().inflight_bytes as usize)
        .unwrap();
    assert!(
        client
            .run(&eval)
            .await
            .error()
            .contains("limits.inflight_bytes")
    );
    drop(other_command);
    assert_eq!(client.run(&eval).await.int(), 1);
}
