//! `cargo xtask lint`: checks the GitHub workflows, the Helm chart, and the Python and shell files.
//!
//! Scripts are found by walking the tree, so a new one is checked without being listed, and git is not needed.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use crate::tools::{SearchPath, Toolset};
use crate::{Result, chart, clients, file_error, root, run, target};

const LINTERS: Toolset = Toolset {
    name: "linters",
    programs: &[
        ("actionlint", "actionlint"),
        chart::HELM,
        ("mypy", "mypy"),
        ("ruff", "ruff"),
        ("shellcheck", "shellcheck"),
    ],
};

/// The scripts that are exempt, one path a line.
const UNLINTED: &str = include_str!("../unlinted.txt");
/// Directories with generated or downloaded files.
const SKIPPED_DIRS: [&str; 4] = [".git", "corpus", "node_modules", "target"];
/// The directories of the Python client, and of the programs that import it.
const CLIENT_DIRS: [&str; 3] = ["bench/clients", "clients/python", "examples"];
/// How much of a file is searched for its interpreter.
const SHEBANG_BYTES: u64 = 128;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Language {
    Python,
    Shell,
}

pub(crate) fn check() -> Result {
    let tools = LINTERS.find_or_install()?;
    workflows(&tools)?;
    chart::lint(&tools)?;
    let mut files = Vec::new();
    walk(&root(), Path::new(""), &mut files)?;
    files.sort();
    python(&tools, &scripts(&files, Language::Python)?)?;
    shell(&tools, &scripts(&files, Language::Shell)?)
}

fn workflows(tools: &SearchPath) -> Result {
    // Without arguments, actionlint looks for a git repository.
    let mut files = Vec::new();
    walk(&root(), Path::new(".github/workflows"), &mut files)?;
    run("actionlint", tools.command("actionlint").args(files))
}

fn python(tools: &SearchPath, files: &[&Path]) -> Result {
    if files.is_empty() {
        return Ok(());
    }
    let mut ruff = tools.command("ruff");
    run("ruff", ruff.args(["check", "--quiet"]).args(files))?;
    let (of_client, scripts): (Vec<&Path>, Vec<&Path>) = files
        .iter()
        .filter(|file| !is_test(file))
        .partition(|file| CLIENT_DIRS.iter().any(|dir| file.starts_with(dir)));
    let mypy = || {
        let mut mypy = tools.command("mypy");
        mypy.args(["--strict", "--cache-dir"]).arg(target("mypy"));
        mypy
    };
    // One at a time: mypy refuses two scripts of the same name.
    for file in scripts {
        run(&format!("mypy {}", file.display()), mypy().arg(file))?;
    }
    let libraries = [
        "httptools==0.9.0",
        "redis==8.2.1",
        "pytest==9.2.0",
        "opentelemetry-api==1.46.2",
    ];
    let with_libraries = clients::virtualenv("tools/client-libraries", &libraries)?;
    run(
        "mypy clients/python",
        mypy()
            .arg("--python-executable")
            .arg(with_libraries)
            .args(of_client),
    )
}

fn shell(tools: &SearchPath, files: &[&Path]) -> Result {
    let mut shellcheck = tools.command("shellcheck");
    shellcheck.args(["--external-sources", "--source-path=SCRIPTDIR"]);
    run("shellcheck", shellcheck.args(files))
}

/// Adds the files below `base/dir` to `files`, as paths relative to `base`.
fn walk(base: &Path, dir: &Path, files: &mut Vec<PathBuf>) -> Result {
    let path = base.join(dir);
    for entry in fs::read_dir(&path).map_err(file_error(&path))? {
        let entry = entry.map_err(file_error(&path))?;
        let kind = entry.file_type().map_err(file_error(&entry.path()))?;
        let name = dir.join(entry.file_name());
        if kind.is_file() {
            files.push(name);
        } else if kind.is_dir() && !is_skipped(&entry.path()) {
            walk(base, &name, files)?;
        }
    }
    Ok(())
}

fn is_skipped(dir: &Path) -> bool {
    let is_virtualenv = dir.join("pyvenv.cfg").exists();
    let is_cache = dir.join("CACHEDIR.TAG").exists();
    is_virtualenv || is_cache || SKIPPED_DIRS.iter().any(|name| dir.ends_with(name))
}

/// Those of `files` that are in `language`, and are not exempt.
fn scripts(files: &[PathBuf], language: Language) -> Result<Vec<&Path>> {
    let mut scripts = Vec::new();
    for file in files {
        let is_exempt = UNLINTED.lines().any(|line| Path::new(line) == file);
        if !is_exempt && language_of(&root().join(file))? == Some(language) {
            scripts.push(file.as_path());
        }
    }
    Ok(scripts)
}

/// Goes by the extension. Reads the first line of a file that has none.
fn language_of(path: &Path) -> Result<Option<Language>> {
    if let Some(extension) = path.extension() {
        return Ok(match extension.to_str() {
            Some("py") => Some(Language::Python),
            Some("sh" | "bash") => Some(Language::Shell),
            _ => None,
        });
    }
    let file = File::open(path).map_err(file_error(path))?;
    let mut start = Vec::new();
    let read = file.take(SHEBANG_BYTES).read_to_end(&mut start);
    read.map_err(file_error(path))?;
    Ok(interpreter(&String::from_utf8_lossy(&start)))
}

fn interpreter(text: &str) -> Option<Language> {
    let shebang = text.lines().next()?.strip_prefix("#!")?;
    shebang.split(['/', ' ']).find_map(|word| match word {
        "python" | "python3" => Some(Language::Python),
        "sh" | "bash" | "dash" => Some(Language::Shell),
        _ => None,
    })
}

/// Tests need no type annotations.
fn is_test(file: &Path) -> bool {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let is_in_tests = file.iter().any(|part| part == "tests");
    is_in_tests || stem.starts_with("test_") || stem.ends_with("_test")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_names_the_language() {
        assert_eq!(interpreter("#!/bin/sh -e\n"), Some(Language::Shell));
        assert_eq!(interpreter("#!/usr/bin/env bash"), Some(Language::Shell));
        assert_eq!(interpreter("#!/bin/env python3"), Some(Language::Python));
        assert_eq!(interpreter("#!/usr/bin/env node\n# sh\n"), None);
        assert_eq!(interpreter("/bin/sh\n"), None);
    }

    #[test]
    fn scripts_are_found_unless_they_are_exempt() {
        let mut files = Vec::new();
        walk(&root(), Path::new("deploy"), &mut files).unwrap();
        let exempt = Path::new("deploy/packages.sh");
        assert!(files.iter().any(|file| file == exempt));
        let found = scripts(&files, Language::Shell).unwrap();
        assert!(found.contains(&Path::new("deploy/debian/postinst")));
        assert!(!found.contains(&exempt));
    }

    #[test]
    fn only_tests_are_exempt_from_type_checks() {
        assert!(is_test(Path::new("tests/kubernetes/run.py")));
        assert!(is_test(Path::new("deploy/alerts_test.py")));
        assert!(!is_test(Path::new("bench/latest.py")));
    }
}
