//! The command line of `workloads overload`.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::matrix::{Load, Request, Setup};
use crate::Result;
use crate::cpu_quota::CpuQuota;

const SECONDS: RangeInclusive<u64> = 1..=3_600;
const FACTORS: RangeInclusive<f64> = 0.1..=100.0;
const COUNTED: Duration = Duration::from_secs(3);

/// The cells of a run. An empty list selects all.
#[derive(Default)]
pub(super) struct Selection {
    setups: Vec<Setup>,
    requests: Vec<Request>,
    loads: Vec<Load>,
    pub(super) cpu_percent: Option<u64>,
    counted: Option<Duration>,
}

fn or_all<T: Clone>(selected: &[T], all: &[T]) -> Vec<T> {
    if selected.is_empty() {
        all.to_vec()
    } else {
        selected.to_vec()
    }
}

fn number(flag: &str, text: Option<&str>, range: RangeInclusive<u64>) -> Result<u64> {
    match text.map(str::parse) {
        Some(Ok(number)) if range.contains(&number) => Ok(number),
        _ => Err(format!(
            "{flag} needs a number from {} to {}",
            range.start(),
            range.end()
        )
        .into()),
    }
}

impl Selection {
    pub(super) fn parse(args: &[&str]) -> Result<Self> {
        let mut selection = Self::default();
        let mut args = args.iter().copied();
        while let Some(arg) = args.next() {
            if arg == "--cpu" {
                selection.cpu_percent = Some(number(arg, args.next(), CpuQuota::PERCENTS)?);
            } else if arg == "--seconds" {
                let seconds = number(arg, args.next(), SECONDS)?;
                selection.counted = Some(Duration::from_secs(seconds));
            } else if let Some(setup) = Setup::ALL.iter().find(|it| it.name() == arg) {
                selection.setups.push(*setup);
            } else if let Some(request) = Request::ALL.iter().find(|it| it.name() == arg) {
                selection.requests.push(*request);
            } else if arg == "pause" {
                selection.loads.push(Load::Pause);
            } else if let Some(Ok(factor)) = arg.strip_suffix('x').map(str::parse)
                && FACTORS.contains(&factor)
            {
                selection.loads.push(Load::Times(factor));
            } else {
                return Err(format!("no set-up, request, load or flag {arg:?}; see --help").into());
            }
        }
        Ok(selection)
    }

    pub(super) fn setups(&self) -> Vec<Setup> {
        or_all(&self.setups, &Setup::ALL)
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        or_all(&self.requests, &Request::ALL)
    }

    pub(super) fn loads(&self, request: Request) -> Vec<Load> {
        or_all(&self.loads, &request.loads())
    }

    /// For how long the requests of a steady load count.
    pub(super) fn counted(&self) -> Duration {
        self.counted.unwrap_or(COUNTED)
    }
}
