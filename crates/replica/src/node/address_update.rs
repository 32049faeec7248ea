//! Address updates: a node that has moved announces its new addresses.
//!
//! A receiver tries the new address immediately, regardless of the membership. This lets nodes that have all moved find
//! each other before there is a leader. The leader checks that the node is reachable at the new address and then
//! updates the membership.
//!
//! Nodes also learn addresses from `GET /v1/cluster`. A node reached at an address that is not in the membership must
//! have the recorded incarnation. If no incarnation is recorded, the node is accepted at that address only over TLS.

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;

use super::{Inner, Node};
use crate::error::{Error, Result};
use crate::message::{AddressUpdateResponse, Request, Response};
use crate::replicator::MemberChange;
use crate::transport::{Class, Peer};
use crate::types::{Member, NodeId};

/// Timeout for an announcement. Allows for the leader's reachability check and for committing the change.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Announces this node's addresses to the member `to`.
    ///
    /// # Errors
    /// The node is not a member, is unreachable, or does not respond in time.
    pub fn announce_address(
        &self,
        to: NodeId,
        announced: Member,
    ) -> BoxFuture<'_, Result<AddressUpdateResponse>> {
        Box::pin(async move {
            let status = self.inner.status();
            let Some(member) = status.membership.nodes.get(&to) else {
                return Err(Error::InvalidArgument(format!("node {to} is not a member")));
            };
            let peer = Peer {
                id: to,
                address: member.address.clone(),
            };
            self.announce_address_to(&peer, announced).await
        })
    }

    /// Like [`Node::announce_address`], for a node that has not received the membership yet.
    ///
    /// # Errors
    /// The peer is unreachable, or does not respond in time.
    pub fn announce_address_to<'a>(
        &'a self,
        peer: &'a Peer,
        announced: Member,
    ) -> BoxFuture<'a, Result<AddressUpdateResponse>> {
        Box::pin(async move {
            let inner = &self.inner;
            let request = Request::AddressUpdate(inner.id, announced);
            let call = inner.call_peer(peer, Class::Urgent, &request, ANNOUNCE_TIMEOUT);
            match call
                .await
                .map_err(|error| Error::Unknown(error.to_string()))?
            {
                Response::AddressUpdate(answer) => Ok(answer),
                other => Err(Error::Protocol(format!("{other:?}"))),
            }
        })
    }
}

impl Inner {
    /// Handles another node's address announcement.
    pub(super) async fn handle_address_update(
        self: &Arc<Self>,
        node: NodeId,
        announced: Member,
    ) -> AddressUpdateResponse {
        let status = self.status();
        let Some(current) = status.membership.nodes.get(&node) else {
            return AddressUpdateResponse::NotMember;
        };
        if *current == announced {
            return AddressUpdateResponse::UpToDate;
        }
        let transport = &self.node_env.transport;
        if current.address != announced.address {
            transport.add_address(node, &announced.address);
        }
        if status.leader != Some(self.id) {
            return AddressUpdateResponse::NotLeader;
        }
        if current.address != announced.address {
            let at = Peer {
                id: node,
                address: announced.address.clone(),
            };
            if let Err(error) = transport.probe(&at).await {
                return AddressUpdateResponse::Refused(format!(
                    "node {} cannot reach the new address: {error}",
                    self.id
                ));
            }
        }
        match self
            .change(MemberChange::UpdateAddresses(node, announced))
            .await
        {
            Ok(()) => AddressUpdateResponse::UpToDate,
            Err(error) => AddressUpdateResponse::Refused(error.to_string()),
        }
    }
}
