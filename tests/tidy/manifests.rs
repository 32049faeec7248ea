//! Rules for the dependencies and the metadata of crates.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use crate::tree::{assert_no_problems, files, root, shown};

/// Each crate, and the workspace crates that it may depend on. Dev-dependencies are not restricted.
const CRATES: &[(&str, &[&str])] = &[
    ("firn-io", &[]),
    ("firn-engine", &["firn-io"]),
    ("firn-common", &["firn-engine", "firn-io"]),
    ("firn-replica", &["firn-common", "firn-engine", "firn-io"]),
    (
        "firn-peer",
        &["firn-replica", "firn-common", "firn-engine", "firn-io"],
    ),
    ("firn-cluster", &["firn-replica", "firn-common", "firn-io"]),
    ("firn-connect", &[]),
    (
        "firn-backup",
        &[
            "firn-connect",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    ("firn-api", &[]),
    ("firn-rdb", &[]),
    ("firn-json", &[]),
    ("firn-search", &["firn-json"]),
    ("firn-model", &[]),
    (
        "firn-store",
        &[
            "firn-api",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-kv",
        &[
            "firn-store",
            "firn-json",
            "firn-rdb",
            "firn-api",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-redis",
        &[
            "firn-kv",
            "firn-store",
            "firn-search",
            "firn-json",
            "firn-rdb",
            "firn-api",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-shard",
        &[
            "firn-cluster",
            "firn-kv",
            "firn-store",
            "firn-api",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-service",
        &[
            "firn-shard",
            "firn-redis",
            "firn-kv",
            "firn-store",
            "firn-api",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-resp",
        &[
            "firn-api",
            "firn-service",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-server",
        &[
            "firn-cluster",
            "firn-api",
            "firn-backup",
            "firn-resp",
            "firn-service",
            "firn-peer",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    ("firn-client", &["firn-api", "firn-connect"]),
    (
        "firn-import",
        &[
            "firn-api",
            "firn-connect",
            "firn-json",
            "firn-search",
            "firn-rdb",
            "firn-redis",
            "firn-kv",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-sim",
        &[
            "firn-cluster",
            "firn-api",
            "firn-resp",
            "firn-service",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn",
        &[
            "firn-cluster",
            "firn-api",
            "firn-backup",
            "firn-client",
            "firn-import",
            "firn-rdb",
            "firn-resp",
            "firn-service",
            "firn-server",
            "firn-peer",
            "firn-replica",
            "firn-common",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-testkit",
        &[
            "firn-api",
            "firn-client",
            "firn-server",
            "firn-resp",
            "firn-service",
            "firn-peer",
            "firn-replica",
            "firn-common",
            "firn-io",
        ],
    ),
    ("xtask", &["firn-testkit"]),
];

/// Crates that programs embed, and the dependencies that they must not have.
const EMBEDDED: &[(&str, &[&str])] = &[
    (
        "crates/io",
        &[
            "tokio",
            "serde",
            "serde_json",
            "tracing",
            "log",
            "futures",
            "async-std",
        ],
    ),
    (
        "crates/engine",
        &[
            "tokio",
            "serde",
            "serde_json",
            "tracing",
            "log",
            "futures",
            "async-std",
        ],
    ),
];

/// The names under `[section]` of a Cargo.toml, and under `[section.name]`.
fn section(manifest: &str, wanted: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut inside = false;
    for line in manifest.lines().map(str::trim) {
        if let Some(head) = line
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            inside = head == wanted || head.ends_with(&format!("'.{wanted}"));
            if let Some(name) = head.strip_prefix(&format!("{wanted}.")) {
                names.insert(name.to_owned());
            }
        } else if inside && let Some((name, _)) = line.split_once('=') {
            names.insert(name.trim().trim_end_matches(".workspace").to_owned());
        }
    }
    names
}

fn manifests() -> BTreeMap<String, (PathBuf, String)> {
    let mut all = BTreeMap::new();
    let mut paths = files(&root().join("crates"), "Cargo.toml");
    paths.extend([root().join("Cargo.toml"), root().join("xtask/Cargo.toml")]);
    for path in paths {
        let text = fs::read_to_string(&path).unwrap();
        let package = text.split("[package]").nth(1).expect("a package");
        let name = package
            .lines()
            .find_map(|line| line.strip_prefix("name = "));
        all.insert(
            name.expect("a name").trim_matches('"').to_owned(),
            (path, text),
        );
    }
    all
}

#[test]
fn crates_use_only_allowed_dependencies() {
    let mut problems = Vec::new();
    for (name, (path, manifest)) in manifests() {
        let Some((_, allowed)) = CRATES.iter().find(|row| row.0 == name) else {
            problems.push(format!(
                "{}: {name} is not in the table of crates",
                shown(&path)
            ));
            continue;
        };
        let mut used = section(&manifest, "dependencies");
        used.extend(section(&manifest, "build-dependencies"));
        for other in used.iter().filter(|other| other.starts_with("firn")) {
            if !allowed.contains(&other.as_str()) {
                problems.push(format!("{}: {name} may not use {other}", shown(&path)));
            }
        }
    }
    assert_no_problems(&problems);
}

/// Cargo publishes a crate without a licence file or a README, and finds an unpublished dependency only at a release.
#[test]
fn published_crates_are_complete() {
    let all = manifests();
    let is_published = |manifest: &str| !manifest.contains("\npublish.workspace = true\n");
    let licence = fs::read(root().join("LICENSE")).unwrap();
    let mut problems = Vec::new();
    for (path, manifest) in all.values().filter(|(_, manifest)| is_published(manifest)) {
        let location = shown(path);
        if fs::read(path.with_file_name("LICENSE")).ok().as_ref() != Some(&licence) {
            problems.push(format!(
                "{location}: link LICENSE beside it to the repository's"
            ));
        }
        if !path.with_file_name("README.md").is_file() {
            problems.push(format!("{location}: no README.md beside it"));
        }
        let keys = section(manifest, "package");
        for key in ["description", "documentation", "keywords", "categories"] {
            if !keys.contains(key) {
                problems.push(format!("{location}: no {key}"));
            }
        }
        for name in section(manifest, "dependencies") {
            if all
                .get(&name)
                .is_some_and(|(_, other)| !is_published(other))
            {
                problems.push(format!("{location}: {name} is not published"));
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn embedded_crates_stay_light() {
    let mut problems = Vec::new();
    for (dir, forbidden) in EMBEDDED {
        let path = root().join(dir).join("Cargo.toml");
        let manifest = fs::read_to_string(&path).unwrap();
        let used = section(&manifest, "dependencies");
        for name in forbidden.iter().filter(|name| used.contains(**name)) {
            problems.push(format!(
                "{}: {name} is not allowed in an embedded crate",
                shown(&path)
            ));
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn a_section_ends_at_the_next() {
    let manifest =
        "[dependencies]\nfirn-io.workspace = true\ntokio = \"1\"\n[dev-dependencies]\nx = \"1\"\n";
    let used: Vec<String> = section(manifest, "dependencies").into_iter().collect();
    assert_eq!(used, ["firn-io", "tokio"]);
}

#[test]
fn dist_fully_optimizes_what_release_does_not() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let values_of = |profile: &str, setting: &str| {
        let heading = format!("[profile.{profile}.package]");
        let (_, rest) = manifest.split_once(&heading).unwrap();
        let mut values = BTreeMap::new();
        for line in rest.lines().take_while(|line| !line.starts_with('[')) {
            if !line.is_empty() && !line.starts_with('#') {
                let (key, value) = line.split_once(" = ").expect(line);
                let (package, name) = key.split_once('.').expect(line);
                if name == setting {
                    values.insert(package, value);
                }
            }
        }
        values
    };
    let mut units = values_of("release", "codegen-units");
    units.extend(values_of("dist", "codegen-units"));
    units.retain(|_, count| *count != "1");
    assert!(
        units.is_empty(),
        "set these to 1 in [profile.dist.package]: {units:?}"
    );
    let mut levels = values_of("release", "opt-level");
    levels.extend(values_of("dist", "opt-level"));
    levels.retain(|_, level| *level != "3");
    assert!(
        levels.is_empty(),
        "set these to 3 in [profile.dist.package]: {levels:?}"
    );
}
