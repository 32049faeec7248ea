//! The counters of consumer groups, also of groups that were stored without them, and consumers whose stream goes away.

use std::collections::BTreeMap;
use std::path::Path;

use firn_engine::{Db, Options, ScanOptions, WriteBatch, WriteOptions};
use firn_io::rng::Rng;
use firn_testkit::resp::{Reply, Resp, bulk, encode, ok};
use firn_testkit::server::{Running, Store};
use firn_testkit::wait::eventually;

const ENTRIES: u64 = 3_500;
/// Size of a stored group without counters, if it has read between 128 and 16,382 entries.
const OLD_GROUP_BYTES: usize = 18;
const OLD_CONSUMER_BYTES: usize = 16;

/// Checks the statistics of the group `g` against `owners`, the consumer of each pending entry.
async fn check(client: &mut Resp, key: &str, owners: &BTreeMap<u64, &str>) {
    let mut counts = BTreeMap::<_, i64>::new();
    owners
        .values()
        .for_each(|owner| *counts.entry(*owner).or_default() += 1);
    let id = |ms: Option<&u64>| bulk(&format!("{}-0", ms.unwrap()));
    let row =
        |(name, count): (&&str, &i64)| Reply::Array(vec![bulk(name), bulk(&count.to_string())]);
    let total = Reply::Int(owners.len() as i64);
    let summary = [
        total.clone(),
        id(owners.keys().next()),
        id(owners.keys().next_back()),
        Reply::Array(counts.iter().map(row).collect()),
    ];
    assert_eq!(
        client.line(&format!("XPENDING {key} g")).await.items(),
        summary
    );
    let consumers = client.line(&format!("XINFO CONSUMERS {key} g")).await;
    for consumer in consumers.items() {
        let (name, count) = (consumer.items()[1].text(), consumer.items()[3].int());
        assert_eq!(
            count,
            counts.get(name.as_str()).copied().unwrap_or(0),
            "{name}"
        );
    }
    let groups = client.line(&format!("XINFO GROUPS {key}")).await;
    let group = groups.items()[0].items();
    assert_eq!(
        (group[3].int(), &group[5]),
        (consumers.items().len() as i64, &total)
    );
}

/// Cuts the counters off the group and the consumers of the stream `s`. Returns the bytes cut off the group.
fn remove_counters(data: &Path) -> usize {
    let (db, mut removed_bytes) = (Db::open(data, Options::default()).unwrap(), 0);
    for namespace in db.namespaces() {
        let mut batch = WriteBatch::new();
        let mut scan = db
            .scan(&namespace, ScanOptions::prefix(b"s\0\x01"))
            .unwrap();
        while scan.next().unwrap() {
            // The tag follows the encoded key and the id of the collection.
            let len = match scan.key().get(11) {
                Some(b'g') => OLD_GROUP_BYTES,
                Some(b'c') => OLD_CONSUMER_BYTES,
                _ => continue,
            };
            if len == OLD_GROUP_BYTES {
                removed_bytes = scan.value().len() - len;
            }
            batch
                .put(&namespace, scan.key(), &scan.value()[..len])
                .unwrap();
        }
        db.write(batch, &WriteOptions::default()).unwrap();
    }
    db.close().unwrap();
    removed_bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_without_counters_gains_them_while_it_is_used() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let fill = format!("for i = 1, {ENTRIES} do redis.call('XADD', 's', i, 'f', 'v') end");
    client.run(&["EVAL", &fill, "1", "s"]).await;
    let read = |name| format!("XREADGROUP GROUP g {name} COUNT 2000 STREAMS s >");
    client
        .pipeline(&["XGROUP CREATE s g 0", &read("a"), &read("bb")])
        .await;
    let owner = |id| (id, if id <= 2_000 { "a" } else { "bb" });
    let mut owners: BTreeMap<_, _> = (1..=ENTRIES).map(owner).collect();
    check(&mut client, "s", &owners).await;
    drop(client);

    let dir = server.stop().await;
    // Two consumers, the number of pending entries in two bytes, and the first pending ID.
    assert_eq!(remove_counters(&dir.path().join("data")), 1 + 2 + 16);
    let server = Running::start_in(dir, |_| {}).await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    check(&mut client, "s", &owners).await;
    // Each write adds 1,000 more pending entries to the counters, and changes both counted and uncounted entries.
    let mut rng = Rng::new(1);
    for round in 0..6 {
        let mut ids: Vec<_> = (0..30).map(|_| 1 + rng.next_u64() % ENTRIES).collect();
        ids.extend([round + 1, 1_000 * round + 1, ENTRIES - round]);
        let list = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
        if round % 2 == 0 {
            client.line(&format!("XACK s g {list}")).await;
            owners.retain(|id, _| !ids.contains(id));
        } else {
            client.line(&format!("XCLAIM s g c 0 {list} JUSTID")).await;
            let claimed = owners.iter_mut().filter(|(id, _)| ids.contains(id));
            claimed.for_each(|(_, owner)| *owner = "c");
        }
        check(&mut client, "s", &owners).await;
    }
    let consumer_pending = client.line("XPENDING s g - + 9999 a").await;
    assert_eq!(
        consumer_pending.items().len(),
        owners.values().filter(|owner| **owner == "a").count()
    );
    client.line("XGROUP DELCONSUMER s g a").await;
    owners.retain(|_, owner| *owner != "a");

    let Reply::Bulk(payload) = client.line("DUMP s").await else {
        panic!("no payload");
    };
    client
        .run_bytes(&[b"RESTORE", b"restored", b"0", &payload])
        .await;
    client.line("COPY s copied").await;
    for key in ["s", "restored", "copied"] {
        check(&mut client, key, &owners).await;
    }
    drop(client);
    let dir = server.stop().await;
    assert_eq!(remove_counters(&dir.path().join("data")), 1 + 2 + 16);
}

/// Removes a stream in each way while a consumer waits for it, and checks the consumer's error.
pub(crate) async fn check_lost_streams(writer: &mut Resp, connect: impl AsyncFn() -> Resp) {
    let mut reader = connect().await;
    let mut observer = connect().await;
    let read = "XREADGROUP GROUP g c BLOCK 0 STREAMS stream >";
    let read: Vec<_> = read.split(' ').map(str::as_bytes).collect();
    for (removal, code) in [
        ("DEL stream", "NOGROUP"),
        ("RENAME stream z", "NOGROUP"),
        ("XGROUP DESTROY stream g", "NOGROUP"),
        ("FLUSHALL", "NOGROUP"),
        ("SET stream 1", "WRONGTYPE"),
    ] {
        assert_eq!(writer.line("XGROUP CREATE stream g $ MKSTREAM").await, ok());
        reader.send(&encode(&read)).await;
        eventually("the consumer waits", async || {
            let info = observer.line("INFO clients").await.text();
            info.contains("blocked_clients:1")
        })
        .await;
        writer.line(removal).await;
        let reply = reader.reply().await;
        assert!(reply.error().starts_with(code), "{removal}: {reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_consumer_learns_that_its_stream_is_gone() {
    let server = Running::start().await;
    let connect = async || Resp::connect(server.resp.unwrap()).await;
    check_lost_streams(&mut connect().await, connect).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_waits_on_a_follower_learns_that_its_stream_is_gone() {
    let cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let mut writer = cluster.resp(leader).await;
    check_lost_streams(&mut writer, async || cluster.resp((leader + 1) % 3).await).await;
}
