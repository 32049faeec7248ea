//! Sends the same random commands on hashes, lists, sets, sorted sets, streams and other types to FirnDB and Redis, and
//! compares the replies.
//!
//! `RESP_SEED` selects the sequence and `RESP_COMMANDS` sets the number of commands.

use firn_io::rng::Rng;

use crate::redis::Redis;
use crate::resp_client::{Reply, Resp, ok};
use crate::support::Running;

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
    "EXPIRE K 100000",
    "PERSIST K",
    "OBJECT ENCODING none",
];
/// The script that replaces `L` in the `EVAL` template.
const SCRIPT: &str = "local n = redis.call('rpush', KEYS[1], unpack(ARGV)) \
                      return {n, redis.call('lrange', KEYS[1], 0, 1)}";

struct Choice {
    rng: Rng,
    /// Number of distinct member names.
    names: usize,
}

impl Choice {
    fn below(&mut self, n: usize) -> usize {
        (self.rng.next_u64() % n as u64) as usize
    }

    fn of(&mut self, words: &str) -> String {
        let words: Vec<_> = words.split(' ').collect();
        words[self.below(words.len())].to_owned()
    }

    fn word(&mut self, word: &str) -> String {
        match word {
            "K" => format!("k{}", self.below(6)),
            "F" => format!("f{}", self.below(self.names)),
            "N" => self.of("-100 -3 -2 -1 0 1 2 3 5 8 12"),
            "P" => self.of("1 1 2 3 7 100"),
            "S" => self.of("0 1 2 3 -1 1.5 -0.25 inf -inf 1e3"),
            "B" => self.of("-inf +inf 0 1 (1 2 (2 3 -1 1.5 1000"),
            "V" => self.of(&format!(
                "x 12 -7 3.5 {} 9223372036854775807",
                "y".repeat(100)
            )),
            "I" => format!("{}-{}", 1 + self.below(40), self.below(3)),
            "L" => SCRIPT.to_owned(),
            word => word.to_owned(),
        }
    }

    fn command(&mut self) -> Vec<String> {
        // Occasionally add many elements, to make a collection large.
        let many = match self.below(if self.names > 100 { 8 } else { usize::MAX }) {
            0 => "SADD k0 F",
            1 => "ZADD k1 P F",
            2 => "RPUSH k2 F",
            3 => "HSET k3 F V",
            _ => "",
        };
        if !many.is_empty() {
            let (head, unit) = many.split_at(many.find(" k").unwrap_or(0) + 3);
            let units = unit.trim().split(' ').collect::<Vec<_>>().repeat(40);
            let words = head.split(' ').chain(units);
            return words.map(|word| self.word(word)).collect();
        }
        let template = COMMANDS[self.below(COMMANDS.len())];
        template.split(' ').map(|word| self.word(word)).collect()
    }
}

/// Sorts a reply whose order is unspecified.
fn sorted(words: &[String], reply: Reply) -> Reply {
    let Reply::Array(mut items) = reply else {
        return reply;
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
        _ => {}
    }
    Reply::Array(items)
}

async fn compare(seed: u64, commands: usize, names: usize, redis: &Redis, server: &Running) {
    let mut ours = Resp::connect(server.resp.unwrap()).await;
    let mut theirs = Resp::connect(redis.address).await;
    for side in [&mut ours, &mut theirs] {
        assert_eq!(side.line("FLUSHALL").await, ok());
    }
    let rng = Rng::new(seed);
    let mut choice = Choice { rng, names };
    for number in 0..commands {
        let words = choice.command();
        let texts: Vec<&str> = words.iter().map(String::as_str).collect();
        let (a, b) = (ours.run(&texts).await, theirs.run(&texts).await);
        let (a, b) = (sorted(&words, a), sorted(&words, b));
        assert!(
            a == b,
            "seed {seed}, command {number}: {words:?}: ours {a:?}, theirs {b:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs redis-server: cargo xtask redis"]
async fn collections_are_those_of_redis() {
    let redis = Redis::start().await;
    let server = Running::start_with(|config| {
        config.durability = firn_engine::Durability::Buffered;
    })
    .await;
    let number = |name: &str, default: u64| -> u64 {
        let text = std::env::var(name).ok();
        text.map_or(default, |text| text.parse().expect("a number"))
    };
    let (commands, seed) = (number("RESP_COMMANDS", 4_000), number("RESP_SEED", 1));
    compare(seed, commands as usize, 9, &redis, &server).await;
    // Collections large enough to be stored in subkeys.
    compare(seed + 1, commands as usize / 2, 400, &redis, &server).await;
    server.stop().await;
}
