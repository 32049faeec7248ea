//! The generated Markdown of the page.

use serde_json::Value;

use super::numbers::{quantity, rounded};
use crate::bench::parts::Part;
use crate::bench::results::{
    Figure, Metric, OWN, PREVIOUS, Results, SEND_DELAY, TIMELINE, Unit, distinct,
};

/// A smaller deficit would be shown as 1.0.
const LEAST_DEFICIT: f64 = 1.05;
/// Between smaller counts, a ratio is noise.
const LEAST_COUNT: f64 = 0.1;
/// A system that answered nothing is compared as if it had this rate.
const LEAST_RATE: f64 = 1.0;

pub(super) fn row(cells: &[&str]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

pub(super) fn head(cells: &[&str]) -> String {
    row(cells) + &"|---".repeat(cells.len()) + "|\n"
}

/// How many times better FirnDB's value is than a rival's.
fn lead(unit: Unit, own: f64, rival: f64) -> f64 {
    match unit {
        Unit::PerSecond | Unit::Percent => own.max(LEAST_RATE) / rival.max(LEAST_RATE),
        Unit::Count => rival.max(LEAST_COUNT) / own.max(LEAST_COUNT),
        Unit::Seconds | Unit::Bytes => rival / own,
    }
}

/// The figures of each row.
fn rows(results: &Results) -> Vec<Vec<&Figure>> {
    let mut rows = Vec::new();
    let figures = results.figures.iter().filter(|it| it.metric != TIMELINE);
    for label in distinct(figures.clone().map(|it| (&it.workload, it.metric))) {
        rows.push(
            figures
                .clone()
                .filter(|it| (&it.workload, it.metric) == label)
                .collect(),
        );
    }
    rows
}

/// The last of FirnDB's figures in a row, and that of the best rival.
struct Duel<'a> {
    own: &'a Figure,
    rival: &'a Figure,
}

impl<'a> Duel<'a> {
    fn of(row: &[&'a Figure]) -> Option<Self> {
        let own = row.iter().rfind(|figure| figure.is_own())?;
        if own.metric == SEND_DELAY {
            return None;
        }
        let rivals = row.iter().filter(|figure| !figure.is_own());
        rivals
            .map(|rival| Self { own, rival })
            .min_by(|a, b| a.lead().total_cmp(&b.lead()))
    }

    fn lead(&self) -> f64 {
        lead(self.own.metric.unit, self.own.median(), self.rival.median())
    }

    fn is_lost(&self) -> bool {
        self.lead() * LEAST_DEFICIT <= 1.0
    }

    fn cell(&self) -> String {
        let rounds = self.own.rounds.iter().zip(&self.rival.rounds);
        let mut leads =
            Vec::from_iter(rounds.map(|(own, rival)| lead(self.own.metric.unit, *own, *rival)));
        leads.sort_by(f64::total_cmp);
        let lead = rounded(self.lead());
        match leads[..] {
            [lowest, .., highest] => format!("{lead} [{}-{}]", rounded(lowest), rounded(highest)),
            _ => lead,
        }
    }
}

pub(super) fn cell(figure: &Figure) -> String {
    quantity(figure.median(), figure.metric.unit)
}

/// The members of an object, as in `Redis 8.8.0`.
fn members(object: &Value) -> impl Iterator<Item = String> {
    let members = object.as_object().into_iter().flatten();
    members.map(|(name, value)| format!("{name} {}", value.to_string().trim_matches('"')))
}

/// The table of a part. Of the `plotted` metrics, it has only the rows in which FirnDB loses.
pub(crate) fn comparison(results: &Results, plotted: &[Metric]) -> String {
    if !results.figures.iter().any(Figure::is_own) {
        return commands(results);
    }
    let systems = results.systems();
    let mut text = head(&[&["Workload", "Figure"], &systems[..], &["Lead"]].concat());
    let mut previous = "";
    for figures in rows(results) {
        let Figure {
            workload, metric, ..
        } = figures[0];
        let duel = Duel::of(&figures);
        if plotted.contains(metric) && !duel.as_ref().is_some_and(Duel::is_lost) {
            continue;
        }
        let label = if workload == previous { "" } else { workload };
        previous = workload;
        let cells = systems.iter().map(|system| {
            results
                .get(workload, *metric, system)
                .map(cell)
                .unwrap_or_default()
        });
        let lead = duel.map(|duel| duel.cell()).unwrap_or_default();
        text += &row(&[
            label,
            metric.name,
            &Vec::from_iter(cells).join(" | "),
            &lead,
        ]);
    }
    let errors = Vec::from_iter(members(&results.run["error_replies"]));
    if !errors.is_empty() {
        text += &format!("\nError replies: {}.\n", errors.join(", "));
    }
    text
}

/// The rows of FirnDB beside those of `--previous`. Empty without that flag.
pub(crate) fn changes(results: &Results) -> String {
    let mut text = String::new();
    for own in rows(results).concat().into_iter().filter(|it| it.is_own()) {
        let previous = own.system.replace(OWN, PREVIOUS);
        if let Some(rival) = results.get(&own.workload, own.metric, &previous) {
            let lead = Duel { own, rival }.cell();
            text += &row(&[
                &own.system,
                &own.workload,
                own.metric.name,
                &cell(own),
                &cell(rival),
                &lead,
            ]);
        }
    }
    if text.is_empty() {
        return text;
    }
    head(&["System", "Workload", "Figure", "Now", "Previous", "Lead"]) + &text + "\n"
}

fn commands(results: &Results) -> String {
    let mut text = head(&["Command", "Measurement", "Result"]);
    for figure in &results.figures {
        text += &row(&[
            &format!("`{}`", figure.system),
            &figure.workload,
            &cell(figure),
        ]);
    }
    text
}

/// For each rival, the figures in which it is the best, the largest difference first.
fn deficits(results: &Results) -> Vec<String> {
    let mut duels = Vec::from_iter(rows(results).iter().filter_map(|row| Duel::of(row)));
    duels.retain(Duel::is_lost);
    duels.sort_by(|a, b| a.lead().total_cmp(&b.lead()));
    let mut lines = Vec::new();
    for rival in results.systems() {
        let lost = duels.iter().filter(|duel| duel.rival.system == rival);
        let mut items = Vec::new();
        for workload in distinct(lost.clone().map(|duel| &duel.own.workload)) {
            let figures = lost.clone().filter(|duel| duel.own.workload == *workload);
            let factors = figures
                .map(|duel| format!("{} {}x", duel.own.metric.name, rounded(duel.lead().recip())));
            items.push(format!(
                "{workload} ({})",
                Vec::from_iter(factors).join(", ")
            ));
        }
        if !items.is_empty() {
            lines.push(format!("{rival} | {}", items.join("; ")));
        }
    }
    lines
}

pub(super) fn slower(all: &[(&Part, Results)]) -> String {
    let mut text = head(&["Section", "Best rival", "Is better at"]);
    for (part, results) in all {
        let anchor = part.heading.to_lowercase().replace(' ', "-");
        let mut link = format!("[{}](#{anchor})", part.heading);
        for line in deficits(results) {
            text += &row(&[&std::mem::take(&mut link), &line]);
        }
    }
    text
}

/// What was measured, where and how. Parts with the same conditions share a line.
pub(super) fn runs(all: &[(&Part, Results)]) -> String {
    let describe = |results: &Results| {
        let [version, commit, profile, date, machine] =
            ["version", "commit", "profile", "date", "machine"]
                .map(|name| results.run[name].as_str().unwrap_or_default());
        let conditions = results.conditions();
        format!(
            "FirnDB {version}, commit `{commit}`, profile `{profile}`, on {date}; {machine}; {conditions}"
        )
    };
    let mut text = String::new();
    for run in distinct(all.iter().map(|(_, results)| describe(results))) {
        let parts = all.iter().filter(|(_, results)| describe(results) == run);
        let names = Vec::from_iter(parts.map(|(part, _)| format!("`{}`", part.name)));
        let names = if names.len() == all.len() {
            "All parts".to_owned()
        } else {
            names.join(", ")
        };
        text += &format!("* {names}: {run}.\n");
    }
    let rivals = distinct(
        all.iter()
            .flat_map(|(_, results)| members(&results.run["rivals"])),
    );
    let seconds: u64 = all
        .iter()
        .filter_map(|(_, results)| results.run["seconds"].as_u64())
        .sum();
    text + &format!(
        "* Rivals: {}.\n* Measuring took {} minutes.\n",
        rivals.join(", "),
        seconds.div_ceil(60)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::results::{CPU, P99, RATE};

    #[test]
    fn the_previous_build_is_compared_but_is_no_rival() {
        let mut results = Results::default();
        results.add("put", RATE, "FirnDB HTTP", 10.0);
        results.add("put", RATE, "previous HTTP", 20.0);
        results.add_errors("previous HTTP", 1);
        assert!(changes(&results).contains("| FirnDB HTTP | put | rate | 10/s | 20/s | 0.50 |"));
        results.remove_previous();
        assert_eq!(changes(&results), "");
        assert!(!comparison(&results, &[]).contains(PREVIOUS));
    }

    #[test]
    fn a_lower_rate_and_a_higher_cost_are_deficits() {
        let mut results = Results::default();
        for (metric, values) in [
            (RATE, [10.0, 20.0, 15.0]),
            (CPU, [3.0, 4.0, 1.0]),
            (P99, [1.0, 2.0, 3.0]),
        ] {
            for (system, value) in ["FirnDB", "A", "B"].into_iter().zip(values) {
                results.add("put", metric, system, value);
            }
        }
        assert_eq!(
            deficits(&results),
            ["A | put (rate 2.0x)", "B | put (CPU 3.0x)"]
        );
    }
}
