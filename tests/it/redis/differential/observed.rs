//! Compares what a command causes besides its reply: keyspace events, invalidations and aborts of `WATCH`. The commands
//! use RESP3, and some run inside scripts, which convert their arguments, replies and errors.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use firn_testkit::resp::{Reply, Resp, ok};

use super::random::{Choice, comparable};

const MARKER: &str = "marker";
const KEYS: [&str; 8] = ["k0", "k1", "k2", "k3", "k4", "k5", "p", "q"];

/// Commands besides those on collections.
pub(super) const COMMANDS: &[&str] = &[
    "SET K V",
    "SET K V NX",
    "SET K V EX 100000",
    "SETEX K 100000 V",
    "INCRBY K N",
    "APPEND K V",
    "GETSET K V",
    "GETDEL K",
    "GETEX K PERSIST",
    "MSET K V K V",
    "EXPIRE K 100000",
    "EXPIRE K 0",
    "PERSIST K",
];

/// Ways to run a command inside a script.
const WRAPPERS: [&str; 4] = [
    "return redis.call(unpack(ARGV))",
    "redis.setresp(3) return redis.call(unpack(ARGV))",
    "return redis.pcall(unpack(ARGV))",
    "local ok, e = pcall(redis.call, unpack(ARGV)) if ok then return e end return redis.error_reply(e .. '!')",
];
/// Passes numbers as numbers, which Redis prints in their shortest form from 7.4 on.
const WITH_NUMBERS: &str = "for i, word in ipairs(ARGV) do ARGV[i] = tonumber(word) or word end
    return redis.call(unpack(ARGV))";

/// What a command has caused.
#[derive(Debug, PartialEq)]
struct Observation {
    reply: Reply,
    events: Vec<String>,
    invalidated: BTreeSet<String>,
    is_aborted: bool,
}

/// The connections to one server.
struct Side {
    client: Resp,
    subscriber: Resp,
    /// It caches all keys, and watches one.
    observer: Resp,
    /// The keys that were invalidated since the last observation.
    invalidated: BTreeSet<String>,
}

impl Side {
    async fn connect(address: SocketAddr) -> Self {
        let mut side = Self {
            client: Resp::connect(address).await,
            subscriber: Resp::connect(address).await,
            observer: Resp::connect(address).await,
            invalidated: BTreeSet::new(),
        };
        side.client.line("HELLO 3").await;
        for line in ["FLUSHALL", "CONFIG SET notify-keyspace-events EA"] {
            assert_eq!(side.client.line(line).await, ok());
        }
        side.subscriber.line("PSUBSCRIBE __keyevent@0__:*").await;
        side.observer.line("HELLO 3").await;
        assert_eq!(side.observer.line("CLIENT TRACKING ON").await, ok());
        side.read_invalidations().await;
        side
    }

    /// Runs a command of the observer. An invalidation may arrive before any reply.
    async fn ask_observer(&mut self, words: &[&str]) -> Reply {
        let mut reply = self.observer.run(words).await;
        while let Reply::Push(message) = &reply {
            let keys = message[1].items().iter().map(Reply::text);
            self.invalidated.extend(keys);
            reply = self.observer.reply().await;
        }
        reply
    }

    /// Returns the keys that were invalidated, and caches all of them again.
    async fn read_invalidations(&mut self) -> BTreeSet<String> {
        self.ask_observer(&[&["EXISTS"], &KEYS[..]].concat()).await;
        std::mem::take(&mut self.invalidated)
    }

    async fn read_events(&mut self) -> Vec<String> {
        let channel = format!("__keyevent@0__:{MARKER}");
        self.client.run(&["PUBLISH", &channel, MARKER]).await;
        let mut events = Vec::new();
        loop {
            let message = self.subscriber.reply().await;
            let [_, _, channel, key] = message.items() else {
                panic!("{message:?}");
            };
            if key.text() == MARKER {
                return events;
            }
            events.push(format!("{} {}", channel.text(), key.text()));
        }
    }

    /// The entries of a stream. `None` if the key has no stream.
    async fn stream_entries(&mut self, key: &str) -> Option<Reply> {
        if self.client.run(&["TYPE", key]).await.text() != "stream" {
            return None;
        }
        Some(self.client.run(&["XRANGE", key, "-", "+"]).await)
    }

    async fn observe(
        &mut self,
        words: &[String],
        script: Option<&str>,
        watched: &str,
    ) -> Observation {
        assert_eq!(self.ask_observer(&["WATCH", watched]).await, ok());
        let mut texts = script.map_or(Vec::new(), |script| vec!["EVAL", script, "0"]);
        texts.extend(words.iter().map(String::as_str));
        let reply = in_order(comparable(words, self.client.run(&texts).await));
        let events = self.read_events().await;
        let invalidated = self.read_invalidations().await;
        self.ask_observer(&["MULTI"]).await;
        let is_aborted = self.ask_observer(&["EXEC"]).await == Reply::Null;
        Observation {
            reply,
            events,
            invalidated,
            is_aborted,
        }
    }
}

/// Sorts the sets and maps of RESP3.
fn in_order(reply: Reply) -> Reply {
    let sorted = |items: Vec<Reply>, width| {
        let mut groups: Vec<_> = items.chunks(width).map(<[Reply]>::to_vec).collect();
        groups.sort_by_key(|group| format!("{:?}", group[0]));
        groups.concat()
    };
    match reply {
        Reply::Set(items) => Reply::Set(sorted(items, 1)),
        Reply::Map(items) => Reply::Map(sorted(items, 2)),
        other => other,
    }
}

/// Removes the differences that `docs/reference/redis-differences.md` lists.
fn without_listed_differences(
    words: &[String],
    is_script: bool,
    ours: &mut Observation,
    theirs: &Observation,
) {
    const GROUP_COMMANDS: [&str; 5] = ["XGROUP", "XREADGROUP", "XACK", "XCLAIM", "XAUTOCLAIM"];
    // The work of a consumer group invalidates its stream.
    if GROUP_COMMANDS.contains(&words[0].as_str())
        && ours.invalidated.is_superset(&theirs.invalidated)
    {
        ours.invalidated.clone_from(&theirs.invalidated);
    }
    // A script's number is too large for a reply.
    if is_script && ours.reply == Reply::Int(i64::MAX) && theirs.reply == Reply::Int(i64::MIN) {
        ours.reply = Reply::Int(i64::MIN);
    }
    // `PFCOUNT` writes nothing.
    if words[0] == "PFCOUNT" {
        ours.invalidated.clone_from(&theirs.invalidated);
        ours.is_aborted = theirs.is_aborted;
    }
}

/// Runs random commands on both servers. `version` is that of Redis.
pub(super) async fn compare(
    mut choice: Choice,
    commands: u64,
    [ours, theirs]: [SocketAddr; 2],
    version: (u32, u32),
) {
    let mut ours = Side::connect(ours).await;
    let mut theirs = Side::connect(theirs).await;
    let mut scripts = WRAPPERS.to_vec();
    if version >= (7, 4) {
        scripts.push(WITH_NUMBERS);
    }
    let mut differences = BTreeMap::new();
    let mut uncollected = BTreeSet::new();
    for number in 0..commands {
        let words = choice.command();
        let script = scripts.get(choice.below(3 * scripts.len())).copied();
        let named = words.iter().filter(|word| KEYS.contains(&word.as_str()));
        let watched = named.clone().nth(choice.below(named.count().max(1)));
        let watched = watched.map_or(KEYS[0], String::as_str);
        let replaced_stream = match words[0].as_str() {
            "RENAME" | "COPY" => theirs.stream_entries(watched).await,
            _ => None,
        };
        let mut a = ours.observe(&words, script, watched).await;
        let b = theirs.observe(&words, script, watched).await;
        without_listed_differences(&words, script.is_some(), &mut a, &b);
        // The manual lists that `WATCH` misses the replacement of a stream by one with the same entries.
        if replaced_stream.is_some() && replaced_stream == theirs.stream_entries(watched).await {
            a.is_aborted |= b.is_aborted;
        }
        for key in a.invalidated.clone().difference(&b.invalidated) {
            // Garbage collection invalidates the key of a large collection that is gone. That can coincide with a
            // command for the key, but not twice without a change.
            let may_be_collected = !words.contains(key) || uncollected.remove(key);
            if may_be_collected && ours.client.run(&["EXISTS", key]).await.int() == 0 {
                a.invalidated.remove(key);
            }
        }
        uncollected.extend(b.invalidated.iter().cloned());
        if a != b {
            let text =
                format!("command {number}: {words:?} in {script:?}:\n ours {a:?}\n theirs {b:?}");
            differences.entry(words[0].clone()).or_insert(text);
        }
    }
    let differences: Vec<String> = differences.into_values().collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
