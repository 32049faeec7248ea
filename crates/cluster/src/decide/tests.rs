use firn_replica::{Member, Membership};

use super::*;
use crate::evidence::Caller;
use crate::progress::{Progress, Sighting};
use crate::replacement::{Answer, Answers, Outcome, Replacement, Roster};

const OWN: ClusterId = ClusterId(7);
const SETTINGS: Settings = Settings {
    identity: Identity {
        cluster: OWN,
        node: 1,
    },
    cluster_id: None,
    has_join: true,
    is_standby: false,
};

fn membership(voters: &[NodeId]) -> Membership {
    let member = |id| Member {
        address: format!("peer{id}"),
        http: format!("http{id}"),
        resp: String::new(),
    };
    Membership {
        voters: vec![voters.iter().copied().collect()],
        nodes: voters.iter().map(|&id| (id, member(id))).collect(),
    }
}

fn healthy() -> Evidence {
    let mut evidence = Evidence::default();
    evidence.set_membership(1, membership(&[1, 2, 3]));
    evidence.has_caught_up = true;
    evidence.shard.shard = Some(1);
    evidence
}

fn record(intent: Intent, position: Option<u64>, voters: &[NodeId]) -> Replacement {
    Replacement {
        cluster: OWN,
        position,
        members: Roster::of(&membership(voters)),
        intent,
        is_confirmed: false,
    }
}

fn name(decision: &Decision) -> &'static str {
    match &decision.verdict {
        Verdict::Fenced(fence) => fence.reason.name(),
        other => other.name(),
    }
}

#[test]
fn every_combination_of_findings_has_the_first_state_and_the_fewest_rights() {
    const NOTICE: Caller = Caller {
        cluster: OWN,
        shard: None,
        node: REPLACED_NODE,
    };
    // The letters are the rights: to run, serve, administer and call shards.
    type Row = (&'static str, &'static str, fn(&mut Evidence));
    let rows: [Row; 12] = [
        ("diverged", "a", |it| it.divergence = Some("x".into())),
        ("replaced", "a", |it| it.caller = Some(NOTICE)),
        ("copy", "a", |it| it.twin_at = Some("x".into())),
        ("removed", "rac", |it| it.membership = membership(&[2, 3])),
        ("original_serves", "ra", |it| {
            it.shard.original_at = Some("x".into())
        }),
        ("removed", "rac", |it| it.shard.has_left = true),
        ("replaced", "rac", |it| {
            it.shard.listed_cluster = Some("x".into())
        }),
        ("no_login", "rc", |it| it.lacking_logins = vec!["x"]),
        ("checking", "ra", |it| it.is_shard_unchecked = true),
        ("no_leader", "rsac", |it| it.lag = Some("x".into())),
        ("suspended", "rsac", |it| it.shard.is_suspended = true),
        ("joining", "rsac", |it| it.was_voter = false),
    ];
    for bits in 0..1 << rows.len() {
        let found = (0..rows.len()).filter(|at| bits >> at & 1 == 1);
        let found = Vec::from_iter(found.map(|at| rows[at]));
        let mut evidence = healthy();
        found.iter().for_each(|row| row.2(&mut evidence));
        let decision = decide(&State::default(), &SETTINGS, &evidence);
        assert_eq!(
            name(&decision),
            found.first().map_or("serving", |row| row.0)
        );
        let may = |right| found.iter().all(|row| row.1.contains(right));
        assert_eq!(decision.voting != Voting::Suspended, may('r'));
        assert_eq!(decision.may_serve, may('s'));
        assert_eq!(decision.may_administer, may('a'));
        assert_eq!(decision.may_call_shards, may('c'));
        // A fence that stops the node outlasts its evidence, until it is lifted.
        let mut state = decision.state;
        assert_eq!(decide(&state, &SETTINGS, &healthy()).may_serve, may('r'));
        state.resume(true).unwrap();
        assert_eq!(
            decide(&state, &SETTINGS, &healthy()).verdict,
            Verdict::Serving
        );
    }
}

#[test]
fn a_stranger_fences_only_with_a_record_that_concerns_this_cluster() {
    let mut state = State::default();
    state.seeds.insert("retired".into(), "peer9".into());
    let recovered = record(Intent::Unstated, Some(5), &[1, 2, 3]);
    for (address, record, expected) in [
        ("peer2", None, "replaced"),
        ("http2", None, "replaced"),
        ("other", None, "serving"),
        (
            "other",
            Some(record(Intent::Unstated, None, &[1, 2, 3])),
            "serving",
        ),
        (
            "other",
            Some(record(Intent::Unstated, Some(5), &[3, 8, 9])),
            "serving",
        ),
        ("other", Some(recovered.clone()), "replaced"),
        ("retired", Some(recovered), "serving"),
        (
            "retired",
            Some(record(Intent::Replace, None, &[])),
            "replaced",
        ),
    ] {
        let mut evidence = healthy();
        evidence.successors.insert(
            address.into(),
            Successor {
                finding: String::new(),
                record,
            },
        );
        assert_eq!(
            name(&decide(&state, &SETTINGS, &evidence)),
            expected,
            "{evidence:?}"
        );
    }
}

#[test]
fn the_intent_and_the_answers_decide_what_a_copy_becomes() {
    let minority = Answers::from([(1, Answer::Running)]);
    let majority = Answers::from([(1, Answer::Running), (2, Answer::Running)]);
    let ready = Answers::from([(3, Answer::Serving)]);
    for (intent, position, with_quorum, without) in [
        (Intent::Clone, None, "clone", "clone"),
        (Intent::Unstated, None, "clone", "replace"),
        (Intent::Unstated, Some(5), "refuse", "replace"),
        (Intent::Replace, None, "refuse", "replace"),
        (Intent::Force, Some(5), "replace", "replace"),
    ] {
        for (answers, expected) in [
            (&minority, without),
            (&majority, with_quorum),
            (&ready, with_quorum),
        ] {
            let mut state = State::default();
            let record = record(intent, position, &[1, 2, 3]);
            let outcome = record.outcome(answers, None);
            state.settle(record, &outcome);
            assert_eq!(outcome == Outcome::Replace, expected == "replace");
            assert_eq!(state.refusal().is_some(), expected == "refuse");
            assert_eq!(state.predecessors.is_empty(), expected == "clone");
        }
    }
    let unclear = record(Intent::Unstated, None, &[]).outcome(&Answers::new(), None);
    assert!(matches!(unclear, Outcome::Unclear(_)));
    let renamed =
        |answers| record(Intent::Unstated, None, &[1, 2, 3]).outcome(answers, Some(ClusterId(8)));
    assert!(matches!(renamed(&minority), Outcome::Unclear(_)));
    let shards = vec![Outcome::Replace, unclear, renamed(&majority)];
    assert!(matches!(Outcome::of_store(shards), Some(Outcome::Clone(_))));
}

#[test]
fn an_older_copy_does_not_outvote_the_learners_that_have_been_promoted_since() {
    let decision = |own_voters: &[NodeId], present_voters: &[NodeId]| {
        let mut old = membership(&[1, 2, 3]);
        old.voters = membership(own_voters).voters;
        let mut evidence = Evidence {
            resumed_at: Some(5),
            last: Some((1, 5)),
            ..Evidence::default()
        };
        evidence.set_membership(1, old);
        let answer = |index, voters: &[NodeId]| Progress {
            last: Some((1, index)),
            seen: [(1, index)].into(),
            voters: voters.iter().copied().collect(),
            ..Progress::default()
        };
        evidence.add_answers([(2, answer(5, own_voters)), (3, answer(9, present_voters))].into());
        decide(&State::default(), &SETTINGS, &evidence)
    };
    assert_eq!(name(&decision(&[1], &[1, 3, 4])), "copy");
    assert_eq!(decision(&[1], &[1]).voting, Voting::ALL);
    assert_eq!(
        decision(&[1, 2], &[1, 2, 3, 4, 5]).voting,
        Voting::Only([3].into())
    );
}

#[test]
fn the_progress_of_the_last_removed_nodes_is_remembered() {
    let seen = Sighting { index: 9, run: 1 };
    let state = State {
        members: (2..100).map(|id| (id, seen)).collect(),
        ..State::default()
    };
    let kept = decide(&state, &SETTINGS, &healthy()).state.members;
    assert!(kept.into_keys().eq([2, 3].into_iter().chain(84..100)));
}

#[test]
fn only_force_replaces_a_member_that_cannot_be_asked() {
    let answers = Answers::from([(2, Answer::Unknown)]);
    for intent in [Intent::Unstated, Intent::Replace, Intent::Force] {
        let is_forced = intent == Intent::Force;
        let restore = record(intent, None, &[1, 2, 3]);
        let outcome = restore.outcome(&answers, None);
        let mut state = State::default();
        state.note_restore(restore.clone(), &outcome);
        assert!(state.refusal().is_none() && state.pending_replacement().is_some());
        state.settle(restore.clone(), &outcome);
        assert_eq!(state.refusal().is_none(), is_forced);
        assert_eq!(state.take_over(restore, &answers).is_ok(), is_forced);
        let recovery = record(intent, Some(5), &[1, 2, 3]);
        assert_eq!(state.begin_recovery(recovery, &answers).is_ok(), is_forced);
    }
}
