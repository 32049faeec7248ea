//! What a node offers for monitoring: pings between members, and reports of its background tasks. Neither affects Raft.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_common::task_report::TaskReporter;
use firn_engine::EventListener;

use crate::error::{Error, Result};
use crate::message::{Refusal, Request, Response};
use crate::node::{Inner, Node};
use crate::transport::{Class, Peer};
use crate::types::LogId;

pub(super) const CONSENSUS: &str = "raft_consensus";
pub(super) const MAINTENANCE: &str = "raft_maintenance";
pub(super) const DISK_SPACE: &str = "disk_space_check";
pub(super) const PEER_REPAIR: &str = "peer_repair";
pub(super) const SNAPSHOT_SEND: &str = "snapshot_send";
pub(super) const TIME_SYNC: &str = "time_sync";
pub(super) const CLOCK_OFFSET: &str = "clock_offset_save";

impl Node {
    /// The names of the tasks that report every few seconds.
    pub const PERIODIC_TASKS: [&str; 4] = [MAINTENANCE, DISK_SPACE, PEER_REPAIR, TIME_SYNC];
    /// The names of the other tasks. `raft_consensus` stands for the loops that serve Raft itself. They report only
    /// panics, because their errors stop the node.
    pub const OTHER_TASKS: [&str; 3] = [CONSENSUS, SNAPSHOT_SEND, CLOCK_OFFSET];

    /// The reporter of this node's background tasks.
    pub fn tasks(&self) -> &TaskReporter {
        &self.inner.tasks
    }

    /// Sets the listener for the engine's events. It stays in place when a snapshot replaces the database.
    pub fn set_engine_listener(&self, listener: Arc<dyn EventListener>) {
        self.inner.machine.set_engine_listener(listener);
    }

    /// The last entry of this node's log, by which elections compare it with others.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.inner.log.bounds().1
    }

    /// Sets the bytes with which this node responds to pings.
    pub fn set_ping_reply(&self, reply: Bytes) {
        *self.inner.ping_reply.lock() = reply;
    }

    /// Pings another node and returns its reply.
    ///
    /// # Errors
    /// The node is unreachable, has stopped, or does not respond in time.
    pub fn ping<'a>(
        &'a self,
        peer: &'a Peer,
        time_limit: Duration,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let inner = &self.inner;
            let call = inner.call_peer(peer, Class::Urgent, &Request::Ping, time_limit);
            match call.await.map_err(|_| Error::NoQuorum)? {
                Response::Ping(reply) => Ok(reply),
                other => Err(Error::Protocol(format!("{other:?}"))),
            }
        })
    }
}

impl Inner {
    /// Runs a background task on the node's thread, and reports a panic under `name`.
    pub(super) fn spawn_task(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(self.tasks.supervise(name, task));
    }

    /// Reports the result of a task's run, unless the node is shutting down.
    pub(super) fn record_run<T>(
        &self,
        name: &'static str,
        result: &std::result::Result<T, impl Display>,
    ) {
        if !self.is_closed.load(Ordering::Acquire) {
            self.tasks.record(name, result);
        }
    }

    pub(super) fn handle_ping(&self) -> Response {
        match self.status().failure {
            Some(failure) => Response::Refused(Refusal::Failed(failure)),
            None => Response::Ping(self.ping_reply.lock().clone()),
        }
    }
}
