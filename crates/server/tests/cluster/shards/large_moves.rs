//! Moves of collections above `shards.largest_move`, and the targets of a drain.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use firn_api::shards::MoveJob;
use firn_engine::{Durability, Namespace, ScanOptions};
use firn_io::rng::Rng;
use firn_service::Caller;
use firn_service::store::batch::Batch;
use firn_testkit::resp::{Reply, Resp};
use firn_testkit::server::{Fate, Store, retry};
use firn_testkit::wait::eventually;

use crate::shards::mover::{
    assert_consistent, collect_garbage, fill, move_every_type, run, stored, subkeys,
};

/// The kinds of the calls that carry a piece, and a chunk ahead of one.
const COPY: u8 = 44;
const CHUNK: u8 = 104;
const LARGEST_MOVE: u64 = 4 << 10;
/// The number of elements with which a collection starts.
const ELEMENTS: usize = 400;
/// The names of the collections, with the commands that read them. `KEY` stands for the key.
const COLLECTIONS: [(&str, &str); 7] = [
    ("hash", "HGETALL KEY"),
    ("list", "LRANGE KEY 0 -1"),
    ("set", "SORT KEY ALPHA"),
    ("stream", "XRANGE KEY - +"),
    ("string", "GET KEY"),
    ("zset", "ZRANGE KEY 0 -1 WITHSCORES"),
    ("json", "JSON.GET KEY"),
];

async fn start(layout: &[usize], move_rate: u64) -> Store {
    Store::configured(layout, |_, config| {
        config.largest_move = LARGEST_MOVE;
        config.move_rate = move_rate;
    })
    .await
}

/// Runs a command on a collection that moves and on its twin that stays, and compares the replies.
async fn run_on_twins(resp: &mut Resp, name: &str, line: &str) {
    let stays = run(resp, &line.replace("KEY", &format!("a/{name}"))).await;
    let moves = run(resp, &line.replace("KEY", &format!("m/{name}"))).await;
    assert!(stays == moves, "the replies to {line:.60} differ");
}

fn element(number: usize) -> String {
    format!("{number:0100}")
}

async fn create_twins(resp: &mut Resp) {
    let all = |item: fn(usize) -> String| (0..ELEMENTS).map(item).collect::<Vec<_>>().join(" ");
    let pairs = all(|number| format!("{number} {}", element(number)));
    let elements = all(element);
    let entries = "for i = 1, ARGV[1] do redis.call('XADD', K, i, 'f', ARGV[2]) end";
    for (name, line) in [
        ("hash", format!("HSET KEY {pairs}")),
        ("list", format!("RPUSH KEY {elements}")),
        ("set", format!("SADD KEY {elements}")),
        ("string", format!("SET KEY {}", elements.replace(' ', ""))),
        ("string", "SETRANGE KEY 100000 end".to_owned()),
        ("zset", format!("ZADD KEY {pairs}")),
        (
            "json",
            format!("JSON.SET KEY $ [\"{}\"]", elements.replace(' ', "\",\"")),
        ),
    ] {
        run_on_twins(resp, name, &line).await;
    }
    let script = entries.replace('K', "KEYS[1]");
    for key in ["a/stream", "m/stream"] {
        let words = [
            "EVAL",
            &script,
            "1",
            key,
            &ELEMENTS.to_string(),
            &element(0),
        ];
        assert_eq!(resp.run(&words).await, Reply::Null);
    }
}

/// Changes each pair of twins at a random place. Rounds are numbered from 0.
async fn change_twins(resp: &mut Resp, rng: &mut Rng, round: usize) {
    let at = rng.index(ELEMENTS);
    let old = element(at);
    let id = ELEMENTS + 1 + round;
    let new = element(id);
    let changes = match rng.index(3) {
        0 => [
            format!("HSET KEY {at} {new}"),
            format!("RPUSH KEY {new} {old}"),
            format!("SADD KEY {new}"),
            format!("XADD KEY {id} f {new}"),
            format!("APPEND KEY {new}"),
            format!("ZADD KEY {at} {new}"),
            format!("JSON.ARRINSERT KEY $ {} \"{new}\"", at / 2),
        ],
        1 => [
            format!("HDEL KEY {at}"),
            "LTRIM KEY 1 -1".to_owned(),
            format!("SREM KEY {old}"),
            format!("XDEL KEY {at}"),
            format!("SETRANGE KEY {} {new}", at * 100),
            format!("ZREM KEY {old}"),
            format!("JSON.ARRPOP KEY $ {at}"),
        ],
        _ => [
            format!(
                "HPEXPIREAT KEY {} FIELDS 1 {}",
                9_000_000_000_000 + id,
                at % 50
            ),
            format!("LINSERT KEY BEFORE {old} {new}"),
            format!("SADD KEY {old}"),
            format!("XTRIM KEY MINID {}", round.min(ELEMENTS / 2)),
            format!("SETBIT KEY {} 1", at * 999),
            format!("ZINCRBY KEY 7 {old}"),
            format!("JSON.STRAPPEND KEY $[{at}] \"{new}\""),
        ],
    };
    for ((name, _), line) in COLLECTIONS.iter().zip(changes) {
        run_on_twins(resp, name, &line).await;
    }
}

/// Changes the twins until the job that moves one of each is done, and compares them.
async fn write_until_done(store: &Store, resp: &mut Resp, job: &MoveJob) {
    let mut rng = Rng::new(1);
    for round in 0.. {
        change_twins(resp, &mut rng, round).await;
        let job = store.wait_for_job(job.id, |_| true).await;
        if job.is_finished() {
            assert_eq!((&*job.state, job.moved_keys), ("done", 7), "{job:?}");
            break;
        }
    }
    for (name, read) in COLLECTIONS {
        run_on_twins(resp, name, read).await;
    }
    let fields: Vec<String> = (0..50).map(|field| field.to_string()).collect();
    let expiries = format!("HPEXPIRETIME KEY FIELDS 50 {}", fields.join(" "));
    run_on_twins(resp, "hash", &expiries).await;
    assert_consistent(store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_type_moves_in_chunks_while_the_target_collects_garbage() {
    move_every_type(start(&[1, 1], 0).await, &[301]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn collections_take_writes_while_they_move_and_little_is_copied_while_they_wait() {
    let store = start(&[1, 1], 128 << 10).await;
    let mut resp = store.resp((0, 0)).await;
    create_twins(&mut resp).await;
    let piece_bytes = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&piece_bytes);
    store.filter_calls(move |_, _, request| {
        if request[1] == COPY {
            counted.fetch_add(request.len(), Ordering::Relaxed);
        }
        Fate::Deliver
    });
    let job = store.start_move("default", "m", "", 1).await;
    write_until_done(&store, &mut resp, &job).await;
    let piece_bytes = piece_bytes.load(Ordering::Relaxed);
    assert!(piece_bytes < 20 << 10, "{piece_bytes}");
    collect_garbage(&store, 0).await;
    // A collection whose copy began again has left its first copy at the target.
    collect_garbage(&store, 1).await;
    assert_eq!(subkeys(&store, 1).await, subkeys(&store, 0).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_copy_starts_again_when_chunks_and_steps_are_lost() {
    let store = start(&[1, 1], 256 << 10).await;
    let mut resp = store.resp((0, 0)).await;
    create_twins(&mut resp).await;
    let chunks = AtomicUsize::new(0);
    let copies = AtomicUsize::new(0);
    store.filter_calls(move |_, _, request| {
        let sent = match request[1] {
            CHUNK => &chunks,
            COPY => &copies,
            _ => return Fate::Deliver,
        };
        match sent.fetch_add(1, Ordering::Relaxed) {
            0 | 5 => Fate::LoseReply,
            2 | 7 => Fate::LoseRequest,
            3 => Fate::Refuse,
            _ => Fate::Deliver,
        }
    });
    let job = store.start_move("default", "m", "", 1).await;
    write_until_done(&store, &mut resp, &job).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_starts_again_when_the_target_has_lost_chunks_but_not_the_marker() {
    let store = start(&[1, 1], 64 << 10).await;
    let mut resp = store.resp((0, 0)).await;
    create_twins(&mut resp).await;
    // The copy cannot be sealed before the chunks are lost.
    store.filter_calls(|_, _, request| match request[1] {
        COPY => Fate::Refuse,
        _ => Fate::Deliver,
    });
    let job = store.start_move("default", "m/list", "m/m", 1).await;
    store.wait_for_job(job.id, |job| job.moved_bytes > 0).await;
    let core = store.core((1, 0));
    let all = core.store().engine().namespaces();
    let is_for_subkeys = |namespace: &&Namespace| namespace.name().starts_with("\u{1}rows/");
    let subkeys = all.iter().find(is_for_subkeys).unwrap();
    let mut scan = core
        .store()
        .engine()
        .scan(subkeys, ScanOptions::all())
        .unwrap();
    assert!(scan.next().unwrap());
    let after_marker = [scan.key(), &[0]].concat();
    let mut batch = Batch::default();
    let deleted = batch.0.delete_range(subkeys, &after_marker, b"m/m");
    deleted.unwrap();
    let ticket = core.store().submit(&mut batch, Durability::Sync).unwrap();
    ticket.acked().await.unwrap().commit.unwrap();
    store.heal();
    store.wait_for_job(job.id, |job| job.state == "done").await;
    run_on_twins(&mut resp, "list", "LRANGE KEY 0 -1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_that_is_replaced_during_its_copy_arrives_with_its_new_elements() {
    let store = start(&[1, 1], 32 << 10).await;
    let mut resp = store.resp((0, 0)).await;
    create_twins(&mut resp).await;
    let job = store.start_move("default", "m/list", "m/m", 1).await;
    store.wait_for_job(job.id, |job| job.moved_bytes > 0).await;
    run(&mut resp, "COPY a/set m/list REPLACE").await;
    store.wait_for_job(job.id, |job| job.state == "done").await;
    let moved = run(&mut resp, "SORT m/list ALPHA").await;
    assert!(moved == run(&mut resp, "SORT a/set ALPHA").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_moves_all_other_keys_before_it_fails_for_a_collection_that_cannot_move() {
    let mut store = start(&[1, 1], 0).await;
    let mut resp = store.resp((0, 0)).await;
    run(&mut resp, "MSET a 1 z 2").await;
    let fields: Vec<String> = (0..ELEMENTS).map(element).collect();
    run(
        &mut resp,
        &format!("HSET big/hash {} v", fields.join(" v ")),
    )
    .await;
    let expire = format!(
        "HEXPIRE big/hash 9000 FIELDS {ELEMENTS} {}",
        fields.join(" ")
    );
    run(&mut resp, &expire).await;
    let mover = &store.core((0, 0)).shards().mover;
    let jobs = mover.drain_shard(&Caller::UNRESTRICTED, 0).await.unwrap();
    let job = store.wait_for_job(jobs[0].id, MoveJob::is_finished).await;
    assert_eq!((&*job.state, job.moved_keys), ("failed", 2));
    let detail = job.detail.unwrap();
    let is_named = detail.contains("\"big/hash\"") && detail.contains("shards.largest_move");
    assert!(is_named, "{detail}");
    assert_eq!(run(&mut resp, "HSET big/hash h v").await.int(), 1);

    drop(resp);
    store.stop_shard(0).await;
    store.config((0, 0)).largest_move = 1 << 20;
    store.start_shard(0).await;
    assert_eq!(store.move_range("default", "", "", 1).await.moved_keys, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_drain_fills_the_smallest_shard_that_is_up_and_turns_to_another_when_that_stops() {
    let mut store = Store::configured(&[1, 1, 1, 1], |(shard, _), config| {
        config.request_timeout = Duration::from_secs(4);
        // Shard 1 sends one key, and then waits for a long time.
        config.move_rate = u64::from(shard == 1);
    })
    .await;
    let service = store.service((0, 0));
    fill(&store, "default", 100).await;
    store.move_range("default", "k0090", "", 1).await;
    store.stop_shard(2).await;
    eventually("the sizes are counted", async || {
        let status = retry("status", async || {
            service.shards().admin.shard_status(service.caller()).await
        })
        .await;
        status.shards[0].bytes > 80_000
    })
    .await;
    let jobs = retry("drain", async || {
        let mover = &service.shards().mover;
        mover.drain_shard(service.caller(), 1).await
    })
    .await;
    assert_eq!(jobs.iter().map(|job| job.to).collect::<Vec<_>>(), [3]);
    let id = jobs[0].id;
    store.wait_for_job(id, |job| job.moved_keys == 1).await;

    store.stop_shard(3).await;
    store.stop_shard(1).await;
    store.config((1, 0)).move_rate = 0;
    store.start_shard(1).await;
    let job = store.wait_for_job(id, |job| job.state == "done").await;
    assert_eq!(job.to, 0);
    assert_eq!(stored(&store, 0, "default").await, 99);
    assert_eq!(stored(&store, 1, "default").await, 0);
}
