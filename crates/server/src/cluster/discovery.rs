//! Peer discovery: a node whose address changed announces it, and finds other nodes whose addresses changed.
//!
//! A task runs once a second ([`run`]). After each start it announces this node's addresses to every member, and
//! keeps announcing them to the leader until the membership has them. If a member is unreachable, or this node is not
//! ready, the task queries the HTTP API at the addresses in `join` (read at every start) and at the members' last known
//! addresses. The responses contain peer addresses. These are only hints: the peer handshake verifies the node's
//! identity (see [`firn_peer`]).
//!
//! A node that was removed while it was down finds out the same way: a leader with a quorum does not list it. Or
//! most voters answer its announcement by saying that they do not know it, which needs no join token. The node serves
//! nothing then, but keeps running, so that an operator can see why.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_api::http::ClusterReply;
use firn_cluster::evidence::{Listing, Successor};
use firn_common::tasks::join_all;
use firn_replica::message::AddressUpdateResponse;
use firn_replica::transport::Peer;
use firn_replica::{Member, MemberChange, Replicator, Status};
use firn_service::backoff::Backoff;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::address::{
    default_source, ip_of, is_any_remote, is_loopback, is_own, is_remote, is_wildcard, narrow,
    with_host_of,
};
use crate::cluster::description::Description;
use crate::cluster::{Cluster, ELECTION_POLL_INTERVAL};
use crate::config::Config;
use crate::task_health::Task;

/// Interval between rounds of the task.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for an HTTP request to another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum backoff between searches for unreachable nodes.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Consecutive rounds of not being ready after which a node searches for the others and checks its membership.
const UNREADY_ROUNDS: u32 = 3;

/// A node's addresses according to its settings.
#[derive(Clone, Debug)]
pub struct OwnAddresses {
    member: Member,
    /// Whether each address (peer, HTTP, RESP) comes from an `advertise_*` setting rather than from the listener.
    is_explicit: [bool; 3],
    /// Whether some member runs on another machine. `None` until that is known. It is checked only if this node's HTTP
    /// address is a loopback address.
    has_remote_peer: Arc<Mutex<Option<bool>>>,
}

/// Returns whether the listen address `bound` is usable by peers that have the address `recorded` for this node.
fn is_usable(bound: &str, recorded: &str) -> bool {
    if is_loopback(bound) {
        return recorded.is_empty() || is_loopback(recorded);
    }
    !is_wildcard(bound)
}

/// Gives a wildcard HTTP address the host of the peer address.
pub(crate) fn complete(mut member: Member) -> Member {
    if is_wildcard(&member.http) && !is_wildcard(&member.address) {
        member.http = with_host_of(&member.http, &member.address);
    }
    member
}

impl OwnAddresses {
    /// `member` holds the listen addresses, or the advertised ones where they are set.
    pub fn new(config: &Config, member: Member) -> Self {
        Self {
            member,
            is_explicit: [
                config.advertise_peer.is_some(),
                config.advertise_http.is_some(),
                config.advertise_resp.is_some(),
            ],
            has_remote_peer: Arc::default(),
        }
    }

    /// Whether the HTTP address is a loopback address that was not set explicitly. Nodes on other machines cannot use
    /// it.
    fn has_local_http(&self) -> bool {
        !self.is_explicit[1] && is_loopback(&self.member.http)
    }

    /// Returns the addresses to advertise, given the ones in the membership. A wildcard or loopback address does not
    /// replace a routable one. A loopback HTTP address is left out while a member is on another machine.
    pub(crate) fn to_advertise(&self, recorded: Option<&Member>) -> Member {
        let Some(recorded) = recorded else {
            return complete(self.member.clone());
        };
        let choose = |at: usize, own_address: &String, recorded: &String| {
            let is_explicit = self.is_explicit[at] && !is_wildcard(own_address);
            if is_explicit || is_usable(own_address, recorded) {
                own_address.clone()
            } else {
                recorded.clone()
            }
        };
        let mut http = choose(1, &self.member.http, &recorded.http);
        // If the recorded HTTP address got its host from the peer address, derive it again, so that it follows a change
        // of the peer address.
        let is_completed = http == with_host_of(&self.member.http, &recorded.address);
        let is_useless = http.is_empty() || is_loopback(&http) && !is_loopback(&recorded.address);
        if is_wildcard(&self.member.http) && (is_completed || is_useless) {
            http.clone_from(&self.member.http);
        }
        let has_remote_peer = *self.has_remote_peer.lock();
        if self.has_local_http()
            && is_loopback(&http)
            && has_remote_peer.unwrap_or(recorded.http.is_empty())
        {
            http.clear();
        }
        complete(Member {
            address: choose(0, &self.member.address, &recorded.address),
            http,
            resp: choose(2, &self.member.resp, &recorded.resp),
        })
    }

    /// Whether this node may have picked the peer address in `current` itself: it listens on a wildcard, and the
    /// address is a plain IP address.
    fn is_guessed(&self, current: &Member) -> bool {
        is_wildcard(&self.member.address) && ip_of(&current.address).is_some()
    }

    /// Returns `current`, with the IP address of `source` as the host of the peer and HTTP addresses for which this
    /// node listens on a wildcard.
    fn narrowed(&self, current: &Member, source: SocketAddr) -> Member {
        let mut member = current.clone();
        member.address = narrow(&self.member.address, source);
        let follows_peer = member.http == with_host_of(&self.member.http, &current.address);
        if is_wildcard(&self.member.http)
            && (follows_peer || is_wildcard(&member.http) || is_loopback(&member.http))
        {
            member.http.clone_from(&self.member.http);
        }
        complete(member)
    }

    /// Returns the addresses to advertise instead of `current`, so that a node at `target` can use them. `source` is
    /// the local address from which this machine reaches `target`. If this node `is_alone` in its cluster, an address
    /// that it picked itself is only a guess, and is replaced.
    ///
    /// # Errors
    /// This node listens only on a loopback address, and the other is on another machine.
    pub(crate) fn towards(
        &self,
        current: &Member,
        source: SocketAddr,
        target: SocketAddr,
        is_alone: bool,
    ) -> Result<Member, String> {
        let is_unusable = is_wildcard(&current.address)
            || (is_alone && self.is_guessed(current))
            || (is_remote(source, target) && is_loopback(&current.address));
        if is_wildcard(&self.member.address) && is_unusable {
            return Ok(self.narrowed(current, source));
        }
        if !is_unusable || self.is_explicit[0] {
            return Ok(current.clone());
        }
        Err(format!(
            "the leader's peer address is {}, which a node on another machine cannot use: restart the members with a \
             peer_addr on the network first",
            current.address
        ))
    }
}

impl Cluster {
    /// In a cluster of one node that listens on a wildcard, records the machine's IP address in the membership, unless
    /// the recorded address already belongs to this machine. Logs a warning if no address can be chosen.
    pub(crate) async fn replace_wildcard_address(&self) {
        let status = self.node.status();
        let current = self.advertised();
        if status.membership.nodes.len() != 1 || !self.own_addresses.is_guessed(&current) {
            return;
        }
        if !is_wildcard(&current.address) && is_own(&current.address).await {
            return;
        }
        // Do not guess if `advertise_peer` is itself a wildcard: the node may then listen on an interface other than
        // that of the default route.
        let is_explicit = self.own_addresses.is_explicit[0];
        let Some(source) = default_source().await.filter(|_| !is_explicit) else {
            return tracing::warn!(
                "the cluster lists this node at {}, where no other machine reaches it, and cannot choose an \
                 address before another node joins: set advertise_peer to one that leads here",
                current.address
            );
        };
        let member = self.own_addresses.narrowed(&current, source);
        let updating = async {
            while !self.is_leader() {
                sleep(ELECTION_POLL_INTERVAL).await;
            }
            self.change(MemberChange::UpdateAddresses(status.node, member))
                .await
        };
        if !matches!(timeout(REQUEST_TIMEOUT, updating).await, Ok(Ok(()))) {
            tracing::warn!(
                "the cluster still lists this node at {}: set advertise_peer",
                current.address
            );
        }
    }
}

/// State that the task keeps between rounds.
#[derive(Debug, Default)]
struct TaskState {
    /// The addresses last announced to each node.
    announced: BTreeMap<u64, Member>,
    /// Consecutive rounds in which the node was not ready.
    unready_rounds: u32,
    /// Time of the next search, and the backoff after it.
    search: Option<(Instant, Backoff)>,
    /// The nodes that answered the last announcement by saying that this node is no member.
    disowned_by: BTreeSet<u64>,
    /// The peer addresses of the other members at the last check for members on other machines. The check is repeated
    /// when they change.
    located: Option<BTreeSet<String>>,
}

impl TaskState {
    /// Returns whether a search is due, and if so schedules the next one.
    fn is_due(&mut self) -> bool {
        let now = Instant::now();
        let first = (now, Backoff::new(ROUND_INTERVAL, MAX_BACKOFF));
        let (due_at, backoff) = self.search.get_or_insert(first);
        if now < *due_at {
            return false;
        }
        *due_at = now + backoff.next_delay();
        true
    }
}

/// Keeps this node's and its peers' addresses up to date until the node is closed. `join` lists HTTP addresses at which
/// peers may be found.
pub async fn run(weak: Weak<Cluster>, join: Vec<String>, task: Task) {
    let mut state = TaskState::default();
    while let Some(cluster) = weak.upgrade() {
        task.record(&round(&cluster, &join, &mut state).await);
        drop(cluster);
        sleep(ROUND_INTERVAL).await;
    }
}

/// Finds out whether a member is on another machine, if this node's HTTP address would be of no use there.
async fn locate_peers(own_addresses: &OwnAddresses, status: &Status, state: &mut TaskState) {
    let members = &status.membership.nodes;
    let others = members.iter().filter(|(id, _)| **id != status.node);
    let peers: BTreeSet<String> = others.map(|(_, member)| member.address.clone()).collect();
    if !own_addresses.has_local_http()
        || members.is_empty()
        || state.located.as_ref() == Some(&peers)
    {
        return;
    }
    let Some(is_remote) = is_any_remote(&peers).await else {
        return;
    };
    state.located = Some(peers);
    let before = own_addresses.has_remote_peer.lock().replace(is_remote);
    if is_remote && before != Some(true) {
        tracing::warn!(
            "http is {}, which the members on other machines cannot use, so it is not advertised: while this node \
             leads, no client is redirected to it and no node can join; set http or advertise_http",
            own_addresses.member.http
        );
    }
}

/// Runs one round of discovery. Fails if this node's new address cannot be written to the membership. An unreachable
/// member is not a failure.
async fn round(
    cluster: &Arc<Cluster>,
    join: &[String],
    state: &mut TaskState,
) -> Result<(), String> {
    let mut result = Ok(());
    let status = cluster.node.status();
    locate_peers(&cluster.own_addresses, &status, state).await;
    let me = status.node;
    let members = &status.membership.nodes;
    let recorded = members.get(&me);
    let own_addresses = cluster.own_addresses.to_advertise(recorded);
    let is_moved = recorded.is_some_and(|recorded| *recorded != own_addresses);
    if cluster.is_unready() {
        state.unready_rounds += 1;
        if state.unready_rounds % (4 * UNREADY_ROUNDS) == UNREADY_ROUNDS {
            // Peers may have lost the announcement, or moved.
            state.announced.clear();
        }
    } else {
        state.unready_rounds = 0;
        state.disowned_by.clear();
    }
    let is_long_unready = state.unready_rounds >= UNREADY_ROUNDS;
    cluster.guard.observe(&mut |_, evidence| {
        evidence.is_long_unready = is_long_unready;
        evidence.disowned_by.clone_from(&state.disowned_by);
        if state.unready_rounds == 0 {
            evidence.listing = Listing::Unknown;
        }
    });
    if is_moved && status.leader == Some(me) {
        let moved = cluster
            .node
            .change_members(MemberChange::UpdateAddresses(me, own_addresses.clone()));
        if let Err(error) = moved.await
            && cluster.is_leader()
        {
            result = Err(format!(
                "cannot update this node's address in the membership: {error}"
            ));
        }
    }
    let needs_announcement = |id: &u64| {
        let is_leader = is_moved && status.leader == Some(*id);
        *id != me && (is_leader || state.announced.get(id) != Some(&own_addresses))
    };
    let ids: Vec<u64> = members.keys().copied().filter(needs_announcement).collect();
    let announcements = ids
        .iter()
        .map(|&id| cluster.node.announce_address(id, own_addresses.clone()));
    let mut unreachable = BTreeSet::new();
    for (id, answer) in ids.iter().copied().zip(join_all(announcements).await) {
        match answer {
            Ok(AddressUpdateResponse::Refused(reason)) => {
                let recorded = recorded.map_or("", |recorded| &recorded.address);
                result = Err(format!(
                    "the cluster keeps the address {recorded} for this node and rejected {}: {reason}",
                    own_addresses.address
                ));
            }
            Ok(answer) => {
                state.disowned_by.remove(&id);
                if matches!(answer, AddressUpdateResponse::NotMember) {
                    state.disowned_by.insert(id);
                }
                state.announced.insert(id, own_addresses.clone());
            }
            Err(error) => {
                tracing::debug!(node = id, %error, "cannot announce this node's address");
                unreachable.insert(id);
            }
        }
    }
    if (!unreachable.is_empty() || is_long_unready) && state.is_due() {
        search(cluster, join, &status, &own_addresses).await;
    } else if unreachable.is_empty() && !is_long_unready {
        state.search = None;
    }
    result
}

/// Queries the HTTP API of other nodes for peer addresses and for this node's membership.
async fn search(cluster: &Arc<Cluster>, join: &[String], status: &Status, own_addresses: &Member) {
    let members = &status.membership.nodes;
    let mut addresses: BTreeSet<&str> = join.iter().map(String::as_str).collect();
    addresses.extend(members.values().map(|member| &*member.http));
    addresses.retain(|address| !address.is_empty() && *address != own_addresses.http);
    let client = cluster.client();
    let requests = addresses
        .iter()
        .map(|at| client.get::<Description>(at, "/v1/cluster", REQUEST_TIMEOUT));
    let replies = join_all(requests).await;
    let cluster_id = cluster.identity.cluster.to_string();
    let mut is_omitted = false;
    let mut is_member = false;
    let transport = cluster.network.transport();
    let mut successors = BTreeMap::new();
    for (address, found) in addresses.into_iter().zip(replies) {
        let Ok(found) = found else {
            continue;
        };
        let reply = found.cluster;
        if found.predecessors.contains(&cluster.identity.cluster) {
            let finding = format!(
                "the cluster {} at {address} has taken the place of the cluster {cluster_id}",
                reply.cluster
            );
            successors.insert(
                address.to_owned(),
                Successor {
                    finding,
                    record: found.replacement,
                },
            );
        }
        if reply.cluster != cluster_id || reply.node == status.node {
            continue;
        }
        for other in &reply.members {
            let recorded = members.get(&other.node).map(|recorded| &recorded.address);
            // The responder knows its own address best, and may have newer addresses for other nodes.
            let is_new_address = other.node != status.node && recorded != Some(&other.peer);
            if is_new_address && !other.peer.is_empty() {
                transport.add_address(other.node, &other.peer);
            }
        }
        let is_leader = reply.role == "leader" && reply.trouble.is_none();
        if is_leader && reply.members.iter().any(|other| other.node == status.node) {
            is_member = true;
            if !members.contains_key(&status.node) {
                correct_address(cluster, &reply, own_addresses).await;
            }
        } else if is_leader {
            is_omitted = true;
        }
    }
    cluster.guard.observe(&mut |_, evidence| {
        evidence.successors.append(&mut successors);
        if is_member {
            evidence.listing = Listing::Listed;
        } else if is_omitted && evidence.is_long_unready {
            evidence.listing.omit();
        }
    });
}

/// Sends this node's addresses to the leader that has sent `reply`, if that leader has another peer address for this
/// node. This repairs a node that was admitted with a wrong address: the leader has never reached it, so it knows no
/// member.
async fn correct_address(cluster: &Cluster, reply: &ClusterReply, own_addresses: &Member) {
    let peer_of = |node: u64| {
        let member = reply.members.iter().find(|member| member.node == node)?;
        Some(&member.peer)
    };
    let (Some(recorded), Some(leader)) = (peer_of(cluster.identity.node), peer_of(reply.node))
    else {
        return;
    };
    if *recorded == own_addresses.address || is_wildcard(&own_addresses.address) {
        return;
    }
    let leader = Peer {
        id: reply.node,
        address: leader.clone(),
    };
    let announcing = cluster
        .node
        .announce_address_to(&leader, own_addresses.clone());
    let reason = match announcing.await {
        Ok(AddressUpdateResponse::Refused(reason)) => reason,
        Ok(_) => return,
        Err(error) => error.to_string(),
    };
    tracing::warn!(
        "the cluster has the address {recorded} for this node, and has not accepted {}: {reason}",
        own_addresses.address
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unroutable_address_is_not_advertised() {
        for (bound, recorded, expected) in [
            ("0.0.0.0:7001", "node1:7001", false),
            ("[::]:7001", "10.0.0.1:7001", false),
            ("127.0.0.1:7001", "10.0.0.1:7001", false),
            ("127.0.0.1:7002", "node1:7001", false),
            ("127.0.0.1:7002", "127.0.0.1:7001", true),
            ("[::1]:7002", "localhost:7001", true),
            ("10.0.0.2:7001", "10.0.0.1:7001", true),
            ("node2:7001", "node1:7001", true),
            ("127.0.0.1:6379", "", true),
            ("", "127.0.0.1:6379", true),
        ] {
            assert_eq!(is_usable(bound, recorded), expected, "{bound} {recorded}");
        }
        let member = |port: u16| Member {
            address: format!("0.0.0.0:{port}"),
            http: format!("10.0.0.1:{port}"),
            resp: String::new(),
        };
        let mut own_addresses = OwnAddresses {
            member: member(2),
            is_explicit: [false; 3],
            has_remote_peer: Arc::default(),
        };
        let recorded = member(1);
        assert_eq!(own_addresses.to_advertise(None), member(2));
        let announced = own_addresses.to_advertise(Some(&recorded));
        assert_eq!(
            (&*announced.address, &*announced.http),
            ("0.0.0.0:1", "10.0.0.1:2")
        );
        own_addresses.is_explicit[0] = true;
        own_addresses.member.address = "node1:2".into();
        assert_eq!(
            own_addresses.to_advertise(Some(&recorded)),
            own_addresses.member
        );
    }

    #[test]
    fn wildcards_become_addresses_that_the_other_node_can_use() {
        let member = |peer: &str, http: &str| Member {
            address: format!("{peer}:7001"),
            http: format!("{http}:8080"),
            resp: String::new(),
        };
        let listening_on = |peer, http| OwnAddresses {
            member: member(peer, http),
            is_explicit: [false; 3],
            has_remote_peer: Arc::default(),
        };
        let moved = listening_on("10.0.0.9", "0.0.0.0");
        for recorded in [
            None,
            Some(member("10.0.0.1", "0.0.0.0")),
            Some(member("10.0.0.1", "10.0.0.1")),
            Some(member("10.0.0.1", "127.0.0.1")),
        ] {
            assert_eq!(
                moved.to_advertise(recorded.as_ref()),
                member("10.0.0.9", "10.0.0.9")
            );
        }
        let named = member("10.0.0.9", "db.example");
        assert_eq!(moved.to_advertise(Some(&named)), named);

        let mut private = listening_on("10.0.0.9", "127.0.0.1");
        let listed = private.member.clone();
        let mut hidden = listed.clone();
        hidden.http.clear();
        assert_eq!(moved.to_advertise(Some(&hidden)).http, "10.0.0.9:8080");
        for (has_remote_peer, recorded, expected) in [
            (None, &listed, &listed),
            (None, &hidden, &hidden),
            (Some(true), &listed, &hidden),
            (Some(false), &hidden, &listed),
        ] {
            *private.has_remote_peer.lock() = has_remote_peer;
            assert_eq!(private.to_advertise(Some(recorded)), *expected);
        }
        *private.has_remote_peer.lock() = Some(true);
        private.is_explicit[1] = true;
        assert_eq!(private.to_advertise(Some(&hidden)), listed);

        let source = "10.0.0.1:5".parse().unwrap();
        let remote = "10.0.0.2:7001".parse().unwrap();
        let first = listening_on("0.0.0.0", "0.0.0.0");
        for current in ["0.0.0.0", "127.0.0.1", "10.0.0.1"] {
            let usable = first.towards(&member(current, current), source, remote, false);
            assert_eq!(usable, Ok(member("10.0.0.1", "10.0.0.1")), "{current}");
        }
        let local = listening_on("127.0.0.1", "0.0.0.0");
        let refused = local
            .towards(&local.member, source, remote, false)
            .unwrap_err();
        assert!(refused.contains("another machine"), "{refused}");
        assert_eq!(
            local.towards(&local.member, source, source, false),
            Ok(local.member.clone())
        );
    }
}
