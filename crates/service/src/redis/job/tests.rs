use firn_engine::Durability;

use super::*;
use crate::access::{Caller, Grant};
use crate::redis::wire::tests::{call, core};
use crate::txn::job::JobOptions;

/// Runs a job, and lets another writer set `counter` to 1 between its first run and the commit.
struct Interrupted(Box<CommandJob>, Option<Service>);

impl Job for Interrupted {
    fn step(&mut self, txn: &mut Txn, is_first: bool) -> Step {
        let step = self.0.step(txn, is_first);
        if let Some(other) = self.1.take() {
            other.engine().put(b"counter", b"1").unwrap();
        }
        step
    }
}

#[tokio::test]
async fn a_command_runs_again_if_the_cause_of_its_error_has_changed() {
    let service = core().serve(Caller::UNRESTRICTED);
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
        service.engine().put(b"counter", b"text").unwrap();
        let job = Box::new(CommandJob::new(&service, &Arc::new(call(commands))));
        let options = JobOptions {
            durability: Durability::Sync,
            is_fresh: false,
            is_slow: false,
            waits_since_ms: None,
        };
        let job = Box::new(Interrupted(job, Some(service.clone())));
        let (job, receipt) = service
            .executor()
            .start(job, Vec::new(), options)
            .finished()
            .await
            .unwrap();
        let response = job.0.into_answer(receipt).await.unwrap().unwrap();
        assert_eq!(response.reply, reply.as_bytes(), "{commands:?}");
    }
}

#[test]
fn a_scan_needs_permission_for_the_pending_writes_of_other_users() {
    let (core, mut txn) = (core(), Txn::default());
    txn.may_block = true;
    let mut run = |caller, commands: &[&[&str]]| {
        let mut job = CommandJob::new(&core.serve(caller), &Arc::new(call(commands)));
        assert!(matches!(job.step(&mut txn, true), Step::Done));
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
