//! A standalone server answers as its own Sentinel.

use firn_testkit::certificates::authority;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;

use crate::security::tls::{client_tls, start, tunnel};

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_server_names_itself() {
    let server = Running::start().await;
    let address = server.resp.unwrap();
    let mut client = Resp::connect(address).await;
    let found = client
        .line("SENTINEL get-master-addr-by-name mymaster")
        .await;
    let port = bulk(&address.port().to_string());
    assert_eq!(found.items(), [bulk("127.0.0.1"), port]);
    let master = client.line("SENTINEL MASTER mymaster").await;
    assert_eq!(master.items()[8..10], [bulk("flags"), bulk("master")]);
    assert_eq!(client.line("SENTINEL MASTERS").await.items(), [master]);
    for list in ["REPLICAS", "SLAVES", "SENTINELS"] {
        let listed = client.line(&format!("SENTINEL {list} mymaster")).await;
        assert_eq!(listed.items(), []);
    }
    let quorum = client.line("SENTINEL CKQUORUM mymaster").await;
    assert!(quorum.text().starts_with("OK 1 "), "{quorum:?}");
    assert_eq!(client.line("SENTINEL MYID").await.text().len(), 40);
    let unknown = client.line("SENTINEL get-master-addr-by-name other").await;
    assert_eq!(unknown, Reply::NullArray);
    for (line, reason) in [
        ("SENTINEL MASTER other", "sentinel_name is 'mymaster'"),
        ("SENTINEL FAILOVER mymaster", "NOGOODSLAVE"),
        ("PUBLISH +switch-master mymaster", "only the server"),
        (
            "EVAL redis.call('publish','+switch-master','mymaster') 0",
            "only the server",
        ),
    ] {
        let refused = client.line(line).await;
        assert!(refused.error().contains(reason), "{refused:?}");
    }
    let forged = ["PUBLISH", "+switch-master", "mymaster a 1 b 2"]
        .map(|word| format!("${}\r\n{word}\r\n", word.len()));
    client
        .send(format!("*3\r\n{}", forged.concat()).as_bytes())
        .await;
    assert!(client.reply().await.error().contains("only the server"));
    // Sentinel clients of this server ignore these.
    let mut listener = Resp::connect(address).await;
    listener
        .pipeline(&["SUBSCRIBE +switch-master", "SSUBSCRIBE +switch-master"])
        .await;
    for line in [
        "PUBLISH +switch-master mymaster2",
        "SPUBLISH +switch-master mymaster",
        "EVAL return(redis.call('publish','+switch-master','x')) 0",
    ] {
        assert_eq!(client.line(line).await, Reply::Int(1), "{line}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_user_finds_the_advertised_address_over_tls() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let server = start(&ca, |config| {
        config.sentinel_name = "shop".into();
        config.advertise_resp = Some("db.example:6380".into());
    })
    .await;
    let (tls, _) = client_tls(dir.path(), &ca, "client");
    let address = tunnel(server.resp.unwrap(), &tls, &[]).await;
    let mut admin = Resp::connect(address).await;
    let lines = [
        "ACL SETUSER boss on nopass ~* &* +@all",
        "AUTH boss any",
        "ACL SETUSER app on nopass +sentinel",
    ];
    assert_eq!(admin.pipeline(&lines).await, [ok(), ok(), ok()]);
    let (mut app, query) = (
        Resp::connect(address).await,
        "SENTINEL get-master-addr-by-name shop",
    );
    assert!(app.line(query).await.error().starts_with("NOAUTH"));
    assert_eq!(app.line("AUTH app any").await, ok());
    assert_eq!(
        app.line(query).await.items(),
        [bulk("db.example"), bulk("6380")]
    );
    let refused = app.line("SENTINEL FAILOVER shop").await;
    assert!(refused.error().starts_with("NOPERM"), "{refused:?}");
    server.stop().await;
}
