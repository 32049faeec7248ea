//! Sends a request straight to the leader of the shard that owns its key, and to the given address if that fails.
//!
//! No request waits for the map: fetches and probes run in the background. A probe carries no credentials, so these
//! reach only servers that have named the store's ID. A write is sent to the given address only if the owner has
//! certainly not applied it. The module `retry` handles the other cases.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::shard_map::{KV_MISROUTED, KV_ROUTE, KV_STORE, ShardMap};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, Response};
use hyper::body::Incoming;
use tokio::time::{Instant, timeout};

use crate::error::{Error, ErrorKind};
use crate::routes::{Node, RouteKey, Routes};
use crate::transport::addresses::Addresses;
use crate::transport::{
    ApiRequest, AttemptError, AttemptPlan, HttpPool, Transport, check, read, send, timeout_error,
};

/// A node that has not begun to respond after this time gets no further requests until it has passed a probe. Also the
/// timeout of a probe, and of a request for the map.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many other nodes are asked for the map if the given address does not answer.
const SPARE_SOURCES: usize = 3;

type Attempt<T> = Result<T, AttemptError>;

/// The connections to the nodes of a sharded store, and the choice among them.
#[derive(Debug)]
pub(super) struct Direct {
    pub(super) pool: HttpPool,
    /// That of the given address.
    pub(super) scheme: &'static str,
    pub(super) routes: Routes,
}

impl Direct {
    async fn send(
        &self,
        node: &Node,
        call: &ApiRequest,
        authorization: Option<&HeaderValue>,
    ) -> Attempt<Response<Incoming>> {
        let base = format!("{}://{}", self.scheme, node.address);
        let mut request = http::Request::builder().header(KV_STORE, &node.store);
        if let Some(route) = &call.route {
            request = request.header(KV_ROUTE, route.header());
        }
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let reply = send(&self.pool, &base, request, call).await?;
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
    async fn probe(&self, node: &Node) {
        let call = ApiRequest::new(Method::GET, "/readyz".into());
        let is_ready = async {
            Addresses::parse(&format!("{}://{}", self.scheme, node.address)).ok()?;
            let reply = self.send(node, &call, None).await.ok()?;
            // A connection is kept only if its response was read to the end.
            read(check(reply).await.ok()?.into_body()).await.ok()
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
    ) -> Attempt<Response<Incoming>> {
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

    async fn send_to_given(
        &self,
        call: &ApiRequest,
        plan: AttemptPlan,
    ) -> Attempt<Response<Incoming>> {
        let attempt = pin!(self.send_to_address(call, plan.address));
        let Some(limit) = plan.silence_limit else {
            return attempt.await;
        };
        match timeout(limit, attempt).await {
            Ok(outcome) => outcome,
            Err(_) => Err(timeout_error(self.addresses.base(plan.address), limit).into()),
        }
    }

    async fn send_to_address(
        &self,
        call: &ApiRequest,
        address: usize,
    ) -> Attempt<Response<Incoming>> {
        let mut request = http::Request::builder();
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let reply = send(&self.pool, self.addresses.base(address), request, call).await?;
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
    ) -> Attempt<Response<Incoming>> {
        let avoid_node = || {
            direct.routes.distrust(node);
            self.refresh();
        };
        let mut attempt = pin!(async {
            let reply = direct.send(node, call, self.authorization.as_ref()).await?;
            if reply.headers().contains_key(KV_MISROUTED) {
                self.refresh();
            }
            check(reply).await
        });
        let limit = NODE_TIMEOUT.min(self.settings.deadline / 2);
        let outcome = match timeout(limit, &mut attempt).await {
            Ok(outcome) => outcome,
            Err(_) => {
                avoid_node();
                if call.idempotent {
                    return self.send_to_given(call, plan).await;
                }
                if plan.may_be_repeated {
                    return Err(timeout_error(&node.address, limit).into());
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
                tokio::spawn(async move { direct.probe(&node).await });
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
                    None => self.send_to_address(&call, self.current_address()).await?,
                    Some(node) => {
                        let sent = direct.send(node, &call, self.authorization.as_ref());
                        check(sent.await?).await?
                    }
                };
                read(reply.into_body()).await
            };
            if let Ok(Ok(body)) = timeout(NODE_TIMEOUT, fetch).await {
                return serde_json::from_slice(&body).ok();
            }
        }
        None
    }
}
