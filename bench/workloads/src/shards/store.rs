//! Clusters of three server processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;

use crate::Result;
use crate::http::Connection;
use crate::server::Server;

pub(crate) struct Cluster {
    firn: PathBuf,
    pub(crate) nodes: Vec<Server>,
}

impl Cluster {
    /// Starts three nodes, and waits until all are voters.
    pub(crate) fn start(firn: &Path, flags: &[&str]) -> Result<Self> {
        Self::start_with(firn, || Command::new(firn), flags)
    }

    /// Like [`Cluster::start`], through a `command` that runs the binary.
    pub(crate) fn start_with(
        firn: &Path,
        command: impl Fn() -> Command,
        flags: &[&str],
    ) -> Result<Self> {
        let start = |own: &[&str]| Server::start_node(command(), &[own, flags].concat());
        let mut nodes = vec![start(&["--init-cluster"])?];
        for _ in 0..2 {
            nodes.push(start(&["--join", &nodes[0].http])?);
        }
        for _ in 0..300 {
            let status = status_of(&nodes[0])?;
            let members = status["members"].as_array().into_iter().flatten();
            if members.filter(|member| member["role"] != "learner").count() == 3 {
                let firn = firn.into();
                return Ok(Self { firn, nodes });
            }
            sleep(Duration::from_millis(100));
        }
        Err("the cluster did not form".into())
    }

    /// Runs `firn shards`.
    pub(crate) fn shards(&self, args: &[&str]) -> Result {
        let mut command = Command::new(&self.firn);
        command.arg("shards").args(args);
        let output = command.args(["--server", &self.nodes[0].http]).output()?;
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into())
        }
    }

    pub(crate) fn leader(&self) -> Result<&Server> {
        for node in &self.nodes {
            if status_of(node)?["role"] == "leader" {
                return Ok(node);
            }
        }
        Err("the cluster has no leader".into())
    }
}

pub(crate) fn status_of(node: &Server) -> Result<Value> {
    let request = ("GET", "/v1/cluster".to_owned(), String::new());
    let reply = Connection::open(&node.http)?.send(&request)?;
    Ok(serde_json::from_slice(&reply)?)
}
