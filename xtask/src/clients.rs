//! Tests with third-party clients, which are installed below the target directory.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::tools::install_from_conda_forge;
use crate::{Result, build_firn, file_error, isolated, redis, run, target};

/// Runs `tests/clients/run.sh`, which builds the server unless `args` names a binary.
pub(crate) fn clients(args: &[&str]) -> Result {
    let mut script = Command::new("sh");
    script.arg("tests/clients/run.sh").args(args);
    run("clients", script.env("CLIENTS_DIR", target("clients")))
}

/// Runs `tests/clients/failover.py`, with a new build unless `args` names a binary.
pub(crate) fn failover(args: &[&str]) -> Result {
    let mut script = Command::new(virtualenv("failover-python", &["redis==8.2.1"])?);
    let libraries = target("failover-node");
    let mut npm = Command::new("npm");
    npm.args([
        "install",
        "--silent",
        "--no-fund",
        "--no-audit",
        "ioredis@6.2.0",
        "--prefix",
    ]);
    run("npm", npm.arg(&libraries))?;
    script.arg("tests/clients/failover.py").args(args);
    if args.is_empty() {
        script.arg(build_firn()?);
    }
    script.env("NODE_PATH", libraries.join("node_modules"));
    run("failover", &mut isolated(&script))
}

/// Runs the scripts of `tests/clients/generated`: the clients from OpenAPI, and the Go program with its linters.
pub(crate) fn generated() -> Result {
    let binary = build_firn()?;
    for name in ["run.sh", "go.sh"] {
        let mut script = Command::new("sh");
        script.arg(format!("tests/clients/generated/{name}"));
        script.arg(&binary).arg(target("generated-clients"));
        run("generated-clients", &mut script)?;
    }
    Ok(())
}

/// Runs `tests/search/run.py`.
pub(crate) fn search_suites(args: &[&str]) -> Result {
    let (binary, suites) = match args {
        [binary, suites @ ..] if binary.contains('/') => (binary.into(), suites),
        suites => (build_firn()?, suites),
    };
    // The PyTorch of PyPI comes with gigabytes of libraries for GPUs.
    let prefix = target("search-torch");
    let python = prefix.join("bin/python3");
    if !python.exists() {
        install_from_conda_forge(&prefix, &["python=3.11", "pip", "pytorch-cpu"])?;
    }
    let pip = "-m pip install --quiet --no-compile --requirement tests/search/requirements.txt";
    run("pip", Command::new(&python).args(pip.split(' ')))?;
    let mut script = Command::new(python);
    script.arg("tests/search/run.py").arg(binary);
    let directory = target("search-suites");
    run("search-suites", script.arg(directory).args(suites))
}

pub(crate) fn http_fuzz(args: &[&str]) -> Result {
    let (binary, args) = match args {
        [path, rest @ ..] if !path.starts_with("--") => (redis::binary(path)?, rest),
        _ => (build_firn()?, args),
    };
    let examples = match *args {
        [] => "200",
        ["--examples", number] if number.parse::<u32>().is_ok() => number,
        _ => return Err("http-fuzz takes a binary and --examples N".into()),
    };
    let mut script = Command::new(virtualenv("http-fuzz", &["schemathesis"])?);
    script.arg("tests/clients/http_fuzz.py");
    run("http-fuzz", &mut isolated(script.arg(binary).arg(examples)))
}

/// Creates a Python virtual environment with `packages`, unless it has them, and returns its interpreter.
pub(crate) fn virtualenv(name: &str, packages: &[&str]) -> Result<PathBuf> {
    let dir = target(name);
    let (python, marker) = (dir.join("bin/python3"), dir.join("installed"));
    let wanted = packages.join(" ");
    let installed = fs::read_to_string(&marker).unwrap_or_default();
    if installed != wanted {
        let mut venv = Command::new("python3");
        run("python", venv.args(["-m", "venv"]).arg(&dir))?;
        let pip = ["-m", "pip", "install", "--quiet"];
        run("pip", Command::new(&python).args(pip).args(packages))?;
        fs::write(&marker, wanted).map_err(file_error(&marker))?;
    }
    Ok(python)
}
