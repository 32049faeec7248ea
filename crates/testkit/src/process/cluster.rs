//! Three server processes, for tests that inject faults.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use serde_json::Value;

use super::child;
use super::network::TestNetwork;
use super::node::{Node, wait_until_all_ready};
use super::run::TestDir;
use crate::address::free_address;
use crate::wait::until;

const NODES: usize = 3;

/// A small log fits on small disks, and makes lagging nodes need snapshots.
const FLAGS: [&str; 3] = [
    "--log-level=warn",
    "--cluster-request-timeout=5s",
    "--cluster-log-bytes=16MiB",
];

/// Three nodes, which also serve Redis clients.
#[derive(Debug)]
pub struct Cluster {
    pub nodes: [Node; NODES],
    network: Option<Arc<TestNetwork>>,
    /// Mount points of the nodes' separate file systems.
    mounts: Vec<PathBuf>,
    pub test_dir: TestDir,
}

impl Cluster {
    /// Three nodes on loopback addresses, not yet started.
    pub fn on_loopback() -> Self {
        let test_dir = TestDir::new();
        let nodes = std::array::from_fn(|at| {
            let mut node = Node::new(&test_dir, &format!("node{at}"));
            node.resp = free_address();
            node.flags(&FLAGS);
            node
        });
        Self {
            nodes,
            network: None,
            mounts: Vec::new(),
            test_dir,
        }
    }

    /// Three nodes on the hosts of `network` from `first_host` on, not yet started.
    pub fn in_network(network: Arc<TestNetwork>, first_host: usize) -> Self {
        let mut cluster = Self::on_loopback();
        for (host, node) in (first_host..).zip(&mut cluster.nodes) {
            let address = network.host(host);
            node.http = format!("{address}:8080");
            node.resp = format!("{address}:6379");
            node.peer = format!("{address}:7000");
            node.namespace = Some(network.ns(host));
        }
        cluster.add_flags(&["--insecure"]);
        cluster.network = Some(network);
        cluster
    }

    /// The network of a cluster that [`Cluster::in_network`] made.
    pub fn network(&self) -> &TestNetwork {
        self.network.as_ref().expect("the cluster is on loopback")
    }

    /// Gives each node a file system of its own, whose size is written as for `mount`. Needs root.
    pub fn mount_disks(&mut self, size: &str) {
        for node in &self.nodes {
            std::fs::create_dir_all(&node.dir).unwrap();
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]);
            child::succeed(mount.arg(&node.dir));
            self.mounts.push(node.dir.clone());
        }
    }

    /// Adds flags to every start of every node.
    pub fn add_flags(&mut self, flags: &[&str]) {
        for node in &mut self.nodes {
            node.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
        }
    }

    /// Sets the binary of each node. `None` is this build.
    pub fn set_builds(&mut self, builds: [Option<PathBuf>; NODES]) {
        for (node, build) in self.nodes.iter_mut().zip(builds) {
            node.build = build;
        }
    }

    pub fn http_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.http.clone()).collect()
    }

    pub fn dir(&self, at: usize) -> PathBuf {
        self.nodes[at].dir.clone()
    }

    /// Forms the cluster, and waits until it is ready.
    pub fn start_all(&mut self) {
        self.start(0, &["--init-cluster"]);
        let first = self.nodes[0].http.clone();
        for at in 1..NODES {
            self.start(at, &["--join", &first]);
        }
        self.wait_until_all_ready();
    }

    /// Starts a node with `extra` flags for this start, and waits until it listens.
    #[track_caller]
    pub fn start(&mut self, at: usize, extra: &[&str]) {
        self.nodes[at].start_listening(extra);
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, at: usize) {
        assert!(self.nodes[at].is_running(), "node {at} does not run");
        self.nodes[at].kill();
    }

    /// Stops a node with SIGTERM and expects exit code 0.
    #[track_caller]
    pub fn stop(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        assert_eq!(node.stop(), 0, "{}", node.log_text());
    }

    /// Restarts a node with another build, as in a rolling upgrade.
    pub fn change_build(&mut self, at: usize, build: Option<PathBuf>) {
        self.stop(at);
        self.nodes[at].build = build;
        self.start(at, &[]);
        self.wait_until_all_ready();
    }

    /// Stops all nodes, and then starts them with another build.
    pub fn change_all_builds(&mut self, build: Option<PathBuf>) {
        for at in 0..NODES {
            self.stop(at);
        }
        for at in 0..NODES {
            self.nodes[at].build.clone_from(&build);
            self.start(at, &[]);
        }
        self.wait_until_all_ready();
    }

    /// Transfers leadership to a node.
    pub fn transfer_lead_to(&self, at: usize) {
        until(&format!("node {at} is not the leader"), || {
            let leader = self.leader();
            if leader == at {
                return Some(());
            }
            let node = self.cluster_status(at)?["node"].to_string();
            // Leadership may have moved in the meantime, so a failure is retried.
            let server = &self.nodes[leader].http;
            self.test_dir
                .run(&["cluster", "transfer", &node, "--server", server]);
            None
        });
    }

    pub fn cluster_status(&self, at: usize) -> Option<Value> {
        self.nodes[at].cluster_status()
    }

    /// The indexes of the nodes that run.
    pub fn running(&self) -> Vec<usize> {
        (0..NODES)
            .filter(|&at| self.nodes[at].is_running())
            .collect()
    }

    /// Waits until all running nodes are ready and see three voters.
    #[track_caller]
    pub fn wait_until_all_ready(&self) {
        wait_until_all_ready(self.nodes.iter().filter(|node| node.is_running()), NODES);
    }

    /// Waits for a leader, and returns its index.
    #[track_caller]
    pub fn leader(&self) -> usize {
        self.leader_among(&self.running())
    }

    /// Waits until one of `candidates` is the leader. A node outside `candidates` may still believe that it leads.
    #[track_caller]
    pub fn leader_among(&self, candidates: &[usize]) -> usize {
        until("no leader was elected", || {
            candidates.iter().copied().find(|&at| {
                let status = self.cluster_status(at).unwrap_or_default();
                status["role"] == "leader" && status["trouble"].is_null()
            })
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
        for mount in &self.mounts {
            child::output(Command::new("umount").arg(mount));
        }
    }
}
