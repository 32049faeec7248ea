//! Forwards an operator's request about the members of another shard to that shard's leader.
//!
//! The request is opaque here: the server crate encodes it and handles it.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_replica::shard::ShardId;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::error::{Error, Result};

use crate::service::{Core, Inner};

call! {
    /// Hands a request to the handler of the leader.
    pub(crate) struct MembersCall {
        request: Bytes,
        is_read: bool,
    }
    kind: kind::MEMBERS,
    reply: Bytes,
    is_repeatable: |call| call.is_read,
    needs_leader: true,
}

impl Serve for MembersCall {
    type Server = Inner;

    async fn serve(self, inner: &Arc<Inner>) -> Result<Bytes> {
        let Some(handler) = inner.admin_handler.get() else {
            return Err(Error::new(Code::NoLeader, "the leader is still starting"));
        };
        let core = Core {
            inner: Arc::clone(inner),
        };
        Ok(handler(&core, &self.request)
            .await
            .unwrap_or_default()
            .into())
    }
}

impl Core {
    /// Sends `request` to the [admin handler](Core::set_admin_handler) on a shard's leader, and returns its answer. The
    /// answer is empty if the handler does not know the request. The caller must check permissions.
    ///
    /// # Errors
    /// There is no such shard, or it has no leader.
    pub fn administer_shard(
        &self,
        shard: ShardId,
        request: Bytes,
        is_read: bool,
    ) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let rpc = &self.shards().rpc;
            if rpc.members_of(shard)?.is_empty() {
                return Err(Error::invalid(format!(
                    "no node of shard {shard} is known: see `firn shards status`"
                )));
            }
            rpc.call_shard(shard, &MembersCall { request, is_read })
                .await
        })
    }
}
