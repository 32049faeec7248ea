//! Ends this node's service to other nodes before it stops, so that none of their calls is cut off.
//!
//! A call whose connection closes has an unknown outcome, and a write then fails. So a node that stops:
//!
//! 1. refuses new calls with `shutting_down` once it no longer leads. A refusal has no effect, and tells the sender who
//!    leads.
//! 2. answers the calls that it has begun.
//! 3. keeps refusing until every sender has had a reason to call, because only a reply makes a sender choose another
//!    node.
//!
//! Calls that [no other node can serve](crate::rpc::message::Call::is_served_while_stopping) are not refused.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_store::error::{Error, Result};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::rpc::Rpc;

/// How long a stopping node keeps refusing calls, so that all senders switch to another node. Every node calls every
/// other shard within this time, because it refreshes its routes once a second.
const NOTICE: Duration = Duration::from_millis(1_250);
/// The connections stay open for this long after the last reply, so that it is sent.
const QUIET: Duration = Duration::from_millis(50);
/// The longest wait for `QUIET` without a reply. If the shard has no other node, its senders never stop calling.
const MAX_QUIET_WAIT: Duration = Duration::from_millis(250);
/// How often a stopping node checks whether calls are still running.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The calls of other nodes that this node must answer before it stops.
#[derive(Debug, Default)]
pub(super) struct IncomingCalls {
    /// Set when the node refuses calls even as the leader.
    is_closing: AtomicBool,
    running: AtomicUsize,
    /// The monotonic time of the last reply.
    answered_at: Mutex<Option<Duration>>,
}

/// Counts a call as running until it is dropped.
pub(super) struct RunningCall<'a>(&'a Rpc);

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        let incoming = &self.0.incoming;
        *incoming.answered_at.lock() = Some(self.0.store.clock().monotonic());
        incoming.running.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Rpc {
    /// Admits a call from another node.
    ///
    /// # Errors
    /// `shutting_down` if the sender must choose another node.
    pub(super) fn admit_call(&self) -> Result<RunningCall<'_>> {
        // Count the call before checking `is_closing`. Then `finish_calls` either waits for the call, or the call sees
        // the flag.
        self.incoming.running.fetch_add(1, Ordering::SeqCst);
        let running = RunningCall(self);
        let has_handed_over = self.store.is_draining() && !self.store.backend.is_leader();
        if has_handed_over || self.incoming.is_closing.load(Ordering::SeqCst) {
            return Err(Error::shutting_down());
        }
        Ok(running)
    }

    /// Turns `key_locked` into `shutting_down` on a stopping node. Such a node does not wait for locks, and the new
    /// code makes the sender retry at a node that does.
    pub(super) fn explain_shutdown(&self, error: Error) -> Error {
        if error.code == Code::KeyLocked && self.store.is_draining() {
            Error::shutting_down()
        } else {
            error
        }
    }

    /// Refuses all further calls, and waits until the connections can be closed without failing one.
    pub(crate) async fn finish_calls(&self) {
        let incoming = &self.incoming;
        let now = || self.store.clock().monotonic();
        let has_answered_within = |time: Duration| {
            let answered_at = *incoming.answered_at.lock();
            answered_at.is_some_and(|at| now() < at + time)
        };
        let is_running = || incoming.running.load(Ordering::SeqCst) > 0;
        incoming.is_closing.store(true, Ordering::SeqCst);
        let has_senders = is_running() || has_answered_within(NOTICE);
        if has_senders && self.has_other_nodes() {
            sleep(NOTICE).await;
        }
        while is_running() {
            sleep(POLL_INTERVAL).await;
        }
        let deadline = now() + MAX_QUIET_WAIT;
        while has_answered_within(QUIET) && now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn has_other_nodes(&self) -> bool {
        let node = self.store.backend.node();
        node.is_some_and(|node| node.status().membership.nodes.len() > 1)
    }
}
