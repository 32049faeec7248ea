//! This build opens the data that earlier releases wrote.
//!
//! `released_data/COMMIT.tar.gz` holds the output of one release:
//!
//! * `single`, `node`: the directories of a single server and of a one-node cluster, both killed with SIGKILL. Keys
//!   that start with `flushed:` are in SSTables. Keys that start with `logged:` are only in the log.
//! * `checkpoint`, `dump`: copies of the single server, made before the `logged:` keys.
//! * `large`, `backups`: from release 0.1.3 on, see [`large_values`].
//!
//! `UPDATE=1 cargo xtask compat` regenerates the archives. That is needed only after a change to the data below.

mod capitals;
mod clients;
mod collections;
mod documents;
mod large_values;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use firn_api::text::base64_encode;
use firn_io::rng::Rng;
use firn_testkit::address::free_address;
use firn_testkit::http::{Connection, Reply};
use firn_testkit::process::{Server, TestDir, child, command_of, spawn_through};
use firn_testkit::wait::until;
use serde_json::{Value, json};

use crate::upgrade::releases::Release;

/// The start of the year 2100, in Unix seconds.
const EXPIRY: u64 = 4_102_444_800;
/// More elements than a collection stores inline.
const LARGE: usize = 150;
const ADMIN: (&str, &str) = ("ada", "password of the administrator");
const READER: (&str, &str) = ("bob", "password of the reader");

/// An HTTP connection that can log in.
struct Client {
    connection: Connection,
    headers: String,
}

impl Client {
    /// Waits until the server is ready.
    fn new(server: &Server, user: Option<(&str, &str)>) -> Self {
        let mut connection = Connection::open(&server.address).unwrap();
        until("the server is not ready", || {
            (connection.request("GET", "/readyz", b"").unwrap().status == 200).then_some(())
        });
        let headers = user.map_or(String::new(), |(name, password)| {
            let login = base64_encode(format!("{name}:{password}").as_bytes());
            format!("Authorization: Basic {login}\r\n")
        });
        Self {
            connection,
            headers,
        }
    }

    fn send(&mut self, method: &str, path: &str, body: &[u8]) -> Reply {
        let reply = self
            .connection
            .request_with(method, path, &self.headers, body);
        reply.unwrap()
    }

    #[track_caller]
    fn ok(&mut self, method: &str, path: &str, body: &[u8]) -> Vec<u8> {
        let reply = self.send(method, path, body);
        let text = String::from_utf8_lossy(&reply.body);
        assert!(reply.status < 300, "{method} {path}: {text}");
        reply.body
    }

    /// Runs a Redis command.
    #[track_caller]
    fn command(&mut self, words: &[&str]) -> Value {
        let body = self.ok("POST", "/v1/command", json!(words).to_string().as_bytes());
        serde_json::from_slice::<Value>(&body).unwrap()["reply"].take()
    }

    /// Runs a Redis command whose words are separated by spaces, with `prefix` in place of each `@`.
    #[track_caller]
    fn line(&mut self, prefix: &str, line: &str) -> Value {
        self.command(&line.replace('@', prefix).split(' ').collect::<Vec<_>>())
    }
}

/// Large enough for a blob file, even when compressed.
fn blob() -> Vec<u8> {
    let mut random = Rng::new(1);
    (0..6_000).map(|_| random.next_u64() as u8).collect()
}

fn write_strings(client: &mut Client, prefix: &str) {
    let key = |name: &str| format!("/v1/keys/{prefix}{name}");
    client.ok("PUT", &key("text"), b"hello");
    client.ok("PUT", &key("empty"), b"");
    client.ok("PUT", &key("%00%ff"), b"\0\xff");
    client.ok("PUT", &key("blob"), &blob());
    client.ok(
        "PUT",
        &key(&format!("expiring?expires_at={EXPIRY}")),
        b"later",
    );
    client.ok("PUT", &key("expired?ttl=1ms"), b"gone");
    for name in ["deleted", "range:1", "range:2"] {
        client.ok("PUT", &key(name), b"gone");
    }
    client.ok("DELETE", &key("deleted"), b"");
    client.ok("DELETE", &format!("/v1/range?prefix={prefix}range:"), b"");
    client.ok("PUT", &format!("/v1/ns/other/keys/{prefix}text"), b"other");
    // The second call replaces a flushed value with a logged one.
    client.ok("PUT", "/v1/keys/last", prefix.as_bytes());
}

/// Checks the default namespace.
fn check_strings(client: &mut Client, prefix: &str) {
    let key = |name: &str| format!("/v1/keys/{prefix}{name}");
    assert_eq!(client.ok("GET", &key("text"), b""), b"hello");
    assert_eq!(client.ok("GET", &key("empty"), b""), b"");
    assert_eq!(client.ok("GET", &key("%00%ff"), b""), b"\0\xff");
    assert_eq!(client.ok("GET", &key("blob"), b""), blob());
    assert_eq!(client.line(prefix, "GET @expiring"), "later");
    assert_eq!(client.line(prefix, "EXPIRETIME @expiring"), EXPIRY);
    for name in ["expired", "deleted", "range:1", "range:2"] {
        assert_eq!(client.send("GET", &key(name), b"").status, 404, "{name}");
    }
}

/// Every Redis data type: the commands that write it, and commands that read it with their replies.
fn redis_types() -> (Vec<String>, Vec<(&'static str, Value)>) {
    let many = |element: fn(usize) -> String| (0..LARGE).map(element).collect::<Vec<_>>();
    let members = many(|n| format!("m{n:03}"));
    let writes = [
        "HSET @hash a 1 b 2",
        &format!("HEXPIREAT @hash {EXPIRY} FIELDS 1 a"),
        &format!(
            "HSET @large-hash {}",
            many(|n| format!("m{n:03} {n}")).join(" ")
        ),
        &format!("HEXPIREAT @large-hash {EXPIRY} FIELDS 1 m007"),
        "RPUSH @list a b c",
        &format!("EXPIREAT @list {EXPIRY}"),
        &format!("RPUSH @large-list {}", members.join(" ")),
        "SADD @set a b",
        &format!("SADD @large-set {}", members.join(" ")),
        "ZADD @zset 1.5 a -2.5 b",
        &format!(
            "ZADD @large-zset {}",
            many(|n| format!("{n}.5 m{n:03}")).join(" ")
        ),
        "XADD @stream 1-1 a b",
        "XADD @stream 2-1 c d",
        "XGROUP CREATE @stream group 0",
        "XREADGROUP GROUP group consumer COUNT 1 STREAMS @stream >",
        "SETBIT @bitmap 1000 1",
        "PFADD @hyperloglog a b c",
        "GEOADD @geo 13.361389 38.115556 Palermo",
    ];
    let fields = members
        .iter()
        .zip(0..)
        .map(|(field, n)| (field.clone(), json!(n.to_string())));
    let scores = members
        .iter()
        .zip(0..)
        .map(|(member, n)| json!([member, f64::from(n) + 0.5]));
    let reads = vec![
        ("HGETALL @hash", json!({"a": "1", "b": "2"})),
        ("HEXPIRETIME @hash FIELDS 2 a b", json!([EXPIRY, -1])),
        ("HGETALL @large-hash", Value::Object(fields.collect())),
        (
            "HEXPIRETIME @large-hash FIELDS 2 m007 m008",
            json!([EXPIRY, -1]),
        ),
        ("LRANGE @list 0 -1", json!(["a", "b", "c"])),
        ("EXPIRETIME @list", json!(EXPIRY)),
        ("LRANGE @large-list 0 -1", json!(members)),
        ("SMISMEMBER @set a b c", json!([1, 1, 0])),
        ("SCARD @large-set", json!(LARGE)),
        ("SMISMEMBER @large-set m000 m149 m150", json!([1, 1, 0])),
        (
            "ZRANGE @zset 0 -1 WITHSCORES",
            json!([["b", -2.5], ["a", 1.5]]),
        ),
        ("ZRANGE @large-zset 0 -1 WITHSCORES", scores.collect()),
        (
            "XRANGE @stream - +",
            json!([["1-1", ["a", "b"]], ["2-1", ["c", "d"]]]),
        ),
        (
            "XPENDING @stream group",
            json!([1, "1-1", "1-1", [["consumer", "1"]]]),
        ),
        ("BITPOS @bitmap 1", json!(1000)),
        ("PFCOUNT @hyperloglog", json!(3)),
        ("GEOHASH @geo Palermo", json!(["sqc8b49rny0"])),
    ];
    (writes.map(str::to_owned).into(), reads)
}

/// The two stages of writing. Each has its own keys, script and function library.
#[derive(Clone, Copy)]
struct Stage {
    name: &'static str,
    /// The SHA-1 of the script `return 'NAME'`.
    script_sha1: &'static str,
}

const FLUSHED: Stage = Stage {
    name: "flushed",
    script_sha1: "8179ef0e89016649bdcd529f0224ed6529e4101e",
};
const LOGGED: Stage = Stage {
    name: "logged",
    script_sha1: "52ba46d6e15eaa8ab0ada8851fd032fb009aee4d",
};

impl Stage {
    fn write(self, client: &mut Client, release: Release) {
        let (name, prefix) = (self.name, format!("{}:", self.name));
        write_strings(client, &prefix);
        if release >= Release::Fifth {
            documents::write(client, &prefix);
        }
        if release != Release::First {
            for line in redis_types().0 {
                client.line(&prefix, &line);
            }
            client.command(&["SCRIPT", "LOAD", &format!("return '{name}'")]);
            let function =
                format!("redis.register_function('{name}', function() return '{name}' end)");
            client.command(&[
                "FUNCTION",
                "LOAD",
                &format!("#!lua name={name}\n{function}"),
            ]);
        }
    }

    fn check_keys(self, client: &mut Client, release: Release) {
        let prefix = format!("{}:", self.name);
        check_strings(client, &prefix);
        if release >= Release::Fifth {
            documents::check(client, &prefix);
        }
        if release != Release::First {
            for (line, reply) in redis_types().1 {
                assert_eq!(client.line(&prefix, line), reply, "{prefix} {line}");
            }
        }
    }

    /// Checks the keys, and also the data that a dump of the default namespace omits.
    fn check(self, client: &mut Client, release: Release) {
        self.check_keys(client, release);
        let other = format!("/v1/ns/other/keys/{}:text", self.name);
        assert_eq!(client.ok("GET", &other, b""), b"other");
        if release != Release::First {
            assert_eq!(
                client.command(&["EVALSHA", self.script_sha1, "0"]),
                self.name
            );
            assert_eq!(client.command(&["FCALL", self.name, "0"]), self.name);
        }
    }
}

/// Starts `binary`, or this build, on a directory. A directory named `node` is a one-node cluster.
fn start(binary: Option<&Path>, dir: &Path, flags: &[&str]) -> Server {
    let peer = free_address();
    let mut flags = [&["--memory", "64MiB"], flags].concat();
    if dir.ends_with("node") {
        flags.extend(["--peer-addr", &peer]);
    }
    let started = Server::of(spawn_through(command_of(binary), dir, &flags));
    started.unwrap_or_else(|output| panic!("{}: {output:?}", dir.display()))
}

fn create_users(binary: &Path, server: &Server) {
    let test_dir = TestDir::new();
    for (name, password) in [ADMIN, READER] {
        fs::write(test_dir.path(name), password).unwrap();
    }
    for line in [
        "role set reader --grant read:default/flushed:",
        "user set ada --new-password-file ada --grant read --grant write --grant admin",
        "user set bob --new-password-file bob --role reader --user ada --password-file ada",
    ] {
        let mut firn = command_of(Some(binary));
        firn.args(line.split(' '))
            .args(["--server", &server.address]);
        child::succeed(firn.current_dir(test_dir.dir.path()));
    }
}

fn check_users(server: &Server) {
    let status = |user, method, key: &str| {
        let path = format!("/v1/keys/{key}");
        Client::new(server, user).send(method, &path, b"").status
    };
    assert_eq!(status(None, "GET", "flushed:text"), 401);
    assert_eq!(status(Some(READER), "GET", "flushed:text"), 200);
    assert_eq!(status(Some(READER), "GET", "logged:text"), 403);
    assert_eq!(status(Some(READER), "PUT", "flushed:text"), 403);
}

/// Runs the release's binary, and packs what it wrote into `archive`.
fn generate(release: Release, archive: &Path) {
    let (binary, test_dir) = (release.binary(), TestDir::new());
    for (name, flags) in [("single", &[][..]), ("node", &["--init-cluster"])] {
        let server = start(Some(&binary), &test_dir.path(name), flags);
        let mut client = Client::new(&server, None);
        client.ok("PUT", "/v1/ns/other", b"");
        FLUSHED.write(&mut client, release);
        client.ok("POST", "/v1/admin/flush", b"");
        if name == "single" {
            let created = client.ok("POST", "/v1/admin/checkpoint", b"{}");
            let created: Value = serde_json::from_slice(&created).unwrap();
            fs::rename(
                created["path"].as_str().unwrap(),
                test_dir.path("checkpoint"),
            )
            .unwrap();
            let mut export = command_of(Some(&binary));
            export.args(["export", "--format", "dump", "--server", &server.address]);
            child::succeed(export.arg("--output").arg(test_dir.path("dump")));
        }
        let flushes = |client: &mut Client| {
            let stats = client.ok("GET", "/v1/admin/stats", b"");
            let stats: Value = serde_json::from_slice(&stats).unwrap();
            stats["counters"]["flushes"].as_u64().unwrap()
        };
        let before = flushes(&mut client);
        assert!(before > 0, "{name}: the first stage is not flushed");
        LOGGED.write(&mut client, release);
        if release != Release::First {
            create_users(&binary, &server);
            client = Client::new(&server, Some(ADMIN));
        }
        assert_eq!(flushes(&mut client), before, "{name}: the log is flushed");
        server.kill();
    }
    let mut tar = Command::new("tar");
    // The ballast file only reserves disk space, and the server recreates it.
    tar.arg("-czf").arg(archive).arg("--exclude=BALLAST");
    tar.args(["single", "node", "checkpoint", "dump"]);
    if release >= Release::Sixth {
        large_values::generate(release, &test_dir);
        tar.args(["large", "backups"]);
    }
    child::succeed(tar.current_dir(test_dir.dir.path()));
}

fn unpack(archive: &Path) -> TestDir {
    let test_dir = TestDir::new();
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive);
    child::succeed(tar.current_dir(test_dir.dir.path()));
    test_dir
}

/// Opens everything in the archive with this build.
fn check(release: Release, archive: &Path) {
    let test_dir = unpack(archive);
    let admin = (release != Release::First).then_some(ADMIN);
    for name in ["single", "node"] {
        let needs_upgrade = release == Release::Fifth && name == "node";
        // The first start replays the old log. The second reads what this build made of it.
        for _ in 0..2 {
            let server = start(None, &test_dir.path(name), &[]);
            let mut client = Client::new(&server, admin);
            FLUSHED.check(&mut client, release);
            LOGGED.check(&mut client, release);
            if release >= Release::Fifth && !needs_upgrade {
                documents::check_indexes(&mut client, "flushed:");
                documents::check_indexes(&mut client, "logged:");
            }
            assert_eq!(client.ok("GET", "/v1/keys/last", b""), b"logged:");
            if admin.is_some() {
                check_users(&server);
            }
            client.ok("PUT", "/v1/keys/new", b"value");
            client.ok("POST", "/v1/admin/compact", b"");
        }
        test_dir.run(&["verify", "--data-dir", name]).ok();
        if release >= Release::Fifth {
            let server = start(None, &test_dir.path(name), &[]);
            let mut client = Client::new(&server, admin);
            if needs_upgrade {
                documents::check_refused_searches(&mut client);
                fs::write(test_dir.path("password"), ADMIN.1).unwrap();
                let login = ["--user", ADMIN.0, "--password-file", "password"];
                let upgrade = ["cluster", "upgrade", "--yes", "--server", &server.address];
                test_dir.run(&[&upgrade[..], &login].concat()).ok();
                let found = client.line("logged:", "FT.SEARCH @items seas NOCONTENT");
                assert_eq!(found["total_results"], 1);
            }
            documents::wait_until_rebuilt(&mut client);
            drop(server);
            test_dir.run(&["verify", "--data-dir", name]).ok();
        }
    }
    raise_node(release, &test_dir, admin);
    let server = start(None, &test_dir.path("checkpoint"), &[]);
    let mut client = Client::new(&server, None);
    FLUSHED.check(&mut client, release);
    if release >= Release::Fifth {
        documents::check_indexes(&mut client, "flushed:");
    }
    test_dir
        .run(&["import", "dump", "--data-dir", "imported"])
        .ok();
    let server = start(None, &test_dir.path("imported"), &[]);
    FLUSHED.check_keys(&mut Client::new(&server, None), release);
    if release >= Release::Sixth {
        large_values::check(release, &test_dir);
    }
}

/// Raises the stopped one-node cluster to the newest format version, and checks its contents after a restart.
fn raise_node(release: Release, test_dir: &TestDir, admin: Option<(&'static str, &'static str)>) {
    let server = start(None, &test_dir.path("node"), &[]);
    // This write waits until the node leads.
    Client::new(&server, admin).ok("PUT", "/v1/keys/new", b"value");
    let mut args = vec!["cluster", "upgrade", "--yes", "--server", &server.address];
    if let Some((name, password)) = admin {
        fs::write(test_dir.path("password"), password).unwrap();
        args.extend(["--user", name, "--password-file", "password"]);
    }
    test_dir.run(&args).ok();
    server.kill();

    let server = start(None, &test_dir.path("node"), &[]);
    let mut client = Client::new(&server, admin);
    FLUSHED.check_keys(&mut client, release);
    LOGGED.check_keys(&mut client, release);
    let status: Value = serde_json::from_slice(&client.ok("GET", "/v1/cluster", b"")).unwrap();
    assert_eq!(status["level"], firn_engine::formats::NEWEST);
}

fn fixture(release: Release) -> PathBuf {
    let name = format!("tests/it/released_data/{}.tar.gz", release.commit());
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

#[test]
fn data_of_the_first_release_opens() {
    check(Release::First, &fixture(Release::First));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn data_of_the_second_release_opens() {
    check(Release::Second, &fixture(Release::Second));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn data_of_the_third_release_opens() {
    check(Release::Third, &fixture(Release::Third));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn data_of_the_fourth_release_opens() {
    check(Release::Fourth, &fixture(Release::Fourth));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn data_of_the_fifth_release_opens() {
    check(Release::Fifth, &fixture(Release::Fifth));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn data_of_the_sixth_release_opens() {
    check(Release::Sixth, &fixture(Release::Sixth));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn data_of_the_seventh_release_opens() {
    check(Release::Seventh, &fixture(Release::Seventh));
}

#[test]
fn data_of_the_previous_release_opens() {
    check(Release::Previous, &fixture(Release::Previous));
}

mod compat {
    use super::*;

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn newly_written_data_of_each_release_opens() {
        for release in [
            Release::Previous,
            Release::Seventh,
            Release::Sixth,
            Release::Fifth,
            Release::Fourth,
            Release::Third,
            Release::Second,
            Release::First,
        ] {
            let test_dir = TestDir::new();
            let archive = test_dir.path("data.tar.gz");
            generate(release, &archive);
            check(release, &archive);
            if std::env::var_os("UPDATE").is_some() {
                fs::copy(&archive, fixture(release)).unwrap();
            }
        }
    }
}
