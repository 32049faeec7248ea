//! Runs another command of xtask at the lowest priority, beside the current one.

use std::env;
use std::io::{self, Read};
use std::process::{Child, Command};
use std::thread::{self, JoinHandle};

use crate::Result;

/// The time limit of its tests in seconds. They get little processor time until the other work has ended.
const TIMEOUT_SECS: &str = "3600";

pub(crate) struct Background {
    name: String,
    child: Child,
    output: JoinHandle<Vec<u8>>,
}

impl Background {
    pub(crate) fn start(args: &[&str]) -> Result<Self> {
        Self::spawn(args).map_err(|error| format!("cannot start {args:?} with `nice`: {error}"))
    }

    fn spawn(args: &[&str]) -> io::Result<Self> {
        let (mut reader, writer) = io::pipe()?;
        let mut command = Command::new("nice");
        command
            .args(["-n", "19"])
            .arg(env::current_exe()?)
            .args(args);
        command.env("TEST_TIMEOUT_SECS", TIMEOUT_SECS);
        let child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
        let output = thread::spawn(move || {
            let mut bytes = Vec::new();
            if let Err(error) = reader.read_to_end(&mut bytes) {
                eprintln!("cannot read the output of a step: {error}");
            }
            bytes
        });
        Ok(Self {
            name: args.join(" "),
            child,
            output,
        })
    }

    /// Waits for the command, and prints its output in one piece.
    pub(crate) fn finish(mut self) -> Result {
        let name = self.name;
        let status = self
            .child
            .wait()
            .map_err(|error| format!("{name}: {error}"))?;
        let output = self.output.join().unwrap_or_default();
        print!("{}", String::from_utf8_lossy(&output));
        if !status.success() {
            return Err(format!("{name} failed ({status})"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Here the current program is the test binary.
    #[test]
    fn the_exit_status_decides() {
        Background::start(&["--list"]).unwrap().finish().unwrap();
        let failing = Background::start(&["--no-such-flag"]).unwrap();
        assert!(failing.finish().unwrap_err().contains("failed"));
    }
}
