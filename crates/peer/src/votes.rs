//! Keeps a node out of elections while its log cannot be trusted.
//!
//! The gate blocks vote and pre-vote requests in both directions, so the node can neither win an election nor help
//! another node to win. The vote requests of a leadership transfer pass, because the leader has checked the candidate's
//! log. The gate can also block replication, while the leader's log cannot be trusted.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_replica::NodeId;
use firn_replica::message::{Refusal, Request, Response};
use firn_replica::transport::Class;
use parking_lot::Mutex;

use crate::incoming::Handler;

/// The error text for a request that the gate blocks.
pub(crate) const ABSTAINS: &str =
    "the node takes no part in this until it has compared its log with the others";

/// The nodes with which a node exchanges votes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Voting {
    /// Exchanges votes with all nodes except these.
    Except(BTreeSet<NodeId>),
    /// Exchanges votes only with these nodes.
    Only(BTreeSet<NodeId>),
    /// Exchanges no votes, and no entries or snapshots either.
    Suspended,
}

impl Voting {
    /// Exchanges votes with every node.
    pub const ALL: Self = Self::Except(BTreeSet::new());
    /// Exchanges votes with no node. Replication continues.
    pub const NONE: Self = Self::Only(BTreeSet::new());

    /// Whether `request` may go to `node`, or come from it.
    pub(crate) fn passes(&self, node: NodeId, class: Class, request: &Bytes) -> bool {
        let is_partner = match self {
            Self::Except(nodes) => !nodes.contains(&node),
            Self::Only(nodes) => nodes.contains(&node),
            Self::Suspended => false,
        };
        if is_partner {
            return true;
        }
        let replicates = *self != Self::Suspended;
        match class {
            Class::Call => true,
            Class::Log | Class::Bulk => replicates,
            Class::Urgent => match Request::decode(request) {
                Ok(Request::Vote(vote) | Request::PreVote(vote)) => vote.transfer && replicates,
                Ok(Request::Append(_) | Request::Transfer(_)) => replicates,
                _ => true,
            },
        }
    }
}

/// Passes requests to `handler`, as far as `voting` allows.
pub(crate) struct GatedHandler {
    pub(crate) voting: Arc<Mutex<Voting>>,
    pub(crate) handler: Arc<dyn Handler>,
}

impl Handler for GatedHandler {
    fn handle(&self, from: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Bytes> {
        let passes = self.voting.lock().passes(from, class, &request);
        if passes {
            return self.handler.handle(from, class, request);
        }
        let refusal = Response::Refused(Refusal::Failed(ABSTAINS.into()));
        Box::pin(std::future::ready(refusal.encode().into()))
    }
}
