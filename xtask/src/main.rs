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
mod busy_machine;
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
mod long_tests;
mod package;
mod redis;
mod release;
mod steps;
mod test_times;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod time_limit;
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
  long [CHECK...] [--skip CHECK] [--list] [--again] [--full] [--internet] [--binary FILE] [--jobs N]
                  Run every other check that this machine can run, or the named ones, and say what was
                  skipped and why. What has passed on this source runs only with --again. --list runs
                  nothing, --full takes the full sizes, and --internet allows downloads from GitHub and
                  the like. --binary replaces the release build. N checks with servers run at once (3)
  test [ARGS]     Run the quick and the slow tests in one pool, with the time of each. ARGS go to nextest:
                  `test mistakes::` selects the tests with that in their name
  lint            Check the workflows, the chart, and the Python and shell files (part of `check`)
  advisories      Check the dependencies for security advisories (needs access to GitHub)
  compat [--old FILE] [--seventh FILE] [--sixth FILE] [--fifth FILE] [--fourth FILE] [--third FILE]
         [--second FILE] [--first FILE] [--only releases|cluster|api] [--short]
                  Test upgrades from earlier releases, and compare the public Rust API with the
                  previous release. Builds each release once, unless you pass its binary (--old is
                  the previous one). --short tests only the previous one
  arm [BINARY]    Build for ARM Linux. Under qemu, run the README's examples, kill a loaded server,
                  and form a cluster with two native nodes. Installs its tools with apt-get

Generated files:
  fix             Apply clippy's fixes, format the code, and run `docs`
  docs            Regenerate docs/reference/cli.md and docs/reference/configuration.md
  manual          Build the manual as a site in target/manual/site, and check its links (part of `check`)
  proto           Regenerate the gRPC code from proto/

Long test runs:
  full-size [ARGS]
                  Like `test`, but with the full form of the tests that CI runs in a short one
  busy-machine [--beside-build N] [--with-pauses N]
                  Run `cargo test` N times beside a build, and N times while its processes are stopped
                  at random for up to two seconds (both 5)
  crash [--points N] [--seed S]
                  Simulate power loss at N file operations
  model [--seeds N] [--seed S]
                  Compare the engine with an ordered map on N random histories
  faults [--points N]
                  Inject disk errors at N operations of each history
  properties [--cases N]
                  Run the engine's unit tests with N cases of each property
  backup-model [--seeds A..B]
                  Compare restores with a model, after random outages, prunes and lost objects
  backup-lag [--changes N]
                  Check what a restore from SeaweedFS lacks, through N changes of the leader
  object-store    Test the client of the server that tests/backup/s3.sh or azure.sh starts
  mistakes [--seeds A..B]
                  Copy, swap and wipe the directories of nodes, and reuse their addresses
  kill [--rounds N] [--seed S]
                  Kill a loaded server N times, and check every acknowledged write
  cluster [--seconds S] [--privileged]
                  Inject faults into a three-node cluster, each for S seconds. --privileged runs the
                  network partitions and the full disk instead (needs root)
  shards [--seconds S] [--seed S]
                  Transfer between accounts in two shards while ranges move and nodes are killed and
                  cut off, then restore the run to up to 20 points in time (needs root)
  redis [--commands N] [--seed S] [--scale N]
                  Compare replies with those of Redis, and migrate from and to it (needs
                  micromamba for Redis 7.4, or the path of a redis-server in REDIS_SERVER)
  redis --shards [--commands N] [--seed S]
                  Compare the replies of two shards with those of Redis, while ranges move
  sim [FLAGS]     Run the cluster simulator; `sim --help` lists its flags. --debug takes an
                  unoptimized build, which shares its dependencies with the tests
  sim --long      Run the simulator's tests that have many seeds
  sim --planted   Check that the simulator finds deliberately planted bugs
  shard-model     Model-check the largest case of moves and two-phase commit
  loom [--preemptions N]
                  Model-check the memtable and the commit path
  fuzz [TARGET...] [--seconds S | --runs N] [--seed S]
                  Fuzz the decoders. `fuzz list` names the targets, `fuzz TARGET FILE` replays one
                  input, and `fuzz seeds` regenerates the seed corpus
  fuzz TARGET --libfuzzer [--seconds S]
                  Fuzz with coverage guidance (needs a C++ compiler)
  sanitize [ARGS] Run the unit tests of firn-io and firn-engine under AddressSanitizer

  The commands from crash to redis take --binary FILE, the `firn` that they start, and --skip TEST.
  They and fuzz take --release, whose build pays off only for runs far longer than the default.

Third-party clients (need python3 and a package registry):
  clients [BINARY]
                  Test Redis, HTTP and gRPC clients (also uses node, redis-tools and nginx; reports
                  what it skips)
  failover [BINARY [KILLS]]
                  Write with redis-py, ioredis and HTTP through 50 kills of the leader (needs node)
  generated-clients
                  Generate Python and TypeScript clients from /openapi.json, and use them. Lint and run
                  the Go program (needs node, go, protoc and Debian's gRPC packages for Go)
  redis-suites [--shards] [--short] [BINARY] [UNIT...]
                  Run Redis's own test suites (needs tclsh and micromamba). --shards compares two
                  shards, between which ranges move, with one cluster
  programs [--shards] [--short] [BINARY]
                  Run job queues, locks and caches that were written for Redis. --shards runs them
                  on one cluster, and on two shards between which ranges move. --short has fewer jobs,
                  and leaves out the runs that are only for comparison
  search-suites [BINARY] [SUITE...]
                  Run the suites of libraries that use JSON and search (needs Linux, git, npm and
                  micromamba; downloads embedding models)
  http-fuzz [BINARY] [--examples N]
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
  compose [BINARY]
                  Run the image and the five nodes of the compose file under podman, and kill their leader

Other:
  bench [PART...] [--quick] [--binary FILE ...]
                  Measure FirnDB beside its rivals, and write docs/benchmarks.md. `bench --help` has more
  workloads growth|soak|churn|balance FIRN ...
                  Measure how costs grow with the data and with time, or how the balancer spreads a store
  workloads overload FIRN [SET-UP|REQUEST|LOAD...]
                  Print single cells of the benchmark's part `overload`

Packages and releases:
  package [--binary FILE] [--image] [--lintian] [--newer-glibc]
                  Build a tarball and a Debian package in target/package. --image also builds the
                  container image (needs Docker). --lintian checks the Debian package. Fails if the
                  binary needs a glibc after 2.34, unless you pass --newer-glibc. On macOS, builds
                  only the tarball
  test-packages [--systemd] [BINARY]
                  Run `package`, and build the image with buildah. Each must serve a put and a get,
                  the tarball also with glibc 2.34. On Linux, needs root or sudo, and installs its
                  tools with apt-get and micromamba. --systemd runs lintian and deploy/systemd.sh instead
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

/// Lets a stable compiler accept `-Zsanitizer`. It ships the sanitizers' runtimes, so no second toolchain is needed.
const ALLOW_UNSTABLE_FLAGS: &str = "RUSTC_BOOTSTRAP";

type Task = fn(&[&str]) -> Result;

/// A command that checks something also needs a row in `long/table.rs`.
const COMMANDS: &[(&str, Task)] = &[
    ("advisories", |_| check::deny(&["advisories"])),
    ("alerts", deployment::alerts),
    ("arm", arm::test),
    ("backup-lag", long_tests::backup_lag),
    ("backup-model", |args| long_tests::BACKUP_MODEL.run(args)),
    ("bench", bench),
    ("busy-machine", busy_machine::check),
    ("check", |_| check::run_all()),
    ("ci", ci::run_parts),
    ("client-examples", client_examples::run_all),
    ("clients", clients::clients),
    ("cluster", long_tests::cluster),
    ("compat", compat::check),
    ("compose", deployment::compose),
    ("crash", |args| long_tests::CRASH.run(args)),
    ("docs", |_| docs()),
    ("failover", clients::failover),
    ("faults", |args| long_tests::FAULTS.run(args)),
    ("fix", |_| fix()),
    ("full-size", ci::full_size_pool),
    ("fuzz", fuzz::fuzz),
    ("generated-clients", |_| clients::generated()),
    ("http-fuzz", clients::http_fuzz),
    ("kill", |args| long_tests::KILL.run(args)),
    ("kubernetes", deployment::kubernetes),
    ("licences", |_| package::print_licences()),
    ("lint", |_| lint::check()),
    ("long", long::run_all),
    ("loom", long_tests::loom),
    ("manual", |_| package::build_site()),
    ("mistakes", |args| long_tests::MISTAKES.run(args)),
    ("model", |args| long_tests::MODEL.run(args)),
    ("move-ranges", redis::move_ranges),
    ("object-store", |args| long_tests::OBJECT_STORE.run(args)),
    ("package", |args| {
        package::package(&Vec::from_iter(args.iter().map(|&arg| arg.to_owned())))
    }),
    ("programs", redis::programs),
    ("properties", |args| long_tests::PROPERTIES.run(args)),
    ("proto", |_| proto()),
    ("redis", redis::differential),
    ("redis-suites", redis::suites),
    ("release", release::release),
    ("sanitize", long_tests::sanitize),
    ("search-suites", clients::search_suites),
    ("shard-model", |args| long_tests::SHARD_MODEL.run(args)),
    ("shards", long_tests::shards),
    ("sim", long_tests::sim),
    ("test", ci::pool),
    ("test-packages", package::test_packages),
    ("workloads", workloads),
];

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let (name, rest) = words.split_first().unwrap_or((&"", &[]));
    if ["help", "--help", "-h"].contains(name) {
        print!("{HELP}");
        return ExitCode::SUCCESS;
    }
    let Some((_, task)) = COMMANDS.iter().find(|command| command.0 == *name) else {
        eprint!("{HELP}");
        return ExitCode::from(2);
    };
    match task(rest) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}

/// The clients share the machine with the servers, so they are optimized too.
fn optimized_workloads(name: &str, args: &[&str]) -> Result {
    let mut workloads = cargo_command("run --profile dist --package firn-workloads --");
    run(name, workloads.arg(name).args(args))
}

fn bench(args: &[&str]) -> Result {
    optimized_workloads("bench", args)
}

fn workloads(args: &[&str]) -> Result {
    if let ["overload", rest @ ..] = args {
        return optimized_workloads("overload", rest);
    }
    run(
        "workloads",
        Command::new(build_tool("firn-workloads")?).args(args),
    )
}

fn fix() -> Result {
    check::clippy_with(&["--fix", "--allow-dirty"])?;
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

/// Builds `firn`, and returns its path.
fn build_firn() -> Result<PathBuf> {
    run("build", &mut cargo_command("build --bin firn"))?;
    Ok(target("debug").join("firn"))
}

/// Like [`build_firn`], for a binary of a package that `cargo build` leaves out.
fn build_tool(name: &str) -> Result<PathBuf> {
    run(
        "build",
        &mut workspace_command(&format!("build --test tidy --bin {name}")),
    )?;
    Ok(target("debug").join(name))
}

/// The same command, in a network that has only loopback.
fn isolated(command: &Command) -> Command {
    let mut isolated = Command::new(root().join("tests/isolated.sh"));
    isolated.arg(command.get_program());
    copy_arguments_and_variables(command, &mut isolated);
    isolated
}

fn copy_arguments_and_variables(from: &Command, to: &mut Command) {
    to.args(from.get_args());
    for (name, value) in from.get_envs() {
        match value {
            Some(value) => to.env(name, value),
            None => to.env_remove(name),
        };
    }
}

/// The sorted names of the files that git tracks, or would track.
fn source_files() -> Result<Vec<String>> {
    let args = "ls-files -z --cached --others --exclude-standard";
    let listing = stdout(Command::new("git").args(args.split(' ')))?;
    let mut names = Vec::from_iter(listing.split('\0').map(str::to_owned));
    names.retain(|name| root().join(name).is_file());
    names.sort_unstable();
    Ok(names)
}

/// Waits until no other xtask holds the lock of this name. Dropping the file releases it.
fn lock(name: &str) -> Result<fs::File> {
    let path = target(&format!("{name}.lock"));
    let file = fs::File::create(&path).map_err(file_error(&path))?;
    file.lock().map_err(file_error(&path))?;
    Ok(file)
}

/// A cargo command with the space-separated `args`.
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
