//! The files of the repository, and how rules report on them.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) fn root() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap().to_owned()
}

/// Every file below `dir` that ends with `suffix`; build directories are left out.
pub(crate) fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir(dir) else {
        return found;
    };
    for entry in entries {
        let entry = entry.unwrap();
        let path = entry.path();
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if entry.file_type().unwrap().is_dir() {
            if name != "target" && name != ".git" && name != "corpus" && name != "node_modules" {
                found.extend(files(&path, suffix));
            }
        } else if name.ends_with(suffix) {
            found.push(path);
        }
    }
    found.sort();
    found
}

pub(crate) fn shown(path: &Path) -> String {
    path.strip_prefix(root())
        .unwrap_or(path)
        .display()
        .to_string()
}

pub(crate) fn sources() -> Vec<PathBuf> {
    [
        "crates",
        "examples",
        "src",
        "tests",
        "xtask",
        "fuzz",
        "bench/workloads",
    ]
    .iter()
    .flat_map(|dir| files(&root().join(dir), ".rs"))
    .collect()
}

pub(crate) fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

/// Documents, manifests and scripts.
pub(crate) fn texts() -> Vec<PathBuf> {
    let mut all = documents();
    all.extend(files(&root().join("crates"), ".toml"));
    all.extend(files(&root().join(".ci"), ""));
    all.extend(files(&root().join(".github"), ""));
    all.push(root().join("Cargo.toml"));
    all
}

pub(crate) fn documents() -> Vec<PathBuf> {
    let mut all = files(&root().join("docs"), ".md");
    let top = fs::read_dir(root())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    all.extend(top.filter(|path| path.extension().is_some_and(|e| e == "md")));
    all
}
