//! Handles to writes in flight.

use firn_common::cancellation::Cancellation;
use firn_common::tasks;
use firn_engine::Commit;
use firn_io::work::waiting;
use tokio::sync::oneshot;

use crate::error::{Result, unacknowledged};

/// The outcome of a submitted write.
#[derive(Debug)]
pub struct WriteOutcome {
    /// Raft log index of the write, even if its conditions failed. 0 on a standalone server.
    pub index: u64,
    /// The versions written, or the reason why nothing was written.
    pub commit: Result<Commit>,
}

/// A handle to a write in flight. Dropping it cancels a write that still waits on this node of a cluster.
#[derive(Debug)]
pub enum Ticket {
    /// A write to the local WAL.
    Local(firn_engine::Ticket),
    /// A write proposed to the cluster.
    Node(oneshot::Receiver<Result<WriteOutcome>>),
}

impl Ticket {
    /// Runs a write to the cluster in a task of its own, which ends if the ticket is dropped.
    pub fn spawn(write: impl Future<Output = Result<WriteOutcome>> + Send + 'static) -> Self {
        let (mut sender, receiver) = oneshot::channel();
        let write = Cancellation::current().scope(write);
        tasks::spawn(async move {
            let outcome = tokio::select! {
                biased;
                outcome = write => outcome,
                () = sender.closed() => return,
            };
            // The receiver is gone if the connection has closed.
            let _ = sender.send(outcome);
        });
        Self::Node(receiver)
    }

    /// The versions of the write, if they are known before the acknowledgement.
    #[inline]
    pub fn commit(&self) -> Option<Commit> {
        match self {
            Self::Local(ticket) => Some(ticket.commit()),
            Self::Node(_) => None,
        }
    }

    /// Whether the write is already acknowledged.
    #[inline]
    pub fn is_acked(&self) -> bool {
        match self {
            Self::Local(ticket) => ticket.is_acked(),
            Self::Node(_) => false,
        }
    }

    /// Resolves when the write is acknowledged.
    ///
    /// # Errors
    /// The write was not acknowledged. The error code says whether it may have been applied.
    pub async fn acked(self) -> Result<WriteOutcome> {
        match self {
            Self::Local(mut ticket) => {
                // A yield wakes another thread of the runtime, which would only delay a lone writer. Compare
                // PostgreSQL's `commit_siblings`.
                if !ticket.is_acked() && ticket.expects_other_writers() {
                    ticket = yield_before_sync(ticket).await;
                }
                if ticket.is_acked() {
                    let commit = Ok(ticket.commit());
                    return Ok(WriteOutcome { index: 0, commit });
                }
                let (acknowledge, acknowledged) = oneshot::channel();
                ticket.on_ack(Box::new(move |outcome| {
                    // The receiver is gone if the connection has closed.
                    let _ = acknowledge.send(outcome);
                }));
                let commit = acknowledged.await.map_err(|_| unacknowledged(None))?;
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(WriteOutcome { index: 0, commit })
            }
            Self::Node(receiver) => receiver.await.unwrap_or_else(|_| Err(unacknowledged(None))),
        }
    }

    /// Blocks until the write is acknowledged.
    ///
    /// # Errors
    /// As [`Ticket::acked`].
    pub fn wait(self) -> Result<WriteOutcome> {
        match self {
            Self::Local(ticket) => {
                let commit = ticket.wait();
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(WriteOutcome { index: 0, commit })
            }
            Self::Node(receiver) => {
                let receiver = waiting(|| receiver.blocking_recv());
                receiver.unwrap_or_else(|_| Err(unacknowledged(None)))
            }
        }
    }
}

/// Starts the sync of a write when it is dropped. A write that nobody syncs would stay invisible until the next one.
struct SyncOnDrop(Option<firn_engine::Ticket>);

impl Drop for SyncOnDrop {
    fn drop(&mut self) {
        if let Some(ticket) = self.0.take() {
            ticket.on_ack(Box::new(drop));
        }
    }
}

/// Lets the requests that are ready on this thread append their writes, so that one sync serves all (group commit).
///
/// The sync starts only when a ticket is waited for. If the request is cancelled during the yield, this starts it.
async fn yield_before_sync(ticket: firn_engine::Ticket) -> firn_engine::Ticket {
    let mut guard = SyncOnDrop(Some(ticket));
    tokio::task::yield_now().await;
    match guard.0.take() {
        Some(ticket) => ticket,
        None => unreachable!("only the drop takes the ticket"),
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;
    use std::time::Duration;

    use firn_engine::{WriteBatch, WriteOptions};

    use super::*;

    /// Only a failing test waits this long.
    const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn a_write_becomes_visible_although_its_client_stops_waiting() {
        let (db, _) = crate::testing::database().unwrap();
        let mut batch = WriteBatch::new();
        batch.put(&db.default_namespace(), b"key", b"").unwrap();
        let ticket = db.submit(batch, &WriteOptions::sync()).unwrap();
        let mut yielding = Box::pin(yield_before_sync(ticket));
        let _ = poll_fn(|cx| Poll::Ready(yielding.as_mut().poll(cx))).await;
        drop(yielding);
        let visible = async {
            while db.get(b"key").unwrap().is_none() {
                tokio::task::yield_now().await;
            }
        };
        let waited = tokio::time::timeout(GIVE_UP_AFTER, visible).await;
        waited.expect("nothing has started a sync");
    }
}
