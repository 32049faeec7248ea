//! The terminal of a reader. Each command runs in its own `sh`, so this module keeps the jobs and the variables.

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use firn_testkit::address::free_address;
use firn_testkit::certificates::{authority, issue};
use firn_testkit::page::{Block, Step, blocks, matches};
use firn_testkit::process::child::ChildExt;
use firn_testkit::process::{TestDir, child, this_build};
use firn_testkit::wait::{TIMEOUT, until};
use firn_testkit::{redis_cli, timers};

use super::load::Load;

/// Numbers that are ports in the manual. Each is replaced by a reserved one.
const PORTS: [RangeInclusive<u16>; 4] = [6379..=6389, 7001..=7009, 8080..=8099, 26379..=26379];
const DEFAULT_HTTP: &str = "127.0.0.1:8080";
const DEFAULT_RESP_PORT: &str = "6379";
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The page with the cluster that other pages use.
const CLUSTER_PAGE: &str = include_str!("../../../docs/start/three-nodes.md");
/// The number of its blocks that start the cluster and wait for it.
const CLUSTER_BLOCKS: usize = 2;
/// The pages with clusters wait for elections and for refusals, so these are only somewhat longer than the defaults.
const CLUSTER_TIMERS: [(&str, &str); 2] = [
    ("FIRN_CLUSTER_ELECTION_TIMEOUT", "2s"),
    ("FIRN_CLUSTER_REQUEST_TIMEOUT", "30s"),
];
/// The `firn` on the PATH. It gives client commands the test's server in place of the default one. Only
/// servers get certificates, as when a service has them and the operator's terminal does not.
const FIRN_SCRIPT: &str = r#"#!/bin/sh
case "$*" in
  serve*--peer-addr*) exec "$BINARY" "$@" $TLS_FLAGS $PEER_TLS_FLAGS ;;
  serve*) exec "$BINARY" "$@" $TLS_FLAGS ;;
  config*|doctor*|backup*|restore*|*--server*|*--data-dir*) exec "$BINARY" "$@" ;;
  *) exec "$BINARY" "$@" --server "$FIRN_SERVER" ;;
esac
"#;

/// What runs the commands that begin with `redis-cli`.
#[derive(Clone, Copy)]
pub(crate) enum RedisCli {
    BuiltIn,
    Installed,
}

pub(crate) struct Shell {
    test_dir: TestDir,
    redis_cli: RedisCli,
    /// The reserved port for each port of the manual.
    ports: BTreeMap<u16, String>,
    /// Background processes by job number.
    jobs: BTreeMap<usize, Child>,
    exported: BTreeMap<String, String>,
    load: Option<Load>,
    /// The certificate of the CA, if the servers use TLS.
    ca: Option<Vec<u8>>,
}

/// The result of a command.
struct Outcome {
    is_success: bool,
    /// Standard output and standard error.
    printed: String,
}

impl Shell {
    pub(crate) fn new(redis_cli: RedisCli) -> Self {
        let test_dir = TestDir::new();
        let script = test_dir.path("firn.sh");
        fs::write(&script, FIRN_SCRIPT).unwrap();
        fs::create_dir(test_dir.path("bin")).unwrap();
        // A file that this process wrote cannot run while the child of another test still has its descriptor.
        let mut install = Command::new("install");
        child::succeed(install.arg(script).arg(test_dir.path("bin/firn")));
        // curl shows a progress meter unless it prints to a terminal.
        fs::write(test_dir.path(".curlrc"), "silent\nshow-error\n").unwrap();
        Self {
            test_dir,
            redis_cli,
            ports: BTreeMap::new(),
            jobs: BTreeMap::new(),
            exported: BTreeMap::new(),
            load: None,
            ca: None,
        }
    }

    /// Makes all servers use TLS, for clients and between nodes.
    pub(super) fn use_tls(&mut self) {
        let authority = authority(1);
        let files = issue(
            self.test_dir.dir.path(),
            &authority,
            &[&authority],
            "127.0.0.1",
        );
        let flags = |side| format!("--{side}-cert node.crt --{side}-key node.key");
        let server = format!("https://{}", self.with_own_ports(DEFAULT_HTTP));
        for (name, value) in [
            ("TLS_FLAGS", flags("tls")),
            (
                "PEER_TLS_FLAGS",
                flags("peer") + " --peer-ca ca.crt --tls-ca ca.crt",
            ),
            ("FIRN_SERVER", server),
            ("FIRN_CA", files.ca.display().to_string()),
            ("CURL_CA_BUNDLE", files.ca.display().to_string()),
        ] {
            self.exported.insert(name.to_owned(), value);
        }
        self.ca = Some(fs::read(files.ca).unwrap());
    }

    /// Panics if the page has a load, and that has seen an error.
    pub(super) fn check_load(&mut self) {
        if let Some(load) = self.load.take() {
            load.finish();
        }
    }

    pub(crate) fn start_server(&mut self) {
        self.start_job("firn serve");
    }

    /// Panics unless each command behaves as the page says. Returns the number of commands.
    pub(crate) fn run_block(&mut self, block: &Block) -> usize {
        let mut retry_time = Duration::ZERO;
        for marker in &block.markers {
            match marker.as_str() {
                "given: a server" => self.start_server(),
                "given: a cluster" => {
                    for block in &blocks(CLUSTER_PAGE)[..CLUSTER_BLOCKS] {
                        self.run_block(block);
                    }
                }
                "given: two shards" => {
                    // They replace the page's earlier servers and files.
                    let has_tls = self.ca.is_some();
                    *self = Self::new(self.redis_cli);
                    if has_tls {
                        self.use_tls();
                    }
                    for block in blocks(include_str!("two_shards.md")) {
                        self.run_block(&block);
                    }
                }
                "given: load" => {
                    self.load = Some(Load::start(
                        self.with_own_ports(DEFAULT_HTTP),
                        self.ca.clone(),
                    ))
                }
                "eventually" => retry_time = TIMEOUT,
                other => {
                    let command = other.strip_prefix("setup: ").expect("a known marker");
                    let step = Step {
                        command: command.to_owned(),
                        output: None,
                    };
                    self.run_step(&step, Duration::ZERO);
                }
            }
        }
        let steps = block.steps();
        for step in &steps {
            self.run_step(step, retry_time);
        }
        steps.len()
    }

    fn run_step(&mut self, step: &Step, retry_time: Duration) {
        let mut command = self.with_own_ports(&step.command);
        if self.ca.is_some() {
            command = command
                .replace("http://", "https://")
                .replace("--server 127.", "--server https://127.");
        }
        let expected = step
            .output
            .as_ref()
            .map(|output| self.with_own_ports(output.trim_end()));
        let shows_error = expected
            .as_ref()
            .is_some_and(|output| output.starts_with("firn: ") || output.starts_with("(error)"));
        let deadline = Instant::now() + retry_time;
        loop {
            let Outcome {
                is_success,
                printed,
            } = self.execute(&command);
            let has_output = expected
                .as_ref()
                .is_none_or(|output| matches(output, printed.trim_end()));
            if has_output && (is_success || shows_error) {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "$ {command}\n{printed}\nsucceeded: {is_success}; the page shows:\n{}",
                expected.unwrap_or_default()
            );
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    fn execute(&mut self, command: &str) -> Outcome {
        let printed = if let Some(job) = command.strip_suffix(" &") {
            self.start_job(job)
        } else if let Some(args) = command.strip_prefix("kill ") {
            self.kill_jobs(args);
            String::new()
        } else if let Some(assignments) = command.strip_prefix("export ") {
            for assignment in assignments.split(' ') {
                let (name, value) = assignment.split_once('=').unwrap();
                self.exported.insert(name.to_owned(), value.to_owned());
            }
            String::new()
        } else if let Some(args) = command.strip_prefix("redis-cli ") {
            return self.run_redis_cli(args);
        } else {
            return self.run_program(command);
        };
        Outcome {
            is_success: true,
            printed,
        }
    }

    fn run_program(&mut self, command: &str) -> Outcome {
        let output = child::output(&mut self.sh(&format!("exec 2>&1; {command}")));
        Outcome {
            is_success: output.status.success(),
            printed: String::from_utf8_lossy(&output.stdout).into_owned(),
        }
    }

    fn run_redis_cli(&mut self, args: &str) -> Outcome {
        let port = self.with_own_ports(DEFAULT_RESP_PORT);
        let mut outcome = match self.redis_cli {
            RedisCli::Installed => {
                self.run_program(&format!("redis-cli --no-raw -p {port} {args}"))
            }
            RedisCli::BuiltIn => {
                let unquoted = self.run_program(&format!("printf '%s\\0' {args}")).printed;
                let words: Vec<_> = unquoted.split_terminator('\0').collect();
                let printed = redis_cli::run(&format!("127.0.0.1:{port}"), &words);
                Outcome {
                    is_success: true,
                    printed,
                }
            }
        };
        outcome.is_success &= !outcome.printed.starts_with("(error)");
        outcome
    }

    /// Starts a background job. For a server, waits for its ready line and returns it.
    fn start_job(&mut self, command: &str) -> String {
        let number = self.jobs.last_key_value().map_or(1, |(last, _)| last + 1);
        let output_path = self.test_dir.path(&format!("job-{number}.out"));
        let mut sh = self.sh(&format!("exec {command}"));
        sh.stdin(Stdio::null()).stderr(Stdio::null());
        sh.stdout(fs::File::create(&output_path).unwrap());
        let job = self.jobs.entry(number).or_insert(sh.spawn().unwrap());
        if !command.starts_with("firn serve") {
            return String::new();
        }
        until(&format!("no ready line from {command}"), || {
            assert_eq!(job.try_wait().unwrap(), None, "{command}");
            let line = fs::read_to_string(&output_path).unwrap();
            line.ends_with('\n').then_some(line)
        })
    }

    /// Runs `kill [-9] %N...`, and waits for the jobs to end.
    fn kill_jobs(&mut self, args: &str) {
        let (signal, numbers) = match args.strip_prefix("-9 ") {
            Some(numbers) => ("KILL", numbers),
            None => ("TERM", args),
        };
        let mut ending = Vec::new();
        for word in numbers.split(' ') {
            let number: usize = word.strip_prefix('%').unwrap().parse().unwrap();
            child::signal(&self.jobs[&number], signal);
            ending.push(number);
        }
        for number in ending {
            self.jobs.remove(&number).unwrap().wait_or_kill();
        }
    }

    fn sh(&mut self, script: &str) -> Command {
        let http = self.with_own_ports(DEFAULT_HTTP);
        let resp = format!("127.0.0.1:{}", self.with_own_ports(DEFAULT_RESP_PORT));
        let dir = self.test_dir.dir.path();
        let path = format!("{}/bin:{}", dir.display(), std::env::var("PATH").unwrap());
        let mut sh = Command::new("sh");
        sh.args(["-c", script]).current_dir(dir).env_clear();
        sh.env("PATH", path).env("HOME", dir).env("TMPDIR", dir);
        sh.env("BINARY", this_build());
        sh.env("FIRN_SERVER", &http)
            .env("FIRN_HTTP", &http)
            .env("FIRN_RESP", resp);
        sh.envs(timers::SERVER).envs(CLUSTER_TIMERS);
        sh.envs(&self.exported);
        sh
    }

    fn with_own_ports(&mut self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_digit();
        let mut replaced = String::new();
        for piece in text.split_inclusive(is_separator) {
            let digits = piece.trim_end_matches(is_separator);
            if let Ok(port) = digits.parse::<u16>()
                && PORTS.iter().any(|range| range.contains(&port))
            {
                let own = self.ports.entry(port).or_insert_with(reserve_port);
                replaced.push_str(&piece.replace(digits, own));
            } else {
                replaced.push_str(piece);
            }
        }
        replaced
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        for job in self.jobs.values_mut() {
            let _ = job.kill();
            let _ = job.wait();
        }
    }
}

fn reserve_port() -> String {
    free_address().rsplit_once(':').unwrap().1.to_owned()
}
