//! A server process on free ports.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use super::child::{self, ChildExt};
use super::run::{ProcessOutput, command};
use crate::timers;
use crate::wait::TIMEOUT;

/// A server that is ready.
#[derive(Debug)]
pub struct Server {
    pub child: Child,
    pub ready_line: String,
    pub address: String,
}

impl Server {
    pub fn start(dir: &Path, extra: &[&str]) -> Self {
        match Self::try_start(dir, extra) {
            Ok(server) => server,
            Err(output) => panic!("the server did not start: {output:?}"),
        }
    }

    /// Starts a server on a free port and waits for its ready line. Fails if the server exits first.
    pub fn try_start(dir: &Path, extra: &[&str]) -> Result<Self, ProcessOutput> {
        Self::of(spawn(dir, extra))
    }

    /// Waits for the ready line of a server with piped output. Fails if the server exits first.
    pub fn of(mut child: Child) -> Result<Self, ProcessOutput> {
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let (send, receive) = mpsc::channel();
        std::thread::spawn(move || {
            let mut line = String::new();
            let read = stdout.read_line(&mut line);
            let _ = send.send(read.map(|_| line));
            // Keeps the pipe open until the server ends.
            let _ = std::io::copy(&mut stdout, &mut std::io::sink());
        });
        let line = match receive.recv_timeout(TIMEOUT) {
            Ok(line) => line.unwrap(),
            Err(_) => {
                child.kill().unwrap();
                panic!("no ready line within {TIMEOUT:?}");
            }
        };
        if !line.starts_with("ready") {
            let mut stderr = String::new();
            let code = child.wait_or_kill().code().unwrap_or(-1);
            if let Some(mut pipe) = child.stderr.take() {
                let _ = pipe.read_to_string(&mut stderr);
            }
            return Err(ProcessOutput {
                code,
                stdout: line.into_bytes(),
                stderr,
            });
        }
        // Drain stderr, unless the test has taken it.
        if let Some(mut stderr) = child.stderr.take() {
            std::thread::spawn(move || std::io::copy(&mut stderr, &mut std::io::sink()));
        }
        let address = line
            .split_whitespace()
            .find_map(|word| word.strip_prefix("http="))
            .expect("the ready line names the address")
            .to_owned();
        Ok(Self {
            child,
            ready_line: line,
            address,
        })
    }

    pub fn signal(&self, name: &str) {
        child::signal(&self.child, name);
    }

    /// Waits for the server to exit. Returns the exit code, or -1 if a signal killed it.
    pub fn wait(&mut self) -> i32 {
        self.child.wait_or_kill().code().unwrap_or(-1)
    }

    /// Kills the server with SIGKILL, so that it closes and flushes nothing.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Spawns a server with piped output.
pub fn spawn(dir: &Path, extra: &[&str]) -> Child {
    let mut command = command();
    command.envs(timers::SERVER);
    spawn_through(command, dir, extra)
}

/// Like [`spawn`], but through `command`, which must pass the appended arguments to `firn`. That may be an older
/// release, so its timers keep their defaults.
pub fn spawn_through(mut command: Command, dir: &Path, extra: &[&str]) -> Child {
    command
        .arg("serve")
        .arg("--data-dir")
        .arg(dir)
        .args(["--http", "127.0.0.1:0", "--resp", "127.0.0.1:0"])
        .args(extra)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}
