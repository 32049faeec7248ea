//! Joins a new node to a cluster, or decides to bootstrap one if none exists. Later requests promotion to voter.
//!
//! The node uses the members' HTTP API. `POST /v1/cluster/claim` reveals whether a node is a member or is also waiting
//! (see [`mod@crate::cluster::bootstrap`]). `POST /v1/cluster/members` adds this node as a learner, and `POST
//! /v1/cluster/promote` makes it a voter once it has caught up. A follower responds with the leader's address, and the
//! request is repeated there.

use std::net::SocketAddr;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::{ClaimBody, ClaimReply, JoinBody, JoinReply, NodeBody, Problem};
use firn_replica::{Member, Replicator};
use futures_util::future::join_all;
use serde::Serialize;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::cluster::bootstrap::Bootstrap;
use crate::cluster::http_client::{NodeClient, PROBE_TIMEOUT};
use crate::cluster::identity::Identity;
use crate::config::ClusterId;
use crate::telemetry::task_health::Task;

/// Timeout for a request to a member.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between two rounds of join attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of nodes tried while following leader redirects.
const MAX_HOPS: usize = 3;

/// Why a join or promotion request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum JoinError {
    /// The node is unreachable or there is no leader. The request can be retried.
    Retry(String),
    /// The contacted node is not a member of a cluster.
    NoCluster(String),
    /// The cluster rejected the request permanently.
    Rejected(String),
}

/// Posts to `address`, following leader redirects, and returns the body of a successful response. `socket`, if given,
/// selects one of the addresses that `address` resolves to.
async fn post_to_leader(
    client: &NodeClient,
    (address, mut socket): (&str, Option<SocketAddr>),
    path: &str,
    body: &impl Serialize,
) -> Result<Vec<u8>, JoinError> {
    let mut address = address.to_owned();
    for _ in 0..MAX_HOPS {
        let response = match socket.take() {
            Some(socket) => {
                client
                    .post(socket, &address, path, body, REQUEST_TIMEOUT)
                    .await
            }
            None => {
                client
                    .post(&*address, &address, path, body, REQUEST_TIMEOUT)
                    .await
            }
        };
        let (status, response_body) = response.map_err(JoinError::Retry)?;
        if status.is_success() {
            return Ok(response_body);
        }
        let problem: Problem = serde_json::from_slice(&response_body).unwrap_or_default();
        let detail = format!("{address}: {status}: {}", problem.detail);
        let is = |code: Code| problem.code == code.name();
        if is(Code::NotLeader)
            && let Some(leader) = problem.leader
        {
            address = leader;
            continue;
        }
        return Err(if is(Code::Unsupported) || is(Code::RouteNotFound) {
            JoinError::NoCluster(detail)
        } else if status.is_server_error() {
            JoinError::Retry(detail)
        } else {
            JoinError::Rejected(detail)
        });
    }
    Err(JoinError::Retry(format!("{address}: no leader is known")))
}

/// The state of the node at a join address.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// A member, or an older build that reveals its membership only in response to a join request.
    Member(SocketAddr),
    /// A node that is not a member and does not compete to bootstrap a cluster.
    Unjoined,
    /// A node that does not yield to this node's claim.
    Competing(String),
    /// No usable response.
    Unreachable(String),
}

async fn probe_socket(
    client: &NodeClient,
    socket: SocketAddr,
    address: &str,
    claim: Option<u64>,
) -> (ProbeResult, Option<u64>) {
    let (path, body) = ("/v1/cluster/claim", ClaimBody { claim });
    let (status, response_body) = match client
        .post(socket, address, path, &body, PROBE_TIMEOUT)
        .await
    {
        Ok(response_body) => response_body,
        Err(detail) => return (ProbeResult::Unreachable(detail), None),
    };
    if status.is_success() {
        return match serde_json::from_slice::<ClaimReply>(&response_body) {
            Ok(reply) if reply.member => (ProbeResult::Member(socket), None),
            Ok(reply) if reply.yields || claim.is_none() => (ProbeResult::Unjoined, reply.claim),
            Ok(reply) => {
                let detail = format!(
                    "{address} is bootstrapping the cluster or has yielded to another node, or its join \
                     setting does not list this node"
                );
                (ProbeResult::Competing(detail), reply.claim)
            }
            Err(error) => (
                ProbeResult::Unreachable(format!("{address}: {error}")),
                None,
            ),
        };
    }
    let problem: Problem = serde_json::from_slice(&response_body).unwrap_or_default();
    let is = |code: Code| problem.code == code.name();
    let found = if is(Code::Unauthenticated) {
        let detail = "authentication required: give both nodes the same join_token_file";
        ProbeResult::Unreachable(format!("{address}: {detail}"))
    } else if is(Code::RouteNotFound) {
        ProbeResult::Member(socket)
    } else if is(Code::Unsupported) {
        ProbeResult::Unjoined
    } else {
        ProbeResult::Unreachable(format!("{address}: {status}: {}", problem.detail))
    };
    (found, None)
}

/// Probes every IP address of one `--join` entry, some of which may be unused. Returns the most significant state and
/// all claims seen.
async fn probe(client: &NodeClient, address: &str, claim: Option<u64>) -> (ProbeResult, Vec<u64>) {
    let unreachable = |detail| (ProbeResult::Unreachable(detail), Vec::new());
    let sockets: Vec<SocketAddr> = match timeout(PROBE_TIMEOUT, lookup_host(address)).await {
        Ok(Ok(sockets)) => sockets.collect(),
        Ok(Err(error)) => return unreachable(format!("cannot resolve {address}: {error}")),
        Err(_) => return unreachable(format!("cannot resolve {address}: timed out")),
    };
    let probes = sockets
        .iter()
        .map(|&socket| probe_socket(client, socket, address, claim));
    let rank = |found: &ProbeResult| match found {
        ProbeResult::Member(_) => 0,
        ProbeResult::Competing(_) => 1,
        ProbeResult::Unjoined => 2,
        ProbeResult::Unreachable(_) => 3,
    };
    let (found, claims): (Vec<_>, Vec<_>) = join_all(probes).await.into_iter().unzip();
    match found.into_iter().min_by_key(rank) {
        Some(found) => (found, claims.into_iter().flatten().collect()),
        None => unreachable(format!("{address} has no address")),
    }
}

/// Joins the cluster of a member at one of `addresses`. Returns `Ok(None)` if none of them is a member and this node
/// must bootstrap a cluster.
///
/// # Errors
/// The reason why the cluster rejected this node.
pub async fn join(
    addresses: &[String],
    member: &Member,
    requested_id: Option<u64>,
    bootstrap: &Bootstrap,
) -> Result<Option<Identity>, String> {
    let body = JoinBody {
        peer: member.address.clone(),
        http: member.http.clone(),
        resp: member.resp.clone(),
        node: requested_id,
    };
    loop {
        let round = bootstrap.begin();
        let client = bootstrap.client();
        let probes = addresses
            .iter()
            .map(|at| probe(client, at, bootstrap.claim()));
        let (found, claims): (Vec<_>, Vec<_>) = join_all(probes).await.into_iter().unzip();
        bootstrap.set_claims(claims.concat());
        let (mut failures, mut competitors) = (Vec::new(), Vec::new());
        for (address, found) in addresses.iter().zip(found) {
            match found {
                ProbeResult::Unjoined => {}
                ProbeResult::Competing(detail) => competitors.push(detail),
                ProbeResult::Unreachable(detail) => failures.push(detail),
                ProbeResult::Member(at) => {
                    // Pass the host name too, because TLS verifies the certificate against it.
                    let at = (&**address, Some(at));
                    match post_to_leader(client, at, "/v1/cluster/members", &body).await {
                        Ok(response_body) => {
                            let reply: JoinReply = serde_json::from_slice(&response_body)
                                .map_err(|error| format!("{address}: {error}"))?;
                            let cluster = ClusterId::parse(&reply.cluster).ok_or_else(|| {
                                format!("{address}: the response has no valid cluster ID")
                            })?;
                            tracing::info!(node = reply.node, %cluster, "joined");
                            let node = reply.node;
                            return Ok(Some(Identity { cluster, node }));
                        }
                        Err(JoinError::Rejected(detail)) => return Err(detail),
                        Err(JoinError::NoCluster(_)) => {}
                        Err(JoinError::Retry(detail)) => failures.push(detail),
                    }
                }
            }
        }
        if failures.is_empty() && competitors.is_empty() && bootstrap.decide(round) {
            return Ok(None);
        }
        bootstrap.set_wait_reason(match (failures.is_empty(), bootstrap.claim()) {
            (true, None) => "no node in join is a cluster member".into(),
            (true, Some(_)) if competitors.is_empty() => "another node will bootstrap the cluster".into(),
            (true, Some(_)) => competitors.join("; "),
            (false, None) => format!("no member responds ({})", failures.join("; ")),
            (false, Some(_)) => format!(
                "it will bootstrap one once every node in join has reported that it is not a member; waiting \
                 for: {}",
                failures.join("; ")
            ),
        });
        sleep(RETRY_INTERVAL).await;
    }
}

/// Requests promotion until the node is a voter or is closed.
pub async fn become_voter(cluster: std::sync::Weak<Cluster>, addresses: Vec<String>, task: Task) {
    /// The leader refuses a node that is still catching up, so this many refusals are not failures.
    const EXPECTED_REFUSALS: u32 = 60;
    let mut refusals = 0_u32;
    loop {
        sleep(RETRY_INTERVAL / 2).await;
        let Some(cluster) = cluster.upgrade() else {
            return;
        };
        let status = cluster.node().status();
        let me = status.node;
        if status.membership.is_voter(me) {
            return task.skip();
        }
        let is_member = status.membership.nodes.contains_key(&me);
        if !is_member || cluster.unready_reason().is_some() {
            task.skip();
            continue;
        }
        let (leader, client) = (cluster.leader_http(), cluster.client().clone());
        drop(cluster);
        let body = NodeBody {
            node: Some(me),
            force: false,
        };
        task.start();
        let mut result = Ok(());
        for address in leader.iter().chain(&addresses) {
            let at = (&**address, None);
            match post_to_leader(&client, at, "/v1/cluster/promote", &body).await {
                Ok(_) => {
                    tracing::info!(node = me, "promoted to voter");
                    result = Ok(());
                    break;
                }
                Err(
                    JoinError::Retry(why) | JoinError::NoCluster(why) | JoinError::Rejected(why),
                ) => {
                    result = result.and(Err(why));
                }
            }
        }
        refusals = refusals.saturating_add(u32::from(result.is_err()));
        match result {
            Err(error) if refusals <= EXPECTED_REFUSALS => {
                tracing::debug!(error, "not promoted yet");
                task.skip();
            }
            result => task.record(&result),
        }
    }
}
