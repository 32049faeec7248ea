//! Complete nodes (Raft, log and engine) over real sockets and a real disk.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::key::NamespaceId;
use firn_engine::{Options, WriteBatch};
use firn_io::Env;
use firn_peer::{Direction, PeerOptions, Peers};
use firn_replica::data_dir::DataDir;
use firn_replica::log_store::LogStoreOptions;
use firn_replica::transport::Class;
use firn_replica::{
    Member, MemberChange, NodeEnv, NodeId, NodeOptions, NodeThread, ReadLevel, Replicator, Role,
    Write,
};
use firn_testkit::address::free_address;
use firn_testkit::wait::eventually;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::common::{CLUSTER, LONG_TIMEOUT};

struct Running {
    peers: Arc<Peers>,
    address: String,
    thread: NodeThread,
}

impl Running {
    /// Starts a node in `root`. Reusing a directory restarts its node.
    async fn start(id: NodeId, root: PathBuf, address: &str) -> Self {
        let (env, log_env) = (Env::os(2), Env::os(1));
        let data_dir = DataDir::open(Arc::clone(&env.fs), &root, id, &*env.entropy).unwrap();
        let mut options = PeerOptions::new(CLUSTER, id, data_dir.incarnation());
        // Allow for slow test machines.
        options.read_timeout = Duration::from_secs(5);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let handle = runtime.handle().clone();
        let peers = Peers::new(options, &env, &root, handle.clone()).unwrap();
        let listener = peers.listen(address).await.unwrap();
        let address = listener.address().to_string();
        let options = NodeOptions {
            engine: Options {
                // Large enough that only snapshots cause flushes and no compaction runs.
                memory_bytes: 64 << 20,
                memtable_bytes: Some(16 << 20),
                ballast_bytes: 0,
                ..Options::default()
            },
            log: LogStoreOptions {
                segment_bytes: 256 << 10,
                ..LogStoreOptions::default()
            },
            log_bytes: 1 << 20,
            kept_entries: Some(5),
            ..NodeOptions::new(id, root)
        };
        let node_env = NodeEnv {
            compute: Arc::clone(&env.exec),
            env,
            log_env,
            transport: Arc::clone(&peers) as _,
        };
        let starting = tokio::task::spawn_blocking(move || {
            firn_replica::Node::start_thread(options, node_env, runtime).unwrap()
        });
        let thread = starting.await.unwrap();
        handle.spawn(listener.serve(Arc::new(thread.node().clone())));
        Self {
            peers,
            address,
            thread,
        }
    }

    fn member(&self) -> Member {
        Member {
            address: self.address.clone(),
            ..Member::default()
        }
    }

    async fn stop(self) {
        self.thread.node().shutdown().await.unwrap();
        self.peers.close();
        // Dropping the handle stops the node's thread.
        tokio::task::spawn_blocking(move || drop(self.thread))
            .await
            .unwrap();
    }

    fn bulk_bytes(&self, direction: Direction) -> u64 {
        let stats = self.peers.stats().into_iter();
        stats
            .filter(|row| row.1 == Class::Bulk && row.2 == direction)
            .map(|row| row.3.bytes_received)
            .sum()
    }
}

fn put(key: &str, value: &[u8]) -> Write {
    let mut batch = WriteBatch::new();
    batch.put(NamespaceId(0), key.as_bytes(), value).unwrap();
    Write::batch(&mut batch)
}

fn leader(nodes: &BTreeMap<NodeId, Running>) -> Option<NodeId> {
    let is_leader =
        |(_, node): &(&NodeId, &Running)| node.thread.node().status().role == Role::Leader;
    nodes.iter().find(is_leader).map(|(id, _)| *id)
}

fn value(n: u32) -> Vec<u8> {
    // Incompressible data.
    let mut rng = firn_io::rng::Rng::new(u64::from(n));
    let mut bytes = vec![0; 1000];
    rng.fill_bytes(&mut bytes);
    bytes
}

async fn write(nodes: &BTreeMap<NodeId, Running>, keys: std::ops::Range<u32>) {
    let ids: Vec<NodeId> = nodes.keys().copied().collect();
    let writes = keys.map(|n| {
        // Write through every node. Followers forward to the leader.
        let node = nodes[&ids[n as usize % ids.len()]].thread.node().clone();
        async move { node.propose(put(&format!("k{n:06}"), &value(n))).await }
    });
    for written in futures_util::future::join_all(writes).await {
        written.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_elect_replicate_and_send_a_snapshot_to_a_new_node() {
    let dirs: Vec<TempDir> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
    let root = |id: NodeId| dirs[id as usize - 1].path().join("node");
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        nodes.insert(id, Running::start(id, root(id), "127.0.0.1:0").await);
    }
    let members = nodes
        .iter()
        .map(|(id, node)| (*id, node.member()))
        .collect();
    nodes[&1].thread.node().initialize(members).await.unwrap();
    eventually("there is a leader", async || leader(&nodes).is_some()).await;
    write(&nodes, 0..2000).await;

    // A fourth node joins. The start of the log has been purged, so it needs a snapshot.
    let leader_id = leader(&nodes).unwrap();
    let status = || nodes[&leader_id].thread.node().status();
    let last = status().last_index.unwrap();
    let begin = Instant::now();
    // On a slow machine, a snapshot and purge may have happened midway through the writes. Wait for a recent one.
    while status().purged.is_none_or(|id| id.index + 10 < last) {
        nodes[&leader_id].thread.node().snapshot().await.unwrap();
        assert!(begin.elapsed() < LONG_TIMEOUT * 2, "no purge");
        sleep(Duration::from_millis(100)).await;
    }
    let fourth = Running::start(4, root(4), &free_address()).await;
    let member = fourth.member();
    let address = fourth.address.clone();
    let leader_node = nodes[&leader_id].thread.node().clone();
    let add = MemberChange::AddLearner(4, member);
    leader_node.change_members(add).await.unwrap();
    let applied = |node: &Running| node.thread.node().status().applied.map(|id| id.index);
    let target = status().last_index;
    eventually("the fourth has everything", async || {
        applied(&fourth) >= target
    })
    .await;
    let first_bytes = fourth.bulk_bytes(Direction::Incoming);
    assert!(first_bytes > 1_500_000, "{first_bytes} bytes of a snapshot");
    let hash = |node: &Running| node.thread.node().content_hash().unwrap();
    assert_eq!(hash(&fourth), hash(&nodes[&leader_id]));

    // The fourth node is down during more writes. It already has most files of the next snapshot.
    fourth.stop().await;
    // Write many entries so that the earlier ones are purged.
    for n in (2000..2300).step_by(10) {
        write(&nodes, n..n + 10).await;
    }
    let (before, begin) = (target, Instant::now());
    while status().purged.map(|id| id.index) <= before {
        leader_node.snapshot().await.unwrap();
        assert!(begin.elapsed() < LONG_TIMEOUT * 2, "no second purge");
        sleep(Duration::from_millis(100)).await;
    }
    let fourth = Running::start(4, root(4), &address).await;
    let target = status().last_index;
    eventually("the fourth has caught up", async || {
        applied(&fourth) >= target
    })
    .await;
    let second_bytes = fourth.bulk_bytes(Direction::Incoming);
    assert!(second_bytes > 0, "the node received a snapshot");
    assert!(
        second_bytes < first_bytes / 2,
        "{second_bytes} bytes after {first_bytes}"
    );
    assert_eq!(hash(&fourth), hash(&nodes[&leader_id]));
    let incoming = root(4).join("incoming");
    eventually("nothing is left over", async || !incoming.exists()).await;

    // Stop the leader. The other nodes continue.
    nodes.insert(4, fourth);
    nodes.remove(&leader_id).unwrap().stop().await;
    eventually("there is another leader", async || leader(&nodes).is_some()).await;
    write(&nodes, 2300..2400).await;
    for node in nodes.values() {
        let point = node
            .thread
            .node()
            .read_barrier(ReadLevel::Linearizable)
            .await;
        let point = point.unwrap();
        for n in [0, 2000, 2399] {
            let found = point.db.get(format!("k{n:06}").as_bytes()).unwrap();
            assert_eq!(found.as_deref(), Some(&value(n)[..]), "k{n}");
        }
    }
    for (_, node) in nodes {
        node.stop().await;
    }
}
