//! Development tasks: `cargo xtask COMMAND`.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "a build tool uses the real file system and clock"
)]

mod arm;
mod background;
mod chart;
mod check;
mod ci;
mod client_examples;
mod clients;
mod compat;
mod deployment;
mod features;
mod fuzz;
mod javascript;
mod lint;
mod long;
mod package;
mod redis;
mod release;
mod steps;
mod test_times;
mod tools;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

const VERSION: &str = env!("CARGO_PKG_VERSION");

const HELP: &str = "\
Usage: cargo xtask COMMAND

Checks:
  check           Run rustfmt, tidy, the linters, clippy and rustdoc
  ci [checks|tests|loom]
                  Run `check`, `cargo test` and every other test that is not a long run (what
                  .ci/run runs), or one part of that
  test [ARGS]     Run the quick and the slow tests in one pool, with the time of each. ARGS go to nextest:
                  `test mistakes::` selects the tests with that in their name
  lint            Check the workflows, the chart, and the Python and shell files (part of `check`)
  advisories      Check the dependencies for security advisories (needs access to GitHub)
  compat [--old FILE] [--fifth FILE] [--fourth FILE] [--third FILE] [--second FILE] [--first FILE] [--only cluster|api]
                  Test upgrades from earlier releases, and compare the public Rust API with the
                  previous release. Builds the previous (--old) and the three earlier releases
                  unless you pass their binaries
  arm [BINARY]    Build for ARM Linux. Under qemu, run the README's examples, kill a loaded server,
                  and form a cluster with two native nodes. Installs its tools with apt-get

Generated files:
  fix             Apply clippy's fixes, format the code, and run `docs`
  docs            Regenerate docs/reference/cli.md and docs/reference/configuration.md
  manual          Build the manual as a site in target/manual/site, and check its links (part of `check`)
  proto           Regenerate the gRPC code from proto/

Long test runs:
  long            Run full-size, crash, model, faults, kill, cluster, redis, sim, sim --planted, loom
                  and fuzz with their defaults, more seeds of operator mistakes, of backups and of
                  the engine's properties, and the long tests of the simulator and of the shard model
  full-size [ARGS]
                  Like `test`, but with the full form of the tests that CI runs in a short one
  crash [--points N] [--seed S]
                  Simulate power loss at N file operations
  model [--seeds N] [--seed S]
                  Compare the engine with an ordered map on N random histories
  faults [--points N]
                  Inject disk errors at N operations of each history
  kill [--rounds N] [--seed S]
                  Kill a loaded server N times, and check every acknowledged write
  cluster [--seconds S] [--privileged]
                  Inject faults into a three-node cluster, each for S seconds. --privileged runs the
                  network partitions and the full disk instead (needs root)
  shards [--seconds S] [--seed S]
                  Transfer between accounts in two shards while ranges move and nodes are killed and
                  cut off, then restore the run to 20 points in time (needs root)
  redis [--commands N] [--seed S] [--scale N] [--binary FILE]
                  Compare replies with those of Redis, and migrate from and to it (needs
                  redis-server; REDIS_SERVER names another binary for the migration tests)
  redis --shards [--commands N] [--seed S] [--binary FILE]
                  Compare the replies of two shards with those of Redis, while ranges move
  sim [FLAGS]     Run the cluster simulator; `sim --help` lists its flags
  sim --planted   Check that the simulator finds deliberately planted bugs
  loom [--preemptions N]
                  Model-check the memtable and the commit path
  fuzz [TARGET...] [--seconds S | --runs N] [--seed S]
                  Fuzz the decoders. `fuzz list` names the targets, `fuzz TARGET FILE` replays one
                  input, and `fuzz seeds` regenerates the seed corpus
  fuzz TARGET --libfuzzer [--seconds S]
                  Fuzz with coverage guidance (needs a nightly toolchain and a C++ compiler)
  sanitize [ARGS] Run the unit tests of firn-io and firn-engine under AddressSanitizer (needs a
                  nightly toolchain)

  crash, model, faults, kill, cluster, shards, redis, fuzz and long take --release. The optimized
  build takes minutes, which pays off only for runs far longer than the default.

Third-party clients (need python3 and a package registry):
  clients [BINARY]
                  Test Redis, HTTP and gRPC clients (also uses node, redis-tools and nginx; reports
                  what it skips)
  failover [BINARY [KILLS]]
                  Write with redis-py, ioredis and HTTP through 50 kills of the leader (needs node)
  generated-clients
                  Generate Python and TypeScript clients from /openapi.json, and use them (needs node)
  redis-suites [--shards] [--short] [BINARY] [UNIT...]
                  Run Redis's own test suites (needs tclsh and redis-server). --shards compares two
                  shards, between which ranges move, with one cluster
  programs [--shards] [BINARY]
                  Run job queues, locks and caches that were written for Redis. --shards runs them
                  on one cluster, and on two shards between which ranges move
  search-suites [BINARY] [SUITE...]
                  Run the suites of libraries that use JSON and search (needs Linux, git, npm and
                  micromamba; downloads embedding models)
  grpc-client     Test the gRPC API with grpcio
  http-fuzz [--examples N]
                  Test the HTTP API against its OpenAPI document with schemathesis

Third-party clients that you install:
  client-examples [BINARY]
                  Run the examples of docs/guides/redis-clients.md, and fail unless all of them ran. Needs
                  python3, node, go, a JDK and the .NET SDK. These variables locate the libraries:
                  PYTHONPATH (redis-py), NODE_PATH (ioredis), GO_REDIS_PROJECT (a Go project that
                  depends on go-redis), CLASSPATH (Jedis and Lettuce), STACKEXCHANGE_REDIS_DIR (the
                  DLL and its dependencies)

Deployment (need root and python3; missing programs are installed with micromamba and apt-get):
  kubernetes [BINARY]
                  Check the Helm chart with a real API server, and run its pods as processes
  alerts [BINARY] Run the alerts and the dashboard's queries in a real Prometheus

Other:
  bench [PART...] [--quick] [--binary FILE ...]
                  Measure FirnDB beside its rivals, and write docs/benchmarks.md. `bench --help` has more
  workloads growth|soak|churn|balance FIRN ...
                  Measure how costs grow with the data and with time, or how the balancer spreads a store

Packages and releases:
  package [--binary FILE] [--image] [--lintian] [--newer-glibc]
                  Build a tarball and a Debian package in target/package. --image also builds the
                  container image (needs Docker). --lintian checks the Debian package. Fails if the
                  binary needs a glibc after 2.34, unless you pass --newer-glibc. On macOS, builds
                  only the tarball
  test-packages [BINARY]
                  Run `package`, and build the image with buildah. Each must serve a put and a get,
                  the tarball also with glibc 2.34. On Linux, needs root or sudo, and installs its
                  tools with apt-get and micromamba
  licences        Print the licences of the binary's dependencies
  release check TAG
                  Check that TAG is this version, and that the clients, the changelog and the chart name it
  release crates  Package the crates and build each from its package. Publishes nothing
  release clients Build the wheel and the npm package in target/release-files
  release packages [BINARY]
                  Run `package --image --lintian`, and copy the results to target/release-files.
                  Installs lintian with apt-get if it is missing. On macOS, only the tarball
  release assemble
                  Add the clients, the chart and SHA256SUMS to target/release-files
  release publish TAG
                  Upload those files as a GitHub release, and the image and the chart to $REGISTRY
";

type Result<T = ()> = std::result::Result<T, String>;

/// The backtrace of a failed test needs the symbols that `--release` strips.
const RELEASE_STRIP: &str = "CARGO_PROFILE_RELEASE_STRIP";

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let rest = args.get(1..).unwrap_or_default();
    let words: Vec<&str> = rest.iter().map(String::as_str).collect();
    let result = match args.first().map(String::as_str) {
        Some("check") => check::run_all(),
        Some("advisories") => check::deny(&["advisories"]),
        Some("ci") => ci::run_parts(&words),
        Some("lint") => lint::check(),
        Some("compat") => compat::check(&words),
        Some("fix") => fix(),
        Some("docs") => docs(),
        Some("manual") => package::build_site(),
        Some("proto") => proto(),
        Some("long") => long::run_all(&words),
        Some("crash") => long::CRASH.run(&words),
        Some("model") => long::MODEL.run(&words),
        Some("faults") => long::FAULTS.run(&words),
        Some("kill") => long::KILL.run(&words),
        Some("cluster") => long::cluster(&words),
        Some("shards") => long::SHARDS.run(&words),
        Some("redis") => redis::differential(&words),
        Some("redis-suites") => redis::suites(&words),
        Some("search-suites") => clients::search_suites(&words),
        Some("programs") => redis::programs(&words),
        Some("move-ranges") => redis::move_ranges(&words),
        Some("sim") => long::sim(&words),
        Some("loom") => long::loom(&words),
        Some("fuzz") => fuzz::fuzz(&words),
        Some("sanitize") => long::sanitize(&words),
        Some("clients") => clients::clients(&words),
        Some("client-examples") => client_examples::run_all(&words),
        Some("failover") => clients::failover(&words),
        Some("grpc-client") => clients::grpc(),
        Some("generated-clients") => clients::generated(),
        Some("http-fuzz") => clients::http_fuzz(&words),
        Some("kubernetes") => deployment::kubernetes(&words),
        Some("alerts") => deployment::alerts(&words),
        Some("full-size") => ci::full_size_pool(&words),
        Some("test") => ci::pool(&words),
        Some("bench") => bench(rest),
        Some("workloads") => cargo(
            "workloads",
            &["run", "--package", "firn-workloads", "--"],
            rest,
        ),
        Some("licences") => package::print_licences(),
        Some("package") => package::package(rest),
        Some("test-packages") => package::test_packages(&words),
        Some("arm") => arm::test(&words),
        Some("release") => release::release(&words),
        Some("help" | "--help" | "-h") => {
            print!("{HELP}");
            Ok(())
        }
        _ => {
            eprint!("{HELP}");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}

/// The clients share the machine with the servers, so they are optimized too.
fn bench(args: &[String]) -> Result {
    let mut workloads = cargo_command("run --profile dist --package firn-workloads -- bench");
    run("bench", workloads.args(args))
}

fn fix() -> Result {
    let mut clippy = workspace_command("clippy --all-targets --fix --allow-dirty");
    run("clippy", &mut clippy)?;
    check::rustfmt(&[])?;
    docs()
}

fn docs() -> Result {
    let firn = build_firn()?;
    for (page, args) in [("cli.md", &[][..]), ("configuration.md", &["--settings"])] {
        let text = stdout(Command::new(&firn).arg("reference").args(args))?;
        let path = root().join("docs/reference").join(page);
        fs::write(&path, text).map_err(file_error(&path))?;
    }
    Ok(())
}

/// With `UPDATE` set, the test that checks the generated code rewrites it.
fn proto() -> Result {
    let mut test = cargo_command("test --package firn-proto");
    run("proto", test.env("UPDATE", "1"))
}

/// Builds `firn`, and returns its path. Naming a test makes cargo reuse the build of `cargo test`.
fn build_firn() -> Result<PathBuf> {
    run("build", &mut cargo_command("build --bin firn --test tidy"))?;
    Ok(target("debug").join("firn"))
}

/// Runs cargo as one step, with the user's arguments `rest` at the end.
fn cargo(step_name: &str, args: &[&str], rest: &[String]) -> Result {
    run(step_name, cargo_command("").args(args).args(rest))
}

/// A cargo command with the space-separated `args`. Runs the rustup proxy, so `+nightly` works.
fn cargo_command(args: &str) -> Command {
    let mut command = Command::new("cargo");
    command.args(args.split_whitespace());
    remove_package_variables(&mut command);
    command
}

/// A cargo command for all packages. Their tests share the build of `cargo test`: see [`features`].
fn workspace_command(args: &str) -> Command {
    cargo_command(&format!("{args} --workspace"))
}

/// `cargo run` set these for xtask. Build scripts that watch them would run again, and their crates be rebuilt.
fn remove_package_variables(command: &mut Command) {
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
}

/// Runs one step in the root of the repository, and prints how long it took.
fn run(step_name: &str, command: &mut Command) -> Result {
    println!("== {step_name}");
    let started = Instant::now();
    let status = command
        .current_dir(root())
        .status()
        .map_err(|error| format!("{step_name}: {error}"))?;
    if !status.success() {
        return Err(format!("{step_name} failed ({status})"));
    }
    println!("== {step_name}: {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Runs a command in the root of the repository, and returns its output.
fn stdout(command: &mut Command) -> Result<String> {
    let output = command.current_dir(root()).output();
    let output = output.map_err(|error| format!("cannot run {command:?}: {error}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command:?} failed: {stderr}"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Splits `args` into whether `flag` is among them, and the others.
fn take_flag<'a>(args: &[&'a str], flag: &str) -> (bool, Vec<&'a str>) {
    let others = args.iter().copied().filter(|arg| *arg != flag);
    (args.contains(&flag), others.collect())
}

/// An environment variable, unless it is unset or empty. GitHub passes an undefined variable as an empty one.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn file_error(path: &Path) -> impl FnOnce(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// A path below cargo's target directory.
fn target(name: &str) -> PathBuf {
    let dir = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    root().join(dir).join(name)
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap_or(Path::new("."))
        .to_path_buf()
}
