//! Checks whether the members of the *original* cluster still run, before a restored or recovered copy replaces it.
//!
//! A check changes nothing on the original, and nodes of all releases answer it. It has two parts: a peer handshake
//! that names no node, which a node refuses with its own IDs, and an HTTP request for the node's status. Either answer
//! identifies the node, so the check may work without the peer certificates or without the join token.
//!
//! A member counts as lost if its addresses are closed or silent, or if another node answers at them. If a listener
//! rejects the caller without identifying itself, the member is [unknown](Answer::Unknown).

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_api::http::ClusterReply;
use firn_cluster::evidence::REPLACED_NODE;
use firn_cluster::replacement::{Answer, Answers, OldMember};
use firn_cluster::{ClusterId, FIRST_NODE, Replacement};
use firn_common::BoxFuture;
use firn_common::tasks::{self, join_all};
use firn_io::Env;
use firn_peer::{NO_NODE, PeerOptions, Peers, Tls};
use firn_replica::NodeId;
use firn_replica::transport::{Peer, Transport as _};
use http::StatusCode;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::cluster::headers::UNJOINED;
use crate::cluster::http_client::{NodeClient, PROBE_TIMEOUT};
use crate::config::Config;
use crate::credentials;
use crate::task_health::Task;

/// The pause between two rounds of notifying the old members that their cluster was replaced.
const NOTICE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a proxy may take to close a connection for which it has no server.
const PROXY_DELAY: Duration = Duration::from_secs(1);
/// A dummy data directory for the probing transport. No node accepts its calls, so it never writes a peer's record
/// there.
const NO_DIR: &str = "/nonexistent";

/// Creates a peer transport that identifies itself as a node of `cluster`. Blocks.
fn caller(env: &Env, config: &Config, cluster: ClusterId) -> Result<Arc<Peers>, String> {
    let tls = config.peer_tls().map(|files| Tls::load(env, files));
    let options = PeerOptions {
        tls: tls.transpose().map_err(|error| error.to_string())?,
        // Allow plaintext: the handshake contains no secret, and the original cluster may run without TLS.
        insecure: true,
        // Longer than the `PROBE_TIMEOUT` around each call, so that silence shows as that timeout, and not as an error.
        connect_timeout: 2 * PROBE_TIMEOUT,
        ..PeerOptions::new(firn_peer::ClusterId(cluster.to_bytes()), FIRST_NODE, 1)
    };
    Peers::new(options, env, Path::new(NO_DIR), Handle::current())
        .map_err(|error| error.to_string())
}

/// Sends a peer handshake for the node `id` to `address`, and returns the text of its error. `None` if the handshake
/// times out or succeeds.
async fn refusal(caller: &Peers, id: NodeId, address: &str) -> Option<String> {
    let at = Peer {
        id,
        address: address.to_owned(),
    };
    let probed = timeout(PROBE_TIMEOUT, caller.probe(&at)).await.ok()?;
    Some(probed.err()?.to_string())
}

/// Extracts the cluster ID from a refusal of the form "... this is node N of cluster ID".
fn cluster_in(refusal: &str) -> Option<ClusterId> {
    let (_, rest) = refusal.rsplit_once(" of cluster ")?;
    ClusterId::parse(rest.split(|c: char| !c.is_ascii_hexdigit()).next()?)
}

/// What is at one address of an old member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occupant {
    Nobody,
    /// A node of the original.
    Member,
    /// A node of another cluster, or of none.
    Other,
    Unknown,
}

/// After a failed call, finds out whether a server listens at `address`. A node keeps a new connection open and waits
/// for the caller to speak, but a proxy without a server closes it.
async fn after_failure(address: &str) -> Occupant {
    let Ok(Ok(stream)) = timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await else {
        return Occupant::Nobody;
    };
    match timeout(PROXY_DELAY, stream.peek(&mut [0])).await {
        Ok(_) => Occupant::Nobody,
        Err(_) => Occupant::Unknown,
    }
}

async fn at_peer_address(stranger: &Peers, cluster: ClusterId, address: &str) -> Occupant {
    let Some(text) = refusal(stranger, NO_NODE, address).await else {
        return Occupant::Nobody;
    };
    match cluster_in(&text) {
        Some(found) if found == cluster => Occupant::Member,
        Some(_) => Occupant::Other,
        None if text.contains(UNJOINED) => Occupant::Other,
        None => after_failure(address).await,
    }
}

/// Finds out who listens at an old member's HTTP address, and whether that server is known to be ready.
async fn at_http_address(
    client: &NodeClient,
    cluster: ClusterId,
    address: &str,
) -> (Occupant, bool) {
    let fetch = |path| {
        timeout(
            PROBE_TIMEOUT,
            client.fetch(address, address, path, 2 * PROBE_TIMEOUT),
        )
    };
    let (status, body) = match fetch("/v1/cluster").await {
        Ok(Ok(reply)) => reply,
        Ok(Err(_)) => return (after_failure(address).await, false),
        Err(_) => return (Occupant::Nobody, false),
    };
    if status.is_success() {
        return match serde_json::from_slice::<ClusterReply>(&body) {
            Ok(reply) if reply.cluster == cluster.to_string() => {
                (Occupant::Member, reply.trouble.is_none())
            }
            _ => (Occupant::Other, false),
        };
    }
    // This route needs no login.
    let readiness = fetch("/readyz")
        .await
        .ok()
        .and_then(Result::ok)
        .map(|(status, _)| status);
    let is_turned_away = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        || readiness == Some(StatusCode::BAD_REQUEST);
    let is_ready = readiness == Some(StatusCode::OK);
    if is_turned_away && readiness != Some(StatusCode::SERVICE_UNAVAILABLE) {
        return (Occupant::Unknown, is_ready);
    }
    (Occupant::Nobody, is_ready)
}

async fn ask_member(
    stranger: &Peers,
    client: &NodeClient,
    cluster: ClusterId,
    old: &OldMember,
) -> Option<Answer> {
    let (at_peer, (at_http, is_ready)) = tokio::join!(
        at_peer_address(stranger, cluster, &old.peer),
        at_http_address(client, cluster, &old.http)
    );
    let found = [at_peer, at_http];
    if found.contains(&Occupant::Member) {
        return Some(if is_ready {
            Answer::Serving
        } else {
            Answer::Running
        });
    }
    let is_unknown = found.contains(&Occupant::Unknown) && !found.contains(&Occupant::Other);
    is_unknown.then_some(Answer::Unknown)
}

/// Asks each member of the cluster to be replaced whether it still runs, using the certificates and the join token of
/// `config`.
///
/// # Errors
/// The certificates or the token cannot be loaded.
pub(crate) fn ask<'a>(
    env: &'a Env,
    config: &'a Config,
    replacement: &'a Replacement,
) -> BoxFuture<'a, Result<Answers, String>> {
    Box::pin(async move {
        let members = replacement.members_to_ask();
        if members.is_empty() {
            return Ok(Answers::new());
        }
        let stranger = caller(env, config, ClusterId::random(env))?;
        let tls = config
            .client_tls()
            .map(|files| Tls::load_for_listeners(env, files));
        let tls = tls.transpose().map_err(|error| error.to_string())?;
        let token = credentials::join_token(config).map_err(|error| error.to_string())?;
        let client = NodeClient::new(tls, token.as_deref());
        let asked = members
            .iter()
            .map(|old| ask_member(&stranger, &client, replacement.cluster, old));
        let answers = members.iter().zip(join_all(asked).await);
        Ok(answers
            .filter_map(|(old, answer)| Some((old.node, answer?)))
            .collect())
    })
}

/// If a node of the cluster `original` listens at `address`, notifies it that its cluster was replaced. Returns whether
/// to keep calling: `false` once a node of another cluster has the address.
async fn notify(stranger: &Peers, notifier: &Peers, original: ClusterId, address: &str) -> bool {
    let text = refusal(stranger, NO_NODE, address).await;
    let found = text.as_deref().and_then(cluster_in);
    if found == Some(original) {
        // The old node refuses this handshake, but learns from it that its cluster was replaced.
        refusal(notifier, REPLACED_NODE, address).await;
    }
    found.is_none_or(|cluster| cluster == original)
}

/// Runs after an operator has declared that this cluster replaces another. Keeps notifying the old members' addresses,
/// so that an old node that returns stops serving. Ends when other clusters' nodes have all those addresses.
pub(crate) async fn fence(
    weak: Weak<Cluster>,
    env: Env,
    config: Arc<Config>,
    replacement: Replacement,
    task: Task,
) {
    let original = replacement.cluster;
    let mut addresses = Vec::from_iter(replacement.members.0.into_iter().map(|old| old.peer));
    while !addresses.is_empty()
        && let Some(cluster) = weak.upgrade()
    {
        let may_fence = cluster
            .guard
            .read(|it| it.decision.replaces.contains(&original));
        drop(cluster);
        let env = env.clone();
        let config = Arc::clone(&config);
        // The certificates may have been renewed since the last round.
        let loading = tasks::spawn_blocking(move || {
            let stranger = caller(&env, &config, ClusterId::random(&env))?;
            Ok((stranger, caller(&env, &config, original)?))
        });
        let callers = loading.await.unwrap_or_else(|error| Err(error.to_string()));
        task.record(&callers);
        if may_fence && let Ok((stranger, notifier)) = callers {
            let notices = addresses
                .iter()
                .map(|address| notify(&stranger, &notifier, original, address));
            let mut stays = join_all(notices).await.into_iter();
            addresses.retain(|_| stays.next() == Some(true));
        }
        sleep(NOTICE_INTERVAL).await;
    }
}
