//! Carries the calls of a link to a node of another shard.

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_replica::message::{Request, Response};
use firn_replica::transport::{Class, Peer, Transport, TransportError};
use firn_service::Core;
use firn_service::shard::ShardPeer;

use crate::notifications::Setting;
use crate::relay::wire;

/// The transport to one node of another shard.
#[derive(Debug)]
pub(super) struct OtherShard {
    pub(super) core: Core,
    pub(super) node: ShardPeer,
}

impl Transport for OtherShard {
    fn call(
        &self,
        _: &Peer,
        _: Class,
        request: Bytes,
        _: std::time::Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let core = self.core.clone();
        let node = self.node.clone();
        Box::pin(async move {
            let Ok(Request::Forward(body)) = Request::decode(&request) else {
                return Err(TransportError::Unreachable("not a call".into()));
            };
            let answer = core.publisher().call_front_end(&node, body).await;
            // A node that does not serve RESP has no subscribers.
            let answer = answer
                .map_err(|_| TransportError::Timeout)?
                .unwrap_or_else(|| wire::encode(Setting::default(), std::iter::empty()));
            Ok(Response::Forward(answer.into()).encode().into())
        })
    }
}
