//! Collects the licences of everything that the binary is built from, as those licences require.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::Fallible;
use super::stage::{list_files, read, stdout_of};
use crate::root;

/// The name of the file in a package.
pub(super) const FILE: &str = "THIRD-PARTY-LICENSES";
const NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];
/// Lua has its licence at the end of this header.
const LUA_HEADER: &str = "lua-5.1.5/lua.h";
const RULE_WIDTH: usize = 79;

fn cargo(args: &[&str]) -> Fallible<String> {
    stdout_of(
        Command::new(env!("CARGO"))
            .current_dir(root())
            .args(args)
            .arg("--locked"),
    )
}

fn is_licence(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path).to_ascii_uppercase();
    NAMES.iter().any(|start| name.starts_with(start)) && !name.ends_with(".RS")
}

/// The licence texts of a crate, including those of the C libraries in it.
fn texts_in(dir: &Path) -> Fallible<Vec<String>> {
    let mut texts = Vec::new();
    for file in list_files(dir, ".")? {
        let text =
            || read(&dir.join(&file)).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        if is_licence(&file) {
            texts.push(text()?);
        } else if file.ends_with(LUA_HEADER) {
            let header = text()?;
            let start = header
                .rfind("* Copyright")
                .ok_or("Lua's licence is missing")?;
            texts.push(
                header[start..]
                    .trim_end()
                    .trim_end_matches("#endif")
                    .to_owned(),
            );
        }
    }
    Ok(texts)
}

/// Lists each dependency with its licence, and then each distinct text once.
pub(super) fn collect() -> Fallible<String> {
    let tree = cargo(&[
        "tree",
        "--package",
        "firn",
        "--edges",
        "normal,build",
        "--prefix",
        "none",
    ])?;
    let used: BTreeSet<_> = tree
        .lines()
        .map(|line| Vec::from_iter(line.split(' ').take(2)).join(" "))
        .collect();
    let platform = crate::stdout(Command::new("rustc").args(["--print", "host-tuple"]))?;
    let metadata = cargo(&[
        "metadata",
        "--format-version",
        "1",
        "--filter-platform",
        platform.trim(),
    ])?;
    let metadata: Value =
        serde_json::from_str(&metadata).map_err(|error| format!("cargo metadata: {error}"))?;
    let mut out = String::from(
        "FirnDB is built from the following crates. The texts of their licences follow the list.\n\n",
    );
    let mut users = BTreeMap::<String, Vec<String>>::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let name = format!("{} v{}", field("name"), field("version"));
        if package["source"].is_null() || !used.contains(&name) {
            continue;
        }
        let _ = writeln!(out, "{name}: {}, {}", field("license"), field("repository"));
        let dir = Path::new(field("manifest_path")).with_file_name("");
        for text in texts_in(&dir)? {
            users
                .entry(text.trim().replace('\r', ""))
                .or_default()
                .push(name.clone());
        }
    }
    for (text, names) in users {
        let _ = write!(
            out,
            "\n{}\n{}\n\n{text}\n",
            "=".repeat(RULE_WIDTH),
            names.join("\n")
        );
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_licences_cover_the_crates_and_the_c_libraries_of_the_binary() {
        let text = collect().unwrap();
        for part in [
            "\ntokio v",
            "Tokio Contributors",
            "Lua.org",
            "For Zstandard software",
            "\naws-lc-sys v",
        ] {
            assert!(text.contains(part), "{part}");
        }
        assert!(!text.contains("\nproptest v") && !text.contains("\nfirn-engine v"));
    }
}
