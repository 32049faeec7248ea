//! Adds up the [traffic](firn_store::traffic) of all nodes, and shows a caller its part of it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use firn_api::text::base64_encode;
use firn_api::top::{ConflictBody, LoadBody, TopReply};
use firn_common::BoxFuture;
use firn_store::access::Right;
use firn_store::error::Result;
use firn_store::traffic::conflicts::KeyName;
use firn_store::traffic::load::Load;

use crate::service::Service;
use crate::traffic_counts::{Counts, TrafficCall};

fn conflict_body(((namespace, key), conflicts): (KeyName, u64)) -> ConflictBody {
    let mut body = ConflictBody::default();
    body.namespace = namespace;
    body.key_b64 = base64_encode(&key);
    body.key = String::from_utf8(key).ok();
    body.conflicts = conflicts;
    body
}

fn load_body(((user, namespace), load): ((String, String), Load)) -> LoadBody {
    let mut body = LoadBody::default();
    body.user = user;
    body.namespace = namespace;
    body.requests = load.requests;
    body.time_us = load.micros;
    body
}

impl Service {
    /// The keys with the most conflicts, and the users and namespaces with the most load, up to `limit` of each.
    ///
    /// # Errors
    /// The caller's login was revoked.
    pub fn top(&self, limit: usize) -> BoxFuture<'_, Result<TopReply>> {
        Box::pin(async move {
            let caller = self.caller();
            self.store().confirm_administrator(caller).await?;
            let mut nodes = self.call_other_nodes(&TrafficCall {}).await;
            nodes.push(Some(Counts::of(self.store())));
            let mut top = TopReply::default();
            top.missing_nodes = nodes.iter().filter(|counts| counts.is_none()).count() as u64;

            let mut conflicts = BTreeMap::<KeyName, u64>::new();
            let mut loads = BTreeMap::<(String, String), Load>::new();
            for counts in nodes.into_iter().flatten() {
                for (name, count) in counts.conflicts {
                    *conflicts.entry(name).or_default() += count;
                }
                for (names, load) in counts.loads {
                    *loads.entry(names).or_default() += load;
                }
            }
            conflicts.retain(|(namespace, key), _| {
                caller.scope(namespace).need(Right::Read, key).is_ok()
            });
            if caller.require_global(Right::Admin).is_err() {
                loads.retain(|(user, _), _| user == caller.name());
            }

            top.conflicts = conflicts.into_iter().map(conflict_body).collect();
            top.conflicts.sort_by_key(|row| Reverse(row.conflicts));
            top.conflicts.truncate(limit);
            top.load = loads.into_iter().map(load_body).collect();
            top.load.sort_by_key(|row| Reverse(row.time_us));
            top.load.truncate(limit);
            Ok(top)
        })
    }
}
