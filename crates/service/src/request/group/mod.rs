//! Groups: independent calls that arrive in one request.
//!
//! **The problem.** A request costs far more than the get or the put in it. A batch shares that cost, but it is atomic:
//! one bad operation fails all, and two `if_absent` puts of one key both succeed.
//!
//! **The technique** is *request coalescing*. Each call of a group means what a batch of that one operation means, and
//! has its own outcome. Calls only share work where nobody can tell: the gets of one shard share a read barrier
//! (`reads`), and its unconditional puts and deletes share a log entry (`writes`). Any other call, and any call that
//! meets a complication there, takes the ordinary way of [`Service::apply`] or [`Service::get_content`]. `outcomes`
//! limits how many of those run at once.
//!
//! For example, a group has `put a`, `put b`, `put c if_absent`, `get d` and `get e`, and `e` is not in memory:
//!
//! ```text
//! step 1: read d and e together ──► outcome of d; e is left over ──► step 4: get e alone ──► outcome of e
//! step 2: write a and b together ─► outcomes of a and b
//! step 3: apply c alone ──────────► outcome of c
//! ```
//!
//! # Invariants
//!
//! 1. **Each call gets exactly one outcome,** as soon as it is known. Calls have no order among each other.
//! 2. **A repeat may come in another group or alone,** or after its key has moved. A write stores its own result under
//!    its idempotency key, as it would alone. In a group with an ID, the blind writes share one.
//! 3. **A call goes alone after a shared write only if that has certainly written nothing.**
//! 4. **A call does not wait for a transaction or for a shard that is down,** because it would keep the connection of
//!    the whole group. It is refused, and can be sent again.

mod outcomes;
mod reads;
mod step;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Durability;
use firn_kv::batch::{Action, Op};
use firn_replica::shard::ShardId;
use firn_store::access::rate_limit::Client;
use firn_store::backend::Consistency;
use firn_store::error::{Error, RETRY_SOON_MS, Result};
pub use firn_store::idempotency::GroupId;
pub use outcomes::Outcomes;
pub use step::{Answer, Call, MAX_CALLS, MAX_VALUE_BYTES, Outcome};

use crate::request::group::step::{Part, Progress};
use crate::service::Service;

/// The calls of one request.
#[derive(Debug)]
pub struct CallGroup {
    /// Makes the writes that have no idempotency key safe to repeat.
    pub id: Option<GroupId>,
    /// The namespace of the calls that name none.
    pub namespace: String,
    /// The calls. A call that the front end could not parse is an `Err`, which becomes its outcome.
    pub calls: Vec<Result<Call>>,
    /// The durability of the group's writes.
    pub durability: Durability,
    /// The consistency level of the group's gets.
    pub consistency: Consistency,
}

/// The calls of one namespace and one shard, with their indexes.
#[derive(Default)]
struct Sorted {
    gets: Vec<(usize, Bytes)>,
    writes: Vec<(usize, Call)>,
}

/// Checks the number of calls in a group.
///
/// # Errors
/// The group is empty, or has more than `MAX_CALLS` calls.
pub fn check_call_count(count: usize) -> Result<()> {
    if count == 0 {
        return Err(Error::invalid("the group has no operations"));
    }
    if count <= MAX_CALLS {
        return Ok(());
    }
    let name = "the limit on the operations of a group";
    let mut error = Error::limit(Code::LimitExceeded, name, MAX_CALLS as u64, count as u64);
    error.detail += "; nothing was done. Send several groups";
    Err(error)
}

fn reserved() -> Error {
    let detail = "a transaction has reserved the key, and a group does not wait for it; nothing was written. \
                  Send this write alone";
    Error {
        retry_after_ms: Some(RETRY_SOON_MS),
        ..Error::new(Code::KeyLocked, detail)
    }
}

impl Service {
    /// Prepares the calls of a group. They run while the result is polled.
    ///
    /// The front end has counted one call against the rate limit of `client`. This counts the others.
    pub fn start_group(&self, group: CallGroup, client: &Client) -> Outcomes {
        let mut progress = Progress::default();
        let mut namespaces = BTreeMap::<String, BTreeMap<Option<ShardId>, Sorted>>::new();
        for (index, call) in group.calls.into_iter().enumerate() {
            let name = call
                .as_ref()
                .map_or("other", |call| step::name_of(&call.op));
            let is_counted = index == 0;
            let mut call = match self.admit_call(call, &group.namespace, client, is_counted) {
                Ok(call) => call,
                Err(error) => {
                    progress.finish(index, name, Err(error));
                    continue;
                }
            };
            let own_namespace = call.op.namespace.take();
            let namespace = own_namespace.as_deref().unwrap_or(&group.namespace);
            let shards = match namespaces.get_mut(namespace) {
                Some(shards) => shards,
                None => namespaces.entry(namespace.to_owned()).or_default(),
            };
            let shard = self.other_owner(namespace, &call.op);
            let sorted = shards.entry(shard).or_default();
            if matches!(call.op.action, Action::Get) && call.op.condition.is_none() {
                sorted.gets.push((index, call.op.key));
            } else {
                sorted.writes.push((index, call));
            }
        }
        let demand = Arc::default();
        for (namespace, shards) in namespaces {
            for (other_shard, Sorted { gets, writes }) in shards {
                let part = Part {
                    service: self.clone(),
                    namespace: namespace.as_str().into(),
                    other_shard,
                    group: group.id,
                    demand: Arc::clone(&demand),
                };
                if !gets.is_empty() {
                    progress.then(reads::together(part.clone(), gets, group.consistency));
                }
                if !writes.is_empty() {
                    progress.then(writes::together(part, writes, group.durability));
                }
            }
        }
        let budget = self.store().budget().clone();
        Outcomes::new(progress, budget, &self.inner.busy_groups, demand)
    }

    fn admit_call(
        &self,
        call: Result<Call>,
        namespace: &str,
        client: &Client,
        is_counted: bool,
    ) -> Result<Call> {
        if !is_counted {
            self.admit(client)?;
        }
        let call = call?;
        let precedence = self.precedence();
        if precedence.is_any_reserved() && precedence.would_hold(namespace, &call.op) {
            return Err(reserved());
        }
        Ok(call)
    }

    /// The shard that probably owns the key of `op`. `None` if it is this node's shard, or unknown.
    fn other_owner(&self, namespace: &str, op: &Op) -> Option<ShardId> {
        if !self.store().is_sharded() {
            return None;
        }
        self.shards().router.other_owner(namespace, op.first_key())
    }
}
