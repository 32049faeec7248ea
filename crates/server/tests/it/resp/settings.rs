//! The settings that stand for options of `redis-server`: the password, the number of databases and the size limit.

use firn_server::config::Password;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

async fn connect(server: &Running, login: &str) -> Resp {
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line(login).await, ok());
    client
}

#[tokio::test(flavor = "multi_thread")]
#[allow(clippy::disallowed_methods, reason = "writes the operator's file")]
async fn one_password_protects_every_protocol_and_replaces_a_stored_default_user() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(
        client.line("ACL SETUSER default on nopass ~* +@all").await,
        ok()
    );
    let dir = server.stop().await;

    let file = dir.path().join("password");
    std::fs::write(&file, "\u{feff}secret\r\n").unwrap();
    let server = Running::start_in(dir, |config| config.password_file = Some(file)).await;
    assert_eq!(server.get("/v1/keys/a").await.status, 401);
    let mut stranger = Resp::connect(server.resp.unwrap()).await;
    assert!(stranger.line("GET a").await.error().starts_with("NOAUTH"));
    assert!(
        stranger
            .line("AUTH wrong")
            .await
            .error()
            .starts_with("WRONGPASS")
    );

    let mut client = connect(&server, "AUTH secret").await;
    assert_eq!(client.line("SET a 1").await, ok());
    assert_eq!(client.line("PUBLISH news x").await, Reply::Int(0));
    // default:secret
    let login = [("authorization", "Basic ZGVmYXVsdDpzZWNyZXQ=")];
    assert_eq!(
        server.send("GET", "/v1/keys/a", &login, b"").await.text(),
        "1"
    );

    let changed = client.line("ACL SETUSER default nopass").await;
    assert!(changed.error().contains("password_file"), "{changed:?}");
    assert!(!server.dir.path().join("data/admin-secret").exists());
    let listed = client.line("ACL LIST").await.items()[0].text();
    assert!(listed.ends_with("+@all"), "{listed}");
    let removed = client.run(&["CONFIG", "SET", "requirepass", ""]).await;
    assert!(removed.error().contains("password_file"), "{removed:?}");
    // Other users exist beside it, and their changes do not end its login.
    assert_eq!(client.line("ACL SETUSER app on >pw ~* +@read").await, ok());
    assert_eq!(
        client.line("ACL USERS").await.items(),
        [bulk("app"), bulk("default")]
    );
    assert_eq!(
        connect(&server, "AUTH app pw").await.line("GET a").await,
        bulk("1")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn more_databases_work_like_the_first_sixteen() {
    let password = Password::parse("secret").ok();
    let server = Running::start_with(|config| config.password = password.clone()).await;
    let mut admin = connect(&server, "AUTH secret").await;
    assert_eq!(
        admin.line("ACL SETUSER app on >pw ~app:* +@all").await,
        ok()
    );
    assert_eq!(
        admin.line("SELECT 16").await.error(),
        "ERR DB index is out of range"
    );
    drop(admin);

    let server = Running::start_in(server.stop().await, |config| {
        config.password = password;
        config.databases = 40;
    })
    .await;
    let mut admin = connect(&server, "AUTH secret").await;
    assert_eq!(
        admin.line("CONFIG GET databases").await.items()[1],
        bulk("40")
    );
    assert_eq!(
        admin.line("SELECT 40").await.error(),
        "ERR DB index is out of range"
    );
    // A user that is older than the setting has its keys in the new databases too.
    let mut app = connect(&server, "AUTH app pw").await;
    assert_eq!(app.line("SELECT 39").await, ok());
    assert_eq!(app.line("SET app:a 1").await, ok());
    assert!(app.line("SET other 1").await.error().starts_with("NOPERM"));
    assert_eq!(app.line("COPY app:a app:a DB 20").await, Reply::Int(1));
    eventually("INFO lists the database", async || {
        admin
            .line("INFO keyspace")
            .await
            .text()
            .contains("db20:keys=1")
    })
    .await;

    let mut caching = connect(&server, "AUTH secret").await;
    let mut listener = connect(&server, "AUTH secret").await;
    let id = listener.line("CLIENT ID").await.int();
    listener.line("SUBSCRIBE __redis__:invalidate").await;
    assert_eq!(
        caching
            .line(&format!("CLIENT TRACKING on REDIRECT {id}"))
            .await,
        ok()
    );
    assert_eq!(caching.line("SELECT 39").await, ok());
    for _ in 0..2 {
        caching.line("GET app:a").await;
        assert_eq!(app.line("SET app:a 2").await, ok());
        assert_eq!(listener.reply().await.items()[2].items(), [bulk("app:a")]);
    }

    assert_eq!(
        admin.line("CONFIG SET notify-keyspace-events Ex").await,
        ok()
    );
    listener.line("SUBSCRIBE __keyevent@39__:expired").await;
    assert_eq!(app.line("SET app:b 1 PX 500").await, ok());
    assert_eq!(listener.reply().await.items()[2], bulk("app:b"));
    assert_eq!(admin.line("FLUSHALL").await, ok());
    assert_eq!(app.line("EXISTS app:a").await, Reply::Int(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_size_limit_rejects_new_data_in_every_protocol() {
    let server = Running::start().await;
    assert_eq!(server.put("/v1/keys/a", b"1").await.status, 204);
    let server = Running::start_in(server.stop().await, |config| config.store_bytes = 1).await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(
        client.line("CONFIG GET maxmemory").await.items()[1],
        bulk("1")
    );
    assert!(client.line("SET b 1").await.error().starts_with("OOM"));
    let put = server.put("/v1/keys/b", b"1").await;
    assert_eq!(put.status, 507);
    assert!(put.text().contains("limits.store_bytes"), "{}", put.text());
    let batch = br#"{"ops":[{"op":"put","key":"b","value":"1"}]}"#;
    assert_eq!(
        server.send("POST", "/v1/batch", &[], batch).await.status,
        507
    );
    assert_eq!(client.line("GET a").await, bulk("1"));
    assert_eq!(
        server.send("DELETE", "/v1/keys/a", &[], b"").await.status,
        204
    );
}
