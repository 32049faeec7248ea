//! Writes within one shard: the puts of a connection, and a call with an exactly-once slot.

use crate::bug::Bug;
use crate::case::Case;
use crate::shard::{Outcome, Part, Step, contains, members};
use crate::world::{Action, CALL_IDS, World};

/// The shards to which a router may send `write`.
fn routes(case: &Case, write: Part) -> impl Iterator<Item = usize> {
    members(case.possible_owners(write.keys().trailing_zeros() as usize))
}

impl World {
    pub(crate) fn write_actions(&self, case: &Case, actions: &mut Vec<Action>) {
        for (index, &put) in case.puts.iter().enumerate() {
            if !contains(self.connection.answered, index) {
                actions.extend(routes(case, put).map(|shard| Action::Put { index, shard }));
                if !contains(self.connection.retrying, index) {
                    break;
                }
            }
        }
        let Some(write) = case.call else {
            return;
        };
        for (id, in_flight) in self.call.in_flight.into_iter().enumerate() {
            let shards = members(in_flight);
            actions.extend(shards.map(|shard| Action::LateCall { shard, id }));
        }
        match self.call.sent_to.map(usize::from) {
            _ if usize::from(self.call.id) == CALL_IDS => {}
            None => actions.extend(routes(case, write).map(|shard| Action::SendCall { shard })),
            Some(_) if case.has(Bug::RepeatAtNewOwner) => {
                let owns = |shard: &usize| write.keys() & !self.shards[*shard].owned == 0;
                let owners = routes(case, write).filter(owns);
                actions.extend(owners.map(|shard| Action::RepeatCall { shard }));
            }
            Some(shard) => actions.push(Action::RepeatCall { shard }),
        }
    }

    pub(crate) fn put(&mut self, case: &Case, index: usize, shard: usize) {
        match self.apply(case, shard, Step::Write(case.puts[index])) {
            Outcome::WrongShard | Outcome::Locked => {
                self.connection.retrying |= u8::from(case.has(Bug::RetryOvertaken)) << index;
            }
            outcome => {
                self.connection.answered |= 1 << index;
                if outcome == Outcome::Applied {
                    let is_in_order = self.connection.applied >> index == 0;
                    self.check(crate::property::CONNECTION_ORDER, is_in_order);
                    self.connection.applied |= 1 << index;
                }
            }
        }
    }

    /// Sends the call with its current id. The answer never arrives.
    pub(crate) fn send_call(&mut self, shard: usize) {
        self.call.sent_to = Some(shard as u8);
        self.call.in_flight[usize::from(self.call.id)] |= 1 << shard;
    }

    pub(crate) fn late_call(&mut self, case: &Case, shard: usize, id: usize) {
        self.call.in_flight[id] &= !(1 << shard);
        self.run_call(case, shard, id);
    }

    /// Sends the call again, and hears the answer.
    pub(crate) fn repeat_call(&mut self, case: &Case, shard: usize) {
        let id = usize::from(self.call.id);
        self.call.sent_to = None;
        if self.run_call(case, shard, id) {
            self.call.id = CALL_IDS as u8;
        } else {
            self.call.id += 1;
            if !case.has(Bug::SlotLeftOpen) {
                self.call.slots[shard][id] = Some(false);
            }
        }
    }

    /// Whether the call has run on this shard, now or before.
    fn run_call(&mut self, case: &Case, shard: usize, id: usize) -> bool {
        if let (None, Some(write)) = (self.call.slots[shard][id], case.call)
            && self.apply(case, shard, Step::Write(write)) == Outcome::Applied
        {
            self.call.slots[shard][id] = Some(true);
            self.call.runs += 1;
        }
        self.call.slots[shard][id] == Some(true)
    }
}
