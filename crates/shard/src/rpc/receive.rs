//! The receiver of calls between shards.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::SeqNo;
use firn_store::error::{Error, Result};
use firn_store::line::RemoteClient;

use crate::rpc::Rpc;
use crate::rpc::erased::{AnyValue, Properties, unknown_call};
use crate::rpc::message::{
    Header, Serve, WITH_CLIENT, decode_response, encode_response, kind, split_request,
};

impl Rpc {
    /// Has `server` serve the calls of type `C`, for as long as it exists.
    ///
    /// # Panics
    /// Another call has the same kind.
    pub fn register<C: Serve>(&self, server: &Arc<C::Server>) {
        self.handlers.insert::<C>(server);
    }

    /// Serves a call from another node of the store. `None` means that its outcome is unknown.
    pub fn handle_shard_call(&self, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let (client, request) = RemoteClient::unwrap(&WITH_CLIENT, &request);
            let answer = client.scope(self.answer_call(request)).await;
            answer
                .unwrap_or_else(|refusal| self.encode_error(refusal))
                .map(Bytes::from)
        })
    }

    /// The response to a call that was served, or the reason for refusing it.
    async fn answer_call(&self, request: &[u8]) -> Result<Option<Vec<u8>>> {
        let (kind, sender, call) = split_request(request).unwrap_or_default();
        if self.members.has_left(sender) && !kind::AFTER_REMOVAL.contains(&kind) {
            let detail = format!("shard {sender} was removed from the store; stop its nodes");
            return Err(Error::new(Code::NoLeader, detail));
        }
        let handler = self.handlers.get(kind).ok_or_else(unknown_call)?;
        let (properties, call) = (handler.decode_call)(call).ok_or_else(unknown_call)?;
        let mut _running = None;
        if !properties.is_served_while_stopping {
            _running = Some(self.admit_call()?);
        }
        Ok(match self.serve_call(properties, call).await {
            Ok(reply) => self
                .response_header()
                .map(|header| (handler.encode_reply)(header, reply)),
            Err(error) => self.encode_error(self.explain_shutdown(error)),
        })
    }

    fn encode_error(&self, error: Error) -> Option<Vec<u8>> {
        Some(encode_response::<()>(self.response_header()?, &Err(error)))
    }

    fn response_header(&self) -> Option<Header> {
        let node = self.store.backend.node()?;
        // Under the view's lock, so that the version covers any state that the call has seen.
        let view = node.shard_view()?;
        // A suspended shard reports version 0, because its recovery has skipped versions. If other shards remembered
        // those, they would take the original shard for an older copy.
        let version = if view.state.suspended.is_some() {
            SeqNo::ZERO
        } else {
            view.snapshot.seqno()
        };
        let leader = node.leader_id();
        let other_leader = leader.filter(|id| *id != node.id());
        let member = other_leader.and_then(|id| node.status().membership.nodes.remove(&id));
        Some(Header {
            leader,
            leader_address: member.map(|member| member.address),
            version,
        })
    }

    /// Refuses to send or serve a call while this node may be an outdated copy of its shard. The calls that check for
    /// that are exempt.
    pub(super) fn check_restrictions_for(&self, kind: u8) -> Result<()> {
        if matches!(kind, kind::SEEN | kind::LEAP | kind::ORIGINAL) {
            return Ok(());
        }
        self.store
            .restrictions()
            .check(firn_store::restrictions::Action::CallShards)
    }

    /// Serves a call on this node.
    pub(super) async fn serve_call(
        &self,
        properties: Properties,
        call: AnyValue,
    ) -> Result<AnyValue> {
        self.check_restrictions_for(properties.kind)?;
        let node = self.members.shard_node()?;
        if properties.needs_leader && !node.is_leader() {
            let detail = format!("node {} is not the leader", node.id());
            return Err(Error::new(Code::NoLeader, detail));
        }
        let handler = self
            .handlers
            .get(properties.kind)
            .ok_or_else(unknown_call)?;
        (handler.serve)(call).await
    }

    /// The kinds of calls for which a component has registered.
    pub fn served_kinds(&self) -> Vec<u8> {
        (0..=u8::MAX)
            .filter(|&kind| self.handlers.get(kind).is_some())
            .collect()
    }

    /// For fuzzing: decodes `bytes` as every call and every reply. Returns how many decoders accept them.
    ///
    /// # Panics
    /// A decoded value changes when it is encoded and decoded again.
    #[doc(hidden)]
    pub fn check_decoders(&self, bytes: &[u8]) -> usize {
        let _ = split_request(bytes);
        let _ = decode_response::<()>(bytes);
        let handlers = (0..=u8::MAX).filter_map(|kind| self.handlers.get(kind));
        handlers
            .map(|handler| (handler.check_decoders)(bytes))
            .sum()
    }
}
