//! A three-node cluster in one process. Clients connect over real sockets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_io::Env;
use firn_replica::transport::{BoxFuture, Class, Peer, Transport, TransportError};
use firn_replica::{Node, NodeId, Replicator};
use firn_server::cluster::identity::Identity;
use firn_server::cluster::{Cluster as Member, Network, NetworkBuilder};
use firn_server::config::Config;
use firn_server::config::backup::Backup;
use firn_server::serve::{ConnectionThreads, ServeError, Server};
use firn_testkit::address::free_address;
use firn_testkit::checks::protocols::Protocols;
use firn_testkit::http::{self, raw};
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::ServerTask;
use firn_testkit::wait::eventually;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Handle, Runtime};
use tokio::time::{sleep, timeout};

use crate::expiry::Skewed;

/// In-process network: the nodes by peer address.
#[derive(Debug, Default)]
struct TestNetwork {
    nodes: Mutex<BTreeMap<String, Node>>,
    /// Makes the nodes see each other as older builds.
    appear_as_old_builds: AtomicBool,
    /// The address of a node that can call the others, but gets no calls.
    deaf: Mutex<Option<String>>,
}

/// Holds a runtime until the node's thread takes it.
#[derive(Debug, Default)]
struct BackgroundRuntime(Mutex<Option<Runtime>>);

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.lock().take() {
            // Dropping a runtime blocks, which is not allowed in an async task.
            runtime.shutdown_background();
        }
    }
}

/// One node's connection to the [`TestNetwork`].
#[derive(Clone, Debug)]
struct TestTransport {
    test_network: Arc<TestNetwork>,
    address: String,
    runtime: Arc<BackgroundRuntime>,
    sockets: Option<Handle>,
}

impl NetworkBuilder for TestTransport {
    fn bind(&self, _: &str) -> std::io::Result<String> {
        Ok(self.address.clone())
    }

    fn connect(&self, _: &Env, _: Identity, _: &Path) -> Result<Arc<dyn Network>, String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        Ok(Arc::new(Self {
            sockets: Some(runtime.handle().clone()),
            runtime: Arc::new(BackgroundRuntime(Mutex::new(Some(runtime)))),
            ..self.clone()
        }))
    }
}

impl Network for TestTransport {
    fn transport(&self) -> Arc<dyn Transport> {
        Arc::new(self.clone())
    }

    fn take_runtime(&self) -> Option<Runtime> {
        self.runtime.0.lock().take()
    }

    fn sockets(&self) -> Option<Handle> {
        self.sockets.clone()
    }

    fn attach(&self, node: Node) {
        self.test_network
            .nodes
            .lock()
            .insert(self.address.clone(), node);
    }

    fn detach(&self) {
        self.test_network.nodes.lock().remove(&self.address);
    }
}

impl TestTransport {
    fn reach(&self, to: &Peer) -> Result<Node, TransportError> {
        let nodes = self.test_network.nodes.lock();
        let is_sender_connected = nodes.contains_key(&self.address);
        let is_deaf = self.test_network.deaf.lock().as_ref() == Some(&to.address);
        let node = nodes
            .get(&to.address)
            .filter(|_| is_sender_connected && !is_deaf);
        node.cloned()
            .ok_or_else(|| TransportError::Unreachable(to.address.clone()))
    }
}

impl Transport for TestTransport {
    fn call(
        &self,
        to: &Peer,
        _: Class,
        request: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let node = self.reach(to);
        let (this, to) = (self.clone(), to.clone());
        Box::pin(async move {
            let node = node?;
            let unplugged = async {
                while this.reach(&to).is_ok() {
                    sleep(Duration::from_millis(20)).await;
                }
            };
            // The request was delivered, so a cut connection must not look like `Unreachable`.
            let lost = TransportError::Lost(to.address.clone());
            tokio::select! {
                answer = timeout(time_limit, node.handle(request)) => match this.reach(&to) {
                    Ok(_) => answer.map_err(|_| TransportError::Timeout),
                    Err(_) => Err(lost),
                },
                () = unplugged => Err(lost),
            }
        })
    }

    fn negotiated_version(&self, _: NodeId) -> Option<u16> {
        let appear_as_old_builds = self
            .test_network
            .appear_as_old_builds
            .load(Ordering::Relaxed);
        (!appear_as_old_builds).then_some(u16::MAX)
    }
}

fn free_port() -> SocketAddr {
    free_address().parse().unwrap()
}

pub(crate) struct Cluster {
    test_network: Arc<TestNetwork>,
    /// The clock of each node.
    pub(crate) clocks: Vec<Arc<Skewed>>,
    dir: tempfile::TempDir,
    http: Vec<SocketAddr>,
    pub(crate) resp: Vec<SocketAddr>,
    running: Vec<Option<ServerTask>>,
    /// Backup destination.
    backups: Option<PathBuf>,
    /// Selects the runtime that serves HTTP connections.
    connection_threads: ConnectionThreads,
    /// Changes the configuration of every node.
    configure: fn(&mut Config),
}

impl Cluster {
    fn new(nodes: usize) -> Self {
        Self {
            connection_threads: ConnectionThreads::Runtime,
            test_network: Arc::default(),
            clocks: (0..nodes).map(|_| Arc::default()).collect(),
            dir: tempfile::tempdir().unwrap(),
            http: (0..nodes).map(|_| free_port()).collect(),
            resp: (0..nodes).map(|_| free_port()).collect(),
            running: (0..nodes).map(|_| None).collect(),
            backups: None,
            configure: |_| {},
        }
    }

    pub(crate) fn config(&self, at: usize) -> Config {
        let mut config = Config {
            data_dir: self.dir.path().join(format!("d{at}")),
            http: self.http[at].to_string(),
            resp: Some(self.resp[at].to_string()),
            memory_bytes: 64 << 20,
            peer_addr: Some(format!("127.0.0.1:{}", at + 1)),
            init_cluster: at == 0,
            join: match at {
                0 => Vec::new(),
                _ => vec![self.http[0].to_string()],
            },
            election_timeout: Duration::from_millis(400),
            backup: Backup {
                to: self.backups.as_ref().map(|to| to.display().to_string()),
                lag: Duration::from_millis(400),
                ..Backup::default()
            },
            ..Config::default()
        };
        (self.configure)(&mut config);
        config
    }

    pub(crate) async fn start(&mut self, at: usize) {
        self.start_as(self.config(at), at).await.unwrap();
    }

    async fn start_as(&mut self, config: Config, at: usize) -> Result<(), ServeError> {
        let transport = TestTransport {
            test_network: Arc::clone(&self.test_network),
            address: config.peer_addr.clone().unwrap_or_default(),
            runtime: Arc::default(),
            sockets: None,
        };
        let env = Env {
            clock: self.clocks[at].clone(),
            ..Env::os(2)
        };
        let server = Server::start_with_network(env, config, &transport).await?;
        let server = server.with_connection_threads(self.connection_threads);
        self.running[at] = Some(ServerTask::spawn(server));
        Ok(())
    }

    pub(crate) async fn three_nodes() -> Self {
        Self::three_nodes_with(ConnectionThreads::Runtime, None).await
    }

    /// Starts a three-node cluster that backs up to the directory `to`.
    pub(crate) async fn backed_up(to: &Path) -> Self {
        Self::three_nodes_with(ConnectionThreads::Runtime, Some(to.to_owned())).await
    }

    /// Three nodes with a changed configuration. `prepare` gets the data directory of the first one before it starts.
    pub(crate) async fn configured(configure: fn(&mut Config), prepare: fn(&Path)) -> Self {
        let mut cluster = Self::new(3);
        cluster.configure = configure;
        prepare(&cluster.config(0).data_dir);
        cluster.start_three().await
    }

    async fn three_nodes_with(
        connection_threads: ConnectionThreads,
        backups: Option<PathBuf>,
    ) -> Self {
        let mut cluster = Self::new(3);
        cluster.connection_threads = connection_threads;
        cluster.backups = backups;
        cluster.start_three().await
    }

    async fn start_three(mut self) -> Self {
        for at in 0..3 {
            self.start(at).await;
        }
        self.ready(&[0, 1, 2]).await;
        self
    }

    pub(crate) fn node(&self, at: usize) -> &Arc<Member> {
        let running = self.running[at].as_ref().unwrap();
        running.cluster.as_ref().unwrap()
    }

    pub(crate) fn core(&self, at: usize) -> &firn_service::Core {
        &self.running[at].as_ref().unwrap().core
    }

    /// Waits until the given nodes are voters and ready.
    pub(crate) async fn ready(&self, indexes: &[usize]) {
        for &at in indexes {
            let cluster = self.node(at);
            let is_ready = async || {
                let status = cluster.node().status();
                status.membership.is_voter(status.node) && cluster.unready_reason().is_none()
            };
            eventually("the node is a ready voter", is_ready).await;
        }
    }

    /// Waits for a running node to be leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let leader = || {
            let is_leader = |running: &ServerTask| running.cluster.as_ref().unwrap().is_leader();
            self.running
                .iter()
                .position(|r| r.as_ref().is_some_and(is_leader))
        };
        eventually("there is a leader", async || leader().is_some()).await;
        leader().unwrap()
    }

    pub(crate) async fn stop(&mut self, at: usize) {
        self.running[at].take().unwrap().stop().await;
    }

    /// Partitions a node from all others, in both directions.
    pub(crate) fn unplug(&self, at: usize) -> Node {
        let address = format!("127.0.0.1:{}", at + 1);
        self.test_network.nodes.lock().remove(&address).unwrap()
    }

    pub(crate) fn plug(&self, at: usize, node: Node) {
        let address = format!("127.0.0.1:{}", at + 1);
        self.test_network.nodes.lock().insert(address, node);
    }

    pub(crate) async fn send(
        &self,
        at: usize,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> http::Reply {
        let request = raw::request(self.http[at], method, target, headers, body);
        let answer = timeout(Duration::from_secs(20), request).await;
        answer.unwrap_or_else(|_| panic!("{method} {target}: no answer"))
    }

    pub(crate) fn protocols(&self, at: usize) -> Protocols {
        Protocols {
            http: self.http[at],
            resp: self.resp[at],
        }
    }

    /// Makes each node execute commands itself, as it does when the leader is too old to accept forwarded commands.
    pub(crate) fn set_local_execution(&self, is_on: bool) {
        self.test_network
            .appear_as_old_builds
            .store(is_on, Ordering::Relaxed);
    }

    /// The address of a node's Sentinel listener, which must be configured.
    pub(crate) fn sentinel_address(&self, at: usize) -> SocketAddr {
        self.running[at].as_ref().unwrap().sentinel.unwrap()
    }

    pub(crate) async fn resp(&self, at: usize) -> Resp {
        Resp::connect(self.resp[at]).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_all_nodes() {
    check_writes_reach_all_nodes(ConnectionThreads::Runtime).await;
}

/// The node's thread serves the clients, as on a machine with one or two CPUs.
#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_all_nodes_when_the_raft_thread_serves_clients() {
    check_writes_reach_all_nodes(ConnectionThreads::Node).await;
}

async fn check_writes_reach_all_nodes(connection_threads: ConnectionThreads) {
    let cluster = Cluster::three_nodes_with(connection_threads, None).await;
    for at in 0..3 {
        let key = format!("/v1/keys/k{at}");
        let put = cluster.send(at, "PUT", &key, &[], b"v").await;
        assert_eq!(put.status, 204, "{}", put.text());
        assert_eq!(put.header("kv-durability"), Some("sync"));
        for other in 0..3 {
            let got = cluster.send(other, "GET", &key, &[], b"").await;
            assert_eq!((got.status, &*got.body), (200, &b"v"[..]));
            let tag = got.header("etag").unwrap().to_owned();
            let stale = [("if-match", "\"999999\"")];
            let refused = cluster.send(other, "PUT", &key, &stale, b"w").await;
            assert_eq!(refused.status, 412);
            let same = [("if-match", tag.as_str())];
            let put = cluster.send(other, "PUT", &key, &same, b"v").await;
            assert_eq!(put.status, 204, "{}", put.text());
        }
        for level in ["lease", "stale", "linearizable"] {
            let target = format!("{key}?consistency={level}");
            let got = cluster.send(at, "GET", &target, &[], b"").await;
            assert_eq!(got.header("kv-consistency"), Some(level));
        }
    }
    // Namespaces, batches, ranges.
    assert_eq!(
        cluster.send(1, "PUT", "/v1/ns/shop", &[], b"").await.status,
        201
    );
    assert_eq!(
        cluster.send(2, "PUT", "/v1/ns/shop", &[], b"").await.status,
        204
    );
    let batch =
        br#"{"ops":[{"op":"put","key":"a","value":"1"},{"op":"put","key":"b","value":"2"}]}"#;
    let done = cluster
        .send(2, "POST", "/v1/ns/shop/batch", &[], batch)
        .await;
    assert_eq!(done.status, 200, "{}", done.text());
    for at in 0..3 {
        let page = cluster
            .send(at, "GET", "/v1/ns/shop/range?limit=1", &[], b"")
            .await;
        let cursor = page.json()["next_cursor"].as_str().unwrap().to_owned();
        // A range cursor is valid on another node.
        let target = format!("/v1/ns/shop/range?cursor={cursor}");
        let rest = cluster.send((at + 1) % 3, "GET", &target, &[], b"").await;
        assert_eq!(rest.json()["entries"][0]["key"], "b", "{}", rest.text());
        let mget = br#"{"keys":["a","c"]}"#;
        let found = cluster
            .send(at, "POST", "/v1/ns/shop/mget", &[], mget)
            .await;
        assert_eq!(found.json()["entries"][0]["value"], "1");
    }
    assert_eq!(
        cluster
            .send(0, "DELETE", "/v1/ns/shop", &[], b"")
            .await
            .status,
        204
    );
    for at in 0..3 {
        let gone = cluster
            .send(at, "GET", "/v1/ns/shop/keys/a", &[], b"")
            .await;
        assert_eq!(gone.json()["code"], "namespace_not_found");
    }
    let future_watch = "/v1/watch?from=1000000";
    let refused = cluster.send(0, "GET", future_watch, &[], b"").await;
    assert_eq!(refused.status, 400);
    let ready = cluster.send(2, "GET", "/readyz", &[], b"").await;
    assert_eq!(ready.status, 200, "{}", ready.text());
    // With `redirect=1`, a follower redirects the client to the leader.
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let sent = cluster
        .send(other, "PUT", "/v1/keys/x?redirect=1", &[], b"1")
        .await;
    assert_eq!(sent.status, 307);
    let leader_url = format!("http://{}/v1/keys/x?redirect=1", cluster.http[leader]);
    assert_eq!(sent.header("location"), Some(leader_url.as_str()));
    let put = cluster
        .send(leader, "PUT", "/v1/keys/x?redirect=1", &[], b"1")
        .await;
    assert_eq!(put.status, 204);
    let metrics = cluster.send(leader, "GET", "/metrics", &[], b"").await;
    assert!(
        metrics.text().contains("firn_raft_is_leader 1"),
        "{}",
        metrics.text()
    );
    let status = cluster.node(other).node().status();
    let peer = &status.membership.nodes[&status.node].address;
    let lag = format!(
        "firn_raft_lag_entries{{node=\"{}\",peer=\"{peer}\"}}",
        status.node
    );
    assert!(metrics.text().contains(&lag), "{lag}: {}", metrics.text());
    // Each connection is a task, so the task count shows which runtime serves it. Unrelated tasks add some noise.
    let sockets = cluster.node(0).network().sockets();
    let tasks = sockets.unwrap().metrics();
    let before = tasks.num_alive_tasks();
    let mut connections = Vec::new();
    for _ in 0..100 {
        let mut client = TcpStream::connect(cluster.http[0]).await.unwrap();
        let request = b"GET /v1/keys/k0 HTTP/1.1\r\nhost: here\r\n\r\n";
        client.write_all(request).await.unwrap();
        // The first bytes of the response prove that the connection's task is running.
        assert!(client.read(&mut [0; 16]).await.unwrap() > 0);
        connections.push(client);
    }
    let new_tasks = tasks.num_alive_tasks().saturating_sub(before);
    match connection_threads {
        ConnectionThreads::Node => assert!(new_tasks >= 90, "{new_tasks} tasks"),
        _ => assert!(new_tasks < 50, "{new_tasks} tasks"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_redis_commands_are_correct_on_all_nodes() {
    let cluster = Cluster::three_nodes().await;
    let mut tasks = Vec::new();
    const WRITES_PER_CLIENT: i64 = 40;
    for at in 0..3 {
        for client in 0..2 {
            let mut connection = cluster.resp(at).await;
            tasks.push(tokio::spawn(async move {
                for n in 0..WRITES_PER_CLIENT {
                    assert!(matches!(
                        connection.run(&["INCR", "count"]).await,
                        Reply::Int(_)
                    ));
                    let own_key = format!("own{at}{client}");
                    // A pipeline reads its own writes.
                    let value = n.to_string();
                    let lines = [
                        format!("SET {own_key} {value}"),
                        format!("GET {own_key}"),
                        format!("APPEND {own_key} x"),
                        format!("STRLEN {own_key}"),
                    ];
                    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
                    let replies = connection.pipeline(&lines).await;
                    let len = value.len() as i64 + 1;
                    let want = [ok(), bulk(&value), Reply::Int(len), Reply::Int(len)];
                    assert_eq!(replies, want);
                }
            }));
        }
    }
    for task in tasks {
        task.await.unwrap();
    }
    let mut one = cluster.resp(0).await;
    assert_eq!(
        one.run(&["GET", "count"]).await,
        bulk(&(6 * WRITES_PER_CLIENT).to_string())
    );
    // WATCH on one node, a write on another, EXEC on the first.
    let mut two = cluster.resp(1).await;
    assert_eq!(one.run(&["WATCH", "w"]).await, ok());
    assert_eq!(two.run(&["SET", "w", "1"]).await, ok());
    assert_eq!(one.run(&["MULTI"]).await, ok());
    one.run(&["SET", "w", "2"]).await;
    assert_eq!(one.run(&["EXEC"]).await, Reply::NullArray);
    assert_eq!(one.run(&["MULTI"]).await, ok());
    one.run(&["INCR", "w"]).await;
    one.run(&["GET", "w"]).await;
    one.run(&["INCR", "nothing"]).await;
    let done = one.run(&["EXEC"]).await;
    assert_eq!(done.items(), [Reply::Int(2), bulk("2"), Reply::Int(1)]);
    assert_eq!(two.run(&["GET", "w"]).await, bulk("2"));
    assert_eq!(two.run(&["SET", "w", "3", "NX"]).await, Reply::Null);
    assert_eq!(two.run(&["SETNX", "fresh", "1"]).await, Reply::Int(1));
    assert_eq!(one.run(&["SETNX", "fresh", "1"]).await, Reply::Int(0));
    assert!(
        two.run(&["NOSUCH", "x", "y"])
            .await
            .error()
            .starts_with("ERR unknown")
    );
    assert_eq!(two.run(&["SET", "text", "abc"]).await, ok());
    assert!(
        one.run(&["INCR", "text"])
            .await
            .error()
            .contains("not an integer")
    );
    assert_eq!(
        two.run(&["MGET", "w", "none"]).await.items(),
        [bulk("2"), Reply::Null]
    );
    // A database created through one node is visible on another.
    assert_eq!(two.run(&["SELECT", "3"]).await, ok());
    assert_eq!(two.run(&["SET", "in3", "1"]).await, ok());
    assert_eq!(one.run(&["SELECT", "3"]).await, ok());
    assert_eq!(one.run(&["GET", "in3"]).await, bulk("1"));
    assert_eq!(one.run(&["DBSIZE"]).await, Reply::Int(1));
    assert_eq!(two.run(&["FLUSHDB"]).await, ok());
    assert_eq!(one.run(&["DBSIZE"]).await, Reply::Int(0));
    // `ROLE`, `WAIT` and `INFO` report the cluster's state.
    let leader = cluster.leader().await;
    let mut at_leader = cluster.resp(leader).await;
    let mut at_other = cluster.resp((leader + 1) % 3).await;
    assert_eq!(at_leader.run(&["ROLE"]).await.items()[0], bulk("master"));
    // Every node accepts writes, so a follower also reports itself as master.
    assert_eq!(at_other.run(&["ROLE"]).await.items()[0], bulk("master"));
    at_leader.run(&["SET", "waited", "for"]).await;
    assert!(at_leader.run(&["WAIT", "1", "1000"]).await.int() >= 1);
    assert_eq!(at_leader.run(&["WAIT", "9", "1"]).await.int().signum(), 1);
    let info = at_other.run(&["INFO", "replication"]).await.text();
    assert!(
        info.contains("role:master") && info.contains("raft_role:follower"),
        "{info}"
    );
    let shards = at_other.run(&["CLUSTER", "SHARDS"]).await;
    let nodes = &shards.items()[0].items()[3];
    assert_eq!(nodes.items().len(), 3);
    let slots = at_other.run(&["CLUSTER", "SLOTS"]).await;
    assert_eq!(slots.items()[0].items().len(), 5, "{slots:?}");
    let page = at_other.run(&["CLUSTER", "NODES"]).await.text();
    assert_eq!(page.lines().count(), 3, "{page}");
    assert_eq!(at_other.run(&["READONLY"]).await, ok());
    at_other.run(&["GET", "waited"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_leader_serves_no_requests_and_loses_no_writes() {
    let mut cluster = Cluster::three_nodes().await;
    assert_eq!(
        cluster.send(0, "PUT", "/v1/keys/a", &[], b"1").await.status,
        204
    );
    let old = cluster.leader().await;
    let node = cluster.unplug(old);
    let (one, two) = ((old + 1) % 3, (old + 2) % 3);
    // The other nodes elect a new leader. A write sent in the meantime succeeds.
    let put = cluster.send(one, "PUT", "/v1/keys/a", &[], b"2").await;
    assert_eq!(put.status, 204, "{}", put.text());
    let got = cluster.send(two, "GET", "/v1/keys/a", &[], b"").await;
    assert_eq!(&*got.body, b"2");
    // The partitioned node serves stale reads on request, and reports that it is not ready.
    let stale = cluster
        .send(old, "GET", "/v1/keys/a?consistency=stale", &[], b"")
        .await;
    assert_eq!(&*stale.body, b"1");
    let old_leader = Arc::clone(cluster.node(old));
    eventually("the old leader is not ready", async || {
        old_leader.unready_reason().is_some()
    })
    .await;
    let ready = cluster.send(old, "GET", "/readyz?verbose", &[], b"").await;
    assert_eq!(ready.status, 503);
    assert!(
        ready.text().contains("[-]cluster failed"),
        "{}",
        ready.text()
    );
    // A transaction on the partitioned node cannot scan its stale data either.
    let mut client = cluster.resp(old).await;
    client.pipeline(&["MULTI", "KEYS *"]).await;
    let executed = client.line("EXEC").await;
    assert!(matches!(executed, Reply::Error(_)), "{executed:?}");
    cluster.plug(old, node);
    cluster.ready(&[0, 1, 2]).await;
    let got = cluster.send(old, "GET", "/v1/keys/a", &[], b"").await;
    assert_eq!(&*got.body, b"2");
    drop(old_leader);
    // A leader transfers leadership before a graceful stop. Afterwards all nodes restart.
    for _ in 0..2 {
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
        let other = (leader + 1) % 3;
        let put = cluster.send(other, "PUT", "/v1/keys/b", &[], b"3").await;
        assert_eq!(put.status, 204, "{}", put.text());
        cluster.start(leader).await;
        cluster.ready(&[0, 1, 2]).await;
    }
    for at in 0..3 {
        cluster.stop(at).await;
    }
    for at in 0..3 {
        cluster.start(at).await;
    }
    cluster.ready(&[0, 1, 2]).await;
    let got = cluster.send(2, "GET", "/v1/keys/b", &[], b"").await;
    assert_eq!(&*got.body, b"3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_server_becomes_a_cluster_that_grows_and_shrinks() {
    let mut cluster = Cluster::new(4);
    // Start as a standalone server.
    let standalone = Config {
        peer_addr: None,
        init_cluster: false,
        ..cluster.config(0)
    };
    cluster.start_as(standalone.clone(), 0).await.unwrap();
    let put = cluster.send(0, "PUT", "/v1/keys/old", &[], b"kept").await;
    assert_eq!(put.status, 204);
    let none = cluster.send(0, "GET", "/v1/cluster", &[], b"").await;
    assert_eq!(none.json()["code"], "unsupported");
    cluster.stop(0).await;
    // Converting the server to a cluster requires `--init-cluster`.
    let without_init = Config {
        init_cluster: false,
        ..cluster.config(0)
    };
    let error = cluster.start_as(without_init, 0).await.unwrap_err();
    assert!(error.to_string().contains("--init-cluster"), "{error}");
    cluster.start(0).await;
    cluster.ready(&[0]).await;
    // The server is now a cluster node that others can join.
    cluster.start(1).await;
    cluster.ready(&[0, 1]).await;
    cluster.start(2).await;
    cluster.ready(&[0, 1, 2]).await;
    for at in 0..3 {
        let got = cluster.send(at, "GET", "/v1/keys/old", &[], b"").await;
        assert_eq!(&*got.body, b"kept");
    }
    let status = cluster.send(1, "GET", "/v1/cluster", &[], b"").await.json();
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    assert_eq!(status["node"], cluster.node(1).identity().node);
    // A follower's error names the leader.
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let refused = cluster
        .send(other, "POST", "/v1/cluster/transfer", &[], b"{}")
        .await;
    assert_eq!(refused.json()["leader"], cluster.http[leader].to_string());
    let moved = cluster
        .send(leader, "POST", "/v1/cluster/transfer", &[], b"{}")
        .await;
    assert_eq!(moved.status, 200, "{}", moved.text());
    eventually("the leader steps down", async || {
        !cluster.node(leader).is_leader()
    })
    .await;
    // A node loses its disk. It cannot rejoin under its old ID, but joins as a new node that replaces the old one.
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let lost_node = cluster.node(lost).identity().node;
    cluster.stop(lost).await;
    std::fs::remove_dir_all(cluster.config(lost).data_dir).unwrap();
    let restarted = Config {
        init_cluster: false,
        join: vec![cluster.http[leader].to_string()],
        ..cluster.config(lost)
    };
    // A join request that merely claims the node's address does not replace the node.
    let body = format!("{{\"peer\":\"127.0.0.1:{}\"}}", lost + 1);
    let level = [("firn-level", "7")];
    let refused = cluster
        .send(
            leader,
            "POST",
            "/v1/cluster/members",
            &level,
            body.as_bytes(),
        )
        .await;
    assert_eq!(refused.status, 400, "{}", refused.text());
    assert!(
        refused.text().contains("remove it first"),
        "{}",
        refused.text()
    );
    cluster.start_as(restarted, lost).await.unwrap();
    cluster.ready(&[0, 1, 2]).await;
    let new_node = cluster.node(lost).identity().node;
    assert!(new_node > lost_node && new_node > 3, "{new_node}");
    let status = cluster
        .send(leader, "GET", "/v1/cluster", &[], b"")
        .await
        .json();
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    // Invalid requests.
    for (path, body, part) in [
        ("promote", "{\"node\":99}", "not a member"),
        ("promote", "{}", "a node ID is required"),
        ("remove", "{\"node\":99}", "not a member"),
        ("members", "{\"peer\":\"nonsense\"}", "is not an address"),
        ("members", "{\"peer\":\"127.0.0.1:1\"}", "already"),
        (
            "members",
            "{\"peer\":\"127.0.0.1:77\",\"node\":1}",
            "greater than 1",
        ),
        ("transfer", "{\"node\":99}", "not a voter"),
    ] {
        let leader = cluster.leader().await;
        let target = format!("/v1/cluster/{path}");
        let refused = cluster
            .send(leader, "POST", &target, &level, body.as_bytes())
            .await;
        assert_eq!(refused.status, 400, "{path} {body}: {}", refused.text());
        assert!(
            refused.text().contains(part),
            "{path} {body}: {}",
            refused.text()
        );
    }
    // A membership change that would lose the quorum is refused.
    let leader = cluster.leader().await;
    let (one, two) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop(one).await;
    let other_node = cluster.node(two).identity().node;
    let body = format!("{{\"node\":{other_node}}}");
    let leader = cluster.leader().await;
    let refused = cluster
        .send(leader, "POST", "/v1/cluster/remove", &[], body.as_bytes())
        .await;
    assert_eq!(refused.status, 400, "{}", refused.text());
    assert!(refused.text().contains("no quorum"), "{}", refused.text());
    // The directory now belongs to a cluster node, so a standalone server refuses it.
    for at in 0..3 {
        if cluster.running[at].is_some() {
            cluster.stop(at).await;
        }
    }
    let error = cluster.start_as(standalone, 0).await.unwrap_err();
    assert!(error.to_string().contains("--peer-addr"), "{error}");
    assert_eq!(error.exit_code(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_change_of_a_namespace_is_not_reported_as_not_written() {
    let configure = |config: &mut Config| {
        config.election_timeout = Duration::from_secs(5);
        config.request_timeout = Duration::from_secs(5);
    };
    let cluster = Cluster::configured(configure, |_| {}).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let send = async |at, method, target| cluster.send(at, method, target, &[], b"").await;
    assert_eq!(send(follower, "PUT", "/v1/ns/old").await.status, 201);

    *cluster.test_network.deaf.lock() = cluster.config(follower).peer_addr;
    let (dropped, created) = tokio::join!(
        send(follower, "DELETE", "/v1/ns/old"),
        send(follower, "PUT", "/v1/ns/new")
    );
    *cluster.test_network.deaf.lock() = None;
    dropped.problem(500, "outcome_unknown");
    created.problem(500, "outcome_unknown");
    assert!(!dropped.text().contains("nothing was written"));
    assert_eq!(send(leader, "GET", "/v1/ns/old").await.status, 404);
    assert_eq!(send(leader, "GET", "/v1/ns/new").await.status, 200);
}
