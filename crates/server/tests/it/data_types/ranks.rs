//! Ranks in large sorted sets and lists, and the cost of collections from which much was deleted.

use std::collections::BTreeMap;

use firn_engine::{ScanOptions, WriteBatch, WriteOptions, formats};
use firn_io::rng::Rng;
use firn_testkit::resp::{Reply, Resp, ok};
use firn_testkit::server::Running;

/// A lookup scans at most this many subkeys: two buckets, and its result.
const MAX_SCANNED: u64 = 300;

struct Session {
    server: Running,
    client: Resp,
}

impl Session {
    async fn of(server: Running) -> Self {
        let mut client = Resp::connect(server.resp.unwrap()).await;
        let durability = client.line("FIRN.DURABILITY buffered").await;
        assert_eq!(durability.text(), "buffered");
        Self { server, client }
    }

    async fn run(&mut self, line: String) -> Reply {
        let reply = self.client.line(&line).await;
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
        reply
    }

    /// Runs a command that must not scan much.
    async fn look_up(&mut self, line: String) -> Reply {
        let service = self.server.service.clone();
        let db = service.store().engine();
        let before = db.stats().counters.scan_entries;
        let reply = self.run(line.clone()).await;
        let scanned = db.stats().counters.scan_entries - before;
        assert!(scanned <= MAX_SCANNED, "{line} scanned {scanned} subkeys");
        reply
    }

    async fn names(&mut self, line: String) -> Vec<String> {
        let reply = self.look_up(line).await;
        reply.items().iter().map(Reply::text).collect()
    }

    fn metadata(&self, key: &str) -> Vec<u8> {
        let db = self.server.service.store().engine();
        db.get_entry(&db.default_namespace(), key.as_bytes())
            .unwrap()
            .unwrap()
            .value
            .to_vec()
    }

    fn subkeys(&self) -> Vec<Vec<u8>> {
        let db = self.server.service.store().engine();
        let scan = db.scan(&db.namespace("\u{1}rows/0").unwrap(), ScanOptions::all());
        let pairs = scan.unwrap().into_iter();
        pairs.map(|pair| pair.unwrap().0).collect()
    }

    /// Compares one lookup of each kind in the sorted set `key` with `scores`.
    async fn check_set(&mut self, key: &str, scores: &BTreeMap<String, u64>, rng: &mut Rng) {
        let mut all: Vec<_> = scores.iter().map(|(m, s)| (*s, m.clone())).collect();
        all.sort();
        let (len, at) = (all.len(), rng.index(all.len()));
        let member = &all[at].1;
        let rank = self.look_up(format!("ZRANK {key} {member}")).await;
        assert_eq!(rank.int(), at as i64);
        let rank = self.look_up(format!("ZREVRANK {key} {member}")).await;
        assert_eq!(rank.int(), (len - 1 - at) as i64);
        let (min, max) = (rng.below(60), rng.between(40, 100));
        let inside = all.iter().filter(|(s, _)| min < *s && *s <= max);
        let inside: Vec<_> = inside.map(|(_, member)| member.clone()).collect();
        let count = self.look_up(format!("ZCOUNT {key} ({min} {max}")).await;
        assert_eq!(count.int(), inside.len() as i64);
        let (all, last, offset): (Vec<_>, _, _) = (
            all.into_iter().map(|(_, member)| member).collect(),
            at + 2,
            rng.index(inside.len() + 50),
        );
        let reversed = |names: &[String]| names.iter().rev().cloned().collect::<Vec<_>>();
        for (command, names, skip) in [
            (format!("{at} {last}"), all.clone(), at),
            (format!("{at} {last} REV"), reversed(&all), at),
            (
                format!("({min} {max} BYSCORE LIMIT {offset} 3"),
                inside.clone(),
                offset,
            ),
            (
                format!("{max} ({min} BYSCORE REV LIMIT {offset} 3"),
                reversed(&inside),
                offset,
            ),
        ] {
            let expected: Vec<_> = names.into_iter().skip(skip).take(3).collect();
            let found = self.names(format!("ZRANGE {key} {command}")).await;
            assert_eq!(found, expected, "{command}");
        }
    }

    /// Adds `count` members with random scores.
    async fn fill(&mut self, key: &str, count: u64, rng: &mut Rng) -> BTreeMap<String, u64> {
        let scores: BTreeMap<_, _> = (0..count)
            .map(|n| (format!("m{n}"), rng.below(100)))
            .collect();
        let pairs: Vec<_> = scores.iter().map(|(m, s)| format!("{s} {m}")).collect();
        self.run(format!("ZADD {key} {}", pairs.join(" "))).await;
        scores
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ranks_follow_every_change_of_a_sorted_set() {
    let (mut t, mut rng) = (Session::of(Running::start().await).await, Rng::new(1));
    let mut scores = t.fill("z", 1_500, &mut rng).await;
    for step in 0..150 {
        let (member, score) = (format!("m{}", rng.below(2_000)), rng.below(100));
        match rng.below(6) {
            0 => {
                t.run(format!("ZREM z {member}")).await;
                scores.remove(&member);
            }
            1 => {
                let first = rng.index(scores.len());
                let ranks = format!("{first} {}", first + rng.index(40));
                for member in t.names(format!("ZRANGE z {ranks}")).await {
                    scores.remove(&member);
                }
                t.run(format!("ZREMRANGEBYRANK z {ranks}")).await;
            }
            2 => {
                let end = ["MIN", "MAX"][rng.index(2)];
                scores.remove(&t.run(format!("ZPOP{end} z")).await.items()[0].text());
            }
            _ => {
                t.run(format!("ZADD z {score} {member}")).await;
                scores.insert(member, score);
            }
        }
        if step % 3 == 0 {
            t.check_set("z", &scores, &mut rng).await;
        }
    }
    let mut t = Session::of(Running::start_in(t.server.stop().await, |_| {}).await).await;
    t.check_set("z", &scores, &mut rng).await;
    t.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_copy_of_a_sorted_set_has_an_index() {
    let (mut t, mut rng) = (Session::of(Running::start().await).await, Rng::new(2));
    // Large enough to be written in chunks.
    let scores = t.fill("z", 5_000, &mut rng).await;
    t.run("ZINCRBY z 0.5 m1".into()).await;
    t.run(format!("ZADD z {} m1", scores["m1"])).await;
    let Reply::Bulk(dump) = t.run("DUMP z".into()).await else {
        panic!("no payload");
    };
    let restore: [&[u8]; 4] = [b"RESTORE", b"restored", b"0", &dump];
    assert_eq!(t.client.run_bytes(&restore).await, ok());
    for line in ["COPY z copy", "ZUNIONSTORE union 1 z", "RENAME z renamed"] {
        t.run(line.into()).await;
    }
    for key in ["restored", "copy", "union", "renamed"] {
        for _ in 0..3 {
            t.check_set(key, &scores, &mut rng).await;
        }
        t.run(format!("DEL {key}")).await;
    }
    assert_eq!(t.subkeys(), Vec::<Vec<u8>>::new());
    t.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_sees_the_ranks_that_it_changes() {
    let (mut t, mut rng) = (Session::of(Running::start().await).await, Rng::new(3));
    let script = "for n = 1, 600 do \
                    redis.call('ZADD', KEYS[1], 0, string.format('%04d', n)) \
                    redis.pcall('ZADD', KEYS[1], 0, 'a', 0, string.rep('x', 1 + n % 2 * 100), 'bad', 'c') \
                    if n % 20 == 0 and redis.call('ZLEXCOUNT', KEYS[1], '(0010', '+') ~= n - 10 then return n end \
                  end \
                  return redis.call('ZRANGE', KEYS[1], '[0100', '+', 'BYLEX', 'LIMIT', 300, 1)[1]";
    let reply = t.client.run(&["EVAL", script, "1", "lex"]).await;
    assert_eq!(reply.text(), "0400");
    let scores = t.fill("z", 600, &mut rng).await;
    t.check_set("z", &scores, &mut rng).await;
    t.server.stop().await;
}

/// The command fails when its writes outgrow the transaction, after it has changed many members.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_command_leaves_the_index_unchanged() {
    let server = Running::start_with(|config| {
        (config.limits.body_bytes, config.limits.value_bytes) = (64 << 10, 64 << 10);
    });
    let (mut t, mut rng) = (Session::of(server.await).await, Rng::new(4));
    let mut scores = t.fill("z", 600, &mut rng).await;
    let long = "x".repeat(900);
    let pairs: Vec<_> = (0..700).map(|n| format!("50 {long}{n}")).collect();
    let too_large = format!("ZADD z {}", pairs.join(" "));
    let lines = ["MULTI", "ZADD z 7 a", &too_large, "ZADD z 8 b", "EXEC"];
    let replies = t.client.pipeline(&lines).await;
    assert!(replies[4].items()[1].error().contains("at most"));
    scores.extend([("a".into(), 7), ("b".into(), 8)]);
    for _ in 0..5 {
        t.check_set("z", &scores, &mut rng).await;
    }
    t.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sorted_set_of_format_version_3_gains_its_index_over_several_writes() {
    let (mut t, mut rng) = (Session::of(Running::start().await).await, Rng::new(5));
    let service = t.server.service.clone();
    let db = service.store().engine();
    t.fill("z", 200, &mut rng).await;
    assert_eq!(db.format_level(), formats::TYPED);
    t.run("DEL z".into()).await;
    let mut scores = t.fill("z", 3_000, &mut rng).await;
    assert_eq!(db.format_level(), formats::INCREMENTAL);
    // Rewrite it as version 3 did: type, form, id, owner, a count of two bytes and an empty `meta`, and no nodes.
    let mut metadata = t.metadata("z")[..14].to_vec();
    metadata[1] = 1;
    let mut batch = WriteBatch::new();
    let (keys, rows) = (db.default_namespace(), db.namespace("\u{1}rows/0").unwrap());
    batch.put_typed(&keys, b"z", &metadata, None).unwrap();
    for node in t.subkeys().iter().filter(|row| row.get(11) == Some(&b't')) {
        batch.delete(&rows, node).unwrap();
    }
    db.write(batch, &WriteOptions::buffered()).unwrap();
    for n in 0..5 {
        let member = format!("m{}", rng.below(3_000));
        let is_before = |(m, s): &(&String, &u64)| (*s, *m) < (&scores[&member], &member);
        let rank = scores.iter().filter(is_before).count();
        assert_eq!(t.run(format!("ZRANK z {member}")).await.int(), rank as i64);
        let before = db.stats().counters.scan_entries;
        t.run(format!("ZADD z {} new{n}", 20 * n)).await;
        assert!(db.stats().counters.scan_entries - before < 1_000);
        scores.insert(format!("new{n}"), 20 * n);
    }
    for _ in 0..10 {
        t.check_set("z", &scores, &mut rng).await;
    }
    drop(db);
    drop(service);
    t.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn indexes_follow_every_change_of_a_list() {
    let (mut t, mut rng) = (Session::of(Running::start().await).await, Rng::new(6));
    let mut list: Vec<String> = (0..3_000).map(|n| n.to_string()).collect();
    t.run(format!("RPUSH l {}", list.join(" "))).await;
    for step in 0..120 {
        let (new, at) = (format!("e{step}"), rng.index(list.len()));
        match if step == 0 { 0 } else { rng.below(7) } {
            0 => drop(t.run(format!("LREM l 1 {}", list.remove(at))).await),
            1 => {
                t.run(format!("LINSERT l BEFORE {} {new}", list[at])).await;
                list.insert(at, new);
            }
            2 => {
                t.look_up(format!("LSET l {at} {new}")).await;
                list[at] = new;
            }
            3 => {
                let (first, end) = (rng.index(130), list.len() - rng.index(100));
                t.run(format!("LTRIM l {first} {}", end - 1)).await;
                list = list[first..end].to_vec();
            }
            4 => {
                t.run("LMOVE l l LEFT RIGHT".into()).await;
                list.rotate_left(1);
            }
            5 => {
                let more: Vec<_> = (0..150).map(|n| format!("{new}.{n}")).collect();
                t.run(format!("LPUSH l {}", more.join(" "))).await;
                list.splice(..0, more.into_iter().rev());
            }
            _ => assert_eq!(t.run("RPOP l".into()).await.text(), list.pop().unwrap()),
        }
        let at = rng.index(list.len() - 2);
        assert_eq!(t.look_up(format!("LINDEX l {at}")).await.text(), list[at]);
        let range = t.names(format!("LRANGE l {at} {}", at + 2)).await;
        assert_eq!(range, list[at..at + 3]);
    }
    t.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_collections_leave_their_tombstones_behind() {
    const LEN: usize = 150;
    let mut t = Session::of(Running::start().await).await;
    let names = |round: usize, prefix: &str| {
        let names = (round * LEN..(round + 1) * LEN).map(|n| format!("{prefix}{n:06}"));
        names.collect::<Vec<_>>().join(" ")
    };
    for (add, prefix, remove, read) in [
        ("SADD", "", "SREM", "SMEMBERS k"),
        ("HSET", "", "HDEL", "HKEYS k"),
        ("ZADD", "0 ", "ZREM", "ZRANGE k 0 -1"),
    ] {
        let added = |round| match add {
            "HSET" => names(round, "").replace(' ', " v ") + " v",
            _ => names(round, prefix),
        };
        t.run(format!("{add} old {}", added(0))).await;
        t.run("RENAME old k".into()).await;
        let (first_id, mut round) = (t.metadata("k")[2..10].to_vec(), 0);
        // Each round moves the collection with a probability of at least a quarter.
        while t.metadata("k")[2..10] == first_id {
            assert!(round < 100, "{add}: the collection was never moved");
            t.run(format!("{add} k {}", added(round + 1))).await;
            t.run(format!("{remove} k {}", names(round, ""))).await;
            round += 1;
        }
        assert_eq!(t.server.service.redis().collect_garbage().await.unwrap(), 0);
        let mut found = t.names(read.into()).await;
        found.sort();
        assert_eq!(found.join(" "), names(round, ""));
        t.run("DEL k".into()).await;
        assert_eq!(t.subkeys(), Vec::<Vec<u8>>::new());
    }
    t.server.stop().await;
}

/// These members differ only after the part that is stored in their subkeys.
#[tokio::test(flavor = "multi_thread")]
async fn long_members_are_in_order() {
    let (mut t, mut rng) = (Session::of(Running::start().await).await, Rng::new(7));
    let member = |n: usize| {
        let tail = if n.is_multiple_of(10) {
            String::new()
        } else {
            (n % 10).to_string()
        };
        format!("{:03}{}{tail}", n / 10, "x".repeat(1_021))
    };
    let mut all: Vec<String> = (0..300).map(member).collect();
    t.run(format!("ZADD z 50 {}", all.join(" 50 "))).await;
    for _ in 0..12 {
        let scores = all.iter().map(|member| (member.clone(), 50)).collect();
        t.check_set("z", &scores, &mut rng).await;
        let (first, end) = (rng.index(100), 100 + rng.index(150));
        let (min, max) = (format!("[{}", all[first]), format!("({}", all[end]));
        let count = t.run(format!("ZLEXCOUNT z {min} {max}")).await;
        assert_eq!(count.int(), (end - first) as i64);
        let skip = rng.index(80);
        let mut inside = all[first..end].to_vec();
        for range in [format!("{min} {max}"), format!("{max} {min} REV")] {
            let found = t.names(format!("ZRANGE z {range} BYLEX LIMIT {skip} 15"));
            let expected: Vec<_> = inside.iter().skip(skip).take(15).cloned().collect();
            assert!(found.await == expected);
            inside.reverse();
        }
        assert!(t.run("ZPOPMIN z".into()).await.items()[0].text() == all.remove(0));
        assert!(t.run("ZPOPMAX z".into()).await.items()[0].text() == all.pop().unwrap());
    }
    t.run("ZRANGESTORE part z 45 52".into()).await;
    assert!(t.names("ZRANGE part 0 -1".into()).await == all[45..=52]);
    t.server.stop().await;
}
