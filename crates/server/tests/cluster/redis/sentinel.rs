//! How Sentinel clients and cluster clients find a live node.

use std::time::Duration;

use firn_server::config::Config;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;

/// The index of the node that a Sentinel names as the master.
async fn master(cluster: &Store, sentinel: &mut Resp) -> Option<usize> {
    let found = sentinel
        .line("SENTINEL get-master-addr-by-name mymaster")
        .await;
    let Reply::Array(found) = found else {
        return None;
    };
    let address = format!("{}:{}", found[0].text(), found[1].text());
    (0..3).find(|&at| cluster.protocols(at).resp.to_string() == address)
}

/// The value of one field in each description of a list.
fn column(list: &Reply, field: &str) -> Vec<String> {
    let pairs = list.items().iter().flat_map(|node| node.items().chunks(2));
    let mut values: Vec<_> = (pairs.filter(|pair| pair[0] == bulk(field)))
        .map(|pair| pair[1].text())
        .collect();
    values.sort();
    values
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_node_names_the_leader_and_announces_the_next() {
    let cluster = Store::three_nodes().await;
    for at in 0..3 {
        let mut sentinel = cluster.resp(at).await;
        eventually("the node names the leader", async || {
            let replicas = sentinel.line("SENTINEL REPLICAS mymaster").await;
            column(&replicas, "flags") == ["slave"; 2]
                && master(&cluster, &mut sentinel).await == Some(cluster.leader_index().await)
        })
        .await;
        let others = sentinel.line("SENTINEL SENTINELS mymaster").await;
        let ports = column(&others, "port");
        let own = cluster.protocols(at).resp.port().to_string();
        assert!(ports.len() == 2 && !ports.contains(&own), "{ports:?}");
    }
    let old = cluster.leader_index().await;
    let (mut at_old, mut sentinel) = (cluster.resp(old).await, cluster.resp((old + 1) % 3).await);
    let mut listener = cluster.resp((old + 1) % 3).await;
    listener.line("SUBSCRIBE +switch-master").await;
    // The announcer must have seen the old master.
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.unplug(old);
    eventually(
        "another node is named, and the isolated node names none",
        async || {
            (master(&cluster, &mut sentinel).await).is_some_and(|named| named != old)
                && master(&cluster, &mut at_old).await.is_none()
        },
    )
    .await;
    let announced = listener.reply().await.items()[2].text();
    let from = format!(
        "mymaster 127.0.0.1 {} 127.0.0.1 ",
        cluster.protocols(old).resp.port()
    );
    assert!(announced.starts_with(&from), "{announced}");
    let replicas = sentinel.line("SENTINEL SLAVES mymaster").await;
    assert_eq!(column(&replicas, "flags"), ["s_down,slave", "slave"]);
    let masters = at_old.line("SENTINEL MASTERS").await;
    assert_eq!(column(&masters, "flags"), ["s_down,o_down,master"]);
    let quorum = at_old.line("SENTINEL CKQUORUM mymaster").await;
    assert!(quorum.error().starts_with("NOQUORUM"), "{quorum:?}");

    cluster.plug(old);
    cluster.all_ready(&[0, 1, 2]).await;
    let leader = cluster.leader_index().await;
    let mut follower = cluster.resp((leader + 1) % 3).await;
    eventually("the failover starts", async || {
        follower.line("SENTINEL FAILOVER mymaster").await == ok()
    })
    .await;
    eventually("leadership has moved", async || {
        cluster.leader_index().await != leader
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_can_report_the_role_of_a_replica() {
    let cluster = Store::three_nodes_with(|config| config.resp_replica_role = true).await;
    let leader = cluster.leader_index().await;
    let role = cluster.resp(leader).await.line("ROLE").await;
    assert_eq!(role.items()[0], bulk("master"));
    let mut follower = cluster.resp((leader + 1) % 3).await;
    let port = Reply::Int(cluster.protocols(leader).resp.port().into());
    eventually("the follower is a replica", async || {
        let role = follower.line("ROLE").await;
        role.items()[..3] == [bulk("slave"), bulk("127.0.0.1"), port.clone()]
    })
    .await;
    let info = follower.line("INFO replication").await.text();
    assert!(info.contains("role:slave\r\n"), "{info}");
    assert_eq!(follower.line("SET a 1").await, ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn several_masters_are_opt_in_and_only_for_a_client_that_does_not_name_its_library() {
    let cluster = Store::three_nodes().await;
    let mut client = cluster.resp(0).await;
    let ranges = async |client: &mut Resp| -> Vec<_> {
        let slots = client.line("CLUSTER SLOTS").await;
        let range = |entry: &Reply| (entry.items()[0].int(), entry.items()[1].int());
        slots.items().iter().map(range).collect()
    };
    eventually("all nodes are in contact", async || {
        let quorum = client.line("SENTINEL CKQUORUM mymaster").await;
        quorum.text().starts_with("OK 3 ")
    })
    .await;
    assert_eq!(ranges(&mut client).await, [(0, 16_383)]);
    let refused = client.line("CONFIG SET cluster-fallback-masters 1").await;
    assert!(refused.error().contains("'yes' or 'no'"), "{refused:?}");
    assert_eq!(
        client.line("CONFIG SET cluster-fallback-masters yes").await,
        ok()
    );
    eventually("every node has a slot", async || {
        ranges(&mut client).await == [(0, 16_381), (16_382, 16_382), (16_383, 16_383)]
    })
    .await;
    client.line("CLIENT SETINFO LIB-NAME redis-py").await;
    assert_eq!(ranges(&mut client).await, [(0, 16_383)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinel_listeners_name_each_other_and_announce_the_next_leader() {
    let configure = |config: &mut Config| config.sentinel_addr = Some("127.0.0.1:0".into());
    let cluster = Store::three_nodes_with(configure).await;
    let old = cluster.leader_index().await;
    let follower = (old + 1) % 3;
    let mut sentinel = Resp::connect(cluster.running(follower).sentinel.unwrap()).await;
    let mut other_ports =
        [old, (old + 2) % 3].map(|at| cluster.running(at).sentinel.unwrap().port().to_string());
    other_ports.sort();
    eventually("the Sentinel knows the others and the leader", async || {
        let others = sentinel.line("SENTINEL SENTINELS mymaster").await;
        column(&others, "port") == other_ports && master(&cluster, &mut sentinel).await == Some(old)
    })
    .await;

    let mut listener = Resp::connect(cluster.running(follower).sentinel.unwrap()).await;
    listener.line("PSUBSCRIBE *").await;
    let published = cluster.resp(old).await.line("PUBLISH news x").await;
    assert_eq!(published, Reply::Int(0));
    // The announcer must have seen the old master.
    tokio::time::sleep(Duration::from_millis(500)).await;
    eventually("the failover starts", async || {
        sentinel.line("SENTINEL FAILOVER mymaster").await == ok()
    })
    .await;
    let announced = listener.reply().await;
    assert_eq!(announced.items()[2], bulk("+switch-master"));
    let new_port = announced.items()[3].text();
    let new_port = new_port.rsplit(' ').next().unwrap();
    let mut data_ports = (0..3).map(|at| cluster.protocols(at).resp.port().to_string());
    assert!(data_ports.any(|port| port == new_port), "{announced:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_continues_on_another_node() {
    let cluster = Store::three_nodes().await;
    let mut first = cluster.resp(0).await;
    assert_eq!(first.line("MSET a 1 b 1 c 1 d 1 e 1").await, ok());
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    for at in (0..3).cycle() {
        let mut client = cluster.resp(at).await;
        let line = format!("SCAN {cursor} COUNT 1");
        let mut page = Reply::Null;
        // The link between two nodes may not be up yet.
        eventually("the node finds the cursor", async || {
            page = client.line(&line).await;
            !matches!(page, Reply::Error(_))
        })
        .await;
        keys.extend(page.items()[1].items().iter().map(Reply::text));
        cursor = page.items()[0].text();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(keys, ["a", "b", "c", "d", "e"]);
    let replies = first.pipeline(&["SCAN 123", "GET a"]).await;
    assert_eq!(replies[0].error(), "ERR invalid cursor");
    assert_eq!(replies[1], bulk("1"));
}
