//! Source and target servers, and a comparison that shares no code with `firn compare`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use firn_testkit::address::free_address;
use firn_testkit::process::{Node, ProcessOutput, TestDir};
use firn_testkit::resp::{Reply, encode};
use firn_testkit::wait::{TIMEOUT, until};

pub(super) const LIBRARY: &str =
    "#!lua name=shop\nredis.register_function('one', function() return 1 end)";

/// A blocking RESP2 connection.
pub(super) struct Client(BufReader<TcpStream>);

impl Client {
    pub(super) fn connect(address: &str) -> Self {
        let stream = until("the server listens", || TcpStream::connect(address).ok());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    /// `None` if the server is down.
    pub(super) fn try_connect(address: &str) -> Option<Self> {
        let stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Some(Self(BufReader::new(stream)))
    }

    /// Like `attempt`. `None` if the server has closed the connection.
    pub(super) fn try_attempt(&mut self, line: &str) -> Option<Reply> {
        let words = Vec::from_iter(line.split(' ').map(str::as_bytes));
        self.0.get_mut().write_all(&encode(&words)).ok()?;
        let has_reply = !self.0.fill_buf().ok()?.is_empty();
        has_reply.then(|| self.reply())
    }

    /// Waits until `INFO` contains `text`.
    #[track_caller]
    pub(super) fn wait_for_info(&mut self, text: &str) {
        until(text, || {
            self.run("INFO").text().contains(text).then_some(())
        });
    }

    fn reply(&mut self) -> Reply {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        match line
            .trim_end()
            .split_at_checked(1)
            .expect("the server closed")
        {
            ("+", text) => Reply::Simple(text.into()),
            ("-", text) => Reply::Error(text.into()),
            (":", number) => Reply::Int(number.parse().unwrap()),
            (_, "-1") => Reply::Null,
            ("*", count) => Reply::Array(
                (0..count.parse().unwrap())
                    .map(|_: u32| self.reply())
                    .collect(),
            ),
            (_, len) => {
                let mut bytes = vec![0; len.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes).unwrap();
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(bytes)
            }
        }
    }

    pub(super) fn call(&mut self, words: &[&[u8]]) -> Reply {
        self.0.get_mut().write_all(&encode(words)).unwrap();
        self.reply()
    }

    /// Runs a command whose arguments are separated by spaces. It may fail.
    pub(super) fn attempt(&mut self, line: &str) -> Reply {
        self.call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    /// Runs commands that are separated by `; `, none of which may fail. Returns the last reply.
    #[track_caller]
    pub(super) fn run(&mut self, lines: &str) -> Reply {
        let mut reply = Reply::Null;
        for line in lines.split("; ") {
            reply = self.attempt(line);
            assert!(!matches!(reply, Reply::Error(_)), "{line:.80}: {reply:?}");
        }
        reply
    }

    pub(super) fn load_library(&mut self) {
        let reply = self.call(&[b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY.as_bytes()]);
        assert_eq!(reply.text(), "shop");
    }

    /// Every key of every database, as ordinary commands show it.
    pub(super) fn contents(&mut self, detail: Detail) -> Contents {
        let mut all = Contents::new();
        for db in 0..4 {
            // A node of a Redis Cluster has only database 0.
            if self
                .attempt(&format!("SELECT {db}"))
                .text()
                .contains("cluster mode")
            {
                break;
            }
            for key in self.run("KEYS *").items() {
                let Reply::Bulk(key) = key else {
                    panic!("{key:?}")
                };
                let mut lines = self.value(key, detail);
                lines.push(format!("expires {:?}", self.call(&[b"PEXPIRETIME", key])));
                all.insert(format!("{db} {}", key.escape_ascii()), lines);
            }
        }
        self.run("SELECT 0");
        let libraries = self.run("FUNCTION LIST WITHCODE");
        for library in libraries.items() {
            all.insert(show(&library.items()[1]), vec![show(&library.items()[7])]);
        }
        all
    }

    fn value(&mut self, key: &[u8], detail: Detail) -> Vec<String> {
        let kind = self.call(&[b"TYPE", key]).text();
        let mut lines: Vec<String> = match &kind[..] {
            "string" => {
                let is_hyperloglog = self.call(&[b"GETRANGE", key, b"0", b"3"]).text() == "HYLL";
                vec![show(&self.call(&[
                    if is_hyperloglog { b"PFCOUNT" } else { b"GET" },
                    key,
                ]))]
            }
            "list" => vec![show(&self.call(&[b"LRANGE", key, b"0", b"-1"]))],
            "set" => self
                .call(&[b"SMEMBERS", key])
                .items()
                .iter()
                .map(show)
                .collect(),
            "zset" => {
                let all = self.call(&[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"]);
                let line = |pair: &[Reply]| {
                    format!(
                        "{} {}",
                        show(&pair[0]),
                        pair[1].text().parse::<f64>().unwrap()
                    )
                };
                all.items().chunks(2).map(line).collect()
            }
            "hash" => {
                let all = self.call(&[b"HGETALL", key]);
                let fields: Vec<_> = all.items().iter().step_by(2).map(Reply::text).collect();
                let count = fields.len().to_string();
                let mut words = vec![&b"HPEXPIRETIME"[..], key, b"FIELDS", count.as_bytes()];
                words.extend(fields.iter().map(String::as_bytes));
                let times = match self.call(&words) {
                    Reply::Array(times) => times,
                    _ => vec![Reply::Int(-1); fields.len()],
                };
                let pairs = all.items().chunks(2).zip(times);
                (pairs.map(|(pair, at)| format!("{} {} {at:?}", show(&pair[0]), show(&pair[1]))))
                    .collect()
            }
            _ => {
                assert_eq!(kind, "stream", "the type of {}", key.escape_ascii());
                let mut lines = Vec::new();
                let info = self.call(&[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"0"]);
                stream_lines(&info, "", detail, &mut lines);
                lines
            }
        };
        lines.sort();
        lines.push(kind);
        lines
    }
}

pub(super) type Contents = BTreeMap<String, Vec<String>>;

/// How exactly streams are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// With the times of deliveries and consumers, idle consumers, and the read counters.
    Exact,
    /// Without them, because a replica or a second run of the same commands has its own.
    Replicated,
}

fn show(reply: &Reply) -> String {
    match reply {
        Reply::Bulk(bytes) => {
            String::from_utf8(bytes.clone()).unwrap_or_else(|_| format!("{bytes:?}"))
        }
        Reply::Array(items) => {
            format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(","))
        }
        other => format!("{other:?}"),
    }
}

/// Flattens a map of `XINFO STREAM FULL`.
fn stream_lines(map: &Reply, path: &str, detail: Detail, lines: &mut Vec<String>) {
    for pair in map.items().chunks(2) {
        match (&pair[0].text()[..], &pair[1]) {
            ("groups" | "consumers", all) => {
                // Valkey does not replicate a consumer whose first read finds nothing.
                let is_idle = |one: &&Reply| {
                    pair[0].text() == "consumers"
                        && one.items().last() == Some(&Reply::Array(Vec::new()))
                };
                for one in all
                    .items()
                    .iter()
                    .filter(|one| detail == Detail::Exact || !is_idle(one))
                {
                    stream_lines(
                        one,
                        &format!("{path}/{}", show(&one.items()[1])),
                        detail,
                        lines,
                    );
                }
            }
            ("pending", all) if detail == Detail::Replicated => {
                let line = |one: &Reply| {
                    format!("{path} {} {:?}", show(&one.items()[0]), one.items().last())
                };
                lines.extend(all.items().iter().map(line));
            }
            ("seen-time" | "entries-read", _) if detail == Detail::Replicated => {}
            (
                name @ ("length"
                | "last-generated-id"
                | "max-deleted-entry-id"
                | "entries-added"
                | "entries"
                | "last-delivered-id"
                | "entries-read"
                | "pel-count"
                | "pending"
                | "seen-time"),
                value,
            ) => lines.push(format!("{path} {name} {}", show(value))),
            _ => {}
        }
    }
}

#[track_caller]
pub(super) fn assert_same(expected: &Contents, found: &Contents) {
    assert_eq!(
        Vec::from_iter(expected.keys()),
        Vec::from_iter(found.keys())
    );
    for (key, lines) in expected {
        for (expected, found) in lines.iter().zip(&found[key]) {
            assert!(expected == found, "{key}:\n{expected:.600}\n{found:.600}");
        }
        assert_eq!(lines.len(), found[key].len(), "{key}");
    }
}

/// A Redis or Valkey server. Killed when dropped.
pub(super) struct Redis {
    child: Option<Child>,
    pub(super) dir: TestDir,
    pub(super) address: String,
    flags: String,
}

impl Redis {
    /// A server that is not running yet. `flags` are separated by spaces.
    pub(super) fn new(flags: &str) -> Self {
        Self {
            child: None,
            dir: TestDir::new(),
            address: free_address(),
            flags: flags.into(),
        }
    }

    pub(super) fn start(&mut self) -> Client {
        let binary = std::env::var_os("REDIS_SERVER").unwrap_or("redis-server".into());
        let child = Command::new(binary)
            .args([
                "--bind",
                "127.0.0.1",
                "--port",
                self.address.rsplit(':').next().unwrap(),
            ])
            .args([
                "--save",
                "",
                "--repl-diskless-sync-delay",
                "0",
                "--repl-backlog-size",
                "64mb",
            ])
            .args(self.flags.split_whitespace())
            .current_dir(self.dir.path(""))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn();
        self.child = Some(child.expect("this test needs redis-server on PATH, or REDIS_SERVER"));
        let mut client = Client::connect(&self.address);
        until("the server has loaded its data", || {
            (!client.attempt("PING").text().starts_with("LOADING")).then_some(())
        });
        client
    }

    /// Stops the server with `SHUTDOWN SAVE` or `SHUTDOWN NOSAVE`.
    pub(super) fn shut_down(&mut self, client: Client, mode: &str) {
        self.end_with(client, &[b"SHUTDOWN", mode.as_bytes(), b"NOW"]);
    }

    /// Stops the server once its replicas have confirmed all writes.
    pub(super) fn shut_down_after_replicas(&mut self, client: Client) {
        self.end_with(client, &[b"SHUTDOWN", b"NOSAVE"]);
    }

    fn end_with(&mut self, mut client: Client, words: &[&[u8]]) {
        client.0.get_mut().write_all(&encode(words)).unwrap();
        firn_testkit::process::child::ChildExt::wait_or_kill(&mut self.child.take().unwrap());
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub(super) fn port(&self) -> &str {
        self.address.rsplit(':').next().unwrap()
    }

    pub(super) fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    pub(super) fn file(&self, name: &str) -> String {
        self.dir.path(name).to_str().unwrap().into()
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The target of a migration, with a directory for its commands.
pub(super) struct Firn {
    pub(super) node: Node,
    pub(super) dir: TestDir,
}

impl Firn {
    /// Starts a single server. The flags are separated by spaces.
    pub(super) fn start(flags: &str) -> Self {
        let dir = TestDir::new();
        let mut node = Node::standalone(&dir, "data");
        node.flags = flags.split_whitespace().map(str::to_owned).collect();
        node.start_listening(&[]);
        Self { node, dir }
    }

    /// Two shards of one node each. The second owns the keys of database 0 from `m` on.
    pub(super) fn two_shards() -> [Self; 2] {
        let start = |_| {
            Self::start(&format!(
                "--init-cluster --peer-addr {} --memory 32MiB",
                free_address()
            ))
        };
        let shards = [0, 1].map(start);
        for shard in &shards {
            shard.node.wait_until_ready();
        }
        shards[0].run("shards enable --yes").ok();
        shards[0]
            .run(&format!("shards add {}", shards[1].node.http))
            .ok();
        shards[0].run("shards move --start m --to 1 --wait").ok();
        shards
    }

    /// Kills the server, and starts it.
    pub(super) fn restart(&mut self) {
        self.node.kill();
        self.node.start_listening(&[]);
    }

    pub(super) fn client(&self) -> Client {
        Client::connect(&self.node.resp)
    }

    /// How often the server has synced its WAL.
    pub(super) fn fsyncs(&self) -> u32 {
        let reply = self.node.request("GET", "/metrics", b"");
        let metrics = reply.text();
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("firn_wal_fsync_duration_seconds_count "));
        count.unwrap().parse().unwrap()
    }

    /// Runs a command line against the server. Its arguments are separated by spaces.
    pub(super) fn run(&self, line: &str) -> ProcessOutput {
        self.run_with(line, b"")
    }

    pub(super) fn run_with(&self, line: &str, input: &[u8]) -> ProcessOutput {
        let args: Vec<_> = line
            .split_whitespace()
            .chain(["--server", &self.node.http])
            .collect();
        self.dir.run_with(&args, input)
    }
}
