//! Sends a request straight to the leader of the shard that owns its key. If that fails, the request goes to the *given
//! address*: one of those with which the client was configured.
//!
//! No request waits for the shard map: it is fetched, and its nodes are probed, in the background. A probe carries no
//! credentials, so credentials reach only servers that have answered with the store's ID. A write falls back to the
//! given address only if the owner has certainly not applied it. The module `policy` handles the other cases.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::{KV_CALL, KV_TIMEOUT};
use firn_api::shard_map::{KV_MISROUTED, KV_ROUTE, KV_STORE, ShardMap};
use http::header::AUTHORIZATION;
use http::{Method, Response, request};
use tokio::time::{Instant, timeout};

use crate::error::{Error, ErrorKind};
use crate::routes::{Node, RouteKey, Routes};
use crate::trace::log_failover;
use crate::transport::addresses::Addresses;
use crate::transport::pool::Pool;
use crate::transport::{
    ApiRequest, AttemptError, AttemptPlan, Body, SilencePolicy, Transport, check, complete,
    request_to, timeout_error,
};

/// The timeout for connecting to a shard's leader, and for the TLS handshake. It is short, to leave time for falling
/// back to the configured address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a probe, and of a request for the map.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many other nodes are asked for the map if the given address does not answer.
const SPARE_SOURCES: usize = 3;

type Attempt<T> = Result<T, AttemptError>;

/// A response with a successful status, whose body is still to be read.
pub(super) struct Reply {
    pub(super) response: Response<Body>,
    pub(super) source: Source,
}

/// Identifies the request that a response belongs to, and the node that it was sent to.
pub(super) struct Source {
    /// The attempt's number, under which the node lists it in replies to probes.
    number: u64,
    /// The shard leader that got the request. `None` if the request went to the configured address.
    pub(super) owner: Option<Node>,
}

/// Whether `error` shows that a shard's node has certainly not run the request, which can therefore be sent to the
/// configured address instead.
pub(super) fn is_refusal_of_node(error: &Error) -> bool {
    let is_unconnected = matches!(error.kind, ErrorKind::Unreachable | ErrorKind::Tls);
    let is_unwelcome = matches!(
        error.code(),
        Some(Code::Unauthenticated | Code::ForeignOrigin)
    );
    let cannot_serve = matches!(
        error.code(),
        Some(Code::NoLeader | Code::ShuttingDown | Code::WrongShard)
    );
    is_unconnected || is_unwelcome || cannot_serve
}

/// The state for sending requests directly to the shard leaders of a sharded store.
#[derive(Debug)]
pub(super) struct Direct {
    /// `http` or `https`, as in the configured address.
    pub(super) scheme: &'static str,
    pub(super) routes: Routes,
}

impl Direct {
    fn base_of(&self, node: &Node) -> String {
        format!("{}://{}", self.scheme, node.address)
    }

    async fn send(
        &self,
        pool: &Pool,
        node: &Node,
        mut request: request::Builder,
        call: &ApiRequest,
    ) -> Attempt<Response<Body>> {
        let base = self.base_of(node);
        request = request.header(KV_STORE, &node.store);
        if let Some(route) = &call.route {
            request = request.header(KV_ROUTE, route.header());
        }
        let reply = pool
            .send(&base, complete(request, call)?, CONNECT_TIMEOUT)
            .await?;
        if reply.headers().get(KV_STORE) == Some(&node.store) {
            return Ok(reply);
        }
        let detail = format!("{base} is no longer a node of the store");
        // The request may have run all the same: a proxy may hide the outcome. Only a clear error code shows that it
        // has not.
        let refused = check(reply).await.err();
        Err(match refused.and_then(|failed| failed.error.code()) {
            None | Some(Code::OutcomeUnknown | Code::DeadlineExceeded) => {
                Error::new(ErrorKind::Unknown, detail).into()
            }
            Some(_) => Error::new(ErrorKind::Unreachable, detail).into(),
        })
    }

    /// Probes `/readyz` of a node, and allows direct requests to the node if it is ready and belongs to the store.
    async fn probe(&self, pool: &Pool, node: &Node) {
        let call = ApiRequest::new(Method::GET, "/readyz".into());
        let is_ready = async {
            let base = self.base_of(node);
            Addresses::parse(&base).ok()?;
            let reply = self
                .send(pool, node, request_to(&base, &call.target), &call)
                .await
                .ok()?;
            // A connection is kept only if its response was read to the end.
            check(reply)
                .await
                .ok()?
                .into_body()
                .read(NODE_TIMEOUT)
                .await
                .ok()
        };
        match timeout(NODE_TIMEOUT, is_ready).await {
            Ok(Some(_)) => self.routes.trust(node, Instant::now()),
            _ => {
                self.routes.distrust(node);
            }
        }
    }
}

impl Transport {
    /// The route of a request for the key that `key` returns. `None` unless the store is sharded.
    pub(crate) fn route(&self, key: impl FnOnce() -> Option<RouteKey>) -> Option<RouteKey> {
        let direct = self.direct.as_ref()?;
        direct.routes.is_sharded().then(key)?
    }

    /// The node to which a request with this route would go now. `None` for the given address.
    pub(super) fn node_of(&self, route: Option<&RouteKey>) -> Option<Arc<str>> {
        let (node, _) = self.direct.as_ref()?.routes.choose(route?, Instant::now());
        Some(node?.address)
    }

    /// Stops direct requests to `node` until it has passed another probe. They go to the configured address meanwhile.
    pub(super) fn avoid(&self, node: &Node) {
        if let Some(direct) = &self.direct {
            if direct.routes.distrust(node) {
                log_failover(&direct.base_of(node), self.base(self.current_address()));
            }
            self.refresh();
        }
    }

    /// Resolves when a reply that has stopped midway counts as lost: for the silence limit, no probe has listed its
    /// request as running.
    pub(super) async fn silence_of_reply(&self, source: &Source, plan: AttemptPlan) -> Error {
        let base = match (&self.direct, &source.owner) {
            (Some(direct), Some(node)) => direct.base_of(node),
            _ => self.shared.addresses.base(plan.address).to_owned(),
        };
        // The reply has begun, so the request cannot be merely queued. A live node would list it in a probe.
        let silence_policy = SilencePolicy {
            is_trusting: false,
            ..plan.silence_policy
        };
        let shared = &self.shared;
        shared
            .prober
            .silence(&shared.pool, &base, source.number, silence_policy)
            .await;
        if let Some(node) = &source.owner {
            self.avoid(node);
        }
        if !silence_policy.may_be_repeated {
            return std::future::pending().await;
        }
        timeout_error(&base, silence_policy.silence_limit)
    }

    /// Sends a request once, to the best node for it. A response with an error status becomes an error.
    pub(super) async fn send(&self, call: &ApiRequest, plan: AttemptPlan) -> Attempt<Reply> {
        if let (Some(direct), Some(route)) = (&self.direct, &call.route) {
            let (node, wants_fetch) = direct.routes.choose(route, Instant::now());
            if wants_fetch {
                self.refresh();
            }
            if let Some(node) = node {
                return Box::pin(self.send_to_owner(direct, &node, call, plan)).await;
            }
        }
        self.send_to_given(call, plan).await
    }

    /// Begins a request with the credentials and the name of a new attempt. Also returns the attempt's number.
    fn begin_request(
        &self,
        base: &str,
        call: &ApiRequest,
        time_left: Duration,
    ) -> (u64, request::Builder) {
        let (number, name) = self.shared.prober.name_attempt();
        let timeout_ms = u64::try_from(time_left.as_millis()).unwrap_or(u64::MAX);
        let mut request = request_to(base, &call.target)
            .header(KV_CALL, name)
            .header(KV_TIMEOUT, timeout_ms);
        if let Some(authorization) = &self.shared.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        (number, request)
    }

    async fn send_to_given(&self, call: &ApiRequest, plan: AttemptPlan) -> Attempt<Reply> {
        let base = self.shared.addresses.base(plan.address);
        let (number, request) = self.begin_request(base, call, plan.time_left);
        let silence_policy = plan.silence_policy;
        let silence = self
            .shared
            .prober
            .silence(&self.shared.pool, base, number, silence_policy);
        let response = tokio::select! {
            biased;
            outcome = self.send_to_address(base, request, call, plan.connect_limit()) => outcome?,
            () = silence, if silence_policy.may_be_repeated => {
                return Err(timeout_error(base, silence_policy.silence_limit).into());
            }
        };
        let source = Source {
            number,
            owner: None,
        };
        Ok(Reply { response, source })
    }

    async fn send_to_address(
        &self,
        base: &str,
        request: request::Builder,
        call: &ApiRequest,
        connect_limit: Duration,
    ) -> Attempt<Response<Body>> {
        let reply = self
            .shared
            .pool
            .send(base, complete(request, call)?, connect_limit)
            .await?;
        self.shared.has_had_response.store(true, Ordering::Relaxed);
        if let Some(direct) = &self.direct {
            let store = reply.headers().get(KV_STORE);
            // An error without the header may come from a proxy.
            if store.is_some() || reply.status().is_success() {
                direct.routes.set_store(store);
            }
        }
        check(reply).await
    }

    async fn send_to_owner(
        &self,
        direct: &Direct,
        node: &Node,
        call: &ApiRequest,
        plan: AttemptPlan,
    ) -> Attempt<Reply> {
        let pool = &self.shared.pool;
        let base = direct.base_of(node);
        let (number, request) = self.begin_request(&base, call, plan.time_left);
        let mut attempt = Box::pin(async {
            let reply = direct.send(pool, node, request, call).await?;
            if reply.headers().contains_key(KV_MISROUTED) {
                self.refresh();
            }
            check(reply).await
        });
        let outcome = tokio::select! {
            biased;
            outcome = &mut attempt => outcome,
            () = self.shared.prober.silence(pool, &base, number, plan.silence_policy) => {
                self.avoid(node);
                if call.idempotent {
                    drop(attempt);
                    let mut plan = plan;
                    plan.silence_policy.is_trusting = !plan.silence_policy.is_renewal;
                    return self.send_to_given(call, plan).await;
                }
                if plan.silence_policy.may_be_repeated {
                    return Err(timeout_error(&base, plan.silence_policy.silence_limit).into());
                }
                attempt.await
            }
        };
        let failed = match outcome {
            Ok(response) => {
                let owner = Some(node.clone());
                let source = Source { number, owner };
                return Ok(Reply { response, source });
            }
            Err(failed) => failed,
        };
        let is_unapplied = match failed.error.code() {
            // The refusal may be specific to this node, so try the configured address. That may be a proxy or a
            // listener that authenticates its clients, or the node's shard may have left the store.
            code @ Some(Code::PermissionDenied | Code::Unsupported) => {
                let second = self.send_to_given(call, plan).await;
                if second.as_ref().err().and_then(|failed| failed.error.code()) != code {
                    self.avoid(node);
                }
                return second;
            }
            _ if is_refusal_of_node(&failed.error) => true,
            _ if failed.error.is_outcome_unknown() => false,
            _ => return Err(failed),
        };
        self.avoid(node);
        if is_unapplied || call.idempotent {
            self.send_to_given(call, plan).await
        } else {
            Err(failed)
        }
    }

    /// Fetches the map and probes its nodes in the background, unless that was done a moment ago.
    fn refresh(&self) {
        let Some(direct) = &self.direct else {
            return;
        };
        if !direct.routes.begin_fetch(Instant::now()) {
            return;
        }
        let (transport, direct) = (self.clone(), Arc::clone(direct));
        tokio::spawn(async move {
            let map = transport.fetch_map(&direct).await;
            for node in direct.routes.end_fetch(map.as_ref(), Instant::now()) {
                let direct = Arc::clone(&direct);
                let shared = Arc::clone(&transport.shared);
                tokio::spawn(async move { direct.probe(&shared.pool, &node).await });
            }
        });
    }

    async fn fetch_map(&self, direct: &Direct) -> Option<ShardMap> {
        let call = ApiRequest::new(Method::GET, "/v1/shards/map".into());
        let spares = direct.routes.trusted(Instant::now());
        let spares = spares.into_iter().take(SPARE_SOURCES).map(Some);
        let sources: Vec<Option<Node>> = std::iter::once(None).chain(spares).collect();
        for source in sources {
            let fetch = async {
                let reply = match &source {
                    None => {
                        let base = self.shared.addresses.base(self.current_address());
                        let (_, request) = self.begin_request(base, &call, NODE_TIMEOUT);
                        self.send_to_address(base, request, &call, NODE_TIMEOUT)
                            .await?
                    }
                    Some(node) => {
                        let (_, request) =
                            self.begin_request(&direct.base_of(node), &call, NODE_TIMEOUT);
                        check(direct.send(&self.shared.pool, node, request, &call).await?).await?
                    }
                };
                Attempt::Ok(reply.into_body().read(NODE_TIMEOUT).await?)
            };
            if let Ok(Ok(body)) = timeout(NODE_TIMEOUT, fetch).await {
                return serde_json::from_slice(&body).ok();
            }
        }
        None
    }
}
