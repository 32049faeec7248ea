//! Cluster bootstrap: the HTTP API of a node that belongs to no cluster yet, and the protocol that picks one node to
//! create the cluster.
//!
//! Nodes with the same start script wait for each other here. Each node that may bootstrap draws a random number at
//! startup, its *claim*. In repeated *rounds* it asks every node in `join` to yield to that claim. It bootstraps once
//! all of them have reported, within one round, that they belong to no cluster and yield.
//!
//! * A node yields only to the lowest claim among the nodes that it contacts itself, and only if that claim is lower
//!   than its own. Yielding invalidates its own round, and for `VOTE_DURATION` it yields to no other claim.
//! * A node that has decided to bootstrap never yields. A round that took longer than `MAX_ROUND_DURATION` is invalid.
//!
//! Of two nodes that contact each other, at most one bootstraps, regardless of delays and restarts. Each would need the
//! other to yield during a round in which it did not yield itself, but the later of the two responses was sent during
//! such a round and invalidated it. Two nodes that only share a third node cannot both bootstrap either: the third
//! yields to neither if it does not contact them, and otherwise to one at a time. A node that is down or whose name
//! does not resolve blocks the bootstrap, because it may be a member that holds the cluster's data.
//!
//! The nodes in `join` may not be all members: a seed lists only itself, and a name may resolve to some of its nodes.
//! So a node also listens for a while before it bootstraps. **A node that has heard of a cluster neither bootstraps nor
//! yields,** also after a restart, because the cluster may stop calling. A reply of a member counts, and so does a
//! member's call. With `cluster_id`, only the clusters that it accepts count.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::{ClaimBody, ClaimReply};
use firn_cluster::evidence::{FORMER_SEED, REPLACED_NODE};
use firn_io::Env;
use firn_peer::{Caller, Doorbell, Tls};
use firn_service::agreement::NodeSettings;
use firn_service::error::{Error, Result};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Method, StatusCode};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep_until};

use crate::cluster::FIRST_NODE;
use crate::cluster::guard::caller_of;
use crate::cluster::headers::{GREETING_HEADER, MEMBER_HEADER, UNJOINED};
use crate::cluster::http_client::{self, NodeClient};
use crate::cluster::settings::{self, SETTINGS_HEADER};
use crate::config::{ClusterId, Config};
use crate::credentials;
use crate::http::route::Target;
use crate::http::{Reply, json, text_page};
use crate::serve::early_http::{EarlyHttp, Joining};
use crate::telemetry::health::{self, Check};

/// Maximum body size of a claim request.
const CLAIM_BYTES: usize = 4096;
/// Maximum duration of a valid round.
const MAX_ROUND_DURATION: Duration = Duration::from_secs(6);
/// Time after yielding during which a node yields to no other claim. Longer than the claimant's round.
const VOTE_DURATION: Duration = Duration::from_secs(8);
/// Interval at which an unchanged reason for waiting is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A node with `join` waits this long, plus two election timeouts, for a call from an existing cluster before it
/// bootstraps. Members call its HTTP address once a second.
const QUIET_WITH_JOIN: Duration = Duration::from_secs(3);
/// A node without `join` waits one election timeout, kept within these bounds, for a call from an existing cluster
/// before it bootstraps. A leader calls several times per election timeout.
const MIN_QUIET: Duration = Duration::from_millis(500);
const MAX_QUIET: Duration = Duration::from_millis(1_500);
/// For this long after a cluster has called this node's peer address, that cluster is assumed to expect a member here.
const CALL_VALIDITY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct State {
    /// The peer address that this node advertises.
    peer: String,
    /// The text with which this node refuses calls on its peer address, while it listens there.
    greeting: Option<String>,
    /// When this node began to listen on its peer address.
    listening_since: Option<Instant>,
    /// The clusters that have called this node's peer address because they expect a member there, each with the time of
    /// its last call.
    callers: BTreeMap<firn_peer::ClusterId, Instant>,
    /// The value of [`SETTINGS_HEADER`] in a request to join.
    settings: String,
    /// The cluster that this node is to replace.
    replaced: Option<ClusterId>,
    /// How this node knows that a cluster exists.
    evidence: Option<String>,
    /// The cluster and the HTTP address of the last member that has called.
    invitation: Option<(ClusterId, String)>,
    /// Incremented to invalidate the current round.
    round: u64,
    /// Claims of the nodes in `join`, as of the last round.
    claims: Vec<u64>,
    /// The claim that this node yielded to, and when that promise expires.
    vote: Option<(u64, Instant)>,
    /// This node has decided to bootstrap a cluster.
    is_bootstrapping: bool,
    /// The reason for waiting, and when it was last logged.
    wait_reason: String,
    logged_at: Option<Instant>,
}

impl State {
    fn has_voted(&self, to: Option<u64>, now: Instant) -> bool {
        let vote = self.vote.filter(|&(_, until)| now < until);
        vote.is_some_and(|(other, _)| Some(other) != to)
    }

    fn yields(&mut self, requested_claim: u64, own_claim: Option<u64>, now: Instant) -> bool {
        let is_lowest = self.claims.contains(&requested_claim)
            && self
                .claims
                .iter()
                .chain(&own_claim)
                .all(|&other| requested_claim <= other);
        let may_yield = !self.is_bootstrapping && self.evidence.is_none();
        if !may_yield || !is_lowest || self.has_voted(Some(requested_claim), now) {
            return false;
        }
        self.round += 1;
        self.vote = Some((requested_claim, now + VOTE_DURATION));
        true
    }
}

/// One round of claim requests to all nodes in `join`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    number: u64,
    started_at: Instant,
}

/// Bootstrap state and HTTP server of a node that belongs to no cluster yet.
#[derive(derive_more::Debug)]
#[debug("Bootstrap({claim:?})")]
pub struct Bootstrap {
    /// This node's claim, if it may bootstrap a cluster.
    claim: Option<u64>,
    /// The setting `cluster_id`, which restricts the clusters that this node may join.
    cluster_id: Option<ClusterId>,
    /// How long this node listens for members before it bootstraps.
    quiet_time: Duration,
    /// Whether the peer address has a fixed port, which a cluster may know.
    has_known_port: bool,
    /// Whether `advertise_http` is set.
    has_explicit_http: bool,
    /// A random number in this node's greeting. It lets the leader check that this very process answers at the peer
    /// address.
    token: u64,
    client: NodeClient,
    /// Serves the listener of [`Bootstrap::serve_during`].
    http: Arc<EarlyHttp>,
    state: Mutex<State>,
}

impl Bootstrap {
    /// Creates the state for a node with the peer address `peer`. `tls` holds its client-facing certificates, if any.
    pub fn new(env: &Env, config: &Config, peer: &str, tls: Option<Arc<Tls>>) -> Arc<Self> {
        // 52 bits, so that every JSON parser can represent the claim exactly.
        let draw = || env.entropy.next_u64() >> 12;
        let quiet_time = if config.join.is_empty() {
            config.election_timeout.clamp(MIN_QUIET, MAX_QUIET)
        } else {
            QUIET_WITH_JOIN + 2 * config.election_timeout
        };
        let state = State {
            peer: peer.to_owned(),
            ..State::default()
        };
        Arc::new(Self {
            // Only a node that may become `FIRST_NODE` draws a claim, because the founder of a cluster always gets that
            // ID.
            claim: (config.init_cluster && config.node_id <= FIRST_NODE).then(draw),
            cluster_id: config.cluster_id,
            quiet_time,
            has_known_port: config
                .peer_addr
                .as_ref()
                .is_some_and(|it| !it.ends_with(":0")),
            has_explicit_http: config.advertise_http.is_some(),
            token: draw(),
            client: NodeClient::new(
                tls.clone(),
                credentials::join_token(config).ok().flatten().as_deref(),
            ),
            http: EarlyHttp::new(config, tls),
            state: Mutex::new(state),
        })
    }

    /// Returns the client for calling other nodes.
    pub(crate) fn client(&self) -> &NodeClient {
        &self.client
    }

    /// Returns this node's claim, if it may bootstrap a cluster.
    pub(crate) fn claim(&self) -> Option<u64> {
        self.claim
    }

    /// Returns the setting `cluster_id`.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Returns how long this node must listen for members before it bootstraps.
    pub(crate) fn quiet_time(&self) -> Duration {
        self.quiet_time
    }

    /// Returns whether a cluster may know this node's peer address. Nobody knows a port that has just been chosen.
    pub(crate) fn has_known_port(&self) -> bool {
        self.has_known_port
    }

    /// Returns whether the operator has chosen the HTTP address to advertise.
    pub(crate) fn has_explicit_http(&self) -> bool {
        self.has_explicit_http
    }

    /// Returns another cluster than `found` that has called this node's peer address, and so expects a member there.
    /// Returns `None` if `found` has called too, or is the configured `cluster_id`. First waits long enough for such
    /// calls to arrive.
    pub(crate) async fn other_caller(&self, found: ClusterId) -> Option<firn_peer::ClusterId> {
        if self.cluster_id == Some(found) || !self.has_known_port {
            return None;
        }
        let found = firn_peer::ClusterId(found.to_bytes());
        let since = self.state.lock().listening_since?;
        sleep_until(since + MIN_QUIET).await;
        let callers = &mut self.state.lock().callers;
        callers.retain(|_, called_at| called_at.elapsed() < CALL_VALIDITY);
        let other = callers.keys().next().copied();
        other.filter(|_| !callers.contains_key(&found))
    }

    fn note_caller(&self, caller: Caller) {
        let call = caller_of(caller);
        if call.node == REPLACED_NODE || self.state.lock().replaced == Some(call.cluster) {
            return;
        }
        let is_accepted = self.cluster_id.is_none_or(|own| own.accepts(call.cluster));
        if is_accepted && caller.shard.is_none() && caller.node != FORMER_SEED {
            let callers = &mut self.state.lock().callers;
            callers.retain(|_, called_at| called_at.elapsed() < CALL_VALIDITY);
            callers.insert(caller.cluster, Instant::now());
        }
        if let Some(evidence) = call.finding(self.cluster_id) {
            self.add_evidence(evidence);
        }
    }

    /// Returns the client for a request to join with the peer address `peer`.
    pub(crate) fn client_to_join(&self, peer: &str) -> NodeClient {
        let state = &mut *self.state.lock();
        peer.clone_into(&mut state.peer);
        let client = self.client.with_header(SETTINGS_HEADER, &state.settings);
        match &state.greeting {
            Some(greeting) => client.with_header(GREETING_HEADER, greeting),
            None => client,
        }
    }

    /// Sets the settings that a request to join reports.
    pub(crate) fn set_settings(&self, settings: &NodeSettings) {
        self.state.lock().settings = settings::to_header(settings);
    }

    /// Ignores the calls of a cluster that the operator has asked this node to replace.
    pub(crate) fn set_replaced(&self, cluster: ClusterId) {
        self.state.lock().replaced = Some(cluster);
    }

    /// Records that a cluster exists. The first evidence is kept.
    pub(crate) fn add_evidence(&self, evidence: String) {
        self.state.lock().evidence.get_or_insert(evidence);
    }

    /// Returns how this node knows that a cluster exists.
    pub(crate) fn evidence(&self) -> Option<String> {
        self.state.lock().evidence.clone()
    }

    /// Returns the cluster and the HTTP address of the last member that has called.
    pub(crate) fn invitation(&self) -> Option<(ClusterId, String)> {
        self.state.lock().invitation.clone()
    }

    /// Records a member's call, if the request is one.
    fn note_member(&self, parts: &Parts) -> Option<()> {
        let value = parts.headers.get(MEMBER_HEADER)?.to_str().ok()?;
        let (cluster, address) = value.split_once(' ')?;
        let cluster = ClusterId::parse(cluster)?;
        if self.client.accepts(&parts.headers)
            && self.cluster_id.is_none_or(|own| own.accepts(cluster))
        {
            self.add_evidence(format!(
                "a member of the cluster {cluster} has called from {address}"
            ));
            self.state.lock().invitation = Some((cluster, address.to_owned()));
        }
        Some(())
    }

    /// Runs `work`. If there is a `doorbell` (a temporary listener on the peer address), meanwhile records the calls of
    /// existing clusters.
    pub(crate) async fn listen_during<T>(
        &self,
        doorbell: Option<Doorbell>,
        work: impl Future<Output = T>,
    ) -> T {
        let Some(doorbell) = doorbell else {
            return work.await;
        };
        let greeting = format!("{UNJOINED} (process {:x})", self.token);
        self.state.lock().greeting = Some(greeting.clone());
        self.state.lock().listening_since = Some(Instant::now());
        let report = |caller| self.note_caller(caller);
        tokio::select! {
            done = work => done,
            never = doorbell.answer(&greeting, report) => match never {},
        }
    }

    /// Starts a round.
    pub(crate) fn begin(&self) -> Round {
        self.begin_at(Instant::now())
    }

    fn begin_at(&self, started_at: Instant) -> Round {
        let number = self.state.lock().round;
        Round { number, started_at }
    }

    /// Records the claims that the other nodes reported.
    pub(crate) fn set_claims(&self, claims: Vec<u64>) {
        self.state.lock().claims = claims;
    }

    /// Called when all nodes have yielded in `round`. Returns whether the round is still valid, in which case this node
    /// bootstraps and never yields again.
    pub(crate) fn decide(&self, round: Round) -> bool {
        self.decide_at(round, Instant::now())
    }

    fn decide_at(&self, round: Round, now: Instant) -> bool {
        let state = &mut *self.state.lock();
        let is_valid = state.round == round.number
            && state.evidence.is_none()
            && now < round.started_at + MAX_ROUND_DURATION;
        state.is_bootstrapping |=
            self.claim.is_some() && is_valid && !state.has_voted(self.claim, now);
        state.is_bootstrapping
    }

    /// Sets the reason for waiting, which is logged and reported to clients.
    pub(crate) fn set_wait_reason(&self, reason: String) {
        let state = &mut *self.state.lock();
        let is_log_due = state
            .logged_at
            .is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL);
        if is_log_due || state.wait_reason != reason {
            tracing::info!("this node belongs to no cluster yet: {reason}");
            state.logged_at = Some(Instant::now());
        }
        state.wait_reason = reason;
    }

    /// Responds to another node's claim, or to a probe without a claim.
    fn answer(&self, claim: Option<u64>, now: Instant) -> ClaimReply {
        let yields = match claim {
            None => false,
            // The node has contacted itself.
            Some(_) if claim == self.claim => true,
            Some(requested_claim) => self.state.lock().yields(requested_claim, self.claim, now),
        };
        ClaimReply {
            member: false,
            yields,
            claim: self.claim,
            peer: self.state.lock().peer.clone(),
        }
    }

    fn no_cluster(&self) -> Error {
        let wait_reason = self.state.lock().wait_reason.clone();
        let detail = format!("this node belongs to no cluster yet: {wait_reason}");
        Error {
            retry_after_ms: Some(1_000),
            ..Error::new(Code::NoLeader, detail)
        }
    }

    async fn dispatch(&self, parts: &Parts, body: &mut Incoming) -> Result<Reply> {
        self.note_member(parts);
        match Target::parse(parts.uri.path()) {
            Some(Target::Readyz) => {
                let check = Check {
                    name: "cluster",
                    failure: Some(self.no_cluster().detail),
                };
                let page = health::page("readyz", &[check], false);
                Ok(text_page(StatusCode::SERVICE_UNAVAILABLE, page))
            }
            Some(Target::Claim) if parts.method == Method::POST => {
                let read = http_client::read(body, CLAIM_BYTES).await;
                let read =
                    read.map_err(|error| Error::invalid(format!("cannot read the body: {error}")))?;
                let body: ClaimBody = serde_json::from_slice(&read)
                    .map_err(|error| Error::new(Code::InvalidJson, error.to_string()))?;
                Ok(json(
                    StatusCode::OK,
                    &self.answer(body.claim, Instant::now()),
                ))
            }
            _ => Err(self.no_cluster()),
        }
    }

    /// Runs `work`, and meanwhile serves `listener` if there is one.
    pub async fn serve_during<T>(
        self: &Arc<Self>,
        listener: Option<&TcpListener>,
        work: impl Future<Output = T>,
    ) -> T {
        let Some(listener) = listener else {
            return work.await;
        };
        tokio::select! {
            biased;
            done = self.http.while_joining(self, work) => done,
            never = self.http.serve(listener) => match never {},
        }
    }
}

impl Joining for Bootstrap {
    fn handle<'a>(
        &'a self,
        parts: &'a Parts,
        body: &'a mut Incoming,
    ) -> BoxFuture<'a, Result<Reply>> {
        Box::pin(self.dispatch(parts, body))
    }
}

#[cfg(test)]
mod tests {
    use firn_io::rng::Rng;

    use super::*;

    fn bootstrap(claim: Option<u64>) -> Bootstrap {
        Bootstrap {
            claim,
            cluster_id: None,
            quiet_time: Duration::ZERO,
            has_known_port: true,
            has_explicit_http: false,
            token: 0,
            client: NodeClient::default(),
            http: EarlyHttp::new(&Config::default(), None),
            state: Mutex::default(),
        }
    }

    #[test]
    fn the_lower_claim_bootstraps() {
        let now = Instant::now();
        let yields = |bootstrap: &Bootstrap, claim| bootstrap.answer(claim, now).yields;
        let low = bootstrap(Some(1));
        let high = bootstrap(Some(2));
        assert!(!yields(&high, low.claim()), "the claim is not known yet");
        low.set_claims(vec![2]);
        high.set_claims(vec![1]);
        let low_round = low.begin_at(now);
        let high_round = high.begin_at(now);
        assert!(!yields(&low, high.claim()));
        assert!(yields(&high, low.claim()));
        assert!(!high.decide_at(high_round, now), "the node has yielded");
        assert!(
            !high.decide_at(high.begin_at(now), now),
            "the vote has not expired"
        );
        assert!(
            !low.decide_at(low_round, now + MAX_ROUND_DURATION),
            "the round timed out"
        );
        assert!(low.decide_at(low_round, now));
        // After deciding, a node does not yield even to the lowest claim.
        low.set_claims(vec![0, 2]);
        assert!(!yields(&low, Some(0)));
        // Neither the node's own request nor a node without a claim blocks the bootstrap.
        assert!(yields(&low, low.claim()));
        let joiner = bootstrap(None);
        joiner.set_claims(vec![1, 2]);
        assert!(yields(&joiner, low.claim()));
        assert!(!yields(&joiner, high.claim()));
        assert!(
            !joiner.decide_at(joiner.begin_at(now), now),
            "a node without a claim never bootstraps"
        );
    }

    #[test]
    fn a_node_that_has_heard_of_a_cluster_neither_bootstraps_nor_yields() {
        let now = Instant::now();
        let node = bootstrap(Some(2));
        node.set_claims(vec![1]);
        let round = node.begin_at(now);
        node.add_evidence("a member has called".into());
        assert!(!node.decide_at(round, now));
        assert!(!node.answer(Some(1), now).yields);
    }

    /// A simulated node and the requests and responses of its current round.
    struct SimulatedNode {
        bootstrap: Bootstrap,
        peers: Vec<usize>,
        round: Round,
        is_sent: Vec<bool>,
        answers: Vec<Option<ClaimReply>>,
    }

    impl SimulatedNode {
        fn new(rng: &mut Rng, peers: Vec<usize>, now: Instant) -> Self {
            let bootstrap = bootstrap(Some(rng.next_u64()));
            Self {
                round: bootstrap.begin_at(now),
                is_sent: vec![false; peers.len()],
                answers: vec![None; peers.len()],
                bootstrap,
                peers,
            }
        }

        /// Ends a round in which all nodes responded. Returns whether this node bootstraps.
        fn end_round(&mut self, now: Instant) -> bool {
            let answers = self.answers.iter().flatten();
            let claims = answers.clone().filter_map(|answer| answer.claim).collect();
            let all = answers.clone().all(|answer| answer.yields);
            self.bootstrap.set_claims(claims);
            let bootstraps = all && self.bootstrap.decide_at(self.round, now);
            self.round = self.bootstrap.begin_at(now);
            self.is_sent.fill(false);
            self.answers.fill(None);
            bootstraps
        }
    }

    /// With random starts, restarts and delays, two nodes never both bootstrap, whether `join` lists all other nodes,
    /// all nodes, or one seed.
    #[test]
    fn two_nodes_never_both_bootstrap() {
        let mut bootstrapped_runs = 0;
        for seed in 0..3_000 {
            let mut rng = Rng::new(seed);
            let nodes = 2 + rng.index(3);
            let peers = |at: usize| match seed % 3 {
                0 => (0..nodes).filter(|&other| other != at).collect(),
                1 => (0..nodes).collect(),
                _ => vec![0],
            };
            let mut now = Instant::now();
            let mut all: Vec<SimulatedNode> = (0..nodes)
                .map(|at| SimulatedNode::new(&mut rng, peers(at), now))
                .collect();
            let mut bootstrappers = Vec::new();
            for _ in 0..800 {
                now += Duration::from_millis(rng.index(100) as u64);
                let at = rng.index(nodes);
                // Restart a node that has not bootstrapped.
                if rng.index(100) == 0 && !bootstrappers.contains(&at) {
                    all[at] = SimulatedNode::new(&mut rng, peers(at), now);
                }
                let index = rng.index(all[at].peers.len());
                let claim = all[at].bootstrap.claim();
                if !all[at].is_sent[index] {
                    let answer = all[all[at].peers[index]].bootstrap.answer(claim, now);
                    all[at].answers[index] = Some(answer);
                    all[at].is_sent[index] = true;
                }
                let has_all = all[at].answers.iter().all(Option::is_some);
                if has_all
                    && rng.index(2) == 0
                    && all[at].end_round(now)
                    && !bootstrappers.contains(&at)
                {
                    bootstrappers.push(at);
                }
            }
            assert!(bootstrappers.len() <= 1, "seed {seed}: {bootstrappers:?}");
            bootstrapped_runs += usize::from(!bootstrappers.is_empty());
        }
        assert!(bootstrapped_runs > 2_000, "{bootstrapped_runs}");
    }
}
