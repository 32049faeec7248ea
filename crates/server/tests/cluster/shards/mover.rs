//! Moves of key ranges between shards, and their jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::shards::MoveJob;
use firn_engine::{Durability, ScanOptions};
use firn_service::range::Range;
use firn_service::request::batch::{Action, Op};
use firn_testkit::resp::{Reply, Resp};
use firn_testkit::server::{Fate, Skewed, Store, retry};
use firn_testkit::wait::eventually;
use tokio::time::sleep;

/// The size of the values that [`fill`] writes.
const VALUE_BYTES: usize = 1_000;
/// A rate at which a piece has about four of them.
const SLOW_RATE: u64 = 16 << 10;

fn range(start: &str, end: &str) -> Range {
    let bound = |key: &str| (!key.is_empty()).then(|| key.as_bytes().to_vec());
    Range::new(bound(start), bound(end), None)
}

fn key(number: usize) -> String {
    format!("k{number:04}")
}

/// Writes the keys `k0000` and so on.
pub(super) async fn fill(store: &Store, ns: &str, count: usize) {
    let put = |number| Op {
        namespace: None,
        key: key(number).into(),
        action: Action::Put {
            value: Bytes::from(vec![b'v'; VALUE_BYTES]),
            expiry: None,
        },
        condition: None,
    };
    let service = store.service(store.leader(0).await);
    let write = async || (service.batch(ns, (0..count).map(put).collect(), Durability::Sync)).await;
    retry("fill", write).await;
}

/// The keys that a shard's leader stores in the namespaces whose names start with `prefix`, owned or not.
pub(super) async fn stored(store: &Store, shard: usize, prefix: &str) -> usize {
    let db = store
        .core(store.leader(shard).await)
        .store()
        .engine()
        .clone();
    let mut count = 0;
    for namespace in db.namespaces() {
        if namespace.name().starts_with(prefix) {
            let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
            while scan.next().unwrap() {
                count += 1;
            }
        }
    }
    count
}

pub(super) async fn subkeys(store: &Store, shard: usize) -> usize {
    stored(store, shard, "\u{1}rows/").await
}

pub(super) async fn collect_garbage(store: &Store, shard: usize) {
    let core = store.core(store.leader(shard).await);
    retry("collect", async || core.redis().collect_garbage().await).await;
}

pub(super) async fn assert_consistent(store: &Store) {
    let service = store.service(store.leader(0).await);
    let check = retry("check", async || {
        service.shards().admin.check_shards(service.caller()).await
    })
    .await;
    assert_eq!(check.problems, Vec::<String>::new());
}

pub(super) async fn run(resp: &mut Resp, line: &str) -> Reply {
    let reply = resp.line(line).await;
    let shown = line.get(..60).unwrap_or(line);
    assert!(!matches!(reply, Reply::Error(_)), "{shown}: {reply:?}");
    reply
}

/// Writes a value of each type with `size` elements, and returns commands that read all that is known about them.
async fn write_every_type(resp: &mut Resp, size: usize) -> Vec<String> {
    let list = |item: fn(usize) -> String| (0..size).map(item).collect::<Vec<_>>().join(" ");
    let (names, pairs) = (list(|n| format!("e{n}")), list(|n| format!("e{n} {n}")));
    let scored = list(|n| format!("{n} e{n}"));
    let (text, long) = ("t".repeat(size * 100), "n".repeat(2_000));
    let commands = [
        format!("SET string{size} {text}"),
        format!("SET segmented{size} {text}"),
        format!("SETRANGE segmented{size} {} end", size * 300),
        format!("RPUSH list{size} {names}"),
        format!("LINSERT list{size} BEFORE e2 inserted"),
        format!("SADD set{size} {names}"),
        format!("ZADD zset{size} {scored}"),
        format!("HSET hash{size} {pairs} {long} v"),
        format!("HEXPIRE hash{size} 9000 FIELDS 2 e1 {long}"),
        // The subkeys of a renamed collection stay under the former key, which does not move.
        format!("HSET a{size} {pairs}"),
        format!("HEXPIRE a{size} 8000 FIELDS 1 e2"),
        format!("RENAME a{size} renamed{size}"),
    ];
    for command in commands {
        run(resp, &command).await;
    }
    for number in 1..=size.min(300) {
        run(resp, &format!("XADD stream{size} {number}-0 f v")).await;
    }
    run(resp, &format!("XGROUP CREATE stream{size} g 0")).await;
    let read = format!("XREADGROUP GROUP g c COUNT 3 STREAMS stream{size} >");
    run(resp, &read).await;
    let mut reads = vec![
        format!("HPEXPIRETIME hash{size} FIELDS 3 e0 e1 {long}"),
        format!("HPEXPIRETIME renamed{size} FIELDS 2 e1 e2"),
        format!("ZRANK zset{size} e{}", size - 2),
        format!("LINDEX list{size} {}", size / 2),
        format!("XPENDING stream{size} g"),
    ];
    let names = "string segmented list set zset hash renamed stream".split(' ');
    for (number, name) in names.enumerate() {
        if (number + size).is_multiple_of(2) {
            run(resp, &format!("EXPIRE {name}{size} 10000")).await;
        }
        reads.extend(["DUMP", "PEXPIRETIME"].map(|read| format!("{read} {name}{size}")));
    }
    reads
}

async fn read_all(store: &Store, shard: usize, reads: &[String]) -> Vec<Reply> {
    let (mut resp, mut replies) = (store.resp((shard, 0)).await, Vec::new());
    for read in reads {
        replies.push(run(&mut resp, read).await);
    }
    replies
}

async fn assert_reads(store: &Store, shard: usize, reads: &[String], expected: &[Reply]) {
    let replies = read_all(store, shard, reads).await;
    for ((read, reply), expected) in reads.iter().zip(&replies).zip(expected) {
        assert!(reply == expected, "{read:.40} differs in shard {shard}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_type_moves_there_and_back_and_leaves_nothing_behind() {
    move_every_type(Store::start(&[1, 1]).await, &[4, 301, 13_000]).await;
}

/// `sizes` are numbers of elements, and one of them is 301.
pub(super) async fn move_every_type(store: Store, sizes: &[usize]) {
    let (mut resp, mut reads) = (store.resp((0, 0)).await, Vec::new());
    for &size in sizes {
        reads.extend(write_every_type(&mut resp, size).await);
    }
    let expected = read_all(&store, 0, &reads).await;
    assert!(!expected.contains(&Reply::Null));
    collect_garbage(&store, 0).await;
    let rows = subkeys(&store, 0).await;

    let collecting = async {
        loop {
            collect_garbage(&store, 1).await;
            sleep(Duration::from_millis(20)).await;
        }
    };
    let job = tokio::select! {
        job = store.move_range("default", "b", "", 1) => job,
        () = collecting => unreachable!(),
    };
    assert_eq!(job.moved_keys, 8 * sizes.len() as u64);
    assert_reads(&store, 1, &reads, &expected).await;
    // The target adds the pointers itself.
    collect_garbage(&store, 1).await;
    assert_eq!(subkeys(&store, 1).await, rows);
    assert_eq!(stored(&store, 0, "default").await, 0);

    // The element must stay deleted although shard 0 may still have its subkey.
    let mut resp = store.resp((1, 0)).await;
    assert_eq!(run(&mut resp, "SREM set301 e7").await.int(), 1);
    let expected = read_all(&store, 1, &reads).await;
    store.move_range("default", "", "", 0).await;
    for shard in 0..2 {
        collect_garbage(&store, shard).await;
    }
    assert_reads(&store, 0, &reads, &expected).await;
    assert_eq!(subkeys(&store, 0).await, rows - 1);
    assert_eq!(subkeys(&store, 1).await, 0);
    assert_consistent(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn fields_expire_in_hashes_that_keep_moving() {
    let store = Store::start(&[1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    let sizes = [("inline", 3), ("external", 200)];
    for (name, size) in sizes {
        let pairs: Vec<_> = (0..size).map(|n| format!("f{n} v")).collect();
        run(&mut resp, &format!("HSET {name} {}", pairs.join(" "))).await;
        run(&mut resp, &format!("HPEXPIRE {name} 500 FIELDS 2 f0 f1")).await;
    }
    let due_ms = store.core((0, 0)).store().time_ms() + 2_000;
    let mut owner = 0;
    while owner == 0 || store.core((0, 0)).store().time_ms() < due_ms {
        owner = 1 - owner;
        store.move_range("default", "", "", owner).await;
        collect_garbage(&store, 1 - owner).await;
    }
    // The marker and the fields that do not expire.
    let is_purged = async || {
        collect_garbage(&store, 1).await;
        subkeys(&store, 1).await == 199
    };
    eventually("the expired fields and their index are deleted", is_purged).await;
    let mut resp = store.resp((1, 0)).await;
    for (name, size) in sizes {
        let len = run(&mut resp, &format!("HLEN {name}")).await;
        assert_eq!(len.int(), size - 2);
    }
    assert_eq!(subkeys(&store, 0).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn writes_during_a_move_succeed_and_versions_only_grow() {
    let store = Store::configured(&[1, 1], |_, config| config.move_rate = 4 * SLOW_RATE).await;
    fill(&store, "default", 120).await;
    let is_done = AtomicBool::new(false);
    let moves = async {
        for to in [1, 0] {
            store.move_range("default", "", "", to).await;
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let writes = async |shard: usize| {
        let (mut last, mut round) = (BTreeMap::new(), 0);
        while !is_done.load(Ordering::Relaxed) {
            round += 1;
            let key = key(round * 7 % 60 * 2 + shard);
            let value = format!("{round:VALUE_BYTES$}");
            let version = store.put((shard, 0), &key, &value).await;
            let before = last.insert(key, (version, value));
            assert!(before.is_none_or(|(before, _)| before < version));
            sleep(Duration::from_millis(5)).await;
        }
        last
    };
    let (_, first, second) = tokio::join!(moves, writes(0), writes(1));
    for (key, (_, value)) in first.into_iter().chain(second) {
        assert_eq!(store.get((1, 0), &key).await, Some(value));
    }
    assert_eq!(stored(&store, 0, "default").await, 120);
    assert_consistent(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn range_deletes_over_the_moving_boundary_succeed() {
    let store = Store::start(&[1, 1]).await;
    for (from, to) in [(0, 1), (1, 0)] {
        fill(&store, "default", 1_000).await;
        let job = store.start_move("default", "", "", to).await;
        store.wait_for_job(job.id, |job| job.moved_keys > 0).await;
        let service = store.service((from, 0));
        let deleted =
            service.delete_range("default", range("k0001", "k0999"), Durability::Sync, None);
        deleted.await.unwrap();
        store.wait_for_job(job.id, |job| job.state == "done").await;
        assert_eq!(stored(&store, to, "default").await, 2);
        assert_eq!(stored(&store, from, "default").await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_job_continues_when_leaders_stop() {
    let mut store = Store::configured(&[3, 3], |_, config| config.move_rate = 2 * SLOW_RATE).await;
    fill(&store, "default", 120).await;
    let job = store.start_move("default", "", "", 1).await;
    for shard in [0, 1] {
        let before = stored(&store, 1, "default").await;
        let has_advanced = async || stored(&store, 1, "default").await > before.min(119);
        eventually("more keys arrive", has_advanced).await;
        let leader = store.leader(shard).await;
        store.stop_node(leader).await;
        store.start_node(leader).await;
    }
    store.wait_for_job(job.id, |job| job.state == "done").await;
    assert_eq!(stored(&store, 1, "default").await, 120);
    assert_consistent(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_continues_when_calls_and_replies_are_lost() {
    let store = Store::configured(&[1, 1], |_, config| config.move_rate = 8 * SLOW_RATE).await;
    fill(&store, "default", 200).await;
    // Of each kind of call between two shards, the second and the third of every five fail.
    let counts = parking_lot::Mutex::new(BTreeMap::new());
    let lost = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&lost);
    store.filter_calls(move |from, _, request| {
        let mut counts = counts.lock();
        let count = counts.entry((from, request[1])).or_insert(0);
        *count += 1;
        let fate = match *count % 5 {
            2 => Fate::LoseReply,
            3 => Fate::LoseRequest,
            _ => return Fate::Deliver,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        fate
    });
    for to in [1, 0] {
        store.move_range("default", "", "", to).await;
        assert_eq!(stored(&store, to, "default").await, 200);
    }
    store.heal();
    assert!(lost.load(Ordering::Relaxed) > 10);
    assert_consistent(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_queue_and_end_when_cancelled_or_their_namespace_is_dropped() {
    let store = Store::configured(&[1, 1], |_, config| config.move_rate = SLOW_RATE / 4).await;
    let service = store.service((1, 0));
    service.create_namespace("other").await.unwrap();
    fill(&store, "default", 500).await;
    fill(&store, "other", 500).await;
    let first = store.start_move("default", "", "", 1).await;
    let second = store.start_move("other", "", "", 1).await;
    store.wait_for_job(first.id, |job| job.moved_keys > 0).await;
    let states = |jobs: Vec<MoveJob>| jobs.into_iter().map(|job| job.state).collect::<Vec<_>>();
    let admin = &service.shards().admin;
    let status = admin.shard_status(service.caller()).await.unwrap();
    assert_eq!(states(status.jobs), ["running", "queued"]);
    let unfinished = || {
        store
            .core((0, 0))
            .shards()
            .shard_metrics()
            .unwrap()
            .unfinished_jobs
    };
    assert_eq!(unfinished(), 2);

    let cancelled = service
        .shards()
        .mover
        .cancel_move(service.caller(), first.id)
        .await
        .unwrap();
    assert_eq!(cancelled.state, "cancelled");
    store
        .wait_for_job(second.id, |job| job.moved_keys > 0)
        .await;
    let moved = stored(&store, 1, "default").await;
    assert_eq!(moved + stored(&store, 0, "default").await, 500);
    let mover = &service.shards().mover;
    let repeated = mover.cancel_move(service.caller(), first.id).await.unwrap();
    // A job that was interrupted may not have counted its last pieces.
    assert!((1..=moved as u64).contains(&repeated.moved_keys));

    service.drop_namespace("other").await.unwrap();
    service.create_namespace("other").await.unwrap();
    let dropped = store.wait_for_job(second.id, MoveJob::is_finished).await;
    assert_eq!(dropped.detail.unwrap(), "the namespace was dropped");
    eventually("no job is unfinished", async || unfinished() == 0).await;
    assert_eq!(stored(&store, 1, "other").await, 0);
    assert_consistent(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_spreads_all_namespaces_and_a_move_gathers_from_several_owners() {
    let store = Store::start(&[1, 1, 1]).await;
    let service = store.service((2, 0));
    service.create_namespace("other").await.unwrap();
    fill(&store, "default", 30).await;
    fill(&store, "other", 30).await;
    store.move_range("default", "k0010", "k0020", 2).await;
    let mover = &service.shards().mover;
    let jobs = mover.drain_shard(service.caller(), 0).await.unwrap();
    let is_target = |shard| jobs.iter().any(|job| job.to == shard);
    assert!(is_target(1) && is_target(2), "{jobs:?}");
    for job in jobs {
        store.wait_for_job(job.id, |job| job.state == "done").await;
    }
    assert_eq!(
        service
            .shards()
            .admin
            .shard_status(service.caller())
            .await
            .unwrap()
            .shards[0]
            .ranges,
        []
    );
    assert_eq!(
        service
            .shards()
            .mover
            .drain_shard(service.caller(), 0)
            .await
            .unwrap(),
        []
    );
    let others = stored(&store, 1, "other").await + stored(&store, 2, "other").await;
    assert_eq!(others, 30);

    store.move_range("default", "k0005", "k0008", 0).await;
    let job = store.move_range("default", "", "", 0).await;
    assert_eq!(job.moved_keys, 27);
    assert_eq!(stored(&store, 0, "default").await, 30);
    assert_consistent(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_job_pauses_with_a_reason_and_resumes() {
    let mut store = Store::stopped(&[1, 1], |_, _| {});
    let clocks = [Arc::<Skewed>::default(), Arc::default()];
    for (shard, clock) in clocks.iter().enumerate() {
        store.shards[shard][0].env.clock = Arc::clone(clock) as _;
    }
    store.start_nodes(&store.all_nodes()).await;
    store.enable().await;
    store.add(1).await;
    let reason = async |store: &Store, start: &str, end: &str| {
        let job = store.start_move("default", start, end, 1).await;
        let job = store
            .wait_for_job(job.id, |job| job.state == "paused")
            .await;
        (job.id, job.detail.unwrap())
    };

    let is_closed = Arc::new(AtomicBool::new(true));
    let gate = Arc::clone(&is_closed);
    let gate = move || gate.load(Ordering::Relaxed).then(|| "of a test".to_owned());
    store.core((1, 0)).shards().mover.set_move_gate(gate);
    let (id, detail) = reason(&store, "a", "b").await;
    assert_eq!(detail, "shard 1 takes no keys because of a test");
    is_closed.store(false, Ordering::Relaxed);
    store.wait_for_job(id, |job| job.state == "done").await;

    store.stop_shard(1).await;
    let (id, detail) = reason(&store, "b", "c").await;
    assert!(detail.starts_with("shard 1"), "{detail}");
    store.put((0, 0), "b", "is not frozen").await;
    store.start_shard(1).await;
    store.wait_for_job(id, |job| job.state == "done").await;

    // Cluster time follows a changed clock slowly.
    let skew = |ms: i64| {
        clocks[0].ahead_ms.store(-ms, Ordering::Relaxed);
        clocks[1].ahead_ms.store(ms, Ordering::Relaxed);
    };
    skew(250);
    let time_ms = |shard| store.core((shard, 0)).store().time_ms();
    eventually("the times differ", async || time_ms(1) > time_ms(0) + 400).await;
    let (id, detail) = reason(&store, "c", "d").await;
    assert!(
        detail.starts_with("the clocks of shards 0 and 1"),
        "{detail}"
    );
    skew(0);
    store.wait_for_job(id, |job| job.state == "done").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn bad_requests_start_no_job_and_finished_jobs_are_bounded() {
    let mut store = Store::clusters(&[1, 1], |_, _| {}).await;
    let service = store.service((0, 0));
    let code = async |ns, range, to| {
        let mover = &service.shards().mover;
        mover
            .start_move(service.caller(), ns, range, to)
            .await
            .unwrap_err()
            .code
    };
    assert_eq!(code("default", range("", ""), 0).await, Code::Unsupported);
    store.enable().await;
    let mover = &service.shards().mover;
    let alone = mover.drain_shard(service.caller(), 0).await.unwrap_err();
    assert!(alone.detail.contains("no other shard"), "{alone}");
    store.add(1).await;
    let long = "k".repeat(70_000);
    for (ns, range, to, expected) in [
        ("default", range("", ""), 2, Code::NotFound),
        ("default", range("b", "b"), 1, Code::InvalidArgument),
        ("default", range("", &long), 1, Code::KeyTooLarge),
        ("missing", range("", ""), 1, Code::NamespaceNotFound),
        ("\u{1}catalog", range("", ""), 1, Code::NamespaceNotFound),
    ] {
        assert_eq!(code(ns, range, to).await, expected, "{ns:?} to {to}");
    }
    let unknown = service
        .shards()
        .mover
        .drain_shard(service.caller(), 2)
        .await
        .unwrap_err();
    assert_eq!(unknown.code, Code::NotFound);
    assert_eq!(
        service
            .shards()
            .mover
            .cancel_move(service.caller(), 1)
            .await
            .unwrap_err()
            .code,
        Code::NotFound
    );

    store.require_login().await;
    store.create_user("writer", &["read", "write"]).await;
    let core = store.core((1, 0));
    let writer = core.serve(core.store().access().log_in_by_name("writer").unwrap());
    for denied in [
        writer
            .shards()
            .mover
            .start_move(writer.caller(), "default", range("", ""), 1)
            .await
            .err(),
        writer
            .shards()
            .mover
            .drain_shard(writer.caller(), 0)
            .await
            .err(),
        writer
            .shards()
            .mover
            .cancel_move(writer.caller(), 1)
            .await
            .err(),
        writer.shards().mover.move_jobs(writer.caller()).await.err(),
    ] {
        assert_eq!(denied.unwrap().code, Code::PermissionDenied);
    }
    assert_eq!(
        service
            .shards()
            .mover
            .move_jobs(service.caller())
            .await
            .unwrap(),
        []
    );

    // Overlapping jobs run in order, so the last one decides.
    for number in 1..=55 {
        store.start_move("default", "", "", number % 2).await;
    }
    store.wait_for_job(55, |job| job.state == "done").await;
    assert_eq!(
        service
            .shards()
            .admin
            .key_owner(service.caller(), "default", b"k")
            .await
            .unwrap(),
        1
    );
    store.move_range("default", "", "", 1).await;
    let mover = &service.shards().mover;
    let jobs = mover.move_jobs(service.caller()).await.unwrap();
    assert_eq!((jobs.len(), jobs[0].id), (51, 6));
}
