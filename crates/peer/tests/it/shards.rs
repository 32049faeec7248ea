//! Connections between the shards of a store.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::Env;
use firn_peer::{ClusterId, PeerOptions, ShardHandler, Tls};
use firn_replica::shard::types::{Identity, ShardId};
use firn_replica::transport::{Class, Peer, Transport, TransportError};
use firn_testkit::certificates::{authority, issue};
use parking_lot::Mutex;

use crate::common::{LONG_TIMEOUT, TestPeer, echo, options, peer, unreachable_reason};

const STORE: u64 = 0xabc;

fn of_shard(shard: ShardId) -> Identity {
    Identity {
        store: STORE,
        shard,
    }
}

/// Echoes every call, except that the outcome of `unknown` is unknown.
#[derive(Default)]
struct Echo {
    identity: Mutex<Option<Identity>>,
    calls: AtomicUsize,
}

impl ShardHandler for Echo {
    fn identity(&self) -> Option<Identity> {
        *self.identity.lock()
    }

    fn handle(&self, request: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move { Some(request).filter(|request| request != "unknown") })
    }
}

/// A listening node of a shard.
struct ShardNode {
    node: TestPeer,
    at: Peer,
    echo: Arc<Echo>,
}

/// Each shard is a cluster of its own.
fn options_of(shard: ShardId, node: u64) -> PeerOptions {
    PeerOptions {
        cluster: ClusterId([shard as u8; 16]),
        ..options(node)
    }
}

impl ShardNode {
    async fn start(shard: ShardId, node: u64) -> Self {
        Self::start_with(shard, options_of(shard, node)).await
    }

    async fn start_with(shard: ShardId, options: PeerOptions) -> Self {
        let (id, node) = (options.node, TestPeer::new(options));
        let (address, _) = node.serve("127.0.0.1:0", echo()).await;
        let (at, echo) = (peer(id, &address), Arc::<Echo>::default());
        *echo.identity.lock() = Some(of_shard(shard));
        node.peers.serve_shards(echo.clone());
        Self { node, at, echo }
    }

    fn calls(&self) -> usize {
        self.echo.calls.load(Ordering::Relaxed)
    }

    async fn call(
        &self,
        shard: ShardId,
        to: &Peer,
        request: impl Into<Bytes>,
    ) -> Result<Bytes, TransportError> {
        let (from, peers) = (self.echo.identity().unwrap(), &self.node.peers);
        let call = peers.call_shard(from, shard, to, request.into(), LONG_TIMEOUT);
        call.await
    }

    /// Repeats a call, as is needed after a failure and its backoff, until the result is accepted.
    async fn call_until(
        &self,
        shard: ShardId,
        to: &Peer,
        accept: impl Fn(&Result<Bytes, TransportError>) -> bool,
    ) {
        let begin = tokio::time::Instant::now();
        loop {
            let result = self.call(shard, to, "again").await;
            if accept(&result) {
                return;
            }
            assert!(begin.elapsed() < LONG_TIMEOUT, "{result:?}");
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test]
async fn nodes_of_all_shards_call_each_other_although_their_ids_are_equal() {
    let mut nodes = Vec::new();
    for (shard, node) in [(0, 1), (0, 2), (1, 1), (31, 1), (31, 1 << 60 | 2)] {
        nodes.push((shard, ShardNode::start(shard, node).await));
    }
    for _ in 0..2 {
        for (_, from) in &nodes {
            for (shard, to) in nodes.iter().filter(|(_, to)| to.at != from.at) {
                assert_eq!(from.call(*shard, &to.at, "call").await.unwrap(), "call");
            }
        }
    }
    for (_, node) in &nodes {
        assert_eq!(node.calls(), 8);
        // Nothing is recorded about the callers.
        assert_eq!(std::fs::read_dir(node.node.root()).unwrap().count(), 0);
        assert_eq!(node.node.peers.negotiated_version(1), None);
    }
    let (from, to) = (&nodes[0].1, &nodes[2].1);
    let large = vec![7; 20 << 20];
    assert_eq!(from.call(1, &to.at, large.clone()).await.unwrap(), large);
    let unknown = from.call(1, &to.at, "unknown").await;
    assert!(
        matches!(unknown, Err(TransportError::Lost(_))),
        "{unknown:?}"
    );
    // The other classes still stay within a cluster.
    let other = ShardNode::start(1, 2).await;
    let error = unreachable_reason(from.node.call_peer(&other.at, Class::Call, b"x").await);
    assert!(error.contains("belongs to cluster"), "{error}");
}

#[tokio::test]
async fn a_call_reaches_only_the_named_node_of_the_same_store() {
    let (from, to) = (ShardNode::start(0, 1).await, ShardNode::start(1, 1).await);
    let error = unreachable_reason(from.call(2, &to.at, "x").await);
    assert!(
        error.contains("this is node 1 of shard 1, not node 1 of shard 2"),
        "{error}"
    );
    let error = unreachable_reason(from.call(1, &peer(2, &to.at.address), "x").await);
    assert!(error.contains("not node 2 of shard 1"), "{error}");
    *from.echo.identity.lock() = Some(Identity { store: 1, shard: 0 });
    let error = unreachable_reason(from.call(1, &to.at, "x").await);
    assert!(error.contains("of store 0000000000000abc"), "{error}");
    assert_eq!(to.calls(), 0);

    let starting = TestPeer::new(options_of(3, 1));
    let (address, _) = starting.serve("127.0.0.1:0", echo()).await;
    let error = unreachable_reason(from.call(3, &peer(1, &address), "x").await);
    assert!(error.contains("starting or stopping"), "{error}");
}

#[tokio::test]
async fn a_node_takes_calls_only_while_it_belongs_to_the_store() {
    let (from, to) = (ShardNode::start(0, 1).await, ShardNode::start(1, 1).await);
    let is_refused = |result: &Result<Bytes, TransportError>| {
        let text = "not part of store 0000000000000abc";
        matches!(result, Err(TransportError::Unreachable(why)) if why.contains(text))
    };
    let identity = to.echo.identity.lock().take();
    assert!(is_refused(&from.call(1, &to.at, "x").await));
    *to.echo.identity.lock() = identity;
    from.call_until(1, &to.at, Result::is_ok).await;
    // The open connection delivers nothing more.
    *to.echo.identity.lock() = None;
    from.call_until(1, &to.at, is_refused).await;
    assert_eq!(to.calls(), 1);
}

#[tokio::test]
async fn a_node_is_found_at_its_new_address() {
    let (from, old) = (ShardNode::start(0, 1).await, ShardNode::start(1, 1).await);
    from.call(1, &old.at, "x").await.unwrap();
    let new = ShardNode::start(1, 1).await;
    old.node.peers.close();
    from.call_until(1, &new.at, Result::is_ok).await;
    // A caller that still has the old address does not undo the change.
    from.call(1, &old.at, "x").await.unwrap();
    assert_eq!((old.calls(), new.calls()), (1, 2));
}

#[tokio::test]
async fn shards_have_their_own_connection_limit() {
    assert!(options(1).max_shard_connections >= 2 * 32 * 5);
    let limited = PeerOptions {
        max_connections: 1,
        max_shard_connections: 2,
        ..options_of(0, 1)
    };
    let to = ShardNode::start_with(0, limited).await;
    let mut callers = Vec::new();
    for shard in 1..=3 {
        callers.push(ShardNode::start(shard, 1).await);
    }
    callers[0].call(0, &to.at, "x").await.unwrap();
    let member = TestPeer::new(options_of(0, 2));
    member.call_peer(&to.at, Class::Log, b"x").await.unwrap();
    callers[1].call(0, &to.at, "x").await.unwrap();
    let error = unreachable_reason(callers[2].call(0, &to.at, "x").await);
    assert!(error.contains("(limit 2)"), "{error}");
}

#[tokio::test]
async fn shards_need_certificates_from_the_same_ca() {
    let (ours, theirs) = (authority(1), authority(2));
    let start = async |shard, ca| {
        let dir = tempfile::tempdir().unwrap();
        let files = issue(dir.path(), ca, &[&ours, ca], "127.0.0.1");
        let options = PeerOptions {
            tls: Some(Tls::load(&Env::os(1), files).unwrap()),
            ..options_of(shard, 1)
        };
        ShardNode::start_with(shard, options).await
    };
    let (to, from) = (start(0, &ours).await, start(1, &ours).await);
    assert_eq!(from.call(0, &to.at, "secret").await.unwrap(), "secret");
    for stranger in [start(2, &theirs).await, ShardNode::start(3, 1).await] {
        unreachable_reason(stranger.call(0, &to.at, "x").await);
    }
    assert_eq!(to.calls(), 1);
}
