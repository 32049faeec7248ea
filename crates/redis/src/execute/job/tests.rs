use std::sync::mpsc;

use firn_engine::Durability;
use firn_store::Store;
use firn_store::access::{Caller, Grant};
use firn_store::txn::job::JobOptions;

use super::*;
use crate::context::wait::Unblock;
use crate::execute::local::Origin;
use crate::testing::{ADMIN, call, redis, request_of};

const OPTIONS: JobOptions = JobOptions {
    durability: Durability::Sync,
    is_fresh: false,
    is_slow: false,
    waits_since_ms: None,
    is_forwarded: false,
};

/// Runs a job, and lets another writer set `counter` to 1 between its first run and the commit.
struct Interrupted(Box<CommandJob>, Option<Arc<Store>>);

impl Job for Interrupted {
    fn step(&mut self, txn: &mut Txn, is_first: bool) -> JobStep {
        let step = self.0.step(txn, is_first);
        if let Some(other) = self.1.take() {
            other.engine().put(b"counter", b"1").unwrap();
        }
        step
    }
}

#[tokio::test]
async fn a_command_runs_again_if_the_cause_of_its_error_has_changed() {
    let redis = redis();
    let incr: &[&str] = &["incr", "counter"];
    let cases: [(&[&[&str]], &str); 3] = [
        (&[incr], ":2\r\n"),
        (&[incr, &["set", "other", "v"]], ":2\r\n+OK\r\n"),
        (
            &[&["eval", "return redis.pcall('incr', 'counter')", "0"]],
            ":2\r\n",
        ),
    ];
    for (commands, reply) in cases {
        redis.store.engine().put(b"counter", b"text").unwrap();
        let job = Box::new(CommandJob::new(
            &redis,
            ADMIN,
            &Arc::new(request_of(commands)),
        ));
        let job = Box::new(Interrupted(job, Some(Arc::clone(&redis.store))));
        let (job, receipt) = redis
            .store
            .executor()
            .start(job, Vec::new(), OPTIONS)
            .finished()
            .await
            .unwrap();
        let response = job.0.into_answer(receipt, None).await.unwrap().unwrap();
        assert_eq!(response.reply, reply.as_bytes(), "{commands:?}");
    }
}

#[test]
fn a_scan_needs_permission_for_the_pending_writes_of_other_users() {
    let redis = redis();
    let mut txn = Txn::default();
    txn.may_block = true;
    let mut run = |caller, commands: &[&[&str]]| {
        let mut job = CommandJob::new(&redis, &caller, &Arc::new(request_of(commands)));
        assert!(matches!(job.step(&mut txn, true), JobStep::Done));
        String::from_utf8(job.context.out.bytes).unwrap()
    };
    run(
        Caller::UNRESTRICTED,
        &[&["flushdb"], &["set", "secret", "v"]],
    );
    let grants = vec![Grant::parse("read:default/app").unwrap()];
    let replies = run(
        Caller::of("app", Arc::default(), grants),
        &[&["keys", "*"], &["get", "secret"]],
    );
    assert_eq!(replies.matches("-NOPERM").count(), 2, "{replies}");
}

/// Holds its latches until it receives a message.
struct Holder(mpsc::Receiver<()>);

impl Job for Holder {
    fn step(&mut self, txn: &mut Txn, _: bool) -> JobStep {
        if txn.may_block {
            self.0
                .recv_timeout(Duration::from_secs(60))
                .map(|()| JobStep::Done)
                .unwrap()
        } else {
            JobStep::NeedsPool
        }
    }
}

#[tokio::test]
async fn a_forwarded_command_behind_busy_latches_goes_back_to_its_sender_and_never_runs() {
    let redis = redis();
    let executor = redis.store.executor();
    let (release, released) = mpsc::channel();
    let latches = executor.latches_of([&b"counter"[..]].into_iter());
    let mut holder = executor.start(Box::new(Holder(released)), latches, OPTIONS);
    let request = Arc::new(request_of(&[&["incr", "counter"]]));
    let origin = Origin {
        max_wait: Some(Duration::from_millis(1)),
        ..Origin::default()
    };
    let answer = redis
        .execute_here(ADMIN, &request, origin, &Unblock::default())
        .await;
    assert!(matches!(answer, Ok(None)), "{answer:?}");
    release.send(()).unwrap();
    holder.finished().await.unwrap();
    assert_eq!(call(&redis, ADMIN, request).await.unwrap().reply, b":1\r\n");
}

/// Runs a job, and then waits until the key that it has read has expired.
struct Outlasting(Box<CommandJob>, Arc<Store>);

impl Job for Outlasting {
    fn step(&mut self, txn: &mut Txn, is_first: bool) -> JobStep {
        let step = self.0.step(txn, is_first);
        let deadline = self.1.clock().monotonic() + Duration::from_secs(60);
        // For this thread, time stands still.
        let read = || self.1.engine().get(b"lease").unwrap();
        while std::thread::scope(|scope| scope.spawn(read).join().unwrap()).is_some() {
            assert!(self.1.clock().monotonic() < deadline);
            self.1.clock().sleep(Duration::from_millis(5));
        }
        step
    }
}

#[tokio::test]
async fn a_key_that_expires_before_the_commit_is_a_conflict_although_nothing_was_written() {
    let redis = redis();
    let request = |words| Arc::new(request_of(&[words]));
    call(&redis, ADMIN, request(&["set", "lease", "v", "px", "200"]))
        .await
        .unwrap();
    let job = Box::new(CommandJob::new(
        &redis,
        ADMIN,
        &request(&["persist", "lease"]),
    ));
    let job = Box::new(Outlasting(job, Arc::clone(&redis.store)));
    let (job, receipt) = redis
        .store
        .executor()
        .start(job, Vec::new(), OPTIONS)
        .finished()
        .await
        .unwrap();
    assert_eq!(
        job.0
            .into_answer(receipt, None)
            .await
            .unwrap()
            .unwrap()
            .reply,
        b":0\r\n"
    );
}

/// Runs a job for ten seconds, and then changes the key that it has read behind the executor's back.
struct Spoiled(Box<CommandJob>, Arc<Store>);

impl Job for Spoiled {
    fn step(&mut self, txn: &mut Txn, is_first: bool) -> JobStep {
        let step = self.0.step(txn, is_first);
        self.1.clock().sleep(Duration::from_secs(10));
        self.1.engine().put(b"counter", b"5").unwrap();
        step
    }
}

#[tokio::test]
async fn a_transaction_that_keeps_conflicting_ends_at_its_deadline() {
    let redis = redis();
    let request = Arc::new(request_of(&[&["incr", "counter"]]));
    let job = Box::new(CommandJob::new(&redis, ADMIN, &request));
    let job = Box::new(Spoiled(job, Arc::clone(&redis.store)));
    let mut running = redis.store.executor().start(job, Vec::new(), OPTIONS);
    let error = running.finished().await.err().unwrap();
    assert_eq!(error.code, Code::Overloaded);
    assert!(
        error.detail.contains("(4 times); nothing was written"),
        "{error}"
    );
}

#[tokio::test]
async fn a_forwarded_pipeline_keeps_large_reads_apart_from_its_writes() {
    let redis = redis();
    redis
        .store
        .engine()
        .put(b"large", "v".repeat(MAX_STORED_READ_BYTES).as_bytes())
        .unwrap();
    let set: &[&str] = &["set", "small", "v"];
    let small: &[&str] = &["get", "small"];
    let large: &[&str] = &["get", "large"];
    let slots = dedup::Slots::default();
    for (commands, answered) in [
        ([set, small, set], 3),
        ([set, large, set], 1),
        ([large, large, set], 2),
    ] {
        let mut request = request_of(&commands);
        request.form = Form::Pipeline;
        let id = Some(slots.take().request_id(|| 1));
        let origin = Origin {
            delivery: Some(Delivery {
                id,
                ..Delivery::default()
            }),
            ..Origin::default()
        };
        let answer = redis
            .execute_here(ADMIN, &Arc::new(request), origin, &Unblock::default())
            .await;
        let response = answer.unwrap().unwrap();
        assert_eq!(response.ends.len(), answered, "{commands:?}");
        assert_eq!(response.ends.last(), Some(&response.reply.len()));
    }
}
