//! The servers of a demo: child processes that run this executable on loopback addresses.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use firn_client::blocking::Client;
use firn_io::clock::{Clock, SystemClock};

use crate::exit::{Exit, Failure, Result};
use crate::host;

/// Timeout for the cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The connection limit of a client; further calls queue. This many connections fit in the usual limit of 1,024 open
/// files.
const MAX_CONNECTIONS: usize = 256;

/// A server process, shared with the signal handler.
type Process = Arc<Mutex<Child>>;

/// All started processes, which the signal handler kills.
static PROCESSES: Mutex<Vec<Process>> = Mutex::new(Vec::new());

fn kill_process(process: &Process) {
    let mut child = process.lock().unwrap_or_else(PoisonError::into_inner);
    // The process may have exited already.
    let _ = child.kill();
    let _ = child.wait();
}

/// Kills every server that was started.
pub(super) fn kill_all() {
    let processes = PROCESSES.lock().unwrap_or_else(PoisonError::into_inner);
    processes.iter().for_each(kill_process);
}

/// A running server that is killed on drop.
pub(super) struct Server {
    process: Process,
    http: String,
}

impl Server {
    pub(super) fn address(&self) -> &str {
        &self.http
    }

    /// A client with default requests. It retries only once, so that it soon notices a killed server. Without any
    /// retry, it would send no idempotency keys.
    pub(super) fn connect(&self) -> Result<Client> {
        let builder = firn_client::Client::builder(&self.http).deadline(READY_TIMEOUT);
        Ok(Client::build(
            builder.retries(1).connections(MAX_CONNECTIONS),
        )?)
    }

    /// The server's anonymous resident memory (`RssAnon`), which excludes mapped files. Only Linux reports it.
    pub(super) fn memory_bytes(&self) -> Option<u64> {
        let pid = self.process.lock().ok()?.id();
        let status = host::read_kernel_file(&format!("/proc/{pid}/status"))?;
        let (_, rest) = status.split_once("RssAnon:")?;
        let kibibytes: u64 = rest.split_whitespace().next()?.parse().ok()?;
        Some(kibibytes << 10)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        kill_process(&self.process);
    }
}

/// A server's listen addresses. The ports were free when chosen, but are not reserved.
pub(super) struct Endpoint {
    pub(super) http: String,
    peer: String,
}

/// Chooses the addresses of `count` servers.
pub(super) fn endpoints(count: usize) -> Result<Vec<Endpoint>> {
    // The listeners stay open until the end, so that no port is chosen twice.
    let mut listeners = Vec::new();
    let mut free_address = || -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        listeners.push(listener);
        Ok(address)
    };
    let endpoint = |_| {
        let (http, peer) = (free_address()?, free_address()?);
        Ok(Endpoint { http, peer })
    };
    (0..count).map(endpoint).collect()
}

/// Starts node `at` of the cluster with these endpoints, with its data below `dir`.
pub(super) fn start(
    dir: &Path,
    at: usize,
    endpoints: &[Endpoint],
    flags: &[String],
) -> Result<Server> {
    let own = &endpoints[at];
    let mut all = vec!["--peer-addr", &own.peer, "--memory", "64MiB"];
    all.extend(flags.iter().map(String::as_str));
    match at {
        0 => all.push("--init-cluster"),
        _ => all.extend(["--join", &endpoints[0].http]),
    }
    spawn(&dir.join(format!("node{}", at + 1)), &own.http, &all)
}

/// Starts a standalone server, and returns it with a client.
pub(super) fn start_alone(dir: &Path, flags: &[&str]) -> Result<(Server, Client)> {
    let server = spawn(dir, "127.0.0.1:0", flags)?;
    let client = server.connect()?;
    Ok((server, client))
}

fn spawn(data_dir: &Path, http: &str, flags: &[&str]) -> Result<Server> {
    let mut command = Command::new(std::env::current_exe()?);
    // Remove the user's `FIRN_` variables: they are meant for another server, and may name its backups or its cluster.
    for (name, _) in host::environment() {
        if name.starts_with("FIRN_") {
            command.env_remove(name);
        }
    }
    command
        .arg("serve")
        .arg("--data-dir")
        .arg(data_dir)
        .args(["--http", http, "--resp", "off", "--log-level", "error"])
        .args(flags)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let (process, stdout) = {
        // Hold the lock while spawning, so that the signal handler cannot miss a process.
        let mut processes = PROCESSES.lock().unwrap_or_else(PoisonError::into_inner);
        let mut child = command.spawn()?;
        let stdout = child.stdout.take();
        let process = Arc::new(Mutex::new(child));
        processes.push(Arc::clone(&process));
        (process, stdout)
    };
    let mut line = String::new();
    if let Some(stdout) = stdout {
        BufReader::new(stdout).read_line(&mut line)?;
    }
    let bound = line
        .split_whitespace()
        .find_map(|word| word.strip_prefix("http="));
    let server = Server {
        process,
        http: bound.unwrap_or(http).to_owned(),
    };
    if !line.starts_with("ready ") {
        let detail = format!(
            "the server in {} did not start: `firn doctor` checks this machine",
            data_dir.display()
        );
        return Err(Failure::new(Exit::Unreachable, detail));
    }
    Ok(server)
}

/// A client that does not retry, so that the demo sees every error.
pub(super) fn client(address: &str, deadline: Duration) -> Result<Client> {
    let builder = firn_client::Client::builder(address);
    Ok(Client::build(builder.deadline(deadline).retries(0))?)
}

/// Waits until all nodes of a cluster are ready and are voters.
pub(super) fn wait_until_ready(servers: &[&Server], clock: &SystemClock) -> Result<()> {
    let begin = clock.monotonic();
    for server in servers {
        let client = client(&server.http, Duration::from_secs(5))?;
        loop {
            let status = client.cluster().ok();
            let is_ready = status.is_some_and(|status| {
                let votes = status.members.iter().filter(|m| m.role != "learner");
                status.trouble.is_none() && votes.count() == servers.len()
            });
            if is_ready {
                break;
            }
            if clock.monotonic() - begin > READY_TIMEOUT {
                let detail = "the cluster did not become ready";
                return Err(Failure::new(Exit::Unreachable, detail));
            }
            clock.sleep(Duration::from_millis(50));
        }
    }
    Ok(())
}
