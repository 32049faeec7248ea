//! No password or token appears in `SLOWLOG`, `MONITOR` or an error.

use firn_testkit::resp::{Reply, encode, ok};

use super::Secured;

fn text_of(reply: &Reply) -> String {
    match reply {
        Reply::Array(items) | Reply::Map(items) => items.iter().map(text_of).collect(),
        Reply::Int(_) | Reply::Null | Reply::NullArray => String::new(),
        text => text.text(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_shows_the_secret_that_it_carries() {
    let mut s = Secured::start().await;
    s.ok("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 10000")
        .await;
    s.ok("ACL SETUSER all on nopass ~* +@all").await;
    s.ok("ACL SETUSER none on nopass +@transaction").await;
    let token = s.token("all", "t").await;
    let mut monitor = s.log_in("all", "any").await;
    assert_eq!(monitor.line("MONITOR").await, ok());
    let with_token = format!("SET stored {token}");
    let lines = [
        "AUTH a/b hunter2",
        "AUTH ada hunter2 more",
        "AUHT hunter2",
        "HELLO 2 AUTH a/b hunter2",
        "HELLO 2 hunter2",
        "HELO 2 AUTH ada hunter2",
        "ACL SETUSER ada <hunter2",
        "ACL SETUSER ada hunter2",
        "ACL SETUSER ada #hunter2",
        "ACL SETUSER ada (>hunter2)",
        "ACL SETUSER >hunter2",
        "ACL SETUSR ada >hunter2",
        "CONFIG SET requirepass hunter2",
        "CONFIG SET maxmemory 0 masterauht hunter2",
        "CONFIG SETT requirepass hunter2",
        "MIGRATE host 6379 key 0 10 AUTH2 ada hunter2",
        "COMMAND GETKEYS MIGRATE host 6379 key 0 10 AUTH hunter2",
        &with_token,
    ];
    let mut shown = Vec::new();
    for mut client in [
        s.connect().await,
        s.log_in("none", "any").await,
        s.log_in("all", "any").await,
    ] {
        for line in lines {
            shown.extend(client.pipeline(&[line, "MULTI", line, "EXEC"]).await);
        }
    }
    for command in [
        "'auth'",
        "'config', 'set', 'requirepass'",
        "'migrate', 'auth'",
        "'auht'",
    ] {
        let script = format!("redis.pcall({command}, 'hunter' .. 2)");
        s.admin
            .send(&encode(&[b"EVAL", script.as_bytes(), b"0"]))
            .await;
        shown.push(s.admin.reply().await);
    }
    s.admin.line("ECHO done").await;
    while !shown
        .last()
        .is_some_and(|line| text_of(line).contains("\"done\""))
    {
        shown.push(monitor.reply().await);
    }
    let slow_log = s.admin.line("SLOWLOG GET -1").await;
    assert!(text_of(&slow_log).contains("SETstored(redacted)"));
    shown.push(slow_log);
    for text in shown.iter().map(text_of) {
        assert!(
            !text.contains("hunter2") && !text.contains(&token),
            "{text}"
        );
    }
    let refused = s
        .send(&s.header, "PUT /v1/users/ada", r#"{"password":20252025}"#)
        .await;
    assert!(
        refused.status == 400 && !refused.text().contains("20252025"),
        "{}",
        refused.text()
    );
    s.stop().await;
}
