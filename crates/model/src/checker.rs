//! A [`Case`] as a stateright model: its transitions and its properties.

use stateright::{Model, Property};

use crate::bug::Bug;
use crate::case::Case;
use crate::property;
use crate::shard::{ABSENT, KEYS, SHARDS, Shard, Step, contains};
use crate::world::{Action, Coordinator, Delivered, Delivery, Message, Mover, World};

/// More rounds of the background tasks than any recovery needs.
const HEALING_ROUNDS: usize = 8;

impl Model for Case {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(self)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.at_rest {
            return;
        }
        let messages = world.network.iter();
        actions.extend(messages.map(|&message| Action::Deliver(Delivered(message))));
        world.mover_actions(self, actions);
        world.commit_actions(self, actions);
        world.write_actions(self, actions);
        world.read_actions(self, actions);
        if self.has(Bug::FenceNotRebuilt) {
            actions.extend((0..SHARDS).map(|shard| Action::KeepFence { shard }));
        }
        actions.push(Action::Heal);
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = last.clone();
        match action {
            Action::Deliver(Delivered(message)) => world.deliver(self, message),
            Action::StartMove => world.start_move(self),
            Action::TakeSnapshot { piece } => world.take_snapshot(self, piece),
            Action::StartBatch { txn, map } => world.start_batch(self, txn, map),
            Action::CoordinatorTimesOut { txn } => world.coordinator_times_out(self, txn),
            Action::DeadlinePasses { txn } => {
                world.shards[usize::from(self.batches[txn].home)].expired |= 1 << txn;
            }
            Action::Put { index, shard } => world.put(self, index, shard),
            Action::SendCall { shard } => world.send_call(shard),
            Action::RepeatCall { shard } => world.repeat_call(self, shard),
            Action::LateCall { shard, id } => world.late_call(self, shard, id),
            Action::Get { key, shard } => world.start_get(self, key, shard),
            Action::ResumeGet => world.resume_get(self),
            Action::Mark { shard } => world.mark(shard),
            Action::Confirm { shard } => world.confirm(self, shard),
            // A replica falls behind here. It catches up by a snapshot, and then leads the shard.
            Action::KeepFence { shard } => {
                world.shards[shard].stale_fence = Some(world.shards[shard].fence(self.bug));
            }
            Action::Heal => return Some(world.heal(self)),
        }
        if world == *last {
            return None;
        }
        world.run_background_tasks(self);
        world.drop_outdated_scan(self);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        macro_rules! never_violated {
            ($name:expr) => {
                Property::always($name, |_, world: &World| !world.violated.contains(&$name))
            };
        }
        vec![
            Property::always(property::AT_MOST_ONE_OWNER, |_, world: &World| {
                (0..KEYS).all(|key| world.owners(key).count() <= 1)
            }),
            Property::always(property::OWNER_AT_REST, |_, world: &World| {
                !world.at_rest || (0..KEYS).all(|key| world.owners(key).count() > 0)
            }),
            Property::always(property::NO_WRITE_LOST, no_write_is_lost),
            Property::always(property::ATOMIC_BATCHES, |_, world: &World| {
                world.txns.iter().all(|txn| {
                    if txn.committed {
                        !txn.dropped
                    } else {
                        txn.written == 0
                    }
                })
            }),
            Property::always(property::TRUE_ANSWERS, |_, world: &World| {
                world.txns.iter().all(|txn| {
                    if txn.committed {
                        txn.coordinator != Coordinator::Failed
                    } else {
                        txn.coordinator != Coordinator::Succeeded
                    }
                })
            }),
            Property::always(property::CALLS_RUN_ONCE, |_, world: &World| {
                world.call.runs <= 1
            }),
            Property::always(property::NOTHING_LEFT, |_, world: &World| {
                !world.at_rest || world.shards.iter().all(is_clean)
            }),
            never_violated!(property::TRUE_CONDITIONS),
            never_violated!(property::LINEARIZABLE_GETS),
            never_violated!(property::LINEARIZABLE_SCANS),
            never_violated!(property::VERSIONS_GROW),
            never_violated!(property::CONNECTION_ORDER),
            Property::sometimes(property::SUCCESS, all_succeeded),
        ]
    }
}

impl World {
    fn deliver(&mut self, case: &Case, message: Message) {
        if message.kind != Delivery::Repeated {
            self.network.retain(|other| *other != message);
        }
        let shard = usize::from(message.to);
        let outcome = self.apply(case, shard, message.step);
        match message.step {
            _ if message.kind == Delivery::Abandoned => {}
            Step::Prepare { txn, .. } => self.prepare_answered(case, txn.into(), shard, outcome),
            Step::Commit { txn, .. } => self.commit_answered(case, txn.into(), outcome),
            Step::Abort { txn } if message.kind == Delivery::Once => {
                self.outcome_learned(case, txn.into(), outcome);
            }
            Step::Abort { txn } => self.resolver_answered(case, txn.into(), outcome),
            Step::Finish { txn, commit } => {
                self.finish_answered(txn.into(), shard, commit, outcome);
            }
            Step::Open { piece, .. } => self.continue_copy(case, piece, 0, outcome),
            Step::Copy { piece, key, .. } => self.continue_copy(case, piece, key + 1, outcome),
            Step::Release(piece) => self.release_answered(case, piece, outcome),
            Step::Accept(piece) => self.accept_answered(case, piece),
            _ => {}
        }
    }

    fn run_background_tasks(&mut self, case: &Case) {
        self.resolve(case);
        self.recover_pieces(case);
    }

    fn heal(mut self, case: &Case) -> Self {
        self.network.clear();
        self.opened = 0;
        for (txn, batch) in case.batches.iter().enumerate() {
            self.shards[usize::from(batch.home)].expired |= 1 << txn;
            self.txns[txn].finished = 0;
        }
        for _ in 0..HEALING_ROUNDS {
            if self.shards.iter().all(is_clean) {
                break;
            }
            self.run_background_tasks(case);
            for message in self.network.clone() {
                self.deliver(case, message);
            }
        }
        Self {
            shards: self.shards,
            txns: self.txns,
            expected: self.expected,
            violated: self.violated,
            at_rest: true,
            ..Self::default()
        }
    }
}

fn no_write_is_lost(_: &Case, world: &World) -> bool {
    (0..KEYS).all(|key| {
        world.owners(key).all(|shard| {
            shard.intents_on(1 << key) != 0 || shard.data[key].value == world.expected[key]
        })
    })
}

fn is_clean(shard: &Shard) -> bool {
    shard.outgoing.is_none()
        && shard.incoming.is_none()
        && shard.intents.iter().all(Option::is_none)
        && shard.records.iter().all(Option::is_none)
        && (0..KEYS).all(|key| contains(shard.owned, key) || shard.data[key].value == ABSENT)
}

fn all_succeeded(case: &Case, world: &World) -> bool {
    let mut batches = world.txns[..case.batches.len()].iter();
    let has_moved = case.moves.last().is_none_or(|last| {
        world.movers[case.moves.len() - 1] == Mover::Done
            && last.keys & !world.shards[usize::from(last.to)].owned == 0
    });
    has_moved
        && batches.all(|txn| txn.coordinator == Coordinator::Succeeded)
        && world.connection.applied.count_ones() as usize == case.puts.len()
        && world.call.runs == u8::from(case.call.is_some())
}
