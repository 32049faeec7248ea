//! The axes of plots.

/// A linear axis has at most so many steps.
const MAX_STEPS: f64 = 6.0;
/// A logarithmic axis that spans more than this factor has a tick only at each power of ten.
const WIDE_SPAN: f64 = 300.0;

#[derive(Clone, Copy)]
pub(super) enum Scale {
    /// Begins at zero.
    Linear,
    Logarithmic,
}

pub(super) struct Axis {
    pub(super) scale: Scale,
    /// In rising order, and not empty.
    pub(super) ticks: Vec<f64>,
}

/// These digits times each power of ten, in rising order.
fn round_values(digits: &[f64]) -> Vec<f64> {
    let multiples = |power| digits.iter().map(move |digit| digit * 10f64.powi(power));
    Vec::from_iter((-9..9).flat_map(multiples))
}

fn linear_ticks(highest: f64) -> Vec<f64> {
    let mut steps = round_values(&[1.0, 2.0, 5.0]).into_iter();
    let step = steps
        .find(|step| step * MAX_STEPS >= highest)
        .unwrap_or(highest);
    let count = (highest / step).ceil() as u32;
    Vec::from_iter((0..=count).map(|at| f64::from(at) * step))
}

fn logarithmic_ticks(lowest: f64, highest: f64) -> Vec<f64> {
    let all = if highest / lowest > WIDE_SPAN {
        round_values(&[1.0])
    } else {
        round_values(&[1.0, 2.0, 5.0])
    };
    let first = all.iter().rposition(|tick| *tick < lowest).unwrap_or(0);
    let last = all.iter().position(|tick| *tick > highest);
    all[first..=last.unwrap_or(all.len() - 1)].to_vec()
}

impl Axis {
    /// An axis whose ticks are round, and enclose all `values`.
    pub(super) fn around(scale: Scale, values: &[f64]) -> Self {
        let lowest = values.iter().copied().fold(f64::INFINITY, f64::min);
        let highest = values.iter().copied().fold(0.0, f64::max);
        let ticks = match scale {
            Scale::Linear => linear_ticks(highest),
            Scale::Logarithmic => logarithmic_ticks(lowest, highest),
        };
        Self { scale, ticks }
    }

    /// Where a value lies between the first tick and the last, from 0 to 1.
    pub(super) fn share(&self, value: f64) -> f64 {
        let distance = |value: f64| match self.scale {
            Scale::Linear => value - self.ticks[0],
            Scale::Logarithmic => (value / self.ticks[0]).ln(),
        };
        distance(value) / distance(self.ticks[self.ticks.len() - 1]).max(f64::EPSILON)
    }
}
