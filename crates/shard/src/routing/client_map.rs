//! The shard map for clients, from this node's routes. It asks no other node, so it is cheap and may be outdated.
//!
//! The boundaries of ranges are keys. So a caller gets only the boundaries among the keys that it may read.

use firn_api::shard_map::{OwnedRange, ShardMap};
use firn_api::text::percent_encode;
use firn_common::{Span, SpanMap};
use firn_engine::key::prefix_end;
use firn_replica::shard::ShardId;
use firn_store::access::{Caller, Right, Scope};
use firn_store::backend::{find_namespace, is_system};
use firn_store::error::Result;

use crate::members::list::{Phase, ShardInfo, ShardMember, not_sharded, store_name};
use crate::routing::Router;
use crate::rpc::link::Link;

/// The part of `owners` that a caller with this scope may see.
fn visible(owners: &SpanMap<ShardId>, scope: &Scope) -> Vec<OwnedRange> {
    let mut shown = SpanMap::default();
    for right in [Right::Write, Right::Read] {
        for prefix in scope.prefixes(right) {
            let span = Span::new(&prefix, prefix_end(&prefix).as_deref());
            for (part, shard) in owners.within(&span) {
                if right == Right::Read || part == span {
                    shown.insert(part, shard);
                }
            }
        }
    }
    let describe = |(span, shard): &(Span, ShardId)| {
        let mut range = OwnedRange::default();
        range.start = percent_encode(&span.start, true);
        range.shard = *shard;
        range.end = span.end.as_ref().map(|end| percent_encode(end, true));
        range
    };
    shown.spans().iter().map(describe).collect()
}

impl Router {
    /// The ID of the store as clients see it. `None` if the store is not sharded.
    pub fn store_name(&self) -> Option<String> {
        Some(store_name(self.members.shard_identity()?.store))
    }

    /// The HTTP address of a shard's presumed leader.
    fn leader_address(&self, info: ShardInfo, own: ShardId) -> Option<String> {
        let (leader, members) = if info.shard == own {
            let node = self.members.shard_node().ok()?;
            let members = ShardMember::all_of(node.status().membership);
            (node.leader_id(), members)
        } else {
            let leader = |link: &mut Link| {
                let target = link.target.as_ref().filter(|_| link.is_reachable);
                target.map(|peer| peer.node)
            };
            (self.rpc.link(info.shard, leader), info.members)
        };
        let leader = members
            .into_iter()
            .find(|member| Some(member.node) == leader)?;
        (!leader.http.is_empty()).then_some(leader.http)
    }

    /// The presumed owners of the keys that the caller may use, and the addresses of their leaders.
    ///
    /// # Errors
    /// The store is not sharded, or this node's shard is not a member of it.
    pub fn shard_map(&self, caller: &Caller) -> Result<ShardMap> {
        let store = self.store_name().ok_or_else(not_sharded)?;
        let state = self.members.shard_state()?;
        self.members.require_membership()?;
        let own = state.identity.shard;
        let mut map = ShardMap::default();
        map.store = store;
        for namespace in self.store.engine().namespaces() {
            let name = namespace.name();
            if is_system(name) {
                continue;
            }
            let known = self.routes.read().of(name).cloned();
            let mut owners = known.unwrap_or_default();
            for (span, _) in state.ranges(namespace.id()).spans() {
                owners.insert(span.clone(), own);
            }
            let ranges = visible(&owners, &caller.scope(name));
            if !ranges.is_empty() {
                map.namespaces.insert(name.to_owned(), ranges);
            }
        }
        for info in self.members.shard_list()? {
            let shard = info.shard;
            if matches!(info.phase, Phase::Active | Phase::Removing)
                && let Some(address) = self.leader_address(info, own)
            {
                map.leaders.insert(shard, address);
            }
        }
        Ok(map)
    }

    /// Whether a request for this key would better go to another node, which can serve it without forwarding. Always
    /// `false` for a key that the caller may not use, so that it reveals nothing.
    pub fn is_misrouted(&self, caller: &Caller, namespace: &str, key: &[u8]) -> bool {
        let Ok(state) = self.members.shard_state() else {
            return false;
        };
        let found = find_namespace(&self.store.engine(), namespace)
            .ok()
            .flatten();
        let is_owner = found.is_some_and(|namespace| state.owns(namespace.id(), key));
        if is_owner && self.store.backend.is_leader() {
            return false;
        }
        let scope = caller.scope(namespace);
        [Right::Read, Right::Write]
            .into_iter()
            .any(|right| scope.need(right, key).is_ok())
    }
}
