//! Joins a new node to a cluster, or decides to bootstrap one if none exists. Later requests promotion to voter.
//!
//! The node uses the members' HTTP API. `POST /v1/cluster/claim` reveals whether a node is a member or is also waiting
//! (see [`crate::serve::bootstrap`]). `POST /v1/cluster/members` adds this node as a learner, and `POST
//! /v1/cluster/promote` makes it a voter once it has caught up. A follower responds with the leader's address, and the
//! request is repeated there.
//!
//! # Invariants
//!
//! 1. **A node asks to be admitted only where it has just read the right cluster ID:** that of `cluster_id`, or else
//!    that of the only cluster with a leader that `join` leads to. That holds after a redirect, too. Without
//!    `cluster_id`, it waits while another cluster expects a node at its peer address.
//! 2. **It bootstraps only if every address of every name in `join` has answered.** A name may have addresses of an IP
//!    version that no node listens on, as `localhost` has. Those do not count if all of the other version answer.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::{ClaimBody, ClaimReply, JoinBody, JoinReply, NodeBody, Problem};
use firn_cluster::Identity;
use firn_common::tasks::join_all;
use firn_replica::{Member, Replicator};
use serde::{Deserialize, Serialize};
use tokio::net::{ToSocketAddrs, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::http_client::{NodeClient, PROBE_TIMEOUT};
use crate::cluster::{Cluster, address, discovery};
use crate::config::ClusterId;
use crate::serve::bootstrap::Bootstrap;
use crate::task_health::Task;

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

/// The part of `GET /v1/cluster` that identifies a cluster.
#[derive(Debug, Deserialize)]
struct Description {
    cluster: String,
    leader: Option<u64>,
}

/// Asks the server at `socket` for its cluster's ID, and whether that has a leader.
async fn identify(
    client: &NodeClient,
    socket: impl ToSocketAddrs,
    address: &str,
) -> Result<(ClusterId, bool), JoinError> {
    let response = client
        .fetch(socket, address, "/v1/cluster", PROBE_TIMEOUT)
        .await;
    let (status, body) = response.map_err(JoinError::Retry)?;
    if let Ok(description) = serde_json::from_slice::<Description>(&body)
        && let Some(cluster) = ClusterId::parse(&description.cluster)
    {
        return Ok((cluster, description.leader.is_some()));
    }
    let problem: Problem = serde_json::from_slice(&body).unwrap_or_default();
    let detail = format!("{address}: {status}: {}", problem.detail);
    if [Code::Unsupported.name(), Code::RouteNotFound.name()].contains(&&*problem.code) {
        return Err(JoinError::NoCluster(detail));
    }
    Err(JoinError::Retry(detail))
}

/// Posts to `address`, following leader redirects, and returns the body of a successful response. `socket`, if given,
/// selects one of the addresses that `address` resolves to. Posts only to members of `cluster`.
async fn post_to_leader(
    client: &NodeClient,
    (address, mut socket): (&str, Option<SocketAddr>),
    cluster: ClusterId,
    path: &str,
    body: &impl Serialize,
) -> Result<Vec<u8>, JoinError> {
    let mut address = address.to_owned();
    for _ in 0..MAX_HOPS {
        let to = socket
            .take()
            .map_or_else(|| address.clone(), |socket| socket.to_string());
        let (found, _) = identify(client, &*to, &address).await?;
        if found != cluster {
            let detail = format!("{address} belongs to the cluster {found}, not to {cluster}");
            return Err(JoinError::Retry(detail));
        }
        let response = client
            .post(&*to, &address, path, body, REQUEST_TIMEOUT)
            .await;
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

/// A member that answers at a join address.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Found {
    /// The name in `join`, against which TLS verifies the certificate.
    address: String,
    socket: SocketAddr,
    cluster: ClusterId,
    has_leader: bool,
}

/// The state of the node at one IP address.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ProbeResult {
    Member(Found),
    /// A node that is not a member and does not compete to bootstrap a cluster. Holds that node's bootstrap claim, if
    /// any.
    Unjoined(Option<u64>),
    /// A node that does not yield to this node's claim to bootstrap the cluster. Holds that node's own claim, if any.
    Competing(Option<u64>),
    /// No usable response.
    Unreachable(String),
}

async fn probe(
    client: &NodeClient,
    socket: SocketAddr,
    address: &str,
    claim: Option<u64>,
) -> ProbeResult {
    let body = ClaimBody { claim };
    let response = client.post(socket, address, "/v1/cluster/claim", &body, PROBE_TIMEOUT);
    let (status, response_body) = match response.await {
        Ok(response) => response,
        Err(detail) => return ProbeResult::Unreachable(detail),
    };
    if status.is_success() {
        match serde_json::from_slice::<ClaimReply>(&response_body) {
            Ok(reply) if reply.member => {}
            Ok(reply) if reply.yields || claim.is_none() => {
                return ProbeResult::Unjoined(reply.claim);
            }
            Ok(reply) => return ProbeResult::Competing(reply.claim),
            Err(error) => return ProbeResult::Unreachable(format!("{address}: {error}")),
        }
    } else {
        let problem: Problem = serde_json::from_slice(&response_body).unwrap_or_default();
        return match Code::from_name(&problem.code) {
            Some(Code::Unsupported) => ProbeResult::Unjoined(None),
            Some(Code::Unauthenticated) => {
                let detail = "authentication required: give both nodes the same password_file or join_token_file";
                ProbeResult::Unreachable(format!("{address}: {detail}"))
            }
            _ => ProbeResult::Unreachable(format!("{address}: {status}: {}", problem.detail)),
        };
    }
    match identify(client, socket, address).await {
        Ok((cluster, has_leader)) => ProbeResult::Member(Found {
            address: address.to_owned(),
            socket,
            cluster,
            has_leader,
        }),
        Err(JoinError::NoCluster(_)) => ProbeResult::Unjoined(None),
        Err(JoinError::Retry(detail) | JoinError::Rejected(detail)) => {
            ProbeResult::Unreachable(detail)
        }
    }
}

/// What the addresses in `join` have answered in one round.
#[derive(Debug, Default)]
struct Survey {
    members: Vec<Found>,
    claims: Vec<u64>,
    /// Descriptions of the nodes that do not yield.
    competitors: Vec<String>,
    /// Descriptions of the addresses that have not answered.
    failures: Vec<String>,
}

impl Survey {
    async fn of(addresses: &[String], bootstrap: &Bootstrap) -> Self {
        let probes = addresses
            .iter()
            .map(|address| probe_name(address, bootstrap));
        let mut survey = Self::default();
        for (address, results) in addresses.iter().zip(join_all(probes).await) {
            match results {
                Ok(results) => survey.add(address, &results),
                Err(detail) => survey.failures.push(detail),
            }
        }
        survey
    }

    /// Adds the results of all IP addresses of one name.
    fn add(&mut self, address: &str, results: &[(SocketAddr, ProbeResult)]) {
        let has_answer = |is_ipv4: bool| {
            let mut family = results
                .iter()
                .filter(|(socket, _)| socket.is_ipv4() == is_ipv4);
            family.any(|(_, result)| !matches!(result, ProbeResult::Unreachable(_)))
        };
        for (socket, result) in results {
            match result {
                ProbeResult::Member(found) => self.members.push(found.clone()),
                ProbeResult::Unjoined(claim) => self.claims.extend(claim),
                ProbeResult::Competing(claim) => {
                    self.claims.extend(claim);
                    self.competitors.push(format!(
                        "{address} is bootstrapping the cluster, has yielded to another node or has heard of a \
                         cluster, or its join setting does not list this node"
                    ));
                }
                ProbeResult::Unreachable(_)
                    if !has_answer(socket.is_ipv4()) && has_answer(!socket.is_ipv4()) => {}
                ProbeResult::Unreachable(detail) if results.len() > 1 => {
                    self.failures.push(format!("{detail} (at {socket})"));
                }
                ProbeResult::Unreachable(detail) => self.failures.push(detail.clone()),
            }
        }
    }

    /// Keeps in `members` only those of a cluster that this node may join, and records the others as failures.
    ///
    /// # Errors
    /// Every address has answered, and none belongs to the cluster `wanted`.
    fn choose_cluster(&mut self, wanted: Option<ClusterId>) -> Result<(), String> {
        let describe =
            |found: &Found| format!("{} belongs to the cluster {}", found.address, found.cluster);
        if let Some(wanted) = wanted {
            // Prefer a cluster whose ID is exactly `wanted` to one whose ID was only derived from that setting.
            let is_found = self.members.iter().any(|found| found.cluster == wanted);
            let is_wanted = |found: &Found| {
                found.cluster == wanted || !is_found && wanted.accepts(found.cluster)
            };
            let others = self.members.iter().filter(|found| !is_wanted(found));
            let others: Vec<String> = others.map(describe).collect();
            self.members.retain(is_wanted);
            if !others.is_empty() {
                let detail = format!("{}, but cluster_id is {wanted}", others.join(", and "));
                if self.members.is_empty()
                    && self.failures.is_empty()
                    && self.competitors.is_empty()
                {
                    return Err(detail);
                }
                self.failures.push(detail);
            }
        }
        // Prefer a cluster with a leader. Old nodes that return after `firn cluster recover` have another cluster ID,
        // but no leader.
        if self.members.iter().any(|found| found.has_leader) {
            let led = self.members.iter().filter(|found| found.has_leader);
            let clusters: BTreeSet<u64> = led.map(|found| found.cluster.0).collect();
            self.members
                .retain(|found| clusters.contains(&found.cluster.0));
            if clusters.len() > 1 {
                let all: Vec<String> = self
                    .members
                    .drain(..)
                    .map(|found| describe(&found))
                    .collect();
                self.failures.push(format!(
                    "{}: correct join, or set cluster_id to one of those IDs",
                    all.join(", but ")
                ));
            }
        }
        Ok(())
    }

    /// Returns the reason, for the log and for clients, why this node can neither join nor bootstrap a cluster yet.
    fn wait_reason(&self, bootstrap: &Bootstrap, is_quiet: bool) -> String {
        let failures = self.failures.join("; ");
        let evidence = bootstrap.claim().and(bootstrap.evidence());
        match evidence {
            Some(evidence) if failures.is_empty() => format!(
                "it does not bootstrap one, because {evidence}; add the HTTP address of a member to join"
            ),
            Some(evidence) => {
                format!("it does not bootstrap one, because {evidence}; waiting for: {failures}")
            }
            None if bootstrap.claim().is_none() && failures.is_empty() => {
                "no node in join is a cluster member".into()
            }
            None if bootstrap.claim().is_none() => format!("no member responds ({failures})"),
            None if !failures.is_empty() => format!(
                "it will bootstrap one once every node in join has reported that it is not a member; waiting for: \
                 {failures}"
            ),
            None if !self.competitors.is_empty() => self.competitors.join("; "),
            None if is_quiet => "another node will bootstrap the cluster".into(),
            None => {
                "it will bootstrap one unless a member of an existing cluster calls soon".into()
            }
        }
    }
}

/// Probes every IP address of one `--join` entry.
async fn probe_name(
    address: &str,
    bootstrap: &Bootstrap,
) -> Result<Vec<(SocketAddr, ProbeResult)>, String> {
    let sockets: BTreeSet<SocketAddr> = match timeout(PROBE_TIMEOUT, lookup_host(address)).await {
        Ok(Ok(sockets)) => sockets.collect(),
        Ok(Err(error)) => return Err(format!("cannot resolve {address}: {error}")),
        Err(_) => return Err(format!("cannot resolve {address}: timed out")),
    };
    if sockets.is_empty() {
        return Err(format!("{address} has no address"));
    }
    let probes = sockets
        .iter()
        .map(|&socket| probe(bootstrap.client(), socket, address, bootstrap.claim()));
    let results = join_all(probes).await;
    Ok(sockets.into_iter().zip(results).collect())
}

/// Asks a member to admit this node.
async fn request_admission(
    found: &Found,
    member: &Member,
    requested_id: Option<u64>,
    bootstrap: &Bootstrap,
) -> Result<Identity, JoinError> {
    if let Some(other) = bootstrap.other_caller(found.cluster).await {
        return Err(JoinError::Retry(format!(
            "{} belongs to the cluster {}, but the cluster {other} expects a node at this node's peer address: \
             correct join, remove the node from that cluster, or set cluster_id",
            found.address, found.cluster
        )));
    }
    let mut member = member.clone();
    if let Some(source) = address::source_towards(found.socket).await {
        if address::is_wildcard(&member.address) {
            member.address = address::narrow(&member.address, source);
        }
        let is_local_http = address::is_loopback(&member.http) && !bootstrap.has_explicit_http();
        if is_local_http && address::is_remote(source, found.socket) {
            member.http.clear();
        }
    }
    let member = discovery::complete(member);
    let client = bootstrap.client_to_join(&member.address);
    let body = JoinBody {
        peer: member.address,
        http: member.http,
        resp: member.resp,
        node: requested_id,
    };
    let at = (&*found.address, Some(found.socket));
    let reply = post_to_leader(&client, at, found.cluster, "/v1/cluster/members", &body).await?;
    let reply = serde_json::from_slice::<JoinReply>(&reply).ok();
    // Check the cluster ID again: a load balancer may have sent the earlier probe and this request to different
    // clusters.
    let Some(reply) = reply.filter(|reply| ClusterId::parse(&reply.cluster) == Some(found.cluster))
    else {
        return Err(JoinError::Rejected(format!(
            "{}: the response is not from the cluster {}",
            found.address, found.cluster
        )));
    };
    tracing::info!(node = reply.node, cluster = %found.cluster, "joined");
    Ok(Identity {
        cluster: found.cluster,
        node: reply.node,
    })
}

/// Joins the cluster of a member at one of `addresses`. Returns `Ok(None)` if none of them is a member and this node
/// must bootstrap a cluster.
///
/// # Errors
/// The reason why the cluster rejected this node, or why this node rejected the cluster.
pub async fn join(
    addresses: &[String],
    member: &Member,
    requested_id: Option<u64>,
    bootstrap: &Bootstrap,
) -> Result<Option<Identity>, String> {
    let quiet_at = Instant::now() + bootstrap.quiet_time();
    loop {
        let round = bootstrap.begin();
        let mut survey = Survey::of(addresses, bootstrap).await;
        bootstrap.set_claims(std::mem::take(&mut survey.claims));
        // No address in `join` is a member, so this node would bootstrap. If a member of some cluster has called it,
        // join that cluster instead.
        if survey.members.is_empty()
            && survey.failures.is_empty()
            && bootstrap.claim().is_some()
            && let Some((cluster, address)) = bootstrap.invitation()
        {
            survey = Survey::of(&[address], bootstrap).await;
            survey.members.retain(|found| found.cluster == cluster);
        }
        survey.choose_cluster(bootstrap.cluster_id())?;
        for found in &survey.members {
            let evidence = format!(
                "{} is a member of the cluster {}",
                found.address, found.cluster
            );
            bootstrap.add_evidence(evidence);
            match request_admission(found, member, requested_id, bootstrap).await {
                Ok(identity) => return Ok(Some(identity)),
                Err(JoinError::Rejected(detail)) => return Err(detail),
                Err(JoinError::NoCluster(detail) | JoinError::Retry(detail)) => {
                    survey.failures.push(detail)
                }
            }
        }
        let is_quiet = Instant::now() >= quiet_at;
        if survey.failures.is_empty()
            && survey.competitors.is_empty()
            && is_quiet
            && bootstrap.decide(round)
        {
            return Ok(None);
        }
        bootstrap.set_wait_reason(survey.wait_reason(bootstrap, is_quiet));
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
        if !cluster.awaits_promotion() {
            return task.skip();
        }
        let is_learner =
            status.membership.nodes.contains_key(&me) && !status.membership.is_voter(me);
        if !is_learner || cluster.is_unready() {
            task.skip();
            continue;
        }
        let leader = cluster.leader_http();
        let client = cluster.client().clone();
        let cluster_id = cluster.identity().cluster;
        drop(cluster);
        let body = NodeBody {
            node: Some(me),
            force: false,
        };
        task.start();
        let mut result = Ok(());
        for address in leader.iter().chain(&addresses) {
            let at = (&**address, None);
            match post_to_leader(&client, at, cluster_id, "/v1/cluster/promote", &body).await {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The addresses that a name leaves unanswered, given which of its IP addresses answer.
    fn failures(answers: &[(&str, bool)]) -> Vec<String> {
        let result = |&(socket, answers): &(&str, bool)| {
            let mut result = ProbeResult::Unreachable("refused".into());
            if answers {
                result = ProbeResult::Unjoined(None);
            }
            (socket.parse().unwrap(), result)
        };
        let mut survey = Survey::default();
        survey.add("firn:80", &answers.iter().map(result).collect::<Vec<_>>());
        survey.failures
    }

    #[test]
    fn every_address_of_a_name_must_answer() {
        let one_down = failures(&[("10.0.0.1:80", true), ("10.0.0.2:80", false)]);
        assert_eq!(one_down, ["refused (at 10.0.0.2:80)"]);
        assert!(failures(&[("127.0.0.1:80", true), ("[::1]:80", false)]).is_empty());
        assert_eq!(
            failures(&[("127.0.0.1:80", false), ("[::1]:80", false)]).len(),
            2
        );
        let both_versions = [
            ("10.0.0.1:80", true),
            ("[fd00::1]:80", true),
            ("[fd00::2]:80", false),
        ];
        assert_eq!(failures(&both_versions).len(), 1);
    }

    #[test]
    fn a_node_joins_only_a_cluster_that_is_certainly_meant() {
        let survey = |clusters: &[(u64, bool)]| {
            let found = |&(cluster, has_leader): &(u64, bool)| Found {
                address: "firn:80".into(),
                socket: "10.0.0.1:80".parse().unwrap(),
                cluster: ClusterId(cluster),
                has_leader,
            };
            Survey {
                members: clusters.iter().map(found).collect(),
                ..Survey::default()
            }
        };
        let chosen = |clusters, wanted: Option<u64>| {
            let mut survey = survey(clusters);
            survey.choose_cluster(wanted.map(ClusterId))?;
            Ok::<Vec<u64>, String>(survey.members.iter().map(|found| found.cluster.0).collect())
        };
        assert_eq!(chosen(&[(1, true), (2, true)], None), Ok(vec![]));
        assert_eq!(chosen(&[(1, true), (2, true)], Some(2)), Ok(vec![2]));
        assert_eq!(chosen(&[(1, false), (2, true)], None), Ok(vec![2]));
        assert!(chosen(&[(1, true)], Some(2)).is_err());
    }
}
