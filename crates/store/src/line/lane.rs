//! A lane: a queue that is first in, first out, with one newest-first turn for each request that it drops.
//!
//! A lane that keeps up drops nothing, so it serves in order. Under overload its oldest requests are about to time out,
//! and are dropped. It then serves the newest ones, which still have all of their time. No estimate is needed for that,
//! and one client that gives up changes the order only once.
//!
//! Beyond twice the capacity there are always such turns, so a patient request would starve. But it shows itself by
//! outliving a younger request. It then goes next.

use std::collections::BTreeMap;

/// A queue of `T`.
#[derive(Debug)]
pub struct Lane<T> {
    waiting: BTreeMap<u64, T>,
    last_ticket: u64,
    /// How often the newest request goes next. At most the number that wait, so the turns end with the overload.
    newest_turns: usize,
    /// The ticket of the last request that was dropped, until the next one is served.
    last_dropped: u64,
}

impl<T> Default for Lane<T> {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            last_ticket: 0,
            newest_turns: 0,
            last_dropped: 0,
        }
    }
}

impl<T> Lane<T> {
    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// How many requests wait.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a request, and returns the ticket with which it can be removed.
    pub fn push(&mut self, request: T) -> u64 {
        self.newest_turns = self.newest_turns.min(self.waiting.len());
        self.last_ticket += 1;
        self.waiting.insert(self.last_ticket, request);
        self.last_ticket
    }

    /// Takes the request that is served next.
    pub fn pop(&mut self) -> Option<T> {
        let (&oldest, _) = self.waiting.first_key_value()?;
        let is_oldest_patient = oldest < std::mem::take(&mut self.last_dropped);
        let next = if self.newest_turns > 0 && !is_oldest_patient {
            self.newest_turns -= 1;
            self.waiting.pop_last()
        } else {
            self.waiting.pop_first()
        };
        next.map(|(_, request)| request)
    }

    /// Takes the oldest request if `is_unwanted` says so.
    pub fn pop_oldest_if(&mut self, is_unwanted: impl FnOnce(&T) -> bool) -> Option<T> {
        let oldest = self.waiting.first_entry()?;
        is_unwanted(oldest.get()).then(|| oldest.remove())
    }

    /// Records that a request of this lane was dropped.
    pub fn record_drop(&mut self) {
        self.newest_turns += 1;
    }

    /// Forgets a request, whether or not it still waits.
    pub(super) fn remove(&mut self, ticket: u64, is_dropped: bool) {
        self.waiting.remove(&ticket);
        if is_dropped {
            self.last_dropped = ticket;
            self.record_drop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_drop_gives_the_newest_one_turn_until_the_lane_is_empty() {
        let mut lane = Lane::default();
        for request in 1..=5 {
            lane.push(request);
        }
        assert_eq!(lane.pop(), Some(1));
        lane.record_drop();
        assert_eq!([lane.pop(), lane.pop()], [Some(5), Some(2)]);
        for _ in 0..10 {
            lane.record_drop();
        }
        assert_eq!([lane.pop(), lane.pop()], [Some(4), Some(3)]);
        lane.push(6);
        lane.push(7);
        assert_eq!(lane.pop(), Some(6));
    }
}
