//! The life of generations, and what they cost.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Durability, WriteBatch, WriteOptions};
use firn_kv::Kv;
use firn_store::access::Caller;
use firn_store::backend::batch::Batch;
use firn_store::txn::job::{Job, JobOptions, JobStep, Txn};

use super::{entry_count, settle, write_plainly};
use crate::execute::job::CommandJob;
use crate::search::{Upkeep, verify};
use crate::state::Redis;
use crate::testing::{ADMIN, call, redis, request_of, run};

/// The coverage, and the row that each of the indexer's batches rewrites.
const OWN_ROWS: usize = 2;
const DEFINITION: &str = "i PREFIX 1 d SCHEMA g TAG n NUMERIC t TEXT";

async fn fill(redis: &Arc<Redis>, count: usize) {
    for n in 0..count {
        run(
            redis,
            &format!(
                "HSET d{n:03} g t{} n {n} t word{n}\u{2026} extra e{n}",
                n % 2
            ),
        )
        .await;
    }
    settle(redis);
}

async fn filled(count: usize) -> Arc<Redis> {
    let redis = redis();
    run(&redis, &format!("FT.CREATE {DEFINITION}")).await;
    fill(&redis, count).await;
    redis
}

fn reads(redis: &Redis) -> u64 {
    let counters = redis.store.engine().stats().counters;
    counters.reads + counters.scan_entries
}

/// The reply, and the number of rows that were read for it.
async fn counted(redis: &Arc<Redis>, command: &str) -> (String, u64) {
    let before = reads(redis);
    (run(redis, command).await, reads(redis) - before)
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_and_counts_read_as_much_in_a_larger_index() {
    let [small, large] = [filled(30).await, filled(150).await];
    for command in [
        "FT.SEARCH i *",
        "FT.SEARCH i * SORTBY n DESC",
        "FT.SEARCH i @g:{t1}",
        "FT.SEARCH i * LIMIT 0 0",
        "FT.INFO i",
    ] {
        let reads = counted(&large, command).await.1;
        assert!((1..30).contains(&reads), "{command}: {reads}");
        assert_eq!(counted(&small, command).await.1, reads, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_looks_up_no_document_of_a_deleted_range() {
    let redis = filled(102).await;
    write_plainly(&redis, "d0", true);
    run(&redis, "HSET d001 g t1 n 1 t word1\u{2026}").await;
    let lookups = || redis.store.engine().stats().counters.reads;
    for (query, expected) in [
        ("*", ":3 d001 d100 d101"),
        ("@g:{t1}", ":2 d001 d101"),
        ("word1|word2", ":1 d001"),
    ] {
        let before = lookups();
        assert_eq!(
            run(&redis, &format!("FT.SEARCH i {query} NOCONTENT")).await,
            expected
        );
        assert!(lookups() - before < 30, "{query}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_adds_one_mark_which_its_versions_leave_out() {
    let redis = filled(1).await;
    let db = redis.store.engine().clone();
    for (command, operations) in [
        ("HSET other t a", 1),
        ("HSET d9 t many,new,words", 2),
        ("DEL d9 d000", 3),
    ] {
        let before = db.last_seqno().0;
        run(&redis, command).await;
        assert_eq!(db.last_seqno().0 - before, operations, "{command}");
    }
    let ns = redis.store.default_namespace(ADMIN);
    let mut batch = Batch::default();
    batch.put(&ns, b"d1", b"", None).unwrap();
    let written = redis
        .store
        .submit(&mut batch, Durability::Sync)
        .unwrap()
        .wait()
        .unwrap();
    let version = db.get_entry(&ns.namespace, b"d1").unwrap().unwrap().version;
    assert_eq!((written.commit.unwrap().last, batch.len()), (version, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upkeep_rests_and_what_is_gone_leaves_no_rows() {
    let redis = filled(20).await;
    let db = redis.store.engine().clone();
    run(&redis, "PEXPIRE d000 5000").await;
    let mut upkeep = Upkeep::default();
    let mut work = || (0..30).for_each(|_| _ = upkeep.step(&redis).unwrap());
    work();
    run(&redis, "SET other 1").await;
    let before = (db.last_seqno(), db.stats().counters.scan_entries);
    work();
    assert_eq!((db.last_seqno(), db.stats().counters.scan_entries), before);
    write_plainly(&redis, "d01", true);
    (1..10).for_each(|n| write_plainly(&redis, &format!("d00{n}"), false));
    work();
    redis.store.clock().sleep(Duration::from_millis(5_001));
    work();
    assert_eq!(entry_count(&redis), OWN_ROWS + 1);
    run(&redis, "FT.DROPINDEX i").await;
    work();
    assert_eq!(entry_count(&redis), OWN_ROWS);
}

#[tokio::test(flavor = "multi_thread")]
async fn searches_use_the_old_generation_until_the_next_is_built() {
    let redis = filled(60).await;
    for change in [
        "FT._REBUILD i",
        "FT.ALTER i SCHEMA ADD extra TAG",
        "FT._REBUILD i",
    ] {
        assert_eq!(run(&redis, change).await, "+OK");
        let mut steps = 0;
        while run(&redis, "FT.INFO i").await.contains("+indexing :1") {
            steps += 1;
            run(&redis, &format!("HSET d059 g new{steps}")).await;
            let (found, reads) =
                counted(&redis, &format!("FT.SEARCH i @g:{{new{steps}}} NOCONTENT")).await;
            assert!(
                found == ":1 d059" && reads < 20,
                "{change}: {found}, {reads}"
            );
            if change.contains("extra") {
                assert_eq!(
                    run(&redis, "FT.SEARCH i @extra:{e58} NOCONTENT").await,
                    ":1 d058"
                );
            }
            Upkeep::default().step(&redis).unwrap();
        }
        assert!(steps > 10);
        settle(&redis);
        assert_eq!(run(&redis, "FT.SEARCH i word7 NOCONTENT").await, ":1 d007");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_went_past_the_server_is_reported_and_healed_by_a_rebuild() {
    let redis = filled(3).await;
    let db = redis.store.engine().clone();
    for key in ["d7", "d8"] {
        assert_eq!(verify(&redis).unwrap(), []);
        let ns = db.default_namespace();
        let mut batch = WriteBatch::new();
        batch
            .put_typed(
                &ns,
                key.as_bytes(),
                &db.get_entry(&ns, b"d000").unwrap().unwrap().value,
                None,
            )
            .unwrap();
        db.write(batch, &WriteOptions::buffered()).unwrap();
        let (name, problem) = verify(&redis).unwrap().remove(0);
        assert!(
            name == "index i in default" && problem.contains(key),
            "{problem}"
        );
        run(&redis, "FT._REBUILD i").await;
        settle(&redis);
    }
    assert_eq!(
        run(&redis, "FT.SEARCH i word0 NOCONTENT").await,
        ":3 d000 d7 d8"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_serves_the_next_namespace_of_its_name() {
    let redis = redis();
    let db = redis.store.engine().clone();
    let run_in_other = async |line: &str| {
        let mut request = request_of(&[&Vec::from_iter(line.split(' '))]);
        request.namespace = Some("other".into());
        call(&redis, ADMIN, request.into()).await.unwrap().reply
    };
    for key in ["a", "b"] {
        db.create_namespace("other").unwrap();
        if key == "a" {
            run_in_other("FT.CREATE i SCHEMA g TAG").await;
        }
        run_in_other(&format!("HSET {key} g x")).await;
        for _ in 0..2 {
            assert_eq!(
                run_in_other("FT.SEARCH i * NOCONTENT").await,
                format!("*2\r\n:1\r\n$1\r\n{key}\r\n").as_bytes()
            );
            settle(&redis);
        }
        db.drop_namespace("other").unwrap();
    }
    settle(&redis);
    assert_eq!(entry_count(&redis), OWN_ROWS + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn info_names_the_last_invalid_document() {
    let redis = filled(2).await;
    for (command, count, key) in [
        ("HSET d9 n x", 1, "d9"),
        ("HSET d8 n y", 2, "d8"),
        ("HDEL d8 n", 1, "d9"),
    ] {
        run(&redis, command).await;
        for _ in 0..2 {
            let info = run(&redis, "FT.INFO i").await;
            let end = format!(
                ":{count} +last indexing error the NUMERIC field 'n' needs a number +last indexing error key {key}"
            );
            assert!(
                info.contains("+num_docs :2 ") && info.ends_with(&end),
                "{info}"
            );
            settle(&redis);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_writers_of_indexed_keys_wait_for_the_upkeep() {
    let redis = filled(1).await;
    redis.index_pace.attach_task();
    settle(&redis);
    run(&redis, "HSET d1 g x").await;
    run(&redis, "HSET other g x").await;
    assert_eq!(redis.index_pace.marks(), 1);
    redis.index_pace.record_marked(10_000);
    let [indexed, other] = ["d1", "other"].map(|key| request_of(&[&["HSET", key, "g", "y"]]));
    assert!(redis.may_write_indexed_keys(&indexed) && !redis.may_write_indexed_keys(&other));
    redis.index_pace.wanted().await;
    settle(&redis);
    assert_eq!(redis.index_pace.marks(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_is_changed_inside_a_transaction_but_not_read() {
    let redis = redis();
    let commands: [&[&str]; 4] = [
        &["HSET", "a", "g", "x"],
        &["FT.CREATE", "i", "SCHEMA", "g", "TAG"],
        &["HSET", "b", "g", "x"],
        &["FT.SEARCH", "i", "*"],
    ];
    let response = call(&redis, ADMIN, Arc::new(request_of(&commands)))
        .await
        .unwrap();
    assert!(String::from_utf8_lossy(&response.reply).contains("inside a transaction"));
    settle(&redis);
    assert_eq!(run(&redis, "FT.SEARCH i @g:{x} NOCONTENT").await, ":2 a b");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hash_that_exceeds_the_budget_stops_no_build_and_can_be_shrunk() {
    const FIELD_BYTES: usize = 512 << 10;
    let (db, mut parts) = firn_store::testing::database().unwrap();
    parts.limits.inflight_bytes = 8 * FIELD_BYTES as u64;
    let redis = Redis::new(Kv::new(firn_store::Store::standalone(db, parts)));
    let names: Vec<_> = (0..10).map(|number| format!("f{number}")).collect();
    for name in &names {
        let command = format!("HSET d:1 {name} {}", "x".repeat(FIELD_BYTES));
        assert_eq!(run(&redis, &command).await, ":1");
    }
    let create = format!("FT.CREATE i SCHEMA g TAG {} TAG", names.join(" TAG "));
    assert_eq!(run(&redis, &create).await, "+OK");
    settle(&redis);
    assert_eq!(run(&redis, "HSET d:1 g x").await, ":1");
    for name in &names {
        assert_eq!(run(&redis, &format!("HDEL d:1 {name}")).await, ":1");
    }
    assert_eq!(run(&redis, "FT.SEARCH i @g:{x} NOCONTENT").await, ":1 d:1");
}

#[tokio::test(flavor = "multi_thread")]
async fn blind_writes_that_outrun_the_upkeep_leave_a_bounded_queue() {
    let redis = filled(3).await;
    let mut upkeep = Upkeep::default();
    for _ in 0..40 {
        (0..20).for_each(|_| write_plainly(&redis, "d001", false));
        upkeep.step(&redis).unwrap();
        assert!(entry_count(&redis) < 300);
        assert_eq!(run(&redis, "FT.SEARCH i * NOCONTENT").await, ":2 d000 d002");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_in_an_index_shows_in_the_backlog_and_slows_its_writers() {
    const WAIT: Duration = Duration::from_secs(9);
    for (cause, reclaimed, writes) in [("expiry", 30, 2), ("range", 0, 2), ("marks", 0, 4)] {
        let redis = filled(30).await;
        for n in 0..30 {
            match cause {
                "expiry" => _ = run(&redis, &format!("PEXPIRE d{n:03} 1")).await,
                "marks" => write_plainly(&redis, &format!("d{n:03}"), false),
                _ if n == 0 => write_plainly(&redis, "d0", true),
                _ => {}
            }
        }
        if cause == "expiry" {
            settle(&redis);
            redis.store.clock().sleep(Duration::from_millis(1));
        }
        redis.index_pace.attach_task();
        let mut upkeep = Upkeep::default();
        (0..2).for_each(|_| _ = upkeep.step(&redis).unwrap());
        redis.store.clock().sleep(WAIT);
        redis.index_pace.record_marked(10_000);
        upkeep.step(&redis).unwrap();
        let age = || redis.kv.backlog.age(redis.store.time_ms());
        assert_eq!(
            (age(), redis.index_pace.marks()),
            (WAIT, 10_000 - writes),
            "{cause}"
        );
        let catch_up = async {
            while redis.kv.backlog.delayed_requests() == 0 {
                tokio::task::yield_now().await;
            }
            while upkeep.step(&redis).unwrap() {}
        };
        tokio::join!(run(&redis, "HSET d9 g x"), catch_up);
        assert_eq!(
            (age(), redis.kv.backlog.reclaimed()),
            (Duration::ZERO, reclaimed),
            "{cause}"
        );
        let db = redis.store.engine();
        let _expired = db.show_expired();
        let last = db.get_entry(&db.default_namespace(), b"d029").unwrap();
        assert_eq!(last.is_some(), cause == "marks");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_in_steps_discards_the_rows_and_an_abandoned_one_gets_them_back() {
    let redis = filled(10).await;
    // The first step ends among these.
    run(
        &redis,
        "EVAL for\tn=1,1000\tdo\tredis.call('SET','e'..n,1)end 0",
    )
    .await;
    run(&redis, "HSET f g x").await;
    run(&redis, "FT.CREATE all SCHEMA g TAG").await;
    settle(&redis);
    run(&redis, "FT.DROPINDEX all _deletefrom ").await;
    (0..3).for_each(|_| settle(&redis));
    assert_eq!(entry_count(&redis), OWN_ROWS + 2);
    for indexing in [1, 0] {
        assert!(
            run(&redis, "FT.INFO all")
                .await
                .contains(&format!("+indexing :{indexing}"))
        );
        assert_eq!(run(&redis, "FT.SEARCH all * NOCONTENT").await, ":1 f");
        assert_eq!(run(&redis, "FT.SEARCH i *").await, ":0");
        redis.store.clock().sleep(Duration::from_secs(10));
        settle(&redis);
    }
    assert_eq!(verify(&redis).unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_reads_only_its_own_paths_of_a_large_document() {
    let redis = redis();
    run(
        &redis,
        "FT.CREATE i ON JSON SCHEMA $.n AS n NUMERIC $.tags[*] AS g TAG",
    )
    .await;
    let log = vec![format!("\"{:0998}\"", 7); 1_000].join(",");
    let text = format!(r#"{{"n":1,"log":[{log}],"views":0,"tags":["a"]}}"#);
    run(&redis, &format!("JSON.SET d $ {text}")).await;
    settle(&redis);
    assert!(run(&redis, "FT.SEARCH i *").await.ends_with(&text));
    for (change, query) in [
        ("NUMINCRBY d $.views 1", "@n==1"),
        ("NUMINCRBY d $.n 1", "@n==2"),
        ("ARRAPPEND d $.tags \"b\"", "@g:{b}"),
    ] {
        run(&redis, &format!("JSON.{change}")).await;
        let before = reads(&redis);
        for _ in 0..2 {
            assert_eq!(
                run(&redis, &format!("FT.SEARCH i {query} NOCONTENT")).await,
                ":1 d"
            );
            settle(&redis);
        }
        // Fewer than its pieces.
        let rows = reads(&redis) - before;
        assert!(rows < 60, "{change}: {rows}");
    }
    assert_eq!(
        run(&redis, "FT.SEARCH i * RETURN 3 $.views AS views").await,
        ":1 d views 1"
    );
    let (reply, rows) = counted(&redis, "FT.SEARCH i * RETURN 2 n g").await;
    assert_eq!(reply, ":1 d n 2 g a");
    assert!(rows < 30, "{rows}");
    assert_eq!(verify(&redis).unwrap(), []);
}

/// Runs a command, and then lets another thread work before its attempt goes on with a second command.
struct Interrupted {
    jobs: Vec<CommandJob>,
    meanwhile: Option<Box<dyn FnOnce() + Send>>,
}

impl Job for Interrupted {
    fn step(&mut self, txn: &mut Txn, _: bool) -> JobStep {
        for job in &mut self.jobs {
            assert!(matches!(job.step(txn, true), JobStep::Done));
            if let Some(meanwhile) = self.meanwhile.take() {
                meanwhile();
            }
        }
        JobStep::Done
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_was_prepared_before_the_first_index_does_not_escape_it() {
    for keys in [&["a"][..], &["a", "b"]] {
        let redis = redis();
        let job_for = |key| {
            CommandJob::new(
                &redis,
                &Caller::UNRESTRICTED,
                &Arc::new(request_of(&[&["HSET", key, "g", "x"]])),
            )
        };
        let other = Arc::clone(&redis);
        let runtime = tokio::runtime::Handle::current();
        let create = move || {
            let created = runtime.block_on(run(&other, "FT.CREATE i SCHEMA g TAG"));
            assert_eq!(created, "+OK");
            settle(&other);
        };
        let job = Interrupted {
            jobs: keys.iter().copied().map(job_for).collect(),
            meanwhile: Some(Box::new(create)),
        };
        let options = JobOptions {
            durability: Durability::Sync,
            is_fresh: true,
            is_slow: true,
            waits_since_ms: None,
            is_forwarded: false,
        };
        let mut running = redis
            .store
            .executor()
            .start(Box::new(job), Vec::new(), options);
        running.finished().await.unwrap();
        run(&redis, "SET acknowledged 1").await;
        for _ in 0..2 {
            let found = run(&redis, "FT.SEARCH i @g:{x} NOCONTENT").await;
            assert_eq!(found, format!(":{} {}", keys.len(), keys.join(" ")));
            settle(&redis);
        }
    }
}
