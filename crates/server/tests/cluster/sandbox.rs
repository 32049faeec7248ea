//! No script stops a majority of the nodes.

use std::time::Duration;

use firn_testkit::resp::{Reply, bulk, encode, ok};
use firn_testkit::server::Store;
use tokio::time::{sleep, timeout};

/// Spins for a while if it has an argument, then counts its run.
const SCRIPT: &str = "if ARGV[1] then \
                      local stop = os.clock() + 2 while os.clock() < stop do end end return redis.call('incr', 'runs')";

/// Sends the script through a follower and cuts the leader off while it runs. Returns the reply and the counter.
async fn lose_the_leader(has_completed_before: bool) -> (Option<Reply>, Reply) {
    let cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let mut resp = cluster.resp((leader + 1) % 3).await;
    // A hash raises the format version to one that deduplicates forwarded commands.
    assert_eq!(resp.line("HSET h a 1").await, Reply::Int(1));
    if has_completed_before {
        assert_eq!(resp.run(&["EVAL", SCRIPT, "0"]).await, Reply::Int(1));
    }
    assert_eq!(resp.line("SET runs 0").await, ok());
    resp.send(&encode(&[b"EVAL", SCRIPT.as_bytes(), b"0", b"slow"]))
        .await;
    let running = async {
        while cluster.core(leader).scripts().running() == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(30), running)
        .await
        .expect("the script does not start");
    cluster.unplug(leader);
    let reply = resp.next().await;
    (
        reply,
        cluster.resp((leader + 2) % 3).await.line("GET runs").await,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_script_is_not_retried_after_its_leader_failed() {
    let (reply, runs) = lose_the_leader(false).await;
    assert!(reply.unwrap().error().contains("was not retried"));
    assert_eq!(runs, bulk("0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_has_completed_before_survives_a_failover() {
    assert_eq!(
        lose_the_leader(true).await,
        (Some(Reply::Int(1)), bulk("1"))
    );
}
