//! The scripts in `tests/scripts` list commands and their expected replies. Each runs against a standalone server,
//! against a cluster through its followers, and (with `cargo xtask redis`) against a `redis-server`.
//!
//! A script looks like a session of redis-cli:
//!
//! ```text
//! # A comment.
//! > SET k "a\x00b" EX 100
//! OK
//! > TTL k
//! (integer) {90..100}
//! ```
//!
//! * `> GET k` is a command, with the quotes and escapes of redis-cli. Consecutive commands are pipelined.
//! * `other> GET k` runs on a separate connection. Any lowercase name works, but only `other` connects to a different
//!   node of a cluster. `other>` without a command waits for a message.
//! * Replies are as redis-cli prints them: `"text"`, `OK`, `(integer) 1`, `(nil)`, `(error) ERR no such key`.
//! * In a reply, `{}` matches any text and `{1..9}` a number from 1 to 9. `{cursor}` captures any text, and stands for
//!   that text in later commands and replies.
//! * `[wait 100 ms]` lets at least that time pass, so that a key expires.
//! * `[within 400 ms]` marks commands that must run before a key expires. If they take longer, the script restarts.
//! * `[not redis] Why.` skips a target (`alone`, `cluster`, `shards`, `redis` or `multi`) up to the next empty line,
//!   or to the end of the script if the empty line follows directly. What skips `cluster` also skips `shards`.
//! * `[since 8.4]` skips a `redis-server` older than 8.4 in the same way.
//!
//! Every script starts with empty databases. A script without transactions runs a second time with each command in its
//! own transaction: the `multi` target. In a cluster, the receiving node then executes the commands instead of the
//! leader. Unordered replies, such as keys and set members, are sorted before comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use firn_resp::parse::Parser;
use firn_service::redis::table::COMMANDS;
use firn_testkit::redis::Redis;
use firn_testkit::resp::{Reply, Resp, encode, ok};
use firn_testkit::server::{Running, Store};

/// A target that skips a step.
#[derive(Clone, Debug)]
enum Except {
    Target(String),
    /// A `redis-server` before this version.
    Before(Version),
}

type Version = (u32, u32);

/// Pipelined commands and their expected replies.
#[derive(Debug, Default)]
struct Step {
    except: Vec<Except>,
    pause: Duration,
    time_limit: Option<Duration>,
    connection: String,
    /// The commands. `line` is the line number of the first one.
    commands: Vec<String>,
    line: usize,
    replies: Vec<String>,
}

/// A parsed script file.
struct Script {
    name: String,
    steps: Vec<Step>,
}

/// The server or cluster that scripts run against.
struct Target<'a> {
    name: &'static str,
    /// Addresses for ordinary connections and for the connection named `other`.
    nodes: Vec<SocketAddr>,
    cluster: Option<&'a Store>,
    /// The version, if the target is a `redis-server`.
    version: Option<Version>,
}

fn version(text: &str) -> Version {
    let mut parts = text.split('.').map(|part| part.parse().unwrap());
    (parts.next().unwrap(), parts.next().unwrap())
}

/// Splits a command line into connection name and command text. Returns `None` for other lines.
fn command(line: &str) -> Option<(&str, &str)> {
    let (connection, words) = line.split_once('>')?;
    let is_name = connection.bytes().all(|byte| byte.is_ascii_lowercase());
    (is_name && (words.is_empty() || words.starts_with(' '))).then(|| (connection, words.trim()))
}

fn words(text: &str) -> Vec<Vec<u8>> {
    let line = [text.as_bytes(), b"\n"].concat();
    let mut parser = Parser::new(line.len(), line.len());
    parser
        .next(&line)
        .unwrap_or_else(|error| panic!("{text}: {error}"));
    parser.args(&line).iter().map(<[u8]>::to_vec).collect()
}

impl Script {
    fn read(path: &Path) -> Self {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let mut steps: Vec<Step> = Vec::new();
        // The active skip markers, how many of them last to the end of the script, and whether this paragraph has a
        // command.
        let (mut except, mut file_exceptions, mut has_command) = (Vec::new(), 0, false);
        let (mut pause, mut time_limit) = (Duration::ZERO, None);
        for (at, line) in fs::read_to_string(path).unwrap().lines().enumerate() {
            let location = format!("{name}:{}", at + 1);
            let last = steps.last_mut();
            if line.is_empty() {
                if has_command {
                    except.truncate(file_exceptions);
                }
                (file_exceptions, has_command) = (except.len(), false);
            } else if let Some(mark) = line.strip_prefix('[') {
                let (mark, reason) = mark.split_once(']').expect(&location);
                match mark.split(' ').collect::<Vec<_>>()[..] {
                    ["wait", ms, "ms"] => pause = Duration::from_millis(ms.parse().unwrap()),
                    ["within", ms, "ms"] => {
                        time_limit = Some(Duration::from_millis(ms.parse().unwrap()))
                    }
                    ["since", from] => except.push(Except::Before(version(from))),
                    [
                        "not",
                        target @ ("alone" | "cluster" | "shards" | "redis" | "multi"),
                    ] => {
                        assert!(
                            !reason.trim().is_empty(),
                            "{location}: a reason is required"
                        );
                        except.push(Except::Target(target.to_owned()));
                    }
                    _ => panic!("{location}: unknown marker [{mark}]"),
                }
            } else if let Some((connection, text)) = command(line) {
                has_command = true;
                if let Some(step) = last.filter(|step| step.replies.is_empty()) {
                    assert_eq!(step.connection, connection, "{location}: no reply before");
                    step.commands.push(text.to_owned());
                    continue;
                }
                steps.push(Step {
                    except: except.clone(),
                    pause: std::mem::take(&mut pause),
                    time_limit: time_limit.take(),
                    connection: connection.to_owned(),
                    commands: vec![text.to_owned()],
                    line: at + 1,
                    replies: Vec::new(),
                });
            } else if !line.starts_with('#') {
                last.expect(&location).replies.push(line.to_owned());
            }
        }
        let silent = steps.iter().find(|step| step.replies.is_empty());
        assert!(silent.is_none(), "{name}: no reply: {silent:?}");
        Self { name, steps }
    }

    /// Reads all scripts, sorted by path.
    fn all() -> Vec<Self> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
        let files = fs::read_dir(folder).unwrap();
        let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        paths.sort();
        paths.iter().map(|path| Self::read(path)).collect()
    }

    fn has_transactions(&self) -> bool {
        let mut commands = self.steps.iter().flat_map(|step| &step.commands);
        commands.any(|command| command == "MULTI")
    }

    /// Runs the script and returns the mismatched replies. With `multi`, each command runs in a transaction.
    async fn run(&self, target: &Target<'_>, multi: bool) -> Vec<String> {
        for _ in 0..20 {
            if let Some(differences) = self.try_run(target, multi).await {
                return differences;
            }
        }
        panic!("{}: a `[within]` step is always too slow", self.name);
    }

    /// One attempt of [`Script::run`]. Returns `None` if a step exceeded its time limit.
    async fn try_run(&self, target: &Target<'_>, multi: bool) -> Option<Vec<String>> {
        let mut connections: BTreeMap<&str, Resp> = BTreeMap::new();
        let mut captures = BTreeMap::new();
        let mut differences = Vec::new();
        let mut first = Resp::connect(target.nodes[0]).await;
        assert_eq!(first.run(&["FLUSHALL"]).await, ok());
        if let Some(cluster) = target.cluster {
            cluster.set_local_execution(multi);
        }
        for step in &self.steps {
            if step
                .except
                .iter()
                .any(|except| target.is_skipped_by(except, multi))
            {
                continue;
            }
            tokio::time::sleep(step.pause).await;
            let name = step.connection.as_str();
            if !connections.contains_key(name) {
                let node = target.nodes[usize::from(name == "other") % target.nodes.len()];
                connections.insert(name, Resp::connect(node).await);
            }
            let connection = connections.get_mut(name).unwrap();
            let commands = step
                .commands
                .iter()
                .map(|text| words(&fill(text, &captures)));
            let started_at = tokio::time::Instant::now();
            let shown = target
                .send_pipeline(connection, commands.collect(), multi)
                .await;
            if step
                .time_limit
                .is_some_and(|limit| started_at.elapsed() > limit)
            {
                return None;
            }
            let mut pairs = shown.iter().zip(&step.replies);
            if shown.len() != step.replies.len()
                || !pairs.all(|(line, wanted)| line_matches(line, wanted, &mut captures))
            {
                differences.push(format!(
                    "{}:{}, {}{}:\n> {}\n{}\ninstead of\n{}\n",
                    self.name,
                    step.line,
                    target.name,
                    if multi { ", multi" } else { "" },
                    step.commands.join("\n> "),
                    shown.join("\n"),
                    step.replies.join("\n"),
                ));
            }
        }
        Some(differences)
    }
}

impl Target<'_> {
    fn is_skipped_by(&self, except: &Except, multi: bool) -> bool {
        match except {
            Except::Target(name) if name == "cluster" && self.name == "shards" => true,
            Except::Target(name) => name == self.name || multi && name == "multi",
            Except::Before(from) => self.version.is_some_and(|version| version < *from),
        }
    }

    /// Runs every script, and fails if a reply differs. With `multi`, each command runs in a transaction.
    async fn check(&self, multi: bool) {
        if self.cluster.is_some() {
            // Write a hash to raise the format version now. The upgrade is refused once the nodes look like older
            // builds.
            let mut first = Resp::connect(self.nodes[0]).await;
            assert_eq!(first.line("HSET upgrade a 1").await, Reply::Int(1));
        }
        let mut differences = Vec::new();
        for script in Script::all() {
            if !(multi && script.has_transactions()) {
                differences.extend(script.run(self, multi).await);
            }
        }
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }

    /// Pipelines commands and returns the lines of their replies. An empty command waits for a message.
    async fn send_pipeline(
        &self,
        connection: &mut Resp,
        commands: Vec<Vec<Vec<u8>>>,
        multi: bool,
    ) -> Vec<String> {
        // In a sharded store, each transaction also reads a key of another shard than that of the scripts' keys.
        let (mut sent, spans_shards) = (Vec::new(), self.name == "shards");
        for command in commands.iter().filter(|words| !words.is_empty()) {
            let words: Vec<_> = command.iter().map(Vec::as_slice).collect();
            if multi {
                sent.extend([encode(&[b"MULTI"]), encode(&words)]);
                sent.extend(spans_shards.then(|| encode(&[b"EXISTS", b"~"])));
                sent.push(encode(&[b"EXEC"]));
            } else {
                sent.push(encode(&words))
            }
        }
        connection.send(&sent.concat()).await;
        let mut lines = Vec::new();
        for words in &commands {
            let mut reply = connection.reply().await;
            if multi {
                assert_eq!(reply, ok());
                reply = connection.reply().await;
                if spans_shards {
                    connection.reply().await;
                }
                let done = connection.reply().await;
                if let (Reply::Simple(_), Reply::Array(mut replies)) = (&reply, done) {
                    reply = replies.remove(0);
                }
            }
            sort(words, &mut reply);
            lines.extend(show(&reply));
        }
        lines
    }
}

/// Substitutes values captured from earlier replies into a command.
fn fill(command: &str, captures: &BTreeMap<String, String>) -> String {
    captures
        .iter()
        .fold(command.to_owned(), |text, (name, value)| {
            text.replace(&format!("{{{name}}}"), value)
        })
}

/// Whether `line` matches the pattern `wanted`. Adds the captured text to `captures`.
fn line_matches(line: &str, wanted: &str, captures: &mut BTreeMap<String, String>) -> bool {
    let parts = wanted.split_once('{');
    let Some((head, (placeholder, tail))) =
        parts.and_then(|(head, rest)| Some((head, rest.split_once('}')?)))
    else {
        return line == wanted;
    };
    let rest = line.strip_prefix(head);
    let Some(text) = rest.and_then(|rest| rest.strip_suffix(tail)) else {
        return false;
    };
    if let Some((from, to)) = placeholder.split_once("..") {
        let (from, to): (i64, i64) = (from.parse().unwrap(), to.parse().unwrap());
        return text
            .parse()
            .is_ok_and(|number| (from..=to).contains(&number));
    }
    placeholder.is_empty()
        || captures
            .entry(placeholder.to_owned())
            .or_insert_with(|| text.to_owned())
            == text
}

/// Sorts the reply of a command whose result order is unspecified.
fn sort(words: &[Vec<u8>], reply: &mut Reply) {
    let name = words.first().map(|name| name.to_ascii_lowercase());
    let name = name.as_deref().unwrap_or_default();
    let Reply::Array(items) = reply else {
        return;
    };
    let items = match (name, items.last_mut()) {
        (b"scan" | b"sscan" | b"hscan", Some(Reply::Array(page))) => page,
        _ => items,
    };
    match name {
        b"keys" | b"scan" | b"sscan" | b"smembers" | b"sunion" | b"sinter" | b"sdiff"
        | b"hkeys" | b"hvals" => items.sort_by_key(Reply::text),
        b"hgetall" | b"hscan" => {
            let mut pairs: Vec<_> = items.chunks(2).map(<[Reply]>::to_vec).collect();
            pairs.sort_by_key(|pair| pair[0].text());
            *items = pairs.concat();
        }
        _ => {}
    }
}

/// A reply as redis-cli prints it.
fn show(reply: &Reply) -> Vec<String> {
    let items = match reply {
        Reply::Simple(text) => return vec![text.clone()],
        Reply::Error(text) => return vec![format!("(error) {text}")],
        Reply::Int(number) => return vec![format!("(integer) {number}")],
        Reply::Bulk(bytes) => return vec![quote(bytes)],
        Reply::Verbatim(text) => return vec![quote(text.as_bytes())],
        Reply::Double(text) => return vec![format!("(double) {text}")],
        Reply::Boolean(value) => return vec![format!("({value})")],
        Reply::Null | Reply::NullArray => return vec!["(nil)".into()],
        Reply::Array(items) | Reply::Map(items) | Reply::Set(items) | Reply::Push(items) => items,
    };
    if items.is_empty() {
        return vec!["(empty array)".into()];
    }
    let width = items.len().to_string().len();
    let mut lines = Vec::new();
    for (at, item) in items.iter().enumerate() {
        let mut head = format!("{:width$}) ", at + 1);
        for line in show(item) {
            lines.push(format!("{head}{line}"));
            head = " ".repeat(width + 2);
        }
    }
    lines
}

fn quote(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for &byte in bytes {
        match byte {
            b'"' | b'\\' => text.extend(['\\', char::from(byte)]),
            b'\n' => text.push_str("\\n"),
            b'\r' => text.push_str("\\r"),
            b'\t' => text.push_str("\\t"),
            7 => text.push_str("\\a"),
            8 => text.push_str("\\b"),
            b' '..=b'~' => text.push(char::from(byte)),
            _ => text.push_str(&format!("\\x{byte:02x}")),
        }
    }
    text.push('"');
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_pass_on_a_single_server() {
    let running = Running::start().await;
    let target = Target {
        name: "alone",
        nodes: vec![running.resp.unwrap()],
        cluster: None,
        version: None,
    };
    target.check(false).await;
    target.check(true).await;
}

async fn check_followers(multi: bool) {
    let cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let followers = [1, 2].map(|after| cluster.protocols((leader + after) % 3).resp);
    let target = Target {
        name: "cluster",
        nodes: followers.into(),
        cluster: Some(&cluster),
        version: None,
    };
    target.check(multi).await;
}

/// Runs the scripts through two nodes of a sharded store.
pub(crate) async fn check_shards(nodes: Vec<SocketAddr>, multi: bool) {
    let target = Target {
        name: "shards",
        nodes,
        cluster: None,
        version: None,
    };
    target.check(multi).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn scripts_pass_on_followers() {
    check_followers(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn scripts_pass_on_followers_in_transactions() {
    check_followers(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs redis-server: cargo xtask redis"]
async fn the_scripts_expect_the_replies_of_redis() {
    let redis = Redis::start().await;
    let mut client = Resp::connect(redis.address).await;
    let info = client.line("INFO server").await.text();
    let mut lines = info.lines();
    let line = lines.find_map(|line| line.strip_prefix("redis_version:"));
    let target = Target {
        name: "redis",
        nodes: vec![redis.address],
        cluster: None,
        version: line.map(version),
    };
    target.check(false).await;
    target.check(true).await;
}

#[test]
fn every_command_on_data_is_in_a_script() {
    let scripts = Script::all();
    let steps = scripts.iter().flat_map(|script| &script.steps);
    let found: BTreeSet<_> = steps
        .flat_map(|step| &step.commands)
        .filter_map(|command| {
            let words = words(command);
            let name = words.first()?;
            let sub = words.get(1).map_or(&[][..], Vec::as_slice);
            let container = String::from_utf8_lossy(name);
            COMMANDS
                .find(name)
                .or_else(|| COMMANDS.find_sub(&container, sub))
        })
        .collect();
    let missing: Vec<_> = (COMMANDS.rows.iter().zip(0..))
        .filter(|(_, row)| !found.contains(row))
        .map(|(command, _)| command.name)
        .collect();
    assert!(missing.is_empty(), "in no script: {missing:?}");
}
