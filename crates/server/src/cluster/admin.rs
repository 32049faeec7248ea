//! Forwards administrative requests that only a leader can carry out. Any node accepts them, also for another shard.
//!
//! The node that gets a request checks its credentials, which may be valid only on that node. It then forwards the
//! request over the peer protocol. If that fails, the client gets the leader's address. The answer to a successful
//! request is JSON.

use std::sync::{Arc, Weak};

use firn_api::code::Code;
use firn_common::wire::Wire;
use firn_common::{BoxFuture, wire_enum};
use firn_replica::NodeId;
use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_service::Core;
use firn_service::error::{Error, Result};
use firn_service::restrictions::Action;

use crate::cluster::Cluster;

/// A request to the leader. **Sent between nodes.**
#[derive(Clone, Copy, Debug)]
pub(crate) enum AdminCall {
    Promote { node: NodeId },
    Demote { node: NodeId },
    Remove { node: NodeId, force: bool },
    Transfer { to: Option<NodeId> },
    Upgrade,
    Check,
    Describe,
    Health,
}
wire_enum!(AdminCall {
    1 => Promote { node },
    2 => Demote { node },
    3 => Remove { node, force },
    4 => Transfer { to },
    5 => Upgrade {},
    6 => Check {},
    7 => Describe {},
    8 => Health {},
});

fn encode(value: &impl Wire) -> Vec<u8> {
    let mut message = vec![Core::ADMIN_CALL];
    value.put(&mut message);
    message
}

fn to_json(view: &impl serde::Serialize) -> String {
    // Serializing a plain struct cannot fail.
    serde_json::to_string(view).unwrap_or_default()
}

fn decode(answer: &[u8]) -> Option<Result<String>> {
    Wire::from_bytes(answer.strip_prefix(&[Core::ADMIN_CALL])?)
}

async fn ask_other_shard(core: &Core, shard: ShardId, call: AdminCall) -> Result<String> {
    core.shards().members.permit(Action::Serve)?;
    let is_read = matches!(call, AdminCall::Describe | AdminCall::Health);
    let answer = core
        .administer_shard(shard, call.to_bytes().into(), is_read)
        .await?;
    let unknown = || {
        Err(Error::new(
            Code::Unsupported,
            "its leader does not know this request",
        ))
    };
    decode(&answer)
        .unwrap_or_else(unknown)
        .map_err(|mut error| {
            // With `not_leader`, the client would retry at the leader of this node's shard, which is the wrong shard.
            if error.code == Code::NotLeader {
                error.code = Code::NoLeader;
            }
            error.detail = format!("shard {shard}: {}", error.detail);
            error
        })
}

impl Cluster {
    /// Runs `call` on the leader of `shard`, or of this cluster if `shard` is `None`. A cluster without shards counts
    /// as shard 0. The result is JSON: depending on the call, a node ID, a format version, a check's ID or the
    /// cluster's status.
    pub(crate) fn administer<'a>(
        &'a self,
        core: &'a Core,
        shard: Option<ShardId>,
        call: AdminCall,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let own = core
                .shards()
                .members
                .shard_identity()
                .map_or(CATALOG_SHARD, |it| it.shard);
            if let Some(other) = shard.filter(|shard| *shard != own) {
                return ask_other_shard(core, other, call).await;
            }
            let not_leader = match self.carry_out(core, call).await {
                // Forward the call to the leader, unless this node is excluded from its store. Such a node may have
                // accepted a user that the store has since deleted.
                Err(error) if error.code == Code::NotLeader && self.exclusion().is_none() => error,
                done => return done,
            };
            let answer = self
                .node
                .forward(encode(&call).into(), true)
                .await?
                .unwrap_or_default();
            decode(&answer).unwrap_or(Err(not_leader))
        })
    }

    fn carry_out<'a>(&'a self, core: &'a Core, call: AdminCall) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let action = match call {
                AdminCall::Upgrade | AdminCall::Check => Action::Serve,
                _ => Action::Administer,
            };
            core.shards().members.permit(action)?;
            self.require_leader()?;
            let number = match call {
                AdminCall::Promote { node } => self.promote(node).await.map(|()| node),
                AdminCall::Demote { node } => self.demote(node).await.map(|()| node),
                AdminCall::Remove { node, force } => self.remove(node, force).await.map(|()| node),
                AdminCall::Transfer { to } => self.transfer(to).await,
                AdminCall::Upgrade => self.upgrade_store(core).await.map(u64::from),
                AdminCall::Check => self.start_replica_check(),
                AdminCall::Describe => return Ok(to_json(&self.description())),
                AdminCall::Health => return Ok(to_json(&self.health())),
            };
            Ok(number?.to_string())
        })
    }

    /// Starts serving the requests that other members pass on.
    pub(crate) fn serve_admin_calls(self: &Arc<Self>, core: &Core) {
        let weak = Arc::downgrade(self);
        core.set_admin_handler(Box::new(move |core, call| {
            let cluster = Weak::upgrade(&weak);
            Box::pin(async move {
                let call = AdminCall::from_bytes(call)?;
                Some(encode(&cluster?.carry_out(core, call).await))
            })
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_calls() {
        let calls = [
            AdminCall::Promote { node: 9 },
            AdminCall::Demote { node: 9 },
            AdminCall::Remove {
                node: 9,
                force: true,
            },
            AdminCall::Transfer { to: None },
            AdminCall::Upgrade,
            AdminCall::Check,
            AdminCall::Describe,
            AdminCall::Health,
        ];
        let golden =
            b"\xf6\x01\x09\xf6\x02\x09\xf6\x03\x09\x01\xf6\x04\x00\xf6\x05\xf6\x06\xf6\x07\xf6\x08";
        assert_eq!(calls.map(|call| encode(&call)).concat(), golden);
    }
}
