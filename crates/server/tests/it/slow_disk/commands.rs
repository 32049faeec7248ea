//! Every Redis command gives the same result on cold data as on warm data, and waits on the blocking pool.

use firn_io::Env;
use firn_resp::command::CommandHandler;
use firn_resp::docgen::commands;
use firn_testkit::checks::atomicity::failures::dumps;
use firn_testkit::checks::atomicity::{CommandLine, is_error, run, run_all, samples, words};
use firn_testkit::checks::protocols;
use firn_testkit::resp::{Reply, Resp, ok};

use super::{SlowServer, noise};

/// With [`samples::WRITES`], a successful call of every command that has keys. `blob` is in a blob file.
const READS: &str = "GET blob; MGET str blob num; STRLEN blob; GETRANGE blob 5 9; SUBSTR str 1 2; DIGEST blob;
    APPEND blob x; SETRANGE blob 9 x; GETDEL blob; EXISTS str h2 blob; TOUCH str l2; TYPE h2; TTL str; PTTL str;
    EXPIRETIME str; PEXPIRETIME str; DUMP z2; OBJECT ENCODING s2; OBJECT IDLETIME str; OBJECT REFCOUNT str;
    OBJECT FREQ str; MEMORY USAGE str; HGET h2 m5; HMGET h2 m5 m9 a; HGETALL h2; HKEYS h2; HVALS h1; HLEN h2;
    HSTRLEN h2 m5; HEXISTS h2 m5; HRANDFIELD h2 3; HSCAN h2 0; HTTL h2 FIELDS 2 m1 m3; HPTTL h2 FIELDS 1 m1;
    HEXPIRETIME h2 FIELDS 1 m1; HPEXPIRETIME h1 FIELDS 1 m1; LLEN l2; LINDEX l2 99; LRANGE l2 0 -1; LPOS l2 m99;
    SISMEMBER s2 m5; SMISMEMBER s2 m5 a; SCARD s2; SMEMBERS s2; SSCAN s2 0; SRANDMEMBER s2 3; SUNION s1 s2;
    SINTER s1 s2; SINTERCARD 2 s1 s2; SDIFF s2 s1; ZRANGE z2 5 9; ZREVRANGE z2 5 9; ZRANGEBYSCORE z2 5 9;
    ZREVRANGEBYSCORE z2 9 5; ZRANGEBYLEX z2 - +; ZREVRANGEBYLEX z2 + -; ZCOUNT z2 5 99; ZLEXCOUNT z2 - +; ZCARD z2;
    ZSCORE z2 m5; ZMSCORE z2 m5 m9; ZRANK z2 m99; ZREVRANK z2 m99; ZSCAN z2 0; ZRANDMEMBER z2 3; ZUNION 2 z1 z2;
    ZINTER 2 z1 z2; ZDIFF 2 z2 z1; ZINTERCARD 2 z1 z2; XLEN x2; XRANGE x2 - +; XREVRANGE x2 + - COUNT 3;
    XREAD COUNT 3 BLOCK 0 STREAMS x2 0; XPENDING x2 group; XINFO STREAM x2; XINFO GROUPS x2; XINFO CONSUMERS x2 group;
    GETBIT blob 999; BITCOUNT blob; BITPOS blob 0; BITFIELD_RO blob GET u8 800; PFCOUNT hll hll2; GEOPOS g2 m1 m2;
    GEOHASH g2 m1; GEODIST g2 m1 m2; GEOSEARCH g2 FROMMEMBER m1 BYRADIUS 1 km ASC; GEORADIUS_RO g2 10 50 1 km ASC;
    GEORADIUSBYMEMBER_RO g2 m1 1 km ASC; SORT_RO l2 ALPHA; LCS str num; FIRN.GETV str; FIRN.CAS str 1 v;
    FIRN.CAD str 1; FIRN.HPURGE h2 m1 m2; FIRN.SETJSON j2 [1] NX;
    JSON.GET j2 $.l[0:2]; JSON.MGET j2 new $.n; JSON.TYPE j2 $.n; JSON.STRLEN j2 $.s; JSON.OBJKEYS j2 $;
    JSON.OBJLEN j2 $; JSON.ARRINDEX j2 $.l 2 0 5; JSON.ARRLEN j2 $.l; JSON.RESP j2 $.l; JSON.DEBUG MEMORY j2 $.l";

/// The replies of these commands are random, or have versions.
const VARYING: [&str; 6] = [
    "SPOP",
    "SRANDMEMBER",
    "HRANDFIELD",
    "ZRANDMEMBER",
    "FIRN.GETV",
    "FIRN.SETJSON",
];
/// Hides every error of its command from the client.
const PCALL: &str = "local reply = redis.pcall(unpack(ARGV))
    if type(reply) == 'table' and reply.err then return 'failed' end
    return reply";

fn lines() -> impl Iterator<Item = &'static str> {
    let reads = READS.split(';').map(str::trim);
    reads.chain(samples::WRITES.iter().copied())
}

#[derive(Clone, Copy, Debug)]
enum Mode {
    Direct,
    /// With the metadata in memory, so that the first cold read is that of a subkey.
    Multi,
    Script,
}

async fn reset(client: &mut Resp, line: &str) {
    samples::reset_keys_of(client, line).await;
    if line.contains("blob") {
        assert_eq!(client.run(&["SET", "blob", &noise(0, 20_000)]).await, ok());
    }
    if line.starts_with("MOVE") {
        client.pipeline(&["SELECT 1", "DEL s2", "SELECT 0"]).await;
    }
}

/// The reply of a sample, and the state of its keys afterwards.
async fn outcome(client: &mut Resp, mode: Mode, line: &str, command: &CommandLine) -> Vec<Reply> {
    let mut keys = samples::keys_of(line);
    keys.extend(line.contains("blob").then_some("blob"));
    let reply = match mode {
        Mode::Direct => run(client, command.clone()).await,
        Mode::Multi => {
            client.line(&format!("EXISTS {}", keys.join(" "))).await;
            let transaction = [words("MULTI"), command.clone(), words("EXEC")];
            run_all(client, &transaction).await.remove(2)
        }
        Mode::Script => {
            let eval = vec![b"EVAL".to_vec(), PCALL.into(), b"0".to_vec()];
            run(client, [eval, command.clone()].concat()).await
        }
    };
    let mut replies = vec![reply];
    replies.extend(run_all(client, &dumps(&keys)).await);
    replies
}

async fn compare_cold_with_warm(mode: Mode, slow: &SlowServer) {
    let client = &mut slow.resp().await;
    samples::create(client).await;
    let mut cold_samples = 0;
    for line in lines() {
        let command = samples::command(client, line).await;
        reset(client, line).await;
        let warm = outcome(client, mode, line, &command).await;
        reset(client, line).await;
        slow.cool().await;
        let waits = slow.disk().read_waits();
        let cold = outcome(client, mode, line, &command).await;
        cold_samples += usize::from(slow.disk().read_waits() > waits);
        slow.assert_never_blocked(line);
        if VARYING.iter().any(|name| line.starts_with(name)) {
            assert!(!is_error(&cold[0]), "{line}: {:?}", cold[0]);
        } else {
            assert_eq!(cold, warm, "{line}");
        }
    }
    assert!(
        cold_samples > lines().count() * 3 / 4,
        "only {cold_samples} samples were cold"
    );
}

#[tokio::test]
#[ignore = "slow: cargo xtask test"]
async fn commands_on_cold_data() {
    compare_cold_with_warm(Mode::Direct, &SlowServer::start(|_| {}).await).await;
}

#[tokio::test]
#[ignore = "slow: cargo xtask test"]
async fn transactions_on_cold_data() {
    compare_cold_with_warm(Mode::Multi, &SlowServer::start(|_| {}).await).await;
}

#[tokio::test]
#[ignore = "slow: cargo xtask test"]
async fn scripts_on_cold_data_where_no_read_can_be_tried() {
    let slow = SlowServer::start(|_| {}).await;
    slow.disk().refuse_nowait();
    compare_cold_with_warm(Mode::Script, &slow).await;
}

#[tokio::test]
async fn every_other_command_on_cold_data() {
    // `CLIENT PAUSE` ends only if the clock runs.
    let slow = SlowServer::start_with_env(Env::os(2), |_| {}).await;
    let has_sample = |name: &str| {
        let start = format!("{} ", name.replace('|', " ").to_uppercase());
        lines().any(|line| line.starts_with(&start))
    };
    // These end the server, or turn authentication on.
    let is_last = |name: &str| matches!(name, "shutdown" | "acl|setuser");
    let mut others: Vec<_> = commands()
        .filter(|command| !has_sample(command.name))
        .collect();
    others.sort_by_key(|command| is_last(command.name));
    for command in others {
        let has_keys = matches!(command.run, CommandHandler::Data(_)) && command.keys.0 > 0;
        assert!(
            !has_keys || command.group == "scripting",
            "{} needs a sample",
            command.name
        );
        let mut client = slow.resp().await;
        client.run(&["SET", protocols::KEY, "v"]).await;
        slow.cool().await;
        let line = match command.name {
            "wait" => "WAIT 0 1".to_owned(),
            "waitaof" => "WAITAOF 1 0 1".to_owned(),
            _ => protocols::words(command).join(" "),
        };
        let reply = format!("{:?}", client.line(&line).await);
        assert!(
            !reply.contains("must not wait") && !reply.contains("internal\""),
            "{line}: {reply}"
        );
        slow.assert_never_blocked(&line);
    }
}

#[tokio::test]
async fn watching_tracking_waking_and_streaming_on_cold_data() {
    let slow = SlowServer::start(|_| {}).await;
    let mut client = slow.resp().await;
    let mut other = slow.resp().await;

    client.line("SET watched 1").await;
    slow.cool().await;
    assert_eq!(client.line("WATCH watched absent").await, ok());
    other.line("SET watched 2").await;
    slow.cool().await;
    let replies = client
        .pipeline(&["INCR count", "MULTI", "INCR count", "EXEC"])
        .await;
    assert_eq!(replies[3], Reply::NullArray);
    slow.assert_never_blocked("WATCH");

    client.line("SET tracked 1").await;
    slow.cool().await;
    let replies = other
        .pipeline(&["HELLO 3", "CLIENT TRACKING ON", "GET tracked"])
        .await;
    assert_eq!(replies[2].text(), "1");
    client.line("SET tracked 2").await;
    assert!(matches!(other.reply().await, Reply::Push(_)));
    slow.assert_never_blocked("CLIENT TRACKING");

    client.line("RPUSH target a").await;
    slow.cool().await;
    other.send(b"BLMOVE source target LEFT RIGHT 0\r\n").await;
    client.line("RPUSH source b").await;
    assert_eq!(other.reply().await.text(), "b");
    assert_eq!(client.line("LLEN target").await.int(), 2);
    slow.assert_never_blocked("BLMOVE");

    for field in 0..300 {
        client
            .run(&["HSET", "large", &field.to_string(), &noise(field, 3_000)])
            .await;
    }
    let warm = client.line("HGETALL large").await;
    slow.cool().await;
    assert!(client.line("HGETALL large").await == warm);
    slow.assert_never_blocked("a streamed reply");
}
