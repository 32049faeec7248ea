//! What a client that probes takes a listener for: a standalone server, a Redis Cluster or a Sentinel.

use firn_server::config::{Config, Password, RespMode};
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;

/// The value of a field in a flat list of names and values.
fn field(reply: &Reply, name: &str) -> Option<String> {
    let mut pairs = reply.items().chunks(2);
    let pair = pairs.find(|pair| pair[0] == bulk(name))?;
    Some(pair[1].text())
}

fn with_sentinel(config: &mut Config) {
    config.sentinel_addr = Some("127.0.0.1:0".into());
}

fn with_password(config: &mut Config) {
    config.password = Some(Password::parse("secret").unwrap());
}

/// Creates the user `app`, who may only read and write keys.
async fn create_restricted_user(server: &Running) {
    let mut admin = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(admin.line("AUTH secret").await, ok());
    let created = admin.line("ACL SETUSER app on >pw ~* +@read +@write").await;
    assert_eq!(created, ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_reply_agrees_with_resp_mode() {
    for (mode, reported, is_enabled) in [
        (RespMode::Auto, "standalone", 0),
        (RespMode::Standalone, "standalone", 0),
        (RespMode::Cluster, "cluster", 1),
    ] {
        let server = Running::start_with(|config| config.resp_mode = mode).await;
        let mut client = Resp::connect(server.resp.unwrap()).await;
        let info = client.line("INFO server cluster").await.text();
        assert!(
            info.contains(&format!("redis_mode:{reported}\r\n")),
            "{info}"
        );
        assert!(
            info.contains(&format!("cluster_enabled:{is_enabled}\r\n")),
            "{info}"
        );
        assert_eq!(
            field(&client.line("HELLO").await, "mode").unwrap(),
            reported
        );
        for subcommand in ["INFO", "MYID", "KEYSLOT a", "SLOTS", "SHARDS", "NODES"] {
            let reply = client.line(&format!("CLUSTER {subcommand}")).await;
            if mode == RespMode::Standalone {
                assert_eq!(
                    reply.error(),
                    "ERR This instance has cluster support disabled"
                );
            } else {
                assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
            }
        }
        assert_eq!(client.line("SENTINEL MASTERS").await.items().len(), 1);
        assert_eq!(client.line("SENTINEL MYID").await.text().len(), 40);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_user_learns_the_number_of_databases_and_nothing_else() {
    let server = Running::start_with(with_password).await;
    create_restricted_user(&server).await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let anonymous = client.line("CONFIG GET databases").await;
    assert!(anonymous.error().starts_with("NOAUTH"), "{anonymous:?}");
    assert_eq!(client.line("AUTH app pw").await, ok());
    let databases = client.line("CONFIG GET databases").await;
    assert_eq!(databases.items(), [bulk("databases"), bulk("16")]);
    for parameters in ["dir", "databases dir", "d*", "*"] {
        let refused = client.line(&format!("CONFIG GET {parameters}")).await;
        assert!(refused.error().starts_with("NOPERM"), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sentinel_listener_names_the_data_port_and_serves_no_data() {
    let server = Running::start_with(with_sentinel).await;
    let data_port = server.resp.unwrap().port().to_string();
    let mut sentinel = Resp::connect(server.sentinel.unwrap()).await;
    let master = sentinel
        .line("SENTINEL get-master-addr-by-name mymaster")
        .await;
    assert_eq!(master.items(), [bulk("127.0.0.1"), bulk(&data_port)]);
    let info = sentinel.line("INFO").await.text();
    let status = format!(
        "master0:name=mymaster,status=ok,address=127.0.0.1:{data_port},slaves=0,sentinels=1"
    );
    assert!(
        info.contains("redis_mode:sentinel\r\n") && info.contains(&status),
        "{info}"
    );
    assert!(
        !info.contains("role:") && !info.contains("Keyspace"),
        "{info}"
    );
    let hello = sentinel.line("HELLO").await;
    assert_eq!(field(&hello, "mode").unwrap(), "sentinel");
    assert_eq!(field(&hello, "role"), None);
    let role = sentinel.line("ROLE").await;
    assert_eq!(
        role.items(),
        [bulk("sentinel"), Reply::Array(vec![bulk("mymaster")])]
    );
    for line in [
        "GET a",
        "SET a 1",
        "MULTI",
        "EVAL return(1) 0",
        "CLUSTER NODES",
        "CONFIG GET databases",
        "MONITOR",
        "CLIENT TRACKING on",
        "ACL SETUSER x",
    ] {
        let refused = sentinel.line(line).await;
        assert!(
            refused.error().starts_with("ERR unknown"),
            "{line}: {refused:?}"
        );
    }
    assert_eq!(sentinel.line("COMMAND INFO get").await.items().len(), 1);
    assert!(
        sentinel
            .line("PUBLISH news x")
            .await
            .error()
            .contains("Sentinel")
    );

    // The application's messages and pauses do not reach the Sentinel.
    let mut listener = Resp::connect(server.sentinel.unwrap()).await;
    listener.line("PSUBSCRIBE *").await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("PUBLISH news x").await, Reply::Int(0));
    assert_eq!(client.line("CLIENT LIST").await.text().lines().count(), 1);
    assert_eq!(client.line("CLIENT PAUSE 3600000 ALL").await, ok());
    assert_eq!(sentinel.line("PING").await.text(), "PONG");
}

#[tokio::test(flavor = "multi_thread")]
async fn any_user_may_query_the_sentinel_and_strangers_only_if_it_is_open() {
    for is_open in [false, true] {
        let server = Running::start_with(|config| {
            with_sentinel(config);
            with_password(config);
            config.sentinel_open = is_open;
        })
        .await;
        create_restricted_user(&server).await;
        for login in [None, Some("AUTH app pw")] {
            let mut sentinel = Resp::connect(server.sentinel.unwrap()).await;
            if let Some(login) = login {
                assert_eq!(sentinel.line(login).await, ok());
            }
            for line in ["SENTINEL FAILOVER mymaster", "CLIENT LIST"] {
                let refused = sentinel.line(line).await;
                assert!(refused.error().starts_with("NO"), "{refused:?}");
                assert!(!refused.error().starts_with("NOGOODSLAVE"), "{refused:?}");
            }
            let is_admitted = is_open || login.is_some();
            for line in [
                "HELLO 2",
                "INFO",
                "SENTINEL MASTERS",
                "SUBSCRIBE +switch-master",
            ] {
                let reply = sentinel.line(line).await;
                assert_eq!(
                    !matches!(reply, Reply::Error(_)),
                    is_admitted,
                    "{line}: {reply:?}"
                );
            }
        }
        let mut stranger = Resp::connect(server.resp.unwrap()).await;
        assert!(
            stranger
                .line("SENTINEL MASTERS")
                .await
                .error()
                .starts_with("NOAUTH")
        );
    }
}
