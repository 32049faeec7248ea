//! Sends the same random commands on collections and large strings to FirnDB and Redis, and compares the replies.
//!
//! `RESP_SEED` selects the sequence and `RESP_COMMANDS` sets the number of commands.

use std::net::SocketAddr;

use firn_io::rng::Rng;
use firn_testkit::redis::Redis;
use firn_testkit::resp::{Reply, Resp, ok};

use super::observed;

const MAX_COMMANDS_BETWEEN_INTERRUPTIONS: u64 = 10_000;

/// Command templates. [`Choice::word`] replaces each single capital letter with a random argument.
const COMMANDS: &[&str] = &[
    "HSET K F V",
    "HSET K F V F V",
    "HSETNX K F V",
    "HGET K F",
    "HMGET K F F",
    "HGETALL K",
    "HLEN K",
    "HDEL K F F",
    "HINCRBY K F N",
    "HINCRBYFLOAT K F S",
    "HSTRLEN K F",
    "HEXISTS K F",
    "HKEYS K",
    "HVALS K",
    "LPUSH K V V",
    "RPUSH K V",
    "RPUSH K F F F",
    "LPUSHX K V",
    "LPOP K",
    "RPOP K",
    "LPOP K P",
    "RPOP K P",
    "LLEN K",
    "LINDEX K N",
    "LRANGE K N N",
    "LTRIM K N N",
    "LSET K N V",
    "LREM K N F",
    "LINSERT K BEFORE F V",
    "LINSERT K AFTER F V",
    "LPOS K F",
    "LPOS K F RANK N COUNT P",
    "RPOPLPUSH K K",
    "LMOVE K K LEFT RIGHT",
    "LMOVE K K RIGHT RIGHT",
    "LMPOP 2 K K LEFT COUNT P",
    "SADD K F F F",
    "SADD K N N",
    "SREM K F F",
    "SISMEMBER K F",
    "SMISMEMBER K F F",
    "SCARD K",
    "SMEMBERS K",
    "SMOVE K K F",
    "SUNION K K",
    "SINTER K K",
    "SDIFF K K",
    "SINTERCARD 2 K K LIMIT P",
    "SUNIONSTORE K K K",
    "SINTERSTORE K K K",
    "SDIFFSTORE K K K",
    "ZADD K S F",
    "ZADD K S F S F",
    "ZADD K NX S F",
    "ZADD K XX CH S F",
    "ZADD K GT CH S F",
    "ZADD K LT S F",
    "ZADD K INCR S F",
    "ZINCRBY K S F",
    "ZREM K F F",
    "ZSCORE K F",
    "ZMSCORE K F F",
    "ZCARD K",
    "ZRANK K F",
    "ZREVRANK K F",
    "ZRANGE K N N WITHSCORES",
    "ZRANGE K N N REV",
    "ZRANGE K B B BYSCORE LIMIT P N",
    "ZRANGE K B B BYSCORE REV WITHSCORES",
    "ZRANGEBYSCORE K B B WITHSCORES",
    "ZREVRANGEBYSCORE K B B LIMIT P P",
    "ZCOUNT K B B",
    "ZREMRANGEBYSCORE K B B",
    "ZREMRANGEBYRANK K N N",
    "ZPOPMIN K",
    "ZPOPMAX K P",
    "ZMPOP 2 K K MIN COUNT P",
    "ZUNION 2 K K WITHSCORES",
    "ZINTER 2 K K WEIGHTS S S WITHSCORES",
    "ZDIFF 2 K K WITHSCORES",
    "ZINTERCARD 2 K K",
    "ZUNIONSTORE K 2 K K AGGREGATE MAX",
    "ZINTERSTORE K 2 K K",
    "ZDIFFSTORE K 2 K K",
    "ZRANGESTORE K K N N",
    "XADD K I F V",
    "XADD K A F V",
    "XADD K MAXLEN P I F V",
    "XLEN K",
    "XRANGE K - + COUNT P",
    "XRANGE K I I",
    "XREVRANGE K + -",
    "XDEL K I I",
    "XTRIM K MAXLEN P",
    "XREAD COUNT P STREAMS K I",
    "XGROUP CREATE K g I",
    "XREADGROUP GROUP g F COUNT P STREAMS K >",
    "XREADGROUP GROUP g F STREAMS K I",
    "XACK K g I I",
    "XPENDING K g",
    "XPENDING K g I + P",
    "XPENDING K g - + P F",
    "XCLAIM K g F 0 I I",
    "XAUTOCLAIM K g F 0 I COUNT P",
    "XGROUP DELCONSUMER K g F",
    "XGROUP SETID K g I",
    "XTRIM K MINID I",
    "SETBIT K P 1",
    "GETBIT K P",
    "BITCOUNT K N N",
    "BITOP OR K K K",
    "BITFIELD K INCRBY u8 P N GET i5 P",
    "PFADD p F F",
    "PFCOUNT p q",
    "PFMERGE q p",
    "SORT K ALPHA",
    "SORT K BY nosort",
    "SORT K",
    "BITFIELD K OVERFLOW SAT SET u8 P N",
    "DEL K",
    "DEL K",
    "RENAME K K",
    "COPY K K REPLACE",
    "TYPE K",
    "EXISTS K K",
    "GET K",
    "SET K V",
    "APPEND K V",
    "INCR K",
    "EVAL L 1 K F V",
    "EVAL M 3 K K K F",
    "EXPIRE K 100000",
    "PERSIST K",
    "OBJECT ENCODING none",
];
/// Templates of commands that Redis has, or has corrected, since version 8.2.
const NEWER_COMMANDS: &[&str] = &[
    "XREAD STREAMS K +",
    "XINFO GROUPS K",
    "XDELEX K R IDS 2 I I",
    "XACKDEL K g R IDS 2 I I",
    "XTRIM K MAXLEN P R",
    "HGETDEL K FIELDS 2 F F",
    "HEXPIRE K 100000 FIELDS 1 F",
    "HPERSIST K FIELDS 2 F F",
];
/// Templates that move collections across the inline limit. The words after `*` are repeated.
const BULK_COMMANDS: &[&str] = &[
    "SADD k0 * F",
    "SADD k0 * F",
    "SREM k0 * F",
    "ZADD k1 * P F",
    "ZADD k1 * P F",
    "ZREMRANGEBYRANK k1 P -3",
    "RPUSH k2 * F",
    "RPUSH k2 * F",
    "LTRIM k2 P 20",
    "HSET k3 * F V",
    "HSET k3 * F V",
    "HDEL k3 * F",
    "XADD k4 A * F V",
    "XGROUP CREATE k4 g 0",
    "XREADGROUP GROUP g F COUNT P STREAMS k4 >",
];
/// Templates for strings that cross the sizes at which they are stored in segments.
const STRING_COMMANDS: &[&str] = &[
    "SET K W",
    "SET K W KEEPTTL GET",
    "SETNX K W",
    "APPEND K W",
    "APPEND K V",
    "SETRANGE K O W",
    "SETRANGE K O V",
    "GETRANGE K O O",
    "GETRANGE K N -1",
    "GET K",
    "MGET K K",
    "STRLEN K",
    "SETBIT K T 1",
    "SETBIT K T 0",
    "GETBIT K T",
    "BITCOUNT K",
    "BITCOUNT K O O",
    "BITCOUNT K T T BIT",
    "BITPOS K 1 O",
    "BITPOS K 0 T T BIT",
    "BITFIELD K INCRBY i64 T N SET u13 T P GET u63 T",
    "BITFIELD_RO K GET i64 T GET u3 T",
    "BITOP XOR K K K",
    "EXPIRE K 100000",
    "GETEX K PERSIST",
    "PERSIST K",
    "RENAME K K",
    "COPY K K REPLACE",
    "GETDEL K",
    "DEL K",
    "TYPE K",
    "LLEN K",
    "DBSIZE",
    "EVAL Q 1 K W",
];
/// Templates for several keys and databases. They run together with [`COMMANDS`].
const DATABASE_COMMANDS: &[&str] = &[
    "SELECT D",
    "MOVE K D",
    "COPY K K DB D",
    "COPY K K DB D REPLACE",
    "RENAMENX K K",
    "MSET K V K V",
    "MSETNX K V K V",
    "MGET K K K",
    "UNLINK K K",
    "TOUCH K K",
    "SORT K ALPHA STORE K",
    "DBSIZE",
];
/// The script that replaces `Q`.
const STRING_SCRIPT: &str = "local n = redis.call('append', KEYS[1], ARGV[1]) \
                             return {n, redis.call('setbit', KEYS[1], 4 * n, 1), redis.call('bitcount', KEYS[1])}";
/// The script that replaces `M`. It catches errors, because Redis keeps the writes of a failed script and FirnDB does
/// not.
const SCRIPT_ON_THREE_KEYS: &str = "local function try(...) local r = redis.pcall(...) \
                                    return type(r) == 'table' and r.err and 'failed' or r end \
                                    return {try('smove', KEYS[1], KEYS[2], ARGV[1]), \
                                    try('zunionstore', KEYS[3], 2, KEYS[1], KEYS[2]), try('zcard', KEYS[3]), \
                                    try('lmove', KEYS[2], KEYS[1], 'left', 'right'), try('llen', KEYS[1])}";
/// The script that replaces `L` in the `EVAL` template.
const SCRIPT: &str = "local n = redis.call('rpush', KEYS[1], unpack(ARGV)) \
                      return {n, redis.call('lrange', KEYS[1], 0, 1)}";

pub(super) struct Choice {
    rng: Rng,
    /// Number of distinct member names.
    names: usize,
    templates: Vec<&'static str>,
    /// The last stream ID that `A` stood for.
    last_id: usize,
}

impl Choice {
    pub(super) fn below(&mut self, n: usize) -> usize {
        (self.rng.next_u64() % n as u64) as usize
    }

    fn of(&mut self, words: &str) -> String {
        let words: Vec<_> = words.split(' ').collect();
        words[self.below(words.len())].to_owned()
    }

    fn word(&mut self, word: &str) -> String {
        match word {
            "K" => format!("k{}", self.below(6)),
            "F" => match self.below(self.names) {
                // Above 1 KiB, a name is stored in the value of its subkey.
                n if n % 50 == 7 => format!("f{n}{}", "z".repeat(1_500)),
                n if n % 50 == 8 => format!("f{n}\0\u{ff} \r\n"),
                n => format!("f{n}"),
            },
            "D" => self.of("0 3"),
            "R" => self.of("KEEPREF DELREF ACKED"),
            "M" => SCRIPT_ON_THREE_KEYS.to_owned(),
            "A" => {
                self.last_id += 1;
                format!("{}-0", self.last_id)
            }
            "N" => self.of("-100 -3 -2 -1 0 1 2 3 5 8 12"),
            "P" => self.of("1 1 2 3 7 100"),
            "S" => self.of("0 1 2 3 -1 1.5 -0.25 inf -inf 1e3"),
            "B" => self.of("-inf +inf 0 1 (1 2 (2 3 -1 1.5 1000"),
            "V" => self.of(&format!(
                "x 12 -7 3.5 {} 9223372036854775807",
                "y".repeat(100)
            )),
            "I" => format!(
                "{}-{}",
                self.last_id.saturating_sub(30) + 1 + self.below(40),
                self.below(3) / 2
            ),
            "L" => SCRIPT.to_owned(),
            "Q" => STRING_SCRIPT.to_owned(),
            "O" => self.of("0 5 1023 1024 2047 16383 17000 66000 70000"),
            "T" => (8_192 * self.below(70) + self.below(140))
                .saturating_sub(70)
                .to_string(),
            "W" => {
                let len = [1, 1_024, 3_000, 20_000, 66_000][self.below(5)];
                let word = format!("{}\0", self.below(1_000));
                word.repeat(len / word.len() + 1)
            }
            word => word.to_owned(),
        }
    }

    pub(super) fn command(&mut self) -> Vec<String> {
        let at = self.below(self.templates.len());
        let template = if self.names > 100 && self.below(3) == 0 {
            BULK_COMMANDS[self.below(BULK_COMMANDS.len())]
        } else {
            self.templates[at]
        };
        let mut words: Vec<_> = template.split(' ').collect();
        if let Some(star) = words.iter().position(|word| *word == "*") {
            let repeated = words.split_off(star)[1..].repeat(40);
            words.extend(repeated);
        }
        words.into_iter().map(|word| self.word(word)).collect()
    }
}

/// Sorts a reply whose order is unspecified, and removes idle times and the location of a script's error.
pub(super) fn comparable(words: &[String], reply: Reply) -> Reply {
    let mut items = match reply {
        Reply::Array(items) => items,
        // Valkey leaves out the script's SHA-1.
        Reply::Error(text) => {
            return Reply::Error(text.split(" script: ").next().unwrap().to_owned());
        }
        other => return other,
    };
    match words[0].as_str() {
        "SMEMBERS" | "SUNION" | "SINTER" | "SDIFF" | "HKEYS" | "HVALS" => {
            items.sort_by_key(Reply::text);
        }
        "HGETALL" => {
            let mut pairs: Vec<_> = items.chunks(2).map(<[Reply]>::to_vec).collect();
            pairs.sort_by_key(|pair| pair[0].text());
            items = pairs.concat();
        }
        "SORT" if words.iter().any(|word| word == "nosort") => items.sort_by_key(Reply::text),
        "XPENDING" if words.len() > 3 => {
            for item in &mut items {
                if let Reply::Array(pending) = item {
                    pending.remove(2);
                }
            }
        }
        _ => {}
    }
    Reply::Array(items)
}

/// Runs one command, or several in a transaction.
async fn run(client: &mut Resp, commands: &[Vec<String>]) -> Vec<Reply> {
    let is_transaction = commands.len() > 1;
    if is_transaction {
        assert_eq!(client.line("MULTI").await, ok());
    }
    let mut replies = Vec::new();
    for words in commands {
        let texts: Vec<&str> = words.iter().map(String::as_str).collect();
        replies.push(client.run(&texts).await);
    }
    if is_transaction {
        replies = client.line("EXEC").await.items().to_vec();
    }
    assert_eq!(replies.len(), commands.len());
    let pairs = commands.iter().zip(replies);
    pairs
        .map(|(words, reply)| comparable(words, reply))
        .collect()
}

/// The major and minor version of a `redis-server`.
async fn version(client: &mut Resp) -> (u32, u32) {
    let info = client.line("INFO server").await.text();
    let line = info
        .lines()
        .find_map(|line| line.strip_prefix("redis_version:"));
    let mut parts = line.unwrap().split('.').map(|part| part.parse().unwrap());
    (parts.next().unwrap(), parts.next().unwrap())
}

/// A sequence of random commands.
struct Sequence {
    seed: u64,
    commands: u64,
    /// Number of distinct member names.
    names: usize,
    templates: Vec<&'static str>,
}

/// Runs a sequence on both servers. Calls `interrupt` at regular intervals, and reconnects after it.
async fn compare_with(
    sequence: Sequence,
    redis: &Redis,
    server: SocketAddr,
    interrupt: &mut impl FnMut(),
) {
    let Sequence {
        seed,
        commands,
        names,
        templates,
    } = sequence;
    let mut ours = Resp::connect(server).await;
    let mut theirs = Resp::connect(redis.address).await;
    for side in [&mut ours, &mut theirs] {
        assert_eq!(side.line("FLUSHALL").await, ok());
    }
    let mut choice = Choice {
        rng: Rng::new(seed),
        names,
        templates,
        last_id: 0,
    };
    let interval = (commands / 3).clamp(1, MAX_COMMANDS_BETWEEN_INTERRUPTIONS) + 1;
    let mut next_interruption = interval;
    let mut number = 0;
    while number < commands {
        if number >= next_interruption {
            next_interruption += interval;
            interrupt();
            ours = Resp::connect(server).await;
            assert_eq!(theirs.line("SELECT 0").await, ok());
        }
        let len = if choice.below(10) == 0 { 4 } else { 1 };
        let commands: Vec<_> = (0..len).map(|_| choice.command()).collect();
        let (a, b) = (
            run(&mut ours, &commands).await,
            run(&mut theirs, &commands).await,
        );
        for (words, (a, b)) in commands.iter().zip(a.iter().zip(&b)) {
            assert!(
                a == b,
                "seed {seed}, command {number}: {:.500}: ours {:.500}, theirs {:.500}",
                format!("{words:?}"),
                format!("{a:?}"),
                format!("{b:?}")
            );
            number += 1;
        }
    }
}

/// Compares the server at `address` with a new `redis-server`, on one in `divisor` of the configured commands.
/// `interrupt` is called between commands with a counter, and may restart the server. With `has_observers`, a last
/// sequence also compares what [other clients see](observed).
pub(crate) async fn compare(
    address: SocketAddr,
    divisor: u64,
    has_observers: bool,
    mut interrupt: impl FnMut(u64),
) {
    let redis = Redis::start().await;
    let number = |name: &str, default: u64| -> u64 {
        let text = std::env::var(name).ok();
        text.map_or(default, |text| text.parse().expect("a number"))
    };
    let (commands, seed) = (
        number("RESP_COMMANDS", 1_200) / divisor,
        number("RESP_SEED", 1),
    );
    let mut collections = COMMANDS.to_vec();
    let version = version(&mut Resp::connect(redis.address).await).await;
    if version >= (8, 2) {
        collections.extend(NEWER_COMMANDS);
    }
    let mut rounds = 0..;
    let mut interrupt = || interrupt(rounds.next().unwrap());
    let databases = [collections.clone(), DATABASE_COMMANDS.repeat(4)].concat();
    let observed = Choice {
        rng: Rng::new(seed),
        names: 9,
        templates: [&collections, observed::COMMANDS].concat(),
        last_id: 0,
    };
    let sequences = [
        (commands, 9, collections.clone()),
        // Collections large enough to be stored in subkeys.
        (commands / 2, 400, collections),
        (commands / 4, 9, STRING_COMMANDS.to_vec()),
        (commands / 4, 400, databases),
    ];
    for (seed, (commands, names, templates)) in (seed..).zip(sequences) {
        let sequence = Sequence {
            seed,
            commands,
            names,
            templates,
        };
        compare_with(sequence, &redis, address, &mut interrupt).await;
    }
    if has_observers {
        let commands = number("RESP_OBSERVED", commands / 4);
        observed::compare(observed, commands, [address, redis.address], version).await;
    }
}
