//! Gives a server absolute times in every way, and reads them back in every way. All must be times of the wall clock,
//! also while the store's own time is hours ahead.

use serde_json::{Value, json};

use crate::checks::protocols::Protocols;
use crate::http::raw;
use crate::resp::{Reply, Resp, ok};

/// How long the keys live.
const LIFETIME_MS: i64 = 3_600_000;
/// Allows for a slow machine. It is less than the store loses by slewing within [`LIFETIME_MS`].
const TOLERANCE_MS: i64 = 90_000;

/// The keys of one run of the check.
struct Keys<'a> {
    server: Protocols,
    prefix: &'a str,
    now_ms: i64,
    deadline_ms: i64,
}

/// Runs the check on keys with `prefix`, which must be new. The wall clock shows `now_ms`. Returns the deadline of the
/// keys, and those that are strings.
pub async fn check(server: Protocols, prefix: &str, now_ms: u64) -> (u64, Vec<String>) {
    let deadline_ms = now_ms.cast_signed() / 1_000 * 1_000 + LIFETIME_MS;
    let keys = Keys {
        server,
        prefix,
        now_ms: now_ms.cast_signed(),
        deadline_ms,
    };
    let mut resp = Resp::connect(server.resp).await;
    let mut strings = keys.write_over_http().await;
    strings.extend(keys.write_with_commands(&mut resp).await);
    keys.read_over_http(&strings).await;
    for key in &strings {
        let seconds = resp.run(&["EXPIRETIME", key]).await.int();
        keys.assert_deadline(seconds * 1_000, key);
        keys.assert_deadline(resp.run(&["PEXPIRETIME", key]).await.int(), key);
    }
    keys.check_fields(&mut resp).await;
    keys.check_present(&mut resp).await;
    (deadline_ms.cast_unsigned(), strings)
}

fn assert_near(found_ms: i64, expected_ms: i64, what: &str) {
    let error_ms = found_ms - expected_ms;
    assert!(error_ms.abs() <= TOLERANCE_MS, "{what}: {error_ms} ms off");
}

impl Keys<'_> {
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn assert_deadline(&self, found_ms: i64, what: &str) {
        assert_near(found_ms, self.deadline_ms, what);
    }

    async fn send(&self, method: &str, target: &str, body: &Value) -> crate::http::Reply {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let reply = raw::request(self.server.http, method, target, &[], body.as_bytes()).await;
        assert!(reply.status < 300, "{target}: {}", reply.text());
        reply
    }

    /// Runs a command in which `$` stands for the prefix, `@ms` and `@s` for the deadline.
    async fn run(&self, resp: &mut Resp, line: &str) -> Reply {
        let line = line
            .replace('$', self.prefix)
            .replace("@ms", &self.deadline_ms.to_string())
            .replace("@s", &(self.deadline_ms / 1_000).to_string());
        let reply = resp.line(&line).await;
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
        reply
    }

    async fn write_over_http(&self) -> Vec<String> {
        let keys = ["put", "batch", "document", "expire", "group"].map(|name| self.key(name));
        let [put, batch, document, expire, group] = &keys;
        let at_ms = self.deadline_ms;
        let target = format!("/v1/keys/{put}?expires_at={}", at_ms / 1_000);
        self.send("PUT", &target, &json!(1)).await;
        let put_of = |key| json!({"op": "put", "key": key, "value": "1", "expires_at_ms": at_ms});
        let mut put_document = put_of(document);
        put_document["type"] = json!("json");
        let reading = json!([
            put_document,
            {"op": "put", "key": expire, "value": "1"},
            {"op": "expire", "key": expire, "expires_at_ms": at_ms},
        ]);
        for (target, ops) in [
            ("/v1/batch", json!([put_of(batch)])),
            ("/v1/batch", reading),
            ("/v1/group", json!([put_of(group)])),
        ] {
            self.send("POST", target, &json!({ "ops": ops })).await;
        }
        keys.into()
    }

    async fn write_with_commands(&self, resp: &mut Resp) -> Vec<String> {
        for line in [
            "SET $set 1 EXAT @s",
            "SET $nx 1 NX PXAT @ms",
            "MSET $expireat 1 $getex 1",
            "EXPIREAT $expireat @s",
            "GETEX $getex PXAT @ms",
            "MSETEX 1 $msetex 1 PXAT @ms",
        ] {
            self.run(resp, line).await;
        }
        let payload = self.dump(resp, "set").await;
        let key = self.key("restore");
        let at_ms = self.deadline_ms.to_string();
        let restore: [&[u8]; _] = [
            b"RESTORE",
            key.as_bytes(),
            at_ms.as_bytes(),
            &payload,
            b"ABSTTL",
        ];
        assert_eq!(resp.run_bytes(&restore).await, ok());
        let names = ["set", "nx", "expireat", "getex", "msetex", "restore"];
        names.map(|name| self.key(name)).into()
    }

    async fn dump(&self, resp: &mut Resp, name: &str) -> Vec<u8> {
        match resp.run(&["DUMP", &self.key(name)]).await {
            Reply::Bulk(payload) => payload,
            other => panic!("{name}: {other:?}"),
        }
    }

    async fn read_over_http(&self, keys: &[String]) {
        for key in keys {
            let target = format!("/v1/keys/{key}");
            let reply = self.send("GET", &target, &Value::Null).await;
            let seconds: f64 = reply.header("kv-expires-at").unwrap().parse().unwrap();
            self.assert_deadline(seconds as i64 * 1_000, key);
        }
        let snapshot = self.send("POST", "/v1/snapshots", &Value::Null).await;
        let at = format!("at={}", snapshot.json()["snapshot"].as_str().unwrap());
        let range = format!("/v1/range?prefix={}", self.prefix);
        let gets = keys.iter().map(|key| json!({"op": "get", "key": key}));
        let gets = json!({ "ops": Vec::from_iter(gets) });
        let named = json!({ "keys": keys });
        for (method, target, body) in [
            ("GET", range.clone(), &Value::Null),
            ("GET", format!("{range}&snapshot=true"), &Value::Null),
            ("GET", format!("{range}&{at}"), &Value::Null),
            ("POST", "/v1/mget".to_owned(), &named),
            ("POST", format!("/v1/mget?{at}"), &named),
            ("POST", "/v1/batch".to_owned(), &gets),
            ("POST", "/v1/group".to_owned(), &gets),
        ] {
            let reply = self.send(method, &target, body).await;
            let members = reply.text().split("\"expires_at_ms\":").skip(1);
            let times = Vec::from_iter(members.map(|rest| rest.split([',', '}']).next().unwrap()));
            assert_eq!(times.len(), keys.len(), "{target}: {}", reply.text());
            for time in times {
                self.assert_deadline(time.parse().unwrap(), &target);
            }
        }
    }

    async fn check_fields(&self, resp: &mut Resp) {
        self.run(resp, "HSETEX $hash PXAT @ms FIELDS 1 a 1").await;
        self.run(resp, "HSET $hash b 1").await;
        self.run(resp, "HEXPIREAT $hash @s FIELDS 1 b").await;
        let payload = self.dump(resp, "hash").await;
        let copy = self.key("copy");
        let restore: [&[u8]; _] = [b"RESTORE", copy.as_bytes(), b"0", &payload];
        assert_eq!(resp.run_bytes(&restore).await, ok());
        for (line, unit_ms) in [
            ("HPEXPIRETIME $hash FIELDS 2 a b", 1),
            ("HEXPIRETIME $copy FIELDS 2 a b", 1_000),
        ] {
            for time in self.run(resp, line).await.items() {
                self.assert_deadline(time.int() * unit_ms, line);
            }
        }
    }

    /// Checks the commands that tell the present time.
    async fn check_present(&self, resp: &mut Resp) {
        for line in ["TIME", "EVAL return(redis.call('TIME')) 1 $set"] {
            let seconds = self.run(resp, line).await.items()[0].text();
            assert_near(seconds.parse::<i64>().unwrap() * 1_000, self.now_ms, line);
        }
        let id = self.run(resp, "XADD $stream * f v").await.text();
        let (id_ms, _) = id.split_once('-').unwrap();
        assert_near(id_ms.parse().unwrap(), self.now_ms, "XADD");
    }
}
