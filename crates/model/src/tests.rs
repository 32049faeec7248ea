//! Exhaustive searches of the protocol as built, and a counterexample for each planted bug. `--nocapture` prints the
//! numbers of states and the counterexamples.

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

use crate::property::*;
use crate::{Batch, Bug, Case, CollectionCase, Move, Part};

const A: u8 = 0b01;
const B: u8 = 0b10;

const fn put(writes: u8, value: u8) -> Part {
    put_if_unchanged(writes, value, 0)
}

const fn put_if_unchanged(writes: u8, value: u8, checks: u8) -> Part {
    Part {
        writes,
        value,
        checks,
    }
}

const fn moves(keys: u8, from: u8, to: u8) -> Move {
    Move { keys, from, to }
}

const fn batch(home: u8, write: Part) -> Batch {
    Batch {
        write,
        home,
        prepares_home: false,
    }
}

const fn third_try(home: u8, write: Part) -> Batch {
    Batch {
        prepares_home: true,
        ..batch(home, write)
    }
}

const EMPTY: Case = Case {
    owners: [0, 1],
    moves: &[],
    repeats_copies: false,
    batches: &[],
    puts: &[],
    call: None,
    gets: true,
    scans: false,
    bug: None,
};

/// A participant's key moves to a third shard.
const MOVE_AND_BATCH: Case = Case {
    moves: &[moves(A, 0, 2)],
    batches: &[batch(1, put_if_unchanged(A | B, 2, B))],
    puts: &[put(A, 3)],
    ..EMPTY
};

/// The home's key moves away, and the home keeps the record.
const HOME_MOVES: Case = Case {
    moves: &[moves(A, 0, 1)],
    batches: &[third_try(0, put_if_unchanged(A | B, 2, A))],
    puts: &[put(A, 3)],
    ..EMPTY
};

/// A new leader moves a piece of two keys again, while the old leader's mover lives on.
const TWO_MOVERS: Case = Case {
    owners: [0, 0],
    moves: &[moves(A | B, 0, 1), moves(A | B, 0, 1)],
    repeats_copies: true,
    puts: &[put_if_unchanged(A, 2, A), put(B, 0), put(A, 3)],
    ..EMPTY
};

const THERE_AND_BACK: Case = Case {
    moves: &[moves(A, 0, 1), moves(A, 1, 0), moves(A, 0, 1)],
    repeats_copies: true,
    puts: &[put(A, 2), put(A, 0), put(A, 3)],
    ..EMPTY
};

const ONWARD: Case = Case {
    moves: &[moves(A, 0, 1), moves(A, 1, 2), moves(A, 2, 0)],
    repeats_copies: true,
    puts: &[put(A, 2), put(A, 3)],
    ..EMPTY
};

/// The home has none of the keys.
const ONE_BATCH: Case = Case {
    batches: &[batch(2, put(A | B, 2))],
    puts: &[put(A, 3)],
    ..EMPTY
};

const TWO_BATCHES: Case = Case {
    batches: &[batch(0, put(A | B, 2)), batch(1, put_if_unchanged(B, 3, A))],
    puts: &[put(B, 4)],
    ..EMPTY
};

const SCANS: Case = Case {
    moves: &[moves(A, 0, 1), moves(A, 1, 0)],
    batches: &[batch(1, put(A | B, 2))],
    gets: false,
    scans: true,
    ..EMPTY
};

const CALLS: Case = Case {
    moves: &[moves(A, 0, 1), moves(A, 1, 0)],
    call: Some(put(A, 2)),
    ..EMPTY
};

/// A new leader moves a participant's key again, beside the old mover and a batch.
const TWO_MOVERS_AND_BATCH: Case = Case {
    moves: &[moves(A, 0, 2), moves(A, 0, 2)],
    ..MOVE_AND_BATCH
};

/// A key leaves the home and returns, so a late Prepare or Commit may pass the fence after all.
const BACK_DURING_BATCH: Case = Case {
    moves: &[moves(A, 0, 1), moves(A, 1, 0)],
    batches: &[batch(0, put_if_unchanged(A | B, 2, A))],
    ..HOME_MOVES
};

const MOVE_AND_TWO_BATCHES: Case = Case {
    moves: &[moves(A, 0, 2)],
    puts: &[],
    ..TWO_BATCHES
};

const LARGE: Case = Case {
    moves: &[moves(A, 0, 1), moves(A, 1, 0)],
    ..TWO_BATCHES
};

/// Visits every state. All properties must hold.
fn verify<M>(model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_dfs().join();
    let mut discoveries = checker.discoveries();
    let success = discoveries.remove(SUCCESS);
    if let Some((name, path)) = discoveries.iter().min_by_key(|(name, _)| **name) {
        panic!("violated: {name}\n{path}");
    }
    assert!(success.is_some(), "never: {SUCCESS}");
    println!("{} states", checker.unique_state_count());
}

/// Searches until `property` is violated, which must happen.
fn refute<M>(model: M, property: &'static str)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let wanted = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(wanted).spawn_bfs().join();
    let path = checker.discovery(property);
    let path = path.unwrap_or_else(|| panic!("no counterexample to: {property}"));
    println!("violated: {property}");
    // The checker reports the last counterexample that it saw, which may go on after the violation.
    let holds = checker.model().property(property).condition;
    let steps = path.into_vec().into_iter();
    let steps = steps.take_while(|(state, _)| holds(checker.model(), state));
    for action in steps.filter_map(|(_, action)| action) {
        println!("- {action:?}");
    }
}

macro_rules! verified {
    ($($name:ident: $case:expr;)*) => {$(
        #[test]
        fn $name() {
            verify($case);
        }
    )*};
}

verified! {
    a_participants_key_moves_during_a_batch: MOVE_AND_BATCH;
    the_homes_key_moves_during_a_batch: HOME_MOVES;
    an_old_mover_runs_beside_a_new_one: TWO_MOVERS;
    a_piece_moves_there_and_back: THERE_AND_BACK;
    a_piece_moves_on_through_three_shards: ONWARD;
    the_home_has_none_of_the_keys: ONE_BATCH;
    two_batches_conflict: TWO_BATCHES;
    two_batches_conflict_beside_a_move: MOVE_AND_TWO_BATCHES;
    two_movers_run_beside_a_batch: TWO_MOVERS_AND_BATCH;
    a_key_leaves_and_returns_during_a_batch: BACK_DURING_BATCH;
    scans_run_beside_a_move_and_a_batch: SCANS;
    a_call_is_repeated_while_its_key_moves: CALLS;
    a_collection_moves_beside_garbage_collection: CollectionCase::default();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: cargo xtask shard-model"]
    fn two_batches_conflict_during_a_move_there_and_back() {
        verify(LARGE);
    }
}

/// Each bug is planted in a case that is verified without it.
mod planted {
    use super::*;

    macro_rules! refuted {
        ($($name:ident: $bug:ident in $case:expr => $property:expr;)*) => {$(
            #[test]
            fn $name() {
                let mut case = $case;
                case.bug = Some(Bug::$bug);
                refute(case, $property);
            }
        )*};
    }

    const COLLECTION: CollectionCase = CollectionCase { bug: None };

    refuted! {
        fence_after_conditions: FenceAfterConditions in TWO_MOVERS => TRUE_CONDITIONS;
        fence_not_rebuilt: FenceNotRebuilt in ONWARD => NO_WRITE_LOST;
        frozen_piece_takes_write: FrozenPieceTakesWrite in TWO_MOVERS => NO_WRITE_LOST;
        copy_before_resolve: CopyBeforeResolve in MOVE_AND_BATCH => NO_WRITE_LOST;
        accept_before_release: AcceptBeforeRelease in TWO_MOVERS => AT_MOST_ONE_OWNER;
        thaw_after_release: ThawAfterRelease in TWO_MOVERS => OWNER_AT_REST;
        discard_after_timeout: DiscardAfterTimeout in TWO_MOVERS => OWNER_AT_REST;
        discard_after_refused_release: DiscardAfterRefusedRelease in TWO_MOVERS => OWNER_AT_REST;
        open_over_owned_keys: OpenOverOwnedKeys in TWO_MOVERS => NO_WRITE_LOST;
        copy_without_open_piece: CopyWithoutOpenPiece in TWO_MOVERS => NO_WRITE_LOST;
        release_ignores_piece_id: ReleaseIgnoresPieceId in TWO_MOVERS => OWNER_AT_REST;
        open_keeps_counter: OpenKeepsCounter in TWO_MOVERS => VERSIONS_GROW;
        freeze_twice: FreezeTwice in TWO_MOVERS => NO_WRITE_LOST;
        open_twice: OpenTwice in ONWARD => AT_MOST_ONE_OWNER;
        rows_by_key_range: RowsByKeyRange in COLLECTION => NO_WRITE_LOST;
        rows_before_head: RowsBeforeHead in COLLECTION => NO_WRITE_LOST;
        rows_under_old_id: RowsUnderOldId in COLLECTION => NO_WRITE_LOST;
        collector_writes_head: CollectorWritesHead in COLLECTION => NOTHING_LEFT;
        scan_returns_incoming_keys: ScanReturnsIncomingKeys in SCANS => LINEARIZABLE_SCANS;
        scan_skips_confirm: ScanSkipsConfirm in SCANS => LINEARIZABLE_SCANS;
        repeat_at_new_owner: RepeatAtNewOwner in CALLS => CALLS_RUN_ONCE;
        slot_left_open: SlotLeftOpen in CALLS => CALLS_RUN_ONCE;
        retry_overtaken: RetryOvertaken in ONWARD => CONNECTION_ORDER;
        abort_without_record: AbortWithoutRecord in ONE_BATCH => ATOMIC_BATCHES;
        commit_after_deadline: CommitAfterDeadline in ONE_BATCH => ATOMIC_BATCHES;
        forget_before_finish: ForgetBeforeFinish in ONE_BATCH => ATOMIC_BATCHES;
        forget_aborted_early: ForgetAbortedEarly in ONE_BATCH => ATOMIC_BATCHES;
        leader_forgets_early: LeaderForgetsEarly in ONE_BATCH => TRUE_ANSWERS;
        expired_means_failed: ExpiredMeansFailed in ONE_BATCH => TRUE_ANSWERS;
        prepare_twice: PrepareTwice in ONE_BATCH => NO_WRITE_LOST;
        commit_twice: CommitTwice in TWO_BATCHES => TRUE_ANSWERS;
        condition_not_locked: ConditionNotLocked in TWO_BATCHES => TRUE_CONDITIONS;
        write_ignores_intent: WriteIgnoresIntent in ONE_BATCH => NO_WRITE_LOST;
        get_ignores_intent: GetIgnoresIntent in ONE_BATCH => LINEARIZABLE_GETS;
        get_checks_owner_once: GetChecksOwnerOnce in MOVE_AND_BATCH => LINEARIZABLE_GETS;
    }
}
