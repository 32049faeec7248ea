//! Figures as text, with no more digits than a run supports.

use crate::bench::results::Unit;

/// Two significant digits, or all before the point.
pub(super) fn rounded(value: f64) -> String {
    let decimals = match value {
        0.0 | 9.95.. => 0,
        0.995.. => 1,
        _ => 2,
    };
    format!("{value:.decimals$}")
}

/// Each suffix stands for a thousand times the one before.
fn scaled(value: f64, suffixes: &[&str]) -> String {
    if value >= 999.5 && suffixes.len() > 1 {
        return scaled(value / 1e3, &suffixes[1..]);
    }
    rounded(value) + suffixes[0]
}

pub(crate) fn abbreviated(count: f64) -> String {
    scaled(count, &["", "k", "M"])
}

pub(super) fn quantity(value: f64, unit: Unit) -> String {
    match unit {
        Unit::PerSecond => abbreviated(value) + "/s",
        Unit::Seconds => scaled(value * 1e6, &[" \u{b5}s", " ms", " s"]),
        Unit::Bytes => scaled(value, &[" B", " kB", " MB", " GB"]),
        Unit::Percent => format!("{value:.0} %"),
        Unit::Count => rounded(value),
    }
}
