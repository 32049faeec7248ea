//! The figures of one cell, and whether they can be trusted.

use std::fmt;
use std::time::Duration;

use super::matrix::{Load, Request, Setup};
use super::tally::{Tally, per_second};

/// A recovery of this length stands for any that is not shorter.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(8);
const MIN_OFFERED_PERCENT: f64 = 97.0;
const MIN_SATURATION_PERCENT: f64 = 85.0;

pub(super) const HEADING: &str =
    "set-up   request   load    CPU capacity  offered   timely  refused abandoned  dropped  share";

#[derive(Clone, Copy)]
pub(super) struct Capacity {
    pub(super) per_second: f64,
    /// How much of their CPU quota the servers used for it.
    pub(super) saturation_percent: f64,
}

pub(super) struct Cell {
    pub(super) setup: Setup,
    pub(super) request: Request,
    pub(super) load: Load,
    pub(super) cpu_percent: u64,
    pub(super) capacity: Capacity,
    /// The slots that count.
    pub(super) tallies: Vec<Tally>,
    pub(super) recovery: Option<Duration>,
    pub(super) became_leader: bool,
}

pub(crate) fn recovery_text(seconds: f64) -> String {
    if seconds >= RECOVERY_LIMIT.as_secs_f64() {
        return format!("not in {} s", RECOVERY_LIMIT.as_secs());
    }
    format!("{seconds} s")
}

impl Cell {
    pub(super) fn offered_per_second(&self) -> f64 {
        per_second(&self.tallies, |tally| tally.offered)
    }

    /// The timely replies, as a share of the capacity.
    pub(super) fn timely_percent(&self) -> f64 {
        100.0 * per_second(&self.tallies, |tally| tally.timely) / self.capacity.per_second
    }

    /// Why the result could flatter the servers. Empty if it is sound.
    pub(super) fn flaws(&self) -> Vec<String> {
        let mut flaws = Vec::new();
        let due = per_second(&self.tallies, |tally| tally.offered + tally.skipped);
        let offered_percent = 100.0 * self.offered_per_second() / due.max(f64::EPSILON);
        if offered_percent < MIN_OFFERED_PERCENT {
            flaws.push(format!(
                "only {offered_percent:.0} % of the load was offered"
            ));
        }
        let saturation = self.capacity.saturation_percent;
        if saturation < MIN_SATURATION_PERCENT {
            flaws.push(format!(
                "the capacity took only {saturation:.0} % of the CPU quota"
            ));
        }
        if self.became_leader {
            flaws.push("the follower became the leader".to_owned());
        }
        flaws
    }
}

/// A line below [`HEADING`].
impl fmt::Display for Cell {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:8} {:9} {:5} {:3} % {:8.0} {:8.0} {:8.0} {:8.0} {:9.0} {:8.0}  ",
            self.setup.name(),
            self.request.name(),
            self.load,
            self.cpu_percent,
            self.capacity.per_second,
            self.offered_per_second(),
            per_second(&self.tallies, |tally| tally.timely),
            per_second(&self.tallies, |tally| tally.refused),
            per_second(&self.tallies, |tally| tally.abandoned),
            per_second(&self.tallies, |tally| tally.dropped),
        )?;
        let flaws = self.flaws();
        if !flaws.is_empty() {
            return write!(formatter, "void: {}", flaws.join("; "));
        }
        match self.recovery {
            Some(time) => write!(formatter, "recovery: {}", recovery_text(time.as_secs_f64())),
            None => write!(formatter, "{:3.0} %", self.timely_percent()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_that_fell_short_of_its_schedule_has_no_share() {
        let mut cell = Cell {
            setup: Setup::Direct,
            request: Request::Get,
            load: Load::Times(2.0),
            cpu_percent: 10,
            capacity: Capacity {
                per_second: 400.0,
                saturation_percent: 100.0,
            },
            tallies: vec![Tally {
                offered: 200,
                timely: 60,
                ..Tally::default()
            }],
            recovery: None,
            became_leader: false,
        };
        assert!(cell.to_string().ends_with(" 60 %"));
        cell.tallies[0].skipped = 50;
        assert!(
            cell.to_string()
                .ends_with("void: only 80 % of the load was offered")
        );
    }
}
