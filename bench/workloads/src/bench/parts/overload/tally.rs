//! Counts what became of the requests. Each counts in the slot of time in which it began.

use std::time::Duration;

pub(super) const SLOT: Duration = Duration::from_millis(250);

/// The number of slots in this time.
pub(super) const fn slots(time: Duration) -> usize {
    (time.as_millis() / SLOT.as_millis()) as usize
}

#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Timely,
    Refused,
    /// The client closed the connection at its timeout.
    Abandoned,
    /// The other side closed the connection without a whole reply.
    Dropped,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Tally {
    /// The requests that were due, but that the generator could not begin.
    pub(super) skipped: u64,
    pub(super) offered: u64,
    pub(super) timely: u64,
    pub(super) refused: u64,
    pub(super) abandoned: u64,
    pub(super) dropped: u64,
}

impl Tally {
    pub(super) fn add(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Timely => self.timely += 1,
            Outcome::Refused => self.refused += 1,
            Outcome::Abandoned => self.abandoned += 1,
            Outcome::Dropped => self.dropped += 1,
        }
    }

    /// Whether each request has its outcome.
    pub(super) fn is_complete(&self) -> bool {
        self.timely + self.refused + self.abandoned + self.dropped == self.offered
    }
}

/// The rate of one count over these slots.
pub(super) fn per_second(tallies: &[Tally], count: fn(&Tally) -> u64) -> f64 {
    let seconds = SLOT.as_secs_f64() * tallies.len() as f64;
    tallies.iter().map(count).sum::<u64>() as f64 / seconds
}
