//! Finds the owners of keys: first in the own shard's state, then in the cached routes.
//!
//! A request that finds no owner, or that a shard refuses, asks all shards for their ranges and tries again
//! ([`Retry`]). The routes are also refreshed once a second.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{BoxFuture, Span, SpanMap, tasks, wire_struct};
use firn_engine::Namespace;
use firn_replica::NodeId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{NamespaceKind, ShardId, ShardState, ShardView, results};
use firn_store::backend::find_namespace;
use firn_store::backoff::Backoff;
use firn_store::error::{Error, Result};
use tokio::time::timeout;

use crate::members::list::unavailable;
use crate::routing::Router;
use crate::routing::routes::OwnedSpans;
use crate::rpc::message::{Serve, call, kind};
use crate::rpc::transport::ShardPeer;

/// The first and the longest wait for new routes.
const MIN_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(32);

call! {
    /// Asks a shard which ranges it owns, without a read barrier.
    pub(crate) struct RangesCall {
        /// The catalog's current version, and the sender's node ID and address. A node of shard 0 sets this if the
        /// receiver's copy of the catalog may be old, because that copy may list only nodes of shard 0 that have been
        /// replaced.
        pub(crate) catalog_at: Option<(u64, (NodeId, String))>,
    }
    kind: kind::RANGES,
    reply: RangesReply,
    is_repeatable: true,
}

#[derive(Debug)]
pub(crate) struct RangesReply {
    owned: OwnedSpans,
    catalog_version: u64,
    has_leader: bool,
    pub(crate) is_suspended: bool,
}
wire_struct!(RangesReply {
    owned,
    catalog_version,
    has_leader,
    is_suspended
});

impl Serve for RangesCall {
    type Server = Router;

    async fn serve(self, router: &Arc<Router>) -> Result<Self::Reply> {
        let view = router.members.shard_view()?;
        let is_newer = |(version, _): &(u64, _)| *version > view.state.catalog.number;
        if let Some((_, (node, address))) = self.catalog_at.filter(is_newer) {
            router.rpc.link(CATALOG_SHARD, |link| {
                if !link.is_reachable {
                    link.target = Some(ShardPeer {
                        shard: CATALOG_SHARD,
                        node,
                        address,
                    });
                }
            });
        }
        Ok(RangesReply {
            owned: owned_spans(&view.state, &view.db.namespaces()),
            catalog_version: view.state.catalog.number,
            // Report a suspended shard as having no leader, because it serves no requests.
            has_leader: router.members.shard_node()?.leader_id().is_some()
                && view.state.suspended.is_none(),
            is_suspended: view.state.suspended.is_some(),
        })
    }
}

/// The spans that a shard owns in the users' namespaces among `namespaces`.
pub(crate) fn owned_spans(state: &ShardState, namespaces: &[Namespace]) -> OwnedSpans {
    let of_users = namespaces
        .iter()
        .filter(|namespace| NamespaceKind::of(namespace.name()) == NamespaceKind::User);
    let owned = of_users.filter_map(|namespace| {
        let ranges = state.ranges(namespace.id());
        let spans = ranges.spans().iter().map(|(span, _)| span.clone());
        (!ranges.is_empty()).then(|| (namespace.name().to_owned(), spans.collect()))
    });
    owned.collect()
}

/// The deadline and backoff of one request that is retried while its keys move.
#[derive(Debug)]
pub struct Retry {
    /// The monotonic time at which the request fails.
    pub deadline: Duration,
    backoff: Backoff,
    /// Whether a read has started again because a node was unavailable.
    pub(crate) has_restarted: bool,
}

impl Retry {
    /// Starts the request timeout.
    pub fn new(router: &Router) -> Self {
        Self {
            deadline: router.store.clock().monotonic() + router.members.request_timeout(),
            backoff: Backoff::new(MIN_BACKOFF, MAX_BACKOFF),
            has_restarted: false,
        }
    }

    /// After `wrong_shard`, refreshes the routes and waits until they change or the backoff has passed.
    ///
    /// # Errors
    /// Returns `error` itself if it has any other code. Also fails once the request has timed out.
    pub fn reroute<'a>(
        &'a mut self,
        router: &'a Arc<Router>,
        error: Error,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if error.code != Code::WrongShard {
                return Err(error);
            }
            if router.store.clock().monotonic() >= self.deadline || router.store.is_draining() {
                let cause = "it does not answer, has no leader or is suspended, and no other shard owns the key";
                let shard = router.unreachable_shards().first().copied();
                return Err(shard.map_or(error, |shard| unavailable(shard, cause)));
            }
            let changed = router.routes_changed.notified();
            router.refresh_routes();
            let _ = timeout(self.backoff.next_delay(), changed).await;
            Ok(())
        })
    }
}

/// A namespace of a shard. A shard that lacks it owns none of its keys.
pub(crate) fn namespace_in(view: &ShardView, name: &str) -> Result<Namespace> {
    find_namespace(&view.db, name)?.ok_or_else(Error::wrong_shard)
}

impl Router {
    /// The presumed owner of a key of a user's namespace, or of a row of [results].
    ///
    /// # Errors
    /// `wrong_shard` if none is known.
    #[inline]
    pub fn owner_of(
        &self,
        state: &ShardState,
        namespace: &Namespace,
        key: &[u8],
    ) -> Result<ShardId> {
        if state.owns(namespace.id(), key) {
            return Ok(state.identity.shard);
        }
        self.members.require_membership()?;
        let (name, position) = match namespace.name() {
            results::NAMESPACE => results::position_of(key).ok_or_else(Error::wrong_shard)?,
            name => (name, key),
        };
        let routes = self.routes.read();
        let owner = routes.of(name).and_then(|map| map.get(position));
        owner.ok_or_else(Error::wrong_shard)
    }

    /// Like [`Router::owner_of`], in this node's current state.
    pub fn owner_by_name(&self, namespace: &str, key: &[u8]) -> Result<ShardId> {
        let namespace = self.store.backend.namespace(namespace)?;
        self.owner_of(&*self.members.shard_state()?, &namespace, key)
    }

    /// The presumed owners of all keys of a span, in key order.
    ///
    /// # Errors
    /// `wrong_shard` if a key has no known owner.
    pub fn owners_of(
        &self,
        state: &ShardState,
        namespace: &Namespace,
        span: &Span,
    ) -> Result<SpanMap<ShardId>> {
        self.members.require_membership()?;
        let owners = self.known_owners(state, namespace, span);
        if owners.covers(span) {
            Ok(owners)
        } else {
            Err(Error::wrong_shard())
        }
    }

    /// Like [`Router::owners_of`], but leaves out the keys without a known owner.
    pub fn known_owners(
        &self,
        state: &ShardState,
        namespace: &Namespace,
        span: &Span,
    ) -> SpanMap<ShardId> {
        let mut owners = SpanMap::default();
        if let Some(routes) = self.routes.read().of(namespace.name()) {
            for (part, shard) in routes.within(span) {
                owners.insert(part, shard);
            }
        }
        for (part, _) in state.ranges(namespace.id()).within(span) {
            owners.insert(part, state.identity.shard);
        }
        owners
    }

    fn unreachable_shards(&self) -> Vec<ShardId> {
        let mut shards = self.members.other_shards().unwrap_or_default();
        shards.retain(|shard| !self.rpc.link(*shard, |link| link.is_reachable));
        shards
    }

    /// Asks each other shard for its ranges in the background, unless such a request is already in flight.
    pub fn refresh_routes(self: &Arc<Self>) {
        // The catalog cannot be read while a snapshot replaces the database. The next refresh catches up.
        let Ok(others) = self.members.other_shards() else {
            return;
        };
        let known: Vec<ShardId> = self.rpc.links.lock().keys().copied().collect();
        for removed in known.into_iter().filter(|shard| !others.contains(shard)) {
            self.routes.write().learn(removed, OwnedSpans::new());
        }
        for shard in others {
            self.refresh_route_soon(shard);
        }
    }

    /// Like [`Router::refresh_routes`], for one shard.
    pub(super) fn refresh_route_soon(self: &Arc<Self>, shard: ShardId) {
        let was_refreshing = self.rpc.link(shard, |link| {
            std::mem::replace(&mut link.is_refreshing, true)
        });
        if !was_refreshing {
            let router = Arc::clone(self);
            tasks::spawn(async move { router.refresh_route(shard).await });
        }
    }

    /// See [`RangesCall::catalog_at`].
    fn catalog_at(&self, receiver: ShardId) -> Option<(u64, (NodeId, String))> {
        let state = self.members.shard_state().ok()?;
        let node = self.members.shard_node().ok()?;
        let copied = self.rpc.link(receiver, |link| link.catalog_version);
        if !state.is_catalog_shard() || copied >= state.catalog.number {
            return None;
        }
        let member = node.status().membership.nodes.remove(&node.id())?;
        Some((state.catalog.number, (node.id(), member.address)))
    }

    async fn refresh_route(&self, shard: ShardId) {
        let catalog_at = self.catalog_at(shard);
        let call = RangesCall { catalog_at };
        let mut answer = self.rpc.try_shard(shard, &call).await;
        // Try up to two more times: one node that is down does not make its shard unreachable.
        for _ in 0..2 {
            if !answer.as_ref().is_ok_and(|(_, reply)| reply.has_leader) {
                answer = self.rpc.try_shard(shard, &call).await.or(answer);
            }
        }
        let reply = answer.ok().map(|(_, reply)| reply);
        let (is_reachable, version) = reply.as_ref().map_or((false, 0), |reply| {
            (reply.has_leader, reply.catalog_version)
        });
        let is_suspended = reply.as_ref().is_some_and(|reply| reply.is_suspended);
        let is_changed = reply.is_some_and(|reply| self.routes.write().learn(shard, reply.owned));
        // A suspended shard does not count as down. Calls to a shard that is down fail early, and the repair must be
        // able to call it.
        self.rpc.observe_shard(shard, is_reachable || is_suspended);
        self.rpc.link(shard, |link| {
            link.is_refreshing = false;
            link.is_reachable = is_reachable;
            link.is_suspended = is_suspended;
            link.catalog_version = link.catalog_version.max(version);
        });
        if is_changed {
            self.routes_changed.notify_waiters();
        }
    }
}
