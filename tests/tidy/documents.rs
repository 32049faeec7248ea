//! Rules for the manual: what it links to and names exists.

use std::fs;
use std::path::PathBuf;

use crate::tree::{assert_no_problems, documents, files, root, shown};

/// The targets of `[text](target)` in a line.
fn links(line: &str) -> Vec<&str> {
    let parts = line.split("](").skip(1);
    parts
        .filter_map(|rest| rest.split_once(')'))
        .map(|(target, _)| target)
        .collect()
}

#[test]
fn links_in_documents_exist() {
    let mut problems = Vec::new();
    for path in documents() {
        let text = fs::read_to_string(&path).unwrap();
        let mut in_code = false;
        for (i, line) in text.lines().enumerate() {
            if line.trim_start().starts_with("```") {
                in_code = !in_code;
            }
            if in_code {
                continue;
            }
            for target in links(line) {
                let file = target.split('#').next().unwrap_or_default();
                if file.is_empty() || file.contains("://") || file.starts_with("mailto:") {
                    continue;
                }
                if !path.parent().unwrap().join(file).exists() {
                    let location = format!("{}:{}", shown(&path), i + 1);
                    problems.push(format!("{location}: {target} does not exist"));
                }
            }
        }
    }
    assert_no_problems(&problems);
}

/// The site has only the pages that `SUMMARY.md` lists.
#[test]
fn the_summary_lists_every_page() {
    let docs = root().join("docs");
    let summary_path = docs.join("SUMMARY.md");
    let summary = fs::read_to_string(&summary_path).unwrap();
    let listed: Vec<PathBuf> = links(&summary).iter().map(|page| docs.join(page)).collect();
    let problems: Vec<String> = files(&docs, ".md")
        .iter()
        .filter(|path| **path != summary_path && !listed.contains(path))
        .map(|path| format!("{}: not in docs/SUMMARY.md", shown(path)))
        .collect();
    assert_no_problems(&problems);
}

/// Messages, comments and alerts name pages by their path.
#[test]
fn pages_that_the_product_names_exist() {
    let mut paths = files(&root().join("crates"), ".rs");
    for dir in ["src", "proto", "deploy"] {
        paths.extend(files(&root().join(dir), ""));
    }
    let mut problems = Vec::new();
    for path in paths {
        let bytes = fs::read(&path).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        for word in text.split(|c: char| !c.is_ascii_alphanumeric() && !"/-.".contains(c)) {
            let page = word.trim_end_matches('.');
            if page.starts_with("docs/") && page.ends_with(".md") && !root().join(page).exists() {
                problems.push(format!("{}: {page} does not exist", shown(&path)));
            }
        }
    }
    assert_no_problems(&problems);
}

/// If the text of a link is a function name, the linked file defines that function. Documents link to tests this way.
#[test]
fn documents_name_functions_that_exist() {
    let mut problems = Vec::new();
    for path in documents() {
        let text = fs::read_to_string(&path).unwrap();
        for (i, line) in text.lines().enumerate() {
            for part in line.split("[`").skip(1) {
                let Some((name, rest)) = part.split_once("`](") else {
                    continue;
                };
                let target = rest.split(')').next().unwrap_or_default();
                let is_name = name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
                if !is_name || !target.ends_with(".rs") {
                    continue;
                }
                let file = fs::read_to_string(path.parent().unwrap().join(target));
                let found = file.is_ok_and(|text| text.contains(&format!("fn {name}(")));
                if !found {
                    let location = format!("{}:{}", shown(&path), i + 1);
                    problems.push(format!("{location}: {target} has no function {name}"));
                }
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn all_links_of_a_line_are_found() {
    let found = links("see [a](b.md#c) and [d](https://e)");
    assert_eq!(found, ["b.md#c", "https://e"]);
}
