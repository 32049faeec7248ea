use firn_kv::Kv;
use firn_redis::request::multi::CommandList;

use super::follower::{Fate, Follower};
use super::*;

const INCR: &[&str] = &["INCR", "n"];
const SCRIPT: &[&str] = &["EVAL", "return redis.call('INCR', 'n')", "0"];

type Answer = Result<CommandResponse, CommandError>;

/// A forwarder on a follower of a cluster that deduplicates requests.
fn forwarder(fates: Vec<Fate>) -> (Arc<Follower>, Arc<Forwarder>) {
    forwarder_at(dedup::FORMAT_VERSION, fates)
}

fn forwarder_at(format_version: u16, fates: Vec<Fate>) -> (Arc<Follower>, Arc<Forwarder>) {
    let (follower, store) = Follower::start(format_version, fates);
    (follower, Forwarder::new(&Redis::new(Kv::new(store))))
}

/// Runs one command, or several as a pipeline.
async fn run(forwarder: &Forwarder, commands: &[&[&str]]) -> Answer {
    let mut list = CommandList::default();
    for words in commands {
        list.add(words).unwrap();
    }
    let mut request = CommandRequest::of(list);
    if commands.len() > 1 {
        request.form = Form::Pipeline;
    }
    let request = Arc::new(request);
    let unblock = Unblock::default();
    forwarder
        .execute_in_cluster(&Caller::UNRESTRICTED, &request, &unblock)
        .await
}

fn replied(reply: &str) -> AttemptResult {
    Ok(Some(CommandResponse {
        reply: reply.into(),
        ..CommandResponse::default()
    }))
}

fn not_the_leader() -> AttemptResult {
    Err(Error::new(Code::NoLeader, "this node is not the leader").into())
}

#[track_caller]
fn reply_of(answer: Answer) -> String {
    String::from_utf8(answer.unwrap().reply).unwrap()
}

#[track_caller]
fn failure_of(answer: Answer) -> Error {
    match answer {
        Err(CommandError::Failed(error)) => *error,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn each_command_goes_to_the_leader_with_an_id_of_its_own() {
    let fates = [":1\r\n", ":2\r\n"].map(|reply| Fate::Answered(replied(reply)));
    let (follower, forwarder) = forwarder(fates.into());
    assert_eq!(reply_of(run(&forwarder, &[INCR]).await), ":1\r\n");
    assert_eq!(reply_of(run(&forwarder, &[INCR]).await), ":2\r\n");
    let sent = follower.sent();
    assert!(sent.iter().all(|(_, it)| it.id.is_some() && !it.is_retry));
    assert_ne!(sent[0].1.id, sent[1].1.id);
}

#[tokio::test]
async fn a_scan_stays_on_the_follower() {
    let (follower, forwarder) = forwarder(Vec::new());
    assert_eq!(reply_of(run(&forwarder, &[&["KEYS", "*"]]).await), "*0\r\n");
    assert!(follower.sent().is_empty());
}

#[tokio::test]
async fn a_command_that_no_leader_accepts_runs_on_the_follower() {
    for fate in [Fate::Undelivered, Fate::Answered(not_the_leader())] {
        let (follower, forwarder) = forwarder(vec![fate]);
        follower.db().insert("k", "here").unwrap();
        let answer = run(&forwarder, &[&["GET", "k"]]).await;
        assert_eq!(reply_of(answer), "$4\r\nhere\r\n");
        assert_eq!(follower.sent().len(), 1);
    }
}

#[tokio::test]
async fn a_command_that_a_failed_leader_has_committed_is_not_sent_again() {
    for command in [INCR, SCRIPT] {
        let (follower, forwarder) = forwarder(vec![Fate::LostAfterCommit(replied(":7\r\n"))]);
        assert_eq!(reply_of(run(&forwarder, &[command]).await), ":7\r\n");
        assert_eq!(follower.sent().len(), 1);
    }
}

#[tokio::test]
async fn a_command_that_a_failed_leader_has_not_committed_is_withdrawn_and_sent_again() {
    // The reply to the first command stays in the slot that the second one uses.
    let (follower, forwarder) = forwarder(vec![
        Fate::LostAfterCommit(replied(":1\r\n")),
        Fate::LostBeforeCommit,
        Fate::Answered(replied(":2\r\n")),
    ]);
    assert_eq!(reply_of(run(&forwarder, &[INCR]).await), ":1\r\n");
    assert_eq!(reply_of(run(&forwarder, &[INCR]).await), ":2\r\n");
    let sent = follower.sent();
    let (first, retry) = (sent[1].1, sent[2].1);
    assert_ne!(retry.id, first.id);
    assert_eq!(follower.proposals(), 1);
}

#[tokio::test]
async fn a_reset_connection_only_delays_a_command_or_a_new_script() {
    for command in [INCR, SCRIPT] {
        let (follower, forwarder) = forwarder(vec![Fate::Reset, Fate::Answered(replied(":1\r\n"))]);
        assert_eq!(reply_of(run(&forwarder, &[command]).await), ":1\r\n");
        assert_eq!(follower.proposals(), 1, "the first try is withdrawn");
    }
}

#[tokio::test]
async fn a_command_is_refused_only_after_all_its_tries_are_withdrawn() {
    let (follower, forwarder) = forwarder((0..MAX_LOST_ATTEMPTS).map(|_| Fate::Reset).collect());
    assert_eq!(
        failure_of(run(&forwarder, &[INCR]).await).code,
        Code::NoLeader
    );
    assert_eq!(follower.proposals(), follower.sent().len());
}

#[tokio::test]
async fn without_deduplication_a_lost_command_has_an_unknown_outcome() {
    let (follower, forwarder) =
        forwarder_at(dedup::FORMAT_VERSION - 1, vec![Fate::LostBeforeCommit]);
    let failure = failure_of(run(&forwarder, &[INCR]).await);
    assert_eq!(failure.code, Code::OutcomeUnknown);
    assert_eq!(follower.sent()[0].1.id, None);
}

/// The script may have stopped the leader, and must not stop a majority of the nodes.
#[tokio::test]
async fn a_new_script_is_not_retried_after_its_leader_failed() {
    let (follower, forwarder) = forwarder(vec![Fate::LostBeforeCommit]);
    let failure = failure_of(run(&forwarder, &[SCRIPT]).await);
    assert_eq!(failure.code, Code::NoLeader);
    assert!(failure.detail.contains("was not retried"), "{failure:?}");
    assert_eq!(follower.sent().len(), 1);
    assert_eq!(follower.proposals(), 1, "it is recorded as done");
}

#[tokio::test]
async fn a_node_that_has_lost_the_lead_does_not_pass_on_the_command_of_another_node() {
    let (follower, forwarder) = forwarder(Vec::new());
    let mut list = CommandList::default();
    list.add(INCR).unwrap();
    let request = Arc::new(CommandRequest::of(list));
    let origin = Origin {
        is_from_other_node: true,
        ..Origin::default()
    };
    let (caller, unblock) = (Caller::UNRESTRICTED, Unblock::default());
    let answer = forwarder
        .redis
        .execute_here(&caller, &request, origin, &unblock);
    let failure = failure_of(answer.await.map(Option::unwrap));
    assert_eq!(failure.code, Code::NoLeader);
    assert_eq!(follower.proposals(), 0);
}

#[tokio::test]
async fn a_script_that_has_completed_before_survives_a_failover() {
    let (follower, forwarder) = forwarder(vec![
        Fate::Answered(replied(":1\r\n")),
        Fate::LostBeforeCommit,
        Fate::Answered(replied(":2\r\n")),
    ]);
    assert_eq!(reply_of(run(&forwarder, &[SCRIPT]).await), ":1\r\n");
    assert_eq!(reply_of(run(&forwarder, &[SCRIPT]).await), ":2\r\n");
    assert_eq!(follower.sent().len(), 3);
}

#[tokio::test]
async fn an_answer_that_does_not_fit_leaves_the_outcome_unknown() {
    // The answer to a pipeline must say where each reply ends.
    for fate in [Fate::Garbled, Fate::Answered(replied(":1\r\n"))] {
        let (follower, forwarder) = forwarder(vec![fate]);
        let failure = failure_of(run(&forwarder, &[INCR, INCR]).await);
        assert_eq!(failure.code, Code::OutcomeUnknown);
        assert_eq!(follower.sent().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_script_is_cancelled_if_its_client_gave_up_and_else_only_unblocked() {
    for has_given_up in [true, false] {
        let (follower, forwarder) = forwarder(vec![Fate::Queued(replied(":1\r\n"))]);
        let mut list = CommandList::default();
        list.add(SCRIPT).unwrap();
        let request = Arc::new(CommandRequest::of(list));
        let client = Cancellation::of_client(|| false);
        let unblock = Unblock::default();
        let script = forwarder.execute_in_cluster(&Caller::UNRESTRICTED, &request, &unblock);
        let disconnect = async {
            tokio::time::sleep(MIN_GIVE_UP_TIME / 2).await;
            if has_given_up {
                client.record_departure();
            }
            unblock.set();
        };
        let (answer, ()) = tokio::join!(client.clone().scope(script), disconnect);
        assert_eq!(reply_of(answer), ":1\r\n");
        let is_cancelled = matches!(follower.ending.get(), Some(wire::Header::Cancel(_)));
        assert_eq!(is_cancelled, has_given_up);
        assert!(!client.is_cancelled(), "the rest of its pipeline must run");
    }
}
