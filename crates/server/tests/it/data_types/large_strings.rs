//! Large strings: what commands on a part of them cost, and that every protocol sees one string.

use firn_client::ScanOptions;
use firn_engine::{WriteBatch, WriteOptions};
use firn_io::rng::Rng;
use firn_service::Caller;
use firn_service::request::watch::{ChangeRef, Sink, WatchQuery};
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;

use crate::http::watch::Lines;

const LEN: usize = 400_000;

/// Letters that do not compress.
fn text(seed: u64, len: usize) -> String {
    let mut rng = Rng::new(seed);
    (0..len)
        .map(|_| char::from(b'a' + rng.below(26) as u8))
        .collect()
}

async fn with_string(value: &str) -> (Running, Resp) {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.run(&["SET", "s", value]).await, ok());
    (server, client)
}

/// Starts a server whose key `s` is a segmented string, and returns the value too.
async fn with_segmented_string() -> (Running, Resp, String) {
    let value = text(1, LEN);
    let (server, mut client) = with_string(&value).await;
    assert_eq!(client.line("APPEND s end").await.int(), LEN as i64 + 3);
    assert!(is_segmented(&server, "s"));
    (server, client, value + "end")
}

fn is_segmented(server: &Running, key: &str) -> bool {
    let value = server.service.store().engine().get(key.as_bytes()).unwrap();
    value.unwrap().is_typed()
}

fn subkeys(server: &Running) -> Vec<Vec<u8>> {
    let db = server.service.store().engine();
    let scan = db.scan(
        &db.namespace("\u{1}rows/0").unwrap(),
        firn_engine::ScanOptions::all(),
    );
    scan.unwrap()
        .into_iter()
        .map(|pair| pair.unwrap().0)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn small_changes_write_little() {
    let (server, mut client, _) = with_segmented_string().await;
    let written = || server.service.store().engine().stats().counters.write_bytes;
    for line in [
        "SETBIT s 77 1",
        "SETBIT s 400000000 1",
        "SETRANGE s 1023 ab",
        "APPEND s more",
        "BITFIELD s INCRBY u16 8188 1",
        "EXPIRE s 100",
        "PERSIST s",
        "RENAME s t",
    ] {
        let before = written();
        let reply = client.line(line).await;
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
        assert!(written() - before < 3_000, "{line}: {}", written() - before);
    }
    assert_eq!(client.line("STRLEN t").await.int(), 50_000_005);
    assert_eq!(client.line("DEL t").await.int(), 1);
    assert_eq!(subkeys(&server).len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_and_cached_parts_do_not_read_the_blob() {
    let value = text(2, LEN);
    let (server, mut client) = with_string(&value).await;
    server.service.store().engine().flush().unwrap();
    assert_eq!(client.line("GETRANGE s 5 7").await, bulk(&value[5..8]));
    // From here on, any read of the blob fails its checksum.
    #[allow(clippy::disallowed_methods, reason = "damages a file of the server")]
    for entry in std::fs::read_dir(server.dir.path().join("data")).unwrap() {
        let path = entry.unwrap().path();
        if path
            .extension()
            .is_some_and(|extension| extension == "blob")
        {
            let mut bytes = std::fs::read(&path).unwrap();
            bytes[1_000] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
    }
    for (line, expected) in [
        ("EXISTS s", Reply::Int(1)),
        ("TTL s", Reply::Int(-1)),
        ("TYPE s", Reply::Simple("string".into())),
        ("STRLEN s", Reply::Int(LEN as i64)),
        ("SETNX s x", Reply::Int(0)),
        ("GETBIT s 3000001", Reply::Int(1)),
        ("GETRANGE s 16380 32770", bulk(&value[16_380..32_771])),
        ("GETRANGE s -3 -1", bulk(&value[LEN - 3..])),
    ] {
        assert_eq!(client.line(line).await, expected, "{line}");
        let in_multi = client.pipeline(&["MULTI", line, "EXEC"]).await;
        assert_eq!(in_multi[2].items(), [expected], "{line}");
    }
    assert!(matches!(client.line("GET s").await, Reply::Error(_)));
    assert_eq!(client.line("DEL s").await.int(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_read_sees_one_string() {
    let (server, mut client, value) = with_segmented_string().await;
    let whole = bulk(&value);
    assert!(client.line("GET s").await == whole);
    assert!(client.pipeline(&["GET s", "GET s"]).await == [whole.clone(), whole.clone()]);
    assert!(client.line("MGET s none").await.items()[0] == whole);
    assert!(client.line("FIRN.GETV s").await.items()[1] == whole);
    assert!(client.line("FIRN.RANGE - +").await.items()[1].items()[1] == whole);
    assert_eq!(
        client.line("SCAN 0 TYPE string").await.items()[1].items(),
        [bulk("s")]
    );
    assert_eq!(client.line("OBJECT ENCODING s").await, bulk("raw"));
    assert!(client.line("MEMORY USAGE s").await.int() > LEN as i64);
    assert!(client.line("HLEN s").await.error().starts_with("WRONGTYPE"));
    assert!(client.line("SORT s").await.error().starts_with("WRONGTYPE"));
    let Reply::Bulk(payload) = client.line("DUMP s").await else {
        panic!("no payload");
    };
    assert_eq!(
        client.run_bytes(&[b"RESTORE", b"t", b"0", &payload]).await,
        ok()
    );
    assert!(client.line("GET t").await == whole);
    assert!(server.get("/v1/keys/s").await.text() == value);
    let entries = server.client.multi_get(&["s"]).await.unwrap();
    assert!(entries[0].as_ref().unwrap().value == value.as_bytes());
    let mut scan = server.client.scan(ScanOptions::default());
    let entry = scan.next().await.unwrap().unwrap();
    assert!(entry.key == b"s"[..] && entry.value == value.as_bytes());
    let page = server.get("/v1/range?limit=1").await;
    assert!(!page.text().contains("\"type\"") && page.text().contains(&value));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gets_the_value_of_each_version() {
    let (server, mut client, value) = with_segmented_string().await;
    client.pipeline(&["SETRANGE s 0 1", "SETRANGE s 0 2"]).await;
    let changes = async || {
        let mut lines = Lines::open(&server, "/v1/watch?from=2", "").await;
        [
            lines.change().await,
            lines.change().await,
            lines.change().await,
        ]
    };
    let expected = [&value[..1], "1", "2"].map(|first| format!("{first}{}", &value[1..]));
    for (change, expected) in changes().await.iter().zip(&expected) {
        assert!(change["value"] == **expected && change.get("type").is_none());
    }
    // A flush drops the overwritten segments. The watch then reports no value, never a wrong one.
    server.service.store().engine().flush().unwrap();
    let [first, second, last] = changes().await;
    for change in [first, second] {
        assert!(change["type"] == "string" && change.get("value").is_none());
    }
    assert!(last["value"] == *expected[2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_script_leaves_the_string_unchanged() {
    let value = text(3, LEN);
    let (server, mut client) = with_string(&value).await;
    let script = "redis.call('APPEND', 's', 'x') redis.call('SETBIT', 's', 0, 1) error('stop')";
    for _ in ["whole", "segmented"] {
        assert!(
            client
                .run(&["EVAL", script, "0"])
                .await
                .error()
                .contains("stop")
        );
        assert!(client.line("GET s").await == bulk(&value));
        assert_eq!(client.line("EXPIRE s 1000").await.int(), 1);
        assert!(is_segmented(&server, "s"));
    }
    assert_eq!(client.line("SET s short").await, ok());
    server.service.redis().collect_garbage().await.unwrap();
    assert_eq!(subkeys(&server).len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_segment_is_an_error_and_not_zeros() {
    let (server, mut client, _) = with_segmented_string().await;
    let (db, mut batch) = (server.service.store().engine().clone(), WriteBatch::new());
    let namespace = db.namespace("\u{1}rows/0").unwrap();
    batch.delete(&namespace, &subkeys(&server)[9]).unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();
    assert!(
        client
            .line("GET s")
            .await
            .error()
            .contains("a part of the string is missing")
    );
    server.get("/v1/keys/s").await.problem(500, "corruption");
    assert_eq!(client.line("SET s new").await, ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segmented_string_cannot_outgrow_the_value_limit() {
    let server = Running::start_with(|config| config.limits.value_bytes = 40_000).await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    // The first round would create the string, and the second change it.
    for len in [0, 40_000] {
        for line in ["BITFIELD s SET i64 319999 1", "SETRANGE s 60000 x"] {
            assert!(matches!(client.line(line).await, Reply::Error(_)), "{line}");
            assert_eq!(client.line("STRLEN s").await.int(), len, "{line}");
        }
        client.line("SETBIT s 319999 1").await;
        assert!(is_segmented(&server, "s"));
    }
}

/// Counts the changes that a watch delivers.
struct Counter(usize);

impl Sink for Counter {
    fn change(&mut self, _: ChangeRef<'_>) -> firn_service::error::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        0
    }

    fn wants_values(&self) -> bool {
        true
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_replays_lost_versions_one_at_a_time_without_reading_segments() {
    let (server, mut client, _) = with_segmented_string().await;
    client.pipeline(&["SETRANGE s 0 1", "SETRANGE s 0 2"]).await;
    let db = server.service.store().engine().clone();
    db.flush().unwrap();
    let query = WatchQuery {
        from: Some(2),
        ..WatchQuery::default()
    };
    let service = server.service.serve(Caller::UNRESTRICTED);
    let mut feed = service.watch(query, Counter(0)).await.unwrap();
    let before = db.stats().counters.scan_entries;
    for delivered in 1..=2 {
        assert!(!feed.fill(1 << 20).unwrap());
        assert_eq!(feed.sink.0, delivered);
    }
    assert!(db.stats().counters.scan_entries - before < 10);
}
