//! Rules for the contents of each source file.

use std::fs;

use crate::parse::parse;
use crate::tree::{assert_no_problems, shown, sources, texts};

/// The formatter keeps code within 100 where it can; strings may be longer.
const MAX_LINE_COLUMNS: usize = 120;
/// Does not count items under `#[cfg(test)]`.
const MAX_FILE_LINES: usize = 1400;

#[test]
fn sources_are_clean() {
    // The markers are split, so that this check does not flag its own source.
    let markers = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X:"),
    ];
    let machine_paths = [
        concat!("/wo", "rk/"),
        concat!("/tmp/", "wt"),
        concat!("/ro", "ot/"),
    ];
    let mut problems = Vec::new();
    for path in sources() {
        let text = fs::read_to_string(&path).unwrap();
        for (i, line) in text.lines().enumerate() {
            let location = format!("{}:{}", shown(&path), i + 1);
            // Comments may contain diagrams. Code must be ASCII, which rules out lookalike characters.
            let code = line.split("//").next().unwrap_or_default();
            if let Some(c) = code.chars().find(|c| !c.is_ascii()) {
                problems.push(format!("{location}: {c:?} is not ASCII: write \\u{{...}}"));
            }
            let width = line.chars().count();
            if width > MAX_LINE_COLUMNS && !line.contains('"') && !line.contains("://") {
                problems.push(format!(
                    "{location}: {width} columns, at most {MAX_LINE_COLUMNS}"
                ));
            }
            if let Some(word) = markers.iter().find(|word| line.contains(**word)) {
                problems.push(format!("{location}: {word}: do it, or open an issue"));
            }
            if let Some(word) = machine_paths.iter().find(|word| line.contains(**word)) {
                problems.push(format!("{location}: {word} is a machine-specific path"));
            }
        }
    }
    for path in texts() {
        let text = fs::read_to_string(&path).unwrap();
        for (i, line) in text.lines().enumerate() {
            if let Some(word) = machine_paths.iter().find(|word| line.contains(**word)) {
                let location = format!("{}:{}", shown(&path), i + 1);
                problems.push(format!("{location}: {word} is a machine-specific path"));
            }
        }
    }
    assert_no_problems(&problems);
}

/// Applies a rule to the name and the text of every source file.
fn check_sources(rule: fn(&str, &str) -> Option<String>) {
    let problems: Vec<String> = sources()
        .iter()
        .filter_map(|path| rule(&shown(path), &fs::read_to_string(path).unwrap()))
        .collect();
    assert_no_problems(&problems);
}

fn size_problem(file: &str, text: &str) -> Option<String> {
    let mut lines = text.lines().count();
    // Parsing is slow, and most files need none.
    if lines > MAX_FILE_LINES {
        lines -= parse(file, text).test_lines;
    }
    (lines > MAX_FILE_LINES)
        .then(|| format!("{file}: {lines} lines, at most {MAX_FILE_LINES}: split it"))
}

#[test]
fn files_are_short() {
    check_sources(size_problem);
}

#[test]
fn lines_after_a_test_item_count() {
    let code = "fn f() {}\n".repeat(MAX_FILE_LINES);
    let text = format!("#[cfg(test)]\nmod tests {{\n{code}}}\n{code}");
    assert_eq!(size_problem("a.rs", &text), None);
    assert!(size_problem("a.rs", &format!("{text}fn g() {{}}")).is_some());
}

fn unsafe_problem(file: &str, text: &str) -> Option<String> {
    if !text.contains("unsafe") || allows_unsafe(text) {
        return None;
    }
    let line = parse(file, text).first_unsafe?;
    Some(format!(
        "{file}:{line}: unsafe in a file that does not allow it"
    ))
}

/// A file that uses `unsafe` allows it explicitly, with a reason.
#[test]
fn unsafe_is_allowed_by_name() {
    check_sources(unsafe_problem);
}

#[test]
fn unsafe_after_a_test_item_is_detected() {
    let test = "#[cfg(test)]\nunsafe fn t() {}\n";
    assert_eq!(unsafe_problem("a.rs", test), None);
    for code in [
        "fn f() { unsafe { g(\"\") } }",
        "unsafe fn f() {}",
        "unsafe impl Send for T {}",
        "m!(unsafe { g() });",
    ] {
        let problem = unsafe_problem("a.rs", &format!("{test}{code}")).unwrap();
        assert!(problem.starts_with("a.rs:3:"), "{problem}");
    }
}

/// Whether a file has `#![allow(unsafe_code, reason = "...")]`, on one line or on several.
fn allows_unsafe(text: &str) -> bool {
    text.split("#![allow(")
        .skip(1)
        .filter_map(|rest| rest.split_once(")]"))
        .any(|(lints, _)| lints.contains("unsafe_code") && lints.contains("reason"))
}

#[test]
fn allowing_unsafe_takes_a_reason() {
    assert!(allows_unsafe(
        "#![allow(\n    unsafe_code,\n    reason = \"x\"\n)]"
    ));
    assert!(!allows_unsafe("#![allow(unsafe_code)]"));
}

/// Every file is part of the build: some other file has a `mod` for it.
#[test]
fn no_source_is_left_out() {
    let mut problems = Vec::new();
    for path in sources() {
        let Some(stem) = path.file_stem().and_then(|stem| stem.to_str()) else {
            continue;
        };
        let dir = path.parent().unwrap();
        let is_root = ["main", "lib", "build"].contains(&stem)
            // Generated files are loaded with `include!`.
            || ["examples", "benches", "tests", "fuzz_targets", "bin", "generated"]
                .iter()
                .any(|name| dir.ends_with(name));
        if is_root && stem != "mod" {
            continue;
        }
        let (name, above) = match stem {
            "mod" => (
                dir.file_name().unwrap().to_str().unwrap(),
                dir.parent().unwrap(),
            ),
            stem => (stem, dir),
        };
        let parents = ["mod.rs", "lib.rs", "main.rs"].map(|file| above.join(file));
        let sibling_file = above.with_extension("rs");
        let declared = parents.iter().chain([&sibling_file]).any(|parent| {
            fs::read_to_string(parent)
                .is_ok_and(|text| text.lines().any(|line| declares(line, name)))
        });
        if !declared {
            problems.push(format!("{}: no `mod {name};` anywhere", shown(&path)));
        }
    }
    assert_no_problems(&problems);
}

fn declares(line: &str, name: &str) -> bool {
    let line = line.trim();
    line.strip_suffix(';')
        .and_then(|line| line.rsplit_once("mod "))
        .is_some_and(|(_, declared)| declared == name)
}

#[test]
fn a_declaration_has_the_whole_name() {
    assert!(declares("pub(crate) mod wal;", "wal") && !declares("mod wal_x;", "wal"));
}
