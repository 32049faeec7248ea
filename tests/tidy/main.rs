//! Checks the repository's conventions: dependencies between crates and between modules, the contents of source files,
//! and links in documents. Each failure names the file and line.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the source tree, not the database"
)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Each crate, and the workspace crates that it may depend on. Dev-dependencies are not restricted.
const CRATES: &[(&str, &[&str])] = &[
    ("firn-io", &[]),
    ("firn-engine", &["firn-io"]),
    ("firn-replica", &["firn-engine", "firn-io"]),
    ("firn-peer", &["firn-replica", "firn-engine", "firn-io"]),
    ("firn-connect", &[]),
    (
        "firn-backup",
        &["firn-connect", "firn-replica", "firn-engine", "firn-io"],
    ),
    ("firn-api", &[]),
    ("firn-rdb", &[]),
    ("firn-json", &[]),
    ("firn-search", &["firn-json"]),
    ("firn-model", &[]),
    (
        "firn-store",
        &["firn-api", "firn-replica", "firn-engine", "firn-io"],
    ),
    (
        "firn-redis",
        &[
            "firn-store",
            "firn-search",
            "firn-json",
            "firn-rdb",
            "firn-api",
            "firn-replica",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-shard",
        &[
            "firn-redis",
            "firn-store",
            "firn-api",
            "firn-replica",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-service",
        &[
            "firn-shard",
            "firn-redis",
            "firn-store",
            "firn-api",
            "firn-replica",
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
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-server",
        &[
            "firn-api",
            "firn-backup",
            "firn-resp",
            "firn-service",
            "firn-peer",
            "firn-replica",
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
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn-sim",
        &[
            "firn-api",
            "firn-resp",
            "firn-service",
            "firn-replica",
            "firn-engine",
            "firn-io",
        ],
    ),
    (
        "firn",
        &[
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

/// Crates whose `lib.rs` has a "Module order" comment. A module may use only the modules listed before it.
const ORDERED: &[&str] = &[
    "crates/json",
    "crates/search",
    "crates/rdb",
    "crates/backup",
    "crates/import",
    "crates/io",
    "crates/engine",
    "crates/replica",
    "crates/peer",
    "crates/store",
    "crates/shard",
    "crates/service",
    "crates/server",
    "crates/sim",
    "crates/model",
];

/// Folders whose modules need not be adjacent in the module order, because their policy and state come before the code
/// that uses them.
const SCATTERED_FOLDERS: &[&str] = &[
    "crates/engine/src/compaction",
    "crates/engine/src/state_machine",
];

/// Crates whose import cycles are limited in size.
const CYCLE_LIMITED_CRATES: &[&str] = &[
    "crates/store",
    "crates/redis",
    "crates/shard",
    "crates/service",
    "crates/resp",
    "crates/server",
];
/// Maximum number of files in an import cycle.
const MAX_CYCLE_FILES: usize = 3;

/// Libraries of which every public item is documented.
const DOCUMENTED: &[&str] = &[
    "crates/json",
    "crates/search",
    "crates/rdb",
    "crates/backup",
    "crates/import",
    "crates/io",
    "crates/engine",
    "crates/replica",
    "crates/peer",
    "crates/api",
    "crates/store",
    "crates/redis",
    "crates/shard",
    "crates/service",
    "crates/resp",
    "crates/server",
    "crates/client",
    "crates/connect",
    "crates/sim",
    "crates/model",
];

/// The formatter keeps code within 100 where it can; strings may be longer.
const MAX_LINE_COLUMNS: usize = 120;
/// Does not count the tests at the end of the file.
const MAX_FILE_LINES: usize = 1400;

fn root() -> PathBuf {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap().to_owned()
}

/// Every file below `dir` that ends with `suffix`; build directories are left out.
fn files(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir(dir) else {
        return found;
    };
    for entry in entries {
        let entry = entry.unwrap();
        let (path, name) = (entry.path(), entry.file_name());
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

fn shown(path: &Path) -> String {
    path.strip_prefix(root())
        .unwrap_or(path)
        .display()
        .to_string()
}

fn sources() -> Vec<PathBuf> {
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

fn assert_no_problems(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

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

/// The paths that a line names below `crate::`, without those in comments: `crate::a::b` gives
/// `a::b`.
fn named_paths(line: &str) -> Vec<&str> {
    let code = line.split("//").next().unwrap_or_default();
    let mut rest = code;
    let mut paths = Vec::new();
    while let Some(at) = rest.find("crate::") {
        let before = rest[..at].chars().next_back();
        rest = &rest[at + "crate::".len()..];
        if before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == '$') {
            continue;
        }
        let word = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
        let end = rest.find(|c: char| !word(c)).unwrap_or(rest.len());
        paths.push(rest[..end].trim_end_matches(':'));
    }
    paths
}

/// The documented order of a crate's modules, bottom first: `error`, `compaction::pick`...
struct Order(Vec<String>);

impl Order {
    fn read(lib: &str) -> Option<Self> {
        let comment = |line| str::strip_prefix(line, "//!").or(str::strip_prefix(line, "//"));
        let docs: Vec<&str> = lib
            .lines()
            .map(|line| comment(line).unwrap_or_default())
            .collect();
        let docs = docs.join("\n");
        let list = docs.split("Module order").nth(1)?.split("\n\n").next()?;
        Some(Self(
            list.split('`')
                .skip(1)
                .step_by(2)
                .map(str::to_owned)
                .collect(),
        ))
    }

    /// The position of the longest listed prefix of `path`. A module of which only submodules are listed has the
    /// position of its last submodule.
    fn rank(&self, path: &str) -> Option<usize> {
        let mut head = path;
        loop {
            if let Some(at) = self.0.iter().position(|listed| listed == head) {
                return Some(at);
            }
            match head.rsplit_once("::") {
                Some((shorter, _)) => head = shorter,
                None => break,
            }
        }
        let parts = format!("{head}::");
        self.0.iter().rposition(|listed| listed.starts_with(&parts))
    }

    /// The position of a module. If its folder is listed by submodule, the module itself must be listed.
    fn position(&self, module: &str) -> Option<usize> {
        let parts = format!("{module}::");
        let is_listed = |listed: &String| {
            let below = module.strip_prefix(listed.as_str());
            below.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
                || listed.starts_with(&parts)
        };
        self.0.iter().any(is_listed).then(|| self.rank(module))?
    }

    /// Folders whose modules are not adjacent in the order, except those that `is_exempt` allows.
    fn scattered(&self, is_exempt: impl Fn(&str) -> bool) -> Vec<&str> {
        let folders = self.0.iter().filter_map(|path| path.split("::").next());
        let mut folders: Vec<&str> = folders.filter(|folder| !is_exempt(folder)).collect();
        folders.dedup();
        let mut seen = BTreeSet::new();
        folders.retain(|folder| !seen.insert(*folder));
        folders
    }
}

/// The module path of a file: `compaction/pick.rs` is `compaction::pick`.
fn module_of(path: &Path, src: &Path) -> String {
    let relative = path.strip_prefix(src).unwrap().with_extension("");
    let parts: Vec<_> = relative
        .components()
        .map(|part| part.as_os_str().to_string_lossy().into_owned())
        .collect();
    let module = parts.join("::");
    module
        .strip_suffix("::mod")
        .map_or(module.clone(), str::to_owned)
}

/// The lines before `#[cfg(test)]`, numbered from 1. The rules for imports do not apply to tests.
fn product_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines()
        .enumerate()
        .map(|(i, line)| (i + 1, line))
        .take_while(|(_, line)| line.trim() != "#[cfg(test)]")
}

#[test]
fn modules_follow_the_module_order() {
    let mut problems = Vec::new();
    for dir in ORDERED {
        let src = root().join(dir).join("src");
        let lib = fs::read_to_string(src.join("lib.rs")).unwrap();
        let Some(order) = Order::read(&lib) else {
            problems.push(format!("{dir}/src/lib.rs: documents no \"Module order\""));
            continue;
        };
        for path in files(&src, ".rs") {
            let module = module_of(&path, &src);
            if module == "lib" || module.ends_with("tests") || module.contains("tests::") {
                continue;
            }
            let Some(position) = order.position(&module) else {
                let list = format!("the module order of {dir}/src/lib.rs");
                problems.push(format!("{}: {module} is not in {list}", shown(&path)));
                continue;
            };
            let text = fs::read_to_string(&path).unwrap();
            for (number, line) in product_lines(&text) {
                for named in named_paths(line) {
                    let location = format!("{}:{number}", shown(&path));
                    match order.rank(named) {
                        // An exported macro has no path but the crate's root.
                        None if named.starts_with("wire_") => {}
                        _ if named.is_empty() => problems
                            .push(format!("{location}: one full path a line, not crate::{{...}}")),
                        None => problems.push(format!(
                            "{location}: crate::{named} is no module: name things by their full path"
                        )),
                        Some(other) if other > position => {
                            problems.push(format!("{location}: {module} may not use {named}"));
                        }
                        Some(_) => {}
                    }
                }
            }
        }
        let gone = order.0.iter().filter(|listed| {
            let file = src.join(listed.replace("::", "/"));
            !file.is_dir() && !file.with_extension("rs").exists()
        });
        problems.extend(gone.map(|listed| format!("{dir}/src/lib.rs: there is no {listed}")));
        let is_exempt =
            |folder: &str| SCATTERED_FOLDERS.contains(&format!("{dir}/src/{folder}").as_str());
        let scattered = order.scattered(is_exempt).into_iter();
        problems.extend(scattered.map(|folder| {
            format!(
                "{dir}/src/lib.rs: the modules of {folder} must be adjacent in the module order"
            )
        }));
    }
    assert_no_problems(&problems);
}

/// The paths in a source below `crate::`, those in braces one by one: `crate::a::{b, c::D}` gives
/// `a::b` and `a::c::D`.
fn named_items(code: &str) -> Vec<String> {
    /// Parses the path at the start of `code` into `items`, and returns the remaining code.
    fn take<'a>(code: &'a str, above: &str, items: &mut Vec<String>) -> &'a str {
        let word = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
        let (path, mut rest) = code.split_at(code.find(|c: char| !word(c)).unwrap_or(code.len()));
        let path = format!("{above}{path}");
        if !path.ends_with("::") || !rest.starts_with('{') {
            items.push(path);
            return rest;
        }
        while let Some(next) = rest.strip_prefix(['{', ',']).map(str::trim_start)
            && !next.starts_with('}')
        {
            rest = take(next, &path, items);
            // Skip an `as name`.
            rest = &rest[rest.find([',', '}']).unwrap_or(rest.len())..];
        }
        &rest[rest.find('}').map_or(rest.len(), |end| end + 1)..]
    }
    let mut items = Vec::new();
    for (at, begin) in code.match_indices("crate::") {
        let before = code[..at].chars().next_back();
        if !before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == '$') {
            take(&code[at + begin.len()..], "", &mut items);
        }
    }
    items
}

/// Whether `code` refers to its submodule `name` by a relative path, `name::x`.
fn refers_to_submodule(code: &str, name: &str) -> bool {
    code.match_indices(&format!("{name}::")).any(|(at, _)| {
        let before = code[..at].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == ':')
    })
}

/// Maps each module to the modules that it imports.
fn imports(sources: &BTreeMap<String, String>) -> BTreeMap<&str, BTreeSet<&str>> {
    let file_of = |path: &str| {
        let mut head = path;
        loop {
            if let Some((module, _)) = sources.get_key_value(head) {
                return Some(module.as_str());
            }
            head = head.rsplit_once("::")?.0;
        }
    };
    let mut all = BTreeMap::new();
    for (module, code) in sources {
        let items = named_items(code);
        let mut named: BTreeSet<&str> = items.iter().filter_map(|path| file_of(path)).collect();
        let below = format!("{module}::");
        let submodules = sources.keys().filter(|other| {
            let name = other.strip_prefix(&below);
            name.is_some_and(|name| refers_to_submodule(code, name))
        });
        named.extend(submodules.map(String::as_str));
        named.remove(module.as_str());
        all.insert(module.as_str(), named);
    }
    all
}

/// The import cycles, each as a set of modules.
fn cycles<'a>(imports: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<BTreeSet<&'a str>> {
    let mut reached = BTreeMap::new();
    for &file in imports.keys() {
        let (mut found, mut next) = (BTreeSet::new(), vec![file]);
        while let Some(file) = next.pop() {
            next.extend(imports[file].iter().filter(|other| found.insert(**other)));
        }
        reached.insert(file, found);
    }
    let cycle = |file: &&'a str| -> BTreeSet<&'a str> {
        let found = reached[file].iter().copied();
        found
            .filter(|other| reached[other].contains(file))
            .collect()
    };
    let cycles = reached.keys().map(cycle);
    cycles.filter(|cycle| !cycle.is_empty()).collect()
}

#[test]
fn import_cycles_are_small() {
    let mut problems = Vec::new();
    for dir in CYCLE_LIMITED_CRATES {
        let src = root().join(dir).join("src");
        let mut sources = BTreeMap::new();
        for path in files(&src, ".rs") {
            let module = module_of(&path, &src);
            if module == "lib" || module.ends_with("tests") {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let code = product_lines(&text).filter_map(|(_, line)| line.split("//").next());
            sources.insert(module, code.collect::<Vec<_>>().join("\n"));
        }
        for cycle in cycles(&imports(&sources)) {
            let count = cycle.len();
            if count > MAX_CYCLE_FILES {
                let names = cycle.into_iter().collect::<Vec<_>>().join(", ");
                problems.push(format!(
                    "{dir}/src: {count} files form an import cycle (limit {MAX_CYCLE_FILES}): {names}"
                ));
            }
        }
    }
    assert_no_problems(&problems);
}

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
    for path in sources() {
        let lines = product_lines(&fs::read_to_string(&path).unwrap()).count();
        if lines > MAX_FILE_LINES {
            let location = shown(&path);
            problems.push(format!(
                "{location}: {lines} lines, at most {MAX_FILE_LINES}: split it"
            ));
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

/// Documents, manifests and scripts.
fn texts() -> Vec<PathBuf> {
    let mut all = documents();
    all.extend(files(&root().join("crates"), ".toml"));
    all.extend(files(&root().join(".ci"), ""));
    all.extend(files(&root().join(".github"), ""));
    all.push(root().join("Cargo.toml"));
    all
}

fn documents() -> Vec<PathBuf> {
    let mut all = files(&root().join("docs"), ".md");
    let top = fs::read_dir(root())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    all.extend(top.filter(|path| path.extension().is_some_and(|e| e == "md")));
    all
}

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

/// `docs/architecture.md` lists every module and folder of the engine.
#[test]
fn the_architecture_page_lists_every_engine_module() {
    let map = fs::read_to_string(root().join("docs/architecture.md")).unwrap();
    let lib = fs::read_to_string(root().join("crates/engine/src/lib.rs")).unwrap();
    let order = Order::read(&lib).unwrap();
    let modules: BTreeSet<&str> = order.0.iter().flat_map(|path| path.split("::")).collect();
    let problems: Vec<String> = modules
        .into_iter()
        .filter(|module| !map.contains(&format!("`{module}`")))
        .map(|module| format!("docs/architecture.md: does not mention {module}"))
        .collect();
    assert_no_problems(&problems);
}

/// A file that uses `unsafe` allows it explicitly, with a reason.
#[test]
fn unsafe_is_allowed_by_name() {
    let mut problems = Vec::new();
    for path in sources() {
        let text = fs::read_to_string(&path).unwrap();
        let uses = product_lines(&text).find(|(_, line)| {
            let code = line.split("//").next().unwrap_or_default();
            ["unsafe {", "unsafe impl", "unsafe fn"]
                .iter()
                .any(|word| code.contains(word))
                && !code.contains('"')
        });
        if let Some((number, _)) = uses
            && !allows_unsafe(&text)
        {
            let location = format!("{}:{number}", shown(&path));
            problems.push(format!(
                "{location}: unsafe in a file that does not allow it"
            ));
        }
    }
    assert_no_problems(&problems);
}

/// Whether a file has `#![allow(unsafe_code, reason = "...")]`, on one line or on several.
fn allows_unsafe(text: &str) -> bool {
    text.split("#![allow(")
        .skip(1)
        .filter_map(|rest| rest.split_once(")]"))
        .any(|(lints, _)| lints.contains("unsafe_code") && lints.contains("reason"))
}

#[test]
fn public_items_are_documented() {
    let undocumented = DOCUMENTED.iter().filter(|dir| {
        let lib = fs::read_to_string(root().join(dir).join("src/lib.rs")).unwrap();
        !lib.contains("#![deny(missing_docs)]")
    });
    let problems: Vec<String> = undocumented
        .map(|dir| format!("{dir}/src/lib.rs: lacks #![deny(missing_docs)]"))
        .collect();
    assert_no_problems(&problems);
}

/// The public methods of `owner` that rustdoc shows, each with whether it has an example that runs and calls it.
fn methods_with_examples<'a>(text: &'a str, owner: &str) -> Vec<(&'a str, bool)> {
    let mut methods = Vec::new();
    for block in text.split(&format!("\nimpl {owner} {{\n")).skip(1) {
        let mut docs = String::new();
        for line in block.lines().take_while(|line| *line != "}").map(str::trim) {
            if line.starts_with("///") || line.starts_with("#[") {
                docs.push_str(line);
                docs.push('\n');
                continue;
            }
            let head = line.split(['(', '<']).next().unwrap_or_default();
            // The blocking client declares most of its methods as rows of a macro.
            let is_row = !docs.is_empty() && line.contains(") -> ") && line.ends_with(';');
            let is_public = head.starts_with("pub ") && head.contains(" fn ");
            if (is_public || is_row) && !docs.contains("#[doc(hidden)]") {
                let name = head.rsplit(' ').next().unwrap_or_default();
                let mut examples = docs.split("```").skip(1).step_by(2);
                // A word after the fence, such as `no_run`, keeps an example from running with the others.
                let calls =
                    |code: &str| code.starts_with('\n') && code.contains(&format!("{name}("));
                methods.push((name, examples.any(calls)));
            }
            docs.clear();
        }
    }
    methods
}

#[test]
fn methods_of_the_database_and_the_clients_have_examples() {
    let mut problems = Vec::new();
    for (dir, owner) in [("crates/engine/src", "Db"), ("crates/client/src", "Client")] {
        let mut found = 0;
        for path in files(&root().join(dir), ".rs") {
            let text = fs::read_to_string(&path).unwrap();
            for (name, has_example) in methods_with_examples(&text, owner) {
                found += 1;
                if !has_example {
                    problems.push(format!(
                        "{}: {owner}::{name} has no example that runs",
                        shown(&path)
                    ));
                }
            }
        }
        assert!(found > 0, "{dir}: no methods of {owner}");
    }
    assert_no_problems(&problems);
}

#[test]
fn a_missing_example_is_detected() {
    let text = "\nimpl A {\n/// ```\n/// a.one()\n/// ```\npub fn one() {}\n\
        /// ```no_run\n/// a.two()\n/// ```\npub async fn two<T>() {}\n\
        /// A row.\nthree() -> u8;\n#[doc(hidden)]\npub fn four() {}\npub(crate) fn five() {}\n}";
    let expected = [("one", true), ("two", false), ("three", false)];
    assert_eq!(methods_with_examples(text, "A"), expected);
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
fn the_checks_detect_violations() {
    assert!(declares("pub(crate) mod wal;", "wal") && !declares("mod wal_x;", "wal"));
    assert!(allows_unsafe(
        "#![allow(\n    unsafe_code,\n    reason = \"x\"\n)]"
    ));
    assert!(!allows_unsafe("#![allow(unsafe_code)]"));
    assert_eq!(named_paths("use crate::db::Db; // crate::x"), ["db::Db"]);
    assert_eq!(named_paths("use crate::{a, b};"), [""]);
    assert_eq!(
        named_paths("pub(crate) fn f(x: &crate::key::SeqNo)"),
        ["key::SeqNo"]
    );
    assert!(named_paths("use mycrate::db;").is_empty());
    let docs = "//! Module order (why): `a`, `c::x`,\n//! `b`, `c::y`.\n//!\n//! `d`";
    let order = Order::read(docs).unwrap();
    assert_eq!(order.0, ["a", "c::x", "b", "c::y"]);
    let comment = "//! `z`\n\n// Module order: `a`,\n// `b`.\n\nmod a;\n// `c`";
    assert_eq!(Order::read(comment).unwrap().0, ["a", "b"]);
    let ranks = ["a::T", "c::x::T", "c", "c::z", "d", "T"].map(|path| order.rank(path));
    assert_eq!(ranks, [Some(0), Some(1), Some(3), Some(3), None, None]);
    let positions = ["a::b", "c::x::y", "c", "c::z", "ab"].map(|module| order.position(module));
    assert_eq!(positions, [Some(0), Some(1), Some(3), None, None]);
    assert_eq!(order.scattered(|_| false), ["c"]);
    assert!(order.scattered(|folder| folder == "c").is_empty());
    let items = named_items("use crate::a::{b, c::{self, D}, E as F,\n};\ncrate::g(crate::h::i)");
    assert_eq!(
        items,
        ["a::b", "a::c::self", "a::c::D", "a::E", "g", "h::i"]
    );
    assert!(refers_to_submodule("c::f()", "c") && !refers_to_submodule("crate::c::f()", "c"));
    let sources = [
        ("a", "use crate::b::{T};"),
        ("b", "c::f()"),
        ("b::c", "use crate::a::T;"),
        ("d", "use crate::a::T;"),
    ];
    let sources = sources.map(|(module, code)| (module.to_owned(), code.to_owned()));
    let found = cycles(&imports(&sources.into())).len();
    assert_eq!(found, 1);
    let found = links("see [a](b.md#c) and [d](https://e)");
    assert_eq!(found, ["b.md#c", "https://e"]);
    let manifest =
        "[dependencies]\nfirn-io.workspace = true\ntokio = \"1\"\n[dev-dependencies]\nx = \"1\"\n";
    let used: Vec<String> = section(manifest, "dependencies").into_iter().collect();
    assert_eq!(used, ["firn-io", "tokio"]);
}
