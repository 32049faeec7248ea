//! Causes the conditions of `deploy/prometheus/alerts.yml` on running servers, and watches their metrics.
//!
//! A doc comment "Alerts: ..." lists the rules that a test covers. `tests/it/server/deploy.rs` checks that every rule
//! is in such a list, and that the test names a metric of the rule.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_io::fs::fault::{Fault, FaultFs, OpInfo, OpKind, Rule, Verdict};
use firn_io::fs::os::OsFs;
use firn_service::cost;
use firn_service::line::Class;
use firn_service::pool::{WorkKind, spend};
use firn_testkit::http::raw::request;
use firn_testkit::resp::Resp;
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Sums the samples that match `series`: a metric's name, optionally followed by a space and a part of the labels.
pub(crate) fn sum(page: &str, series: &str) -> f64 {
    let (name, labels) = series.split_once(' ').unwrap_or((series, ""));
    let samples = page.lines().filter_map(|line| line.strip_prefix(name));
    let samples = samples.filter(|rest| rest.starts_with([' ', '{']) && rest.contains(labels));
    let values = samples.map(|rest| rest.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    assert!(page.contains(name), "there is no metric {name}");
    values.sum()
}

/// A standalone server, or a cluster of one node, on a disk that can fail.
struct Faulty {
    server: Running,
    fs: FaultFs,
}

/// Blocks or slows down disk operations until it is dropped.
struct Obstacle(Arc<AtomicBool>);

impl Drop for Obstacle {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

impl Faulty {
    async fn start(is_node: bool) -> Self {
        Self::start_in(Env::os(2), is_node).await
    }

    async fn with_manual_clock() -> (Self, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::new(1_800_000_000_000));
        let env = Env {
            clock: clock.clone(),
            ..Env::os(2)
        };
        (Self::start_in(env, false).await, clock)
    }

    async fn start_in(env: Env, is_node: bool) -> Self {
        let fs = FaultFs::new(Arc::new(OsFs), 1);
        let env = Env {
            fs: Arc::new(fs.clone()),
            ..env
        };
        let server = Running::start_with_env(env, tempfile::tempdir().unwrap(), |config| {
            config.memory_bytes = 8 << 20;
            config.peer_addr = is_node.then(|| "127.0.0.1:0".into());
            config.init_cluster = is_node;
        })
        .await;
        eventually("the server is ready", async || {
            server.get("/readyz").await.status == 200
        })
        .await;
        assert_eq!(server.put("/v1/keys/k", b"v").await.status, 204);
        Self { server, fs }
    }

    async fn metric(&self, series: &str) -> f64 {
        sum(self.server.get("/metrics").await.text(), series)
    }

    async fn until_positive(&self, series: &str) {
        eventually(series, async || self.metric(series).await > 0.0).await;
    }

    async fn post(&self, target: &str) -> u16 {
        self.server.send("POST", target, &[], b"").await.status
    }

    async fn task(&self, name: &str) -> Value {
        let status = self.server.get("/v1/status").await.json();
        let mut tasks = status["tasks"].as_array().unwrap().iter();
        tasks.find(|task| task["name"] == name).unwrap().clone()
    }

    /// Delays each matching operation by up to `delay`. The returned flag is set once an operation has been delayed.
    fn delay(
        &self,
        delay: Duration,
        matches: fn(&OpInfo<'_>) -> bool,
    ) -> (Obstacle, Arc<AtomicBool>) {
        const STEP: Duration = Duration::from_millis(10);
        let (is_on, is_hit) = (
            Arc::new(AtomicBool::new(true)),
            Arc::new(AtomicBool::new(false)),
        );
        let handles = (Obstacle(Arc::clone(&is_on)), Arc::clone(&is_hit));
        self.fs.set_hook(Box::new(move |_, op| {
            let mut waited = Duration::ZERO;
            while matches(op) && waited < delay && is_on.load(Ordering::Relaxed) {
                is_hit.store(true, Ordering::Relaxed);
                std::thread::sleep(STEP);
                waited += STEP;
            }
            Verdict::Proceed
        }));
        handles
    }
}

/// Overwrites a few bytes of every SSTable below `dir`.
pub(crate) fn corrupt_tables(dir: &Path) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            corrupt_tables(&path);
        } else if path.extension().is_some_and(|extension| extension == "sst") {
            let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
            std::os::unix::fs::FileExt::write_at(&file, b"bad", 1).unwrap();
        }
    }
}

fn is_table(op: &OpInfo<'_>) -> bool {
    op.kind == OpKind::Create && op.path.to_string_lossy().contains(".sst")
}

/// Alerts: FirnTwoClusters, FirnNodeDown, FirnNobodyAnswers
#[tokio::test(flavor = "multi_thread")]
async fn separate_clusters_and_stopped_servers_show_in_scrapes() {
    let (first, second) = tokio::join!(Faulty::start(true), Faulty::start(true));
    let leaders =
        first.metric("firn_raft_is_leader").await + second.metric("firn_raft_is_leader").await;
    assert_eq!(leaders, 2.0);
    for Faulty { server, .. } in [first, second] {
        // The rules recognize a store's targets by these.
        let reply = server.get("/metrics").await;
        for name in ["firn_build_info", "firn_last_version"] {
            assert!(
                reply.text().lines().any(|line| line.starts_with(name)),
                "{name}"
            );
        }
        let address = server.address;
        server.stop().await;
        // Prometheus sets `up` to 0 when a scrape fails.
        assert!(TcpStream::connect(address).await.is_err());
    }
}

/// Alerts: FirnSlowLogSync, FirnSlowRequests
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_slow_disk_shows_in_latencies_and_in_the_history() {
    let check = async |is_node, seconds: &str, count: &str| {
        let faulty = Faulty::start(is_node).await;
        let before = (faulty.metric(seconds).await, faulty.metric(count).await);
        let (obstacle, _) = faulty.delay(Duration::from_millis(1100), |op| op.kind == OpKind::Sync);
        faulty.server.put("/v1/keys/k", b"v").await;
        drop(obstacle);
        eventually(seconds, async || {
            faulty.metric(seconds).await - before.0 > 1.0
        })
        .await;
        assert!(faulty.metric(count).await > before.1);
        let bucket = r#"firn_request_duration_seconds_bucket le="1.0",proto="http",op="put""#;
        let (fast, all) = (
            faulty.metric(bucket).await,
            faulty.metric(&bucket.replace("1.0", "+Inf")).await,
        );
        assert!(fast < all, "{fast} of {all}");

        eventually("the history has a sample", async || {
            let history = faulty.server.get("/v1/admin/history").await.json();
            let mut samples = history["samples"].as_array().unwrap().iter();
            let resources = &history["resources"][0];
            samples.any(|sample| sample["sync_us"].as_u64() > Some(0))
                && resources["resident_bytes"].as_u64() > Some(8 << 20)
                && resources["disk_free_bytes"].as_u64() > Some(0)
        })
        .await;
        let stats = faulty.server.get("/v1/admin/stats").await.json();
        assert!(stats["log"]["disk_bytes"].as_u64() > Some(0), "{stats}");
    };
    tokio::join!(
        check(
            false,
            "firn_wal_fsync_duration_seconds_sum",
            "firn_wal_fsync_duration_seconds_count"
        ),
        check(
            true,
            "firn_raft_log_fsync_duration_seconds_sum",
            "firn_raft_log_fsync_duration_seconds_count"
        ),
    );
}

/// Alerts: FirnDiskSlow
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_stalled_disk_is_named_until_it_works_again() {
    let check = async |is_node| {
        let faulty = Faulty::start(is_node).await;
        let server = &faulty.server;
        let (obstacle, _) = faulty.delay(Duration::MAX, |op| op.kind == OpKind::Sync);
        let stuck = tokio::spawn(request(server.address, "PUT", "/v1/keys/stuck", &[], b"v"));
        faulty.until_positive("firn_disk_slow").await;
        assert!(faulty.metric("firn_disk_delay_seconds").await >= 5.0);
        let readyz = server.get("/readyz").await;
        assert_eq!(readyz.status, 503);
        assert!(
            readyz.text().contains("disk has stalled"),
            "{}",
            readyz.text()
        );
        let refused = server.put("/v1/keys/refused", b"v").await;
        assert_eq!(refused.status, 503);
        assert!(refused.text().contains("has stalled"), "{}", refused.text());
        assert_eq!(server.get("/v1/keys/k").await.status, 200);
        if !is_node {
            let mut client = Resp::connect(server.resp.unwrap()).await;
            assert_eq!(client.line("GET k").await.text(), "v");
            // These would change nothing, but their replies wait for the stuck write.
            for command in ["DEL missing", "SETNX k other"] {
                let refused = client.line(command).await;
                assert!(format!("{refused:?}").contains("has stalled"), "{command}");
            }
        }
        eventually("the status names the disk", async || {
            faulty.task("disk_watch").await["state"] == "failing"
        })
        .await;

        drop(obstacle);
        stuck.await.unwrap();
        eventually("writes resume", async || {
            server.put("/v1/keys/k", b"v").await.status == 204
        })
        .await;
        assert_eq!(server.get("/v1/keys/refused").await.status, 404);
    };
    tokio::join!(check(false), check(true));
}

/// Alerts: FirnWorkQueueDelay
#[tokio::test(flavor = "multi_thread")]
async fn long_reads_wait_in_the_queue_while_small_requests_and_probes_pass() {
    let faulty = Faulty::start(false).await;
    let server = &faulty.server;
    let mut reads = JoinSet::new();
    for _ in 0..=std::thread::available_parallelism().unwrap().get() {
        let pool = server.service.store().pool().clone();
        reads.spawn(async move {
            pool.queue(WorkKind::Read(Class::named("endless")), || {
                while spend(cost::ENTRY).is_ok() {}
            })
            .await
        });
    }
    eventually("a read waits", async || {
        faulty.metric("firn_work_queue_delay_seconds").await > 0.0
    })
    .await;
    assert_eq!(
        server.put("/v1/keys/k", &vec![7; 1 << 20]).await.status,
        204
    );
    for path in ["/readyz", "/v1/keys/k", "/v1/range"] {
        assert_eq!(server.get(path).await.status, 200, "{path}");
    }
    let count = reads.len() as f64;
    reads.shutdown().await;
    assert_eq!(
        faulty.metric("firn_work_queue_abandoned_total").await,
        count
    );
    eventually("the queue is empty", async || {
        faulty.metric("firn_work_queue_jobs").await == 0.0
    })
    .await;
}

/// Alerts: FirnWritesStall
#[tokio::test(flavor = "multi_thread")]
async fn blocked_flushes_stall_writes() {
    for is_node in [false, true] {
        let faulty = Faulty::start(is_node).await;
        let stalled = async || faulty.metric("firn_write_stall_seconds_sum").await;
        // The first writes of a node may have waited for a flush.
        let before = stalled().await;
        let _obstacle = faulty.delay(Duration::MAX, is_table);
        let address = faulty.server.address;
        let writer = tokio::spawn(async move {
            for key in 0..500 {
                request(
                    address,
                    "PUT",
                    &format!("/v1/keys/{key}"),
                    &[],
                    &[7; 100_000],
                )
                .await;
            }
        });
        eventually("writes stall", async || stalled().await > before).await;
        writer.abort();
    }
}

/// Alerts: FirnDiskFull, FirnBackgroundFailed
#[tokio::test(flavor = "multi_thread")]
async fn failed_flushes_are_reported() {
    for is_node in [false, true] {
        for (fault, series) in [
            (Fault::NoSpace, "firn_disk_full"),
            (Fault::Io, "firn_background_error"),
        ] {
            let faulty = Faulty::start(is_node).await;
            assert_eq!(faulty.metric(series).await, 0.0);
            faulty
                .fs
                .add_rule(Rule::new(fault).on(OpKind::Create).path_contains(".sst"));
            // The request may wait for as long as the flush fails.
            let flush = tokio::spawn(request(
                faulty.server.address,
                "POST",
                "/v1/admin/flush",
                &[],
                b"",
            ));
            faulty.until_positive(series).await;
            faulty.fs.clear_rules();
            flush.abort();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_cluster_with_a_full_disk_is_not_healthy() {
    let faulty = Faulty::start(true).await;
    let status = async || faulty.server.get("/v1/status").await.json();
    eventually("the status has the space", async || {
        let status = status().await;
        status["writable_bytes"].as_u64() > Some(0) && status["cluster"]["state"] == "healthy"
    })
    .await;
    faulty
        .fs
        .add_rule(Rule::new(Fault::NoSpace).on(OpKind::Create));
    let address = faulty.server.address;
    let flush = tokio::spawn(request(address, "POST", "/v1/admin/flush", &[], b""));
    eventually("the status names the full disk", async || {
        let status = status().await;
        let summary = status["cluster"]["summary"].as_str().unwrap();
        status["writable_bytes"] == 0
            && status["cluster"]["state"] == "degraded"
            && summary.contains("the disk is full")
    })
    .await;
    faulty.fs.clear_rules();
    flush.abort();
}

/// Alerts: FirnLogFailed, FirnErrors, FirnReclaimBehind
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_failed_log_fails_requests_and_tasks() {
    let (faulty, clock) = Faulty::with_manual_clock().await;
    let mut resp = Resp::connect(faulty.server.resp.unwrap()).await;
    // Work for two tasks: a field that expires, and a large hash that is overwritten without a read.
    let fields: String = (0..200).map(|field| format!(" f{field} v")).collect();
    for key in ["expiring", "orphaned"] {
        assert_eq!(resp.line(&format!("HSET {key}{fields}")).await.int(), 200);
    }
    resp.line("HEXPIRE expiring 1 FIELDS 1 f0").await;
    assert_eq!(
        faulty.server.put("/v1/keys/orphaned", b"v").await.status,
        204
    );
    assert_eq!(faulty.metric("firn_log_poisoned").await, 0.0);

    faulty.fs.add_rule(Rule::new(Fault::Io).on(OpKind::Sync));
    for _ in 0..2 {
        assert!(faulty.server.put("/v1/keys/k", b"v").await.status >= 500);
    }
    assert_eq!(faulty.metric("firn_log_poisoned").await, 1.0);
    faulty
        .until_positive(r#"firn_requests_total code="log_poisoned""#)
        .await;
    clock.advance(Duration::from_secs(10));
    faulty
        .until_positive(r#"firn_task_failures_total task="field_expiry""#)
        .await;
    faulty
        .until_positive(r#"firn_task_failures_total task="garbage_collection""#)
        .await;
    assert_eq!(faulty.metric("firn_reclaim_backlog_seconds").await, 9.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_sync_fails_gets_no_reply_and_is_counted_as_a_fault() {
    let faulty = Faulty::start(false).await;
    let address = faulty.server.resp.unwrap();
    faulty.fs.add_rule(Rule::new(Fault::Io).on(OpKind::Sync));
    // Recovery may apply this write, so an error would not be true.
    let mut first = Resp::connect(address).await;
    first.send(b"SET a v\r\n").await;
    assert_eq!(first.next().await, None);
    // The others are refused.
    for lines in [&["SET a v", "SET b v"][..], &["INCR n"]] {
        for reply in Resp::connect(address).await.pipeline(lines).await {
            assert!(reply.error().starts_with("ERR"));
        }
    }
    let page = faulty.server.get("/metrics").await;
    let lines = page.text().lines();
    let commands = lines.filter(|line| line.starts_with(r#"firn_requests_total{proto="resp""#));
    let commands = commands.collect::<Vec<_>>().join("\n");
    assert_eq!(sum(&commands, "firn_requests_total"), 4.0, "{commands}");
    let has_code = |code: &str| commands.contains(&format!("code=\"{code}\""));
    assert!(
        has_code("outcome_unknown")
            && has_code("log_poisoned")
            && !has_code("ok")
            && !has_code("error"),
        "{commands}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_of_one_command_of_a_pipeline_keeps_its_code() {
    let faulty = Faulty::start(false).await;
    assert_eq!(faulty.post("/v1/admin/flush").await, 204);
    let Faulty { server, fs } = faulty;
    // After a restart, the cache does not hide the damage.
    let server = Running::start_in(server.stop().await, |_| {}).await;
    corrupt_tables(server.dir.path());
    let faulty = Faulty { server, fs };
    let mut resp = Resp::connect(faulty.server.resp.unwrap()).await;
    let replies = resp.pipeline(&["INCR z", "APPEND k v", "LPUSH z v"]).await;
    assert_eq!(replies[0].int(), 1);
    assert!(!replies[1].error().contains("[firn:"), "{replies:?}");
    for labels in [
        r#"op="incr",code="ok""#,
        r#"op="append",code="corruption""#,
        r#"op="lpush",code="error""#,
    ] {
        let series = format!("firn_requests_total {labels}");
        assert_eq!(faulty.metric(&series).await, 1.0, "{labels}: {replies:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_that_the_client_asks_for_is_not_latency() {
    let (faulty, clock) = Faulty::with_manual_clock().await;
    let address = faulty.server.resp.unwrap();
    let mut producer = Resp::connect(address).await;
    producer.line("XGROUP CREATE work g $ MKSTREAM").await;
    for (op, wait, wake) in [
        ("blpop", "BLPOP jobs 0", "RPUSH jobs a"),
        ("bzpopmin", "BZPOPMIN due 0", "ZADD due 1 a"),
        (
            "xread",
            "XREAD BLOCK 0 STREAMS events $",
            "XADD events * f v",
        ),
        (
            "xreadgroup",
            "XREADGROUP GROUP g c BLOCK 0 STREAMS work >",
            "XADD work * f v",
        ),
    ] {
        let mut worker = Resp::connect(address).await;
        worker.send(format!("{wait}\r\n").as_bytes()).await;
        eventually("the worker waits", async || {
            let info = Resp::connect(address).await.line("INFO clients").await;
            info.text().contains("blocked_clients:1")
        })
        .await;
        clock.advance(Duration::from_secs(2));
        producer.line(wake).await;
        assert!(!worker.reply().await.items().is_empty());
        let of = |part: &str| format!(r#"firn_request_duration_seconds_{part} op="{op}""#);
        assert_eq!(faulty.metric(&of("count")).await, 1.0, "{op}");
        assert_eq!(faulty.metric(&of("sum")).await, 0.0, "{op}");
    }
    assert_eq!(producer.line("WAIT 1 1").await.int(), 0);
    assert_eq!(faulty.metric(r#"firn_requests_total op="wait""#).await, 1.0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_missing_key_is_no_failure_in_the_history() {
    let faulty = Faulty::start(false).await;
    let totals = async || {
        let history = faulty.server.get("/v1/admin/history").await.json();
        let samples = history["samples"].as_array().unwrap();
        let errors = samples
            .iter()
            .filter_map(|sample| sample["errors"].as_u64());
        errors.sum::<u64>()
    };
    for _ in 0..3 {
        assert_eq!(faulty.server.get("/v1/keys/missing").await.status, 404);
    }
    assert_eq!(faulty.server.get("/v1/keys/k?wrong=1").await.status, 400);
    eventually("the history has the failure", async || totals().await > 0).await;
    assert_eq!(totals().await, 1);
}

/// Alerts: FirnDiskFilling
#[tokio::test(flavor = "multi_thread")]
async fn the_free_space_of_a_disk_is_a_part_of_its_capacity() {
    let faulty = Faulty::start(false).await;
    let free = faulty.metric("firn_disk_free_bytes").await;
    let capacity = faulty.metric("firn_disk_capacity_bytes").await;
    assert!(0.0 < free && free < capacity, "{free} of {capacity}");
    let writable = faulty.metric("firn_disk_writable_bytes").await;
    assert!(0.0 < writable && writable < capacity, "{writable}");
}

/// Alerts: FirnDamage
#[tokio::test(flavor = "multi_thread")]
async fn corruption_is_counted_and_a_failed_repair_is_reported() {
    for is_node in [false, true] {
        let faulty = Faulty::start(is_node).await;
        assert_eq!(faulty.post("/v1/admin/flush").await, 204);
        assert_eq!(faulty.metric("firn_corruptions_total").await, 0.0);
        corrupt_tables(faulty.server.dir.path());
        assert_eq!(faulty.post("/v1/admin/verify").await, 200);
        faulty.until_positive("firn_corruptions_total").await;
        if is_node {
            faulty
                .until_positive(r#"firn_task_failures_total task="peer_repair""#)
                .await;
        }
    }
}

/// Alerts: FirnTaskFailing, FirnTaskStuck
#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_fails_or_hangs_is_reported_until_it_recovers() {
    let (faulty, clock) = Faulty::with_manual_clock().await;
    let (failing, stuck) = (
        r#"firn_task_failing_seconds task="checkpoint_cleanup""#,
        r#"firn_task_stuck task="checkpoint_cleanup""#,
    );
    assert_eq!(faulty.post("/v1/admin/copies").await, 201);
    let removal = Rule::new(Fault::Io)
        .on(OpKind::Remove)
        .path_contains(".copy-");
    faulty.fs.add_rule(removal);
    clock.advance(Duration::from_secs(601));
    eventually("the removal fails", async || {
        faulty.task("checkpoint_cleanup").await["state"] == "failing"
    })
    .await;
    for _ in 0..2 {
        clock.advance(Duration::from_secs(200));
        let failures = faulty.task("checkpoint_cleanup").await["failures"].clone();
        eventually("it is retried", async || {
            faulty.task("checkpoint_cleanup").await["failures"] != failures
        })
        .await;
    }
    assert!(faulty.metric(failing).await > 300.0);
    let task = faulty.task("checkpoint_cleanup").await;
    assert!(
        task["last_error"].as_str().unwrap().contains(".copy-"),
        "{task}"
    );

    let (obstacle, is_hit) = faulty.delay(Duration::MAX, |op| {
        op.kind == OpKind::Remove && op.path.to_string_lossy().contains(".copy-")
    });
    eventually("the removal hangs", async || is_hit.load(Ordering::Relaxed)).await;
    assert_eq!(faulty.metric(stuck).await, 0.0);
    clock.advance(Duration::from_secs(301));
    assert_eq!(faulty.metric(stuck).await, 1.0);

    faulty.fs.clear_rules();
    drop(obstacle);
    eventually("the task recovers", async || {
        faulty.task("checkpoint_cleanup").await["state"] == "ok"
    })
    .await;
    assert_eq!(
        faulty.metric(failing).await + faulty.metric(stuck).await,
        0.0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_administrators_get_the_errors_of_tasks() {
    let (faulty, clock) = Faulty::with_manual_clock().await;
    assert_eq!(faulty.post("/v1/admin/copies").await, 201);
    faulty.fs.add_rule(
        Rule::new(Fault::Io)
            .on(OpKind::Remove)
            .path_contains(".copy-"),
    );
    clock.advance(Duration::from_secs(601));
    eventually("the removal fails", async || {
        faulty.task("checkpoint_cleanup").await["state"] == "failing"
    })
    .await;
    let server = &faulty.server;
    // The credentials are `root:password` and `reader:password`.
    let root = [("authorization", "Basic cm9vdDpwYXNzd29yZA==")];
    let reader = [("authorization", "Basic cmVhZGVyOnBhc3N3b3Jk")];
    server
        .put(
            "/v1/users/root",
            br#"{"password":"password","grants":["read","write","admin"]}"#,
        )
        .await;
    server
        .send(
            "PUT",
            "/v1/users/reader",
            &root,
            br#"{"password":"password","grants":["read"]}"#,
        )
        .await;
    assert_eq!(server.get("/v1/status").await.status, 401);
    for (user, sees_error) in [(root, true), (reader, false)] {
        let status = server.send("GET", "/v1/status", &user, b"").await;
        assert!(status.text().contains(r#""state":"failing""#), "{status:?}");
        assert_eq!(status.text().contains(".copy-"), sees_error);
    }
}
