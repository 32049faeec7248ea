//! A command that fails leaves no writes, events or reply bytes.

use std::collections::BTreeSet;

use firn_engine::ScanOptions;
use firn_io::rng::Rng;
use firn_server::grpc::proto::{CommandRequest, CommandResponse};
use firn_service::redis::table::COMMANDS;
use firn_testkit::checks::atomicity::failures::{
    Mode, dumps, fail_at_each_limit, padding, prepare,
};
use firn_testkit::checks::atomicity::samples::{self, KEYS, WRITES};
use firn_testkit::checks::atomicity::{
    CommandLine, VALUE_BYTES, is_error, multi, run, run_all, words,
};
use firn_testkit::grpc::Rpc;
use firn_testkit::resp::{Reply, Resp, ok};
use firn_testkit::server::Running;

use super::start;

/// A checksum of the key and version of every stored entry, including the rows of large collections.
fn stored(server: &Running) -> u64 {
    use std::hash::{DefaultHasher, Hash as _, Hasher as _};
    let (db, mut hasher) = (server.service.store().engine(), DefaultHasher::new());
    for namespace in db.namespaces() {
        let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
        while scan.next().unwrap() {
            // An entry cannot change without getting a new version.
            (scan.key(), scan.version().0).hash(&mut hasher);
        }
    }
    hasher.finish()
}

fn blocks(line: &str) -> bool {
    ["BL", "BR", "BZ"]
        .iter()
        .any(|start| line.starts_with(start))
}

#[test]
fn every_write_command_has_a_sample() {
    let name = |line: &&str| {
        let line = line.to_lowercase().replacen("xgroup ", "xgroup|", 1);
        line.split(' ').next().unwrap().to_owned()
    };
    let sampled: BTreeSet<String> = WRITES.iter().map(name).collect();
    let rows = COMMANDS.rows.iter().filter(|row| row.flags.writes);
    // Flushes and scripts are tested below. FirnDB's own commands make one write as their last step, except for
    // `FIRN.HPURGE`, which writes only if fields have expired. A definition of an index is one write, too.
    let is_exempt = |name: &str| {
        ["flush", "firn.", "ft."]
            .iter()
            .any(|start| name.starts_with(start))
    };
    let rows = rows.filter(|row| row.group != "scripting" && !is_exempt(row.name));
    let missing: Vec<_> = rows
        .map(|row| row.name)
        .filter(|name| !sampled.contains(*name))
        .collect();
    assert!(missing.is_empty(), "no sample of {missing:?}");
}

async fn fail_all_samples(mode: Mode) {
    let (server, mut client) = start().await;
    prepare(&mut client).await;
    for line in WRITES
        .iter()
        .filter(|line| mode == Mode::Multi || !blocks(line))
    {
        // Otherwise garbage collection could remove the rows of an overwritten key between two checksums.
        server.service.redis().collect_garbage().await.unwrap();
        let failures = fail_at_each_limit(&mut client, mode, line, async |_| stored(&server)).await;
        // The size limit does not apply to a command that only deletes keys.
        let deletes = [
            "GETDEL",
            "DEL",
            "UNLINK",
            "PEXPIREAT",
            "RPOP l2 1000",
            "ZREMRANGEBYLEX",
        ];
        let only_deletes = deletes.iter().any(|start| line.starts_with(start));
        assert!(failures > 0 || only_deletes, "{line} never failed");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_command_that_fails_inside_multi_changes_nothing() {
    fail_all_samples(Mode::Multi).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_command_that_fails_under_pcall_changes_nothing() {
    fail_all_samples(Mode::Pcall).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn savepoints_nest() {
    let (server, mut client) = start().await;
    prepare(&mut client).await;
    for line in ["ZUNIONSTORE z2 2 z2 z1", "RENAME h2 l2", "RPOPLPUSH l2 l1"] {
        assert!(
            fail_at_each_limit(&mut client, Mode::Nested, line, async |_| stored(&server)).await
                > 1
        );
    }
    server.stop().await;
}

/// A script that runs commands to their end and then fails.
fn failing_script(commands: &[CommandLine]) -> CommandLine {
    let calls = commands.iter().scan(0, |at, command| {
        let first = std::mem::replace(at, *at + command.len()) + 1;
        Some(format!("redis.pcall(unpack(ARGV, {first}, {at})) "))
    });
    let source = calls.collect::<String>() + "error('on purpose')";
    [
        vec![b"EVAL".to_vec(), source.into(), b"0".to_vec()],
        commands.concat(),
    ]
    .concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_restores_the_earlier_writes_of_the_transaction() {
    let (server, mut client) = start().await;
    prepare(&mut client).await;
    let mut rng = Rng::new(48);
    let mut lines: Vec<&str> = WRITES
        .iter()
        .copied()
        .filter(|line| !blocks(line))
        .collect();
    lines.extend(["FLUSHDB", "FLUSHALL", "FLUSHDB"]);
    rng.shuffle(&mut lines);
    for group in lines.chunks(8) {
        let (mut all, mut keys) = (Vec::new(), BTreeSet::new());
        for line in group {
            all.push(samples::command(&mut client, line).await);
            keys.extend(samples::keys_of(line));
        }
        let keys: Vec<&str> = keys.into_iter().collect();
        // The keys are written in the transaction, so the script overwrites and deletes uncommitted rows.
        let mut commands: Vec<CommandLine> = keys.iter().map(|key| samples::reset(key)).collect();
        let shown = [dumps(&keys), vec![words("DBSIZE")]].concat();
        let at = commands.len() + shown.len();
        commands.extend([&shown[..], &[failing_script(&all)], &shown].concat());
        let replies = multi(&mut client, &commands).await;
        assert!(
            replies[at].error().contains("on purpose"),
            "{:?}",
            replies[at]
        );
        let before = &replies[at - shown.len()..at];
        assert!(
            before == &replies[at + 1..],
            "in the transaction: {group:?}"
        );
        assert!(
            before == run_all(&mut client, &shown).await,
            "after it: {group:?}"
        );
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_other_than_the_size_limit_change_nothing() {
    let (server, mut client) = start().await;
    prepare(&mut client).await;
    let long = "k".repeat(61_000);
    let too_long = "k".repeat(70_000);
    let before = stored(&server);
    for line in [
        // The second key has no such group, or is not a stream.
        "XREADGROUP GROUP group bob STREAMS x2 new > >".to_owned(),
        "XREADGROUP GROUP group bob STREAMS x2 str > >".to_owned(),
        "XREADGROUP GROUP group bob STREAMS x2 x1 > $".to_owned(),
        // The last key is too long.
        format!("DEL h2 l2 str {too_long}"),
        format!("MSET str v {too_long} v"),
        // The key is too long for a large collection.
        format!("ZUNIONSTORE {long} 1 z2"),
        format!("XGROUP CREATE x2 {too_long} 0"),
        format!("XCLAIM x2 group {too_long} 0 1-1"),
    ] {
        let shown = &line[..line.len().min(40)];
        assert!(is_error(&client.line(&line).await), "{shown}");
        let replies = multi(
            &mut client,
            &[words("GET num"), words(&line), words("GET num")],
        )
        .await;
        assert!(is_error(&replies[1]) && replies[0] == replies[2], "{shown}");
        assert_eq!(stored(&server), before, "{shown}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_command_does_not_abort_the_clients_own_watch() {
    let (server, mut client) = start().await;
    client.pipeline(&["SET watched 1", "WATCH watched"]).await;
    assert!(is_error(
        &client
            .line(&format!("DEL watched {}", "k".repeat(70_000)))
            .await
    ));
    assert_eq!(
        multi(&mut client, &[words("INCR watched")]).await,
        [Reply::Int(2)]
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_command_sends_no_key_events_and_hides_none() {
    let (server, mut client) = start().await;
    prepare(&mut client).await;
    assert_eq!(
        client.line("CONFIG SET notify-keyspace-events KAn").await,
        ok()
    );
    let mut subscriber = Resp::connect(server.resp.unwrap()).await;
    subscriber.line("SUBSCRIBE __keyspace@0__:new").await;
    let mut commands = padding(20);
    commands.push(words("MSET new 1 other aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"));
    commands.push(words("APPEND new 2"));
    let replies = multi(&mut client, &commands).await;
    assert!(is_error(&replies[replies.len() - 2]));
    client.line("DEL new").await;
    for event in ["new", "append", "del"] {
        assert_eq!(subscriber.reply().await.items()[2].text(), event);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_fails_by_itself_or_over_http_and_grpc_changes_nothing() {
    let (server, mut client) = start().await;
    prepare(&mut client).await;
    for member in 0..6_u8 {
        let mut add = words("ZADD z2 1");
        add.push(vec![member; VALUE_BYTES - 100]);
        assert_eq!(run(&mut client, add).await, Reply::Int(1));
    }
    let (before, shown) = (stored(&server), run_all(&mut client, &dumps(&KEYS)).await);
    // Each new score rewrites the large members.
    let rescore = "for _, m in ipairs(redis.call('ZRANGE', 'z2', 0, -1)) do redis.call('ZINCRBY', 'z2', 1, m) end";
    let rescore = ["EVAL", rescore, "0"];
    assert!(
        client
            .run(&rescore)
            .await
            .error()
            .contains("writes at most")
    );

    let alone = serde_json::json!(rescore).to_string();
    let reply = server
        .send("POST", "/v1/command", &[], alone.as_bytes())
        .await;
    reply.problem(400, "invalid_argument");
    let several = serde_json::json!([rescore, ["ZCARD", "z2"]]).to_string();
    let reply = server
        .send("POST", "/v1/command", &[], several.as_bytes())
        .await;
    assert!(reply.json()["replies"][0]["error"].is_string());
    assert_eq!(reply.json()["replies"][1], 146);

    let rpc = Rpc::to(&server).await;
    let script = "local a = {} for i = 1, 6 do a[2 * i - 1], a[2 * i] = i, ('x'):rep(2e5 + i) end \
                  return redis.pcall('ZADD', 'z2', unpack(a)).err";
    for (words, is_refused) in [(rescore.to_vec(), true), (vec!["EVAL", script, "0"], false)] {
        let request = CommandRequest {
            words: words
                .iter()
                .map(|word| word.as_bytes().to_vec().into())
                .collect(),
            ..CommandRequest::default()
        };
        let reply = rpc
            .call::<CommandResponse>("/firn.v1.KV/Command", request)
            .await;
        assert!(format!("{reply:?}").contains("writes at most") || !is_refused);
        assert_eq!(reply.is_err(), is_refused);
    }
    assert_eq!(stored(&server), before);
    assert!(run_all(&mut client, &dumps(&KEYS)).await == shown);
    drop(rpc);
    server.stop().await;
}
