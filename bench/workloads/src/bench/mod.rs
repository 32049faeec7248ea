//! `cargo xtask bench`: measures FirnDB beside its rivals, stores the results, and writes the documents from them.
//!
//! It runs in the root of the repository. Each part replaces its own results when it ends, so a part that fails or is
//! interrupted costs only itself.

mod clients;
mod cpus;
mod library;
mod machine;
mod options;
mod parts;
mod program;
mod report;
mod results;
mod session;
mod systems;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Instant;

use crate::Result;
use crate::cgroup::Cgroup;
use machine::Usage;
use options::{HELP, Options, target};
use parts::{Need, Part};
use results::Results;
use systems::ETCD;

pub(crate) use parts::overload::run_selection as run_overload;

const SPACE_GB: u64 = 15;
/// In overload, each waiting request has its own connection.
const OPEN_FILES: u64 = 16_384;

/// Returns whether all parts were measured.
pub(crate) fn run(args: &[&str]) -> Result<bool> {
    let root = Path::new(".");
    if args.contains(&"--help") {
        print!("{HELP}");
        return Ok(true);
    }
    if args == ["--render"] {
        return report::write(root).map(|()| true);
    }
    let options = Options::parse(args)?;
    let mut prepared = Vec::new();
    for part in &options.parts {
        let rivals = prepare(part).map_err(|error| format!("part {}: {error}", part.name))?;
        prepared.push((part, rivals));
    }
    options.build()?;
    machine::check_space(options.sized(SPACE_GB))?;
    let copy = target("bench");
    let root = if options.is_quick {
        report::copy(root, &copy)?;
        &copy
    } else {
        root
    };
    let mut failed = Vec::new();
    for (part, rivals) in prepared {
        println!("== {}", part.name);
        if let Err(error) = measure(part, rivals, &options, root) {
            eprintln!("part {} failed: {error}", part.name);
            failed.push(part.name);
        }
    }
    report::write(root)?;
    println!(
        "wrote {}",
        fs::canonicalize(root.join(report::PAGE))?.display()
    );
    if !failed.is_empty() {
        eprintln!(
            "these parts failed, and keep their earlier results: {}",
            failed.join(" ")
        );
    }
    Ok(failed.is_empty())
}

/// Checks or builds what a part needs. Returns the versions of its rivals.
fn prepare(part: &Part) -> Result<BTreeMap<String, String>> {
    let mut versions = BTreeMap::new();
    for need in part.needs {
        match need {
            Need::Program(rival) => {
                let version = machine::version(rival.program.as_ref()).map_err(|error| {
                    format!("{error}; put it on PATH, or name only other parts")
                })?;
                if *rival == ETCD && ["3.3.", "3.4."].iter().any(|old| version.starts_with(old)) {
                    return Err(format!(
                        "etcd {version} reads slowly after batches; use 3.5 or later"
                    )
                    .into());
                }
                versions.insert(rival.name.to_owned(), version);
            }
            Need::Cgroup => drop(Cgroup::create(1 << 30, &std::env::temp_dir())?),
            Need::OpenFiles => machine::check_open_files(OPEN_FILES)?,
            Need::OverloadTools => parts::overload::check_tools()?,
            Need::Engines => parts::embedded::build()?,
        }
    }
    Ok(versions)
}

fn measure(
    part: &Part,
    rivals: BTreeMap<String, String>,
    options: &Options,
    root: &Path,
) -> Result {
    let mut results = Results {
        run: options.describe()?,
        figures: Vec::new(),
    };
    results.run["rivals"] = serde_json::to_value(rivals)?;
    let began = Instant::now();
    let usage = Usage::now()?;
    (part.run)(options, &mut results)?;
    results.run["seconds"] = began.elapsed().as_secs().into();
    let now = Usage::now()?;
    results.run["other_load_percent"] = now.percent_of_others_since(&usage).into();
    results.run["stolen_percent"] = now.percent_stolen_since(&usage).into();
    print!("{}", report::tables::changes(&results));
    results.remove_previous();
    results.save(root, part.name)?;
    println!("{}", report::table(part, &results, &[]));
    println!(
        "== {}: {} s, {}",
        part.name,
        results.run["seconds"],
        results.conditions()
    );
    Ok(())
}
