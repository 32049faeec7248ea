//! Writes the documents from the stored results.
//!
//! In the page, the text between `<!--bench:NAME-->` and `<!--end-->` is generated. In the README, so are the two cells
//! before each `firn demo` of its table. The README has no room to say that a run was a trial, so it takes none.

pub(super) mod numbers;
mod plot;
pub(super) mod tables;

use std::path::Path;

use super::parts::PARTS;
use super::results::{self, CPU, P50, P99, Results, read_file, write_file};
use crate::Result;
use plot::Plot;

pub(super) const PAGE: &str = "docs/benchmarks.md";
const README: &str = "README.md";

const PLOTS: [Plot; 2] = [
    Plot {
        part: "load",
        title: "Latency against the offered load",
        x_label: "Offered gets and durable puts, in thousands per second",
        panels: &[P50, P99],
    },
    Plot {
        part: "outgrow",
        title: "The cost of a get as the data outgrows memory",
        x_label: "MiB of data, in a cgroup of 192 MiB",
        panels: &[P50, P99, CPU],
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

fn fill_readme(mut readme: String, demos: &Results) -> Result<String> {
    for figure in &demos.figures {
        let command = format!("| `{}` |", figure.system);
        let row = readme.lines().find(|line| line.ends_with(&command));
        let row = row.ok_or(format!("{README} has no row that ends with {command}"))?;
        let promise = row.split('|').nth(1).unwrap_or_default();
        let filled = format!(
            "|{promise}| {} | {} {command}",
            figure.workload,
            tables::cell(figure)
        );
        readme = readme.replace(row, &filled);
    }
    Ok(readme)
}

/// The path and the text of each document.
fn documents(root: &Path) -> Result<Vec<(String, String)>> {
    let mut documents = Vec::new();
    let mut page = read_file(&root.join(PAGE))?;
    let mut all = Vec::new();
    for part in &PARTS {
        let results = Results::load(root, part.name)?;
        fill_block(&mut page, part.name, &tables::comparison(&results))?;
        if let Some(plot) = PLOTS.iter().find(|plot| plot.part == part.name) {
            documents.push((
                format!("docs/plots/{}.svg", part.name),
                plot.draw(&results)?,
            ));
        }
        if part.name == "demos" {
            let readme = fill_readme(read_file(&root.join(README))?, &results)?;
            if results.flaws().is_empty() {
                documents.push((README.to_owned(), readme));
            }
        }
        all.push((part, results));
    }
    fill_block(&mut page, "runs", &tables::runs(&all))?;
    fill_block(&mut page, "slower", &tables::slower(&all))?;
    documents.push((PAGE.to_owned(), page));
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
        let filled = fill_readme(
            "| Quick | old | 9 s | `firn demo latency` |\n".into(),
            &demos,
        );
        assert_eq!(
            filled.unwrap(),
            "| Quick | a put | 1.2 ms | `firn demo latency` |\n"
        );
        assert!(fill_readme(String::new(), &demos).is_err());
    }
}
