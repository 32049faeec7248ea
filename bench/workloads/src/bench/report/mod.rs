//! Writes the documents from the stored results.
//!
//! In the page, the text between `<!--bench:NAME-->` and `<!--end-->` is generated. In the README, so are the two cells
//! before each command of its table. The README has no room to say that a run was a trial, so it takes none.

mod axis;
pub(super) mod numbers;
mod overload;
mod plot;
pub(super) mod tables;

use std::path::Path;

use super::parts::overload::matrix::Request;
use super::parts::{PARTS, Part, client};
use super::results::{self, CPU, Metric, P50, P99, Results, read_file, write_file};
use crate::Result;
use axis::Scale;
use plot::{Panels, Plot};

pub(super) const PAGE: &str = "docs/benchmarks.md";
const README: &str = "README.md";

const PLOTS: [Plot; 3] = [
    Plot {
        part: "sustained",
        title: "Durable writes in every second",
        x_label: "Seconds",
        scale: Scale::Linear,
        panels: Panels::Timelines,
    },
    Plot {
        part: "overload",
        title: "Ranges that are answered within 1 s, as a share of the capacity",
        x_label: "Offered load, as a multiple of each set-up's own capacity",
        scale: Scale::Linear,
        panels: Panels::Shares(&[Request::ShortRange.name(), Request::LongRange.name()]),
    },
    Plot {
        part: "outgrow",
        title: "The cost of a get as the data outgrows memory",
        x_label: "MiB of data, in a cgroup of 192 MiB",
        scale: Scale::Logarithmic,
        panels: Panels::Metrics(&[P50, P99, CPU]),
    },
];

fn fill_block(page: &mut String, name: &str, text: &str) -> Result {
    let marker = format!("<!--bench:{name}-->");
    let start = page.find(&marker).ok_or(format!("{PAGE} lacks {marker}"))? + marker.len();
    let len = page[start..]
        .find("<!--end-->")
        .ok_or(format!("{marker} has no end"))?;
    page.replace_range(start..start + len, &format!("\n\n{text}\n"));
    Ok(())
}

/// Each figure takes the next row that has its command, so a demo can have several.
fn fill_readme(readme: &str, demos: &Results) -> Result<String> {
    let mut lines = Vec::from_iter(readme.lines().map(str::to_owned));
    let mut unfilled = lines.iter_mut();
    for figure in &demos.figures {
        let command = format!("| `{}` |", figure.system);
        let row = unfilled.find(|line| line.ends_with(&command));
        let row = row.ok_or(format!("{README} lacks a row that ends with {command}"))?;
        let promise = row.split('|').nth(1).unwrap_or_default();
        *row = format!(
            "|{promise}| {} | {} {command}",
            figure.workload,
            tables::cell(figure)
        );
    }
    Ok(lines.join("\n") + "\n")
}

pub(super) fn table(part: &Part, results: &Results, plotted: &[Metric]) -> String {
    if part.name == "overload" {
        return overload::table(results);
    }
    tables::comparison(results, plotted)
}

/// The path and the text of each document.
fn documents(root: &Path) -> Result<Vec<(String, String)>> {
    let mut documents = Vec::new();
    let mut page = read_file(&root.join(PAGE))?;
    let mut readme = read_file(&root.join(README))?;
    let mut all = Vec::new();
    for part in &PARTS {
        if !root.join(results::path(part.name)).exists() {
            let hint = format!(
                "No run is stored. `cargo xtask bench {}` measures it.\n",
                part.name
            );
            fill_block(&mut page, part.name, &hint)?;
            continue;
        }
        let results = Results::load(root, part.name)?;
        let mut image = String::new();
        let mut plotted: &[Metric] = &[];
        if let Some(plot) = PLOTS.iter().find(|plot| plot.part == part.name) {
            if let Panels::Metrics(metrics) = plot.panels {
                plotted = metrics;
            }
            let path = format!("plots/{}.svg", part.name);
            image = format!("![{}]({path})\n\n", plot.title);
            documents.push((format!("docs/{path}"), plot.draw(&results)?));
        }
        if results.flaws().is_empty() {
            readme = match part.name {
                "demos" => fill_readme(&readme, &results)?,
                "client" => fill_readme(&readme, &client::headline(&results)?)?,
                _ => readme,
            };
        }
        if part.name != "demos" {
            let table = table(part, &results, plotted);
            fill_block(&mut page, part.name, &(image + &table))?;
        }
        all.push((part, results));
    }
    fill_block(&mut page, "runs", &tables::runs(&all))?;
    fill_block(&mut page, "slower", &tables::slower(&all))?;
    documents.push((PAGE.to_owned(), page));
    documents.push((README.to_owned(), readme));
    Ok(documents)
}

pub(super) fn write(root: &Path) -> Result {
    documents(root)?
        .iter()
        .try_for_each(|(path, text)| write_file(&root.join(path), text))
}

/// Copies what the documents are made from.
pub(super) fn copy(root: &Path, to: &Path) -> Result {
    let stored = PARTS.iter().map(|part| results::path(part.name));
    let stored = stored.filter(|path| root.join(path).exists());
    for path in stored.chain([PAGE.into(), README.into()]) {
        write_file(&to.join(&path), &read_file(&root.join(&path))?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documents_match_the_stored_results() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for (path, text) in documents(&root).unwrap() {
            let is_fresh = read_file(&root.join(&path)).unwrap() == text;
            assert!(
                is_fresh,
                "{path} is stale: run `cargo xtask bench --render`"
            );
        }
    }

    #[test]
    fn a_row_of_the_readme_keeps_its_promise_and_its_command() {
        let mut demos = Results::default();
        demos.add("a put", P50, "firn demo latency", 0.001_24);
        demos.add("a get", P50, "firn demo latency", 0.002);
        let first = "| Quick | old | 9 s | `firn demo latency` |\n";
        let second = "| | old | 9 s | `firn demo latency` |\n";
        assert_eq!(
            fill_readme(&[first, second].concat(), &demos).unwrap(),
            "| Quick | a put | 1.2 ms | `firn demo latency` |\n| | a get | 2.0 ms | `firn demo latency` |\n"
        );
        assert!(fill_readme(first, &demos).is_err());
    }
}
