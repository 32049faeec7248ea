//! Starts the servers of a set-up, and loads their keys.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use rustls::ClientConfig;
use tempfile::TempDir;

use super::calls::KEYS;
use super::matrix::Setup;
use super::{log, tls};
use crate::Result;
use crate::bench::clients::load_keys;
use crate::bench::cpus::Cpus;
use crate::bench::machine;
use crate::bench::results::OWN;
use crate::bench::session::Protocol;
use crate::bench::systems::System;
use crate::cpu_quota::CpuQuota;
use crate::server::Server;
use crate::shards::store::{Cluster, status_of};

const FLAGS: &[&str] = &["--durability", "sync", "--memory", "512MiB"];
/// Precedes all keys.
const SPLIT: &str = "k";

/// The fields are dropped in this order, so the processes end first.
pub(super) struct Servers {
    pub(super) setup: Setup,
    pub(super) system: System,
    pub(super) quota: CpuQuota,
    pub(super) tls: Option<Arc<ClientConfig>>,
    _dir: TempDir,
}

/// The second shard has all keys.
fn start_shards(firn: &Path) -> Result<Vec<Server>> {
    let flags = [FLAGS, &["--init-cluster"]].concat();
    let first = Server::start_node(log::command(firn), &flags)?;
    let second = Server::start_node(log::command(firn), &flags)?;
    let shards = |args: &[&str]| {
        machine::output(
            Command::new(firn)
                .arg("shards")
                .args(args)
                .args(["--server", &first.http]),
        )
    };
    shards(&["enable", "--yes"])?;
    shards(&["balance", "off"])?;
    shards(&["add", &second.http])?;
    shards(&["move", "--start", SPLIT, "--to", "1", "--wait"])?;
    Ok(vec![first, second])
}

impl Servers {
    /// Starts them on the first CPU, and leaves this thread on the others.
    pub(super) fn start(firn: &Path, setup: Setup, cpus: &Cpus) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let data_dir = dir.path().join("data");
        let quota = CpuQuota::create()?;
        cpus.use_first()?;
        let nodes = match setup {
            Setup::Follower => Cluster::start_with(firn, || log::command(firn), FLAGS)?.nodes,
            Setup::Shard => start_shards(firn)?,
            _ => vec![Server::start_command(
                log::command(firn),
                Some(&data_dir),
                FLAGS,
            )?],
        };
        let mut system = System::when_ready(OWN, Protocol::Http, nodes)?;
        load_keys(&system, KEYS)?;
        system.flush()?;
        let mut tls = None;
        // The clients that load the keys have no TLS.
        if setup == Setup::Tls {
            system.nodes.remove(0).stop()?;
            tls = Some(tls::create(dir.path())?);
            let mut command = log::command(firn);
            command.env("FIRN_TLS_CERT", dir.path().join(tls::CERTIFICATE));
            command.env("FIRN_TLS_KEY", dir.path().join(tls::KEY));
            system
                .nodes
                .push(Server::start_command(command, Some(&data_dir), FLAGS)?);
        }
        for node in &system.nodes {
            quota.add(node.pid())?;
        }
        cpus.use_others()?;
        Ok(Self {
            setup,
            system,
            quota,
            tls,
            _dir: dir,
        })
    }

    /// Whether requests to this node take the way that the set-up is about. An election can change that.
    pub(super) fn is_entry(&self, node: &Server) -> Result<bool> {
        Ok(self.setup != Setup::Follower || status_of(node)?["role"] != "leader")
    }

    /// The node that gets the requests.
    pub(super) fn entry(&self) -> Result<&Server> {
        for node in &self.system.nodes {
            if self.is_entry(node)? {
                return Ok(node);
            }
        }
        Err("the cluster has no follower".into())
    }

    pub(super) fn check_running(&mut self) -> Result {
        self.system
            .nodes
            .iter_mut()
            .try_for_each(Server::check_running)
    }
}
