//! Sends a request straight to the leader of the shard that owns its key, and to the given address if that fails.
//!
//! No request waits for the map: fetches and probes run in the background. A probe carries no credentials, so these
//! reach only servers that have named the store's ID. A write is sent to the given address only if the owner has
//! certainly not applied it. The module `retry` handles the other cases.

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
use crate::transport::addresses::Addresses;
use crate::transport::pool::Pool;
use crate::transport::{
    ApiRequest, AttemptError, AttemptPlan, Body, Transport, check, complete, request_to,
    timeout_error,
};

/// The timeout for connecting to a node, and for the TLS handshake. It leaves time for the given address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a probe, and of a request for the map.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many other nodes are asked for the map if the given address does not answer.
const SPARE_SOURCES: usize = 3;

type Attempt<T> = Result<T, AttemptError>;

/// The choice among the nodes of a sharded store.
#[derive(Debug)]
pub(super) struct Direct {
    /// That of the given address.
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
        // A server of an earlier release ignores the store's ID in the request, and a proxy may hide the outcome.
        let refused = check(reply).await.err();
        Err(match refused.and_then(|failed| failed.error.code()) {
            None | Some(Code::OutcomeUnknown | Code::DeadlineExceeded) => {
                Error::new(ErrorKind::Unknown, detail).into()
            }
            Some(_) => Error::new(ErrorKind::Unreachable, detail).into(),
        })
    }

    /// Lets requests go to a node if it is ready and belongs to the store.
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
            _ => self.routes.distrust(node),
        }
    }
}

impl Transport {
    /// The route of a request for the key that `key` returns. `None` unless the store is sharded.
    pub(crate) fn route(&self, key: impl FnOnce() -> Option<RouteKey>) -> Option<RouteKey> {
        let direct = self.direct.as_ref()?;
        direct.routes.is_sharded().then(key)?
    }

    /// Sends a request once, to the best node for it. A response with an error status becomes an error.
    pub(super) async fn send(
        &self,
        call: &ApiRequest,
        plan: AttemptPlan,
    ) -> Attempt<Response<Body>> {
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

    async fn send_to_given(&self, call: &ApiRequest, plan: AttemptPlan) -> Attempt<Response<Body>> {
        let base = self.shared.addresses.base(plan.address);
        let (number, request) = self.begin_request(base, call, plan.time_left);
        // With nothing to go on to, only the deadline limits the time.
        let is_only_chance = self.address_count() == 1 && self.settings.retries == Some(0);
        let connect_limit = if is_only_chance {
            self.settings.deadline
        } else {
            plan.connect_limit()
        };
        tokio::select! {
            biased;
            outcome = self.send_to_address(base, request, call, connect_limit) => outcome,
            () = self.shared.prober.silence(&self.shared.pool, base, number, plan), if plan.may_be_repeated => {
                Err(timeout_error(base, plan.silence_limit).into())
            }
        }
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
    ) -> Attempt<Response<Body>> {
        let avoid_node = || {
            direct.routes.distrust(node);
            self.refresh();
        };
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
            () = self.shared.prober.silence(pool, &base, number, plan) => {
                avoid_node();
                if call.idempotent {
                    drop(attempt);
                    let plan = AttemptPlan { follows_silence: true, ..plan };
                    return self.send_to_given(call, plan).await;
                }
                if plan.may_be_repeated {
                    return Err(timeout_error(&base, plan.silence_limit).into());
                }
                attempt.await
            }
        };
        let failed = match outcome {
            Ok(reply) => return Ok(reply),
            Err(failed) => failed,
        };
        let is_unapplied = match (&failed.error.kind, failed.error.code()) {
            // The request or the node may be at fault: the given address may be a proxy or a listener that
            // authenticates its clients, and the node's shard may have left the store.
            (_, code @ Some(Code::PermissionDenied | Code::Unsupported)) => {
                let second = self.send_to_given(call, plan).await;
                if second.as_ref().err().and_then(|failed| failed.error.code()) != code {
                    avoid_node();
                }
                return second;
            }
            (ErrorKind::Unreachable | ErrorKind::Tls, _)
            | (_, Some(Code::Unauthenticated | Code::ForeignOrigin))
            | (_, Some(Code::NoLeader | Code::ShuttingDown | Code::WrongShard)) => true,
            _ if failed.is_outcome_unknown() => false,
            _ => return Err(failed),
        };
        avoid_node();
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
