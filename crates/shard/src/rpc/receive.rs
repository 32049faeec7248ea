//! The receiver of calls between shards.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_replica::wire::Wire;
use firn_store::error::{Error, Result};

use crate::rpc::Rpc;
use crate::rpc::message::{
    Call, Header, Serve, decode_response, encode_response, kind, split_request,
};

impl Rpc {
    /// Has `server` serve the calls of type `C`, for as long as it exists.
    ///
    /// # Panics
    /// Another call has the same kind.
    pub fn register<C: Serve>(&self, server: &Arc<C::Server>) {
        self.handlers
            .insert::<C>(server, |rpc, call| Box::pin(rpc.answer_call::<C>(call)));
    }

    /// Serves a call from another node of the store. `None` means that its outcome is unknown.
    pub async fn handle_shard_call(&self, request: Bytes) -> Option<Bytes> {
        let (kind, sender, call) = split_request(&request).unwrap_or_default();
        if self.members.has_left(sender) && !kind::AFTER_REMOVAL.contains(&kind) {
            let detail = format!("shard {sender} was removed from the store; stop its nodes");
            let refusal = self.respond::<()>(&Err(Error::new(Code::NoLeader, detail)));
            return refusal.map(Bytes::from);
        }
        let response = match self.handlers.get(kind) {
            Some(handler) => (handler.answer)(self, call).await,
            None => self.respond::<()>(&Err(unknown_call())),
        };
        response.map(Bytes::from)
    }

    async fn answer_call<C: Call>(&self, call: &[u8]) -> Option<Vec<u8>> {
        let Some(call) = C::from_bytes(call) else {
            return self.respond::<()>(&Err(unknown_call()));
        };
        let mut _running = None;
        if !call.is_served_while_stopping() {
            match self.admit_call() {
                Ok(running) => _running = Some(running),
                Err(refusal) => return self.respond::<()>(&Err(refusal)),
            }
        }
        let result = self.serve_call(call).await;
        self.respond(&result.map_err(|error| self.explain_departure(error)))
    }

    fn respond<R: Wire>(&self, result: &Result<R>) -> Option<Vec<u8>> {
        let node = self.store.backend.node()?;
        // Under the view's lock, so that the version covers any state that the call has seen.
        let version = node.shard_view()?.snapshot.seqno();
        let leader = node.leader_id();
        let other_leader = leader.filter(|id| *id != node.id());
        let member = other_leader.and_then(|id| node.status().membership.nodes.remove(&id));
        let header = Header {
            leader,
            leader_address: member.map(|member| member.address),
            version,
        };
        Some(encode_response(header, result))
    }

    /// A node that may be a copy sends and serves no call but those that find out.
    pub(super) fn check_standing_for<C: Call>(&self) -> Result<()> {
        if matches!(C::KIND, kind::SEEN | kind::ORIGINAL) {
            return Ok(());
        }
        self.store
            .standing()
            .check(firn_store::standing::Action::CallShards)
    }

    /// Serves a call on this node.
    pub(crate) async fn serve_call<C: Call>(&self, call: C) -> Result<C::Reply> {
        self.check_standing_for::<C>()?;
        let node = self.members.shard_node()?;
        if call.needs_leader() && !node.is_leader() {
            let detail = format!("node {} is not the leader", node.id());
            return Err(Error::new(Code::NoLeader, detail));
        }
        self.handlers.serve(call).ok_or_else(unknown_call)?.await
    }

    /// The kinds of calls for which a component has registered.
    pub fn served_kinds(&self) -> Vec<u8> {
        (0..=u8::MAX)
            .filter(|&kind| self.handlers.get(kind).is_some())
            .collect()
    }

    /// For fuzzing: decodes `bytes` as every call and every reply. Returns how many of them it is.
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

fn unknown_call() -> Error {
    let detail =
        "a node of another shard runs a build that does not know this request; upgrade all shards";
    Error::new(Code::Unsupported, detail)
}
